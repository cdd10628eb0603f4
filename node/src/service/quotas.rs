//! Sets the quotas of buckets, and keeps estimates of their sizes.
//!
//! Each node samples its own records, and gossips the buckets that it finds over their quota. The highest estimate
//! counts, so all nodes refuse the same writes, also those that store no part of the bucket.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use torc_protocol::cluster_admin::AdminError;
use torc_protocol::shard_io::View;
use torc_ring::BucketId;

use super::admin::Failure;
use super::config_update::update_extensions_by;
use super::{Handle, Requester, storage};
use crate::config::parse_size;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The interval of samples for a bucket that is written through this node, or over its quota.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// A sample is followed by a pause of this many times its duration, which limits sampling to 5 % of a core.
const PAUSE_FACTOR: u32 = 19;

/// Parses the setting `quota`; `None` removes it.
pub(super) fn parse(size: Option<&str>) -> Result<Option<u64>, Failure> {
    let Some(size) = size.filter(|size| *size != "off") else {
        return Ok(None);
    };
    let invalid = || {
        Failure::Invalid("`quota` must be a size of at least 1KiB, such as 10GiB, or `off`".into())
    };
    parse_size(size)
        .filter(|bytes| *bytes >= 1 << 10)
        .map(Some)
        .ok_or_else(invalid)
}

pub(super) async fn set(
    handle: &Handle,
    client: Requester,
    name: &str,
    bytes: Option<u64>,
) -> Result<(), AdminError> {
    update_extensions_by(handle, client, |config, extensions| {
        let bucket = config.bucket(name).ok_or_else(|| AdminError::NoBucket {
            name: name.to_owned(),
        })?;
        extensions.quotas.set(bucket.id, bytes);
        Ok(())
    })
    .await
}

/// This node's last estimate of a bucket.
struct Sample {
    bytes: u64,
    taken: Instant,
    /// Whether the bucket was written through this node since.
    is_outdated: bool,
}

/// Keeps the estimates current. Runs until it is aborted.
pub(crate) async fn track(handle: Handle) {
    let (mut samples, mut paused_until) = (BTreeMap::<BucketId, Sample>::new(), Instant::now());
    loop {
        sleep(CHECK_INTERVAL).await;
        let Some(view) = handle.view() else { continue };
        let (quotas, sizes) = (&view.config.extensions.quotas, handle.keys().sizes());
        samples.retain(|bucket, _| quotas.of(*bucket).is_some());
        for (bucket, sample) in &mut samples {
            sample.is_outdated |= sizes.take_written(*bucket);
        }
        let due_at = |(bucket, quota): (BucketId, u64)| {
            let due = samples.get(&bucket).map(|it| {
                let is_busy = it.is_outdated || it.bytes >= quota;
                it.taken
                    + if is_busy {
                        BUSY_INTERVAL
                    } else {
                        IDLE_INTERVAL
                    }
            });
            (due, bucket)
        };
        let mut due: Vec<_> = quotas.iter().map(due_at).collect();
        due.sort_unstable();
        let began = Instant::now();
        paused_until = paused_until.max(began - CHECK_INTERVAL);
        for (at, bucket) in due {
            let taken = Instant::now();
            if at > Some(began) || paused_until > began {
                break;
            }
            let bytes = estimate(&handle, &view, bucket).await;
            paused_until += taken.elapsed() * (1 + PAUSE_FACTOR);
            let bytes = bytes.or(samples.get(&bucket).map(|it| it.bytes));
            let sample = Sample {
                bytes: bytes.unwrap_or(0),
                taken: began - CHECK_INTERVAL / 2,
                is_outdated: false,
            };
            samples.insert(bucket, sample);
        }
        publish(&handle, &view, &samples);
    }
}

/// Returns `None` if the store cannot be read. It logs its errors.
async fn estimate(handle: &Handle, view: &Arc<View>, bucket: BucketId) -> Option<u64> {
    let (store, view) = (storage::store(handle)?, Arc::clone(view));
    let (node, now) = (handle.node(), handle.now().wall.0);
    let read = move || {
        let bucket = view.bucket(bucket)?;
        let usage = storage::estimate(&store, &view, node, bucket, now, storage::SAMPLE_BYTES);
        Some(usage.ok()?.map_or(0, |usage| usage.bytes))
    };
    tokio::task::spawn_blocking(read).await.ok()?
}

fn publish(handle: &Handle, view: &View, samples: &BTreeMap<BucketId, Sample>) {
    let quotas = &view.config.extensions.quotas;
    let mut sizes: BTreeMap<_, _> = samples.iter().map(|(id, it)| (*id, it.bytes)).collect();
    handle.update_state(|state| {
        let over = sizes
            .iter()
            .filter(|(id, bytes)| quotas.of(**id) <= Some(**bytes));
        state.over_quota = over.map(|(id, bytes)| (id.0, *bytes)).collect();
        for (id, size) in &mut sizes {
            *size = state
                .peer_over_quota
                .get(&id.0)
                .map_or(*size, |it| *it.max(size));
        }
    });
    handle.keys().sizes().replace(sizes);
}
