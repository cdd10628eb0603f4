//! Accounts for acknowledged writes that a replica has not confirmed, and asks that replica to catch up.
//!
//! Invariant: from its acknowledgement until a replica has it, a write is in flight at its coordinator or proposer, in
//! a hint, or covered by an entry here. An entry ends only when its replica has merged from all other replicas of the
//! partition, in sessions that began after the write. This state is not stored: a start opens an entry for every replica.
//! Bounds: one entry per replica for each partition and each stripe, and [`ASKS_MAX`] requests per housekeeping tick.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use torc_ring::{Feature, NodeId, PartitionId};

use crate::io::lag::{Lag, LagReport, is_steady};
use crate::io::shard::View;
use crate::mutant::Mutant;
use crate::shard::effects::Cx;
use crate::shard::handoff::Hints;
use crate::shard::topology::shard_partitions;
use crate::types::hlc::Hlc;
use crate::types::partition_set::{STRIPES, Stripe};
use crate::types::time::{MS, Mono, SECOND};
use crate::wire::message::{OpId, PeerBody};
use crate::wire::sync::{SyncAsk, SyncBody, SyncMessage};

/// Maximum number of requests sent per housekeeping tick.
const ASKS_MAX: usize = 1_024;
/// The first and the maximum interval between requests for one entry, in microseconds. It doubles each time.
const PAUSE: u64 = 250 * MS;
const PAUSE_MAX: u64 = 2 * SECOND;
/// The maximum interval while a dead replica or a ring change keeps the replica from finishing.
const PAUSE_MAX_BLOCKED: u64 = 30 * SECOND;

/// The time before which no write of a group was acknowledged.
#[derive(Clone, Copy, Debug)]
struct Since {
    at: Mono,
    /// If false, `at` is only when the doubt arose, and the writes may be older.
    known: bool,
}

impl Since {
    fn known(at: Mono) -> Self {
        Self { at, known: true }
    }

    fn unknown(at: Mono) -> Self {
        Self { at, known: false }
    }

    fn min(self, other: Option<Self>) -> Self {
        other.map_or(self, |other| Self {
            at: self.at.min(other.at),
            known: self.known && other.known,
        })
    }

    fn lag(self, now: Mono) -> Lag {
        Lag {
            age_us: now.since(self.at),
            known: self.known,
        }
    }
}

/// The partitions that an entry covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    Partition(PartitionId),
    Stripe(Stripe),
}

impl Scope {
    fn partitions(self, bits: u8) -> impl Iterator<Item = PartitionId> {
        let (first, count) = match self {
            Self::Partition(partition) => (partition, 1),
            Self::Stripe(stripe) => (stripe.first(), stripe.partitions(bits).count()),
        };
        (first.0..=u16::MAX)
            .step_by(STRIPES.into())
            .take(count)
            .map(PartitionId)
    }
}

/// The writes of one scope that one replica may lack, and for which no hint is left.
#[derive(Debug)]
struct Entry {
    since: Since,
    request: Option<Request>,
    /// The writes that were added after `request` began, and need another one.
    later: Option<Since>,
}

#[derive(Clone, Copy, Debug)]
struct Request {
    id: OpId,
    /// The replica must get all that the others held at this time.
    covers: Mono,
    sent: Mono,
    due: Mono,
    pause: u64,
}

/// A group of hints. All are gone once the oldest remaining hint has a version above `newest`.
#[derive(Clone, Copy, Debug)]
struct HintGroup {
    since: Since,
    /// The highest version among them, in microseconds.
    newest: u64,
}

impl HintGroup {
    fn with(self, other: Option<Self>) -> Self {
        other.map_or(self, |other| Self {
            since: self.since.min(Some(other.since)),
            newest: self.newest.max(other.newest),
        })
    }
}

/// The hints of one target. New ones join `later`, so that `first` can end while hints keep arriving.
#[derive(Clone, Copy, Debug)]
struct Hinted {
    first: HintGroup,
    later: Option<HintGroup>,
}

impl Hinted {
    fn all(self) -> HintGroup {
        self.first.with(self.later)
    }
}

