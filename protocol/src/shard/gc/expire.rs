//! Frees the space of expired values that their floor has not collected in time, as when a replica is down.
//!
//! Each replica acts alone, during the collection scan of a partition. It replaces such values by
//! [stubs](crate::conflict::stubs), and has registers deleted by consensus.
//!
//! Invariant: a value loses its content only once this node's trusted clock, and the clocks of a majority of the members,
//! have passed its expiry by the margin of floors.
//! Bounds: one page of keys at a time, within the budget of the scan; [`DELETIONS_MAX`] registers in flight.

use std::collections::{BTreeSet, VecDeque};

use torc_ring::RingVersion;

use super::state::{Pending, TombstoneGc};
use crate::conflict::stubs::ExpiryTimes;
use crate::io::shard::Event;
use crate::io::store::{DigestEntry, Found, Query, ReadId, StoreError, Sync, Write};
use crate::mutant::Mutant;
use crate::shard::effects::{Notice, Owner};
use crate::shard::local::floors::Size;
use crate::shard::local::{LocalCx, trees};
use crate::shard::topology::{GRACE_INTERVALS, Topology, TreeId, TreeSet};
use crate::types::hlc::Hlc;
use crate::types::record::Record;
use crate::wire::message::{OpId, RecordKey};
use crate::wire::sync::SYNC_BYTES_MAX;

/// Maximum number of registers that are being deleted.
const DELETIONS_MAX: usize = 16;
/// The budget cost of a register's deletion, in bytes.
const DELETION_COST: u64 = 4 << 10;

/// The times by which expiry is judged, in microseconds since 1970.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExpiryClock {
    /// Values that have expired by then may lose their content.
    horizon: u64,
    /// Stubs that expire later are early.
    now: u64,
    /// Ordering time minus physical time.
    offset: u64,
}

impl ExpiryClock {
    /// Returns `None` while nothing may be freed.
    pub(super) fn read(cx: &LocalCx<'_>) -> Option<Self> {
        let (horizon, now) = (cx.topo.expiry_horizon(), cx.topo.physical.0);
        let offset = cx.topo.clock_offset();
        if cx.topo.has(Mutant::StubByOwnClock) {
            let horizon = cx.now.wall.0;
            return Some(Self {
                horizon,
                now,
                offset,
            });
        }
        let keeps_early = cx.topo.has(Mutant::EarlyStubKept);
        Some(Self {
            horizon: horizon?,
            now: if keeps_early { u64::MAX } else { now },
            offset,
        })
    }

    /// Returns the clock with a horizon of at most `time`.
    pub(super) fn upto(self, time: u64) -> Self {
        let horizon = self.horizon.min(time);
        Self { horizon, ..self }
    }

    fn is_due(self, times: ExpiryTimes) -> bool {
        let ordering_horizon = self.horizon.saturating_add(self.offset);
        times.has_expired_value(self.horizon)
            || times.has_early_stub(self.now)
            || times
                .first_kept
                .is_some_and(|until| until < ordering_horizon)
    }
}

/// The work on the current page of a collection scan.
#[derive(Debug, Default)]
pub(super) struct Expiring {
    /// The keys that have yet to be handled, in order.
    keys: VecDeque<RecordKey>,
    /// The times and the size of all records that the page has queued. They count again after a failure.
    times: ExpiryTimes,
    size: Size,
    reading: Option<(ReadId, RingVersion)>,
    deletions: BTreeSet<OpId>,
}

impl Expiring {
    pub(super) fn is_done(&self) -> bool {
        self.keys.is_empty() && self.deletions.is_empty()
    }

    pub(super) fn reads(&self, id: ReadId) -> bool {
        self.reading.is_some_and(|(read, _)| read == id)
    }

    /// Queues a record of the scan if it is due by `clock`. Returns whether it is.
    pub(super) fn add(
        &mut self,
        tree: TreeId,
        clock: Option<ExpiryClock>,
        entry: &DigestEntry,
    ) -> bool {
        let is_due = clock.is_some_and(|clock| clock.is_due(entry.expiry_times));
        if is_due {
            self.times.add(entry.expiry_times);
            self.size.add(Size::of_record(entry.key.len() + entry.len));
            self.keys.push_back(RecordKey {
                bucket: tree.0,
                token: entry.token,
                key: entry.key.clone(),
            });
        }
        is_due
    }

