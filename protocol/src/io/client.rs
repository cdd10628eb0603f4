//! Client requests to the core, and their responses.

use std::sync::Arc;

use bytes::Bytes;
use torc_ring::{BucketId, NodeId, NotFinalized, PartitionId, Quorum, RingVersion};

use crate::conflict::Summary;
use crate::conflict::register::{Action, Expiry, Outcome, Update};
use crate::io::changes::Change;
use crate::io::program::{Program, ProgramOutput};
use crate::io::snapshot::{SnapshotOp, SnapshotResult};
use crate::io::stream::{ChangePage, ChangesOp};
use crate::io::transaction::{InvalidTransaction, Transaction, TxnOutcome};
use crate::types::excerpt::{Extent, ValuePart};
use crate::types::hlc::Hlc;
use crate::types::key_range::KeyRange;
use crate::types::record::{Parts, Record};
use crate::types::siblings::{Causal, SiblingLimit};
use crate::types::time::Mono;
use crate::types::version::{Digest, Version};
use crate::wire::message::{Cursor, OpId, Refusal};
use crate::wire::snapshot::SnapshotError;

/// Identifies a client request for the front end that submitted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// A client request, parsed and validated by the front end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientRequest {
    /// The time after which the client no longer waits.
    pub deadline: Mono,
    /// How long the coordinator keeps asking for the outcome of an update or a program that has failed in doubt, in
    /// microseconds. It counts from that failure, so that a frozen node still has it when it resumes.
    pub overtime: u64,
    /// The request's id in logs; at most [`crate::wire::message::TRACE_LEN_MAX`] bytes.
    pub trace: Bytes,
    /// Bucket.
    pub bucket: BucketId,
    /// The operation.
    pub op: ClientOp,
}

