//! Status that the shard and cluster tasks publish, so that readers need not message them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::Instant;
use torc_protocol::cluster::Freshness;
use torc_protocol::floor::FloorStatus;
use torc_protocol::shard_io::View;
use torc_protocol::time::{Now, SECOND};
use torc_protocol::transaction::IntentStatus;
use torc_ring::{BucketId, ConfigVersion, ConflictMode, NodeId, Quorum, RingVersion};

use super::RuntimeHandle;
use super::background::BackgroundWork;
use super::backpressure::Reach;
use super::garbage::GarbageQueue;
use super::lag::ShardLag;
use super::tokens::TokenIndex;
use crate::monitor::events::EventLog;
use crate::status::{Agreement, Load, NotReady, State, TransferProgress};

/// Seconds after which a shard without a turn, or an unfinished write of the log, counts as stalled.
pub(super) const STALLED_AFTER: u64 = 5;

#[derive(Debug, Default)]
pub(super) struct Published {
    /// When each shard began its last turn, in microseconds after the start; 0 before the first.
    turns: Box<[AtomicU64]>,
    view: RwLock<Option<Arc<View>>>,
    /// Version of the newest config that this node knows to be decided.
    decided: AtomicU64,
    state: RwLock<State>,
    tokens: RwLock<TokenIndex>,
    tokens_changed: Notify,
    /// Pending hints per shard and target: count, bytes.
    hints: Mutex<BTreeMap<(usize, NodeId), (u64, u64)>>,
    /// Anti-entropy status per shard: microseconds since verification, replica pairs, pairs that may differ.
    agreement: Mutex<BTreeMap<usize, (u64, u64, u64)>>,
    /// Per shard: microseconds since its oldest audit, and the bytes of its journals.
    upkeep: Mutex<BTreeMap<usize, (u64, u64)>>,
    /// Tombstone collection status per shard.
    floors: Mutex<BTreeMap<usize, FloorStatus>>,
    /// Unfinished transactions per shard.
    intents: Mutex<BTreeMap<usize, IntentStatus>>,
    /// Transfer progress per shard: joint ring version, partitions done, partitions in total, bytes received.
    progress: Mutex<BTreeMap<usize, (u64, u64, u64, u64)>>,
    pub(super) background: Mutex<BackgroundWork>,
    pub(super) lags: Box<[ShardLag]>,
    /// The lag of each region in microseconds, per shard.
    region_lag: Mutex<BTreeMap<usize, Vec<(String, u64)>>>,
    /// This node's region, once the cluster has any.
    region: OnceLock<String>,
    /// The longest round trip to another region, in microseconds.
    wan_round_trip: AtomicU64,
    /// The last reported load of each node.
    loads: RwLock<BTreeMap<NodeId, Load>>,
    /// The running ring change: its joint ring version, and when this node first saw it.
    change: Mutex<Option<(RingVersion, Instant)>>,
    events: Mutex<EventLog>,
    /// Whether any of `loads` reports a full disk.
    has_full_disk: std::sync::atomic::AtomicBool,
    garbage: Mutex<GarbageQueue>,
}

impl Published {
    pub(super) fn new(shards: usize) -> Self {
        Self {
            turns: (0..shards).map(|_| AtomicU64::new(0)).collect(),
            lags: (0..shards).map(|_| ShardLag::default()).collect(),
            state: RwLock::new(State {
                not_ready: Some(NotReady::NoConfig),
                clock_trusted: true,
                ..State::default()
            }),
            ..Self::default()
        }
    }

    pub(super) fn view(&self) -> RwLockReadGuard<'_, Option<Arc<View>>> {
        self.view.read()
    }

    /// Marks every replica pair as unverified.
    pub(super) fn mark_all_unverified(&self) {
        let mut shards = self.agreement.lock();
        for shard in 0..self.lags.len() {
            // A shard that has not reported yet must not pass for one that has finished.
            let agreement = shards.entry(shard).or_insert((0, 1, 1));
            agreement.2 = agreement.1;
        }
    }
}

impl RuntimeHandle {
    /// Publishes the number and size of a shard's pending hints for `target`.
    pub fn set_hints(&self, shard: usize, target: NodeId, waiting: u64, bytes: u64) {
        let view = self.view();
        let is_member = view.is_some_and(|view| view.config.member(target).is_some());
        let mut hints = self.published().hints.lock();
        if waiting > 0 || is_member {
            hints.insert((shard, target), (waiting, bytes));
        } else {
            hints.remove(&(shard, target));
        }
    }

