//! Anti-entropy and transfer messages between the replicas of a partition.
//!
//! The initiator of a session sends requests. The responder keeps no state between them, so a
//! session needs no recovery and is cheap to restart. Every request belongs to one ring version. A
//! node refuses it at any other version, and until it has drained and durably applied that version,
//! because writes that it accepted earlier may still be uncommitted. A message holds at most
//! [`SYNC_BYTES_MAX`] plus one record.

use torc_ring::{BucketId, PartitionId, RingVersion, Token};

use crate::codec::{BorrowDecode, Decode, Encode};
use crate::types::hlc::Hlc;
use crate::types::partition_set::PartitionSet;
use crate::types::record::Record;
use crate::types::version::Digest;
use crate::wire::journal::{Head, Page, PageRequest, Position, RangeSum};
use crate::wire::message::{Cursor, OpId};

/// Byte limit for the records or digests in one message; the last record may exceed it.
pub const SYNC_BYTES_MAX: usize = 256 << 10;
/// Maximum number of tree nodes in one request for sums.
pub const SUMS_MAX: usize = 8_192;
/// Maximum number of keys in one pull request.
pub const KEYS_MAX: usize = 1_024;
/// Maximum number of keys in one page of digests.
pub const DIGESTS_MAX: usize = 2_000;
/// The budget cost of a digest, in bytes: roughly its size on the wire.
pub(crate) const DIGEST_BYTES: u64 = 64;

const _: () = assert!(SUMS_MAX * 16 <= SYNC_BYTES_MAX);

/// A request or response about a partition.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub struct SyncMessage {
    /// The session id, chosen by the initiator.
    pub session: OpId,
    /// Increases with each request of a session; the response echoes it.
    pub number: u32,
    /// Ring version of the sender when it was sent.
    #[bincode(with_serde)]
    pub ring: RingVersion,
    /// The partition: decides which shard takes the message, on both sides.
    #[bincode(with_serde)]
    pub partition: PartitionId,
    /// The sender's floor at the time of the read if the message concerns one bucket; 0 otherwise.
    pub floor: Hlc,
    /// The payload.
    pub body: SyncBody,
}

/// The payload of a [`SyncMessage`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub enum SyncBody {
    /// A request.
    Ask {
        /// Microseconds until the request's deadline.
        remaining_us: u32,
        /// The request.
        ask: SyncAsk,
    },
    /// A response.
    Answer(SyncAnswer),
}

