//! Messages that take and read snapshots (protocol, section 13). They need [`torc_ring::Feature::Snapshots`].

use torc_ring::{BucketId, NodeId, Quorum, RingVersion, Token};

use crate::codec::{BorrowDecode, Decode, Encode};
use crate::types::snapshot_id::SnapshotId;
use crate::wire::Blob;
use crate::wire::message::{Cursor, OpId, RecordKey};
use crate::wire::scan::{ScanRequest, ShareRequest};

/// The top 32 bits of a token. Changes are tracked by slot, and backups index their keys by it.
pub type Slot = u32;

/// Returns the slot of a token.
#[must_use]
pub fn slot_of(token: Token) -> Slot {
    (token.0 >> Slot::BITS) as Slot
}

/// Returns the first and the last token of a slot.
#[must_use]
pub fn tokens_of(slot: Slot) -> (Token, Token) {
    let first = u64::from(slot) << Slot::BITS;
    (Token(first), Token(first | u64::from(Slot::MAX)))
}

/// Defines a snapshot: with the ring, it determines the value of every key.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Descriptor {
    /// The id.
    pub id: SnapshotId,
    /// The ring version of all its nodes.
    #[bincode(with_serde)]
    pub ring: RingVersion,
    /// Its buckets, each with its write quorum at the time.
    #[bincode(with_serde)]
    pub buckets: Vec<(BucketId, Quorum)>,
    /// The nodes that were holding their writes at the same instant, sorted.
    #[bincode(with_serde)]
    pub nodes: Vec<NodeId>,
}

impl Descriptor {
    /// Returns the write quorum of a bucket in the snapshot.
    #[must_use]
    pub fn write_quorum(&self, bucket: BucketId) -> Option<Quorum> {
        let found = self.buckets.iter().find(|(id, _)| *id == bucket);
        found.map(|&(_, w)| w)
    }
}

/// Asks the nodes to remember which slots are written after a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Tracking {
    /// An earlier snapshot with tracking, with which the new one is to be compared.
    pub since: Option<SnapshotId>,
    /// The time within which the next snapshot must follow, in microseconds.
    pub keep_us: u64,
}

/// Asks a node for the first keys of some token ranges.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub struct TokenRequest {
    /// The bucket.
    #[bincode(with_serde)]
    pub bucket: BucketId,
    /// The first and last token of each range, in order.
    #[bincode(with_serde)]
    pub ranges: Vec<(Token, Token)>,
    /// Only keys after this one.
    pub after: Option<Cursor>,
    /// Only keys with this prefix.
    pub prefix: Blob,
    /// The maximum number of keys.
    pub limit: u32,
}

/// A request about snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub enum SnapshotRequest {
    /// Confirm that a hold could begin now.
    Probe,
    /// Queue the writes to these buckets, and pin the store once the earlier ones are committed.
    Hold {
        /// The snapshot.
        id: SnapshotId,
        /// Its buckets.
        #[bincode(with_serde)]
        buckets: Vec<BucketId>,
        /// Whether to track changes.
        tracking: Option<Tracking>,
    },
    /// End the hold, and confirm that it has lasted until now.
    Release {
        /// The snapshot.
        id: SnapshotId,
        /// The tickets of the receiver's shards.
        tickets: Vec<OpId>,
    },
    /// Keep the snapshot for this many microseconds.
    Publish(Descriptor, u64),
    /// Keep the snapshot for this many microseconds from now.
    Renew(SnapshotId, u64),
    /// End the snapshot.
    Delete(SnapshotId),
    /// The slots that were written between the snapshot's predecessor and it.
    Changes {
        /// The snapshot.
        id: SnapshotId,
        /// The bucket.
        #[bincode(with_serde)]
        bucket: BucketId,
        /// The first slot to report.
        first: Slot,
    },
    /// This snapshot with its config, or all snapshots without.
    Describe(Option<SnapshotId>),
    /// A stored record. The reply is `Full` with the floor, or `Digest` of the whole record.
    Read {
        /// The snapshot.
        id: SnapshotId,
        /// The key.
        key: RecordKey,
        /// Only its digest.
        digest_only: bool,
    },
    /// Keys in byte order. The reply is `Scanned`.
    Scan(SnapshotId, ScanRequest),
    /// Keys in token order. The reply is `Scanned`, and its position is the last token and key examined.
    List(SnapshotId, TokenRequest),
    /// The node's part of a page in byte order. The reply is `ScannedShare`.
    ScanShare(SnapshotId, ShareRequest),
}

impl SnapshotRequest {
    /// Returns whether it must have the receiver's ring version.
    #[must_use]
    pub fn needs_ring(&self) -> bool {
        matches!(self, Self::Probe | Self::Hold { .. })
    }

    /// Returns whether every shard of the receiver handles it, and responds with [`SnapshotReply::Shard`].
    #[must_use]
    pub fn is_for_all_shards(&self) -> bool {
        !matches!(
            self,
            Self::Describe(_)
                | Self::Read { .. }
                | Self::Scan(..)
                | Self::ScanShare(..)
                | Self::List(..)
        )
    }
}

/// A node's knowledge of a snapshot that it holds.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub struct Description {
    /// The snapshot.
    pub descriptor: Descriptor,
    /// Its remaining lifetime in microseconds.
    pub remaining_us: u64,
    /// The config under which it was taken, from [`crate::wire::encode_config`].
    pub config: Option<Blob>,
}

/// The response of one shard.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ShardAck {
    /// The request has taken effect.
    Done,
    /// The shard is holding. The ticket identifies this hold.
    Held(OpId),
    /// The slots in order, and whether more follow.
    Changed(Vec<Slot>, bool),
    /// The request was refused.
    Refused(SnapshotError),
}

/// A reply about snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub enum SnapshotReply {
    /// Answers a request to all shards.
    Shard {
        /// The shard's index.
        shard: u8,
        /// The number of shards of its node.
        shards: u8,
        /// Its response.
        ack: ShardAck,
    },
    /// Answers [`SnapshotRequest::Describe`].
    Described(Vec<Description>),
    /// The node does not hold the snapshot that a read names.
    Gone,
    /// The bucket had no complete index when the snapshot was taken.
    NotIndexed,
}

/// The reason why a snapshot cannot be taken or read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error, Encode, Decode)]
pub enum SnapshotError {
    /// It has expired or was deleted, or the nodes that a read needs have lost it.
    #[error("the snapshot has expired, was deleted or is lost")]
    Gone,
    /// The bucket is not one of the snapshot's.
    #[error("the snapshot does not hold this bucket")]
    NotIncluded,
    /// The nodes hold the maximum number of snapshots.
    #[error("the nodes hold the maximum number of snapshots")]
    TooMany,
    /// Too many disks are nearly full.
    #[error("too little disk space is free for a snapshot")]
    NoSpace,
    /// The changes since the earlier snapshot are not known, so all keys must be compared.
    #[error("the changes since the earlier snapshot are not known")]
    Untracked,
}