/// A client operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientOp {
    /// Store a value, or delete (`value` is `None`: a tombstone is written).
    Put {
        /// 1..=1024 bytes.
        key: Bytes,
        /// The value; `None` to delete.
        value: Option<Value>,
        /// Replicas to wait for; the bucket's default otherwise.
        w: Option<Quorum>,
        /// Whether fallback replicas count; the bucket's default otherwise.
        sloppy: Option<bool>,
        /// Fsync on each replica before it acknowledges, regardless of its durability setting.
        fsync: bool,
        /// The version from the client's context, if any. The write is ordered after it.
        context: Option<Version>,
    },
    /// Mint the version of a write that any node can store later with [`ClientOp::Store`]. Answered
    /// by [`ClientReply::Prepared`]. Stores nothing and contacts no other node.
    Prepare {
        /// 1..=1024 bytes.
        key: Bytes,
        /// The value; `None` to delete.
        value: Option<Value>,
        /// The version from the client's context, if any. The write is ordered after it.
        context: Option<Version>,
    },
    /// Store a record from [`ClientOp::Prepare`]. This is idempotent, even after later writes,
    /// because the record includes its version.
    Store {
        /// 1..=1024 bytes.
        key: Bytes,
        /// A value or a tombstone.
        record: Record,
        /// Replicas to wait for; the bucket's default otherwise.
        w: Option<Quorum>,
    },
    /// Read a key.
    Get {
        /// 1..=1024 bytes.
        key: Bytes,
        /// Replicas to wait for; the bucket's default otherwise.
        r: Option<Quorum>,
    },
    /// Like [`Self::Get`], where a part of the value suffices. The reply may be [`ClientReply::FoundPart`].
    GetPart {
        /// 1..=1024 bytes.
        key: Bytes,
        /// Replicas to wait for; the bucket's default otherwise.
        r: Option<Quorum>,
        /// The part.
        part: Box<ValuePart>,
    },
    /// Read a key once its digest differs from `known`, or at the deadline. A large value whose
    /// digest is `known` is returned without its content.
    Watch {
        /// 1..=1024 bytes.
        key: Bytes,
        /// Replicas to wait for in each read.
        r: Option<Quorum>,
        /// The digest that the client has seen.
        known: Option<Digest>,
    },
    /// Report each replica's state of a key, for an operator. Answered by [`ClientReply::Verified`].
    Verify {
        /// 1..=1024 bytes.
        key: Bytes,
    },
    /// List keys of one partition, in order of (token, key).
    List {
        /// Partition.
        partition: PartitionId,
        /// Only keys after this one.
        after: Option<Cursor>,
        /// Only keys with this prefix.
        prefix: Bytes,
        /// At most this many, 1..=10,000.
        limit: usize,
        /// Replicas to wait for; the bucket's default otherwise.
        r: Option<Quorum>,
    },
    /// Update a key of a `linearizable` bucket. A put, delete or expire that takes effect is answered
    /// by [`ClientReply::Stored`], any other outcome by [`ClientReply::Updated`].
    Update {
        /// 1..=1024 bytes.
        key: Bytes,
        /// The update.
        update: Box<Update>,
    },
    /// Run a transaction on a `linearizable` bucket; answered by [`ClientReply::Transacted`]. Any shard serves it.
    Transact(Box<Transaction>),
    /// Replace the values that the client has seen in a `siblings` bucket.
    Replace {
        /// 1..=1024 bytes.
        key: Bytes,
        /// The new value; `None` to delete.
        value: Option<Value>,
        /// Replicas to wait for; the bucket's default otherwise.
        w: Option<Quorum>,
        /// Whether fallback replicas count; the bucket's default otherwise.
        sloppy: Option<bool>,
        /// Fsync on each replica before it counts.
        fsync: bool,
        /// The context of the client's read; empty to add a value.
        seen: Causal,
        /// How far it may grow the set.
        limit: SiblingLimit,
        /// Further values, which become siblings of `value` in the same write. From [`Self::copying`].
        more: Box<[Value]>,
    },
    /// List keys of an ordered bucket in byte order; answered by [`ClientReply::Scanned`]. Any shard serves it.
    Scan(Box<ScanOp>),
    /// Wait for a write in a key range; answered by [`ClientReply::Changed`], at the deadline at the latest.
    WatchRange(Box<RangeWatchOp>),
    /// An operation that runs other operations as its steps. Any shard serves it.
    MultiStep(Box<MultiStepOp>),
    /// Wait until a change of the bucket's `read_only` setting has taken effect on the members. Answered by
    /// [`ClientReply::Quiesced`], at the deadline at the latest. Any shard serves it.
    Quiesce {
        /// The ring version of the config that has the change, or a later one.
        ring: RingVersion,
    },
    /// Read the change stream; answered by [`ClientReply::Changes`]. Any shard serves it.
    Changes(Box<ChangesOp>),
    /// Run a program on a `linearizable` bucket. Answered by [`ClientReply::Executed`], or like a transaction that has
    /// failed. Any shard serves it.
    Execute(Arc<Program>),
    /// Take, read or end a snapshot.
    Snapshot(Box<SnapshotOp>),
}

/// An operation that consists of other client operations, each emitted as [`crate::io::shard::Output::Step`].
///
/// It writes nothing itself, so the shell applies write backpressure and cache invalidation to its steps only.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MultiStepOp {
    /// [`ClientOp::List`] for any conflict mode; answered by [`ClientReply::Listed`]. In `linearizable` and
    /// `siblings` buckets the replicas only name candidates, so each is read, and kept if it has a live value.
    ListLive {
        /// Partition.
        partition: PartitionId,
        /// Only keys after this one.
        after: Option<Cursor>,
        /// Only keys with this prefix.
        prefix: Bytes,
        /// At most this many, 1..=10,000.
        limit: usize,
        /// Replicas to wait for; the bucket's default otherwise.
        r: Option<Quorum>,
    },
    /// Delete a key of a `siblings` bucket without a context: read its set, then replace the values that the
    /// read returned. Answered like [`ClientOp::Replace`].
    DeleteSiblings {
        /// 1..=1024 bytes.
        key: Bytes,
        /// Replicas to wait for, in the read too; the bucket's defaults otherwise.
        w: Option<Quorum>,
        /// Whether fallback replicas count; the bucket's default otherwise.
        sloppy: Option<bool>,
        /// Fsync on each replica before it counts.
        fsync: bool,
    },
    /// Delete the keys of one page of a scan, in any conflict mode; answered by [`ClientReply::Deleted`]. It stops
    /// early, with a position, at a failure or near the deadline. It fails only if no delete was acknowledged,
    /// and the error tells whether any may have taken effect. The caller reserves memory for the page.
    DeleteRange {
        /// The page.
        scan: ScanOp,
        /// Replicas to wait for in each delete; the bucket's default otherwise.
        w: Option<Quorum>,
    },
    /// Turn a replica's change feed entry into the event to publish; answered by [`ClientReply::Resolved`]. A
    /// stored register may never have been chosen, so the event describes the chosen state. For siblings it
    /// describes the merged set, because a delete may have left concurrent values. Other entries stay as they are.
    ResolveChange(Change),
    /// Write a key of an `lww` bucket unless it has a value, with a version that loses to every concurrent write.
    /// Answered like [`ClientOp::Store`], or like an update whose condition has failed.
    PutIfMissing {
        /// 1..=1024 bytes.
        key: Bytes,
        /// The value.
        value: Value,
        /// Replicas to wait for; the bucket's default otherwise.
        w: Option<Quorum>,
    },
}

