//! The collections of which requests have missed a page. The upkeep of collections checks them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use parking_lot::Mutex;
use torc_protocol::types::hidden::is_hidden;
use torc_protocol::version::Digest;
use torc_ring::BucketId;

const KEYS_MAX: usize = 1_000;

#[derive(Debug, Default)]
pub(crate) struct Damage {
    /// Each with the digest of the head that was confirmed to be damaged.
    pub(crate) keys: Mutex<BTreeMap<(BucketId, Bytes), Option<Digest>>>,
    /// The buckets with keys that did not fit.
    overflowed: Mutex<BTreeSet<BucketId>>,
}

impl Damage {
    /// Records that a request has missed a page of this collection.
    pub(crate) fn suspect(&self, bucket: BucketId, key: &[u8]) {
        let mut keys = self.keys.lock();
        if keys.len() >= KEYS_MAX {
            self.overflowed.lock().insert(bucket);
        } else if !is_hidden(key) {
            keys.entry((bucket, Bytes::copy_from_slice(key)))
                .or_default();
        }
    }

    /// Returns whether any collection of this bucket is known or suspected to be damaged.
    pub(crate) fn has_any(&self, bucket: BucketId) -> bool {
        self.keys.lock().keys().any(|(id, _)| *id == bucket)
            || self.overflowed.lock().contains(&bucket)
    }

    /// Returns, once, whether all listed keys are repaired and this bucket may have others.
    pub(crate) fn take_overflow(&self, bucket: BucketId) -> bool {
        self.keys.lock().is_empty() && self.overflowed.lock().remove(&bucket)
    }
}
