//! Storage queries, batches and results, as plain data without traits or I/O.
//!
//! A [`Batch`] is atomic across crashes. [`Batch::sync`] sets the durability that it needs before
//! the shell may report it as committed.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use torc_ring::{BucketId, ConfigVersion, NodeId, PartitionId, Token};

use crate::conflict::stubs::ExpiryTimes;
use crate::io::change_log::LogAppend;
use crate::io::changes::Lane;
use crate::io::pinned::{PinQuery, PinRead, Pinned};
use crate::types::hlc::Hlc;
use crate::types::record::{Outline, Record};
use crate::types::snapshot_id::SnapshotId;
use crate::types::version::Digest;
use crate::wire::change_log::{LogPage, LogRequest};
use crate::wire::journal::{Entry, Position};
use crate::wire::message::RecordKey;
use crate::wire::scan::{ScanPage, ScanRequest};

/// Identifies a pending read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(pub u64);

/// Identifies a pending commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CommitId(pub u64);

/// Writes that take effect together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// In order.
    pub writes: Vec<Write>,
    /// The required durability.
    pub sync: Sync,
}

impl Batch {
    /// Returns whether it rewrites a register in order to free space. A nearly full disk takes it like a tombstone.
    #[must_use]
    pub fn may_use_reserve(&self) -> bool {
        let is_register = |write: &Write| matches!(write, Write::Merge { record, .. } if record.kind() == crate::types::record::Kind::Register);
        self.writes
            .iter()
            .any(|it| matches!(it, Write::Garbage { .. }))
            && self.writes.iter().any(is_register)
    }
}

/// When a batch counts as committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Sync {
    /// Once it is written, whatever the node's durability says: for writes that a crash may lose.
    Lazy,
    /// As the node's `durability` says.
    #[default]
    Policy,
    /// After an fsync, regardless of `durability`. For state that the protocol must not lose.
    Fsync,
}

/// One write of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// Merge the record into the key's state (the semilattice of [`Record::merge`]); reads nothing first.
    Merge {
        /// The key.
        key: RecordKey,
        /// The record.
        record: Record,
        /// Any stored record of the key is older, so this one may simply overwrite it. The core
        /// sets this at commit time; `false` is always safe.
        newest: bool,
    },
    /// Drop every record in the range.
    Drop(Leftover),
    /// Drop the record of this key.
    Remove {
        /// The key.
        key: RecordKey,
    },
    /// Changes nothing. Tells the store that the batch removes values, whose space a compaction can free. See also
    /// [`Batch::may_use_reserve`].
    Garbage {
        /// The bucket.
        bucket: BucketId,
        /// The size of the values, in bytes.
        bytes: u64,
    },
    /// Store a hint.
    HintPut {
        /// The hint's key.
        at: HintKey,
        /// The hint.
        hint: Hint,
    },
    /// Drop a hint.
    HintDelete {
        /// The hint's key.
        at: HintKey,
    },
    /// Set a piece of node state.
    StatePut {
        /// The state key.
        key: StateKey,
        /// Opaque bytes; the writer defines their format.
        value: Bytes,
    },
    /// Delete a piece of node state.
    StateDelete {
        /// The state key.
        key: StateKey,
    },
    /// Add a key to the ordered index.
    IndexPut {
        /// The key.
        key: RecordKey,
    },
    /// Remove a key from the ordered index, in the batch that removes its record or replaces it by a tombstone.
    IndexDelete {
        /// The key.
        key: RecordKey,
    },
    /// Remove a key from the ordered index unless its record [needs an entry](crate::io::index::needs_entry).
    /// The store may keep the entry anyway.
    IndexSweep {
        /// The key.
        key: RecordKey,
    },
    /// Remove a register from the ordered index if it [holds this deletion](crate::io::index::holds_deletion).
    /// The store may keep the entry anyway.
    IndexRetire {
        /// The key.
        key: RecordKey,
        /// The digest of a chosen tombstone, or of the register around it.
        deletion: Digest,
    },
    /// Remove all of a bucket's keys from the ordered index.
    IndexDrop {
        /// The bucket.
        bucket: BucketId,
    },
    /// Append an entry to a change log, in the batch of its record.
    LogAppend(LogAppend),
    /// Trim a change log to a size.
    LogTrim {
        /// The bucket.
        bucket: BucketId,
        /// The size in bytes; 0 removes the log.
        bytes_max: u64,
    },
    /// Store an entry of a journal.
    JournalPut {
        /// The bucket.
        bucket: BucketId,
        /// The partition.
        partition: PartitionId,
        /// It replaces any entry with the same number.
        position: Position,
        /// The entry.
        entry: Entry,
    },
    /// Delete entries of a journal.
    JournalTrim {
        /// The bucket.
        bucket: BucketId,
        /// The partition.
        partition: PartitionId,
        /// Their numbers.
        numbers: Range<u64>,
    },
}

