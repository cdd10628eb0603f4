//! Lets a shard's transactions and programs wait for the earlier ones on their keys, and then run as one group.
//!
//! Other shards and nodes may use the same keys at any time.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use torc_ring::Feature;

use super::Scheduler;
use crate::io::client::ClientReply;
use crate::io::shard::Event;
use crate::io::transaction::NARROW_KEYS_MAX;
use crate::shard::coordinator::context::{OpCx, OpHeader};
use crate::shard::coordinator::op::Ops;
use crate::shard::coordinator::transaction::work::{AlreadyReported, Member, QueueId, Work};
use crate::types::time::{MS, SECOND};
use crate::wire::Blob;
use crate::wire::delegation::Delegation;
use crate::wire::message::OpId;

/// Requests with up to this many keys never wait for or share a group with wider ones.
const SMALL_KEYS_MAX: usize = 32;
/// Maximum number of keys in a group. A wider request runs alone.
const KEYS_MAX: usize = 1_024;
/// Maximum number of steps in a group that writes. A longer request runs alone.
const STEPS_MAX: usize = 8_192;
/// The same until the cluster supports [`Feature::BusyKeys`].
const NARROW_STEPS_MAX: usize = 512;
/// Steps that only read are this many times cheaper.
const READ_STEPS_PER_STEP: usize = 8;
/// A group takes no further request once its arguments have this many bytes.
const BYTES_MAX: usize = 2 << 20;
/// A request starts after this many microseconds even if an earlier one is still running, which may be stuck on another key.
const WAIT_MAX: u64 = 250 * MS;

#[derive(Debug, Default)]
pub(super) struct Queues {
    /// The latest request on each key.
    last: BTreeMap<(QueueId, Bytes), OpId>,
    /// In order of arrival.
    waiting: BTreeMap<QueueId, Vec<OpId>>,
}

/// The members of a group that is being formed.
#[derive(Default)]
struct Selection {
    members: Vec<OpId>,
    keys: BTreeSet<Bytes>,
    steps: usize,
    bytes: usize,
    /// The first member's remaining time, in microseconds.
    time: u64,
}

impl Member {
    pub(super) fn new(header: OpHeader, work: Work) -> Box<Self> {
        let keys = work.uses().count();
        let queue = QueueId {
            bucket: header.bucket,
            is_program: matches!(work, Work::Program(_)),
            is_read_only: work.is_read_only(),
            is_small: keys <= SMALL_KEYS_MAX,
            overtime: header.caller.overtime,
        };
        let can_share = work.can_share() && keys <= KEYS_MAX && work.size().0 <= STEPS_MAX / 2;
        Box::new(Self {
            header,
            work,
            is_withdrawn: false,
            priority: None,
            queue: can_share.then_some(queue),
            after: BTreeSet::new(),
            has_followers: false,
            is_delegated: false,
            origin: None,
        })
    }

    /// Returns the keys on which it takes a place. Writers that only read the same key do not conflict.
    fn places(&self) -> impl Iterator<Item = (QueueId, Bytes)> {
        self.queue.into_iter().flat_map(|queue| {
            let uses = self
                .work
                .uses()
                .filter(move |(_, it)| it.writes || queue.is_read_only);
            uses.map(move |(key, _)| (queue, key.clone()))
        })
    }
}

impl Queues {
    pub(super) fn remove(&mut self, member: &Member) {
        let id = member.header.request.op;
        for place in member.places() {
            if self.last.get(&place) == Some(&id) {
                self.last.remove(&place);
            }
        }
        // Only the deletion of its bucket removes a member that waits.
        if let Some(queue) = member.queue.filter(|_| !member.after.is_empty()) {
            self.waiting.remove(&queue);
        }
    }
}

impl Selection {
    /// Adds a member and returns true, unless it exceeds a bound. The first one always fits.
    fn admit(&mut self, cx: &OpCx<'_>, queue: QueueId, member: &Member) -> bool {
        let (keys_max, steps_max) = match (cx.topo.supports(Feature::BusyKeys), queue.is_small) {
            (false, _) => (NARROW_KEYS_MAX, NARROW_STEPS_MAX),
            (true, true) => (NARROW_KEYS_MAX, STEPS_MAX),
            (true, false) => (KEYS_MAX, STEPS_MAX),
        };
        let (mut steps, bytes) = member.work.size();
        if queue.is_read_only {
            steps = steps.div_ceil(READ_STEPS_PER_STEP);
        }
        let keys = member.work.uses().map(|(key, _)| key);
        let new: Vec<_> = keys
            .filter(|key| !self.keys.contains(*key))
            .cloned()
            .collect();
        // A group has the deadline of its most urgent member, which must not cost the others their time.
        let time = member
            .header
            .request
            .deadline
            .since(cx.now.mono)
            .min(SECOND);
        if self.members.is_empty() {
            self.time = time;
        } else if self.keys.len() + new.len() > keys_max
            || self.steps + steps > steps_max
            || self.bytes + bytes > BYTES_MAX
            || time.max(self.time) > 2 * time.min(self.time)
        {
            return false;
        }
        self.members.push(member.header.request.op);
        self.keys.extend(new);
        (self.steps, self.bytes) = (self.steps + steps, self.bytes + bytes);
        true
    }
}

/// Returns what the origin of a delegated program is told at its end.
fn last_message(reply: &ClientReply) -> Option<Delegation> {
    let output = match reply {
        ClientReply::Executed(output) if output.get::<AlreadyReported>().is_some() => return None,
        ClientReply::Executed(output) => output.get::<Bytes>(),
        _ => None,
    };
    Some(output.map_or(Delegation::Returned, |it| {
        Delegation::Finished(Blob(it.clone()))
    }))
}

