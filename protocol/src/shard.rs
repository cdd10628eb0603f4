//! One shard: the single owner of a slice of a node's partitions, as coordinator and as replica.
//!
//! Each partition belongs to one shard, so a key's read-merge-write needs no lock. All inputs go through
//! [`Shard::handle`] and all effects come out of [`Shard::next_output`]; the same inputs give the same outputs.
//! The shards of a node share only a [`Ledger`], which decides how long their background work waits.

use std::sync::Arc;

use bytes::Bytes;
use torc_ring::{BucketId, PartitionId, RingVersion, Token};

use crate::io::client::{ClientOp, ClientRequest, RequestId, StepId};
use crate::io::gc::{CollectProgress, FloorStatus};
use crate::io::journal::{Extent, Progress};
use crate::io::shard::{Input, Merge, MergeProgress, Output, View};
use crate::io::store::{CommitId, Found, HintTotal, ReadId, StoreError};
use crate::io::trace::TraceEvent;
use crate::mutant::Mutant;
use crate::shard::anti_entropy::AntiEntropy;
use crate::shard::clock::ClockGuard;
use crate::shard::coordinator::{Coordinator, Latencies, Proposer};
use crate::shard::effects::{Effects, Notice, Owner, Timer};
use crate::shard::gc::TombstoneGc;
use crate::shard::handoff::Hints;
use crate::shard::indexer::Indexer;
use crate::shard::local::Known;
use crate::shard::local::floors::{Estimate, Floors, Mark};
use crate::shard::local::newest::Newest;
use crate::shard::local::trees::Trees;
use crate::shard::local::unsettled::Unsettled;
use crate::shard::replica::Replica;
use crate::shard::replica::early::EarlyRequests;
use crate::shard::snapshots::{Holder, Snapshots};
use crate::shard::sweeper::Sweeper;
use crate::shard::topology::Topology;
use crate::shard::unconfirmed::Unconfirmed;
use crate::types::time::{MS, Mono, Now};
use crate::wire::message::PeerBody;

// Macros rather than methods, so that a context leaves the component itself unborrowed.
macro_rules! cx {
    ($shard:ident) => {
        &mut $crate::shard::effects::Cx {
            now: $shard.now,
            fx: &mut $shard.fx,
            topo: &$shard.topo,
        }
    };
}

macro_rules! local {
    ($shard:ident) => {
        &mut $crate::shard::local::LocalCx {
            now: $shard.now,
            fx: &mut $shard.fx,
            topo: &$shard.topo,
            known: &mut $shard.known,
            trees: &mut $shard.trees,
            floors: &mut $shard.floors,
            unsettled: &mut $shard.unsettled,
            counted_hints: $shard.hints.counted(),
        }
    };
}

macro_rules! op {
    ($shard:ident) => {
        &mut $crate::shard::coordinator::OpCx {
            now: $shard.now,
            fx: &mut $shard.fx,
            topo: &$shard.topo,
            latency: &mut $shard.latency,
        }
    };
}

mod anti_entropy;
mod background;
mod budget;
mod clock;
pub(crate) mod coordinator;
pub(crate) mod effects;
mod foreground;
pub mod gc;
mod handoff;
mod indexer;
mod lag;
mod ledger;
pub(crate) mod local;
mod pace;
mod peer;
mod replica;
mod settings;
mod snapshots;
mod sweeper;
pub(crate) mod topology;
mod tracer;
mod unconfirmed;

pub use self::ledger::Ledger;
pub use self::settings::ShardSettings;

/// Interval of housekeeping, in microseconds.
const HOUSEKEEPING: u64 = 250 * MS;

/// A slice of a node's partitions.
#[derive(Debug)]
pub struct Shard {
    // Lent to components through their contexts.
    /// Ordering time.
    now: Now,
    fx: Effects,
    /// Shared only while a procedure runs, so a change never copies it.
    topo: Arc<Topology>,
    known: Known,
    trees: Trees,
    floors: Floors,
    unsettled: Unsettled,
    latency: Latencies,