impl Write {
    /// Returns a write that merges `record` into the key's state.
    #[must_use]
    pub fn merge(key: RecordKey, record: Record) -> Self {
        let newest = false;
        Self::Merge {
            key,
            record,
            newest,
        }
    }
}

/// A contiguous token range of a bucket in which a node has records that it does not own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Leftover {
    /// Bucket; it may be deleted.
    pub bucket: BucketId,
    /// First token.
    pub first: Token,
    /// Last token, inclusive.
    pub last: Token,
}

/// Number of hint slots. It is a multiple of every possible shard count, so that a node can restart
/// with a different one.
pub const HINT_SLOTS: u8 = 64;

/// A hint's storage key, ordered by target, slot and arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HintKey {
    /// The replica that missed the write.
    pub target: NodeId,
    /// `partition % HINT_SLOTS`.
    pub slot: u8,
    /// Rises with each hint of a shard, also across restarts (an HLC timestamp).
    pub seq: u64,
}

/// A write that its target missed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hint {
    /// The key.
    pub key: RecordKey,
    /// The record.
    pub record: Record,
    /// Whether it counted towards a sloppy write quorum. If so, no limit may drop it.
    pub counted: bool,
}

impl Hint {
    /// Returns its size for the byte limit on hints.
    #[must_use]
    pub fn weight(&self) -> u64 {
        (self.key.key.len() + self.record.len() + 64) as u64
    }
}

/// Totals of the pending hints for one target and slot, counted when the store opens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HintTotal {
    /// Target.
    pub target: NodeId,
    /// Slot.
    pub slot: u8,
    /// Number of hints.
    pub count: u64,
    /// How many of them counted towards a write quorum.
    pub counted: u64,
    /// Sum of their [`Hint::weight`]s.
    pub bytes: u64,
    /// Highest sequence number.
    pub last_seq: u64,
    /// The time of the oldest write, in microseconds.
    pub oldest: u64,
}

/// Counts hints by target and slot.
#[derive(Debug, Default)]
pub struct HintCounter(BTreeMap<(NodeId, u8), HintTotal>);

impl HintCounter {
    /// Counts a hint with its [`Hint::weight`] and the time of its write.
    pub fn add(&mut self, at: HintKey, counted: bool, weight: u64, written: Hlc) {
        let (target, slot) = (at.target, at.slot);
        let total = self.0.entry((target, slot)).or_insert(HintTotal {
            target,
            slot,
            count: 0,
            counted: 0,
            bytes: 0,
            last_seq: 0,
            oldest: u64::MAX,
        });
        total.count += 1;
        total.counted += u64::from(counted);
        total.bytes += weight;
        total.last_seq = total.last_seq.max(at.seq);
        total.oldest = total.oldest.min(written.micros());
    }

    /// Returns the totals, ordered by target and slot.
    #[must_use]
    pub fn totals(self) -> Vec<HintTotal> {
        self.0.into_values().collect()
    }

    /// The totals of hints that are all in memory.
    #[must_use]
    pub fn count(hints: &BTreeMap<HintKey, Hint>) -> Vec<HintTotal> {
        let mut counter = Self::default();
        for (&at, hint) in hints {
            counter.add(at, hint.counted, hint.weight(), hint.record.version().hlc);
        }
        counter.totals()
    }
}