impl MultiStepOp {
    /// Returns the name in metrics and logs.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::ListLive { .. } => "list_live",
            Self::DeleteSiblings { .. } => "delete_siblings",
            Self::DeleteRange { .. } => "delete_range",
            Self::ResolveChange(_) => "resolve_change",
            Self::PutIfMissing { .. } => "put_if_missing",
        }
    }
}

impl From<MultiStepOp> for ClientOp {
    fn from(op: MultiStepOp) -> Self {
        Self::MultiStep(Box::new(op))
    }
}

/// Identifies a step of a [`MultiStepOp`] for the shard that emitted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StepId {
    pub(crate) op: OpId,
    pub(crate) number: u64,
}

/// The parameters of [`ClientOp::Scan`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ScanOp {
    /// The keys to list.
    pub range: KeyRange,
    /// The maximum number of items.
    pub limit: usize,
    /// The page ends with the item at which the sum of [`ScanItem::weight`] reaches this.
    pub bytes: Option<usize>,
    /// Whether to return values.
    pub values: bool,
    /// Replicas to wait for in each partition; the bucket's default otherwise.
    pub r: Option<Quorum>,
}

/// An item of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScanItem {
    /// A live key, with its value or sibling set if that was requested.
    Key(Bytes, Summary, Option<Record>),
    /// A common prefix with at least one live key.
    Folder(Bytes),
}

impl ScanItem {
    /// Returns the key or the folder.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        let (Self::Key(key, ..) | Self::Folder(key)) = self;
        key
    }

    /// Returns the bytes of the key and its value, whether or not the value is included.
    #[must_use]
    pub fn weight(&self) -> usize {
        match self {
            Self::Key(key, summary, _) => key.len() + summary.value_len as usize,
            Self::Folder(folder) => folder.len(),
        }
    }
}

/// The parameters of [`ClientOp::WatchRange`]. A shard sees only its own writes, so the caller submits
/// one to each shard of its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeWatchOp {
    /// The keys to watch.
    pub range: KeyRange,
    /// Identifies the watcher on this node. An operation ends that watcher's previous one.
    pub watcher: u64,
    /// Whether this shard also registers with the other nodes. True for one shard.
    pub peers: bool,
}

impl ClientOp {
    /// Returns whether the operation writes, or is a promise to write.
    #[must_use]
    pub fn is_write(&self) -> bool {
        match self {
            Self::Put { .. }
            | Self::Prepare { .. }
            | Self::Store { .. }
            | Self::Update { .. }
            | Self::Replace { .. } => true,
            Self::Transact(transaction) => !transaction.is_read_only(),
            Self::Execute(program) => !program.is_read_only(),
            Self::MultiStep(op) => matches!(
                **op,
                MultiStepOp::DeleteSiblings { .. }
                    | MultiStepOp::DeleteRange { .. }
                    | MultiStepOp::PutIfMissing { .. }
            ),
            Self::Get { .. }
            | Self::GetPart { .. }
            | Self::Watch { .. }
            | Self::Verify { .. }
            | Self::List { .. }
            | Self::Scan(_)
            | Self::WatchRange(_)
            | Self::Changes(_)
            | Self::Snapshot(_)
            | Self::Quiesce { .. } => false,
        }
    }

    /// Turns a `Put` into a `Replace` of the values in `seen`. Returns other operations unchanged.
    #[must_use]
    pub fn replacing(self, seen: Causal) -> Self {
        self.into_replace(seen, SiblingLimit::Write, Vec::new())
    }

