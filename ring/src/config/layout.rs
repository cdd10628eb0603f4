//! Per-bucket key layout: whether replicas keep an ordered index, and which keys share a partition.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::config::extensions::Section;
use crate::config::version::Feature;
use crate::config::{Bucket, BucketId, Config, ConfigVersion};

/// The maximum of [`KeyLayout::colocate`].
pub const COLOCATE_MAX: u8 = 16;

/// The key layout of one bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyLayout {
    /// The ordered index, if the bucket has one.
    pub index: Option<IndexOrigin>,
    /// Leading `/`-separated segments that choose a key's partition; 0 for the whole key. Never changes.
    pub colocate: u8,
}

/// When a bucket got its ordered index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IndexOrigin {
    /// At its creation, so every record was written with an index entry.
    Creation,
    /// In this config. Each replica must index its older records before it serves scans.
    Added(ConfigVersion),
}

impl KeyLayout {
    /// Returns the first `colocate` segments of `key` with their final slash, if it has that many.
    #[must_use]
    pub fn partition_key(self, key: &[u8]) -> Option<&[u8]> {
        let mut slashes = key.iter().enumerate().filter(|(_, byte)| **byte == b'/');
        let (last, _) = slashes.nth(usize::from(self.colocate.checked_sub(1)?))?;
        Some(&key[..=last])
    }
}

/// The key layouts of all buckets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyLayouts(BTreeMap<BucketId, KeyLayout>);

impl KeyLayouts {
    /// Returns a bucket's layout.
    #[must_use]
    pub fn of(&self, bucket: BucketId) -> KeyLayout {
        self.0.get(&bucket).copied().unwrap_or_default()
    }

    /// Sets a bucket's layout.
    pub fn set(&mut self, bucket: BucketId, layout: KeyLayout) {
        if layout == KeyLayout::default() {
            self.0.remove(&bucket);
        } else {
            self.0.insert(bucket, layout);
        }
    }
}

impl Section for KeyLayouts {
    const FEATURE: Feature = Feature::OrderedKeys;

    fn validate(&self, config: &Config) -> Result<(), String> {
        for (id, layout) in &self.0 {
            if config.bucket_by_id(*id).is_none() {
                return Err(format!("bucket {} does not exist", id.0));
            }
            if layout.colocate > COLOCATE_MAX {
                return Err(format!("`colocate` must be from 0 to {COLOCATE_MAX}"));
            }
        }
        Ok(())
    }

    fn may_become(&self, next: &Self) -> bool {
        let keeps = |(id, old): (&BucketId, &KeyLayout)| {
            next.0
                .get(id)
                .is_none_or(|new| new.colocate == old.colocate)
        };
        self.0.iter().all(keeps)
    }

    fn retain_buckets(&mut self, buckets: &[Bucket]) {
        self.0
            .retain(|id, _| buckets.iter().any(|bucket| bucket.id == *id));
    }
}

impl Config {
    /// Returns a bucket's key layout.
    #[must_use]
    pub fn layout(&self, bucket: BucketId) -> KeyLayout {
        self.extensions.layouts.of(bucket)
    }

    /// Returns whether replicas keep an ordered index of the bucket.
    #[must_use]
    pub fn is_ordered(&self, bucket: BucketId) -> bool {
        self.layout(bucket).index.is_some()
    }

    /// Sets the layout of a bucket that this config creates. It is ordered unless `ordered` says
    /// otherwise or the cluster version is too old.
    pub fn set_initial_layout(&mut self, bucket: BucketId, ordered: Option<bool>, colocate: u8) {
        let ordered = ordered.unwrap_or(self.supports(Feature::OrderedKeys));
        let index = ordered.then_some(IndexOrigin::Creation);
        self.extensions
            .layouts
            .set(bucket, KeyLayout { index, colocate });
    }

    /// Adds a bucket with the default settings to the first config of a cluster, unless it has one of that name.
    pub fn add_initial_bucket(&mut self, name: &str, conflict: crate::ConflictMode) {
        let Err(at) = self.buckets.binary_search_by(|it| (*it.name).cmp(name)) else {
            return;
        };
        let mut bucket = Bucket::new(self.next_bucket, name);
        bucket.conflict = conflict;
        self.set_initial_layout(bucket.id, None, 0);
        self.next_bucket.0 += 1;
        self.buckets.insert(at, bucket);
    }

    /// Adds or removes the index of an existing bucket in this config. The ring version rises, so that
    /// writes without index entries have drained before a replica indexes its older records.
    pub fn set_ordered(&mut self, bucket: BucketId, ordered: bool) {
        let mut layout = self.layout(bucket);
        layout.index = ordered.then_some(IndexOrigin::Added(self.version));
        self.extensions.layouts.set(bucket, layout);
        self.ring_version.0 = self.version.0;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::Token;

    fn layout(colocate: u8) -> KeyLayout {
        KeyLayout {
            index: None,
            colocate,
        }
    }

    #[test]
    fn only_complete_segments_choose_the_partition() {
        let of = |colocate, key: &'static str| layout(colocate).partition_key(key.as_bytes());
        assert_eq!(of(2, "a/b/c/d"), Some(&b"a/b/"[..]));
        assert_eq!(of(2, "//"), Some(&b"//"[..]));
        assert_eq!(of(2, "a/b"), None);
        assert_eq!(of(0, "a/b/"), None);
    }

    #[test]
    fn colocated_keys_share_a_partition_and_spread_within_it() {
        let token =
            |bits, key: &str| Token::placed(7, BucketId(1), layout(1), bits, key.as_bytes());
        for bits in [0, 10, 16] {
            let tokens: Vec<_> = (0..200).map(|n| token(bits, &format!("u/{n}"))).collect();
            let home = token(bits, "u/").partition(bits);
            assert!(tokens.iter().all(|token| token.partition(bits) == home));
            let leaves: BTreeSet<_> = tokens.iter().map(|token| token.0 << bits >> 60).collect();
            assert_eq!(leaves.len(), 16);
        }
        assert_eq!(token(10, "plain"), Token::of(7, BucketId(1), b"plain"));
    }
}
