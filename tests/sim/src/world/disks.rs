//! Delivers reads and commits to the disks, and their results back.

use std::sync::Arc;

use torc_protocol::cluster_io::ClusterInput;
use torc_protocol::message::RecordKey;
use torc_protocol::mutant::Mutant;
use torc_protocol::record::Record;
use torc_protocol::shard_io::Input;
use torc_protocol::siblings::Siblings;
use torc_protocol::store::{
    Batch, CommitId, Found, Hint, HintKey, Query, ReadId, StateKey, StoreError, Write,
};
use torc_protocol::time::MS;
use torc_protocol::version::Version;
use torc_ring::{ConfigVersion, NodeId};

use super::node::{CLUSTER, Place};
use super::{Ev, World, number_of_bytes};
use crate::check::{Invariant, Violation};
use crate::disk::CommitOutcome;
use crate::place::Placed;
use crate::plan::Sickness;

/// The typical disk latency, in microseconds.
const DISK_LATENCY: u64 = 200;
/// The factor by which a very slow read result is delayed, which gives up to half a second.
const SLOW_READ_FACTOR: u64 = 25_000;
/// The interval at which a hung operation finds out whether the disk works again, in microseconds.
const HANG_CHECK: u64 = 500 * MS;

impl World {
    fn disk_time(&mut self) -> u64 {
        if self.rng.chance(self.faults.slow) {
            self.count("fault: slow disk");
            self.rng.tailed(20 * MS)
        } else {
            self.rng.between(DISK_LATENCY / 4, DISK_LATENCY)
        }
    }

    pub(super) fn schedule_read(&mut self, at: Place, id: ReadId, query: Query) {
        let after = self.disk_time() / 4;
        self.schedule(after, Ev::ReadRun { at, id, query });
    }

    pub(super) fn read(&mut self, at: Place, id: ReadId, query: &Query) {
        if !self.alive(at.node, at.life) {
            return;
        }
        if self.suffers(at.node, Sickness::HungReads) {
            let query = query.clone();
            return self.schedule(HANG_CHECK, Ev::ReadRun { at, id, query });
        }
        let failed = self.rng.chance(self.faults.read_errors);
        let result = if self.suffers(at.node, Sickness::ReadErrors) {
            Err(StoreError::Failed)
        } else if failed {
            self.count("fault: read error");
            Err(StoreError::Corrupt)
        } else if self.nodes[at.node].disk.is_corrupt(query) {
            self.count("rare: corruption detected");
            Err(StoreError::Corrupt)
        } else {
            self.nodes[at.node].disk.visible.find(query)
        };
        if let Ok(Found::Scan { page, .. }) = &result {
            self.observe_scan(at, page);
        }
        if let (Query::Log(request), Ok(Found::Log(page))) = (query, &result)
            && request.bucket == super::BUCKET
        {
            self.note_log_page(at.node, page);
        }
        let after = if self.rng.chance(100) && !self.expects_local_latency() {
            match self.rng.below(2 * MS) {
                // The result may be stale when it arrives.
                quick if quick < 2 * MS / 100 => quick * SLOW_READ_FACTOR,
                usual => usual,
            }
        } else {
            0
        };
        self.schedule(after, Ev::ReadDone { at, id, result });
    }

    pub(super) fn commit(&mut self, at: Place, id: CommitId, batch: Batch) {
        if let Some(placed) = self.placed_at(at) {
            for write in &batch.writes {
                if let Write::HintDelete { at: hint } = write {
                    let deletions = &mut self.nodes[at.node].hint_deletions;
                    deletions.insert(*hint, Arc::clone(&placed));
                }
            }
        }
        if self.plan.mutant == Some(Mutant::GatheredWriteSkipped)
            && self.nodes[at.node].disk.gathers
            && matches!(batch.writes.first(), Some(Write::Merge { .. }))
        {
            let result = Ok(());
            self.schedule(0, Ev::Committed { at, id, result });
        } else if self.nodes[at.node].disk.push((at.shard, id, batch)) {
            self.flush(at.node);
        }
    }

    fn flush(&mut self, node: usize) {
        if self.nodes[node].disk.begin() {
            let life = self.nodes[node].life;
            let mut after = self.disk_time();
            self.slow_while_it_copies(node);
            let slow = self.nodes[node].slow_until > self.now;
            let disk = &self.nodes[node].disk;
            let (marks, configs) = (self.faults.slow_marks, self.faults.slow_configs);
            if configs > 0
                && disk.writes(|key| matches!(key, StateKey::Decided(_)))
                && self.rng.chance(configs)
            {
                self.count("fault: slow config");
                after = self.rng.between(50 * MS, 200 * MS);
            } else if slow
                || (marks > 0
                    && disk.writes(|key| matches!(key, StateKey::Floor(..)))
                    && self.rng.chance(marks))
            {
                self.count("fault: slow disk");
                after = self.rng.tailed(if slow { 150 * MS } else { 50 * MS });
            }
            self.schedule(after, Ev::Flushed { node, life });
        }
    }

