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

/// A [`Compaction`] with its progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct CompactionReport {
    /// Its state.
    #[serde(flatten)]
    pub compaction: Compaction,
    /// Whether the node is still removing data, before it compacts its files. That step fails by itself if it stalls.
    #[serde(default)]
    pub preparing: bool,
    /// Bytes that all compactions have read since the node started.
    #[serde(default)]
    pub read_bytes: u64,
}

impl CompactionReport {
    /// Combines a compaction's state and its progress.
    #[must_use]
    pub fn new(compaction: Compaction, preparing: bool, read_bytes: u64) -> Self {
        Self {
            compaction,
            preparing,
            read_bytes,
        }
    }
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