    // Components.
    clock: ClockGuard,
    replica: Replica,
    early: EarlyRequests,
    hints: Hints,
    unconfirmed: Unconfirmed,
    anti_entropy: AntiEntropy,
    gc: TombstoneGc,
    indexer: Indexer,
    sweeper: Sweeper,
    coordinator: Coordinator,
    proposer: Proposer,
    holder: Holder,
    snapshots: Snapshots,
    /// Ring version for which [`Output::Drained`] has yet to be emitted.
    drain: Option<RingVersion>,
    /// When the regions' lag was last reported.
    lag_reported: Mono,
    /// When to count what is left to catch up.
    backlog_due: Mono,
    /// When the backlog was last empty.
    idle_at: Mono,
    /// Due timers wait for the next [`Input::Tick`].
    timers_deferred: bool,
}

impl Shard {
    /// A shard that has no config yet and does not serve. `totals` are the hints found on disk.
    #[must_use]
    pub fn new(settings: ShardSettings, totals: &[HintTotal], now: Now) -> Self {
        let topo = Topology::new(settings);
        let settings = &topo.settings;
        let mut fx = Effects::new(settings);
        fx.schedule(now.mono, Timer::Housekeeping);
        let hints = Hints::new(settings, totals);
        Self {
            now,
            fx,
            known: Known::new(&topo, Newest::restore(settings, now)),
            trees: Trees::default(),
            floors: Floors::new(settings),
            unsettled: Unsettled::default(),
            latency: Latencies::default(),
            clock: ClockGuard::new(now, settings.drift_max),
            replica: Replica::new(settings),
            early: EarlyRequests::default(),
            unconfirmed: Unconfirmed::new(&hints, now.mono),
            hints,
            anti_entropy: AntiEntropy::new(settings, now),
            gc: TombstoneGc::new(settings, now),
            indexer: Indexer::new(settings),
            sweeper: Sweeper::default(),
            coordinator: Coordinator::new(settings.lingering_max),
            proposer: Proposer::new(settings),
            holder: Holder::default(),
            snapshots: Snapshots::new(settings.seed),
            drain: None,
            lag_reported: now.mono,
            backlog_due: now.mono,
            idle_at: Mono(0),
            timers_deferred: false,
            topo: Arc::new(topo),
        }
    }

    /// Restores a Merkle tree saved at the last graceful shutdown ([`crate::io::store::StateKey::Tree`]).
    /// The caller must have durably deleted the saved tree, and must call this before the first input.
    pub fn restore_tree(&mut self, bucket: BucketId, partition: PartitionId, bytes: Bytes) {
        if self.topo.is_in_shard(partition) {
            if !bytes.is_empty() {
                self.floors.occupancy.insert((bucket, partition));
            }
            self.trees.restore((bucket, partition), bytes);
        }
    }

    /// Returns the encoded Merkle trees, for test checkers. They do not
    /// reflect commits in flight.
    pub fn trees(&self) -> impl Iterator<Item = ((BucketId, PartitionId), Bytes)> {
        self.trees.encode()
    }

    /// Restores the state persisted under [`crate::io::store::StateKey::Floor`]. Call this before the first input.
    pub fn restore_floor(&mut self, bucket: BucketId, partition: PartitionId, bytes: &[u8]) {
        if self.topo.is_in_shard(partition)
            && let Some(mark) = Mark::decode(bytes)
        {
            self.clock.note_reached(mark.close);
            self.floors.restore((bucket, partition), mark);
        }
    }

    /// Restores the state persisted under [`crate::io::store::StateKey::Estimate`]. Call this before the first input.
    pub fn restore_estimate(&mut self, bucket: BucketId, partition: PartitionId, bytes: &[u8]) {
        if self.topo.is_in_shard(partition) {
            let mut estimate = Estimate::decode(bytes);
            if let Some(estimate) = &mut estimate {
                estimate.counts.is_incomplete &= !self.topo.has(Mutant::CrashedEstimateTrusted);
            }
            self.floors.restore_estimate((bucket, partition), estimate);
        }
    }

    /// Restores a journal that is on disk. Call this before the first input.
    pub fn restore_journal(&mut self, extent: Extent) {
        if self.topo.is_in_shard(extent.partition) {
            let tree = (extent.bucket, extent.partition);
            self.floors.occupancy.insert(tree);
            self.known.journals.restore(extent);
        }
    }