/// The unconfirmed writes of one shard.
#[derive(Debug, Default)]
pub(crate) struct Unconfirmed {
    entries: BTreeMap<(Scope, NodeId), Entry>,
    /// The last entry for which a request was sent, so that all get their turn.
    cursor: Option<(Scope, NodeId)>,
    hinted: BTreeMap<NodeId, Hinted>,
    /// Hints whose writes may be on no current replica: counted ones, and those from before a restart or a change of
    /// replicas. Any replica may lack these writes, and can catch up only once the hints are delivered.
    sole_copies: Option<HintGroup>,
}

impl Unconfirmed {
    /// Starts with the hints that were found on disk, whose age is unknown.
    pub(crate) fn new(hints: &Hints, now: Mono) -> Self {
        let mut this = Self::default();
        for (target, _) in hints.oldest() {
            let (since, newest) = (Since::unknown(now), u64::MAX);
            this.add_hints(target, HintGroup { since, newest });
        }
        this
    }

    // ---- inputs

    /// Records a hint that is about to be stored, for a write that was acknowledged no earlier than `since`.
    pub(crate) fn on_hint(&mut self, target: NodeId, since: Mono, version: Hlc, counted: bool) {
        let (since, newest) = (Since::known(since), version.micros());
        let group = HintGroup { since, newest };
        self.add_hints(target, group);
        if counted {
            self.sole_copies = Some(group.with(self.sole_copies));
        }
    }

    fn add_hints(&mut self, target: NodeId, group: HintGroup) {
        let first = Hinted {
            first: group,
            later: None,
        };
        let hinted = self.hinted.entry(target);
        hinted
            .and_modify(|it| it.later = Some(group.with(it.later)))
            .or_insert(first);
    }

    pub(crate) fn on_hint_dropped(&mut self, partition: PartitionId, target: NodeId, now: Mono) {
        let since = self.hinted.get(&target).map(|it| it.all().since);
        self.open(
            Scope::Partition(partition),
            target,
            since.unwrap_or(Since::unknown(now)),
        );
    }

    /// Records a write that the replica has not confirmed, and for which this node stores no hint.
    pub(crate) fn on_missed(&mut self, partition: PartitionId, replica: NodeId, since: Mono) {
        self.open(Scope::Partition(partition), replica, Since::known(since));
    }

    fn open(&mut self, scope: Scope, replica: NodeId, since: Since) {
        let entry = self.entries.entry((scope, replica)).or_insert(Entry {
            since,
            request: None,
            later: None,
        });
        if let Some(request) = &mut entry.request {
            entry.later = Some(since.min(entry.later));
            request.due = request.due.min(request.sent.plus(PAUSE_MAX));
        } else {
            entry.since = since.min(Some(entry.since));
        }
    }

    /// Opens entries that cover all partitions of these replicas.
    fn open_all(&mut self, cx: &Cx<'_>, since: Since, which: impl Fn(NodeId) -> bool) {
        let view = cx.topo.view.as_ref();
        let Some(view) = view.filter(|view| view.config.supports(Feature::CatchUp)) else {
            return;
        };
        for partition in shard_partitions(&cx.topo.settings, view) {
            let scope = if view.config.supports(Feature::LargeClusters) {
                Scope::Stripe(Stripe::of(partition))
            } else {
                Scope::Partition(partition)
            };
            let owners = cx.topo.all_owners(partition);
            for &replica in owners.flat_map(|it| it.current).filter(|&&it| which(it)) {
                self.open(scope, replica, since);
            }
        }
    }

    /// Applies a config, after the writes in flight have become hints. `before` is `None` at the start.
    pub(crate) fn on_config(&mut self, cx: &mut Cx<'_>, before: Option<&View>) {
        self.ask_again_now(cx.now.mono);
        let since = Since::unknown(cx.now.mono);
        match before {
            // Its entries could not end before the join does.
            None if is_new_joiner(cx) => return,
            // The previous process may have acknowledged writes of any partition.
            None if !cx.topo.has(Mutant::RestartForgetsLag) => self.open_all(cx, since, |_| true),
            // Each member checks its own replicas. That covers the writes of members that have left.
            Some(before) if have_replicas_changed(cx, before) => {
                self.open_all(cx, since, |replica| replica == cx.topo.node());
            }
            None | Some(_) => return,
        }
        for hinted in self.hinted.values() {
            let newest = hinted.all().newest;
            self.sole_copies = Some(HintGroup { since, newest }.with(self.sole_copies));
        }
    }

