//! Peer messages. Requests and replies are separate enums, so confusing them is a compile error.
//!
//! Every message carries the sender's clock. Everything about keys carries the ring version at which it
//! was sent, and the receiver refuses another one (protocol, section 4).

use bytes::Bytes;
use torc_ring::{BucketId, ConfigVersion, NodeId, PartitionId, RingVersion, Token};

use crate::codec::{BorrowDecode, Decode, Encode};
use crate::types::excerpt::{Excerpt, ValuePart};
use crate::types::hlc::Hlc;
use crate::types::key_range::KeyRange;
use crate::types::record::Record;
use crate::types::siblings::{Dot, SiblingLimit};
use crate::types::version::{Digest, Version};
use crate::wire::Blob;
use crate::wire::change_log::{LogPage, LogRequest};
use crate::wire::cluster::ClusterMessage;
use crate::wire::delegation::{Delegation, HomeRequest};
use crate::wire::floor::FloorMessage;
use crate::wire::register::{AcceptorRequest, Lease, ProposerRequest, RegisterReply};
use crate::wire::scan::{PackedPage, ScanPage, ScanRequest, ShareRequest};
use crate::wire::snapshot::{SnapshotReply, SnapshotRequest};
use crate::wire::sync::SyncMessage;

/// Identifies a request and its reply, uniquely per sender and across restarts: the shard's index
/// in the top [`OpId::SHARD_BITS`] bits, then a counter with a random start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct OpId(pub u64);

impl OpId {
    /// Bits that hold the shard.
    pub const SHARD_BITS: u32 = 6;

    /// The id with that shard and number.
    #[must_use]
    pub fn new(shard: u8, number: u64) -> Self {
        Self(
            (u64::from(shard) << (64 - Self::SHARD_BITS))
                | (number & (u64::MAX >> Self::SHARD_BITS)),
        )
    }

    /// The sender's shard, to which replies go.
    #[must_use]
    pub fn shard(self) -> u8 {
        (self.0 >> (64 - Self::SHARD_BITS)) as u8
    }
}

/// The full key of a record on a replica.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RecordKey {
    /// Bucket; by id, so that a recreated bucket never sees old records.
    pub bucket: BucketId,
    /// Token of bucket and key.
    pub token: Token,
    /// 1..=1024 bytes.
    pub key: Bytes,
}

impl RecordKey {
    /// Returns a copy in its own allocation. A key from the wire keeps its whole frame alive.
    #[must_use]
    pub fn detached(&self) -> Self {
        let key = Bytes::copy_from_slice(&self.key);
        Self { key, ..*self }
    }
}

/// Maximum length of a request's id in logs, in bytes.
pub const TRACE_LEN_MAX: usize = 128;

/// A message between two nodes.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub struct PeerMessage {
    /// The sender's clock.
    pub hlc: Hlc,
    /// The payload.
    pub body: PeerBody,
}

/// The payload of a [`PeerMessage`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub enum PeerBody {
    /// A coordinator's request to a replica.
    Request(Request),
    /// A replica's reply.
    Reply(Reply),
    /// Between the cluster machines: config, agreement, joins, clocks. No ring version is checked.
    Cluster(ClusterMessage),
    /// Anti-entropy or transfer between two replicas of a partition.
    Sync(SyncMessage),
    /// Between the members that raise the floor of a partition.
    Floor(FloorMessage),
    /// A request that crosses to another region once for several replicas. Needs [`torc_ring::Feature::Regions`].
    Relay(Box<Relay>),
}

impl PeerBody {
    /// Returns the request that this carries, directly or through a relay.
    #[must_use]
    pub fn request(&self) -> Option<&Request> {
        match self {
            Self::Request(request) => Some(request),
            Self::Relay(relay) => Some(&relay.request),
            Self::Reply(_) | Self::Cluster(_) | Self::Sync(_) | Self::Floor(_) => None,
        }
    }
}

/// A write or register accept on its way through a relay. Each replica replies to the coordinator directly.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub struct Relay {
    /// The part of the way.
    pub route: Route,
    /// The coordinator's request.
    pub request: Request,
}

