//! Deliberate bugs in the choice of quorums. Each returns `None` unless its mutant is active.

use torc_ring::{Bucket, NodeId, Owners, PartitionId};

use crate::mutant::Mutant;
use crate::shard::topology::Topology;
use crate::types::quorum::Need;

pub(super) fn union_quorum(
    topo: &Topology,
    owners: Owners<'_>,
    required: impl Fn(usize) -> usize,
) -> Option<Need> {
    if !topo.has(Mutant::UnionQuorum) || owners.target.is_none() {
        return None;
    }
    let joint = Need::new(owners, &required);
    Some(one_ring(joint.nodes(), required))
}

pub(super) fn target_reads_only(
    topo: &Topology,
    bucket: &Bucket,
    partition: PartitionId,
    required: impl Fn(usize) -> usize,
) -> Option<Need> {
    if !topo.has(Mutant::TargetReadsOnly) {
        return None;
    }
    let owners = topo.view.as_ref()?.ring.owners_of(bucket, partition);
    Some(one_ring(owners.target?, required))
}

fn one_ring(current: &[NodeId], required: impl Fn(usize) -> usize) -> Need {
    let target = None;
    Need::new(Owners { current, target }, required)
}
