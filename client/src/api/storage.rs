//! Disk usage and compaction.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Approximate sizes of all buckets, estimated by one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Usage {
    /// The buckets of which that node holds a part.
    pub buckets: Vec<BucketUsage>,
}

/// The approximate size of a bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BucketUsage {
    /// The bucket.
    pub name: String,
    /// Live keys in the whole cluster.
    pub keys: u64,
    /// Uncompressed bytes of one replica of those keys, with values and metadata.
    pub bytes: u64,
    /// Bytes in the responding node's SST files, including data that awaits compaction.
    pub node_disk_bytes: u64,
}

/// The state of the last compaction that was requested of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Compaction {
    /// The node's name.
    pub node: String,
    /// The compaction's state.
    pub state: CompactionState,
    /// Why it failed.
    pub error: Option<String>,
    /// Bytes of the node's SST files and memtables.
    pub disk_bytes: u64,
    /// Free bytes on its disk.
    pub free_bytes: u64,
}

/// The state of a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum CompactionState {
    /// None was requested since the node started.
    Idle,
    /// Queued or running.
    Running,
    /// Succeeded.
    Done,
    /// Failed.
    Failed,
}
