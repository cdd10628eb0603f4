//! Refuses the writes that add data to a bucket over its quota, or to a register whose replicas have full disks.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;
use tokio::time::Instant;
use torc_protocol::client::ClientError;
use torc_ring::BucketId;

use super::bulk::IN_FLIGHT;
use super::{Access, KeyError, Keys, OpenBucket, Request, Write};

/// A value may always grow to this length, because Redis commands write some counters as puts.
pub(super) const NUMBER_BYTES_MAX: usize = 32;

/// The sizes of the buckets that have a quota.
#[derive(Debug, Default)]
pub(crate) struct Sizes(RwLock<BTreeMap<BucketId, Size>>);

#[derive(Debug, Default)]
struct Size {
    /// `None` until a node has counted its part.
    total: Option<Total>,
    is_written: AtomicBool,
}

/// The live data of one replica of a bucket.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Total {
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
}

/// A bucket that has reached its quota. Sizes are in bytes.
#[derive(Clone, Debug)]
pub struct QuotaExceeded {
    pub(crate) bucket: String,
    pub quota: u64,
    pub used: u64,
}

impl std::fmt::Display for QuotaExceeded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (bucket, quota) = (&self.bucket, crate::config::format_size(self.quota));
        write!(
            f,
            "bucket `{bucket}` has reached its quota of {quota}; delete keys, or raise it with `torc bucket update {bucket} --quota SIZE`"
        )
    }
}

impl Sizes {
    pub(crate) fn replace(&self, new: BTreeMap<BucketId, Option<Total>>) {
        let mut sizes = self.0.write();
        sizes.retain(|bucket, _| new.contains_key(bucket));
        for (bucket, total) in new {
            sizes.entry(bucket).or_default().total = total;
        }
    }

    pub(crate) fn all(&self) -> BTreeMap<BucketId, Total> {
        self.0
            .read()
            .iter()
            .filter_map(|(id, it)| Some((*id, it.total?)))
            .collect()
    }

    /// Returns whether the bucket was written through this node since the last call.
    pub(crate) fn take_written(&self, bucket: BucketId) -> bool {
        let sizes = self.0.read();
        sizes
            .get(&bucket)
            .is_some_and(|it| it.is_written.swap(false, Ordering::Relaxed))
    }

    /// Records a write, and returns the bucket's size.
    fn on_write(&self, bucket: BucketId) -> Option<u64> {
        let sizes = self.0.read();
        let size = sizes.get(&bucket)?;
        size.is_written.store(true, Ordering::Relaxed);
        Some(size.total?.bytes)
    }
}

impl Keys {
    pub(crate) fn sizes(&self) -> &Sizes {
        &self.inner.sizes
    }

    /// Records a write to the bucket, and returns its quota if it has reached that.
    pub(super) fn exceeded_quota(&self, bucket: &OpenBucket) -> Option<QuotaExceeded> {
        let quota = bucket.view.config.extensions.quotas.of(bucket.id())?;
        let used = self.sizes().on_write(bucket.id())?;
        (used >= quota).then(|| QuotaExceeded {
            bucket: bucket.name().to_owned(),
            quota,
            used,
        })
    }

    /// Returns an error if full disks are known to leave a register without a majority. Sending its writes anyway would
    /// use up the space that is reserved for removals, and fail the removals that share their rounds.
    pub(super) fn full_disks(&self, bucket: &OpenBucket, key: &[u8]) -> Option<ClientError> {
        let runtime = self.runtime();
        if !runtime.is_any_disk_full() || !bucket.supports_conditions() {
            return None;
        }
        let (replicas, dead) = (bucket.replicas_of(key), runtime.state().dead);
        let live = replicas.iter().filter(|node| !dead.contains(node));
        let has_space = |node: &&_| !runtime.load(**node).is_some_and(|load| load.disk_full);
        let (required, received) = (
            replicas.len() / 2 + 1,
            live.clone().filter(has_space).count(),
        );
        (received < required && live.count() >= required).then_some(ClientError::DiskFull {
            required: required as u8,
            received: received as u8,
            maybe_applied: false,
        })
    }

    /// Checks writes against full disks and their bucket's quota, and returns the request with its remaining time.
    pub(super) async fn check_quota<'a, 'w>(
        &self,
        request: Request<'a>,
        bucket: &OpenBucket,
        writes: impl IntoIterator<Item = &'w Write> + Clone,
    ) -> Result<Request<'a>, KeyError> {
        let refusal = |write: &Write| {
            self.full_disks(bucket, &write.key)
                .filter(|_| write.adds_data)
        };
        if let Some(error) = writes.clone().into_iter().find_map(refusal) {
            return Err(self.error(error, Access::Write));
        }
        let Some(exceeded) = self.exceeded_quota(bucket) else {
            return Ok(request);
        };
        let deadline = Instant::now() + request.timeout;
        let writes: Vec<_> = writes.into_iter().filter(|it| it.adds_data).collect();
        if Box::pin(self.would_grow(request, bucket, &writes, deadline)).await? {
            return Err(KeyError::QuotaExceeded(Box::new(exceeded)));
        }
        Ok(request.until(deadline))
    }

    /// Returns whether a write creates a key or a sibling, or makes a value longer. So locks can be renewed, and
    /// counters keep counting, in a full bucket.
    async fn would_grow(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        writes: &[&Write],
        deadline: Instant,
    ) -> Result<bool, KeyError> {
        if bucket.keeps_siblings() {
            return Ok(!writes.is_empty());
        }
        for window in writes.chunks(self.concurrency(IN_FLIGHT)) {
            let keys: Vec<_> = window.iter().map(|write| write.key.clone()).collect();
            let found = self.get_all(request.until(deadline), bucket, &keys).await;
            for (write, found) in window.iter().zip(found) {
                let old_len = found?.live().map(|record| record.value_bytes().len());
                let grows = match old_len {
                    Some(len) => write.value().len() > len.max(NUMBER_BYTES_MAX),
                    None => !write.requires_value(),
                };
                if grows {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}
