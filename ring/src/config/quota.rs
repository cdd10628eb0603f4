//! The storage quotas of buckets.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::config::extensions::Section;
use crate::config::version::Feature;
use crate::config::{Bucket, BucketId, Config};

/// The setting `quota` of the buckets that have one, in bytes of one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quotas(BTreeMap<BucketId, u64>);

impl Quotas {
    /// Returns a bucket's quota in bytes.
    #[must_use]
    pub fn of(&self, bucket: BucketId) -> Option<u64> {
        self.0.get(&bucket).copied()
    }

    /// Sets or removes a bucket's quota.
    pub fn set(&mut self, bucket: BucketId, bytes: Option<u64>) {
        match bytes {
            Some(bytes) => self.0.insert(bucket, bytes),
            None => self.0.remove(&bucket),
        };
    }

    /// Returns the buckets that have a quota, each with its bytes.
    pub fn iter(&self) -> impl Iterator<Item = (BucketId, u64)> {
        self.0.iter().map(|(&bucket, &bytes)| (bucket, bytes))
    }
}

impl Section for Quotas {
    const FEATURE: Feature = Feature::Quotas;

    fn validate(&self, config: &Config) -> Result<(), String> {
        match self.0.keys().find(|id| config.bucket_by_id(**id).is_none()) {
            Some(id) => Err(format!("bucket {} does not exist", id.0)),
            None => Ok(()),
        }
    }

    fn retain_buckets(&mut self, buckets: &[Bucket]) {
        self.0
            .retain(|id, _| buckets.iter().any(|bucket| bucket.id == *id));
    }
}