    /// Leaves the page's keys to a later scan.
    fn postpone(&mut self, cx: &mut LocalCx<'_>, tree: TreeId) {
        cx.floors.add_expiry_times(tree, self.times);
        if let Some(recount) = &mut cx.floors.estimate_mut(tree).recount {
            let size = std::mem::take(&mut self.size);
            recount.counts.add_garbage(size, None, self.times);
        }
        let retry_at = cx.now.mono.plus(cx.topo.settings.floor_interval);
        cx.floors.expiry_mut(tree).retry_at = retry_at;
    }
}

/// A commit of stubs, or of the deletions that replace early ones.
#[derive(Debug)]
pub(super) struct StubCommit {
    pub(super) tree: TreeId,
    ring: RingVersion,
    keys: Vec<RecordKey>,
    freed_bytes: u64,
}

/// Returns whether some floors may be unable to rise.
fn may_block_floors(topo: &Topology) -> bool {
    !topo.dead.is_empty() || topo.is_moving()
}

pub(super) fn is_first_live_replica(topo: &Topology, (bucket, partition): TreeId) -> bool {
    let first = topo.view.as_ref().and_then(|view| {
        let owners = view.ring.owners_of(view.bucket(bucket)?, partition);
        let mut replicas = owners.current.iter().copied();
        replicas.find(|node| !topo.dead.contains(node))
    });
    first == Some(topo.node())
}

/// Returns how long an expired value is left to its floor, in floor intervals. The first live replica deletes registers
/// before the others, which then find nothing left to do.
fn grace(topo: &Topology, tree: TreeId) -> u64 {
    let waits_for_first = topo.has_registers(tree.0) && !is_first_live_replica(topo, tree);
    GRACE_INTERVALS + u64::from(waits_for_first)
}

impl TombstoneGc {
    /// Queues a scan of the partitions that hold overdue values or early stubs. It runs every `period` microseconds.
    pub(super) fn find_overdue(&mut self, cx: &mut LocalCx<'_>, trees: &TreeSet, period: u64) {
        let topo = cx.topo;
        let is_any_disk_full = std::mem::take(&mut self.is_expiry_urgent);
        self.blocked_for += period * u64::from(may_block_floors(topo));
        // A raise is due half an interval before a value is overdue. So a shorter ring change or outage need not
        // make every node read all its data.
        let is_blocked =
            may_block_floors(topo) && self.blocked_for >= topo.settings.floor_interval / 2;
        let Some(clock) = ExpiryClock::read(cx) else {
            return;
        };
        for tree in trees.iter() {
            if self.is_collecting(tree)
                || (topo.has(Mutant::ExpiryNeedsAllReplicas) && !topo.dead.is_empty())
            {
                continue;
            }
            let is_urgent =
                is_any_disk_full && (may_block_floors(topo) || cx.is_limited_by_full_disk(tree));
            let Some(counts) = cx.floors.known_counts(tree) else {
                // Otherwise the floor collects all expired values, and no stub is early.
                if is_urgent || is_blocked || topo.clock_offset() > 0 || topo.has_siblings(tree.0) {
                    self.want_collection(tree);
                }
                continue;
            };
            let times = counts.times;
            // A stub that was not counted before a crash may be early.
            if counts.is_incomplete && topo.clock_offset() > 0 {
                self.want_collection(tree);
            }
            let state = cx.floors.expiry_mut(tree);
            if state.due_upto.is_none() && clock.is_due(times) {
                if is_urgent
                    || topo.has(Mutant::StubWithoutGrace)
                    || topo.has(Mutant::StubByOwnClock)
                {
                    state.due_upto = Some(u64::MAX);
                } else if state.retry_at <= cx.now.mono {
                    cx.floors.expiry_mut(tree).due_upto = self.overdue_upto(cx, tree, clock);
                }
            }
            if cx.floors.expiry_mut(tree).due_upto.is_some() {
                self.want_collection(tree);
            }
        }
    }