/// A piece of node state; each has its own key on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum StateKey {
    /// This node's identity and name, written once when the data directory is created.
    Identity,
    /// Durable clock bound of one of this node's shards (its index), or of its cluster machine (255).
    HlcBound(u8),
    /// An upper bound on all versions stored by the shard with this index.
    NewestBound(u8),
    /// The clock bound that this node remembers of a peer.
    PeerBound(NodeId),
    /// This node's Paxos acceptor state for that config version.
    Acceptor(ConfigVersion),
    /// The decided config of that version.
    Decided(ConfigVersion),
    /// The config version that this node has applied.
    Applied,
    /// A pending change feed entry, numbered in arrival order. See [`crate::io::changes`].
    Change(Lane, u64),
    /// A bucket partition's Merkle tree, saved at graceful shutdown. It is deleted at startup, so a
    /// crash leaves no stale tree.
    Tree(BucketId, PartitionId),
    /// Floor, close and promise of a bucket's partition, see [`crate::shard::gc::Mark`]. Under bucket 0, the close
    /// applies to the ballots of all `linearizable` buckets.
    Floor(BucketId, PartitionId),
    /// The progress of index builds and sweeps, see [`crate::io::index_state::IndexState`].
    Index,
    /// A register with this token may hold an intent or a commit record. The value is empty.
    Unsettled(BucketId, Token),
    /// The estimated size and garbage of a bucket's partition, and the position of its collection scan.
    Estimate(BucketId, PartitionId),
    /// The position of an unfinished index sweep.
    IndexSweep,
    /// The cursors and the audit of a bucket's partition, see [`crate::io::journal::Progress`].
    Progress(BucketId, PartitionId),
    /// The progress of a long audit of the pages of a bucket's collections.
    PageAudit(BucketId),
    /// The records that this node has lost to damaged files and must refill, as [`torc_ring::spans::Spans`].
    Holes,
}

/// A storage query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    /// The state of a key.
    Record(RecordKey),
    /// Keys and record metadata of a bucket within a token range, in (token, key) order.
    List {
        /// Bucket.
        bucket: BucketId,
        /// First token.
        first: Token,
        /// Last token, inclusive.
        last: Token,
        /// Only keys after this (token, key).
        after: Option<(Token, Bytes)>,
        /// Only keys with this prefix.
        prefix: Bytes,
        /// Maximum number of entries. The store may stop earlier, for example after skipping many
        /// keys without `prefix`, and reports where it stopped.
        limit: usize,
    },
    /// Keys and digests of a bucket within a range of tokens, in order of (token, key), read from disk with
    /// all checksums checked.
    Digests {
        /// Bucket.
        bucket: BucketId,
        /// First token.
        first: Token,
        /// Last token, inclusive.
        last: Token,
        /// Only keys after this (token, key).
        after: Option<(Token, Bytes)>,
        /// Maximum number of entries. The store may stop earlier, and reports where it stopped.
        limit: usize,
    },
    /// Records of a bucket within a range of tokens, in order of (token, key).
    Page {
        /// Bucket.
        bucket: BucketId,
        /// First token.
        first: Token,
        /// Last token, inclusive.
        last: Token,
        /// Only keys after this (token, key).
        after: Option<(Token, Bytes)>,
        /// Byte limit for records; the last one may exceed it.
        bytes: usize,
    },
    /// The records of these keys. Missing keys are omitted.
    Keys {
        /// All of one bucket. The records come in the same order.
        keys: Vec<RecordKey>,
        /// Byte limit for records; the last one may exceed it.
        bytes: usize,
    },
    /// Hints of one target and slot from a sequence number on (exclusive), in order.
    Hints {
        /// Target.
        target: NodeId,
        /// Slot.
        slot: u8,
        /// Only those after this; 0 for all.
        after: u64,
        /// At most this many.
        limit: usize,
    },
    /// The first records of a key range, through the ordered index.
    Scan(Box<ScanRequest>),
    /// The first index entries from a bucket and key on, all of one bucket: that one or a later one.
    IndexKeys {
        /// The first bucket.
        bucket: BucketId,
        /// The first key in that bucket.
        start: Bytes,
        /// The maximum number of entries.
        limit: usize,
    },
    /// A piece of node state.
    State(StateKey),
    /// The next entries of a change log. A log that does not exist is empty.
    Log(Box<LogRequest>),
    /// An operation on the pinned state of a snapshot.
    Pinned(SnapshotId, Box<PinQuery>),
    /// A [page](crate::io::journal::page) of a journal.
    Journal {
        /// The bucket.
        bucket: BucketId,
        /// The partition.
        partition: PartitionId,
        /// The lowest number.
        first: u64,
    },
}