    /// Like [`Self::replacing`], within [`SiblingLimit::Copy`]. A put of a value also adds `more` as its siblings, so
    /// that the set is stored and replicated once for all of them.
    #[must_use]
    pub fn copying(self, seen: Causal, more: Vec<Value>) -> Self {
        self.into_replace(seen, SiblingLimit::Copy, more)
    }

    fn into_replace(self, seen: Causal, limit: SiblingLimit, more: Vec<Value>) -> Self {
        match self {
            Self::Put {
                key,
                value,
                w,
                sloppy,
                fsync,
                ..
            } => Self::Replace {
                key,
                value,
                w,
                sloppy,
                fsync,
                seen,
                limit,
                more: more.into(),
            },
            other => other,
        }
    }
}

/// A value to be stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The bytes.
    pub bytes: Bytes,
    /// Content type; empty for none.
    pub content_type: Bytes,
    /// Time to live in milliseconds; the bucket's default otherwise.
    pub ttl_ms: Option<u64>,
    /// Absolute expiry in milliseconds since 1970, or 0 for never. Overrides any time to live.
    pub expires_ms: Option<u64>,
}

impl Value {
    /// Returns when a value written at `now_micros` expires, in microseconds since 1970.
    #[must_use]
    pub fn expiry(&self, now_micros: u64, bucket_ttl_ms: Option<u64>) -> Option<u64> {
        if let Some(at) = self.expires_ms {
            return (at != 0).then(|| at.saturating_mul(1_000));
        }
        let ttl = self.ttl_ms.or(bucket_ttl_ms)?;
        Some(now_micros.saturating_add(ttl.saturating_mul(1_000)).max(1))
    }
}

/// Returns the record for a write with this version: a value, or a tombstone for `None`. A value
/// without a TTL gets the bucket's.
#[must_use]
pub fn record_of(version: Version, value: Option<&Value>, bucket_ttl_ms: Option<u64>) -> Record {
    record_with_offset(version, value, bucket_ttl_ms, 0)
}

/// [`record_of`] where versions are `clock_offset` microseconds ahead of physical time, which expiry uses.
#[must_use]
pub fn record_with_offset(
    version: Version,
    value: Option<&Value>,
    bucket_ttl_ms: Option<u64>,
    clock_offset: u64,
) -> Record {
    let Some(value) = value else {
        return Record::tombstone(version);
    };
    let expiry = value.expiry(
        version.hlc.micros().saturating_sub(clock_offset),
        bucket_ttl_ms,
    );
    Record::value(Parts {
        version,
        expiry,
        content_type: &value.content_type,
        value: &value.bytes,
    })
}

impl ClientReply {
    /// Returns the reply to a read. With an `extent`, the record has only that part of its value.
    #[must_use]
    pub fn found(record: Option<Record>, extent: Option<Extent>, now_micros: u64) -> Self {
        match (record, extent) {
            (Some(record), Some(extent)) => Self::FoundPart {
                record,
                extent,
                now_micros,
            },
            (record, _) => Self::Found { record, now_micros },
        }
    }
}

/// Returns the unconditional update that stores a value, or deletes the key where there is none.
#[must_use]
pub fn update_of(value: Option<Value>) -> Update {
    let Some(value) = value else {
        return Update::new(Action::Delete);
    };
    Update {
        expiry: value
            .expires_ms
            .map(Expiry::At)
            .or(value.ttl_ms.map(Expiry::After))
            .unwrap_or(Expiry::Default),
        value: value.bytes,
        content_type: value.content_type,
        ..Update::new(Action::Put)
    }
}