/// The two hops of a [`Relay`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub enum Route {
    /// From the coordinator: serve the request, and pass it on to these replicas.
    Onward(#[bincode(with_serde)] Vec<NodeId>),
    /// From the relay: serve the request for this coordinator.
    From(#[bincode(with_serde)] NodeId),
}

/// A coordinator's request to a replica.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub struct Request {
    /// Identifies the request; the reply echoes it.
    pub op: OpId,
    /// Ring version of the sender when it was sent.
    #[bincode(with_serde)]
    pub ring: RingVersion,
    /// Microseconds until the request's deadline.
    pub remaining_us: u32,
    /// The request's id in logs; at most [`TRACE_LEN_MAX`] bytes.
    pub trace: Blob,
    /// The operation.
    pub kind: RequestKind,
}

/// The reason why a record is sent. It selects the replica's admission checks and metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub enum WritePurpose {
    /// A client's write. The only kind whose version must lie within the clock drift.
    Client,
    /// A hint that is delivered.
    Hint,
    /// A read's write-back.
    Repair,
}

/// The operation that a coordinator requests.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub enum RequestKind {
    /// Merge this record into the key's state and make it durable.
    Write {
        /// The key.
        key: RecordKey,
        /// The record.
        record: Record,
        /// The reason for the write.
        purpose: WritePurpose,
        /// Fsync before the ack, regardless of the node's durability setting.
        fsync: bool,
        /// For a read's write-back: the highest floor that the read has seen. For a new sibling set: its
        /// minter's floor. 0 for everything else.
        floor: Hlc,
    },
    /// Store this write as a fallback replica for the dead `target` (sloppy quorum).
    StandIn {
        /// The replica that missed it.
        #[bincode(with_serde)]
        target: NodeId,
        /// The key.
        key: RecordKey,
        /// The record.
        record: Record,
    },
    /// The state of a key.
    Read {
        /// The key.
        key: RecordKey,
        /// Only its digest.
        digest_only: bool,
    },
    /// Keys of one partition and bucket, in order of (token, key).
    List {
        /// Bucket.
        #[bincode(with_serde)]
        bucket: BucketId,
        /// Partition.
        #[bincode(with_serde)]
        partition: PartitionId,
        /// Only keys after this one.
        after: Option<Cursor>,
        /// Only keys with this prefix.
        prefix: Blob,
        /// At most this many.
        limit: u32,
    },
    /// Reply once, as soon as the key's digest differs from `known`.
    Watch {
        /// The key.
        key: RecordKey,
        /// The digest that the watcher has seen.
        known: Option<Digest>,
    },
    /// A request to an acceptor of a consensus register.
    Acceptor {
        /// The key.
        key: RecordKey,
        /// The request.
        request: AcceptorRequest,
    },
    /// A request to the proposer of a consensus register.
    Proposer {
        /// The key.
        key: RecordKey,
        /// The request.
        request: ProposerRequest,
    },
    /// Apply a client's write to the key's sibling set. The reply is [`ReplyKind::Full`] with the new, durable set.
    Mint {
        /// The key.
        key: RecordKey,
        /// The write.
        write: SiblingWrite,
    },
    /// The first keys of a range in an ordered bucket.
    Scan(Box<ScanRequest>),
    /// Send [`ReplyKind::Changed`] once when a key in the range is written. Goes to every shard of the node.
    WatchRange {
        /// The bucket.
        #[bincode(with_serde)]
        bucket: BucketId,
        /// The range.
        range: Box<KeyRange>,
        /// Identifies the watcher on its node. A request replaces that watcher's previous one.
        watcher: u64,
    },
    /// Send [`ReplyKind::Quiesced`] if this ring version is durably applied and, in a read-only bucket, no earlier
    /// write is in flight and no intent is stored. Goes to every shard of the node, and needs [`torc_ring::Feature::ReadOnly`].
    Quiesce(#[bincode(with_serde)] BucketId),
    /// The next entries of the node's change log.
    ReadLog(Box<LogRequest>),
    /// Send [`ReplyKind::Changed`] once when the change log has such entries. Goes to every shard of the node.
    AwaitLog(Box<LogRequest>),
    /// Extend or end a lease. It has no reply, goes to every shard of the node, and needs
    /// [`torc_ring::Feature::BusyKeys`].
    Renew(Lease),
    /// Take, read or end a snapshot.
    Snapshot(Box<SnapshotRequest>),
    /// A request to the home of busy keys.
    Home(Box<HomeRequest>),
    /// The node's part of a page. Replaces [`Self::Scan`] with [`torc_ring::Feature::LargeClusters`].
    ScanShare(Box<ShareRequest>),
    /// [`Self::Read`] for which a part of the value suffices. Needs [`torc_ring::Feature::PartialReads`].
    ReadPart {
        /// The key.
        key: RecordKey,
        /// The part.
        part: Box<ValuePart>,
    },
}

