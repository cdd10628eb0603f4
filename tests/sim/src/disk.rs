//! A simulated disk: the visible data, the data that would survive a crash, and the group commit in progress.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Deref, DerefMut};

use bytes::Bytes;
use torc_protocol::cluster_io::CLUSTER_BOUND;
use torc_protocol::floor::Mark;
use torc_protocol::hlc::Hlc;
use torc_protocol::io::memory_store::{PageLimits, Tables};
use torc_protocol::message::RecordKey;
use torc_protocol::mutant::Mutant;
use torc_protocol::record::{Kind, Record};
use torc_protocol::store::{
    Batch, CommitId, Found, Hint, HintCounter, HintKey, HintTotal, Query, StateKey, StoreError,
    Sync, Write,
};
use torc_protocol::version::Version;
use torc_ring::spans::{Place, Span, Spans};
use torc_ring::{BucketId, ConfigVersion, PartitionId, Token};

use crate::rng::Rng;

/// The stored data.
#[derive(Clone, Debug, Default)]
pub(crate) struct Store {
    tables: Tables,
    /// Deleted values, which an old file may still hold.
    deleted_values: BTreeMap<RecordKey, Record>,
}

impl Deref for Store {
    type Target = Tables;

    fn deref(&self) -> &Tables {
        &self.tables
    }
}

impl DerefMut for Store {
    fn deref_mut(&mut self) -> &mut Tables {
        &mut self.tables
    }
}

/// One shard's commit in flight.
pub(crate) type Commit = (u8, CommitId, Batch);

/// The outcome of a commit.
#[derive(Debug)]
pub(crate) struct CommitOutcome {
    pub(crate) shard: u8,
    pub(crate) id: CommitId,
    pub(crate) result: Result<(), StoreError>,
    /// Whether it waits for its own fsync, so that other commits overtake it.
    pub(crate) awaits_fsync: bool,
}

/// The results of a group commit.
#[derive(Debug, Default)]
pub(crate) struct GroupResult {
    pub(crate) outcomes: Vec<CommitOutcome>,
    /// The hints that were removed.
    pub(crate) removed: Vec<(HintKey, Hint)>,
    /// The node state that was written.
    pub(crate) states: Vec<Write>,
    /// The tombstones and expiring values that newer versions replaced.
    pub(crate) superseded: Vec<(RecordKey, Version)>,
}

/// The disk of one node.
#[derive(Clone, Debug)]
pub(crate) struct Disk {
    /// Whether every commit is fsynced.
    fsync: bool,
    pub(crate) visible: Store,
    /// The data that survives a crash. It is tracked separately only if commits are not fsynced.
    durable: Store,
    /// The batches that are not synced yet. Each survives a crash entirely or not at all.
    unsynced: Vec<Vec<Write>>,
    /// The commits that wait for their own fsync.
    syncing: BTreeSet<(u8, CommitId)>,
    /// Whether the power was cut while a commit waited for its fsync.
    pub(crate) cut_short: bool,
    queue: VecDeque<Commit>,
    group: Vec<Commit>,
    /// Whether the committer waits for more commits before it begins the next group.
    pub(crate) gathers: bool,
    pub(crate) full: bool,
    /// Whether it takes deletions while it is full.
    pub(crate) has_reserve: bool,
    /// The number of commits refused for lack of disk space.
    pub(crate) refused: u64,
    /// The parity of the tokens whose keys can no longer be read.
    pub(crate) corrupt_parity: Option<u64>,
    /// The records that cannot be read until the node heals.
    pub(crate) damaged: Option<Span>,
    /// The newest hole, until the node serves with it.
    pub(crate) unreported: Option<Span>,
    /// Whether it has lost data that has not been recovered yet. The store is aware of the loss.
    pub(crate) lost: bool,
    /// Whether that may be any data, as after a power cut, and not only that of its holes.
    pub(crate) lost_any: bool,
    mutant: Option<Mutant>,
}

impl Disk {
    pub(crate) fn new(fsync: bool, mutant: Option<Mutant>) -> Self {
        Self {
            fsync,
            visible: Store::default(),
            durable: Store::default(),
            unsynced: Vec::new(),
            syncing: BTreeSet::new(),
            cut_short: false,
            queue: VecDeque::new(),
            group: Vec::new(),
            gathers: false,
            full: false,
            has_reserve: false,
            refused: 0,
            corrupt_parity: None,
            damaged: None,
            unreported: None,
            lost: false,
            lost_any: false,
            mutant,
        }
    }

