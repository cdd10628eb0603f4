//! A disk: what is visible, what would survive a crash, and the group of commits that is being written.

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
use torc_ring::{BucketId, ConfigVersion, PartitionId, Token};

use crate::rng::Rng;

/// What is stored.
#[derive(Clone, Debug, Default)]
pub(crate) struct Store {
    tables: Tables,
    /// Values that were deleted: an old file may still hold them.
    graves: BTreeMap<RecordKey, Record>,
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

/// One shard's commit on its way.
pub(crate) type Commit = (u8, CommitId, Batch);

/// How a commit ended.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) shard: u8,
    pub(crate) id: CommitId,
    pub(crate) result: Result<(), StoreError>,
    /// It waits for an fsync of its own, and others overtake it.
    pub(crate) apart: bool,
}

/// What a group of commits came to.
#[derive(Debug, Default)]
pub(crate) struct Done {
    pub(crate) outcomes: Vec<Ended>,
    /// Hints that are gone.
    pub(crate) removed: Vec<(HintKey, Hint)>,
    /// Node state that is there.
    pub(crate) states: Vec<Write>,
    /// What was deleted or would have expired, and has given way to something newer.
    pub(crate) outdone: Vec<(RecordKey, Version)>,
}

/// The disk of one node.
#[derive(Clone, Debug)]
pub(crate) struct Disk {
    /// Whether every commit is fsynced.
    fsync: bool,
    pub(crate) visible: Store,
    /// What survives a crash; kept apart only where commits are not fsynced.
    durable: Store,
    /// Whole batches: each is there after a crash, or is not.
    unsynced: Vec<Vec<Write>>,
    /// Commits that wait for an fsync of their own.
    syncing: BTreeSet<(u8, CommitId)>,
    /// The power was cut while there were some.
    pub(crate) cut_short: bool,
    queue: VecDeque<Commit>,
    group: Vec<Commit>,
    pub(crate) full: bool,
    /// Commits for which there was no room.
    pub(crate) refused: u64,
    /// Keys with even tokens, or those with odd ones, cannot be read any more.
    pub(crate) rotten: Option<u64>,
    /// The power was cut, and what that cost has not come back yet; the store knows.
    pub(crate) lost: bool,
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
            full: false,
            refused: 0,
            rotten: None,
            lost: false,
            mutant,
        }
    }

    /// What would be there after a crash now.
    pub(crate) fn durable(&self) -> &Store {
        if self.fsync {
            &self.visible
        } else {
            &self.durable
        }
    }

    /// Takes a commit; answers whether the disk was idle, so that a group may begin.
    pub(crate) fn push(&mut self, commit: Commit) -> bool {
        self.queue.push_back(commit);
        self.group.is_empty()
    }

    /// Everything that waits becomes the group that is being written; answers whether there is one.
    pub(crate) fn begin(&mut self) -> bool {
        self.group = self.queue.drain(..).collect();
        !self.group.is_empty()
    }

    /// Whether such a state is in the group that is being written.
    pub(crate) fn writes(&self, is_such: impl Fn(&StateKey) -> bool) -> bool {
        let mut writes = self.group.iter().flat_map(|(_, _, batch)| &batch.writes);
        writes.any(|write| matches!(write, Write::StatePut { key, .. } if is_such(key)))
    }

    /// Whether the group that is being written holds a register that no acceptor wrote.
    pub(crate) fn copies_register(&self) -> bool {
        let batches = self.group.iter().map(|(_, _, batch)| batch);
        let mut writes = batches
            .filter(|batch| batch.sync != Sync::Fsync)
            .flat_map(|batch| &batch.writes);
        writes.any(
            |write| matches!(write, Write::Merge { record, .. } if record.kind() == Kind::Register),
        )
    }

    /// The group is written: it is visible, and durable as far as somebody asked for that. `refuse` says
    /// of each commit whether there is no room even for what has a reserve.
    pub(crate) fn end(&mut self, mut refuse: impl FnMut() -> bool) -> Done {
        let group = std::mem::take(&mut self.group);
        let mut done = Done::default();
        for (shard, id, batch) in group {
            let ended = |result| Ended {
                shard,
                id,
                result,
                apart: !self.fsync && batch.sync == Sync::Fsync && result.is_ok(),
            };
            if refuse() || (self.full && batch.writes.iter().any(needs_room)) {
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
                        self.visible.bury(key, record);
                        done.outdone.extend(self.visible.outdone_by(key, record));
                    }
                    _ => {}
                }
                self.visible.apply(write, self.mutant);
            }
            done.outcomes.push(outcome);
        }
        let apart = done.outcomes.iter().filter(|ended| ended.apart);
        self.syncing
            .extend(apart.map(|ended| (ended.shard, ended.id)));
        done
    }

    /// That commit is answered now: if it waited for an fsync, this is over.
    pub(crate) fn answer(&mut self, shard: u8, id: CommitId) {
        if self.syncing.remove(&(shard, id)) {
            self.sync();
        }
    }

    /// Puts a record in the place of another, past all merges.
    pub(crate) fn replace(&mut self, key: &RecordKey, record: &Record) {
        for store in [&mut self.visible, &mut self.durable] {
            if store.records.contains_key(key) {
                store.records.insert(key.clone(), record.clone());
            }
        }
    }

    /// Whether an answer to this has to touch what cannot be read any more.
    pub(crate) fn is_rotten(&self, query: &Query) -> bool {
        let Some(parity) = self.rotten else {
            return false;
        };
        let bad = |token: Token| token.0 & 1 == parity;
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
            Query::Hints { .. } | Query::IndexKeys { .. } | Query::State(_) | Query::Log(_) => {
                false
            }
        }
    }

    /// Puts something there before the node's first life.
    pub(crate) fn plant(&mut self, write: Write) {
        self.durable.apply(write.clone(), self.mutant);
        self.visible.apply(write, self.mutant);
    }

    /// A file is lost, an older one comes to light in its place: deleted values whose tombstones were
    /// collected are there again. The store has noticed, and the floors fall to 0 with the data. Answers how
    /// many came back.
    pub(crate) fn lose_file(&mut self) -> usize {
        self.take_trees();
        let mut back = 0;
        let keeps = self.mutant == Some(Mutant::LostFileKeepsFloor);
        for store in [&mut self.visible, &mut self.durable] {
            for (key, record) in store.graves.clone() {
                if !store.records.contains_key(&key) {
                    back += 1;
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
        back
    }

    /// Whether [`Self::lose_file`] would bring anything back.
    pub(crate) fn has_relics(&self) -> bool {
        let store = self.durable();
        store
            .graves
            .keys()
            .any(|key| !store.records.contains_key(key))
    }

    /// What the disk holds now, as an image of it would.
    pub(crate) fn image(&self) -> Self {
        let mut image = Self::new(self.fsync, self.mutant);
        image.visible = self.durable().clone();
        image.durable.clone_from(&self.durable);
        image
    }

    /// Everything visible becomes durable.
    pub(crate) fn sync(&mut self) {
        for write in std::mem::take(&mut self.unsynced).into_iter().flatten() {
            self.durable.apply(write, self.mutant);
        }
    }

    /// The process ends, and its machine goes on: what was written stays, and of the group that was being written
    /// some commits may be there.
    pub(crate) fn kill(&mut self, rng: &mut Rng) {
        self.syncing.clear();
        let group = std::mem::take(&mut self.group);
        self.queue.clear();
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

    /// The process ends in order: everything is synced. Of what nobody waits for any more some may be missing.
    pub(crate) fn close(&mut self, rng: &mut Rng) {
        self.kill(rng);
        self.sync();
    }

    /// Takes the hash trees away that the last life wrote down.
    pub(crate) fn take_trees(&mut self) -> Vec<(StateKey, Bytes)> {
        let is_tree = |key: &StateKey| matches!(key, StateKey::Tree(..));
        let trees = self.visible.states.iter().filter(|(key, _)| is_tree(key));
        let trees = trees.map(|(key, tree)| (*key, tree.clone())).collect();
        for store in [&mut self.visible, &mut self.durable] {
            store.states.retain(|key, _| !is_tree(key));
        }
        trees
    }

    /// The machine stops: what was not synced survives only up to some point, and of the group that was
    /// being written some commits may be there though nobody was told.
    pub(crate) fn crash(&mut self, rng: &mut Rng) {
        self.cut_short |= !std::mem::take(&mut self.syncing).is_empty();
        let group = std::mem::take(&mut self.group);
        self.queue.clear();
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

/// Deliberate bug 27 of the store's merge: of two equal versions the first one stays.
fn keeps_wrongly(mutant: Option<Mutant>, old: &Record, new: &Record) -> bool {
    mutant == Some(Mutant::TieByArrival) && old.version() == new.version()
}

/// Deliberate bug 38 of the store's merge: within a millisecond the last one stays.
fn takes_wrongly(mutant: Option<Mutant>, old: &Record, new: &Record) -> bool {
    let millis = |record: &Record| record.version().hlc.micros() / 1_000;
    mutant == Some(Mutant::MergeByMillisecond) && millis(old) == millis(new)
}

/// Deliberate bug 24 of the store's merge: what expires later stays.
fn keeps_by_expiry(mutant: Option<Mutant>, old: &Record, new: &Record) -> bool {
    let expiry = |record: &Record| record.expiry().unwrap_or(0);
    mutant == Some(Mutant::MergeByExpiry)
        && old.kind() == Kind::Value
        && new.kind() == Kind::Value
        && expiry(new) > 0
        && expiry(old) > expiry(new)
}

/// A full disk keeps room for the protocol's own state and for deletions.
fn needs_room(write: &Write) -> bool {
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
            Write::Drop(range) => self.graves.retain(|key, _| {
                key.bucket != range.bucket || !(range.first..=range.last).contains(&key.token)
            }),
            _ => {}
        }
        self.tables.apply(write);
    }

    pub(crate) fn find(&self, query: &Query) -> Result<Found, StoreError> {
        self.query(query, PageLimits::SIMULATED)
    }

    /// A tombstone takes the place of a value.
    fn bury(&mut self, key: &RecordKey, record: &Record) {
        if let Some(old) = self.records.get(key)
            && !old.is_deletion()
            && record.is_deletion()
            && record.version() > old.version()
        {
            self.graves.insert(key.clone(), old.clone());
        }
    }

    /// The mortal record of that key that this one outdoes.
    fn outdone_by(&self, key: &RecordKey, record: &Record) -> Option<(RecordKey, Version)> {
        let old = self
            .records
            .get(key)
            .filter(|old| old.dead_at().is_some())?;
        (record.version() > old.version()).then(|| (key.clone(), old.version()))
    }

    /// What is stored of floors.
    pub(crate) fn floors(&self) -> impl Iterator<Item = (BucketId, PartitionId, &Bytes)> {
        let first = StateKey::Floor(BucketId(0), PartitionId(0));
        let floors = self.states.range(first..);
        floors.filter_map(|(key, value)| match key {
            StateKey::Floor(bucket, partition) => Some((*bucket, *partition, value)),
            _ => None,
        })
    }

    /// The floor of a bucket's partition.
    pub(crate) fn floor(&self, bucket: BucketId, partition: PartitionId) -> Hlc {
        self.mark(bucket, partition).floor
    }

    /// How far a bucket's partition is closed.
    pub(crate) fn close(&self, bucket: BucketId, partition: PartitionId) -> Hlc {
        self.mark(bucket, partition).close
    }

    /// Up to where no hint that counts is taken of a bucket's partition.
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

    /// The highest clock bound of any shard that this node ever had.
    pub(crate) fn shards_bound(&self) -> Hlc {
        let shards = StateKey::HlcBound(0)..StateKey::HlcBound(CLUSTER_BOUND);
        let bounds = self.states.range(shards);
        let bounds = bounds.filter_map(|(_, value)| number(value));
        Hlc(bounds.max().unwrap_or(0))
    }

    /// The highest bound of stored versions of any shard that this node ever had.
    pub(crate) fn newest_bound(&self) -> Option<Hlc> {
        let shards = StateKey::NewestBound(0)..=StateKey::NewestBound(u8::MAX);
        let bounds = self.states.range(shards);
        bounds.filter_map(|(_, value)| number(value)).max().map(Hlc)
    }

    /// The clock bound of the cluster machine.
    pub(crate) fn cluster_bound(&self) -> Hlc {
        let bound = self.states.get(&StateKey::HlcBound(CLUSTER_BOUND));
        Hlc(bound.and_then(number).unwrap_or(0))
    }

    /// The newest config version known to be decided; 0 for none.
    pub(crate) fn decided(&self) -> u64 {
        let all = StateKey::Decided(ConfigVersion(0))..=StateKey::Decided(ConfigVersion(u64::MAX));
        match self.states.range(all).next_back() {
            Some((StateKey::Decided(version), _)) => version.0,
            _ => 0,
        }
    }

    /// The config version applied last; 0 for none.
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

    /// What takes effect together is there together after a crash.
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
