//! Tracks removals, and decides when they are worth a compaction.
//!
//! RocksDB compacts in response to bytes written. A removal writes almost none, so a quiet node would keep the
//! removed data forever.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use torc_protocol::store::{StateKey, Write};
use torc_ring::{BucketId, Token};

use crate::rocks::Inner;
use crate::schema::{self, CHANGES, HINTS, INDEX, RECORDS};

/// A burst of deletes has ended after this long without one.
const QUIET: Duration = Duration::from_secs(2);
/// Deletes that never pause are assessed this often.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// Deleting one in this many entries justifies rewriting the others. Bounds the added write amplification.
pub(crate) const DELETED_ONE_IN: u64 = 4;
/// A compaction that did not fit is repeated once another one in this many entries is deleted.
const RETRY_ONE_IN: u64 = 16;
/// Less garbage than this is left to RocksDB's own compactions.
pub(crate) const BYTES_MIN: u64 = 1 << 20;
/// Dropped ranges are compacted together if at most this many SST files' worth of data lies between them.
const GAP_FILES_MAX: u64 = 8;

/// A key range that is compacted as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
    Bucket(BucketId),
    /// The records of a bucket from the first to the last of these tokens.
    Tokens(BucketId, Token, Token),
    Index(BucketId),
    Family(&'static str),
}

impl Scope {
    /// Returns the scope from which a write removes data, if it does.
    pub(crate) fn of(write: &Write) -> Option<Self> {
        match write {
            Write::Drop(range) => Some(Self::Bucket(range.bucket)),
            Write::Remove { key } => Some(Self::Bucket(key.bucket)),
            Write::Garbage { bucket, .. } => Some(Self::Bucket(*bucket)),
            Write::Merge { key, record, .. } if record.is_deletion() => {
                Some(Self::Bucket(key.bucket))
            }
            Write::IndexDelete { key }
            | Write::IndexSweep { key }
            | Write::IndexRetire { key, .. } => Some(Self::Index(key.bucket)),
            Write::IndexDrop { bucket } => Some(Self::Index(*bucket)),
            Write::HintDelete { .. } => Some(Self::Family(HINTS)),
            Write::StateDelete {
                key: StateKey::Change(..),
            }
            | Write::LogTrim { .. } => Some(Self::Family(CHANGES)),
            _ => None,
        }
    }

    pub(crate) fn family(self) -> &'static str {
        match self {
            Self::Bucket(_) | Self::Tokens(..) => RECORDS,
            Self::Index(_) => INDEX,
            Self::Family(name) => name,
        }
    }

    /// Returns the lowest and the highest possible key.
    pub(crate) fn bounds(self) -> [Vec<u8>; 2] {
        match self {
            Self::Bucket(bucket) => schema::record_bounds(bucket, Token(0), Token(u64::MAX)),
            Self::Tokens(bucket, first, last) => schema::record_bounds(bucket, first, last),
            Self::Index(bucket) => schema::index_bounds(bucket),
            Self::Family(_) => [Vec::new(), schema::record_key_end()],
        }
    }

    /// Estimates this scope's size in SST files, including removed data.
    pub(crate) fn size(self, inner: &Inner) -> Size {
        let [first, last] = self.bounds();
        let bytes = inner.db.sst_bytes(self.family(), &first, &last);
        let (mut file_bytes, mut file_entries) = (1, 0);
        for file in inner.db.live_files().unwrap_or_default() {
            // RocksDB loads entry counts lazily, and reports 0 until then.
            if file.column_family_name == self.family()
                && file.num_entries > 0
                && file.start_key.is_some_and(|key| key <= last)
                && file.end_key.is_some_and(|key| key >= first)
            {
                file_bytes += file.size as u128;
                file_entries += u128::from(file.num_entries);
            }
        }
        let entries = match file_entries {
            0 => bytes >> 10,
            _ => (u128::from(bytes) * file_entries / file_bytes) as u64,
        };
        Size { bytes, entries }
    }
}

/// The dropped ranges of a bucket that await a compaction: the last token of each, by its first. Ranges begin with a
/// partition, which bounds their number.
#[derive(Debug, Default)]
pub(crate) struct Dropped(BTreeMap<Token, Token>);

impl Dropped {
    pub(crate) fn add(&mut self, first: Token, last: Token) {
        let end = self.0.entry(first).or_insert(last);
        *end = last.max(*end);
    }

    pub(crate) fn append(&mut self, other: Self) {
        for (first, last) in other.0 {
            self.add(first, last);
        }
    }

    /// Returns the scopes to compact. Each compaction also rewrites the upper levels, whose files span all tokens, so
    /// ranges share one if little data lies between them.
    pub(crate) fn scopes(&self, bucket: BucketId, inner: &Inner) -> Vec<Scope> {
        let gap_bytes_max = GAP_FILES_MAX * crate::tune::file_bytes(&inner.options);
        let is_near = |end, next| {
            let [from, to] = schema::record_bounds(bucket, end, next);
            next <= end || inner.db.sst_bytes(RECORDS, &from, &to) <= gap_bytes_max
        };
        let mut spans: Vec<(Token, Token)> = Vec::new();
        for (&first, &last) in &self.0 {
            match spans.last_mut() {
                Some((_, end)) if is_near(*end, first) => *end = last.max(*end),
                _ => spans.push((first, last)),
            }
        }
        let scope = |(first, last)| Scope::Tokens(bucket, first, last);
        spans.into_iter().map(scope).collect()
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Size {
    bytes: u64,
    entries: u64,
}

/// Removals from one scope since its last compaction.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Garbage {
    range_drops: u64,
    deletes: u64,
    /// The size of those removed values whose size is known. While floors are blocked, old stubs and tombstones can
    /// outnumber any burst of deletes.
    known_bytes: u64,
    /// Times of the first and the last removal since the last assessment.
    burst: Option<[Instant; 2]>,
}

impl Garbage {
    pub(crate) fn add(&mut self, write: &Write, now: Instant) {
        match write {
            Write::Drop(_) | Write::IndexDrop { .. } | Write::LogTrim { .. } => {
                self.range_drops += 1;
            }
            Write::Garbage { bytes, .. } => self.known_bytes += bytes,
            _ => self.deletes += 1,
        }
        self.burst.get_or_insert([now; 2])[1] = now;
    }

