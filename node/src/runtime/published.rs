//! Status that the shard and cluster tasks publish, so that readers need not message them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use torc_protocol::cluster::Freshness;
use torc_protocol::floor::FloorStatus;
use torc_protocol::shard_io::View;
use torc_protocol::time::{Now, SECOND};
use torc_ring::{ConfigVersion, NodeId, RingVersion};

use super::RuntimeHandle;
use super::tokens::TokenIndex;
use crate::status::{Agreement, Load, NotReady, State, TransferProgress};

/// Seconds after which an unfinished disk write, or a shard that has done nothing, counts as stalled.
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
    /// Hints that wait in each shard for each target: count, bytes.
    hints: Mutex<BTreeMap<(usize, NodeId), (u64, u64)>>,
    /// Of each shard: age of agreement in microseconds, pairs, pairs in doubt.
    agreement: Mutex<BTreeMap<usize, (u64, u64, u64)>>,
    /// What waits to be collected in each shard.
    floors: Mutex<BTreeMap<usize, FloorStatus>>,
    /// Of each shard: joint ring version, partitions complete, of how many, bytes received.
    progress: Mutex<BTreeMap<usize, (u64, u64, u64, u64)>>,
    /// What each node has to carry, as far as it has told.
    loads: RwLock<BTreeMap<NodeId, Load>>,
    /// Since when a ring change is known to run: its joint ring version and the time.
    change: Mutex<Option<(RingVersion, Instant)>>,
}

impl Published {
    pub(super) fn new(shards: usize) -> Self {
        Self {
            turns: (0..shards).map(|_| AtomicU64::new(0)).collect(),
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
    pub(super) fn doubt_all(&self) {
        for agreement in self.agreement.lock().values_mut() {
            agreement.2 = agreement.1;
        }
    }
}

impl RuntimeHandle {
    /// So many hints, of so many bytes, wait in that shard for that target.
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

    /// Forgets what was measured of nodes that are no members any more.
    pub fn forget_all_but(&self, members: &BTreeSet<NodeId>) {
        let is_member = |node: &NodeId| members.contains(node);
        self.update_state(|state| state.drift.retain(|(node, _)| is_member(node)));
        let mut hints = self.published().hints.lock();
        hints.retain(|(_, target), (waiting, _)| *waiting > 0 || is_member(target));
        drop(hints);
        self.metrics().forget_all_but(members);
    }

    /// How far a shard's copies are known to agree: age in microseconds, pairs, pairs in doubt.
    pub fn set_agreement(&self, shard: usize, agreement: (u64, u64, u64)) {
        self.published().agreement.lock().insert(shard, agreement);
    }

    /// The least known agreement of all shards.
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

    /// What waits to be collected in a shard.
    pub fn set_floors(&self, shard: usize, floors: FloorStatus) {
        self.published().floors.lock().insert(shard, floors);
    }

    /// What waits to be collected in all shards together.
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

    /// How far a ring change has come in a shard: joint ring version, done, total, bytes.
    pub fn set_progress(&self, shard: usize, progress: (u64, u64, u64, u64)) {
        self.published().progress.lock().insert(shard, progress);
    }

    /// How far the change to that joint ring version has come at this node.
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

    /// For how long the change to that joint ring version is known to run at this node; `None` when it does not.
    #[must_use]
    pub fn changes_for(&self, ring: RingVersion) -> Option<Duration> {
        let change = self.published().change.lock();
        change
            .filter(|(of, _)| *of == ring)
            .map(|(_, at)| at.elapsed())
    }

    /// What each member has to carry, this one included.
    pub fn set_loads(&self, loads: BTreeMap<NodeId, Load>) {
        *self.published().loads.write() = loads;
    }

    /// What that member last told to have to carry; `None` before it has.
    #[must_use]
    pub fn load(&self, node: NodeId) -> Option<Load> {
        self.published().loads.read().get(&node).copied()
    }

    /// Whether a member, this one included, last reported a full disk.
    pub(crate) fn is_any_disk_full(&self) -> bool {
        let is_full =
            |member: &torc_ring::Member| self.load(member.id).is_some_and(|load| load.disk_full);
        self.view()
            .is_some_and(|view| view.config.all_members().any(is_full))
    }

    /// Config and ring that are applied; `None` before the node has joined.
    #[must_use]
    pub fn view(&self) -> Option<Arc<View>> {
        self.published().view.read().clone()
    }

    /// Puts another view in place.
    pub fn set_view(&self, view: Arc<View>) {
        let rate = self.settings().security.token_rate;
        self.published().tokens.write().update(&view.config, rate);
        let ring = view.config.ring_version;
        let mut change = self.published().change.lock();
        if view.config.target.is_none() {
            *change = None;
        } else if change.is_none_or(|(of, _)| of != ring) {
            *change = Some((ring, Instant::now()));
        }
        drop(change);
        *self.published().view.write() = Some(view);
    }

    /// Publishes the tokens of the newest decided config, and how far they can be relied on.
    pub(crate) fn set_tokens(&self, config: &torc_ring::Config, freshness: Freshness) {
        let mut tokens = self.published().tokens.write();
        tokens.update(config, self.settings().security.token_rate);
        tokens.freshness = freshness;
    }

    pub(crate) fn tokens(&self) -> RwLockReadGuard<'_, TokenIndex> {
        self.published().tokens.read()
    }

    /// Says which config is the newest that is decided.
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

    /// Whether the node serves, and why not.
    ///
    /// # Errors
    /// Says what it lacks: a working disk, a config, the start check, or a majority of members that are alive.
    pub fn ready(&self) -> Result<(), NotReady> {
        let state = self.published().state.read();
        if state.stopping {
            return Err(NotReady::Stopping);
        }
        if self.is_disk_stalled() {
            return Err(NotReady::DiskStalled);
        }
        if let Some(reason) = &state.not_ready {
            return Err(reason.clone());
        }
        let now = self.now().mono.0;
        let turns = self
            .published()
            .turns
            .iter()
            .map(|turn| turn.load(Ordering::Relaxed));
        let oldest = turns.filter(|&turn| turn > 0).min().unwrap_or(now);
        let seconds = now.saturating_sub(oldest) / SECOND;
        if seconds >= STALLED_AFTER {
            return Err(NotReady::Stalled { seconds });
        }
        let view = self.published().view.read();
        let current = view.as_ref().map_or(&[][..], |view| &view.config.current);
        let (alive, members) = (state.alive(current), current.len());
        if 2 * alive > members {
            Ok(())
        } else {
            Err(NotReady::NoMajority { alive, members })
        }
    }

    pub(crate) fn is_disk_stalled(&self) -> bool {
        self.parts()
            .is_some_and(|parts| parts.store.pending_write_age().as_secs() >= STALLED_AFTER)
    }

    pub(crate) fn is_clock_trusted(&self) -> bool {
        self.published().state.read().clock_trusted
    }

    /// A shard has something to do, as each has several times a second.
    pub(crate) fn on_turn(&self, shard: usize, now: Now) {
        if let Some(turn) = self.published().turns.get(shard) {
            turn.store(now.mono.0, Ordering::Relaxed);
        }
    }
}