    /// Returns the data that would survive a crash now.
    pub(crate) fn durable(&self) -> &Store {
        if self.fsync {
            &self.visible
        } else {
            &self.durable
        }
    }

    /// Queues a commit. Returns whether the disk was idle, so that a group commit may begin.
    pub(crate) fn push(&mut self, commit: Commit) -> bool {
        self.queue.push_back(commit);
        self.group.is_empty() && !self.gathers
    }

    /// Starts a group commit of all queued commits. Returns whether there were any.
    pub(crate) fn begin(&mut self) -> bool {
        self.group = self.queue.drain(..).collect();
        !self.group.is_empty()
    }

    /// Returns whether the group commit in progress writes a matching state key.
    pub(crate) fn writes(&self, predicate: impl Fn(&StateKey) -> bool) -> bool {
        let mut writes = self.group.iter().flat_map(|(_, _, batch)| &batch.writes);
        writes.any(|write| matches!(write, Write::StatePut { key, .. } if predicate(key)))
    }

    /// Returns whether the group commit in progress holds a register that no acceptor wrote.
    pub(crate) fn copies_register(&self) -> bool {
        let batches = self.group.iter().map(|(_, _, batch)| batch);
        let mut writes = batches
            .filter(|batch| batch.sync != Sync::Fsync)
            .flat_map(|batch| &batch.writes);
        writes.any(
            |write| matches!(write, Write::Merge { record, .. } if record.kind() == Kind::Register),
        )
    }

    /// Completes the group commit. Its writes become visible, and durable if that was requested. `refuse` decides for
    /// each commit whether even the reserved disk space is exhausted.
    pub(crate) fn end(&mut self, mut refuse: impl FnMut() -> bool) -> GroupResult {
        let group = std::mem::take(&mut self.group);
        let mut done = GroupResult::default();
        for (shard, id, batch) in group {
            let ended = |result| CommitOutcome {
                shard,
                id,
                result,
                awaits_fsync: !self.fsync && batch.sync == Sync::Fsync && result.is_ok(),
            };
            let is_deletion =
                |it: &Write| matches!(it, Write::Merge { record, .. } if record.is_deletion());
            let is_record = |it: &&Write| !matches!(it, Write::JournalPut { .. });
            let in_reserve = self.has_reserve
                && (batch.may_use_reserve()
                    || batch.writes.iter().filter(is_record).all(is_deletion));
            if refuse() || (self.full && !in_reserve && batch.writes.iter().any(needs_space)) {
                self.refused += 1;
                done.outcomes.push(ended(Err(StoreError::Full)));
                continue;
            }
            let outcome = ended(Ok(()));
            if !self.fsync {
                self.unsynced.push(batch.writes.clone());
            }
            for write in batch.writes {
                match &write {
                    Write::HintDelete { at } => {
                        if let Some(hint) = self.visible.hints.get(at) {
                            done.removed.push((*at, hint.clone()));
                        }
                    }
                    Write::StatePut { .. } => done.states.push(write.clone()),
                    Write::Merge { key, record, .. } => {
                        self.visible.remember_deleted(key, record);
                        done.superseded
                            .extend(self.visible.superseded_by(key, record));
                    }
                    _ => {}
                }
                self.visible.apply(write, self.mutant);
            }
            done.outcomes.push(outcome);
        }
        let awaits_fsync = done.outcomes.iter().filter(|ended| ended.awaits_fsync);
        self.syncing
            .extend(awaits_fsync.map(|ended| (ended.shard, ended.id)));
        done
    }

    /// Acknowledges a commit, and completes its fsync if it waited for one.
    pub(crate) fn acknowledge(&mut self, shard: u8, id: CommitId) {
        if self.syncing.remove(&(shard, id)) {
            self.sync();
        }
    }

    /// Replaces a record directly, without merging.
    pub(crate) fn replace(&mut self, key: &RecordKey, record: &Record) {
        for store in [&mut self.visible, &mut self.durable] {
            if store.records.contains_key(key) {
                store.records.insert(key.clone(), record.clone());
            }
        }
    }