impl Query {
    /// Returns whether it reads the record of one key.
    #[must_use]
    pub fn is_for_one_record(&self) -> bool {
        match self {
            Self::Pinned(_, query) => matches!(**query, PinQuery::Read(PinRead::Record(..))),
            _ => matches!(self, Self::Record(_)),
        }
    }
}

/// The result of a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// Result of [`Query::Record`].
    Record(Option<Record>),
    /// Result of [`Query::Page`] and [`Query::Keys`].
    Records {
        /// In order.
        entries: Vec<(RecordKey, Record)>,
        /// Where the store stopped; `None` at the end of the range, or after the last key.
        reached: Option<(Token, Bytes)>,
    },
    /// Result of [`Query::List`].
    List {
        /// In order.
        entries: Vec<(RecordKey, Outline)>,
        /// Where the store stopped; `None` at the end of the range.
        reached: Option<(Token, Bytes)>,
    },
    /// Result of [`Query::Digests`].
    Digests {
        /// In order.
        entries: Vec<DigestEntry>,
        /// Where the store stopped; `None` at the end of the range.
        reached: Option<(Token, Bytes)>,
        /// Bytes of keys and records examined.
        bytes: u64,
    },
    /// Result of [`Query::Hints`]; `None` for a corrupt hint.
    Hints(Vec<(HintKey, Option<Hint>)>),
    /// Result of [`Query::Scan`].
    Scan {
        /// The response for the coordinator.
        page: ScanPage,
        /// Index entries that are not needed: their record is missing or deleted.
        orphans: Vec<RecordKey>,
    },
    /// Result of [`Query::IndexKeys`]; empty at the end of the index.
    IndexKeys(Vec<RecordKey>),
    /// Result of [`Query::State`].
    State(Option<Bytes>),
    /// Result of [`Query::Log`].
    Log(LogPage),
    /// Result of [`Query::Pinned`].
    Pinned(Box<Pinned>),
    /// Result of [`Query::Journal`], in order.
    Journal(Vec<(Position, Entry)>),
}

impl Found {
    /// Returns the bytes that a query for records, digests or journal entries has read.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let of_record = |(key, record): &(RecordKey, Record)| key.key.len() + record.len();
        match self {
            Self::Digests { bytes, .. } => *bytes,
            Self::Records { entries, .. } => entries.iter().map(of_record).sum::<usize>() as u64,
            Self::Journal(entries) => entries.iter().map(|it| it.1.weight() as u64).sum(),
            _ => 0,
        }
    }

    /// Returns the record of a query for one key.
    #[must_use]
    pub fn record(&self) -> Option<&Record> {
        match self {
            Self::Record(record) => record.as_ref(),
            Self::Pinned(pinned) => match &**pinned {
                Pinned::Record(record, _) => record.as_ref(),
                _ => None,
            },
            _ => None,
        }
    }

    /// Like [`Self::record`], but mutable.
    pub fn record_mut(&mut self) -> Option<&mut Record> {
        match self {
            Self::Record(record) => record.as_mut(),
            Self::Pinned(pinned) => match &mut **pinned {
                Pinned::Record(record, _) => record.as_mut(),
                _ => None,
            },
            _ => None,
        }
    }

    /// Builds the result of [`Query::Digests`] from the records examined.
    #[must_use]
    pub fn digests(found: Vec<(RecordKey, Record)>, reached: Option<(Token, Bytes)>) -> Self {
        let bytes = found
            .iter()
            .map(|(key, record)| key.key.len() + record.len());
        Self::Digests {
            bytes: bytes.sum::<usize>() as u64,
            entries: found
                .into_iter()
                .map(|(key, record)| DigestEntry {
                    token: key.token,
                    key: key.key,
                    len: record.len(),
                    digest: record.digest(),
                    dead_at: record.dead_at(),
                    last_expiry: crate::conflict::last_expiry(record.as_bytes()),
                    expiry_times: record.expiry_times(),
                })
                .collect(),
            reached,
        }
    }
}