    /// Ends the pauses, because a replica that was blocked may be able to finish.
    pub(crate) fn ask_again_now(&mut self, now: Mono) {
        let entries = self.entries.values_mut();
        for request in entries.filter_map(|entry| entry.request.as_mut()) {
            (request.due, request.pause) = (now, PAUSE);
        }
    }

    /// Handles the response to a request about a partition or its stripe.
    pub(crate) fn on_confirmed(&mut self, partition: PartitionId, id: OpId) {
        self.confirm(Scope::Partition(partition), id);
        self.confirm(Scope::Stripe(Stripe::of(partition)), id);
    }

    fn confirm(&mut self, scope: Scope, id: OpId) {
        let replicas = (scope, NodeId(0))..=(scope, NodeId(u64::MAX));
        let mut entries = self.entries.range_mut(replicas);
        let is_asked = |entry: &Entry| entry.request.is_some_and(|it| it.id == id);
        let Some((&key, entry)) = entries.find(|(_, entry)| is_asked(entry)) else {
            return;
        };
        match entry.later.take() {
            Some(since) => (entry.since, entry.request) = (since, None),
            None => _ = self.entries.remove(&key),
        }
    }

    // ---- periodic work

    /// Forgets delivered hints, and sends the requests that are due. All dropped hints must have been reported.
    pub(crate) fn housekeeping(&mut self, cx: &mut Cx<'_>, hints: &Hints) {
        let oldest: BTreeMap<NodeId, u64> = hints.oldest().collect();
        self.hinted.retain(|target, hinted| {
            let Some(&oldest) = oldest.get(target) else {
                return false;
            };
            if oldest > hinted.first.newest
                && let Some(later) = hinted.later.take()
            {
                hinted.first = later;
            }
            true
        });
        let Some(view) = cx.topo.view.as_ref().filter(|_| cx.topo.serving) else {
            return;
        };
        let is_gone = |group: &mut HintGroup| oldest.values().all(|&it| it > group.newest);
        if let Some(group) = self.sole_copies.take_if(is_gone) {
            self.open_all(cx, group.since, |_| true);
        }
        self.send_requests(cx, view);
    }

    fn send_requests(&mut self, cx: &mut Cx<'_>, view: &View) {
        let now = cx.now.mono;
        let mut due = Vec::new();
        let start = self.cursor.map_or(Unbounded, Excluded);
        let wrapped = self.cursor.iter().flat_map(|at| self.entries.range(..=at));
        for (&key, entry) in self.entries.range((start, Unbounded)).chain(wrapped) {
            let is_due = if cx.topo.dead.contains(&key.1) {
                entry.request.is_some() || view.config.member(key.1).is_none()
            } else {
                entry.request.is_none_or(|it| it.due <= now)
            };
            due.extend(is_due.then_some(key));
            if due.len() == ASKS_MAX {
                break;
            }
        }
        for key @ (scope, replica) in due {
            self.cursor = Some(key);
            let topo = cx.topo;
            let mut owners = scope
                .partitions(topo.partition_bits())
                .flat_map(|partition| topo.all_owners(partition))
                .filter(|it| it.contains(replica))
                .peekable();
            if owners.peek().is_none() {
                self.entries.remove(&key);
                continue;
            }
            let Some(entry) = self.entries.get_mut(&key) else {
                continue;
            };
            let is_dead = |node: &NodeId| cx.topo.dead.contains(node);
            let is_blocked = owners.any(|it| it.target.is_some() || it.current.iter().any(is_dead));
            // A blocked request cannot end, so it is replaced: the replica then fetches the later writes from those that
            // it can reach. One request after its return covers everything that a dead replica has missed.
            if is_dead(&replica) || (is_blocked && entry.later.is_some()) {
                (entry.since, entry.request) = (entry.since.min(entry.later.take()), None);
            }
            if is_dead(&replica) {
                continue;
            }
            let pause_max = if is_blocked {
                PAUSE_MAX_BLOCKED
            } else {
                PAUSE_MAX
            };
            let request = entry.request.get_or_insert_with(|| Request {
                id: cx.fx.new_op(),
                covers: now,
                sent: now,
                due: now,
                pause: PAUSE,
            });
            (request.sent, request.due) = (now, now.plus(request.pause));
            request.pause = pause_max.min(2 * request.pause);
            send(cx, view, key, request);
        }
    }

