//! A shard's part in snapshots: it holds its writes while one is taken, and keeps the pinned state.
//!
//! The store has one pin for each snapshot, which each shard replaces when its own commits have drained. The last pin
//! is thus taken while all shards are holding.
//!
//! Invariants: writes wait for at most [`HOLD_MAX`] at a time. A shard pins an id at most once, so a snapshot never
//! shows newer data.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use torc_ring::{BucketId, NodeId, RingVersion};

use super::quorums::Snapshot;
use crate::io::pinned::{PinQuery, Pinned};
use crate::io::shard::View;
use crate::io::snapshot::{SNAPSHOTS_MAX, TEMPORARY_MAX, TEMPORARY_RESERVE};
use crate::io::store::{CommitId, Found, Query, ReadId, StoreError};
use crate::mutant::Mutant;
use crate::shard::effects::{Difference, Owner, Timer};
use crate::shard::local::LocalCx;
use crate::shard::replica::stale;
use crate::types::snapshot_id::SnapshotId;
use crate::types::time::{MS, Mono, SECOND};
use crate::wire::message::{OpId, Refusal, ReplyKind};
use crate::wire::snapshot::{
    Descriptor, ShardAck, SnapshotError, SnapshotReply, SnapshotRequest, Tracking,
};

mod serve;

/// The maximum time for which writes are held, in microseconds.
pub(super) const HOLD_MAX: u64 = 750 * MS;
/// After a hold, writes run for this many times its duration, up to [`HOLD_MAX`], before the next.
const REST_FACTOR: u64 = 3;
/// All holds end once this many bytes of writes wait.
const QUEUED_BYTES_MAX: usize = 64 << 20;
/// The lifetime of a snapshot that is not published.
const UNPUBLISHED_FOR: u64 = 10 * SECOND;
/// A snapshot needs this much disk space beyond the reserve. It also ends when half of what was free is gone.
const SPARE_BYTES_MIN: u64 = 16 << 20;
/// The maximum number of requests that wait for a rest to end, and of ended ids that are remembered.
const BACKLOG_MAX: usize = 256;

/// The sender of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sender {
    pub(crate) node: NodeId,
    pub(crate) op: OpId,
    pub(crate) ring: RingVersion,
    pub(crate) deadline: Mono,
}

impl Sender {
    fn answer(self, cx: &mut LocalCx<'_>, kind: ReplyKind) {
        cx.fx.respond(self.node, self.op, self.ring, kind);
    }

    fn reply(self, cx: &mut LocalCx<'_>, reply: SnapshotReply) {
        self.answer(cx, ReplyKind::Snapshot(Box::new(reply)));
    }

    fn ack(self, cx: &mut LocalCx<'_>, ack: ShardAck) {
        let (shard, shards) = (cx.topo.settings.index, cx.topo.settings.count);
        self.reply(cx, SnapshotReply::Shard { shard, shards, ack });
    }

    fn confirm(self, cx: &mut LocalCx<'_>, is_done: bool) {
        let gone = ShardAck::Refused(SnapshotError::Gone);
        self.ack(cx, if is_done { ShardAck::Done } else { gone });
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// This many commits with lower ids are in flight.
    Draining(usize, CommitId),
    Pinning,
    /// The hold has this ticket.
    Holding(OpId),
    Released,
}

#[derive(Debug)]
struct Entry {
    coordinator: Sender,
    view: Arc<View>,
    buckets: Vec<BucketId>,
    stage: Stage,
    /// Known once it is published.
    descriptor: Option<Arc<Descriptor>>,
    difference: Option<Difference>,
    expires: Mono,
    /// It ends when less than this many bytes are free beyond the reserve.
    spare_min: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Holder {
    entries: BTreeMap<SnapshotId, Entry>,
    /// Recently ended snapshots, whose delayed requests must not begin them again.
    ended: VecDeque<SnapshotId>,
    /// When the current run of overlapping holds began.
    held_since: Option<Mono>,
    rest_until: Mono,
    waiting: VecDeque<(Sender, SnapshotRequest)>,
    pins: BTreeMap<ReadId, SnapshotId>,
    reads: BTreeMap<ReadId, serve::Read>,
    /// The free disk space beyond the reserve, if it is known.
    spare: Option<u64>,
}

impl Holder {
    /// Returns a published snapshot that this node holds.
    pub(super) fn snapshot(&self, id: SnapshotId) -> Option<Snapshot> {
        let entry = self.entries.get(&id)?;
        Some(Snapshot {
            descriptor: entry.descriptor.clone()?,
            view: Arc::clone(&entry.view),
        })
    }