    /// Restores the state persisted under [`crate::io::store::StateKey::Progress`]. Call this before the first input.
    pub fn restore_progress(&mut self, bucket: BucketId, partition: PartitionId, bytes: &[u8]) {
        if self.topo.is_in_shard(partition)
            && let Some(progress) = Progress::decode(bytes)
        {
            self.floors.occupancy.insert((bucket, partition));
            self.known.progress.restore((bucket, partition), progress);
        }
    }

    /// Restores a marker persisted as [`crate::io::store::StateKey::Unsettled`]. Call this before the first input.
    pub fn restore_unsettled(&mut self, bucket: BucketId, token: Token) {
        if !self.topo.has(Mutant::UnsettledNotMarked) {
            self.unsettled.restore((bucket, token), self.now.mono);
        }
    }

    /// Lets this shard run the programs that others delegate to it. Without a decoder it returns them.
    pub fn set_decoder(&mut self, decoder: Arc<dyn crate::io::program::Decoder>) {
        self.coordinator.set_decoder(decoder);
    }

    /// Handles one input.
    pub fn handle(&mut self, now: Now, input: Input) {
        self.set_time(now);
        match input {
            Input::Client(id, request) => self.on_client(id, request),
            Input::StepDone(step, reply) => self.coordinator.on_step(op!(self), step, reply),
            Input::Evaluated(evaluation) => self.coordinator.on_evaluated(op!(self), evaluation),
            Input::Withdraw(requests) => self.coordinator.withdraw(op!(self), &requests),
            Input::Abandoned(requests) => self.coordinator.on_abandoned(op!(self), &requests),
            Input::Peer(from, message) => self.on_peer(from, message),
            Input::Read(id, result) => self.on_read(id, result),
            Input::Committed(id, result) => self.on_committed(id, result),
            Input::Liveness(dead) => {
                let node = self.topo.node();
                let dead = dead.into_iter().filter(|&other| other != node).collect();
                let before = std::mem::replace(&mut self.topo_mut().dead, dead);
                for &back in before.difference(&self.topo.dead) {
                    self.latency.heard(back);
                }
                if !before.is_subset(&self.topo.dead) {
                    self.unconfirmed.ask_again_now(now.mono);
                }
                self.anti_entropy.on_liveness(local!(self), &before);
                self.hints.housekeeping(cx!(self));
            }
            Input::SpareSpace(bytes) => {
                self.hints.on_spare_space(&self.topo.settings, bytes);
                self.holder.on_spare_space(local!(self), bytes);
                self.known.journals.spare_bytes = bytes / u64::from(self.topo.settings.count);
            }
            Input::StoredBytes(bytes) => {
                self.known.journals.stored_bytes = bytes / u64::from(self.topo.settings.count);
            }
            Input::TransferAllowance(bytes) => {
                self.anti_entropy.on_allowance(&self.topo.settings, bytes);
            }
            Input::EndSnapshots => self.holder.end_all(local!(self)),
            Input::ClockTrusted(trusted) => {
                self.clock.set_trusted(trusted);
                self.set_time(now);
            }
            Input::ClockConfirmed(confirmed) => {
                self.clock.set_confirmed(confirmed);
                self.set_time(now);
            }
            Input::MajorityTime(time) => self.clock.set_majority_time(time),
            Input::TimeReached(time) => self.topo_mut().on_time_reached(now.mono, time),
            Input::RoundTrips(round_trips) => self.latency.set_round_trips(round_trips),
            Input::Config(view) => self.on_config(now, &view),
            Input::Applied(ring) => {
                self.topo_mut().applied = self.topo.applied.max(ring);
                // At once, so that a compaction after a ring change erases the names of dropped keys.
                self.replica.logs.fit_to_config(local!(self));
            }
            Input::Repair => self.anti_entropy.on_wish(local!(self)),
            Input::MergeFromLive(merge) => self.anti_entropy.merge_from_live(local!(self), &merge),
            Input::CheckFloors => {
                self.gc.lead_new(local!(self));
                self.gc.make_all_due(now.mono);
                self.gc.on_disk_full(now.mono);
            }
            Input::Collect(bucket) => self.gc.collect_all(local!(self), bucket),
            Input::Save => {
                self.topo_mut().closing = true;
                self.floors.mark_all_changed();
                self.anti_entropy.save();
            }
            Input::Stop => {
                self.sweeper.is_stopped = true;
                self.replica.minter.stop();
                self.coordinator.stop(op!(self));
            }
            Input::Cancel(id) => self.coordinator.cancel(op!(self), id),
            Input::Serve => {
                self.topo_mut().serving = true;
                self.set_time(now);
                self.clock.renew_bound(cx!(self));
                self.hints.housekeeping(cx!(self));
                self.take_early();
            }
            Input::Tick => self.timers_deferred = false,
        }
        self.finish();
    }