/// A request to another replica of a partition.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub enum SyncAsk {
    /// The roots of these buckets' trees.
    Roots {
        /// At most [`torc_ring::config::BUCKETS_MAX`].
        #[bincode(with_serde)]
        buckets: Vec<BucketId>,
    },
    /// The sums of some nodes of a tree.
    Sums {
        /// Bucket.
        #[bincode(with_serde)]
        bucket: BucketId,
        /// Levels below the root.
        depth: u8,
        /// Node indexes within that level, at most [`SUMS_MAX`].
        nodes: Vec<u16>,
    },
    /// Keys and digests within a range, in order.
    Digests {
        /// Bucket.
        #[bincode(with_serde)]
        bucket: BucketId,
        /// First and last token, inclusive.
        #[bincode(with_serde)]
        range: (Token, Token),
        /// Only keys after this one.
        after: Option<Cursor>,
    },
    /// The records of these keys.
    Pull {
        /// Bucket.
        #[bincode(with_serde)]
        bucket: BucketId,
        /// In order, at most [`KEYS_MAX`].
        keys: Vec<Cursor>,
    },
    /// Merge these records, and respond once they are fsynced.
    Push {
        /// Bucket.
        #[bincode(with_serde)]
        bucket: BucketId,
        /// In any order.
        entries: Vec<SyncEntry>,
    },
    /// Records in order, for a node that has none.
    Page {
        /// Bucket.
        #[bincode(with_serde)]
        bucket: BucketId,
        /// Only keys after this one.
        after: Option<Cursor>,
    },
    /// The initiator has compared all data, and both replicas are now equal.
    Verified {
        /// Microseconds since the time at which they were known to be equal.
        age_us: u64,
    },
    /// The given node's replica of the partition may lack writes: compare it soon.
    Doubt {
        /// The node.
        #[bincode(with_serde)]
        node: torc_ring::NodeId,
    },
    /// Merge from all other replicas of the partition. The response comes only once that is complete, so the sender
    /// repeats the request.
    CatchUp {
        /// The sessions must begin less than this many microseconds ago.
        age_us: u64,
        /// The sender's config version, whose buckets the sessions must include.
        #[bincode(with_serde)]
        config: torc_ring::ConfigVersion,
    },
    /// The buckets in which the partition may hold a record or a floor. Needs [`torc_ring::Feature::LargeClusters`].
    Inventory {
        /// The sender's config version, whose buckets the response must account for.
        #[bincode(with_serde)]
        config: torc_ring::ConfigVersion,
        /// Also list the occupied partitions of the partition's stripe.
        with_stripe: bool,
    },
    /// [`Self::CatchUp`] for the partition's whole stripe. Needs [`torc_ring::Feature::LargeClusters`].
    CatchUpStripe {
        /// The sessions must begin less than this many microseconds ago.
        age_us: u64,
        /// The sender's config version, whose buckets the sessions must include.
        #[bincode(with_serde)]
        config: torc_ring::ConfigVersion,
    },
    /// The heads of these buckets' journals. This request and the following ones need
    /// [`torc_ring::Feature::LargeNodes`], which ends [`Self::Roots`] and [`Self::Sums`].
    Heads {
        /// At most [`torc_ring::config::BUCKETS_MAX`].
        #[bincode(with_serde)]
        buckets: Vec<BucketId>,
    },
    /// A page of a journal.
    Journal(PageRequest),
    /// The sums of the next small ranges of keys.
    Ranges {
        /// Bucket.
        #[bincode(with_serde)]
        bucket: BucketId,
        /// Only keys after this one.
        after: Cursor,
        /// The request is part of an audit, and so no sign that the sender is behind.
        is_audit: bool,
    },
    /// Like [`Self::Pull`], for keys in which replicas differ at or below their floor.
    Vote {
        /// Bucket.
        #[bincode(with_serde)]
        bucket: BucketId,
        /// In order, at most [`KEYS_MAX`].
        keys: Vec<Cursor>,
    },
}

impl SyncAsk {
    /// Returns the bucket of a request that concerns a single one.
    #[must_use]
    pub fn bucket(&self) -> Option<BucketId> {
        match self {
            Self::Sums { bucket, .. }
            | Self::Digests { bucket, .. }
            | Self::Pull { bucket, .. }
            | Self::Vote { bucket, .. }
            | Self::Push { bucket, .. }
            | Self::Page { bucket, .. }
            | Self::Journal(PageRequest { bucket, .. })
            | Self::Ranges { bucket, .. } => Some(*bucket),
            Self::Roots { .. }
            | Self::Heads { .. }
            | Self::Verified { .. }
            | Self::Doubt { .. }
            | Self::CatchUp { .. }
            | Self::Inventory { .. }
            | Self::CatchUpStripe { .. } => None,
        }
    }
}