    /// Drops the measurements of nodes that are no longer members.
    pub fn forget_all_but(&self, members: &BTreeSet<NodeId>) {
        let is_member = |node: &NodeId| members.contains(node);
        self.update_state(|state| state.drift.retain(|(node, _)| is_member(node)));
        let mut hints = self.published().hints.lock();
        hints.retain(|(_, target), (waiting, _)| *waiting > 0 || is_member(target));
        drop(hints);
        self.metrics().forget_all_but(members);
    }

    /// Publishes a shard's anti-entropy status: microseconds since verification, pairs, pairs that may differ.
    pub fn set_agreement(&self, shard: usize, agreement: (u64, u64, u64)) {
        self.published().agreement.lock().insert(shard, agreement);
    }

    /// Returns the anti-entropy status of all shards: the oldest age, and the summed pair counts.
    #[must_use]
    pub fn agreement(&self) -> Agreement {
        let shards = self.published().agreement.lock();
        let mut sum = Agreement::default();
        for &(age, pairs, doubts) in shards.values() {
            sum.age = sum.age.max(Duration::from_micros(age));
            sum.pairs += pairs;
            sum.doubts += doubts;
        }
        sum
    }

    pub(super) fn set_upkeep(&self, shard: usize, audit_age_us: u64, journal_bytes: u64) {
        let mut shards = self.published().upkeep.lock();
        shards.insert(shard, (audit_age_us, journal_bytes));
    }

    /// Returns the time since the oldest audit, and the size of all journals.
    pub(crate) fn upkeep(&self) -> (Duration, u64) {
        let shards = self.published().upkeep.lock();
        let age = shards.values().map(|it| it.0).max().unwrap_or(0);
        (
            Duration::from_micros(age),
            shards.values().map(|it| it.1).sum(),
        )
    }

    /// Publishes a shard's tombstone collection status.
    pub fn set_floors(&self, shard: usize, floors: FloorStatus) {
        self.published().floors.lock().insert(shard, floors);
    }

    /// Returns the tombstone collection status of all shards combined.
    #[must_use]
    pub fn floors(&self) -> FloorStatus {
        let shards = self.published().floors.lock();
        let mut sum = FloorStatus::default();
        for shard in shards.values() {
            sum.young += shard.young;
            sum.due += shard.due;
            sum.collecting += shard.collecting;
            sum.partitions_due += shard.partitions_due;
            sum.uncounted += shard.uncounted;
            sum.behind += shard.behind;
            sum.lag_us = sum.lag_us.max(shard.lag_us);
            sum.held.extend(shard.held.iter().cloned());
        }
        sum
    }

    /// Publishes a shard's unfinished transactions.
    pub(super) fn set_intents(&self, shard: usize, intents: IntentStatus) {
        self.published().intents.lock().insert(shard, intents);
    }

    /// Returns the unfinished transactions of all shards combined, the oldest first.
    pub(crate) fn intents(&self) -> IntentStatus {
        let mut sum = IntentStatus::default();
        for shard in self.published().intents.lock().values() {
            sum.unsettled += shard.unsettled;
            sum.stuck += shard.stuck;
            sum.oldest.extend(shard.oldest.iter().cloned());
        }
        sum.oldest.sort_by_key(|intent| Reverse(intent.age_us));
        sum.oldest.truncate(IntentStatus::LISTED_MAX);
        sum
    }

    pub(super) fn set_region_lag(&self, shard: usize, lag: Vec<(String, u64)>) {
        self.published().region_lag.lock().insert(shard, lag);
    }

    /// Returns, by region, the age of this node's oldest write that a replica there has not confirmed.
    pub(crate) fn region_lag(&self) -> BTreeMap<String, Duration> {
        let mut oldest = BTreeMap::<String, Duration>::new();
        // Shards stop reporting when one region is left.
        if self.view().is_some_and(|view| view.ring.has_regions()) {
            for (region, micros) in self.published().region_lag.lock().values().flatten() {
                let age = oldest.entry(region.clone()).or_default();
                *age = Duration::from_micros(*micros).max(*age);
            }
        }
        oldest
    }

    /// Returns this node's region; `None` while no member has one.
    #[must_use]
    pub fn region(&self) -> Option<&str> {
        self.published().region.get().map(String::as_str)
    }

    pub(super) fn set_wan_round_trip(&self, micros: u64) {
        self.published()
            .wan_round_trip
            .store(micros, Ordering::Relaxed);
    }

    /// Returns the longest round trip to another region.
    #[doc(hidden)]
    pub fn wan_round_trip(&self) -> Duration {
        Duration::from_micros(self.published().wan_round_trip.load(Ordering::Relaxed))
    }