    /// Adds these writes to a report.
    pub(crate) fn report(&self, report: &mut LagReport, now: Mono) {
        for (&(scope, node), entry) in &self.entries {
            let lag = entry.since.min(entry.later).lag(now);
            match scope {
                Scope::Partition(partition) => report.add_in(partition, node, lag),
                Scope::Stripe(_) => report.add(node, lag),
            }
        }
        for (&node, hinted) in &self.hinted {
            report.add(node, hinted.all().since.lag(now));
        }
        if let Some(group) = self.sole_copies {
            report.all = report.all.max(group.since.lag(now));
        }
    }
}

/// Returns whether this node runs for the first time, and is not in the current ring.
fn is_new_joiner(cx: &Cx<'_>) -> bool {
    let mut current = cx.topo.view.iter().flat_map(|view| &view.config.current);
    cx.topo.settings.is_first_run && current.all(|it| it.id != cx.topo.node())
}

/// Returns whether a ring change, a recovery or the upgrade that brings this accounting has just ended.
fn have_replicas_changed(cx: &Cx<'_>, before: &View) -> bool {
    let Some(view) = &cx.topo.view else {
        return false;
    };
    let (old, new) = (&before.config, &view.config);
    let is_moved = |id| view.bucket(id).is_some() && cx.topo.own.has_changed(id);
    let is_changed = !is_steady(old)
        || !old.supports(Feature::CatchUp)
        || old.current.iter().any(|it| new.member(it.id).is_none())
        || old.buckets.iter().any(|it| is_moved(it.id));
    is_changed && is_steady(new) && !cx.topo.has(Mutant::RingChangeForgetsLag)
}

fn sync_request(view: &View, session: OpId, partition: PartitionId, ask: SyncAsk) -> PeerBody {
    let remaining_us = PAUSE_MAX as u32;
    PeerBody::Sync(SyncMessage {
        session,
        number: 0,
        ring: view.config.ring_version,
        partition,
        floor: Hlc(0),
        body: SyncBody::Ask { remaining_us, ask },
    })
}

/// Returns a request that a replica get all that the others held `age_us` ago.
pub(crate) fn catch_up_request(
    view: &View,
    id: OpId,
    partition: PartitionId,
    age_us: u64,
) -> PeerBody {
    let config = view.config.version;
    sync_request(view, id, partition, SyncAsk::CatchUp { age_us, config })
}

fn send(cx: &mut Cx<'_>, view: &View, (scope, replica): (Scope, NodeId), request: &Request) {
    let age_us = cx.now.mono.since(request.covers);
    let partition = match scope {
        Scope::Partition(partition) => partition,
        Scope::Stripe(stripe) => {
            let config = view.config.version;
            let ask = SyncAsk::CatchUpStripe { age_us, config };
            return cx
                .fx
                .send(replica, sync_request(view, request.id, stripe.first(), ask));
        }
    };
    if view.config.supports(Feature::CatchUp) {
        let message = catch_up_request(view, request.id, partition, age_us);
        return cx.fx.send(replica, message);
    }
    // Older nodes only take a notice, which does not tell when the repair is complete.
    let owners = cx.topo.all_owners(partition).flat_map(|it| it.current);
    let mut owners: Vec<NodeId> = owners.copied().collect();
    owners.sort_unstable();
    owners.dedup();
    for owner in owners {
        if owner != replica {
            let doubt = SyncAsk::Doubt { node: replica };
            cx.fx
                .send(owner, sync_request(view, request.id, partition, doubt));
        }
    }
}
