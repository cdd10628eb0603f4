//! Remembers since when this node has been a fallback replica of each partition.

use std::collections::BTreeMap;

use torc_ring::BucketId;

use crate::io::shard::View;
use crate::shard::topology::{TreeId, TreeSet};
use crate::types::hlc::Hlc;
use crate::types::partition_set::PartitionSet;

#[derive(Debug, Default)]
pub(crate) struct FallbackRoles {
    /// Each bucket's partitions, grouped by the time at which the role began. The latest time counts.
    since: BTreeMap<BucketId, Vec<(Hlc, PartitionSet)>>,
    /// An upper bound of these times.
    newest: Hlc,
    /// The trees whose close this node has not inherited since.
    pub(super) unasked: TreeSet,
}

impl FallbackRoles {
    pub(crate) fn begin(&mut self, trees: &TreeSet, since: Hlc) {
        for (bucket, partitions) in trees.buckets() {
            let groups = self.since.entry(bucket).or_default();
            for (_, earlier) in groups.iter_mut().filter(|group| group.0 <= since) {
                earlier.remove_all(partitions);
            }
            groups.retain(|group| !group.1.is_empty());
            groups.push((since, partitions.clone()));
            self.unasked.insert_all(bucket, partitions);
            self.newest = self.newest.max(since);
        }
    }

    /// Returns 0 if the node has not had the role.
    pub(super) fn since(&self, (bucket, partition): TreeId) -> Hlc {
        let groups = self.since.get(&bucket).into_iter().flatten();
        let matching = groups.filter(|group| group.1.contains(partition));
        matching.map(|group| group.0).max().unwrap_or_default()
    }

    /// Resets times after `latest` to `now`: they were recorded while the clock was ahead.
    pub(crate) fn reset_future_times(&mut self, now: Hlc, latest: Hlc) {
        if self.newest <= latest {
            return;
        }
        for (since, _) in self.since.values_mut().flatten() {
            assert!(*since <= self.newest, "`newest` bounds every role");
            if *since > latest {
                *since = now;
            }
        }
        self.newest = latest.max(now);
    }

    pub(super) fn retain_existing(&mut self, view: &View) {
        self.since
            .retain(|&bucket, _| view.bucket(bucket).is_some());
        self.unasked.retain_existing(view);
    }
}
