//! Which partitions of which buckets a shard holds, and which buckets a config moves.
//!
//! Buckets with the same replica settings have the same replicas, so placement is computed once per group. A config
//! then costs time in proportion to buckets plus partitions, not to their product.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use torc_ring::{Bucket, BucketId, Config, PartitionId, Replicas};

use super::TreeId;
use crate::io::shard::View;
use crate::shard::settings::ShardSettings;
use crate::types::partition_set::PartitionSet;

/// The settings that determine a bucket's replicas: `n` and `replicas`, in the current ring and in the target ring.
pub(crate) type PlacementKey<'a> = (u8, u8, &'a Replicas, &'a Replicas);

pub(crate) fn placement_key<'a>(config: &'a Config, bucket: &'a Bucket) -> PlacementKey<'a> {
    (
        bucket.n,
        config.target_replicas(bucket),
        &bucket.replicas,
        config.target_setting(bucket),
    )
}

/// Returns the config's buckets, grouped by their replica settings. Groups and their buckets are ordered by id.
pub(crate) fn placement_groups(config: &Config) -> Vec<Vec<&Bucket>> {
    let mut groups: BTreeMap<PlacementKey<'_>, Vec<&Bucket>> = BTreeMap::new();
    for bucket in &config.buckets {
        groups
            .entry(placement_key(config, bucket))
            .or_default()
            .push(bucket);
    }
    let mut groups: Vec<_> = groups.into_values().collect();
    for group in &mut groups {
        group.sort_unstable_by_key(|bucket| bucket.id);
    }
    groups.sort_unstable_by_key(|group| group[0].id);
    groups
}

/// Returns the partitions that belong to this shard, on whichever nodes they are.
pub(crate) fn shard_partitions(
    settings: &ShardSettings,
    view: &View,
) -> impl Iterator<Item = PartitionId> + use<> {
    (u32::from(settings.index)..view.ring.partitions())
        .step_by(settings.count.into())
        .map(|index| PartitionId(index as u16))
}

/// Returns the range of all of a bucket's trees.
fn bucket_range(bucket: BucketId) -> RangeInclusive<TreeId> {
    (bucket, PartitionId(0))..=(bucket, PartitionId(u16::MAX))
}

/// The trees of which this node is a replica, in either ring.
#[derive(Clone, Debug, Default)]
pub(crate) struct Placement {
    partitions: BTreeMap<BucketId, Arc<PartitionSet>>,
    len: usize,
    /// Buckets that are new, or whose replicas differ from those of the previous config.
    moved: BTreeSet<BucketId>,
    /// One bucket of each group with the same replica settings.
    pub(crate) groups: Vec<BucketId>,
}

