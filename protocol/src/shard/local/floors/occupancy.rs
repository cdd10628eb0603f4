//! Tracks which partitions of which buckets are in use, so that background work can skip all others.
//!
//! Invariant: a *vacant* tree has no record on disk or in a commit, and no floor. A tree becomes *occupied* before its
//! first write is submitted, and stays so until the node restarts. The records of earlier runs are found by a survey
//! (`anti_entropy/survey.rs`). A tree that it has not passed yet is not vacant.

use std::collections::{BTreeMap, BTreeSet};

use torc_ring::{BucketId, PartitionId};

use crate::io::shard::View;
use crate::mutant::Mutant;
use crate::shard::topology::{Topology, TreeId, TreeSet};
use crate::types::partition_set::{PartitionSet, Stripe};

#[derive(Debug, Default)]
pub(crate) struct Occupancy {
    trees: TreeSet,
    /// The partitions that are occupied in any bucket.
    partitions: PartitionSet,
    /// The trees that have become occupied since [`Self::take_new`].
    new: TreeSet,
    /// The trees that were vacant until they became occupied, and have not had a record in a commit yet.
    pub(crate) unwritten: BTreeSet<TreeId>,
    /// The buckets of the latest config.
    buckets: BTreeSet<BucketId>,
    /// The first partition that the survey has not passed, for the buckets in which it is incomplete.
    unsurveyed: BTreeMap<BucketId, PartitionId>,
}

impl Occupancy {
    /// Even a new bucket needs a survey: the previous run may have written to it, and crashed before it had
    /// persisted the config as applied.
    pub(crate) fn on_config(&mut self, topo: &Topology, view: &View) {
        let first = PartitionId(topo.settings.index.into());
        let may_have_records = !topo.settings.store_empty
            && u32::from(first.0) < view.ring.partitions()
            && !topo.has(Mutant::SurveySkipped);
        for bucket in &view.config.buckets {
            if self.buckets.insert(bucket.id) && may_have_records {
                self.unsurveyed.insert(bucket.id, first);
            }
        }
        if self.buckets.len() > view.config.buckets.len() {
            self.buckets.retain(|&it| view.bucket(it).is_some());
            self.unsurveyed.retain(|it, _| self.buckets.contains(it));
            self.unwritten.retain(|it| self.buckets.contains(&it.0));
            self.trees.retain_existing(view);
            self.partitions = PartitionSet::default();
            for (_, partitions) in self.trees.buckets() {
                self.partitions.insert_all(partitions);
            }
        }
    }

    pub(crate) fn insert(&mut self, tree: TreeId) {
        if self.trees.insert(tree) {
            self.partitions.insert(tree.1);
            self.new.insert(tree);
        }
    }

    pub(crate) fn take_new(&mut self) -> TreeSet {
        std::mem::take(&mut self.new)
    }

    pub(crate) fn is_occupied(&self, tree: TreeId) -> bool {
        self.trees.contains(tree)
    }

    pub(crate) fn is_vacant(&self, tree: TreeId) -> bool {
        !self.is_occupied(tree)
            && self.buckets.contains(&tree.0)
            && self
                .unsurveyed
                .get(&tree.0)
                .is_none_or(|&next| tree.1 < next)
    }

    /// Returns whether the partition is known to be vacant in all buckets.
    pub(crate) fn is_partition_vacant(&self, partition: PartitionId) -> bool {
        self.unsurveyed.is_empty() && !self.partitions.contains(partition)
    }

    /// Returns the buckets in which the partition is not vacant.
    pub(crate) fn buckets_of(&self, partition: PartitionId) -> BTreeSet<BucketId> {
        let occupied = self.trees.buckets().filter(|it| it.1.contains(partition));
        let unsurveyed = self.unsurveyed().filter(|next| next.1 <= partition);
        let buckets = occupied.map(|it| it.0);
        buckets.chain(unsurveyed.map(|it| it.0)).collect()
    }

    /// Returns the stripe's partitions that are occupied in any bucket; `None` during a survey.
    pub(crate) fn in_stripe(&self, stripe: Stripe) -> Option<PartitionSet> {
        let is_known = self.unsurveyed.is_empty();
        is_known.then(|| self.partitions.in_stripe(stripe))
    }

    /// Returns the occupied trees of which this node is a replica, in the buckets that pass `filter`.
    pub(crate) fn own(&self, topo: &Topology, filter: impl Fn(BucketId) -> bool) -> TreeSet {
        let mut own = TreeSet::default();
        for (bucket, partitions) in self.trees.buckets().filter(|it| filter(it.0)) {
            own.insert_all(bucket, &topo.own.among(bucket, partitions));
        }
        own
    }

    /// Returns the position of each incomplete survey.
    pub(crate) fn unsurveyed(&self) -> impl Iterator<Item = TreeId> {
        self.unsurveyed
            .iter()
            .map(|(&bucket, &next)| (bucket, next))
    }

    /// Moves a bucket's survey to `next`, or ends it. The occupied trees before that must have been inserted.
    pub(crate) fn advance_survey(&mut self, bucket: BucketId, next: Option<PartitionId>) {
        if let (Some(_), Some(next)) = (self.unsurveyed.remove(&bucket), next) {
            self.unsurveyed.insert(bucket, next);
        }
    }
}