    /// Keeps due timers from firing before the next [`Input::Tick`]. A caller with several inputs at hand uses this,
    /// so that a request is not hedged or repeated while its reply is among them.
    pub fn defer_timers(&mut self) {
        self.timers_deferred = true;
    }

    /// Like [`Self::handle`], for an input with a value that exceeds the node's memory budget. A read that would
    /// hold on to the value is refused.
    pub fn handle_over_budget(&mut self, now: Now, input: Input) {
        self.topo_mut().over_budget = true;
        self.handle(now, input);
        self.topo_mut().over_budget = false;
    }

    /// Returns the bucket for which a read result or a peer's reply is awaited, to charge its value to that bucket.
    #[must_use]
    pub fn bucket_of(&self, input: &Input) -> Option<BucketId> {
        match input {
            Input::Read(id, _) => self
                .replica
                .bucket_of(*id)
                .or_else(|| self.holder.bucket_of(*id)),
            Input::Peer(_, message) => match &message.body {
                PeerBody::Reply(reply) => {
                    let bucket = self.coordinator.bucket_of(reply.op);
                    bucket.or_else(|| self.proposer.bucket_of(reply.op))
                }
                _ => None,
            },
            _ => None,
        }
    }

    fn topo_mut(&mut self) -> &mut Topology {
        Arc::make_mut(&mut self.topo)
    }

    fn set_time(&mut self, physical: Now) {
        self.now = self
            .clock
            .observe(physical, Arc::make_mut(&mut self.topo), &mut self.fx);
    }

    /// Processes the notices, due timers and loopback messages that follow an input.
    fn finish(&mut self) {
        if self.holder.is_holding() {
            self.holder.advance(local!(self));
        }
        self.route_notices();
        while !self.timers_deferred
            && let Some(timer) = self.fx.next_due(self.now.mono)
        {
            self.on_timer(timer);
            self.route_notices();
        }
        while let Some(message) = self.fx.next_loopback() {
            self.on_loopback(message);
        }
        self.announce();
        while let Some(message) = self.fx.next_loopback() {
            self.on_loopback(message);
        }
    }

    /// Returns the next output. Call it until it returns `None`.
    pub fn next_output(&mut self) -> Option<Output> {
        self.fx.next_output()
    }

    /// Traces a request. Call it just before the request's [`Input::Client`].
    pub fn trace(&mut self, id: RequestId, request: &ClientRequest) {
        self.fx.tracer.begin(&self.topo, id, request);
    }

    /// Returns the next event of a traced request. While a trace has not ended, call it after each input until it
    /// returns `None`.
    pub fn next_trace_event(&mut self) -> Option<(RequestId, TraceEvent)> {
        let is_running = |op| self.coordinator.bucket_of(op).is_some();
        self.fx.tracer.next_event(is_running)
    }

    /// Returns the request that a step belongs to, if it is traced.
    #[must_use]
    pub fn traced_request(&self, step: StepId) -> Option<RequestId> {
        self.fx.tracer.request_of(step.op)
    }