impl Placement {
    pub(super) fn new(settings: &ShardSettings, view: &View, before: Option<&View>) -> Self {
        let mut placement = Self::default();
        let before = before.filter(|before| {
            let (old, new) = (&before.config, &view.config);
            old.recovering == new.recovering && old.extensions.holes == new.extensions.holes
        });
        for group in placement_groups(&view.config) {
            placement.groups.push(group[0].id);
            let owned = |&partition: &PartitionId| {
                let owners = view.ring.owners_of(group[0], partition);
                owners.contains(settings.node)
            };
            let partitions: PartitionSet = shard_partitions(settings, view).filter(owned).collect();
            let (count, partitions) = (partitions.len(), Arc::new(partitions));
            // By the replica settings that a bucket had before.
            let mut unchanged = BTreeMap::new();
            for bucket in group {
                placement.len += count;
                placement.partitions.insert(bucket.id, partitions.clone());
                let stays = before.is_some_and(|before| {
                    before.bucket(bucket.id).is_some_and(|old| {
                        *unchanged
                            .entry(placement_key(&before.config, old))
                            .or_insert_with(|| same_replicas(settings, before, old, view, bucket))
                    })
                });
                if !stays {
                    placement.moved.insert(bucket.id);
                }
            }
        }
        placement
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns those of a bucket's `partitions` of which this node is a replica.
    pub(crate) fn among(&self, bucket: BucketId, partitions: &PartitionSet) -> PartitionSet {
        let own = self.partitions.get(&bucket);
        own.map(|own| partitions.intersection(own))
            .unwrap_or_default()
    }

    /// Returns whether the latest config created or moved any bucket.
    pub(crate) fn has_moved(&self) -> bool {
        !self.moved.is_empty()
    }

    /// Returns whether the latest config created or moved the bucket, or no longer has it.
    pub(crate) fn has_changed(&self, bucket: BucketId) -> bool {
        self.moved.contains(&bucket) || !self.partitions.contains_key(&bucket)
    }

    /// Returns the keys of `map` whose bucket [has changed](Self::has_changed), without visiting the others.
    pub(crate) fn changed_keys<T>(&self, map: &BTreeMap<TreeId, T>) -> Vec<TreeId> {
        use std::ops::Bound::{Excluded, Unbounded};

        let mut keys = Vec::new();
        let mut next = map.keys().next();
        while let Some(&(bucket, _)) = next {
            let range = bucket_range(bucket);
            let after = (Excluded(*range.end()), Unbounded);
            if self.has_changed(bucket) {
                keys.extend(map.range(range).map(|(&tree, _)| tree));
            }
            next = map.range(after).next().map(|(tree, _)| tree);
        }
        keys
    }

    /// Returns the number of a bucket's trees.
    pub(crate) fn len_of(&self, bucket: BucketId) -> usize {
        self.partitions.get(&bucket).map_or(0, |it| it.len())
    }
}

fn same_replicas(
    settings: &ShardSettings,
    before: &View,
    old: &Bucket,
    view: &View,
    new: &Bucket,
) -> bool {
    shard_partitions(settings, view).all(|partition| {
        before.ring.owners_of(old, partition) == view.ring.owners_of(new, partition)
            && before.ring.stand_ins_of(old, partition) == view.ring.stand_ins_of(new, partition)
    })
}

#[cfg(test)]
mod tests {
    use torc_ring::NodeId;

    use super::*;
    use crate::fixture::{config, member};

    fn with_buckets(config: &Config, ids: &[u32]) -> Config {
        let bucket = |&id: &u32| Bucket::new(BucketId(id), &format!("b{id}"));
        config.with_buckets(ids.iter().map(bucket).collect(), BucketId(10))
    }

    /// Returns which of the buckets 1 to 4 have changed.
    fn changed(before: &Config, after: Config) -> Vec<u32> {
        let settings = ShardSettings::new(NodeId(2), 0, 1);
        let (before, after) = (View::new(before.clone()), View::new(after));
        let placement = Placement::new(&settings, &after, Some(&before));
        let owned = |&(bucket, partition): &TreeId| after.keeps(NodeId(2), bucket, partition);
        let all = (1..=4).flat_map(|id| (0..4).map(move |at| (BucketId(id), PartitionId(at))));
        let is_own = |&(bucket, partition): &TreeId| {
            !placement
                .among(bucket, &PartitionSet::from_iter([partition]))
                .is_empty()
        };
        let own = || all.clone().filter(is_own);
        assert!(own().eq(all.clone().filter(owned)));
        assert_eq!(placement.len(), own().count());
        let map: BTreeMap<TreeId, u8> = all.map(|tree| (tree, 0)).collect();
        let keys = placement.changed_keys(&map);
        keys.chunks(4).map(|trees| trees[0].0.0).collect()
    }

    #[test]
    fn creating_or_deleting_a_bucket_changes_no_other() {
        let three = with_buckets(&config(5), &[1, 2, 3]);
        let four = with_buckets(&three, &[1, 2, 3, 4]);
        assert_eq!(changed(&three, four.clone()), [4]);
        assert_eq!(changed(&four, with_buckets(&four, &[1, 3, 4])), [2]);
        assert!(changed(&four, four.reissued()).is_empty());
    }

    #[test]
    fn ring_changes_and_recoveries_change_every_bucket() {
        let four = with_buckets(&config(3), &[1, 2, 3, 4]);
        let mut joint = four.reissued();
        joint.target = Some((2..=4).map(member).collect());
        assert_eq!(changed(&four, joint), [1, 2, 3, 4]);
        let recovering = four.with_recovering(NodeId(1)).expect("a member");
        assert_eq!(changed(&four, recovering), [1, 2, 3, 4]);
    }
}