impl RequestKind {
    /// Returns the key of a request that concerns a single one.
    #[must_use]
    pub fn key(&self) -> Option<&RecordKey> {
        match self {
            Self::Write { key, .. }
            | Self::StandIn { key, .. }
            | Self::Read { key, .. }
            | Self::ReadPart { key, .. }
            | Self::Mint { key, .. }
            | Self::Acceptor { key, .. }
            | Self::Proposer { key, .. }
            | Self::Watch { key, .. } => Some(key),
            Self::List { .. }
            | Self::Scan(_)
            | Self::ScanShare(_)
            | Self::WatchRange { .. }
            | Self::Quiesce(_)
            | Self::ReadLog(_)
            | Self::AwaitLog(_)
            | Self::Renew(_)
            | Self::Home(_)
            | Self::Snapshot(_) => None,
        }
    }
}

impl Request {
    /// Returns the shards that handle this request, of a node's `shards` (a power of two).
    #[must_use]
    pub fn shards(&self, partition_bits: u8, shards: usize) -> std::ops::Range<usize> {
        let number = match (&self.kind, self.kind.key()) {
            (_, Some(key)) => key.token.partition(partition_bits).0,
            (RequestKind::List { partition, .. }, _) => partition.0,
            (RequestKind::Home(request), _) => request.token.partition(partition_bits).0,
            (
                RequestKind::WatchRange { .. }
                | RequestKind::Quiesce(_)
                | RequestKind::AwaitLog(_)
                | RequestKind::Renew(_),
                _,
            ) => return 0..shards,
            (RequestKind::Snapshot(request), _) if request.is_for_all_shards() => return 0..shards,
            _ => self.op.shard().into(),
        };
        let shard = usize::from(number) & (shards - 1);
        shard..shard + 1
    }
}

/// A client's write to a `siblings` bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SiblingWrite {
    /// A value or a tombstone, whose version identifies the write. A copy may have a sibling set of several values.
    pub record: Record,
    /// The client's context.
    pub seen: Vec<Dot>,
    /// Fsync before the reply, whatever the node's durability setting is.
    pub fsync: bool,
    /// How far it may grow the set.
    pub limit: SiblingLimit,
}

/// A position in a bucket's (token, key) order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub struct Cursor {
    /// Token.
    #[bincode(with_serde)]
    pub token: Token,
    /// Key.
    pub key: Blob,
}

/// A replica's reply to a coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub struct Reply {
    /// The id of the request.
    pub op: OpId,
    /// Ring version of the replica when it answered.
    #[bincode(with_serde)]
    pub ring: RingVersion,
    /// The replica's floor for the partition at the time of the read.
    pub floor: Hlc,
    /// The result.
    pub kind: ReplyKind,
}

