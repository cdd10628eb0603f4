//! Garbage collection status, as a shard reports it.

use torc_ring::NodeId;

/// Maximum number of entries in [`FloorStatus::held`].
pub const HELD_MAX: usize = 16;

/// A shard's garbage collection progress. The counts cover tombstones and expiring values: those found by the
/// partition's last scan, plus those written since. An overwritten record is counted until the next scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FloorStatus {
    /// Records that are not old enough yet, by this node's clock.
    pub young: u64,
    /// Records that are old enough, and wait for their floor to rise.
    pub due: u64,
    /// Records below their floor: hidden from all responses, but still on disk.
    pub collecting: u64,
    /// Bucket partitions with records that are due.
    pub partitions_due: u64,
    /// Bucket partitions without a stored estimate or a scan since startup, in which only new writes are counted.
    /// The first replica scans a partition on its own initiative, the others after its floor rises.
    pub uncounted: u64,
    /// Bucket partitions that need a rebuild because another replica has a higher floor.
    pub behind: u64,
    /// Time for which the oldest record has been due, in microseconds; 0 if none is.
    pub lag_us: u64,
    /// Reasons why floors with due records are blocked, most partitions first; at most
    /// [`HELD_MAX`]. Covers only partitions that this shard leads as their first replica.
    pub held: Vec<FloorHeld>,
}

/// The progress of the scans that [`crate::io::shard::Input::Collect`] has requested.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CollectProgress {
    /// Bucket partitions whose scan has not ended.
    pub partitions_left: usize,
    /// Rises while the scans advance.
    pub pages_read: u64,
}

/// The reason why some floors are blocked, and the node that blocks them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FloorHeld {
    /// The blocked step: `begin`, `limit`, `confirm`, `close`, `compare`, `raise`.
    pub step: &'static str,
    /// `dead` (believed dead), `moving` (a ring change), `rebuilding` (this replica), `timeout`,
    /// `uneven` (its floor differs from this node's), or the name of a
    /// [`crate::wire::floor::FloorRefusal`].
    pub reason: &'static str,
    /// The blocking node.
    pub node: NodeId,
    /// The number of blocked bucket partitions.
    pub partitions: u64,
    /// The longest wait among them, in microseconds.
    pub since_us: u64,
}
