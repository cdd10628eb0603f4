//! The record cache in front of RocksDB: the current state of recently read records.
//!
//! Writes are merge operands, so a RocksDB read searches the memtable and every level that may hold one for the
//! key. A cache hit is one hash table lookup. Eviction considers frequency and recency (S3-FIFO, Yang et al.
//! 2023, as implemented by `quick_cache`), so a scan of cold keys does not evict hot ones.
//!
//! Invariant: once a write is acknowledged, no lookup returns an older state. The writer calls
//! [`RecordCache::written`] after the write is visible in RocksDB and before it is acknowledged. A reader that
//! started earlier caches nothing, because the slot's write count has changed since its [`Ticket`].
//!
//! Between those two moments, some readers see the write and others do not. So a reader's result is merged into
//! an existing entry, and only the first of several concurrent readers may insert a new one, whether or not its
//! result stays cached. Once the newer state has been returned, the older one cannot reappear.
//!
//! Dropping a range makes the entries of its bucket stale in constant time. They stay until they are read or evicted.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;
use torc_protocol::message::RecordKey;
use torc_protocol::record::Record;
use torc_protocol::store::Write;
use torc_ring::BucketId;

/// Number of separately locked slots, to reduce contention.
const SLOTS: usize = 16;
/// Larger records are not cached, since one would evict many others.
const RECORD_BYTES_MAX: usize = 64 << 10;
/// Number of key groups per slot, each with its own count of completed reads.
const GROUPS: usize = 256;
/// Number of bucket groups per slot, each with its own count of dropped ranges.
const BUCKET_GROUPS: usize = 1_024;
/// Overhead of an entry besides its key and record: hash table entries and their allocations.
const ENTRY_BYTES: u64 = 160;
/// A full slot admits the record of one miss in this many. Most misses are of cold keys, whose entries would be evicted
/// unread, and a hot key soon has its turn.
const ADMIT_ONE_IN: u32 = 8;
/// Assumed record size, from which the cache estimates how many evicted keys to remember.
const RECORD_BYTES_TYPICAL: usize = 1 << 10;

/// A bounded cache of records. With zero capacity it caches nothing.
pub(crate) struct RecordCache {
    slots: Box<[Mutex<Slot>]>,
    was_absent: AtomicBool,
}

struct Slot {
    /// Number of writes to any key of this slot.
    writes: u64,
    /// Number of completed RocksDB reads per key group; wraps around.
    shown: Box<[u32; GROUPS]>,
    /// Number of dropped ranges per bucket group.
    drops: Box<[u64; BUCKET_GROUPS]>,
    records: Cache<RecordKey, Entry, Weight>,
    hits: u64,
    misses: u64,
}

struct Entry {
    record: Record,
    /// The count of its bucket group when it was inserted. With any other count, the entry is stale.
    drops: u64,
}

/// The result of a cache lookup.
pub(crate) enum Lookup {
    /// The record, including the last acknowledged write.
    Hit(Record),
    /// Not cached: read from RocksDB, and pass the result to [`RecordCache::keep`].
    Miss(Ticket),
}

/// The slot's write count and the key group's read count at the time of a miss.
#[derive(Clone, Copy, Default)]
pub(crate) struct Ticket {
    writes: u64,
    shown: u32,
}

fn group(key: &RecordKey) -> usize {
    // Use the bits above those that select the slot.
    key.token.0 as usize / SLOTS % GROUPS
}

fn bucket_group(bucket: BucketId) -> usize {
    bucket.0 as usize % BUCKET_GROUPS
}

fn weight(key: &RecordKey, record: &Record) -> u64 {
    (key.key.len() + record.len()) as u64 + ENTRY_BYTES
}

#[derive(Clone, Copy)]
struct Weight;

impl Weighter<RecordKey, Entry> for Weight {
    fn weight(&self, key: &RecordKey, entry: &Entry) -> u64 {
        weight(key, &entry.record)
    }
}