    /// Returns the latest expiry that a scan should free, or `None` if nothing overdue calls for a scan.
    fn overdue_upto(
        &mut self,
        cx: &mut LocalCx<'_>,
        tree: TreeId,
        clock: ExpiryClock,
    ) -> Option<u64> {
        let lasting = (cx.topo).lasting_expiry_horizon(cx.now.mono, grace(cx.topo, tree));
        let overdue = clock.upto(lasting.unwrap_or(0));
        let counts = cx.floors.known_counts(tree)?;
        // Early stubs and the values of receipts cannot wait until a scan is worth its reads.
        let mut times = counts.times;
        let first = times.first_value.take();
        if overdue.is_due(times) {
            return Some(u64::MAX);
        }
        let first = first.filter(|&at| at <= overdue.horizon)?;
        // A floor that has passed the overdue values keeps up, and will hide the later ones without stubs.
        let floor = cx.floors.floor(tree).micros().saturating_sub(clock.offset);
        let next = counts.expiring.first_above(Hlc::from_micros(floor));
        let keeps_up = first <= floor && next.is_none_or(|at| at.micros() > overdue.horizon);
        let upto = if keeps_up { floor } else { u64::MAX };
        let expired = (counts.expiring).upto(Hlc::from_micros(clock.upto(upto).horizon));
        self.is_scan_due(cx, tree, expired).then_some(upto)
    }

    /// Starts the next work on the current page. Returns without any while this node is not settled in its ring.
    pub(super) fn expire_next(&mut self, cx: &mut LocalCx<'_>) {
        let Some(collect) = self.collect.as_mut().filter(|_| cx.topo.may_tend()) else {
            return;
        };
        let (tree, work) = (collect.tree, &mut collect.expiring);
        if cx.topo.has_registers(tree.0) {
            while work.deletions.len() < DELETIONS_MAX
                && let Some(key) = work.keys.pop_front()
            {
                let op = cx.fx.new_op();
                work.deletions.insert(op);
                cx.fx.notify(Notice::ExpiredRegister(op, key));
            }
        } else if work.reading.is_none() {
            let query = Query::Keys {
                keys: work.keys.iter().cloned().collect(),
                bytes: SYNC_BYTES_MAX,
            };
            work.reading = Some((cx.fx.read(Owner::Gc, query), cx.topo.ring_version()));
        }
    }

    /// Charges the registers that a page has queued to the budget.
    pub(super) fn charge_deletions(&mut self, cx: &LocalCx<'_>) {
        if let Some(collect) = &self.collect
            && cx.topo.has_registers(collect.tree.0)
        {
            let count = collect.expiring.keys.len() as u64;
            self.budget.take(count * DELETION_COST, cx.now.mono);
        }
    }

    /// Handles the end of a register's deletion. `is_freed` is false if it failed, or if the register has a value.
    pub(crate) fn on_register_expired(&mut self, cx: &mut LocalCx<'_>, op: OpId, is_freed: bool) {
        self.kept.on_round_ended(cx, op);
        let Some(collect) = &mut self.collect else {
            return;
        };
        if !collect.expiring.deletions.remove(&op) {
            return;
        }
        if is_freed {
            cx.fx.event(Event::ExpiredFreed { count: 1 });
        } else {
            collect.expiring.postpone(cx, collect.tree);
        }
        self.next_page(cx);
    }

