//! The in-memory implementation of [`Query`] and [`Write`].
//!
//! The simulator's disks and `torc_storage::MemStore` both keep their data in [`Tables`], so the storage contract
//! suite tests the code that is simulated. Durability, latency and faults are left to those two.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use torc_ring::{BucketId, PartitionId, Token};

use crate::io::change_log::MemoryLog;
use crate::io::index::{self, IndexReader};
use crate::io::journal::{self, Extent};
use crate::io::pinned::{PinQuery, Pinned};
use crate::io::store::{Found, Hint, HintKey, Query, StateKey, StoreError, Write};
use crate::types::key_range::KeyRange;
use crate::types::record::Record;
use crate::types::snapshot_id::SnapshotId;
use crate::wire::journal::{ENTRIES_MAX, Entry, Position};
use crate::wire::message::RecordKey;

/// Maximum number of keys that any store examines for one query.
pub const QUERY_KEYS_MAX: usize = 2_000;
/// Bytes of records after which any store ends a page. The last record may exceed it.
pub const QUERY_BYTES_MAX: usize = 4 << 20;

/// A position within a bucket.
type Cursor = (Token, Bytes);

/// Maximum entries per page, whatever the query allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageLimits {
    records: usize,
    digests: usize,
}

impl PageLimits {
    /// Short pages, so that the simulator's few keys need several.
    pub const SIMULATED: Self = Self {
        records: 7,
        digests: 20,
    };
}

impl Default for PageLimits {
    fn default() -> Self {
        Self {
            records: QUERY_KEYS_MAX,
            digests: QUERY_KEYS_MAX,
        }
    }
}

/// The contents of a store. The maps are public for checkers and fault injection.
#[derive(Clone, Debug, Default)]
pub struct Tables {
    /// Records, tombstones included.
    pub records: BTreeMap<RecordKey, Record>,
    /// Pending hints.
    pub hints: BTreeMap<HintKey, Hint>,
    /// Node state.
    pub states: BTreeMap<StateKey, Bytes>,
    /// The ordered index.
    pub index: BTreeMap<(BucketId, Bytes), Token>,
    /// Change logs.
    pub logs: BTreeMap<BucketId, MemoryLog>,
    /// Journals: each entry by its number, with its epoch.
    pub journals: BTreeMap<(BucketId, PartitionId), BTreeMap<u64, (u64, Entry)>>,
    /// Keys that received records of incompatible kinds. Reading them fails.
    corrupt: BTreeSet<RecordKey>,
    /// The pinned states. A query makes and drops them.
    pins: RefCell<BTreeMap<SnapshotId, Tables>>,
}

impl Tables {
    /// Applies one write.
    pub fn apply(&mut self, write: Write) {
        match write {
            Write::Merge {
                key,
                record,
                newest,
            } => match self.records.get_mut(&key) {
                Some(stored) if !newest => match stored.clone().merge(record) {
                    Ok(merged) => *stored = merged,
                    Err(_) => drop(self.corrupt.insert(key)),
                },
                _ => {
                    self.corrupt.remove(&key);
                    self.records.insert(key, record);
                }
            },
            Write::Drop(range) => {
                self.records.retain(|key, _| {
                    key.bucket != range.bucket || !(range.first..=range.last).contains(&key.token)
                });
                self.corrupt.retain(|key| self.records.contains_key(key));
            }
            Write::Remove { key } => {
                self.corrupt.remove(&key);
                self.records.remove(&key);
            }
            Write::Garbage { .. } => {}
            Write::HintPut { at, hint } => drop(self.hints.insert(at, hint)),
            Write::HintDelete { at } => drop(self.hints.remove(&at)),
            Write::StatePut { key, value } => drop(self.states.insert(key, value)),
            Write::StateDelete { key } => drop(self.states.remove(&key)),
            Write::IndexPut { key } => drop(self.index.insert((key.bucket, key.key), key.token)),
            Write::IndexSweep { key } if self.records.get(&key).is_some_and(index::needs_entry) => {
            }
            Write::IndexRetire { key, deletion } => {
                let record = self.records.get(&key);
                if record.is_some_and(|record| index::holds_deletion(record, deletion)) {
                    self.index.remove(&(key.bucket, key.key));
                }
            }
            Write::IndexDelete { key } | Write::IndexSweep { key } => {
                self.index.remove(&(key.bucket, key.key));
            }
            Write::IndexDrop { bucket } => self.index.retain(|(of, _), _| *of != bucket),
            Write::LogAppend(append) => self.logs.entry(append.bucket).or_default().append(&append),
            Write::LogTrim {
                bucket,
                bytes_max: 0,
            } => drop(self.logs.remove(&bucket)),
            Write::LogTrim { bucket, bytes_max } => {
                if let Some(log) = self.logs.get_mut(&bucket) {
                    log.trim(bytes_max);
                }
            }
            Write::JournalPut {
                bucket,
                partition,
                position,
                entry,
            } => {
                let journal = self.journals.entry((bucket, partition)).or_default();
                journal.insert(position.number, (position.epoch, entry));
            }
            Write::JournalTrim {
                bucket,
                partition,
                numbers,
            } => {
                let journal = self.journals.entry((bucket, partition)).or_default();
                journal.retain(|number, _| !numbers.contains(number));
                if journal.is_empty() {
                    self.journals.remove(&(bucket, partition));
                }
            }
        }
    }