impl RecordCache {
    /// Creates a cache with a capacity of `bytes`.
    pub(crate) fn new(bytes: usize) -> Self {
        let each = bytes / SLOTS;
        let slots = if bytes == 0 { 0 } else { SLOTS };
        let slot = || {
            Mutex::new(Slot {
                writes: 0,
                shown: Box::new([0; GROUPS]),
                drops: Box::new([0; BUCKET_GROUPS]),
                records: Cache::with_weighter(each / RECORD_BYTES_TYPICAL, each as u64, Weight),
                hits: 0,
                misses: 0,
            })
        };
        Self {
            slots: (0..slots).map(|_| slot()).collect(),
            was_absent: AtomicBool::new(false),
        }
    }

    fn slot(&self, key: &RecordKey) -> Option<&Mutex<Slot>> {
        // The high bits select the partition, and so the shard. The low bits spread each shard over all slots.
        self.slots.get(key.token.0 as usize % SLOTS)
    }

    pub(crate) fn look(&self, key: &RecordKey) -> Lookup {
        let Some(slot) = self.slot(key) else {
            return Lookup::Miss(Ticket::default());
        };
        let mut slot = slot.lock();
        if let Some(entry) = slot.records.get(key) {
            if entry.drops == slot.drops[bucket_group(key.bucket)] {
                let record = entry.record.clone();
                slot.hits += 1;
                return Lookup::Hit(record);
            }
            slot.records.remove(key);
        }
        let (writes, shown) = (slot.writes, slot.shown[group(key)]);
        Lookup::Miss(Ticket { writes, shown })
    }

    /// Counts the miss and caches RocksDB's result, unless the slot was written since `ticket`. If another read
    /// completed since then, it may have seen a newer record, so the result is only merged into an existing entry.
    pub(crate) fn keep(&self, key: &RecordKey, found: Option<&Record>, ticket: Ticket) {
        // A store would take the cache line from all other threads.
        if self.was_absent() != found.is_none() {
            self.was_absent.store(found.is_none(), Ordering::Relaxed);
        }
        let Some(slot) = self.slot(key) else { return };
        let mut slot = slot.lock();
        slot.misses += 1;
        let shown = &mut slot.shown[group(key)];
        let is_first = *shown == ticket.shown;
        // Count the read even if nothing is cached, because its result is still returned.
        *shown = shown.wrapping_add(1);
        let Some(record) = found.filter(|_| slot.writes == ticket.writes) else {
            return;
        };
        if slot.records.peek(key).is_some() {
            slot.merge(key, Some(record));
        } else if is_first && is_small(record) && slot.admits(key, record, ticket) {
            let (record, drops) = (record.clone(), slot.drops[bucket_group(key.bucket)]);
            slot.records.insert(key.detached(), Entry { record, drops });
        }
    }

    /// Applies a RocksDB write to the cache. A failed write (`taken` is false) may or may not be stored, so its
    /// key is evicted.
    pub(crate) fn written(&self, write: &Write, taken: bool) {
        match write {
            Write::Merge { key, record, .. } => self.change(key, taken.then_some(record)),
            Write::Remove { key } => self.change(key, None),
            Write::Drop(range) => {
                for slot in &self.slots {
                    let mut slot = slot.lock();
                    slot.writes += 1;
                    slot.drops[bucket_group(range.bucket)] += 1;
                }
            }
            Write::HintPut { .. }
            | Write::HintDelete { .. }
            | Write::IndexPut { .. }
            | Write::IndexDelete { .. }
            | Write::IndexSweep { .. }
            | Write::IndexRetire { .. }
            | Write::IndexDrop { .. }
            | Write::LogAppend(_)
            | Write::LogTrim { .. }
            | Write::JournalPut { .. }
            | Write::JournalTrim { .. }
            | Write::Garbage { .. }
            | Write::StatePut { .. }
            | Write::StateDelete { .. } => {}
        }
    }

    /// Counts a write of the key, and merges `news` into its entry, or evicts it if `news` is `None`.
    fn change(&self, key: &RecordKey, news: Option<&Record>) {
        let Some(slot) = self.slot(key) else { return };
        let mut slot = slot.lock();
        slot.writes += 1;
        slot.merge(key, news);
    }

    /// Returns whether RocksDB had no record for the last miss.
    pub(crate) fn was_absent(&self) -> bool {
        self.was_absent.load(Ordering::Relaxed)
    }

    /// Returns the numbers of hits and misses.
    pub(crate) fn hits_and_misses(&self) -> (u64, u64) {
        self.slots.iter().fold((0, 0), |(hits, misses), slot| {
            let slot = slot.lock();
            (hits + slot.hits, misses + slot.misses)
        })
    }

