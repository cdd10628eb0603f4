//! The buckets that refuse writes.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::config::extensions::Section;
use crate::config::version::Feature;
use crate::config::{Bucket, BucketId, Config};

/// The buckets with the setting `read_only`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadOnlyBuckets(BTreeSet<BucketId>);

impl Section for ReadOnlyBuckets {
    const FEATURE: Feature = Feature::ReadOnly;

    fn validate(&self, config: &Config) -> Result<(), String> {
        match self.0.iter().find(|id| config.bucket_by_id(**id).is_none()) {
            Some(id) => Err(format!("bucket {} does not exist", id.0)),
            None => Ok(()),
        }
    }

    fn retain_buckets(&mut self, buckets: &[Bucket]) {
        self.0
            .retain(|id| buckets.iter().any(|bucket| bucket.id == *id));
    }
}

impl Config {
    /// Returns whether the bucket refuses writes.
    #[must_use]
    pub fn is_read_only(&self, bucket: BucketId) -> bool {
        self.extensions.read_only.0.contains(&bucket)
    }

    /// Sets `read_only` in this config. A change raises the ring version, which fences off the nodes that
    /// have not applied it.
    pub fn set_read_only(&mut self, bucket: BucketId, read_only: bool) {
        let buckets = &mut self.extensions.read_only.0;
        let has_changed = if read_only {
            buckets.insert(bucket)
        } else {
            buckets.remove(&bucket)
        };
        if has_changed {
            self.ring_version.0 = self.version.0;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::config::change::{follows, stage};
    use crate::{ClusterId, ClusterVersion, Member, NodeId, RingChange, Secret};

    #[test]
    fn setting_raises_the_ring_version_also_in_a_ring_change() {
        let member = |id| Member {
            id: NodeId(id),
            name: format!("node-{id}"),
            zone: String::new(),
            weight: 100,
            peer: format!("h:{id}"),
            http: format!("h:1{id}"),
            region: crate::DEFAULT_REGION.to_owned(),
        };
        let steady = Config::bootstrap(ClusterId(1), (7, Secret([0; 32])), 4, member(1))
            .with_members((1..=4).map(member).collect())
            .finalized(ClusterVersion::LATEST);
        let leave = [RingChange::Leave { node: NodeId(4) }];
        let joint = stage(&steady, &leave, &BTreeMap::new()).expect("staged");
        for base in [steady, joint] {
            let mut next = base.with_buckets(base.buckets.clone(), base.next_bucket);
            next.set_read_only(BucketId(1), true);
            assert!(next.validate().is_ok() && follows(&base, &next));
            assert!(!next.without_bucket("default").is_read_only(BucketId(1)));
            next.ring_version = base.ring_version;
            assert!(!follows(&base, &next));
            next.cluster_version = Feature::OrderedKeys.version();
            assert!(next.validate().is_err());
        }
    }
}
