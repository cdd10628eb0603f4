//! Client operations on snapshots, and their results.

use bytes::Bytes;
use torc_ring::{BucketId, NodeId, PartitionId};

use crate::io::client::{ClientOp, ScanOp};
use crate::types::snapshot_id::SnapshotId;
use crate::wire::message::Cursor;
use crate::wire::snapshot::{Slot, Tracking};

/// The maximum number of snapshots that a node holds.
pub const SNAPSHOTS_MAX: usize = 32;
/// The number of temporary ones among them that any bucket may use. Readers thus cannot keep a backup from taking one.
pub const TEMPORARY_MAX: usize = 16;
/// Further temporary ones. A bucket gets one only while it has fewer than remain, so it cannot take them all.
pub const TEMPORARY_RESERVE: usize = 8;

/// An operation on snapshots. Any shard serves it. Only a read uses the request's bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotOp {
    /// Take a snapshot. The reply is [`SnapshotResult::Created`].
    Create {
        /// The buckets. Those that no longer exist are left out.
        buckets: Vec<BucketId>,
        /// Its lifetime in microseconds.
        ttl_us: u64,
        /// Whether to leave out the buckets that lack a live majority, instead of failing.
        is_partial: bool,
        /// See [`SnapshotId::is_temporary`].
        is_temporary: bool,
        /// Whether to track changes.
        tracking: Option<Tracking>,
    },
    /// List the snapshots. The reply is [`SnapshotResult::Listed`].
    List,
    /// Let a snapshot expire after this many microseconds from now. The reply is [`SnapshotResult::Done`].
    Renew(SnapshotId, u64),
    /// End a snapshot. The reply is [`SnapshotResult::Done`].
    Delete(SnapshotId),
    /// Read a snapshot.
    Read(SnapshotId, SnapshotRead),
}

/// A read of a snapshot. It is answered like the ordinary read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotRead {
    /// Like [`ClientOp::Get`]. A deleted or expired key has no record.
    Key(Bytes),
    /// Like [`ClientOp::Scan`].
    Scan(ScanOp),
    /// Like [`ClientOp::List`], in any conflict mode.
    List {
        /// The keys to list.
        part: Part,
        /// Only keys after this one.
        after: Option<Cursor>,
        /// Only keys with this prefix.
        prefix: Bytes,
        /// The maximum number of keys.
        limit: usize,
    },
    /// The slots, from this one on, in which the snapshot may differ from the one that its tracking names. The reply is
    /// [`SnapshotResult::Changed`].
    Changes(Slot),
}

/// A part of a bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// One partition.
    Partition(PartitionId),
    /// These slots, sorted.
    Slots(Vec<Slot>),
}

/// Describes a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// Its id.
    pub id: SnapshotId,
    /// Its buckets.
    pub buckets: Vec<BucketId>,
    /// The nodes that it was taken on.
    pub nodes: Vec<NodeId>,
    /// Those of them that no longer hold it.
    pub lost: Vec<NodeId>,
    /// Its remaining lifetime in microseconds.
    pub remaining_us: u64,
}

/// The result of a [`SnapshotOp`] that is no ordinary read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotResult {
    /// The new snapshot, and the buckets whose write quorum is too small to overlap its nodes.
    Created(SnapshotInfo, Vec<BucketId>),
    /// The snapshots, oldest first.
    Listed(Vec<SnapshotInfo>),
    /// The operation has taken effect.
    Done,
    /// Slots in order, and the first slot of the next page.
    Changed(Vec<Slot>, Option<Slot>),
}

impl From<SnapshotOp> for ClientOp {
    fn from(op: SnapshotOp) -> Self {
        Self::Snapshot(Box::new(op))
    }
}

impl ClientOp {
    /// Turns a `Get`, `Scan` or `List` into a read of a snapshot, if one is given. Returns other operations unchanged.
    #[must_use]
    pub fn at(self, snapshot: Option<SnapshotId>) -> Self {
        let Some(id) = snapshot else { return self };
        let read = match self {
            Self::Get { key, .. } | Self::GetPart { key, .. } => SnapshotRead::Key(key),
            Self::Scan(op) => SnapshotRead::Scan(*op),
            Self::List {
                partition,
                after,
                prefix,
                limit,
                ..
            } => SnapshotRead::List {
                part: Part::Partition(partition),
                after,
                prefix,
                limit,
            },
            other => return other,
        };
        SnapshotOp::Read(id, read).into()
    }
}