/// The result in a replica's reply.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub enum ReplyKind {
    /// The write is durable; this version is stored now.
    Written {
        /// Highest version known to be stored.
        stored: Version,
    },
    /// The hint is durable.
    StoodIn,
    /// The key's state.
    Full {
        /// `None` when nothing is stored.
        record: Option<Record>,
    },
    /// The key's digest.
    Digest {
        /// `None` when nothing is stored.
        digest: Option<Digest>,
    },
    /// Keys.
    Listed(Listed),
    /// The watched key or range has changed.
    Changed,
    /// The request was refused.
    Refused(Refusal),
    /// A reply about a consensus register.
    Register(RegisterReply),
    /// Answers [`RequestKind::Scan`].
    Scanned(ScanPage),
    /// Answers [`RequestKind::Scan`] while the node builds the bucket's index.
    Indexing {
        /// The part of the token space that is indexed.
        permille: u16,
    },
    /// One shard's confirmation of [`RequestKind::Quiesce`].
    Quiesced {
        /// The shard's index.
        shard: u8,
        /// The number of shards of its node.
        shards: u8,
    },
    /// Answers [`RequestKind::ReadLog`].
    Log(Box<LogPage>),
    /// Answers [`RequestKind::Snapshot`].
    Snapshot(Box<SnapshotReply>),
    /// Follows [`RequestKind::Home`], in either direction.
    Delegation(Box<Delegation>),
    /// Answers [`RequestKind::ScanShare`].
    ScannedShare(PackedPage),
    /// Answers [`RequestKind::ReadPart`], unless [`Self::Full`] does.
    Excerpt(Box<Excerpt>),
}

/// One page of a replica's keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub struct Listed {
    /// In order of (token, key); tombstones and expired values included.
    pub entries: Vec<ListEntry>,
    /// Where the replica stopped; `None` at the end of the partition.
    pub reached: Option<Cursor>,
}

/// A key in a [`Listed`] page.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub struct ListEntry {
    /// The token and key.
    pub at: Cursor,
    /// Its state's digest.
    pub digest: Digest,
    /// Whether the state is a value (or siblings), not a tombstone.
    pub live: bool,
    /// Expiry in microseconds since 1970, 0 for never.
    pub expiry: u64,
    /// Length of the value in bytes.
    pub value_len: u64,
}

/// The reason why a replica refuses a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub enum Refusal {
    /// The two nodes are at different ring versions; this is the replica's config version.
    RingVersion {
        /// Config version that the replica has applied.
        #[bincode(with_serde)]
        config: ConfigVersion,
    },
    /// It does not own the partition.
    NotOwner,
    /// The deadline expired before the work began.
    Expired,
    /// Its disk is full: it serves reads and refuses writes.
    DiskFull,
    /// It is overloaded.
    Overloaded,
    /// The version lies further from its clock than the allowed drift.
    ClockDrift,
    /// A storage operation failed; its log has the details.
    Storage,
    /// The version is at or below this replica's close, so it is accepted only from other replicas.
    Closed,
    /// It is a new replica of the partition and has not yet learned the others' closes.
    Inheriting,
    /// The write would grow a sibling set beyond its limits.
    TooManySiblings,
}

impl ReplyKind {
    /// Returns the page of a scan, whichever encoding it had.
    pub(crate) fn into_page(self) -> Option<ScanPage> {
        match self {
            Self::Scanned(page) | Self::ScannedShare(PackedPage(page)) => Some(page),
            _ => None,
        }
    }

    /// Returns the record that this reply carries for a read.
    #[must_use]
    pub fn value(&self) -> Option<&Record> {
        match self {
            Self::Full { record }
            | Self::Register(
                RegisterReply::Value(record)
                | RegisterReply::Held(record, _)
                | RegisterReply::Promised(record)
                | RegisterReply::Vote { value: record, .. },
            ) => record.as_ref(),
            Self::Excerpt(it) | Self::Register(RegisterReply::ExcerptVote(_, it)) => {
                Some(&it.record)
            }
            _ => None,
        }
    }

    /// Like [`Self::value`], for a change of its buffer.
    pub fn value_mut(&mut self) -> Option<&mut Record> {
        match self {
            Self::Full { record }
            | Self::Register(
                RegisterReply::Value(record)
                | RegisterReply::Held(record, _)
                | RegisterReply::Promised(record)
                | RegisterReply::Vote { value: record, .. },
            ) => record.as_mut(),
            Self::Excerpt(it) | Self::Register(RegisterReply::ExcerptVote(_, it)) => {
                Some(&mut it.record)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn op_id_encodes_the_sending_shard() {
        for (shard, number) in [(0, 7), (5, 0), (63, u64::MAX)] {
            assert_eq!(OpId::new(shard, number).shard(), shard);
        }
        assert_ne!(OpId::new(5, 1), OpId::new(5, 2));
    }
}
