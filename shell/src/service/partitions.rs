//! A bucket's partition table, from which the console draws the ring.
//!
//! Invariant: a table and its selected partition come from one config and one view of which members are down.

use serde::Serialize;
use torc_client::RingMember;
use torc_protocol::shard_io::View;
use torc_ring::{Bucket, ConflictMode, NodeId, PartitionId, Token};
use utoipa::ToSchema;

use super::views;
use crate::status::State;

/// The replicas of every partition of a bucket. Nodes are given as positions in `nodes`.
#[derive(Debug, Serialize, ToSchema)]
pub struct PartitionTable {
    /// The bucket.
    bucket: String,
    /// The version of the ring.
    ring_version: u64,
    /// Whether writes use fallback replicas by default.
    sloppy: bool,
    /// Members and joining nodes.
    nodes: Vec<PartitionNode>,
    /// The replicas of each partition, in order of preference.
    replicas: Vec<Vec<usize>>,
    /// The replicas after the running ring change; null if none is running.
    next_replicas: Option<Vec<Vec<usize>>>,
    /// The partition that `key` or `partition` selects.
    selected: Option<SelectedPartition>,
}

/// A member or a joining node, with its region.
#[derive(Debug, Serialize, ToSchema)]
struct PartitionNode {
    #[serde(flatten)]
    member: RingMember,
    /// Its region; null if the cluster names none.
    region: Option<String>,
}

/// One partition and its fallback replicas.
#[derive(Debug, Serialize, ToSchema)]
struct SelectedPartition {
    /// Its number, from 0.
    partition: u16,
    /// The key's position on the ring, as 16 hexadecimal digits; null without a key.
    token: Option<String>,
    /// In order of preference. A `linearizable` bucket has none.
    fallbacks: Vec<FallbackReplica>,
}

/// A node that can take a sloppy write for a dead replica.
#[derive(Debug, Serialize, ToSchema)]
struct FallbackReplica {
    /// The node.
    node: usize,
    /// The dead replica whose sloppy writes it takes now.
    replaces: Option<usize>,
}

/// Returns the bucket's table. `selected` is a partition of the ring, with the token of the key that chose it.
pub fn table(
    view: &View,
    state: &State,
    bucket: &Bucket,
    selected: Option<(PartitionId, Option<Token>)>,
) -> PartitionTable {
    let (config, ring) = (&view.config, &view.ring);
    let ids: Vec<NodeId> = config.all_members().map(|it| it.id).collect();
    let position = |node: &NodeId| ids.iter().position(|id| id == node);
    let positions = |nodes: &[NodeId]| nodes.iter().filter_map(position).collect::<Vec<_>>();
    let partitions = || (0..ring.partitions()).map(|index| PartitionId(index as u16));
    let has_regions = crate::regions::are_named(config);
    let nodes = config.all_members().map(|member| PartitionNode {
        member: views::member(member, view, state),
        region: has_regions.then(|| member.region.clone()),
    });
    let fallback = |(node, replaces): (NodeId, Option<NodeId>)| {
        Some(FallbackReplica {
            node: position(&node)?,
            replaces: replaces.as_ref().and_then(position),
        })
    };
    PartitionTable {
        bucket: bucket.name.clone(),
        ring_version: config.ring_version.0,
        sloppy: bucket.sloppy,
        nodes: nodes.collect(),
        replicas: partitions()
            .map(|it| positions(ring.owners_of(bucket, it).current))
            .collect(),
        next_replicas: partitions()
            .map(|it| ring.target_owners_of(bucket, it).map(positions))
            .collect(),
        selected: selected.map(|(partition, token)| SelectedPartition {
            partition: partition.0,
            token: token.map(|token| format!("{:016x}", token.0)),
            fallbacks: fallbacks(view, &state.dead, bucket, partition)
                .into_iter()
                .filter_map(fallback)
                .collect(),
        }),
    }
}

/// Returns the usable fallback replicas, each with the dead replica that it replaces.
fn fallbacks(
    view: &View,
    dead: &[NodeId],
    bucket: &Bucket,
    partition: PartitionId,
) -> Vec<(NodeId, Option<NodeId>)> {
    if bucket.conflict == ConflictMode::Linearizable {
        return Vec::new();
    }
    let owners = view.ring.owners_of(bucket, partition);
    let may_replace = |node, replica| {
        view.may_stand_in_for(owners, node, replica) && view.ring.same_region(node, replica)
    };
    let mut down = owners.current.to_vec();
    down.retain(|replica| dead.contains(replica));
    // Replicas that stay choose first.
    down.sort_by_key(|replica| owners.target.is_some_and(|it| !it.contains(replica)));
    let pairs = view.assign_fallbacks(bucket, partition, &down, |node, replica| {
        !dead.contains(&node) && may_replace(node, replica)
    });
    let candidates = view.ring.stand_ins_of(bucket, partition).iter();
    candidates
        .filter(|&&node| owners.current.iter().any(|&it| may_replace(node, it)))
        .map(|&node| (node, pairs.iter().find(|it| it.1 == node).map(|it| it.0)))
        .collect()
}