    /// Returns when [`Input::Tick`] is due, unless another input arrives first.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Mono> {
        self.fx.next_deadline()
    }

    /// Whether no client request, transaction or forwarded `siblings` write is pending, and no hint write, GC write or tree
    /// save is in flight.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.open_requests() == 0
            && !self.coordinator.is_settling()
            && self.replica.minter.is_idle(self.now.mono)
            && !self.hints.has_writes()
            && !self.gc.has_writes()
            && !self.anti_entropy.is_saving()
    }

    /// Returns the number of pending client requests, for limits and metrics.
    #[must_use]
    pub fn open_requests(&self) -> usize {
        self.coordinator.open_requests()
    }

    /// Returns how far [`Input::MergeFromLive`] has come.
    #[must_use]
    pub fn merge_progress(&self, merge: &Merge) -> MergeProgress {
        self.anti_entropy.merge_progress(&self.topo, merge)
    }

    /// Returns whether a register of the bucket that was last written up to this time may hold an intent or a commit
    /// record.
    #[must_use]
    pub fn has_unsettled_from(&self, bucket: BucketId, time: Mono) -> bool {
        self.unsettled.has_bucket_from(bucket, time)
    }

    /// Returns this shard's pending tombstone collection and its causes, as in [`crate::io::shard::Event::Floors`].
    #[must_use]
    pub fn floor_status(&self) -> FloorStatus {
        self.gc.status(&self.floors, &self.topo, self.now)
    }

    /// Returns how far [`Input::Collect`] has come.
    #[must_use]
    pub fn collect_progress(&self) -> CollectProgress {
        self.gc.collect_progress()
    }

    fn on_client(&mut self, id: RequestId, request: ClientRequest) {
        let (cx, now) = (op!(self), self.now.mono);
        let ClientOp::Snapshot(op) = &request.op else {
            return self.coordinator.on_client(cx, id, request, now);
        };
        let (op_id, op, open) = (cx.fx.new_op(), (**op).clone(), self.coordinator.snapshots);
        let header = cx.client_header(op_id, id, &request, now);
        match self.snapshots.plan(cx, &self.holder, open, header, op) {
            Ok(procedure) => self.coordinator.add_request(cx, procedure),
            Err(error) => cx.refuse(id, &request, now, error),
        }
    }

    fn on_read(&mut self, id: ReadId, mut result: Result<Found, StoreError>) {
        if let Ok(found) = &mut result {
            self.floors.delay_expiries(found);
        }
        match Owner::of(id.0) {
            Some(Owner::Replica) => self.replica.on_read(local!(self), id, result),
            Some(Owner::Handoff) => _ = self.hints.on_read(cx!(self), id, &result),
            Some(Owner::Repair) => self.anti_entropy.on_read(local!(self), id, result),
            Some(Owner::Gc) => self.gc.on_read(local!(self), id, result),
            Some(Owner::Minter) => self.replica.minter.on_read(local!(self), id, result),
            Some(Owner::Acceptor) => self.replica.acceptor.on_read(local!(self), id, result),
            Some(Owner::Scanner) => self.replica.scanner.on_read(local!(self), id, result),
            Some(Owner::Indexer) => self.indexer.on_read(local!(self), result),
            Some(Owner::Sweeper) => self.sweeper.on_read(local!(self), id, result),
            Some(Owner::ChangeLog) => self.replica.logs.on_read(local!(self), id, result),
            Some(Owner::Proposer) => self.proposer.on_read(op!(self), id, &result),
            Some(Owner::Snapshots) => self.holder.on_read(local!(self), id, result),
            Some(Owner::Clock | Owner::Coordinator | Owner::Journal) | None => {}
        }
    }

    fn on_committed(&mut self, id: CommitId, result: Result<(), StoreError>) {
        let ok = result.is_ok();
        self.fx.gate.on_committed();
        self.holder.on_committed(local!(self), id);
        self.known.on_committed(id, ok);
        self.unsettled.on_committed(id, ok);
        self.replica.scanner.on_committed(local!(self), id, ok);
        match Owner::of(id.0) {
            Some(Owner::Clock) => {
                self.clock.on_committed(cx!(self), id, ok);
                self.replica.acceptor.on_fsync(id, ok);
                self.unpark();
            }
            Some(Owner::Replica) => self.replica.on_committed(local!(self), id, result),
            Some(Owner::Handoff) => _ = self.hints.on_committed(cx!(self), id, result),
            Some(Owner::Repair) => {
                self.anti_entropy
                    .on_committed(local!(self), &mut self.replica, id, result);
            }
            Some(Owner::Gc) => self.gc.on_committed(local!(self), &self.hints, id, ok),
            Some(Owner::Minter) => {
                if let Some((key, digest)) =
                    self.replica.minter.on_committed(local!(self), id, result)
                {
                    self.replica.fire(local!(self), &key, Some(digest));
                }
            }
            Some(Owner::Acceptor) => {
                if let Some((key, digest)) =
                    self.replica.acceptor.on_committed(local!(self), id, result)
                {
                    self.replica.fire(local!(self), &key, digest);
                }
            }
            Some(Owner::Indexer) => self.indexer.on_committed(local!(self), ok),
            Some(Owner::ChangeLog) => self.replica.logs.on_committed(local!(self), id, ok),
            Some(Owner::Journal) => self.known.progress.on_committed(id, ok),
            Some(
                Owner::Coordinator
                | Owner::Proposer
                | Owner::Scanner
                | Owner::Sweeper
                | Owner::Snapshots,
            )
            | None => {}
        }
    }

    fn on_timer(&mut self, timer: Timer) {
        match timer {
            Timer::Op(id, Owner::Coordinator) => {
                self.fx.tracer.is_in_timer = true;
                self.coordinator.on_timer(op!(self), id);
                self.fx.tracer.is_in_timer = false;
            }
            Timer::Op(id, Owner::Handoff) => _ = self.hints.on_timer(cx!(self), id),
            Timer::Op(id, Owner::Repair) => self.anti_entropy.on_timer(local!(self), id),
            Timer::Op(id, Owner::Proposer) => self.proposer.on_timer(op!(self), id),
            Timer::Op(
                _,
                Owner::Clock
                | Owner::Acceptor
                | Owner::Minter
                | Owner::Replica
                | Owner::Gc
                | Owner::Scanner
                | Owner::Sweeper
                | Owner::Indexer
                | Owner::ChangeLog
                | Owner::Journal
                | Owner::Snapshots,
            ) => {}
            Timer::Housekeeping => self.housekeeping(),
            Timer::Trees => self.anti_entropy.on_pump(local!(self)),
            Timer::Index => self.indexer.advance(local!(self)),
            Timer::Snapshots => self.holder.advance(local!(self)),
            Timer::Hints => self.hints.housekeeping(cx!(self)),
        }
    }

    fn route_notices(&mut self) {
        while let Some(notice) = self.fx.next_notice() {
            match notice {
                Notice::StoreHint {
                    target,
                    key,
                    record,
                    since,
                } => {
                    self.unconfirmed
                        .on_hint(target, since, record.version().hlc, false);
                    self.hints.store(cx!(self), target, key, record, None);
                }
                Notice::HintDropped(partition, target) => {
                    self.unconfirmed
                        .on_hint_dropped(partition, target, self.now.mono);
                }
                Notice::Missed(partition, replica, since) => {
                    self.unconfirmed.on_missed(partition, replica, since);
                }
                Notice::ClientLatency(micros) => {
                    self.anti_entropy.on_client_latency(self.now.mono, micros);
                }
                Notice::ClockBoundNeeded => self.clock.renew_bound(cx!(self)),
                Notice::DeletionsMerged(id, keys) => self.replica.scanner.sweep_after(id, keys),
                Notice::UnsyncedCopy(id) => self.replica.acceptor.on_unsynced_copy(id),
                Notice::Leftover(key, leftover) => self.coordinator.recover(&key, &leftover),
                Notice::ExpiredRegister(op, key) => {
                    self.coordinator.delete_expired(op!(self), op, key);
                }
                Notice::RegisterExpired(op, is_freed) => {
                    self.gc.on_register_expired(local!(self), op, is_freed);
                }
            }
        }
    }

    fn housekeeping(&mut self) {
        let next = self.now.mono.plus(HOUSEKEEPING);
        self.fx.schedule(next, Timer::Housekeeping);
        self.clock.housekeeping(cx!(self));
        self.clock
            .check_stored(cx!(self), self.known.newest.stored());
        self.replica.expire_watches(self.now.mono);
        self.early.housekeeping(self.now.mono);
        self.pace_background();
        self.hints.housekeeping(cx!(self));
        let hinted: Vec<_> = self.hints.counted_targets().collect();
        self.anti_entropy.housekeeping(local!(self), &hinted);
        local!(self).retry_discards();
        local!(self).shrink_journals();
        self.gc.housekeeping(local!(self));
        self.indexer.advance(local!(self));
        let recovering = if self.sweeper.is_active(&self.topo) {
            self.coordinator.start_recoveries(op!(self))
        } else {
            0
        };
        self.sweeper.housekeeping(local!(self), recovering);
        self.replica.logs.fit_to_config(local!(self));
        self.holder.expire(local!(self));
        self.snapshots.housekeeping(self.now.mono);
        self.coordinator.housekeeping(self.now.mono);
        self.fx.tracer.housekeeping(self.now.mono);
        self.proposer.housekeeping(op!(self));
        self.route_notices();
        self.unconfirmed.housekeeping(cx!(self), &self.hints);
        self.report_lag();
        self.unpark();
    }

    /// Retries the requests that wait for the clock's bound.
    fn unpark(&mut self) {
        for parked in self.coordinator.take_parked() {
            self.coordinator.resume(op!(self), parked);
            self.route_notices();
        }
    }

    /// Applies a config. A new ring version restarts all operations and discards their responses.
    fn on_config(&mut self, now: Now, view: &Arc<View>) {
        // Configs apply in order; a late, older one must not roll the ring back.
        if self
            .topo
            .view
            .as_ref()
            .is_some_and(|present| present.config.version > view.config.version)
        {
            return;
        }
        let before = self.topo.ring_version();
        let ring = view.config.ring_version;
        let hint_rate = self.topo.settings.hint_rate;
        let earlier = self.topo_mut().set_view(view.clone());
        if hint_rate != self.topo.settings.hint_rate {
            self.hints.on_new_rate(&self.topo, now.mono);
        }
        self.floors.on_config(&self.topo, view);
        self.known.indexed.clear();
        if earlier.is_none() {
            // The config tells which of the restored markers belong to this shard.
            let (topo, bits) = (&self.topo, self.topo.partition_bits());
            let markers = &mut self.unsettled.markers;
            markers.retain(|(_, token), _| topo.is_in_shard(token.partition(bits)));
        }
        self.set_time(now);
        local!(self).apply_clock_offset(earlier.is_some());
        local!(self).discard_journals(earlier.is_none());
        self.drain = Some(ring);
        self.anti_entropy.on_config(local!(self), earlier.as_ref());
        self.gc.on_config(local!(self), earlier.as_ref());
        self.indexer.on_config(&self.topo, earlier.as_deref());
        self.replica.logs.on_config(&self.topo);
        if ring > before || before == RingVersion(0) {
            self.on_new_ring(ring);
        }
        self.unconfirmed.on_config(cx!(self), earlier.as_deref());
    }

    fn on_new_ring(&mut self, ring: RingVersion) {
        self.proposer.on_new_ring(op!(self));
        for id in self.coordinator.op_ids() {
            self.coordinator.restart(op!(self), id, ring);
            self.route_notices();
        }
        self.unpark();
        self.take_early();
    }

    /// Emits [`Output::Drained`] once it holds, and lets GC and repair steps that wait for commits proceed.
    fn announce(&mut self) {
        if let Some(ring) = self.drain
            && (!self.replica.has_commits_below(ring) || self.topo.has(Mutant::DrainSkipped))
            && !self.anti_entropy.has_commits_below(ring)
            && !self.gc.has_commits_below(ring)
            && !self.gc.has_falling()
            && !self.known.progress.has_discards()
        {
            self.drain = None;
            self.topo_mut().drained = ring;
            self.fx.emit(Output::Drained(ring));
        }
        self.gc.settle(local!(self));
        let writes = self.gc.has_writes();
        self.anti_entropy
            .settle(local!(self), &self.replica, writes);
    }
}
