//! Garbage collection status, as a shard reports it.

use torc_ring::NodeId;

/// Entries of [`FloorStatus::held`].
pub const HELD_MAX: usize = 16;

/// How far a shard has come with collecting what is dead. Records are tombstones and values with an expiry, and
/// are counted when their partition was last looked through and as they are written since: one that was
/// replaced meanwhile counts until the next look.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FloorStatus {
    /// Records that are not old enough yet, by this node's clock.
    pub young: u64,
    /// Records that are old enough, and wait for their floor to rise.
    pub due: u64,
    /// Records below their floor: left out of every answer, not dropped from disk yet.
    pub collecting: u64,
    /// Partitions of buckets with records that are due.
    pub partitions_due: u64,
    /// Partitions of buckets that were not looked through since the start: of these only what was written since
    /// is counted. The first owner looks through a partition by itself, the others after its floor has risen.
    pub uncounted: u64,
    /// Partitions of buckets in which another owner has a higher floor; they are rebuilt.
    pub behind: u64,
    /// Age of the floors: for how long the oldest record has been due, in microseconds; 0 when none is.
    pub lag_us: u64,
    /// Why floors that this shard leads do not rise though records are due, most partitions first; at most
    /// [`HELD_MAX`]. The first owner of a partition leads it: of other partitions nothing is said here.
    pub held: Vec<FloorHeld>,
}

/// Why some floors do not rise, and who is waited for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FloorHeld {
    /// The step that was not done: `begin`, `limit`, `confirm`, `close`, `compare`, `raise`.
    pub step: &'static str,
    /// `dead` (believed to be so), `moving` (a ring change), `rebuilding` (this copy), `timeout`, `uneven`
    /// (another floor than this node's), or the name of a [`crate::wire::floor::FloorRefusal`].
    pub reason: &'static str,
    /// The node that it is about.
    pub node: NodeId,
    /// Partitions of buckets that wait for it.
    pub partitions: u64,
    /// For how long the one that has waited longest does, in microseconds.
    pub since_us: u64,
}
