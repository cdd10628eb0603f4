//! Bucket sizes.

use torc_client::api;
use torc_protocol::shard_io::View;
use torc_ring::{Bucket, BucketId, NodeId, PartitionId, Token};
use torc_storage::{StorageError, Store};

use super::{Handle, Keys};

/// Bytes that one request reads of a bucket, and of all buckets together.
const SAMPLE_BYTES: usize = 32 << 20;
const TOTAL_SAMPLE_BYTES: usize = 256 << 20;

pub fn store(handle: &Handle) -> Option<Store> {
    handle.parts().map(|parts| parts.store.clone())
}

/// Estimates each bucket's size in the cluster from the partitions that `node` owns. Blocks.
pub fn usage(
    store: &Store,
    view: &View,
    node: NodeId,
    now_micros: u64,
) -> Result<api::Usage, StorageError> {
    let budget = SAMPLE_BYTES.min(TOTAL_SAMPLE_BYTES / view.config.buckets.len().max(1));
    let all = view.config.buckets.iter();
    let buckets =
        all.filter_map(|it| sample(store, view, node, it, now_micros, budget).transpose());
    Ok(api::Usage {
        buckets: buckets.collect::<Result<_, _>>()?,
    })
}

/// Returns the number of a bucket's keys as [`usage`] estimates it, or as it is counted for a quota.
pub async fn estimate_keys(keys: &Keys, bucket: BucketId) -> Option<u64> {
    if let Some(total) = keys.sizes().all().get(&bucket) {
        return Some(total.keys);
    }
    let runtime = keys.runtime();
    let (store, view) = (runtime.parts()?.store.clone(), runtime.view()?);
    let (node, now) = (runtime.node(), runtime.now().wall.0);
    let read = move || sample(&store, &view, node, view.bucket(bucket)?, now, SAMPLE_BYTES).ok()?;
    Some(tokio::task::spawn_blocking(read).await.ok()??.keys)
}

/// Returns `None` if `node` stores no partition of the bucket. Blocks.
fn sample(
    store: &Store,
    view: &View,
    node: NodeId,
    bucket: &Bucket,
    now_micros: u64,
    budget: usize,
) -> Result<Option<api::BucketUsage>, StorageError> {
    let bits = view.config.partition_bits;
    let partitions = 1_u32 << bits;
    let all = (0..partitions).map(|number| PartitionId(number as u16));
    let owned: Vec<_> = all.filter(|it| view.keeps(node, bucket.id, *it)).collect();
    if owned.is_empty() {
        return Ok(None);
    }
    let share_up_to = |token: Token| {
        let whole = owned.partition_point(|it| *it < token.partition(bits));
        let part = (token.0 << bits) as f64 / u64::MAX as f64;
        (whole as f64 + part) / owned.len() as f64
    };
    let local = store.usage(bucket.id, now_micros, budget, share_up_to)?;
    let scale = |count: u64| count.saturating_mul(partitions.into()) / owned.len() as u64;
    Ok(Some(api::BucketUsage {
        name: bucket.name.clone(),
        keys: scale(local.keys),
        bytes: scale(local.bytes),
        node_disk_bytes: local.disk_bytes,
    }))
}
