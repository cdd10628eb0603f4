//! Bucket sizes.

use torc_client::api;
use torc_protocol::shard_io::View;
use torc_ring::{NodeId, PartitionId, Token};
use torc_storage::{StorageError, Store};

use super::Handle;

/// Bytes that one request reads of a bucket, and of all buckets together.
const SAMPLE_BYTES: usize = 32 << 20;
const TOTAL_SAMPLE_BYTES: usize = 256 << 20;

pub(crate) fn store(handle: &Handle) -> Option<Store> {
    handle.parts().map(|parts| parts.store.clone())
}

/// Estimates each bucket's size in the cluster from the partitions that `node` owns. Blocks.
pub(crate) fn usage(
    store: &Store,
    view: &View,
    node: NodeId,
    now_micros: u64,
) -> Result<api::Usage, StorageError> {
    let bits = view.config.partition_bits;
    let partitions = 1_u32 << bits;
    let budget = SAMPLE_BYTES.min(TOTAL_SAMPLE_BYTES / view.config.buckets.len().max(1));
    let mut buckets = Vec::new();
    for bucket in &view.config.buckets {
        let all = (0..partitions).map(|number| PartitionId(number as u16));
        let owned: Vec<_> = all.filter(|it| view.keeps(node, bucket.id, *it)).collect();
        if owned.is_empty() {
            continue;
        }
        let share_up_to = |token: Token| {
            let whole = owned.partition_point(|it| *it < token.partition(bits));
            let part = (token.0 << bits) as f64 / u64::MAX as f64;
            (whole as f64 + part) / owned.len() as f64
        };
        let local = store.usage(bucket.id, now_micros, budget, share_up_to)?;
        let scale = |count: u64| count.saturating_mul(partitions.into()) / owned.len() as u64;
        buckets.push(api::BucketUsage {
            name: bucket.name.clone(),
            keys: scale(local.keys),
            bytes: scale(local.bytes),
            node_disk_bytes: local.disk_bytes,
        });
    }
    Ok(api::Usage { buckets })
}