    /// Returns the quorum of an operation on `bucket`, and whether it waits for another region.
    pub(super) fn reach(&self, bucket: BucketId, is_write: bool, quorum: Option<Quorum>) -> Reach {
        let near = Reach {
            quorum,
            wan_round_trip: None,
        };
        let Some(region) = self.region() else {
            return near;
        };
        let view = self.published().view();
        let Some((config, bucket)) = view
            .as_ref()
            .and_then(|it| Some((&it.config, it.bucket(bucket)?)))
        else {
            return near;
        };
        let quorum = quorum.unwrap_or(if is_write { bucket.w } else { bucket.r });
        let is_moving = config.target_regions.iter().any(|(id, _)| *id == bucket.id);
        let stays_local = matches!(quorum, Quorum::LOCAL | Quorum::One | Quorum::Count(1));
        let is_far = !config.is_stored_in(bucket, region)
            || (!stays_local && (bucket.spans_regions() || is_moving));
        Reach {
            quorum: Some(quorum),
            wan_round_trip: is_far.then(|| self.wan_round_trip()),
        }
    }

    /// Publishes a shard's transfer progress: joint ring version, done, total, bytes.
    pub fn set_progress(&self, shard: usize, progress: (u64, u64, u64, u64)) {
        self.published().progress.lock().insert(shard, progress);
    }

    /// Returns this node's transfer progress for the joint ring version `ring`.
    #[must_use]
    pub fn progress(&self, ring: RingVersion) -> TransferProgress {
        let shards = self.published().progress.lock();
        let mut sum = TransferProgress::default();
        for &(_, done, total, bytes) in shards.values().filter(|of| of.0 == ring.0) {
            sum.done += done;
            sum.total += total;
            sum.bytes += bytes;
        }
        sum
    }

    /// Returns how long ago this node first saw the change with joint ring version `ring`; `None` if it is not running.
    #[must_use]
    pub fn changes_for(&self, ring: RingVersion) -> Option<Duration> {
        let change = self.published().change.lock();
        change
            .filter(|(of, _)| *of == ring)
            .map(|(_, at)| at.elapsed())
    }

    /// Publishes the load of each member, including this node.
    pub fn set_loads(&self, loads: BTreeMap<NodeId, Load>) {
        let is_full = loads.values().any(|load| load.disk_full);
        *self.published().loads.write() = loads;
        self.published()
            .has_full_disk
            .store(is_full, Ordering::Relaxed);
    }

    pub(crate) fn garbage(&self) -> &Mutex<GarbageQueue> {
        &self.published().garbage
    }

    /// Returns a member's last reported load; `None` before its first report.
    #[must_use]
    pub fn load(&self, node: NodeId) -> Option<Load> {
        self.published().loads.read().get(&node).copied()
    }

    /// Whether a member, this one included, last reported a full disk.
    pub(crate) fn is_any_disk_full(&self) -> bool {
        let is_full =
            |member: &torc_ring::Member| self.load(member.id).is_some_and(|load| load.disk_full);
        self.published().has_full_disk.load(Ordering::Relaxed)
            && self
                .view()
                .is_some_and(|view| view.config.all_members().any(is_full))
    }

    /// Config and ring that are applied; `None` before the node has joined.
    #[must_use]
    pub fn view(&self) -> Option<Arc<View>> {
        self.published().view.read().clone()
    }

    pub(crate) fn conflict_mode(&self, bucket: BucketId) -> Option<ConflictMode> {
        Some(self.published().view().as_ref()?.bucket(bucket)?.conflict)
    }

    /// Publishes a new view.
    pub fn set_view(&self, view: Arc<View>) {
        self.update_tokens(&view.config, None);
        let ring = view.config.ring_version;
        let mut change = self.published().change.lock();
        if view.config.target.is_none() {
            *change = None;
        } else if change.is_none_or(|(of, _)| of != ring) {
            *change = Some((ring, Instant::now()));
        }
        drop(change);
        if let Some(region) = view.config.region_of(self.node())
            && crate::regions::are_named(&view.config)
        {
            self.published().region.get_or_init(|| region.to_owned());
        }
        if let Some(old) = self.view() {
            let now_ms = self.now().wall.0 / 1_000;
            self.events().on_config(now_ms, &old.config, &view.config);
        }
        *self.published().view.write() = Some(view);
    }