    pub(crate) fn on_request(
        &mut self,
        cx: &mut LocalCx<'_>,
        from: Sender,
        request: SnapshotRequest,
    ) {
        self.expire(cx);
        match request {
            SnapshotRequest::Probe | SnapshotRequest::Hold { .. } => {
                if self.waiting.len() < BACKLOG_MAX {
                    self.waiting.push_back((from, request));
                }
            }
            SnapshotRequest::Release { id, tickets } => {
                let entry = self.entries.get_mut(&id);
                let has_lasted = entry.is_some_and(|entry| {
                    if matches!(entry.stage, Stage::Holding(ticket) if tickets.contains(&ticket)) {
                        entry.stage = Stage::Released;
                    }
                    entry.stage == Stage::Released
                });
                if !has_lasted {
                    self.end(cx, id);
                }
                from.confirm(cx, has_lasted);
            }
            SnapshotRequest::Publish(descriptor, ttl_us) => {
                let entry = self.entries.get_mut(&descriptor.id);
                let entry = entry.filter(|entry| entry.stage == Stage::Released);
                from.confirm(cx, entry.is_some());
                if let Some(entry) = entry.filter(|entry| entry.descriptor.is_none()) {
                    let descriptor = entry.descriptor.insert(Arc::new(descriptor));
                    cx.fx.tracker.on_published(descriptor);
                    entry.expires = cx.now.mono.plus(ttl_us);
                }
            }
            SnapshotRequest::Renew(id, ttl_us) => {
                let entry = self.entries.get_mut(&id);
                let entry = entry.filter(|entry| entry.descriptor.is_some());
                from.confirm(cx, entry.is_some());
                if let Some(entry) = entry {
                    entry.expires = cx.now.mono.plus(ttl_us);
                }
            }
            SnapshotRequest::Delete(id) => {
                from.confirm(cx, self.entries.contains_key(&id));
                self.end(cx, id);
            }
            request => self.serve(cx, from, request),
        }
        self.advance(cx);
    }

    /// Ends the holds that are over, and begins those that wait.
    pub(crate) fn advance(&mut self, cx: &mut LocalCx<'_>) {
        let now = cx.now.mono;
        if let Some(since) = self.held_since {
            let is_holding = |entry: &Entry| entry.stage != Stage::Released;
            let is_over = now.since(since) >= HOLD_MAX
                || cx.fx.gate.queued_bytes() > QUEUED_BYTES_MAX
                || cx.topo.closing;
            if is_over || !self.entries.values().any(is_holding) {
                if !cx.topo.has(Mutant::LapsedHoldCounts) {
                    self.end_where(cx, is_holding);
                }
                self.held_since = None;
                self.rest_until = now.plus((now.since(since) * REST_FACTOR).min(HOLD_MAX));
                cx.fx.open_gate();
            }
        }
        assert!(
            self.is_holding()
                || self.entries.values().all(|it| it.stage == Stage::Released)
                || cx.topo.has(Mutant::LapsedHoldCounts),
            "writes wait until every snapshot is released"
        );
        match self.held_since {
            // A hold that joins others must leave its coordinator enough time.
            Some(since) if now.since(since) >= HOLD_MAX / 3 => {}
            None if now < self.rest_until => {
                if !self.waiting.is_empty() {
                    cx.fx.schedule(self.rest_until, Timer::Snapshots);
                }
            }
            _ => {
                while let Some((from, request)) = self.waiting.pop_front() {
                    self.begin(cx, from, request);
                }
            }
        }
    }

    /// Returns whether writes are being held.
    pub(crate) fn is_holding(&self) -> bool {
        self.held_since.is_some()
    }

    /// Returns whether these buckets may have another temporary snapshot.
    fn admits_temporary(&self, buckets: &[BucketId]) -> bool {
        let temporary = self.entries.iter().filter(|(id, _)| id.is_temporary());
        let all = temporary.clone().count();
        let own = temporary.filter(|(_, it)| it.buckets == buckets).count();
        all < TEMPORARY_MAX || all + own < TEMPORARY_MAX + TEMPORARY_RESERVE
    }

    /// Answers a probe, or begins a hold.
    fn begin(&mut self, cx: &mut LocalCx<'_>, from: Sender, request: SnapshotRequest) {
        let topo = cx.topo;
        let is_current = from.ring == topo.ring_version() && topo.serving && !topo.closing;
        let Some(view) = topo.view.as_ref().filter(|_| is_current) else {
            let refusal = stale(cx);
            return from.answer(cx, ReplyKind::Refused(refusal));
        };
        if cx.now.mono >= from.deadline {
            return;
        }
        let exceeds_share = matches!(&request, SnapshotRequest::Hold { id, buckets, .. }
            if id.is_temporary() && !self.admits_temporary(buckets));
        if self.entries.len() >= SNAPSHOTS_MAX || exceeds_share {
            return from.ack(cx, ShardAck::Refused(SnapshotError::TooMany));
        }
        if self.spare.is_some_and(|spare| spare < SPARE_BYTES_MIN) {
            return from.ack(cx, ShardAck::Refused(SnapshotError::NoSpace));
        }
        match request {
            SnapshotRequest::Hold { id, .. }
                if self.entries.contains_key(&id) || self.ended.contains(&id) => {}
            SnapshotRequest::Hold { buckets, .. }
                if buckets.iter().any(|&it| topo.is_to_come(it)) =>
            {
                let refusal = stale(cx);
                from.answer(cx, ReplyKind::Refused(refusal));
            }
            SnapshotRequest::Hold {
                id,
                buckets,
                tracking,
            } => self.hold(cx, from, Arc::clone(view), (id, buckets), tracking),
            _ => from.ack(cx, ShardAck::Done),
        }
    }

