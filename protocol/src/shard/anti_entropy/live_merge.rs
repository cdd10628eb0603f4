//! Merges a bucket from its live replicas on request. Unlike a catch-up, this can end while a replica is dead or a
//! partition moves.
//!
//! Invariant: a register's chosen state is on a majority of its current replicas, so sessions with a live majority find
//! it. A node that gains a partition leaves the copying to the transfer. Bounds: one entry per pair and bucket.

use std::collections::{BTreeMap, BTreeSet};

use torc_ring::{BucketId, NodeId, PartitionId};

use super::AntiEntropy;
use super::schedule::PairId;
use crate::io::shard::{Merge, MergeProgress, View};
use crate::shard::local::LocalCx;
use crate::shard::topology::{Topology, shard_partitions};

/// The moving buckets that each pair's catch-up sessions include. Otherwise sessions leave them to the transfer.
#[derive(Debug, Default)]
pub(super) struct MovingBuckets(BTreeMap<PairId, BTreeSet<BucketId>>);

impl MovingBuckets {
    pub(super) fn of(&self, pair: PairId) -> impl Iterator<Item = BucketId> {
        self.0.get(&pair).into_iter().flatten().copied()
    }

    pub(super) fn on_config(&mut self, topo: &Topology) {
        self.0.retain(|_, buckets| {
            buckets.retain(|&bucket| !topo.own.has_changed(bucket));
            !buckets.is_empty()
        });
    }
}

/// What a merge still needs in one partition.
enum Need {
    /// A session with each of these replicas.
    Sessions { peers: Vec<NodeId>, is_moving: bool },
    /// The end of the partition's transfer.
    Transfer,
    /// More live replicas.
    Majority,
}

impl AntiEntropy {
    /// Handles [`crate::io::shard::Input::MergeFromLive`].
    pub(crate) fn merge_from_live(&mut self, cx: &mut LocalCx<'_>, merge: &Merge) {
        for (partition, need) in self.needs(cx.topo, merge) {
            if let (Need::Transfer, Some(_), Some(coverage)) =
                (&need, &merge.only, &mut self.coverage)
            {
                coverage.hurry(partition);
            }
            let Need::Sessions { peers, is_moving } = need else {
                continue;
            };
            for pair in peers.into_iter().map(|peer| (partition, peer)) {
                let included = is_moving.then(|| self.moving.0.entry(pair).or_default());
                if included.is_some_and(|buckets| buckets.insert(merge.bucket)) {
                    self.catch_up.forget(pair);
                }
                self.catch_up.want(cx, pair, merge.after);
            }
        }
        self.go_on(cx);
    }

    pub(crate) fn merge_progress(&self, topo: &Topology, merge: &Merge) -> MergeProgress {
        let long = self.sessions.values().filter(|it| it.is_long());
        let long: Vec<PairId> = long.map(|it| (it.partition, it.peer)).collect();
        let mut progress = MergeProgress::default();
        for (partition, need) in self.needs(topo, merge) {
            match need {
                Need::Sessions { peers, is_moving } => {
                    for pair in peers.into_iter().map(|peer| (partition, peer)) {
                        let is_included =
                            !is_moving || self.moving.of(pair).any(|it| it == merge.bucket);
                        if !is_included || !self.catch_up.has_merged(pair, merge.after) {
                            progress.left += 1;
                            progress.has_long_session |= long.contains(&pair);
                        }
                    }
                }
                Need::Transfer => {
                    progress.transfers += 1;
                    progress.lacks_space = self.shared.allowance.is_paused();
                    // Other partitions may be ahead of this one.
                    progress.has_long_session |= !long.is_empty();
                }
                Need::Majority => progress.left += 1,
            }
        }
        progress
    }

    /// Returns this shard's partitions of the bucket that need anything.
    fn needs(&self, topo: &Topology, merge: &Merge) -> Vec<(PartitionId, Need)> {
        let Some(view) = &topo.view else {
            return Vec::new();
        };
        shard_partitions(&topo.settings, view)
            .filter(|it| merge.only.as_ref().is_none_or(|only| only.contains(it)))
            .filter_map(|partition| Some((partition, self.need(topo, view, merge, partition)?)))
            .collect()
    }

    fn need(
        &self,
        topo: &Topology,
        view: &View,
        merge: &Merge,
        partition: PartitionId,
    ) -> Option<Need> {
        let (node, tree) = (topo.node(), (merge.bucket, partition));
        let owners = view.ring.owners_of(view.bucket(merge.bucket)?, partition);
        if !owners.contains(node) {
            return None;
        }
        let is_live = |it: NodeId| !topo.dead.contains(&it) && !merge.silent.contains(&it);
        if !owners.current.contains(&node) {
            // A transfer is planned only once the ring version is settled. Until it ends, it may read a stale source.
            let mut sources = self.coverage.iter().flat_map(|it| it.sources(tree));
            if self.ring != topo.ring_version() || sources.any(is_live) {
                return Some(Need::Transfer);
            }
        }
        let mut peers = owners.current.to_vec();
        peers.retain(|&it| is_live(it) && !view.config.recovers(it));
        // Otherwise the target replicas may have switched to their ring, and chosen states without the current ones.
        let is_joint = owners.target.is_none_or(|target| {
            2 * target.iter().filter(|&&it| is_live(it)).count() > target.len()
        });
        if 2 * peers.len() <= owners.current.len() || !is_joint {
            return Some(Need::Majority);
        }
        peers.retain(|&it| it != node);
        let is_moving = owners.target.is_some();
        Some(Need::Sessions { peers, is_moving })
    }
}