    pub(crate) fn events(&self) -> MutexGuard<'_, EventLog> {
        self.published().events.lock()
    }

    /// Publishes the tokens of the newest decided config, and how far they can be relied on.
    pub(crate) fn set_tokens(&self, config: &torc_ring::Config, freshness: Freshness) {
        self.update_tokens(config, Some(freshness));
    }

    /// Loads the tokens of a newer config, and the freshness if given. Wakes the waiters if either changed.
    fn update_tokens(&self, config: &torc_ring::Config, freshness: Option<Freshness>) {
        let mut tokens = self.published().tokens.write();
        let before = (tokens.version, tokens.freshness);
        tokens.update(config, self.settings().security.token_rate);
        tokens.freshness = freshness.unwrap_or(tokens.freshness);
        if before != (tokens.version, tokens.freshness) {
            drop(tokens);
            self.published().tokens_changed.notify_waiters();
        }
    }

    /// Resolves at the first change of [`Self::tokens`] after this call.
    pub(crate) fn tokens_changed(&self) -> Notified<'_> {
        self.published().tokens_changed.notified()
    }

    pub(crate) fn tokens(&self) -> RwLockReadGuard<'_, TokenIndex> {
        self.published().tokens.read()
    }

    /// Publishes the version of the newest decided config.
    pub fn set_decided(&self, version: ConfigVersion) {
        self.published().decided.store(version.0, Ordering::Relaxed);
    }

    /// Whether a config is decided that is not applied yet.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        let applied = self
            .published()
            .view
            .read()
            .as_ref()
            .map(|view| view.config.version);
        applied.is_none_or(|version| version.0 < self.published().decided.load(Ordering::Relaxed))
    }

    /// A copy of the state.
    #[must_use]
    pub fn state(&self) -> State {
        let mut state = self.published().state.read().clone();
        let mut sums: BTreeMap<NodeId, (u64, u64)> = BTreeMap::new();
        for (&(_, target), &(waiting, bytes)) in self.published().hints.lock().iter() {
            let sum = sums.entry(target).or_default();
            *sum = (sum.0 + waiting, sum.1 + bytes);
        }
        state.hints = sums
            .into_iter()
            .map(|(target, (waiting, bytes))| (target, waiting, bytes))
            .collect();
        state
    }

    /// Changes the state.
    pub fn update_state(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.published().state.write());
    }

    /// Returns whether the node is ready to serve.
    ///
    /// # Errors
    /// The missing precondition: a working disk, a config, the start check, or a live majority of the members or
    /// of this node's region.
    pub fn ready(&self) -> Result<(), NotReady> {
        let ailment = self.ailment();
        let state = self.published().state.read();
        if state.stopping {
            return Err(NotReady::Stopping);
        }
        if let Some(reason) = ailment.or_else(|| state.not_ready.clone()) {
            return Err(reason);
        }
        let view = self.published().view.read();
        // A joiner that was dropped from its change keeps running, and joins again.
        if view
            .as_ref()
            .is_some_and(|view| view.config.member(self.node()).is_none())
        {
            return Err(NotReady::Removed);
        }
        let current = view.as_ref().map_or(&[][..], |view| &view.config.current);
        let has_region = |view: &Arc<View>| {
            let is_alive = |id| !state.is_down(id);
            view.ring.has_regions() && view.config.has_serving_majority(self.node(), is_alive)
        };
        match state.lost_majority(current) {
            Some(reason) if !view.as_ref().is_some_and(has_region) => Err(reason),
            _ => Ok(()),
        }
    }

    /// Returns the reason if this node reaches no majority of all members.
    pub(super) fn lost_majority(&self) -> Option<NotReady> {
        let view = self.view()?;
        self.published()
            .state
            .read()
            .lost_majority(&view.config.current)
    }

    pub(super) fn stalled_shard(&self) -> Option<NotReady> {
        let now = self.now().mono.0;
        let turns = self
            .published()
            .turns
            .iter()
            .map(|turn| turn.load(Ordering::Relaxed));
        let oldest = turns.filter(|&turn| turn > 0).min().unwrap_or(now);
        let seconds = now.saturating_sub(oldest) / SECOND;
        (seconds >= STALLED_AFTER).then_some(NotReady::Stalled { seconds })
    }

    /// Like [`Self::ready`], for health checks: clients that follow them must find every port open.
    ///
    /// # Errors
    /// Also while the Redis port is closed.
    pub fn ready_for_clients(&self) -> Result<(), NotReady> {
        self.ready()?;
        if self.published().state.read().resp_closed {
            return Err(NotReady::RespClosed);
        }
        Ok(())
    }

    pub(crate) fn is_clock_trusted(&self) -> bool {
        self.published().state.read().clock_trusted
    }

    /// Records the start of a shard's turn. Every healthy shard has several per second.
    pub(crate) fn on_turn(&self, shard: usize, now: Now) {
        if let Some(turn) = self.published().turns.get(shard) {
            turn.store(now.mono.0, Ordering::Relaxed);
        }
    }
}