    /// Returns whether the query has to read corrupt data.
    pub(crate) fn is_corrupt(&self, query: &Query) -> bool {
        if self.corrupt_parity.is_none() && self.damaged.is_none() {
            return false;
        }
        let bad = |token: Token| {
            let is_damaged = |it: Span| (it.first.1..=it.last.1).contains(&token);
            self.corrupt_parity == Some(token.0 & 1) || self.damaged.is_some_and(is_damaged)
        };
        match query {
            Query::Record(key) => bad(key.token),
            Query::Keys { keys, .. } => keys.iter().any(|key| bad(key.token)),
            Query::List { first, last, .. }
            | Query::Digests { first, last, .. }
            | Query::Page { first, last, .. } => {
                let mut keys = self.visible.records.keys();
                keys.any(|key| (*first..=*last).contains(&key.token) && bad(key.token))
            }
            Query::Scan(_) => self.visible.records.keys().any(|key| bad(key.token)),
            Query::Hints { .. }
            | Query::IndexKeys { .. }
            | Query::State(_)
            | Query::Log(_)
            | Query::Journal { .. }
            | Query::Pinned(..) => false,
        }
    }

    /// Stores a write before the node first starts.
    pub(crate) fn plant(&mut self, write: Write) {
        self.durable.apply(write.clone(), self.mutant);
        self.visible.apply(write, self.mutant);
    }

    /// Removes records as a healing does, and stores the holes. The index keeps their entries.
    pub(crate) fn lose_records(&mut self, holes: &Spans, mut is_lost: impl FnMut(Place) -> bool) {
        self.sync();
        self.take_trees();
        self.visible
            .records
            .retain(|key, _| !is_lost((key.bucket, key.token)));
        self.durable
            .records
            .retain(|key, _| self.visible.records.contains_key(key));
        let (key, value) = (StateKey::Holes, holes.encode().into());
        self.plant(Write::StatePut { key, value });
        self.lost = true;
    }

    /// Loses a file and exposes an older one, so deleted values whose tombstones were collected reappear. The store
    /// detects this and resets its floors to 0. Returns the number of values that reappeared.
    pub(crate) fn lose_file(&mut self) -> usize {
        self.take_trees();
        let mut reappeared = 0;
        let keeps = self.mutant == Some(Mutant::LostFileKeepsFloor);
        for store in [&mut self.visible, &mut self.durable] {
            for (key, record) in store.deleted_values.clone() {
                if !store.records.contains_key(&key) {
                    reappeared += 1;
                    store.index.insert((key.bucket, key.key.clone()), key.token);
                    store.records.insert(key, record);
                }
            }
            for (key, value) in &mut store.states {
                if let (StateKey::Floor(..), Some(mark), false) = (key, Mark::decode(value), keeps)
                {
                    let floor = Hlc(0);
                    *value = Mark { floor, ..mark }.encode();
                }
            }
        }
        reappeared
    }

    /// Returns whether [`Self::lose_file`] would bring any value back.
    pub(crate) fn has_collected_values(&self) -> bool {
        let store = self.durable();
        store
            .deleted_values
            .keys()
            .any(|key| !store.records.contains_key(key))
    }

    /// Returns an image of the disk's current contents.
    pub(crate) fn image(&self) -> Self {
        let mut image = Self::new(self.fsync, self.mutant);
        image.visible = self.durable().clone();
        image.durable.clone_from(&self.durable);
        image
    }

    /// Makes all visible data durable.
    pub(crate) fn sync(&mut self) {
        for write in std::mem::take(&mut self.unsynced).into_iter().flatten() {
            self.durable.apply(write, self.mutant);
        }
    }

    /// Simulates a process crash on a machine that keeps running. Written data remains, and part of the group commit in
    /// progress may be applied.
    pub(crate) fn kill(&mut self, rng: &mut Rng) {
        self.syncing.clear();
        let group = std::mem::take(&mut self.group);
        self.queue.clear();
        self.gathers = false;
        self.visible.unpin_all();
        let kept = rng.below(group.len() as u64 + 1) as usize;
        if self.full {
            return;
        }
        for (_, _, batch) in group.into_iter().take(kept) {
            if !self.fsync {
                self.unsynced.push(batch.writes.clone());
            }
            for write in batch.writes {
                self.visible.apply(write, self.mutant);
            }
        }
    }

    /// Simulates a graceful shutdown, which syncs everything. Some commits that are no longer awaited may be missing.
    pub(crate) fn close(&mut self, rng: &mut Rng) {
        self.kill(rng);
        self.sync();
    }