    fn hold(
        &mut self,
        cx: &mut LocalCx<'_>,
        coordinator: Sender,
        view: Arc<View>,
        (id, buckets): (SnapshotId, Vec<BucketId>),
        tracking: Option<Tracking>,
    ) {
        let now = cx.now.mono;
        let since = *self.held_since.get_or_insert(now);
        cx.fx.schedule(since.plus(HOLD_MAX), Timer::Snapshots);
        if !cx.topo.has(Mutant::SnapshotWithoutHold) {
            cx.fx.gate.hold(&buckets);
        }
        let difference = tracking.and_then(|tracking| {
            let unsettled = cx.unsettled.markers.keys().copied();
            cx.fx
                .tracker
                .advance((id, &buckets), tracking, unsettled, now)
        });
        let in_flight = cx.fx.gate.in_flight();
        let entry = Entry {
            coordinator,
            view,
            buckets,
            stage: Stage::Draining(in_flight, cx.fx.new_commit(Owner::Snapshots)),
            descriptor: None,
            difference,
            expires: now.plus(UNPUBLISHED_FOR),
            spare_min: (self.spare.unwrap_or(0) / 2).max(SPARE_BYTES_MIN),
        };
        self.entries.insert(id, entry);
        self.pin_drained(cx);
    }

    pub(crate) fn on_committed(&mut self, cx: &mut LocalCx<'_>, id: CommitId) {
        if !self.is_holding() {
            return;
        }
        for entry in self.entries.values_mut() {
            if let Stage::Draining(in_flight, before) = &mut entry.stage
                && id < *before
            {
                *in_flight = in_flight.saturating_sub(1);
            }
        }
        self.pin_drained(cx);
    }

    fn pin_drained(&mut self, cx: &mut LocalCx<'_>) {
        for (&id, entry) in &mut self.entries {
            if matches!(entry.stage, Stage::Draining(0, _)) {
                entry.stage = Stage::Pinning;
                let query = Query::Pinned(id, Box::new(PinQuery::Pin));
                self.pins.insert(cx.fx.read(Owner::Snapshots, query), id);
            }
        }
    }

    pub(crate) fn on_read(
        &mut self,
        cx: &mut LocalCx<'_>,
        read: ReadId,
        result: Result<Found, StoreError>,
    ) {
        let Some(id) = self.pins.remove(&read) else {
            return self.on_served(cx, read, result);
        };
        let Some(entry) = self.entries.get_mut(&id) else {
            return unpin(cx, id);
        };
        let from = entry.coordinator;
        // Under a newer ring, partitions may have been dropped.
        if result == Ok(Found::Pinned(Box::new(Pinned::Done)))
            && from.ring == cx.topo.ring_version()
        {
            let ticket = cx.fx.new_op();
            entry.stage = Stage::Holding(ticket);
            return from.ack(cx, ShardAck::Held(ticket));
        }
        from.answer(cx, ReplyKind::Refused(Refusal::Storage));
        self.end(cx, id);
        self.advance(cx);
    }

    pub(crate) fn on_spare_space(&mut self, cx: &mut LocalCx<'_>, bytes: u64) {
        self.spare = Some(bytes);
        self.end_where(cx, |entry| bytes < entry.spare_min);
        self.advance(cx);
    }

    pub(crate) fn end_all(&mut self, cx: &mut LocalCx<'_>) {
        self.end_where(cx, |_| true);
        self.advance(cx);
    }

    /// Ends the snapshots whose lifetime is over, or whose buckets are all deleted.
    pub(crate) fn expire(&mut self, cx: &mut LocalCx<'_>) {
        let (now, view) = (cx.now.mono, cx.topo.view.as_ref());
        let exists = |id: &BucketId| view.is_some_and(|view| view.bucket(*id).is_some());
        self.end_where(cx, |it| it.expires <= now || !it.buckets.iter().any(exists));
        cx.fx.tracker.expire(now);
    }

    fn end_where(&mut self, cx: &mut LocalCx<'_>, is_over: impl Fn(&Entry) -> bool) {
        let over = self.entries.iter().filter(|(_, entry)| is_over(entry));
        for id in over.map(|(&id, _)| id).collect::<Vec<_>>() {
            self.end(cx, id);
        }
    }

    fn end(&mut self, cx: &mut LocalCx<'_>, id: SnapshotId) {
        if self.entries.remove(&id).is_some() {
            cx.fx.tracker.on_ended(id);
            unpin(cx, id);
        }
        if self.ended.len() >= BACKLOG_MAX {
            self.ended.pop_front();
        }
        self.ended.push_back(id);
    }
}

fn unpin(cx: &mut LocalCx<'_>, id: SnapshotId) {
    let query = Query::Pinned(id, Box::new(PinQuery::Unpin));
    cx.fx.read(Owner::Snapshots, query);
}