    pub(super) fn flushed(&mut self, node: usize, life: u32) {
        if !self.alive(node, life) {
            return;
        }
        if self.suffers(node, Sickness::HungFsync) {
            return self.schedule(HANG_CHECK, Ev::Flushed { node, life });
        }
        if std::mem::take(&mut self.nodes[node].disk.gathers) {
            return self.flush(node);
        }
        let log_end = self.log_end(node);
        let (rng, permille) = (&mut self.rng, self.faults.refusals);
        let done = self.nodes[node].disk.end(|| rng.chance(permille));
        self.check_appended(node, log_end);
        self.check_removed_hints(node, &done.removed);
        for (key, version) in done.superseded {
            self.deleted.outdone(number_of_bytes(&key.key), version);
        }
        for write in done.states {
            self.on_state(node, &write);
        }
        let after = self.rng.below(DISK_LATENCY / 4);
        let synced_at = self.nodes[node].synced_at.max(self.now + after);
        let synced_at = synced_at + self.rng.below(4 * DISK_LATENCY);
        for ended in done.outcomes {
            let CommitOutcome {
                shard, id, result, ..
            } = ended;
            if result.is_err() {
                self.count("fault: commit refused");
            }
            let at = Place { node, life, shard };
            let mut after = after;
            if ended.awaits_fsync {
                self.nodes[node].synced_at = synced_at;
                after = synced_at - self.now;
            }
            self.schedule(after, Ev::Committed { at, id, result });
        }
        // The committer may wait for the clients of this group (`storage/src/gather.rs`).
        if self.plan.seed % 16 == 15 && self.plan.fsync && self.rng.chance(500) {
            self.nodes[node].disk.gathers = true;
            let after = self.rng.below(4 * DISK_LATENCY);
            self.schedule(after, Ev::Flushed { node, life });
        } else {
            self.flush(node);
        }
    }

    /// Handles node state that has reached a disk.
    fn on_state(&mut self, node: usize, write: &Write) {
        self.check_applied(node, write);
        self.note_mark(node, write);
        self.check_cursors(node, write);
        let Write::StatePut {
            key: StateKey::Decided(_),
            value,
        } = write
        else {
            return;
        };
        match self.heard_decided(value) {
            Ok(()) => self.crash_at_step(node),
            Err(error) => {
                let what = format!("a config was stored that cannot be read: {error}");
                self.fail(Violation::new(Invariant::Agreed, what));
            }
        }
    }

    /// Returns whether the node's floor has passed this version of a key, so that the node need not hold it.
    pub(crate) fn is_collected(&self, node: usize, key: &RecordKey, version: Version) -> bool {
        let partition = key.token.partition(self.plan.bits);
        let floor = self.nodes[node].disk.visible.floor(key.bucket, partition);
        let number = number_of_bytes(&key.key);
        if self.has_siblings() {
            return version.hlc <= floor;
        }
        self.deleted.is_gone(number, version, floor)
    }

    /// Checks that a config with a new ring version is stored as applied only after every shard has drained for it.
    fn check_applied(&mut self, node: usize, write: &Write) {
        let Write::StatePut {
            key: StateKey::Applied,
            value,
        } = write
        else {
            return;
        };
        let version = value[..].try_into().map_or(0, u64::from_be_bytes);
        let raises = self
            .agreed
            .at(version)
            .is_some_and(|config| config.ring_version.0 == version);
        let mut slots = self.nodes[node].slots.iter();
        if raises && slots.any(|slot| slot.drained.0 < version) {
            let what = format!("n{node} stores version {version} as applied before it has drained");
            self.fail(Violation::new(Invariant::OneRing, what));
        }
        self.check_cleaned(node, version);
    }

    /// Accounts for removed hints. A counted one may go only once its write is handed over.
    fn check_removed_hints(&mut self, node: usize, removed: &[(HintKey, Hint)]) {
        for (at, hint) in removed {
            let placed = self.nodes[node].hint_deletions.remove(at);
            if self.is_handed_over(node, at.target, hint, placed.as_ref())
                || self.is_replaced(node, *at, hint, removed)
            {
                self.nodes[node].books.handed_over += 1;
                continue;
            }
            if hint.counted {
                let (target, version) = (at.target, hint.record.version());
                let what = format!("n{node} drops a counted hint, and {target} lacks {version}");
                self.fail(Violation::new(Invariant::Durable, what));
            }
            self.nodes[node].books.given_up += 1;
            self.nodes[node].dropped_hints.push((*at, hint.clone()));
        }
    }