    /// Removes and returns the Merkle trees that the previous process saved.
    pub(crate) fn take_trees(&mut self) -> Vec<(StateKey, Bytes)> {
        let is_tree = |key: &StateKey| matches!(key, StateKey::Tree(..));
        let trees = self.visible.states.iter().filter(|(key, _)| is_tree(key));
        let trees = trees.map(|(key, tree)| (*key, tree.clone())).collect();
        for store in [&mut self.visible, &mut self.durable] {
            store.states.retain(|key, _| !is_tree(key));
        }
        trees
    }

    /// Simulates a machine crash. Only a prefix of the unsynced writes survives, and part of the group commit in
    /// progress may be applied without being acknowledged.
    pub(crate) fn crash(&mut self, rng: &mut Rng) {
        self.cut_short |= !std::mem::take(&mut self.syncing).is_empty();
        let group = std::mem::take(&mut self.group);
        self.queue.clear();
        self.gathers = false;
        self.visible.unpin_all();
        let mut tail = std::mem::take(&mut self.unsynced);
        let kept = group.len() as u64;
        let kept = rng.below(kept + 1) as usize;
        if !self.full {
            tail.extend(
                group
                    .into_iter()
                    .take(kept)
                    .map(|(_, _, batch)| batch.writes),
            );
        }
        if self.fsync {
            for write in tail.into_iter().flatten() {
                self.visible.apply(write, self.mutant);
            }
        } else {
            let kept = rng.below(tail.len() as u64 + 1) as usize;
            for write in tail.into_iter().take(kept).flatten() {
                self.durable.apply(write, self.mutant);
            }
            self.visible = self.durable.clone();
        }
    }
}

/// Deliberate bug 27 in the store's merge: of two equal versions, the first one wins.
fn keeps_wrongly(mutant: Option<Mutant>, old: &Record, new: &Record) -> bool {
    mutant == Some(Mutant::TieByArrival) && old.version() == new.version() && !new.is_stub()
}

/// Deliberate bug 38 in the store's merge: within a millisecond, the last write wins.
fn takes_wrongly(mutant: Option<Mutant>, old: &Record, new: &Record) -> bool {
    let millis = |record: &Record| record.version().hlc.micros() / 1_000;
    mutant == Some(Mutant::MergeByMillisecond) && millis(old) == millis(new)
}

/// Deliberate bug 24 in the store's merge: the value that expires later wins.
fn keeps_by_expiry(mutant: Option<Mutant>, old: &Record, new: &Record) -> bool {
    let expiry = |record: &Record| record.expiry().unwrap_or(0);
    mutant == Some(Mutant::MergeByExpiry)
        && old.kind() == Kind::Value
        && new.kind() == Kind::Value
        && expiry(new) > 0
        && expiry(old) > expiry(new)
}

/// Returns whether a full disk refuses this write. Space is reserved for the protocol's own state and for deletions.
fn needs_space(write: &Write) -> bool {
    matches!(write, Write::Merge { .. } | Write::HintPut { .. })
}

impl Store {
    pub(crate) fn apply(&mut self, mut write: Write, mutant: Option<Mutant>) {
        match &mut write {
            Write::Merge {
                key,
                record,
                newest,
            } if mutant.is_some() => {
                if let Some(old) = self.records.get(key) {
                    if keeps_wrongly(mutant, old, record) || keeps_by_expiry(mutant, old, record) {
                        return;
                    }
                    *newest |= takes_wrongly(mutant, old, record);
                }
            }
            Write::Drop(range) => self.deleted_values.retain(|key, _| {
                key.bucket != range.bucket || !(range.first..=range.last).contains(&key.token)
            }),
            _ => {}
        }
        self.tables.apply(write);
    }

    pub(crate) fn find(&self, query: &Query) -> Result<Found, StoreError> {
        self.query(query, PageLimits::SIMULATED)
    }

    /// Remembers the value that a tombstone replaces.
    fn remember_deleted(&mut self, key: &RecordKey, record: &Record) {
        if let Some(old) = self.records.get(key)
            && !old.is_deletion()
            && record.is_deletion()
            && record.version() > old.version()
        {
            self.deleted_values.insert(key.clone(), old.clone());
        }
    }

