//! A set of partitions of buckets. A ring change can concern millions, so it has one bitmap for each bucket.

use std::collections::BTreeMap;

use torc_ring::{Bucket, BucketId, PartitionId};

use super::{Topology, TreeId, placement_key, shard_partitions};
use crate::io::shard::View;
use crate::types::partition_set::PartitionSet;

/// Invariant: no bucket has an empty set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TreeSet(BTreeMap<BucketId, PartitionSet>);

impl TreeSet {
    /// Returns this shard's trees of `buckets` that pass a test of their placement. The test runs for only one
    /// of the buckets with the same replica settings.
    pub(crate) fn by_placement<'a>(
        topo: &Topology,
        view: &'a View,
        buckets: impl IntoIterator<Item = &'a Bucket>,
        test: impl Fn(&Bucket, PartitionId) -> bool,
    ) -> Self {
        let (mut trees, mut groups) = (Self::default(), BTreeMap::new());
        for bucket in buckets {
            let group = groups.entry(placement_key(&view.config, bucket));
            let partitions: &PartitionSet = group.or_insert_with(|| {
                let all = shard_partitions(&topo.settings, view);
                all.filter(|&partition| test(bucket, partition)).collect()
            });
            trees.insert_all(bucket.id, partitions);
        }
        trees
    }

    /// Returns the trees that pass a test of their placement under the latest config, but did not under `before`.
    pub(crate) fn gained(
        topo: &Topology,
        before: Option<&View>,
        test: impl Fn(&View, &Bucket, PartitionId) -> bool,
    ) -> Self {
        let passing = |view: &View| {
            let buckets = view.config.buckets.iter();
            let changed = buckets.filter(|bucket| topo.own.has_changed(bucket.id));
            Self::by_placement(topo, view, changed, |bucket, partition| {
                test(view, bucket, partition)
            })
        };
        let mut trees = topo.view.as_deref().map(passing).unwrap_or_default();
        for (bucket, partitions) in before.map(passing).unwrap_or_default().buckets() {
            trees.remove_all(bucket, partitions);
        }
        trees
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, (bucket, partition): TreeId) -> bool {
        self.of(bucket).is_some_and(|it| it.contains(partition))
    }

    pub(crate) fn of(&self, bucket: BucketId) -> Option<&PartitionSet> {
        self.0.get(&bucket)
    }

    pub(crate) fn buckets(&self) -> impl Iterator<Item = (BucketId, &PartitionSet)> {
        self.0
            .iter()
            .map(|(&bucket, partitions)| (bucket, partitions))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = TreeId> {
        self.buckets()
            .flat_map(|(bucket, partitions)| partitions.iter().map(move |it| (bucket, it)))
    }

    /// Returns whether the tree is new.
    pub(crate) fn insert(&mut self, (bucket, partition): TreeId) -> bool {
        self.0.entry(bucket).or_default().insert(partition)
    }

    pub(crate) fn insert_all(&mut self, bucket: BucketId, partitions: &PartitionSet) {
        if !partitions.is_empty() {
            self.0.entry(bucket).or_default().insert_all(partitions);
        }
    }

    /// Returns whether the set had the tree.
    pub(crate) fn remove(&mut self, (bucket, partition): TreeId) -> bool {
        self.shrink(bucket, |it| it.remove(partition)) == Some(true)
    }

    pub(crate) fn remove_all(&mut self, bucket: BucketId, partitions: &PartitionSet) {
        self.shrink(bucket, |it| it.remove_all(partitions));
    }

    pub(crate) fn pop_first(&mut self) -> Option<TreeId> {
        let first = self.iter().next()?;
        self.remove(first);
        Some(first)
    }

    /// Drops the buckets that the config does not have.
    pub(crate) fn retain_existing(&mut self, view: &View) {
        self.0.retain(|&bucket, _| view.bucket(bucket).is_some());
    }

    /// Drops the trees that the latest config took from this node.
    pub(crate) fn retain_own(&mut self, topo: &Topology) {
        self.0.retain(|&bucket, partitions| {
            if topo.own.has_changed(bucket) {
                *partitions = topo.own.among(bucket, partitions);
            }
            !partitions.is_empty()
        });
    }

    fn shrink<T>(
        &mut self,
        bucket: BucketId,
        change: impl FnOnce(&mut PartitionSet) -> T,
    ) -> Option<T> {
        let partitions = self.0.get_mut(&bucket)?;
        let result = change(partitions);
        if partitions.is_empty() {
            self.0.remove(&bucket);
        }
        Some(result)
    }
}
