//! A replica's journal of the records that it has stored in one bucket's partition, and what peers ask about it.
//!
//! All of this needs [`torc_ring::Feature::LargeNodes`].

use torc_ring::BucketId;

use crate::codec::{BorrowDecode, Decode, Encode};
use crate::types::hlc::Hlc;
use crate::types::version::Digest;
use crate::wire::message::Cursor;

/// Maximum number of entries in one page of a journal.
pub const ENTRIES_MAX: usize = 1_000;

/// Identifies an entry, and with it all earlier entries of its journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Position {
    /// Rises with each entry. A refused commit leaves its numbers unused.
    pub number: u64,
    /// Random, and new at each start: a disk that was rolled back uses its numbers again.
    pub epoch: u64,
}

impl Position {
    /// The first entry of a journal that began before the first record was stored.
    pub const ORIGIN: Self = Self {
        number: 0,
        epoch: 0,
    };
    /// A position that no journal has.
    pub const NOWHERE: Self = Self {
        number: u64::MAX - 1,
        epoch: 0,
    };
}

/// An entry of a journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Entry {
    /// Gives cursors a position. Every peer has had the records before it.
    Marker,
    /// Records before it have no entries, so a cursor may be at this one, but may not pass it.
    Gap,
    /// A record with this digest was merged into the key.
    Record(Cursor, Digest),
}

impl Entry {
    /// Returns its approximate size on disk, in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        match self {
            Self::Marker | Self::Gap => 32,
            Self::Record(at, _) => 64 + at.key.0.len(),
        }
    }
}

/// The state of a replica's journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Head {
    /// The last committed entry; `None` if the replica has no record.
    pub position: Option<Position>,
    /// The replica's stored cursor into the requester's journal.
    pub cursor: Option<Position>,
    /// The replica's floor.
    pub floor: Hlc,
    /// The replica is complete: it is neither receiving the partition in a ring change nor rebuilding it.
    pub whole: bool,
}

/// A request for the page of a journal that follows a position.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PageRequest {
    /// The bucket.
    #[bincode(with_serde)]
    pub bucket: BucketId,
    /// The requester's cursor.
    pub after: Position,
    /// Asks for the keys and digests with these sorted fingerprints. If empty, asks for all fingerprints.
    pub fingerprints: Vec<u64>,
}

/// A page of a journal, without keys.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Page {
    /// One for each record.
    pub fingerprints: Vec<u64>,
    /// The highest version among the records.
    pub newest: Hlc,
    /// The last entry; the requested position at the end of the journal.
    pub reached: Position,
}

/// The sum of the records' hashes in a small range of keys, which begins after the previous range.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub struct RangeSum {
    /// The last key; `None` at the end of the partition.
    pub last: Option<Cursor>,
    /// The sum.
    pub sum: u128,
}