    /// Returns the tombstone or expiring value of this key that `record` supersedes.
    fn superseded_by(&self, key: &RecordKey, record: &Record) -> Option<(RecordKey, Version)> {
        let old = self
            .records
            .get(key)
            .filter(|old| old.dead_at().is_some())?;
        (record.version() > old.version()).then(|| (key.clone(), old.version()))
    }

    /// Returns the stored floor marks.
    pub(crate) fn floors(&self) -> impl Iterator<Item = (BucketId, PartitionId, &Bytes)> {
        let first = StateKey::Floor(BucketId(0), PartitionId(0));
        let floors = self.states.range(first..);
        floors.filter_map(|(key, value)| match key {
            StateKey::Floor(bucket, partition) => Some((*bucket, *partition, value)),
            _ => None,
        })
    }

    /// Returns the floor of a bucket's partition.
    pub(crate) fn floor(&self, bucket: BucketId, partition: PartitionId) -> Hlc {
        self.mark(bucket, partition).floor
    }

    /// Returns the time up to which a bucket's partition is closed.
    pub(crate) fn close(&self, bucket: BucketId, partition: PartitionId) -> Hlc {
        self.mark(bucket, partition).close
    }

    /// Returns the time up to which the node accepts no counted hint for a bucket's partition.
    pub(crate) fn promise(&self, bucket: BucketId, partition: PartitionId) -> Hlc {
        self.mark(bucket, partition).promise
    }

    fn mark(&self, bucket: BucketId, partition: PartitionId) -> Mark {
        let value = self.states.get(&StateKey::Floor(bucket, partition));
        let mark = value.and_then(|value| Mark::decode(value));
        mark.unwrap_or_default()
    }

    pub(crate) fn totals(&self) -> Vec<HintTotal> {
        HintCounter::count(&self.hints)
    }

    /// Returns the highest clock bound of any shard that this node ever had.
    pub(crate) fn shards_bound(&self) -> Hlc {
        let shards = StateKey::HlcBound(0)..StateKey::HlcBound(CLUSTER_BOUND);
        let bounds = self.states.range(shards);
        let bounds = bounds.filter_map(|(_, value)| number(value));
        Hlc(bounds.max().unwrap_or(0))
    }

    /// Returns the highest bound on stored versions of any shard that this node ever had.
    pub(crate) fn newest_bound(&self) -> Option<Hlc> {
        let shards = StateKey::NewestBound(0)..=StateKey::NewestBound(u8::MAX);
        let bounds = self.states.range(shards);
        bounds.filter_map(|(_, value)| number(value)).max().map(Hlc)
    }

    /// Returns the clock bound of the cluster machine.
    pub(crate) fn cluster_bound(&self) -> Hlc {
        let bound = self.states.get(&StateKey::HlcBound(CLUSTER_BOUND));
        Hlc(bound.and_then(number).unwrap_or(0))
    }

    /// Returns the newest config version known to be decided, or 0 if there is none.
    pub(crate) fn decided(&self) -> u64 {
        let all = StateKey::Decided(ConfigVersion(0))..=StateKey::Decided(ConfigVersion(u64::MAX));
        match self.states.range(all).next_back() {
            Some((StateKey::Decided(version), _)) => version.0,
            _ => 0,
        }
    }

    /// Returns the last applied config version, or 0 if there is none.
    pub(crate) fn applied(&self) -> u64 {
        let applied = self.states.get(&StateKey::Applied);
        applied.and_then(number).unwrap_or(0)
    }
}

fn number(value: &Bytes) -> Option<u64> {
    value[..].try_into().ok().map(u64::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use torc_ring::ConfigVersion;

    use super::*;

    /// A batch is atomic across a crash.
    #[test]
    fn a_crash_keeps_whole_batches_only() {
        for seed in 0..100 {
            let mut disk = Disk::new(false, None);
            for number in 0..5 {
                let put = |version| Write::StatePut {
                    key: StateKey::Decided(ConfigVersion(version)),
                    value: Bytes::new(),
                };
                let batch = Batch {
                    writes: vec![put(2 * number), put(2 * number + 1)],
                    sync: Sync::Policy,
                };
                disk.push((0, CommitId(number), batch));
                if number < 4 {
                    disk.begin();
                    disk.end(|| false);
                }
            }
            disk.begin();
            disk.crash(&mut Rng::new(seed));
            assert_eq!(disk.visible.states.len() % 2, 0, "seed {seed}");
        }
    }
}