/// Reads a page of a bucket from an in-memory map, within an inclusive token range and after
/// `after`. Stops at `limit` records or `bytes` bytes, and then also returns the position. For
/// simulated disks.
#[must_use]
#[allow(clippy::type_complexity)]
pub fn page(
    records: &BTreeMap<RecordKey, Record>,
    (bucket, first, last): (BucketId, Token, Token),
    after: Option<&(Token, Bytes)>,
    limit: usize,
    bytes: usize,
) -> (Vec<(RecordKey, Record)>, Option<(Token, Bytes)>) {
    let (token, key) = after.cloned().unwrap_or((first, Bytes::new()));
    let token = token.max(first);
    let start = RecordKey { bucket, token, key };
    let (mut found, mut sum) = (Vec::new(), 0);
    for (key, record) in records.range(start..) {
        if key.bucket != bucket || key.token > last {
            break;
        }
        if after.is_some_and(|(token, after)| (key.token, &key.key) <= (*token, after)) {
            continue;
        }
        sum += record.len();
        found.push((key.clone(), record.clone()));
        if found.len() >= limit || sum >= bytes {
            return (found, Some((key.token, key.key.clone())));
        }
    }
    (found, None)
}

/// A key in a page of digests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DigestEntry {
    /// Token.
    pub token: Token,
    /// Key.
    pub key: Bytes,
    /// The length of its record.
    pub len: usize,
    /// Version and hash of its state.
    pub digest: Digest,
    /// The lowest floor at which it can be collected ([`Record::dead_at`]); `None` for never.
    pub dead_at: Option<Hlc>,
    /// The physical time at which its last value expires.
    pub last_expiry: Option<u64>,
    /// When it needs attention because of expiry.
    pub expiry_times: ExpiryTimes,
}

/// The reason why a storage operation failed. The store logs the details.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum StoreError {
    /// The disk is full: writes are refused, but reads are served.
    #[error("disk is full: writes are refused until space is freed")]
    Full,
    /// A checksum does not match.
    #[error("stored data is corrupt")]
    Corrupt,
    /// Anything else.
    #[error("storage failed")]
    Failed,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{key_at, tombstone};

    #[test]
    fn hints_are_counted_by_target_and_slot() {
        let hint = |counted| Hint {
            key: key_at(1),
            record: tombstone(1),
            counted,
        };
        let weight = 3 + tombstone(1).len() as u64 + 64;
        assert_eq!(hint(true).weight(), weight);
        let at = |slot, seq| HintKey {
            target: NodeId(1),
            slot,
            seq,
        };
        let hints = BTreeMap::from([
            (at(1, 5), hint(true)),
            (at(1, 7), hint(false)),
            (at(1, 8), hint(true)),
            (at(2, 6), hint(false)),
        ]);
        let total = |slot, count, counted, last_seq| HintTotal {
            target: NodeId(1),
            slot,
            count,
            counted,
            bytes: count * weight,
            last_seq,
            oldest: 0,
        };
        let totals = [total(1, 3, 2, 8), total(2, 1, 0, 6)];
        assert_eq!(HintCounter::count(&hints), totals);
    }

    #[test]
    fn page_ends_at_last_token_or_limit() {
        let records: BTreeMap<_, _> = (1..=5).map(|token| (key_at(token), tombstone(1))).collect();
        let tokens = |first, last, after: Option<u64>, limit, bytes| {
            let range = (BucketId(1), Token(first), Token(last));
            let after = after.map(|token| (Token(token), Bytes::from_static(b"key")));
            let (found, reached) = page(&records, range, after.as_ref(), limit, bytes);
            let tokens: Vec<_> = found.iter().map(|(key, _)| key.token.0).collect();
            (tokens, reached.map(|(token, _)| token.0))
        };
        assert_eq!(tokens(2, 4, None, 9, 9_999), (vec![2, 3, 4], None));
        assert_eq!(tokens(1, 5, Some(2), 2, 9_999), (vec![3, 4], Some(4)));
        let two = tombstone(1).len() + 1;
        assert_eq!(tokens(1, 5, None, 9, two), (vec![1, 2], Some(2)));
    }
}
