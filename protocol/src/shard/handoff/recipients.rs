//! Chooses the nodes that must store a hint before it is deleted.

use torc_ring::{Feature, NodeId};

use crate::mutant::Mutant;
use crate::shard::topology::Topology;
use crate::wire::message::RecordKey;

/// Returns whether this node is leaving, and so cannot keep its counted hints until their targets are back.
pub(super) fn must_hand_over(topo: &Topology) -> bool {
    topo.supports(Feature::AbsentMembers) && topo.is_leaving()
}

/// Returns a hint's recipients: the target if it is still a replica, or all current replicas if it is not or is being
/// removed as dead. While the partition moves, the replicas in the target ring are added: their transfer may have
/// finished without this write, and a counted hint may be an acknowledged write's only record.
///
/// If some of those are down, all live replicas get it instead, provided that they are a majority of each ring. Only a
/// leaving node passes over the target itself, which may have died since the hint was read.
pub(super) fn recipients(topo: &Topology, target: NodeId, key: &RecordKey) -> Vec<NodeId> {
    let Some(view) = topo.view.as_ref() else {
        return Vec::new();
    };
    let Some(bucket) = view.bucket(key.bucket) else {
        return Vec::new();
    };
    let owners = view.ring.owners_of(bucket, topo.partition(key));
    let is_there = |node: &NodeId| !view.config.abandoned.contains(node);
    let current: Vec<NodeId> = owners.current.iter().copied().filter(is_there).collect();
    let next = owners.target.unwrap_or_default();
    let with_next = |mut nodes: Vec<NodeId>| {
        for node in next {
            if !nodes.contains(node) {
                nodes.push(*node);
            }
        }
        nodes
    };
    let is_replica = owners.contains(target) && is_there(&target);
    let usual = with_next(if is_replica {
        vec![target]
    } else {
        current.clone()
    });
    let is_up = |node: &NodeId| !topo.dead.contains(node);
    let awaits_target = is_replica && !is_up(&target) && !must_hand_over(topo);
    if awaits_target || usual.iter().all(is_up) || !view.config.supports(Feature::AbsentMembers) {
        return usual;
    }
    let has_majority = |nodes: &[NodeId], of: usize| {
        nodes.iter().filter(|node| is_up(node)).count() >= nodes.len().min(of / 2 + 1)
    };
    let suffices = has_majority(&current, owners.current.len()) && has_majority(next, next.len());
    let mut live = with_next(current);
    live.retain(is_up);
    if !live.is_empty() && (suffices || topo.has(Mutant::HintDeliveredToMinority)) {
        live
    } else {
        usual
    }
}