    /// Returns the extent of each journal.
    #[must_use]
    pub fn journal_extents(&self) -> Vec<Extent> {
        let journals = self.journals.iter();
        journals
            .filter_map(|(&(bucket, partition), entries)| {
                let (&last, &(epoch, _)) = entries.last_key_value()?;
                let (&first, (_, entry)) = entries.first_key_value()?;
                Some(Extent {
                    bucket,
                    partition,
                    first,
                    begins_with_marker: *entry == Entry::Marker,
                    last,
                    epoch: Some(epoch),
                })
            })
            .collect()
    }

    /// Runs a query.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] if the result would include a corrupt record.
    pub fn query(&self, query: &Query, limits: PageLimits) -> Result<Found, StoreError> {
        match query {
            Query::Record(key) => self.get(key).map(Found::Record),
            Query::List {
                bucket,
                first,
                last,
                after,
                prefix,
                limit,
            } => {
                let range = self.range(*bucket, *first, *last, after.as_ref());
                self.list(range, prefix, (*limit).clamp(1, limits.records))
            }
            Query::Digests {
                bucket,
                first,
                last,
                after,
                limit,
            } => {
                let range = self.range(*bucket, *first, *last, after.as_ref());
                let page = self.page(range, limits.digests.min(*limit), QUERY_BYTES_MAX)?;
                Ok(Found::digests(page.entries, page.reached))
            }
            Query::Page {
                bucket,
                first,
                last,
                after,
                bytes,
            } => {
                let range = self.range(*bucket, *first, *last, after.as_ref());
                let Page { entries, reached } =
                    self.page(range, limits.records, QUERY_BYTES_MAX.min(*bytes))?;
                Ok(Found::Records { entries, reached })
            }
            Query::Keys { keys, bytes } => self.get_many(keys, limits.records, *bytes),
            &Query::Hints {
                target,
                slot,
                after: seq,
                limit,
            } => Ok(self.hints_after(HintKey { target, slot, seq }, limit)),
            Query::Scan(request) => {
                let mut reader = Reader {
                    tables: self,
                    at: (request.bucket, Bytes::new()),
                };
                index::scan(&mut reader, request, limits.records)
            }
            Query::IndexKeys {
                bucket,
                start,
                limit,
            } => {
                let entries = self.index.range((*bucket, start.clone())..);
                let mut keys: Vec<_> = entries
                    .take(limits.digests.min(*limit))
                    .map(index_key)
                    .collect();
                keys.truncate(keys.partition_point(|key| key.bucket == keys[0].bucket));
                Ok(Found::IndexKeys(keys))
            }
            Query::State(key) => Ok(Found::State(self.states.get(key).cloned())),
            Query::Log(request) => {
                let empty = MemoryLog::default();
                let log = self.logs.get(&request.bucket).unwrap_or(&empty);
                Ok(Found::Log(log.page(request, limits.digests)))
            }
            Query::Pinned(id, query) => {
                let pinned = self.query_pin(*id, query, limits)?;
                Ok(Found::Pinned(Box::new(pinned)))
            }
            &Query::Journal {
                bucket,
                partition,
                first,
            } => {
                let journal = self.journals.get(&(bucket, partition)).into_iter();
                let entries = journal.flat_map(|it| it.range(first..));
                let entries = entries.map(|(&number, &(epoch, ref entry))| {
                    Ok((Position { number, epoch }, entry.clone()))
                });
                journal::page(entries, limits.records.min(ENTRIES_MAX)).map(Found::Journal)
            }
        }
    }

    fn query_pin(
        &self,
        id: SnapshotId,
        query: &PinQuery,
        limits: PageLimits,
    ) -> Result<Pinned, StoreError> {
        let mut pins = self.pins.borrow_mut();
        match query {
            PinQuery::Pin => {
                let pinned = Self {
                    records: self.records.clone(),
                    states: self.states.clone(),
                    index: self.index.clone(),
                    corrupt: self.corrupt.clone(),
                    ..Self::default()
                };
                pins.insert(id, pinned);
            }
            PinQuery::Unpin => drop(pins.remove(&id)),
            PinQuery::Read(read) => {
                return pins.get(&id).map_or(Ok(Pinned::Missing), |pinned| {
                    read.run(|query| pinned.query(query, limits))
                });
            }
        }
        Ok(Pinned::Done)
    }

    /// Returns the number of pinned states.
    #[must_use]
    pub fn pins(&self) -> usize {
        self.pins.borrow().len()
    }

    /// Drops the pinned states, as a restart does.
    pub fn unpin_all(&mut self) {
        self.pins.get_mut().clear();
    }

    /// Returns a bucket's records between two tokens, both included.
    pub fn between(
        &self,
        bucket: BucketId,
        first: Token,
        last: Token,
    ) -> impl Iterator<Item = (&RecordKey, &Record)> {
        self.range(bucket, first, last, None)
    }