    /// Returns whether another hint includes this one's write. For a counted hint it must be counted and durable. For
    /// others it may have been dropped, because that drop is reported.
    fn is_replaced(
        &self,
        node: usize,
        at: HintKey,
        hint: &Hint,
        removed: &[(HintKey, Hint)],
    ) -> bool {
        let this = &self.nodes[node];
        let replaces = |(place, other): (&HintKey, &Hint)| {
            *place != at
                && (place.target, &other.key, other.counted) == (at.target, &hint.key, hint.counted)
                && includes(&other.record, &hint.record)
        };
        if hint.counted {
            return this.disk.durable().hints.iter().any(replaces);
        }
        let gone = this.dropped_hints.iter().chain(removed);
        let gone = gone.map(|(place, other)| (place, other));
        this.disk.visible.hints.iter().chain(gone).any(replaces)
    }

    /// Returns whether a hint's target has the write, or no longer needs it because the key or its bucket was deleted.
    /// If the hint's holder knows that the target no longer owns the key, returns whether any replica has the write.
    fn is_handed_over(
        &self,
        node: usize,
        target: NodeId,
        hint: &Hint,
        placed: Option<&Arc<Placed>>,
    ) -> bool {
        let has = |id: NodeId| {
            self.index_of(id).is_some_and(|at| {
                let stored = self.nodes[at].disk.visible.records.get(&hint.key);
                stored.is_some_and(|stored| includes(stored, &hint.record))
                    || self.is_collected(at, &hint.key, hint.record.version())
            })
        };
        let this = &self.nodes[node];
        let exists = |placed: &Arc<Placed>| {
            let config = &placed.view.config;
            config.bucket_by_id(hint.key.bucket).is_some()
        };
        if !placed.is_none_or(exists) {
            return true;
        }
        let sets = placed.map_or(Vec::new(), |placed| placed.sets(&hint.key));
        // No node waits for a member that is being removed as dead.
        let gives_up = |placed: &Arc<Placed>| placed.view.config.abandoned.contains(&target);
        let owns = sets.iter().any(|set| set.nodes.contains(&target));
        let owns = owns && !placed.is_some_and(gives_up);
        let since = placed.map_or(ConfigVersion(0), |placed| placed.view.config.version);
        let since = ConfigVersion(since.0.saturating_sub(1));
        let has_dropped = |id: NodeId| {
            let at = self.index_of(id);
            at.is_none_or(|at| self.may_have_dropped(at, &hint.key, since))
        };
        // A leaving node cannot wait for the target, and gives the write to a majority of each ring instead.
        let has_left_it = placed.is_some_and(|placed| {
            let config = &placed.view.config;
            let has_majority = |set: &crate::place::Set<'_>| {
                let there = set.nodes.iter().filter(|it| !config.abandoned.contains(it));
                let holders = there.clone().filter(|id| has(**id) || has_dropped(**id));
                holders.count() >= there.count().min(set.nodes.len() / 2 + 1)
            };
            let mut leaving = config.departing();
            // So does a member that returns while it is being removed as dead.
            let is_abandoned = config.abandoned.contains(&this.member.id);
            (is_abandoned || leaving.any(|it| it == this.member.id))
                && sets.iter().all(has_majority)
        });
        has(target)
            || has_left_it
            || has_dropped(target)
            || (!owns && sets.iter().any(|set| set.nodes.iter().any(|id| has(*id))))
    }

    pub(super) fn committed(&mut self, at: Place, id: CommitId, result: Result<(), StoreError>) {
        if self.alive(at.node, at.life) {
            self.nodes[at.node].disk.acknowledge(at.shard, id);
        }
        if at.shard == CLUSTER {
            if self.alive(at.node, at.life) {
                self.cluster_input(at.node, ClusterInput::Committed(id, result));
            }
        } else {
            if let Some(slot) = self.slot(at) {
                slot.drain.ends(id);
                slot.open_commits -= 1;
            }
            self.input_if_alive(at, Input::Committed(id, result));
        }
    }

    pub(super) fn sync(&mut self, node: usize, life: u32) {
        if self.alive(node, life) {
            self.nodes[node].disk.sync();
            let after = self.rng.tailed(100 * MS);
            self.schedule(after, Ev::Sync { node, life });
        }
    }
}

/// Returns whether a stored state has seen the newest write in `record`.
pub(super) fn includes(stored: &Record, record: &Record) -> bool {
    match (Siblings::read(stored), Siblings::read(record)) {
        (Ok(stored), Ok(set)) => set
            .context()
            .dots()
            .any(|dot| dot.version() == record.version() && stored.context().covers(dot)),
        _ => stored.digest() >= record.digest(),
    }
}
