//! Records in memory above RocksDB: what was read of late, as it is now.
//!
//! A read through RocksDB searches the write buffer's skip list and each level that may hold an operand of the
//! key, because every write is one; here it is one look into a hash table. What is kept goes by how often and
//! how lately it was asked for (S3-FIFO, Yang et al. 2023, as `quick_cache` does it), so that a scan of rare
//! keys does not push out the hot ones.
//!
//! Invariant: once a write has been reported, no look finds the state from before it. Whoever writes tells
//! [`Recent::written`] after RocksDB shows the write and before anybody hears of it; and a reader that began
//! before that keeps nothing, because the slot has counted a write since its [`Ticket`].
//!
//! In between, some readers have seen the write and others have not. So what one of them keeps is merged with what
//! another has kept, and kept anew only by the first of those who looked at the same time, whatever became of what the
//! others saw: once the newer state has been shown, the older one does not come back.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;
use torc_protocol::message::RecordKey;
use torc_protocol::record::Record;
use torc_protocol::store::Write;

/// Parts with a lock each, so that threads seldom meet.
const SLOTS: usize = 16;
/// Records above are left to RocksDB: one of them would push out many.
const RECORD_BYTES_MAX: usize = 64 << 10;
/// Readers are counted for so many groups of a slot's keys.
const GROUPS: usize = 256;
/// What an entry takes besides key and record: entries of the table, their allocations.
const ENTRY_BYTES: u64 = 160;
/// Size of records by which the cache guesses how many keys it should remember after they were pushed out.
const RECORD_BYTES_TYPICAL: usize = 1 << 10;

/// A bounded part of the store's records. Without capacity nothing is kept.
pub(crate) struct Recent {
    slots: Box<[Mutex<Slot>]>,
    hits: AtomicU64,
    misses: AtomicU64,
}

struct Slot {
    /// Writes so far, of whatever key.
    writes: u64,
    /// Answers of RocksDB so far to readers, by group of keys; they wrap around.
    shown: Box<[u32; GROUPS]>,
    records: Cache<RecordKey, Record, Weight>,
}

/// What a look finds.
pub(crate) enum Look {
    /// The record, as the last reported write has left it.
    Hit(Record),
    /// Nothing: ask RocksDB, and [`Recent::keep`] what it says.
    Miss(Ticket),
}

/// Says up to which write a reader has seen the slot of its key, and how many others had been answered there.
#[derive(Clone, Copy, Default)]
pub(crate) struct Ticket {
    writes: u64,
    shown: u32,
}

fn group(key: &RecordKey) -> usize {
    // Above the bits that name the slot.
    key.token.0 as usize / SLOTS % GROUPS
}

#[derive(Clone, Copy)]
struct Weight;

impl Weighter<RecordKey, Record> for Weight {
    fn weight(&self, key: &RecordKey, record: &Record) -> u64 {
        (key.key.len() + record.len()) as u64 + ENTRY_BYTES
    }
}

impl Recent {
    /// With room for that many bytes.
    pub(crate) fn new(bytes: usize) -> Self {
        let each = bytes / SLOTS;
        let slots = if bytes == 0 { 0 } else { SLOTS };
        let slot = || {
            Mutex::new(Slot {
                writes: 0,
                shown: Box::new([0; GROUPS]),
                records: Cache::with_weighter(each / RECORD_BYTES_TYPICAL, each as u64, Weight),
            })
        };
        Self {
            slots: (0..slots).map(|_| slot()).collect(),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
        }
    }

    fn slot(&self, key: &RecordKey) -> Option<&Mutex<Slot>> {
        // The upper bits name the partition, and so the shard: the lower ones spread those of each over all slots.
        self.slots.get(key.token.0 as usize % SLOTS)
    }