    fn range(
        &self,
        bucket: BucketId,
        first: Token,
        last: Token,
        after: Option<&Cursor>,
    ) -> impl Iterator<Item = (&RecordKey, &Record)> {
        let at = |token, key| RecordKey { bucket, token, key };
        let start = match after {
            Some((token, key)) if *token >= first => Bound::Excluded(at(*token, key.clone())),
            _ => Bound::Included(at(first, Bytes::new())),
        };
        self.records
            .range((start, Bound::Unbounded))
            .take_while(move |(key, _)| key.bucket == bucket && key.token <= last)
    }

    fn check(&self, key: &RecordKey) -> Result<(), StoreError> {
        if self.corrupt.contains(key) {
            return Err(StoreError::Corrupt);
        }
        Ok(())
    }

    fn get(&self, key: &RecordKey) -> Result<Option<Record>, StoreError> {
        self.check(key)?;
        Ok(self.records.get(key).cloned())
    }

    fn get_many(
        &self,
        keys: &[RecordKey],
        limit: usize,
        bytes_max: usize,
    ) -> Result<Found, StoreError> {
        let (mut entries, mut reached, mut bytes) = (Vec::new(), None, 0);
        for (count, key) in (1..).zip(keys) {
            if let Some(record) = self.get(key)? {
                bytes += record.len();
                entries.push((key.clone(), record));
            }
            if count < keys.len() && (count >= limit || bytes >= bytes_max) {
                reached = Some(cursor(key));
                break;
            }
        }
        Ok(Found::Records { entries, reached })
    }

    fn list<'a>(
        &self,
        range: impl Iterator<Item = (&'a RecordKey, &'a Record)>,
        prefix: &[u8],
        limit: usize,
    ) -> Result<Found, StoreError> {
        let (mut entries, mut reached, mut bytes) = (Vec::new(), None, 0);
        for (count, (key, record)) in (1..).zip(range) {
            if key.key.starts_with(prefix) {
                if entries.len() == limit {
                    reached = entries.last().map(|(key, _)| cursor(key));
                    break;
                }
                self.check(key)?;
                entries.push((key.clone(), record.outline()));
            }
            bytes += record.len();
            if count >= QUERY_KEYS_MAX || bytes >= QUERY_BYTES_MAX {
                reached = Some(cursor(key));
                break;
            }
        }
        Ok(Found::List { entries, reached })
    }

    fn page<'a>(
        &self,
        range: impl Iterator<Item = (&'a RecordKey, &'a Record)>,
        limit: usize,
        bytes_max: usize,
    ) -> Result<Page, StoreError> {
        let (mut page, mut bytes) = (Page::default(), 0);
        for (key, record) in range {
            self.check(key)?;
            bytes += record.len();
            page.entries.push((key.clone(), record.clone()));
            if page.entries.len() >= limit || bytes >= bytes_max {
                page.reached = Some(cursor(key));
                break;
            }
        }
        Ok(page)
    }

    fn hints_after(&self, after: HintKey, limit: usize) -> Found {
        let later = self.hints.range((Bound::Excluded(after), Bound::Unbounded));
        let (mut found, mut bytes) = (Vec::new(), 0);
        for (at, hint) in later.take(limit.max(1)) {
            if at.target != after.target || at.slot != after.slot || bytes >= QUERY_BYTES_MAX {
                break;
            }
            bytes += hint.record.len();
            found.push((*at, Some(hint.clone())));
        }
        Found::Hints(found)
    }
}

#[derive(Default)]
struct Page {
    entries: Vec<(RecordKey, Record)>,
    reached: Option<Cursor>,
}

fn cursor(key: &RecordKey) -> Cursor {
    (key.token, key.key.clone())
}

fn index_key(((bucket, key), token): (&(BucketId, Bytes), &Token)) -> RecordKey {
    RecordKey {
        bucket: *bucket,
        token: *token,
        key: key.clone(),
    }
}

struct Reader<'a> {
    tables: &'a Tables,
    at: (BucketId, Bytes),
}

impl Reader<'_> {
    fn visit(&mut self, entry: Option<(&(BucketId, Bytes), &Token)>) -> Option<RecordKey> {
        let key = entry.map(index_key).filter(|key| key.bucket == self.at.0)?;
        self.at.1 = key.key.clone();
        Some(key)
    }
}

impl IndexReader for Reader<'_> {
    fn seek(&mut self, range: &KeyRange) -> Result<Option<RecordKey>, StoreError> {
        if range.reverse {
            self.at.1 = range.end.clone();
            return self.next(true);
        }
        let mut entries = self.tables.index.range((self.at.0, range.start.clone())..);
        Ok(self.visit(entries.next()))
    }

    fn next(&mut self, reverse: bool) -> Result<Option<RecordKey>, StoreError> {
        let index = &self.tables.index;
        let entry = if reverse {
            index.range(..&self.at).next_back()
        } else {
            index
                .range((Bound::Excluded(&self.at), Bound::Unbounded))
                .next()
        };
        Ok(self.visit(entry))
    }

    fn record(&self, key: &RecordKey) -> Result<Option<Record>, StoreError> {
        self.tables.get(key)
    }
}