/// The response to a client request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientReply {
    /// The write is durable on the requested number of replicas.
    Stored {
        /// The digest of the written record.
        digest: Digest,
        /// A newer version already existed, so readers do not see this write.
        superseded: bool,
    },
    /// The versioned write, to be stored later.
    Prepared {
        /// A value or a tombstone.
        record: Record,
    },
    /// The key's record, merged from the replicas that were read; `None` if there is none.
    Found {
        /// May be a tombstone or an expired value, which the front end uses only for its context.
        record: Option<Record>,
        /// Microseconds since 1970 by the coordinator's clock, against which expiry is judged.
        now_micros: u64,
    },
    /// Like [`Self::Found`], with only a part of the value.
    FoundPart {
        /// See [`Excerpt::shown`](crate::types::excerpt::Excerpt::shown).
        record: Record,
        /// The place of the part in the value.
        extent: Extent,
        /// As in [`Self::Found`].
        now_micros: u64,
    },
    /// Each replica's state: current replicas in preference order, then those of the target ring.
    Verified {
        /// One entry per replica.
        held: Vec<Held>,
    },
    /// Live keys of one partition.
    Listed {
        /// In order of (token, key).
        keys: Vec<ListedKey>,
        /// The cursor for the next page; `None` at the end of the partition.
        next: Option<Cursor>,
    },
    /// The request failed.
    Failed(ClientError),
    /// The outcome of an increment, or of an update that changed nothing.
    Updated(Outcome),
    /// The outcome of a transaction.
    Transacted(TxnOutcome),
    /// A page of a scan. It may be short, or empty, although more keys follow.
    Scanned {
        /// In scan order.
        items: Vec<ScanItem>,
        /// The position for [`KeyRange::advance`]; `None` at the end of the range.
        next: Option<Bytes>,
    },
    /// A watched range may have changed.
    Changed,
    /// The result of [`MultiStepOp::DeleteRange`].
    Deleted {
        /// The number of acknowledged deletes.
        count: u64,
        /// The position for [`KeyRange::advance`]; `None` at the end of the range.
        next: Option<Bytes>,
    },
    /// The result of [`MultiStepOp::ResolveChange`].
    Resolved(Box<Change>),
    /// The result of [`ClientOp::Quiesce`].
    Quiesced {
        /// The setting, which another operator may have changed meanwhile.
        read_only: bool,
        /// The members whose confirmation is still needed; empty if the setting has taken effect.
        pending: Vec<NodeId>,
    },
    /// A page of the change stream.
    Changes(Box<ChangePage>),
    /// A program has taken effect, with this output.
    Executed(ProgramOutput),
    /// The result of an operation on snapshots.
    Snapshot(Box<SnapshotResult>),
}

/// One replica's state of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Held {
    /// The replica.
    pub node: NodeId,
    /// Its floor for the key's partition; 0 if it has none or reported none.
    pub floor: Hlc,
    /// Its response.
    pub holding: Holding,
}

/// A replica's response to [`ClientOp::Verify`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holding {
    /// The digest of the record, which may be a tombstone. `None` if there is no record, or if the
    /// floor has collected it.
    State(Option<Digest>),
    /// The replica refused.
    Refused(Refusal),
    /// The replica did not respond in time.
    Silent,
}

/// A key in a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedKey {
    /// The key.
    pub key: Bytes,
    /// Digest of its state.
    pub digest: Digest,
    /// Length of the value in bytes.
    pub value_len: u64,
    /// Expiry in microseconds since 1970.
    pub expiry: Option<u64>,
}

impl ListedKey {
    /// Combines a key and its summary.
    #[must_use]
    pub fn new(key: Bytes, summary: Summary) -> Self {
        Self {
            key,
            digest: summary.digest,
            value_len: summary.value_len,
            expiry: summary.expiry,
        }
    }
}

fn quorum_message(received: u8, required: u8) -> String {
    match required {
        0 => "this node did not finish the request before the deadline".to_owned(),
        _ => format!("{received} of {required} replicas responded before the deadline"),
    }
}