    /// Bytes in use.
    pub(crate) fn bytes(&self) -> u64 {
        let slots = self.slots.iter();
        slots.map(|slot| slot.lock().records.weight()).sum()
    }
}

impl Slot {
    fn admits(&self, key: &RecordKey, record: &Record, ticket: Ticket) -> bool {
        self.records.weight() + weight(key, record) <= self.records.capacity()
            || ticket.shown.is_multiple_of(ADMIT_ONE_IN)
    }

    /// Merges `news` into the key's entry, if there is one. Evicts the entry if `news` is `None`, or the merge
    /// fails or is too large.
    fn merge(&mut self, key: &RecordKey, news: Option<&Record>) {
        let Some(mut entry) = self.records.peek_mut(key) else {
            return;
        };
        let known = &mut entry.record;
        let merged = news.and_then(|news| known.clone().merge(news.clone()).ok());
        match merged.filter(is_small) {
            // A stub has the digest of its value.
            Some(merged) if (merged.digest(), merged.len()) == (known.digest(), known.len()) => {}
            Some(merged) => *known = merged.detached(),
            None => {
                drop(entry);
                self.records.remove(key);
            }
        }
    }
}

fn is_small(record: &Record) -> bool {
    record.len() <= RECORD_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use torc_protocol::hlc::Hlc;
    use torc_protocol::record::Parts;
    use torc_protocol::store::Leftover;
    use torc_protocol::version::Version;
    use torc_ring::{BucketId, NodeId, Token};

    use super::*;

    fn key(token: u64) -> RecordKey {
        RecordKey {
            bucket: BucketId(1),
            token: Token(token),
            key: Bytes::from(token.to_string()),
        }
    }

    fn record(hlc: u64, len: usize) -> Record {
        Record::value(Parts {
            version: Version {
                hlc: Hlc(hlc),
                node: NodeId(1),
            },
            expiry: None,
            content_type: b"",
            value: &vec![b'x'; len],
        })
    }

    #[test]
    fn stub_replaces_its_cached_value() {
        let value = Record::value(Parts {
            version: record(1, 0).version(),
            expiry: Some(1),
            content_type: b"",
            value: &[7; 100],
        });
        let (cache, key) = (RecordCache::new(1 << 24), key(1));
        cache.keep(&key, Some(&value), Ticket::default());
        let stub = value.with_stubs(1).unwrap();
        cache.written(&merge(&key, &stub), true);
        assert!(matches!(cache.look(&key), Lookup::Hit(found) if found == stub));
    }

    fn merge(key: &RecordKey, record: &Record) -> Write {
        Write::merge(key.clone(), record.clone())
    }

    fn known(recent: &RecordCache, key: &RecordKey) -> Option<Record> {
        match recent.look(key) {
            Lookup::Hit(record) => Some(record),
            Lookup::Miss(_) => None,
        }
    }

    fn keep(recent: &RecordCache, key: &RecordKey, record: &Record) {
        let Lookup::Miss(ticket) = recent.look(key) else {
            panic!("expected a miss");
        };
        recent.keep(key, Some(record), ticket);
    }

    #[test]
    fn cached_record_follows_writes() {
        let recent = RecordCache::new(1 << 20);
        let (old, new) = (record(1, 10), record(2, 20));
        keep(&recent, &key(5), &old);
        assert_eq!(known(&recent, &key(5)), Some(old.clone()));
        recent.written(&merge(&key(5), &new), true);
        recent.written(&merge(&key(5), &old), true);
        assert_eq!(known(&recent, &key(5)), Some(new));
        assert_eq!(known(&recent, &key(6)), None);
    }

    #[test]
    fn read_racing_a_write_is_not_cached() {
        let recent = RecordCache::new(1 << 20);
        let Lookup::Miss(ticket) = recent.look(&key(5)) else {
            panic!("expected a miss");
        };
        recent.written(&merge(&key(5), &record(2, 10)), true);
        recent.keep(&key(5), Some(&record(1, 10)), ticket);
        assert_eq!(known(&recent, &key(5)), None);
    }

    /// A write is visible in RocksDB just before it is acknowledged, so concurrent readers may disagree.
    #[test]
    fn slow_reader_cannot_cache_an_older_record() {
        let old = record(1, 10);
        for (new, is_old_first) in [(10, false), (10, true), (RECORD_BYTES_MAX, false)] {
            let new = record(2, new);
            let [first, second] = if is_old_first {
                [&old, &new]
            } else {
                [&new, &old]
            };
            let recent = RecordCache::new(1 << 20);
            let look = || match recent.look(&key(5)) {
                Lookup::Miss(ticket) => ticket,
                Lookup::Hit(_) => panic!("expected a miss"),
            };
            let (one, other, late) = (look(), look(), look());
            recent.keep(&key(5), Some(first), one);
            recent.keep(&key(5), Some(second), other);
            let newest = Some(new).filter(is_small);
            assert_eq!(known(&recent, &key(5)), newest);
            // Simulate an eviction.
            let slot = recent.slot(&key(5)).expect("the cache is enabled");
            slot.lock().records.clear();
            recent.keep(&key(5), Some(&old), late);
            assert_eq!(known(&recent, &key(5)), None);
        }
    }

    #[test]
    fn uncached_read_still_blocks_older_record() {
        let recent = RecordCache::new(1 << 20);
        let look = || match recent.look(&key(5)) {
            Lookup::Miss(ticket) => ticket,
            Lookup::Hit(_) => panic!("expected a miss"),
        };
        let overtaken = look();
        // A write to another key in the same slot.
        recent.written(&merge(&key(5 + SLOTS as u64), &record(1, 10)), true);
        let slower = look();
        recent.keep(&key(5), Some(&record(2, 10)), overtaken);
        recent.keep(&key(5), Some(&record(1, 10)), slower);
        assert_eq!(known(&recent, &key(5)), None);
    }

    #[test]
    fn removals_and_failed_writes_evict() {
        let forgets = [
            (Write::Remove { key: key(5) }, true),
            (merge(&key(5), &record(2, 10)), false),
            (merge(&key(5), &record(2, RECORD_BYTES_MAX)), true),
            (
                Write::Drop(Leftover {
                    bucket: BucketId(1),
                    first: Token(0),
                    last: Token(9),
                }),
                true,
            ),
        ];
        for (write, taken) in forgets {
            let recent = RecordCache::new(1 << 20);
            keep(&recent, &key(5), &record(1, 10));
            recent.written(&write, taken);
            assert_eq!(known(&recent, &key(5)), None, "{write:?}");
        }
    }

    #[test]
    fn dropped_range_affects_only_its_bucket() {
        let recent = RecordCache::new(1 << 20);
        let of_other_bucket = RecordKey {
            bucket: BucketId(2),
            ..key(5)
        };
        let (old, new) = (record(1, 10), record(9, 10));
        keep(&recent, &key(5), &new);
        keep(&recent, &of_other_bucket, &new);
        let range = Leftover {
            bucket: BucketId(1),
            first: Token(0),
            last: Token(u64::MAX),
        };
        recent.written(&Write::Drop(range), true);
        assert_eq!(known(&recent, &of_other_bucket), Some(new));

        // The range returns to this node, with an older record.
        recent.written(&merge(&key(5), &old), true);
        keep(&recent, &key(5), &old);
        assert_eq!(known(&recent, &key(5)), Some(old));
    }

    #[test]
    fn full_cache_admits_a_key_that_keeps_missing() {
        let recent = RecordCache::new(1 << 20);
        for token in 0..10_000 {
            keep(&recent, &key(token), &record(1, 1_000));
        }
        let hot = key(20_000);
        let misses = (0..100).take_while(|_| {
            keep(&recent, &hot, &record(1, 1_000));
            known(&recent, &hot).is_none()
        });
        assert!((1..ADMIT_ONE_IN as usize).contains(&misses.count()));
    }

    #[test]
    fn cache_stays_within_its_capacity() {
        let recent = RecordCache::new(1 << 20);
        for token in 0..10_000 {
            keep(&recent, &key(token), &record(1, 1_000));
        }
        assert!(
            (500 << 10..=1 << 20).contains(&recent.bytes()),
            "{}",
            recent.bytes()
        );
        let none = RecordCache::new(0);
        keep(&none, &key(5), &record(1, 10));
        assert_eq!((known(&none, &key(5)), none.bytes()), (None, 0));
    }
}