    pub(crate) fn look(&self, key: &RecordKey) -> Look {
        let Some(slot) = self.slot(key) else {
            return Look::Miss(Ticket::default());
        };
        let slot = slot.lock();
        if let Some(record) = slot.records.get(key) {
            let record = record.clone();
            drop(slot);
            self.hits.fetch_add(1, Ordering::Relaxed);
            return Look::Hit(record);
        }
        let (writes, shown) = (slot.writes, slot.shown[group(key)]);
        Look::Miss(Ticket { writes, shown })
    }

    /// Counts the miss, and keeps what RocksDB answered after the look that gave the ticket, unless something was
    /// written since, or somebody else was answered: that may have been a newer record.
    pub(crate) fn keep(&self, key: &RecordKey, found: Option<&Record>, ticket: Ticket) {
        let Some(slot) = self.slot(key) else { return };
        self.misses.fetch_add(1, Ordering::Relaxed);
        let mut slot = slot.lock();
        let shown = &mut slot.shown[group(key)];
        let is_first = *shown == ticket.shown;
        // Also when nothing is kept: it is shown all the same.
        *shown = shown.wrapping_add(1);
        let Some(record) = found.filter(|_| slot.writes == ticket.writes) else {
            return;
        };
        if slot.records.peek(key).is_some() {
            slot.merge(key, Some(record));
        } else if is_first && is_small(record) {
            slot.records.insert(key.detached(), record.clone());
        }
    }

    /// Follows a write that RocksDB has taken; of one that failed (`taken` is false) nobody knows how much of it
    /// is there.
    pub(crate) fn written(&self, write: &Write, taken: bool) {
        match write {
            Write::Merge { key, record, .. } => self.change(key, taken.then_some(record)),
            Write::Remove { key } => self.change(key, None),
            // Of partitions that the node does not own any more: too seldom to look for their records.
            Write::Drop(_) => {
                for slot in &self.slots {
                    let mut slot = slot.lock();
                    slot.writes += 1;
                    slot.records.clear();
                }
            }
            Write::HintPut { .. }
            | Write::HintDelete { .. }
            | Write::IndexPut { .. }
            | Write::IndexDelete { .. }
            | Write::IndexSweep { .. }
            | Write::IndexRetire { .. }
            | Write::IndexDrop { .. }
            | Write::StatePut { .. }
            | Write::StateDelete { .. } => {}
        }
    }

    /// Counts a write of the key, and merges `news` into what is known of it, or forgets it.
    fn change(&self, key: &RecordKey, news: Option<&Record>) {
        let Some(slot) = self.slot(key) else { return };
        let mut slot = slot.lock();
        slot.writes += 1;
        slot.merge(key, news);
    }

    /// Looks that found a record, and those after which RocksDB was asked.
    pub(crate) fn looks(&self) -> (u64, u64) {
        let count = |of: &AtomicU64| of.load(Ordering::Relaxed);
        (count(&self.hits), count(&self.misses))
    }

    /// Bytes in use.
    pub(crate) fn bytes(&self) -> u64 {
        let slots = self.slots.iter();
        slots.map(|slot| slot.lock().records.weight()).sum()
    }
}