/// A response to a [`SyncAsk`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub enum SyncAnswer {
    /// Response to [`SyncAsk::Roots`], in request order.
    Roots(Vec<Root>),
    /// Response to [`SyncAsk::Sums`], in request order.
    Sums {
        /// The tree's current depth. If it is less than the requested depth, there are no sums.
        depth: u8,
        /// The sums.
        sums: Vec<u128>,
    },
    /// Response to [`SyncAsk::Digests`].
    Digests {
        /// In order of (token, key).
        entries: Vec<(Cursor, Digest)>,
        /// Where the responder stopped; `None` at the end of the range.
        reached: Option<Cursor>,
    },
    /// Response to [`SyncAsk::Pull`] and [`SyncAsk::Page`].
    Records {
        /// In (token, key) order. Missing keys are omitted.
        entries: Vec<SyncEntry>,
        /// Where the responder stopped; `None` at the end.
        reached: Option<Cursor>,
    },
    /// Response to [`SyncAsk::Push`]: the records are fsynced.
    Stored,
    /// Response to [`SyncAsk::Verified`] and [`SyncAsk::Doubt`].
    Noted,
    /// The request was refused.
    Refused(SyncRefusal),
    /// Response to [`SyncAsk::CatchUp`] and [`SyncAsk::CatchUpStripe`].
    CaughtUp {
        /// The responder has all that the other replicas held this many microseconds ago.
        age_us: u64,
    },
    /// Response to [`SyncAsk::Inventory`].
    Inventory {
        /// The partition has neither a record nor a floor in any other bucket.
        #[bincode(with_serde)]
        buckets: Vec<BucketId>,
        /// The stripe's other partitions have neither in any bucket. `None` if not requested, or not known yet.
        stripe: Option<PartitionSet>,
    },
    /// Response to [`SyncAsk::Heads`], in request order.
    Heads(Vec<Head>),
    /// Response to [`SyncAsk::Journal`]; `None` if the journal does not continue from the requester's cursor.
    Journal(Option<Page>),
    /// Response to [`SyncAsk::Ranges`], in order. There is at least one.
    Ranges(Vec<RangeSum>),
    /// Response to [`SyncAsk::Journal`] with fingerprints.
    Names {
        /// The entries that have those fingerprints.
        entries: Vec<(Cursor, Digest)>,
        /// The last entry that was examined.
        reached: Position,
    },
    /// Response to [`SyncAsk::Vote`].
    Vote {
        /// In (token, key) order, including the records that the floor hides.
        entries: Vec<SyncEntry>,
        /// Where the responder stopped; `None` at the end.
        reached: Option<Cursor>,
        /// It may lack a value only because the replica from which it copied the partition had lost it.
        is_copy: bool,
    },
}

/// The root of a tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Root {
    /// The sum of all leaves.
    pub sum: u128,
    /// Levels below the root.
    pub depth: u8,
    /// Number of keys.
    pub keys: u64,
    /// The replica's floor.
    pub floor: Hlc,
    /// The replica is complete: it is neither receiving the partition in a ring change nor
    /// rebuilding it.
    pub whole: bool,
}

/// A key and its state.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub struct SyncEntry {
    /// Token and key.
    pub at: Cursor,
    /// The state.
    pub record: Record,
}

impl SyncEntry {
    /// Returns its size in bytes, for [`SYNC_BYTES_MAX`] and for budgets.
    #[must_use]
    pub fn weight(&self) -> usize {
        self.at.key.0.len() + self.record.len() + 32
    }
}

/// The reason why a request is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub enum SyncRefusal {
    /// The ring versions differ; carries the responder's config version.
    RingVersion {
        /// Config version that it has applied.
        #[bincode(with_serde)]
        config: torc_ring::ConfigVersion,
    },
    /// It has this ring version, but writes that it accepted earlier may still be uncommitted.
    NotDrained,
    /// It does not own the partition, or knows no such bucket.
    NotOwner,
    /// It is over its budget. Retry the same request later.
    Busy {
        /// The retry delay, in microseconds.
        after_us: u32,
    },
    /// A storage operation failed, the disk is full, or the request is invalid.
    Failed,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_weight_approximates_wire_size() {
        let entry = SyncEntry {
            at: Cursor {
                token: crate::fixture::key(0).token,
                key: crate::wire::Blob(vec![0; 100].into()),
            },
            record: crate::fixture::tombstone(1),
        };
        let mut sizes = [0, 1].map(|count| {
            let answer = SyncAnswer::Records {
                entries: vec![entry.clone(); count],
                reached: None,
            };
            let encoded = crate::codec::encode_to_vec(answer, crate::wire::config());
            encoded.expect("encodes").len()
        });
        sizes[1] -= sizes[0];
        assert!(
            sizes[1].abs_diff(entry.weight()) <= 16,
            "{sizes:?}, {}",
            entry.weight()
        );
    }
}