impl Scheduler {
    /// Returns those of a group's keys for which later requests wait.
    pub(super) fn awaited_keys(&self, members: &[OpId], keys: &[Bytes]) -> Vec<Bytes> {
        let queues = &self.queues;
        let queue = members.first().and_then(|id| self.members.get(id)?.queue);
        let Some(queue) = queue.filter(|it| it.is_small && queues.waiting.contains_key(it)) else {
            return Vec::new();
        };
        let last = |key: &Bytes| queues.last.get(&(queue, key.clone()));
        let is_awaited = |key: &&Bytes| last(key).is_some_and(|id| !members.contains(id));
        keys.iter().filter(is_awaited).cloned().collect()
    }

    fn member(&mut self, id: OpId) -> Option<&mut Member> {
        self.members.get_mut(&id).map(Box::as_mut)
    }

    /// Starts a request, or has it wait for the earlier ones on its keys.
    pub(super) fn enqueue(&mut self, cx: &mut OpCx<'_>, ops: &mut Ops, mut member: Box<Member>) {
        let (id, now) = (member.header.request.op, cx.now.mono);
        let last = &mut self.queues.last;
        let earlier = member.places().filter_map(|place| last.insert(place, id));
        member.after = earlier.filter(|&earlier| earlier != id).collect();
        for &earlier in &member.after {
            if let Some(earlier) = self.member(earlier) {
                earlier.has_followers = true;
            }
        }
        let queue = member.queue.filter(|_| !member.after.is_empty());
        if let Some(queue) = queue {
            let wait = WAIT_MAX.min(member.header.request.deadline.since(now) / 4);
            member.header.arm(cx, now.plus(wait));
            self.queues.waiting.entry(queue).or_default().push(id);
        } else if let Some(origin) = &mut member.origin {
            origin.label = None;
        }
        self.members.insert(id, member);
        if queue.is_none() {
            self.start_group(cx, ops, &[id]);
        }
    }

    pub(super) fn on_member_timer(&mut self, cx: &mut OpCx<'_>, ops: &mut Ops, id: OpId) {
        if let Some(member) = self.member(id) {
            member.header.wake = None;
            if let Some(queue) = member.queue {
                self.advance(cx, ops, queue);
            }
        }
    }

    pub(super) fn report_resumed(&mut self, cx: &mut OpCx<'_>, members: &[OpId]) {
        for &id in members {
            if let Some(request) = self.member(id).and_then(|it| it.header.caller.request) {
                cx.fx.event(Event::Resumed(request));
            }
        }
    }

    /// Sends the responses of a group's members, or starts them again alone. Then their followers start.
    pub(super) fn finish_members(
        &mut self,
        cx: &mut OpCx<'_>,
        ops: &mut Ops,
        members: Vec<(OpId, Option<ClientReply>)>,
    ) {
        let (mut queue, mut alone) = (None, Vec::new());
        for (id, reply) in members {
            let Some(member) = self.member(id) else {
                continue;
            };
            let Some(reply) = reply else {
                alone.push(id);
                continue;
            };
            queue = queue.or(member.queue.filter(|_| member.has_followers));
            if let Some(origin) = member.origin {
                if let Some(message) = last_message(&reply) {
                    cx.tell(origin.address, message);
                }
            } else {
                member.header.respond(cx, 0, reply);
            }
            self.remove_member(cx, id);
        }
        for id in alone {
            if self
                .member(id)
                .is_some_and(|it| std::mem::take(&mut it.is_delegated))
                && let Some(member) = self.members.remove(&id)
            {
                self.enqueue(cx, ops, member);
            } else {
                self.start_group(cx, ops, &[id]);
            }
        }
        if let Some(queue) = queue {
            self.advance(cx, ops, queue);
        }
    }

    /// Starts the requests of a queue that wait no longer, as one group. Those that do not fit wait for that group.
    fn advance(&mut self, cx: &mut OpCx<'_>, ops: &mut Ops, queue: QueueId) {
        let Some(mut waiting) = self.queues.waiting.remove(&queue) else {
            return;
        };
        let (mut selection, mut free) = (Selection::default(), BTreeSet::new());
        let (mut left_out, mut overdue) = (Vec::new(), Vec::new());
        waiting.retain(|&id| {
            let Some(member) = self.members.get(&id) else {
                return false;
            };
            let is_done =
                |earlier: &OpId| free.contains(earlier) || !self.members.contains_key(earlier);
            let is_overdue = member.header.wake.is_none();
            if !is_overdue && !member.after.iter().all(is_done) {
                return true;
            }
            free.insert(id);
            if selection.admit(cx, queue, member) {
                return false;
            }
            if is_overdue {
                overdue.push(id);
            } else {
                left_out.push(id);
            }
            !is_overdue
        });
        if !waiting.is_empty() {
            self.queues.waiting.insert(queue, waiting);
        }
        let Some(&first) = selection.members.first() else {
            return;
        };
        for id in left_out {
            if let Some(member) = self.member(id) {
                member.after = [first].into();
            }
        }
        if let Some(member) = self.member(first) {
            member.has_followers = true;
        }
        for id in overdue {
            self.start_group(cx, ops, &[id]);
        }
        self.start_group(cx, ops, &selection.members);
    }

    fn start_group(&mut self, cx: &mut OpCx<'_>, ops: &mut Ops, members: &[OpId]) {
        let (mut jobs, mut origin) = (Vec::new(), None);
        for &id in members {
            let Some(member) = self.member(id) else {
                continue;
            };
            member.header.disarm(cx);
            member.after.clear();
            origin
                .get_or_insert_with(|| (member.header.bucket, member.header.request.trace.clone()));
            jobs.push(member.job());
        }
        if let Some((bucket, trace)) = origin {
            self.start_batch(cx, ops, bucket, trace, jobs.into());
        }
    }
}
