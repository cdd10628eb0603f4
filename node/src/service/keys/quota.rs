//! Refuses the writes that add data to a bucket over its quota.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;
use torc_ring::BucketId;

use super::{KeyError, Keys, OpenBucket};

/// The estimated sizes of the buckets that have a quota.
#[derive(Debug, Default)]
pub(crate) struct Sizes(RwLock<BTreeMap<BucketId, Size>>);

#[derive(Debug, Default)]
struct Size {
    bytes: u64,
    is_written: AtomicBool,
}

/// A bucket that has reached its quota. Sizes are in bytes.
#[derive(Debug)]
pub(crate) struct QuotaExceeded {
    pub(crate) bucket: String,
    pub(crate) quota: u64,
    pub(crate) used: u64,
}

impl std::fmt::Display for QuotaExceeded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (bucket, quota) = (&self.bucket, crate::config::format_size(self.quota));
        write!(
            f,
            "bucket `{bucket}` has reached its quota of {quota}, and nothing was written; delete keys, or raise it with `torc bucket update {bucket} --quota SIZE`"
        )
    }
}

impl Sizes {
    pub(crate) fn replace(&self, new: BTreeMap<BucketId, u64>) {
        let mut sizes = self.0.write();
        sizes.retain(|bucket, _| new.contains_key(bucket));
        for (bucket, bytes) in new {
            sizes.entry(bucket).or_default().bytes = bytes;
        }
    }

    pub(crate) fn all(&self) -> BTreeMap<BucketId, u64> {
        self.0
            .read()
            .iter()
            .map(|(id, it)| (*id, it.bytes))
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
        Some(size.bytes)
    }
}

impl Keys {
    pub(crate) fn sizes(&self) -> &Sizes {
        &self.0.sizes
    }

    /// Checks a write against its bucket's quota.
    pub(super) fn check_quota(&self, bucket: &OpenBucket, adds_data: bool) -> Result<(), KeyError> {
        let Some(quota) = bucket.view.config.extensions.quotas.of(bucket.id()) else {
            return Ok(());
        };
        match self.sizes().on_write(bucket.id()) {
            Some(used) if adds_data && used >= quota => {
                let bucket = bucket.name().to_owned();
                Err(KeyError::QuotaExceeded(Box::new(QuotaExceeded {
                    bucket,
                    quota,
                    used,
                })))
            }
            _ => Ok(()),
        }
    }
}
