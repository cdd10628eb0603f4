//! The read quorums of all partitions that a scan touches.

use std::collections::BTreeMap;
use std::sync::Arc;

use torc_ring::{Bucket, BucketId, ConfigVersion, NodeId, PartitionId, Quorum, Replicas};

use crate::io::shard::View;
use crate::mutant::Mutant;
use crate::shard::coordinator::context::OpCx;
use crate::shard::coordinator::quorum::fanout::{Fanout, Query};
use crate::shard::coordinator::register::acceptors::has_registers;
use crate::shard::topology::placement_key;
use crate::types::quorum::{Need, Tally};

/// The number of a bucket's partitions that each node replicates, in either ring.
#[derive(Debug)]
pub(crate) struct PartitionCounts(BTreeMap<NodeId, u32>);

impl PartitionCounts {
    pub(crate) fn new(view: &View, bucket: &Bucket) -> Arc<Self> {
        let mut counts = BTreeMap::new();
        for index in 0..view.ring.partitions() {
            let owners = view.ring.owners_of(bucket, PartitionId(index as u16));
            let target = owners.target.unwrap_or_default().iter();
            for &node in target
                .filter(|it| !owners.current.contains(it))
                .chain(owners.current)
            {
                *counts.entry(node).or_default() += 1;
            }
        }
        Arc::new(Self(counts))
    }

    pub(super) fn of(&self, node: NodeId) -> u32 {
        self.0.get(&node).copied().unwrap_or(0)
    }
}

/// Partitions grouped by their replicas, and by those that count. A small cluster has few groups, however many partitions it has.
#[derive(Debug)]
struct Groups {
    /// One partition of each group.
    representatives: Vec<PartitionId>,
    /// The group of each partition.
    of_partition: Vec<usize>,
    counts: Arc<PartitionCounts>,
}

impl Groups {
    fn new(view: &View, bucket: &Bucket) -> Self {
        let sorted = |nodes: &[NodeId]| {
            let mut nodes = nodes.to_vec();
            nodes.sort_unstable();
            nodes
        };
        let (mut known, mut representatives) = (BTreeMap::new(), Vec::new());
        let group_of = |index| {
            let partition = PartitionId(index as u16);
            let owners = view.ring.owners_of(bucket, partition);
            let mut lacking = view.config.recovering.clone();
            lacking.retain(|&node| view.config.lacks(node, bucket.id, partition));
            let holes = (lacking, view.config.is_lost(bucket.id, partition));
            let replicas = (sorted(owners.current), owners.target.map(sorted), holes);
            *known.entry(replicas).or_insert_with(|| {
                representatives.push(partition);
                representatives.len() - 1
            })
        };
        Self {
            of_partition: (0..view.ring.partitions()).map(group_of).collect(),
            representatives,
            counts: PartitionCounts::new(view, bucket),
        }
    }
}

/// A bucket's current and target replica settings, and its id if it has holes.
type GroupsKey = (u8, u8, Replicas, Replicas, Option<BucketId>);

/// The groups under one config.
#[derive(Debug, Default)]
pub(crate) struct QuorumCache {
    version: ConfigVersion,
    groups: BTreeMap<GroupsKey, Arc<Groups>>,
}

impl QuorumCache {
    fn groups(&mut self, view: &View, bucket: &Bucket) -> Arc<Groups> {
        if std::mem::replace(&mut self.version, view.config.version) != view.config.version {
            self.groups.clear();
        }
        let (n, target_n, current, target) = placement_key(&view.config, bucket);
        let id = view.config.has_holes(bucket.id).then_some(bucket.id);
        let groups = self
            .groups
            .entry((n, target_n, current.clone(), target.clone(), id));
        Arc::clone(groups.or_insert_with(|| Arc::new(Groups::new(view, bucket))))
    }
}

/// One read quorum for each group of partitions.
#[derive(Debug)]
pub(crate) struct Quorums {
    needs: Vec<Need>,
    /// `None` if all keys of the range are in one partition.
    groups: Option<Arc<Groups>>,
}

impl Quorums {
    pub(crate) fn new(
        cx: &OpCx<'_>,
        cache: &mut QuorumCache,
        view: &View,
        bucket: &Bucket,
        prefix: &[u8],
        r: Option<Quorum>,
    ) -> Self {
        let need = |partition: &PartitionId| cx.list_need(bucket, *partition, r);
        if let Some(partition) = view.ring.partition_of_prefix(bucket.id, prefix) {
            return Self {
                needs: vec![need(&partition)],
                groups: None,
            };
        }
        let groups = cache.groups(view, bucket);
        let mut needs: Vec<Need> = groups.representatives.iter().map(need).collect();
        if cx.topo.has(Mutant::ScanCoversOnePartition) {
            let first = needs[0].clone();
            needs.fill(first);
        }
        Self {
            needs,
            groups: Some(groups),
        }
    }

    pub(crate) fn needs(&self) -> &[Need] {
        &self.needs
    }

    /// Returns how the keys are spread; `None` if they all have the same replicas.
    pub(super) fn counts(&self) -> Option<Arc<PartitionCounts>> {
        let groups = self.groups.as_ref().filter(|_| self.needs.len() > 1)?;
        Some(Arc::clone(&groups.counts))
    }

    pub(super) fn of(&self, partition: PartitionId) -> &Need {
        let group = |groups: &Arc<Groups>| groups.of_partition[usize::from(partition.0)];
        &self.needs[self.groups.as_ref().map_or(0, group)]
    }

    /// Returns each quorum's tally of the responses and refusals.
    pub(super) fn tallies(&self, fanout: &Fanout<impl Query>) -> Vec<Tally> {
        self.needs.iter().map(|need| fanout.tally(need)).collect()
    }
}

impl OpCx<'_> {
    /// Returns the quorum for listing a partition. Registers always need a majority.
    pub(crate) fn list_need(
        &self,
        bucket: &Bucket,
        partition: PartitionId,
        r: Option<Quorum>,
    ) -> Need {
        let r = if has_registers(bucket) {
            Quorum::Quorum
        } else {
            r.unwrap_or(bucket.r)
        };
        self.topo.need_to_read(bucket, partition, r)
    }
}