impl Slot {
    /// Merges `news` into what is known of the key, if anything is; without news, or when it has grown too large, it
    /// is forgotten.
    fn merge(&mut self, key: &RecordKey, news: Option<&Record>) {
        let Some(mut known) = self.records.peek_mut(key) else {
            return;
        };
        let merged = news.and_then(|news| known.clone().merge(news.clone()).ok());
        match merged.filter(is_small) {
            Some(merged) if merged.digest() == known.digest() => {}
            Some(merged) => *known = merged.detached(),
            None => {
                drop(known);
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

    fn merge(key: &RecordKey, record: &Record) -> Write {
        Write::merge(key.clone(), record.clone())
    }

    fn known(recent: &Recent, key: &RecordKey) -> Option<Record> {
        match recent.look(key) {
            Look::Hit(record) => Some(record),
            Look::Miss(_) => None,
        }
    }

    fn keep(recent: &Recent, key: &RecordKey, record: &Record) {
        let Look::Miss(ticket) = recent.look(key) else {
            panic!("it is there");
        };
        recent.keep(key, Some(record), ticket);
    }

    #[test]
    fn a_record_that_was_read_is_found_as_writes_leave_it() {
        let recent = Recent::new(1 << 20);
        let (old, new) = (record(1, 10), record(2, 20));
        keep(&recent, &key(5), &old);
        assert_eq!(known(&recent, &key(5)), Some(old.clone()));
        recent.written(&merge(&key(5), &new), true);
        recent.written(&merge(&key(5), &old), true);
        assert_eq!(known(&recent, &key(5)), Some(new));
        assert_eq!(known(&recent, &key(6)), None);
    }

    #[test]
    fn a_reader_that_was_overtaken_by_a_write_keeps_nothing() {
        let recent = Recent::new(1 << 20);
        let Look::Miss(ticket) = recent.look(&key(5)) else {
            panic!("nothing is there");
        };
        recent.written(&merge(&key(5), &record(2, 10)), true);
        recent.keep(&key(5), Some(&record(1, 10)), ticket);
        assert_eq!(known(&recent, &key(5)), None);
    }

    /// RocksDB shows a write a moment before it is reported; then some readers have seen it and others have not.
    #[test]
    fn what_a_reader_has_shown_is_not_undone_by_a_slower_one() {
        let old = record(1, 10);
        for (new, is_old_first) in [(10, false), (10, true), (RECORD_BYTES_MAX, false)] {
            let new = record(2, new);
            let [first, second] = if is_old_first {
                [&old, &new]
            } else {
                [&new, &old]
            };
            let recent = Recent::new(1 << 20);
            let look = || match recent.look(&key(5)) {
                Look::Miss(ticket) => ticket,
                Look::Hit(_) => panic!("nothing is there"),
            };
            let (one, other, late) = (look(), look(), look());
            recent.keep(&key(5), Some(first), one);
            recent.keep(&key(5), Some(second), other);
            let newest = Some(new).filter(is_small);
            assert_eq!(known(&recent, &key(5)), newest);
            // Pushed out by others meanwhile.
            let slot = recent.slot(&key(5)).expect("it has room");
            slot.lock().records.clear();
            recent.keep(&key(5), Some(&old), late);
            assert_eq!(known(&recent, &key(5)), None);
        }
    }

    #[test]
    fn what_was_shown_and_not_kept_is_not_undone_either() {
        let recent = Recent::new(1 << 20);
        let look = || match recent.look(&key(5)) {
            Look::Miss(ticket) => ticket,
            Look::Hit(_) => panic!("nothing is there"),
        };
        let overtaken = look();
        // Of another key in the same slot.
        recent.written(&merge(&key(5 + SLOTS as u64), &record(1, 10)), true);
        let slower = look();
        recent.keep(&key(5), Some(&record(2, 10)), overtaken);
        recent.keep(&key(5), Some(&record(1, 10)), slower);
        assert_eq!(known(&recent, &key(5)), None);
    }

    #[test]
    fn what_was_removed_or_failed_is_forgotten() {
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
            let recent = Recent::new(1 << 20);
            keep(&recent, &key(5), &record(1, 10));
            recent.written(&write, taken);
            assert_eq!(known(&recent, &key(5)), None, "{write:?}");
        }
    }

    #[test]
    fn it_keeps_its_bound_and_nothing_at_all_without_room() {
        let recent = Recent::new(1 << 20);
        for token in 0..10_000 {
            keep(&recent, &key(token), &record(1, 1_000));
        }
        assert!(
            (500 << 10..=1 << 20).contains(&recent.bytes()),
            "{}",
            recent.bytes()
        );
        let none = Recent::new(0);
        keep(&none, &key(5), &record(1, 10));
        assert_eq!((known(&none, &key(5)), none.bytes()), (None, 0));
    }
}