    pub(crate) fn has_drops(&self) -> bool {
        self.range_drops > 0
    }

    pub(crate) fn has_more_drops_than(&self, earlier: &Self) -> bool {
        self.range_drops > earlier.range_drops
    }

    /// Returns its range drops alone, unless its other removals justify compacting the whole scope.
    pub(crate) fn only_drops(&self, size: Size, disk_full: bool) -> Option<Self> {
        let others = Self {
            range_drops: 0,
            ..*self
        };
        let has_others = self.deletes + self.known_bytes > 0;
        let needs_all = has_others && others.is_worth_compacting(size, disk_full);
        (self.has_drops() && !needs_all).then(|| Self {
            range_drops: self.range_drops,
            ..Self::default()
        })
    }

    /// Returns whether a range drop awaits its assessment.
    pub(crate) fn has_new_drops(&self) -> bool {
        self.has_drops() && self.burst.is_some()
    }

    pub(crate) fn has_known_bytes(&self) -> bool {
        self.known_bytes > 0
    }

    /// Returns whether a compaction may fit that did not when the garbage was `earlier`.
    pub(crate) fn justifies_retry(&self, earlier: &Self, size: Size) -> bool {
        self.has_more_drops_than(earlier)
            || self.deletes > earlier.deletes + size.entries / RETRY_ONE_IN
    }

    /// Schedules another assessment.
    pub(crate) fn postpone(&mut self, now: Instant) {
        self.burst.get_or_insert([now; 2]);
    }

    /// Returns true once for each burst, when it is time to assess it.
    pub(crate) fn take_due(&mut self, now: Instant) -> bool {
        let dropped = self.range_drops > 0;
        self.burst
            .take_if(|[first, last]| dropped || now >= *last + QUIET || now >= *first + WAIT_MAX)
            .is_some()
    }

    pub(crate) fn is_worth_compacting(&self, size: Size, disk_full: bool) -> bool {
        if self.range_drops > 0 || disk_full {
            return size.bytes >= BYTES_MIN;
        }
        let bytes = size.bytes / size.entries.max(1) * self.deletes.min(size.entries.max(1));
        (bytes >= BYTES_MIN && self.deletes >= size.entries / DELETED_ONE_IN)
            || (!size.is_negligible()
                && self.known_bytes >= BYTES_MIN.max(size.bytes / DELETED_ONE_IN))
    }

    /// Forgets the removals in `handled`. Returns whether others have arrived since.
    pub(crate) fn subtract(&mut self, handled: &Self) -> bool {
        self.range_drops -= handled.range_drops;
        self.deletes -= handled.deletes;
        self.known_bytes -= handled.known_bytes;
        self.range_drops + self.deletes + self.known_bytes > 0
    }
}

impl Size {
    /// Adds the most that the scope can hold in blob files, which mix all buckets.
    pub(crate) fn with_blobs(mut self, scope: Scope, inner: &Inner) -> Self {
        if scope.family() == RECORDS {
            self.bytes += inner.db.blob_bytes().total;
        }
        self
    }

    pub(crate) fn is_negligible(self) -> bool {
        self.bytes < BYTES_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::key;

    #[test]
    fn few_deletes_compact_only_on_a_full_disk() {
        let size = Size {
            bytes: 1 << 30,
            entries: 1_000,
        };
        let deleted = |deletes| Garbage {
            deletes,
            ..Garbage::default()
        };
        assert!(!deleted(249).is_worth_compacting(size, false));
        assert!(deleted(250).is_worth_compacting(size, false));
        assert!(deleted(1).is_worth_compacting(size, true));
    }

    #[test]
    fn only_new_garbage_ends_the_pause_after_a_failed_compaction() {
        let size = Size {
            bytes: 1 << 30,
            entries: 100 * RETRY_ONE_IN,
        };
        let garbage = |range_drops, deletes| Garbage {
            range_drops,
            deletes,
            ..Garbage::default()
        };
        let failed = garbage(1, 500);
        assert!(!garbage(1, 600).justifies_retry(&failed, size));
        assert!(garbage(1, 601).justifies_retry(&failed, size));
        assert!(garbage(2, 500).justifies_retry(&failed, size));
    }

    #[test]
    fn few_large_values_among_many_stubs_are_worth_compacting() {
        let size = Size {
            bytes: 1 << 30,
            entries: 1_000_000,
        };
        let mut garbage = Garbage::default();
        let (bucket, bytes) = (key().bucket, 1 << 27);
        let verdicts = [(); 2].map(|()| {
            garbage.add(&Write::Garbage { bucket, bytes }, Instant::now());
            garbage.is_worth_compacting(size, false)
        });
        assert_eq!(verdicts, [false, true]);
    }

    #[test]
    fn deletes_are_assessed_on_pause_or_timeout() {
        let (mut garbage, start) = (Garbage::default(), Instant::now());
        let mut due = Vec::new();
        for second in 0..200 {
            let now = start + Duration::from_secs(second);
            if second <= 70 {
                garbage.add(&Write::Remove { key: key() }, now);
            }
            due.extend(garbage.take_due(now).then_some(second));
        }
        assert_eq!(due, [60, 72]);
    }
}