/// The reason why a request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum ClientError {
    /// Too few replicas answered before the deadline.
    #[error("{}", quorum_message(*received, *required))]
    Quorum {
        /// Replicas required.
        required: u8,
        /// Replicas that answered.
        received: u8,
        /// A write may still take effect.
        maybe_applied: bool,
    },
    /// Too few replicas are alive for a quorum; nothing was sent.
    #[error("replicas alive: {alive}; required: {required}")]
    Unavailable {
        /// Replicas required.
        required: u8,
        /// Replicas believed to be alive.
        alive: u8,
    },
    /// `r` or `w` is above the bucket's n.
    #[error("the requested quorum of {given} exceeds the bucket's replica count, n = {n}")]
    QuorumTooLarge {
        /// The requested quorum.
        given: u8,
        /// Replicas of the bucket.
        n: u8,
    },
    /// The bucket's conflict mode does not support the operation.
    #[error("the bucket's conflict mode does not support this operation")]
    Mode,
    /// No such bucket (any more).
    #[error("no such bucket")]
    NoBucket,
    /// Full disks prevent a quorum.
    #[error("disk full: {received} of {required} replicas could store the write")]
    DiskFull {
        /// Replicas required.
        required: u8,
        /// Replicas that stored it.
        received: u8,
        /// The write may still take effect.
        maybe_applied: bool,
    },
    /// This node's clock is outside the allowed drift: it mints no versions.
    #[error("this node's clock exceeds the allowed drift")]
    ClockDrift,
    /// The context is too far in the future to come from a node with a correct clock.
    #[error("the context's timestamp is further ahead than the allowed clock drift")]
    ContextFromFuture,
    /// The node is overloaded or not ready; nothing was sent. Retry, possibly on another node.
    #[error("the node is overloaded and refused the request")]
    Overloaded,
    /// The node has no config yet, or has not passed its start check.
    #[error("the node is not ready yet")]
    NotReady,
    /// [`Self::Quorum`] with the reasons of the replicas that refused.
    #[error("{received} of {required} replicas succeeded; others refused: {reasons}")]
    Refused {
        /// Replicas required.
        required: u8,
        /// Replicas that succeeded.
        received: u8,
        /// A write may still take effect.
        maybe_applied: bool,
        /// Why others refused.
        reasons: super::refusals::Refusals,
    },
    /// The write would grow a sibling set beyond its limits; nothing was written.
    #[error("the key has too many concurrent values")]
    TooManySiblings,
    /// The bucket has no ordered index.
    #[error("the bucket is not ordered")]
    NotOrdered,
    /// Too few replicas have finished building the bucket's ordered index.
    #[error("the bucket's index is still being built")]
    Indexing {
        /// The progress of the slowest replica that responded.
        permille: u16,
    },
    /// The request needs a newer cluster version; nothing was sent.
    #[error(transparent)]
    NotFinalized(#[from] NotFinalized),
    /// The bucket has the setting `read_only`; nothing was written.
    #[error("the bucket is read-only")]
    ReadOnly,
    /// The transaction exceeds a limit; nothing was sent.
    #[error(transparent)]
    InvalidTransaction(#[from] InvalidTransaction),
    /// Other transactions held a key until the deadline.
    #[error("other transactions kept a key locked until the deadline")]
    Contended {
        /// A write may still take effect.
        maybe_applied: bool,
    },
    /// The bucket does not have the setting `changes`.
    #[error("the bucket has no change log")]
    NoChangeLog,
    /// The cursor was issued for another bucket or cluster, or for a deleted bucket of the same name.
    #[error("the cursor belongs to another bucket")]
    ForeignCursor,
    /// Changes since the cursor may be missing from the logs. The consumer must start again without a cursor.
    #[error("the changes since this cursor are no longer complete")]
    CursorGap,
    /// A snapshot cannot be taken or read.
    #[error(transparent)]
    Snapshot(SnapshotError),
    /// The request would read a partition in which every replica has lost the same records; nothing was sent.
    #[error(
        "every replica has lost some of these keys to damaged files: `torc status` names the partitions, and how to go on"
    )]
    DataLost,
}

impl ClientError {
    /// Returns the error of a write that lacks its quorum.
    pub(crate) fn shortfall(
        required: u8,
        received: u8,
        maybe_applied: bool,
        disk_full: bool,
    ) -> Self {
        if disk_full {
            Self::DiskFull {
                required,
                received,
                maybe_applied,
            }
        } else {
            Self::Quorum {
                required,
                received,
                maybe_applied,
            }
        }
    }

    /// Returns whether a write that failed with this error may have taken effect, or still may.
    #[must_use]
    pub fn may_have_applied(self) -> bool {
        match self {
            Self::Quorum { maybe_applied, .. }
            | Self::Refused { maybe_applied, .. }
            | Self::Contended { maybe_applied }
            | Self::DiskFull { maybe_applied, .. } => maybe_applied,
            _ => false,
        }
    }

    /// Returns whether a write with an idempotency key gets this error only from a register that has no outcome under
    /// that key. After any other error, an earlier request with the key may have taken effect.
    #[must_use]
    pub fn excludes_earlier_commit(self) -> bool {
        self == Self::ReadOnly
    }
}