    /// Stores the stubs of the records that were read.
    pub(super) fn on_expired_read(
        &mut self,
        cx: &mut LocalCx<'_>,
        result: Result<Found, StoreError>,
    ) {
        let clock = ExpiryClock::read(cx);
        let Some(collect) = self.collect.as_mut().filter(|_| !cx.topo.closing) else {
            return;
        };
        let (tree, work) = (collect.tree, &mut collect.expiring);
        // A stub must not bring back a record of a partition that was dropped after the read.
        let ring = work.reading.take().map(|(_, ring)| ring);
        let is_current = ring == Some(cx.topo.ring_version())
            && cx.topo.owns_both(tree, cx.topo.node())
            || cx.topo.has(Mutant::StubAcrossRings);
        let (Ok(Found::Records { entries, reached }), Some(clock), true) =
            (result, clock, is_current)
        else {
            work.postpone(cx, tree);
            work.keys.clear();
            return self.next_page(cx);
        };
        work.keys.retain(|key| {
            let position = reached.as_ref();
            position.is_some_and(|(token, name)| (key.token, &key.key) > (*token, name))
        });
        // A full disk takes only records without values, and refuses a batch as a whole.
        let (mut bare, mut with_values, mut early) = (Vec::new(), Vec::new(), Vec::new());
        for (key, record) in entries {
            self.budget.take(record.len() as u64, cx.now.mono);
            if let Some(deleted) = record.without_early_stubs(clock.now) {
                cx.floors.touch(tree, &key, &deleted);
                early.push((key, deleted, 0));
            } else if let Some(stub) = record.with_stubs(clock.horizon) {
                cx.floors.add_expiry_times(tree, stub.expiry_times());
                let group = if stub.is_deletion() {
                    &mut bare
                } else {
                    &mut with_values
                };
                group.push((key, stub, record.len()));
            } else {
                cx.floors.add_expiry_times(tree, record.expiry_times());
            }
        }
        for records in [bare, with_values, early] {
            self.commit_stubs(cx, tree, records);
        }
        self.next_page(cx);
    }

    /// Commits records, each with the length of the one that it makes garbage. Those that make none are changes.
    fn commit_stubs(
        &mut self,
        cx: &mut LocalCx<'_>,
        tree: TreeId,
        records: Vec<(RecordKey, Record, usize)>,
    ) {
        if records.is_empty() {
            return;
        }
        let (mut keys, mut writes, mut freed_bytes) = (Vec::new(), Vec::new(), 0);
        for (key, record, replaced_len) in records {
            freed_bytes += replaced_len.saturating_sub(record.len()) as u64;
            keys.push(key.clone());
            writes.push(Write::merge(key, record));
        }
        if freed_bytes > 0 {
            let (bucket, bytes) = (tree.0, freed_bytes);
            writes.push(Write::Garbage { bucket, bytes });
        }
        let id = if freed_bytes == 0 || cx.topo.has(Mutant::StubLogged) {
            cx.commit(Owner::Gc, writes, Sync::Policy)
        } else {
            cx.commit_without_feed(Owner::Gc, writes, Sync::Policy)
        };
        let commit = StubCommit {
            tree,
            ring: cx.topo.ring_version(),
            keys,
            freed_bytes,
        };
        self.pending.insert(id, Pending::Stubs(commit));
    }

    pub(super) fn on_stubs_stored(&mut self, cx: &mut LocalCx<'_>, commit: &StubCommit, ok: bool) {
        // A stub that was merged with a newer sibling set has changed its digest.
        for key in &commit.keys {
            trees::wrote(cx, key);
        }
        if commit.freed_bytes == 0 && cx.topo.has_siblings(commit.tree.0) && cx.topo.has_journals()
        {
            // The current scan has passed these deletions, so only the next one collects them.
            self.scans_until_walk.insert(commit.tree, 2);
            self.want_collection(commit.tree);
        }
        if ok && commit.freed_bytes > 0 {
            let count = commit.keys.len() as u64;
            cx.fx.event(Event::ExpiredFreed { count });
        }
        if let Some(collect) = self.collect.as_mut().filter(|it| it.tree == commit.tree) {
            if !ok {
                collect.expiring.postpone(cx, commit.tree);
            }
            self.next_page(cx);
        }
    }

    /// Whether stubs from before a ring version are still being committed.
    pub(crate) fn has_commits_below(&self, ring: RingVersion) -> bool {
        let mut pending = self.pending.values();
        pending.any(|it| matches!(it, Pending::Stubs(commit) if commit.ring < ring))
    }
}
