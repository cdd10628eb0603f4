//! Judges which members can serve, and when a member with damaged files may stop serving in order to heal.
//!
//! These are guesses for routing and scheduling. No safety rule depends on them.
//! Source: protocol, section 8, "Sick nodes".

use std::collections::BTreeSet;

use torc_ring::spans::{Place, Span, Spans};
use torc_ring::{Bucket, BucketId, Config, NodeId, PartitionId};

use crate::io::shard::View;

/// Returns the members that count as down, in order. `sick` have reported that they cannot serve, and may include `own`.
///
/// Sick members count only while a majority remains without them. Otherwise no request could avoid them, and they may still
/// serve some: all disks stall together if they share a device.
#[must_use]
pub fn down(config: &Config, own: NodeId, dead: &[NodeId], sick: &[NodeId]) -> Vec<NodeId> {
    let is_sound = |id: &NodeId| !dead.contains(id) && !sick.contains(id);
    let sound = config.current.iter().filter(|it| is_sound(&it.id));
    let avoids_sick = 2 * sound.count() > config.current.len();
    let sick = sick.iter().filter(|_| avoids_sick);
    let down: BTreeSet<NodeId> = dead.iter().chain(sick).copied().collect();
    down.into_iter().filter(|&it| it != own).collect()
}

/// What a member with damaged files knows of the others.
#[derive(Clone, Copy, Debug)]
pub struct Peers<'a> {
    /// The members that count as down.
    pub down: &'a [NodeId],
    /// The members that are about to stop for healing, or have done so.
    pub healing: &'a [NodeId],
}

/// Returns a member that `own` must wait for before it stops to heal, so that no partition lacks two replicas. `failed` are
/// the places at which its reads have failed. If a transfer or another member's healing needs those, it waits only for
/// members that are out to heal, because the others may be waiting for it.
#[must_use]
pub fn healing_awaits(
    view: &View,
    own: NodeId,
    failed: &[Place],
    peers: Peers<'_>,
) -> Option<NodeId> {
    let config = &view.config;
    let is_needed = failed.iter().any(|&(bucket, token)| {
        let partition = token.partition(config.partition_bits);
        let owners = view
            .bucket(bucket)
            .map(|it| view.ring.owners_of(it, partition));
        let lacks = |&node: &NodeId| config.lacks(node, bucket, partition);
        owners.is_some_and(|it| it.target.is_some() || it.current.iter().any(lacks))
    });
    partners(view, own).into_iter().find(|node| {
        let is_out = peers.down.contains(node) || config.recovers(*node);
        !config.abandoned.contains(node) && (peers.healing.contains(node) || (is_out && !is_needed))
    })
}

/// Returns the other members that replicate a partition of `own`, in either ring.
#[must_use]
pub fn partners(view: &View, own: NodeId) -> BTreeSet<NodeId> {
    let (config, mut seen, mut partners) = (&view.config, BTreeSet::new(), BTreeSet::new());
    let is_new = |it: &&Bucket| seen.insert((config.placement(it), config.target_placement(it)));
    for bucket in config.buckets.iter().filter(is_new) {
        for partition in partitions(view) {
            let owners = view.ring.owners_of(bucket, partition);
            if owners.contains(own) {
                partners.extend(
                    owners
                        .current
                        .iter()
                        .chain(owners.target.unwrap_or_default()),
                );
            }
        }
    }
    partners.remove(&own);
    partners
}

/// Returns the partitions that both nodes replicate, in the buckets that have a spare replica.
pub fn shared_spares(view: &View, nodes: [NodeId; 2]) -> impl Iterator<Item = Span> {
    let (buckets, bits) = (view.config.buckets.iter(), view.config.partition_bits);
    let spares = buckets.filter(|it| has_spare_replica(view, it.id));
    spares.flat_map(move |bucket| {
        let is_shared = move |partition: &PartitionId| {
            let owners = view.ring.owners_of(bucket, *partition);
            nodes.iter().all(|&it| owners.contains(it))
        };
        let shared = partitions(view).filter(is_shared);
        shared.map(move |it| Span::of_partition(bucket.id, it, bits))
    })
}

/// Returns the parts of `holes` of which `own` is the only replica.
#[must_use]
pub fn unreplicated(view: &View, own: NodeId, holes: &Spans) -> Spans {
    let mut found = Spans::default();
    for bucket in &view.config.buckets {
        if !holes.touches(Span::of_bucket(bucket.id)) {
            continue;
        }
        for partition in partitions(view) {
            if view.ring.owners_of(bucket, partition).current == [own] {
                let bounds = Span::of_partition(bucket.id, partition, view.config.partition_bits);
                found.extend(holes.within(bounds));
            }
        }
    }
    found
}

/// Returns whether a bucket keeps two copies of its records while one replica discards them. One copy would not be enough,
/// because it may have damage that nothing has read yet.
#[must_use]
pub fn has_spare_replica(view: &View, bucket: BucketId) -> bool {
    let replicas = |it| view.ring.owners_of(it, PartitionId(0)).current.len();
    view.bucket(bucket).is_some_and(|it| replicas(it) > 2)
}

fn partitions(view: &View) -> impl Iterator<Item = PartitionId> {
    (0..view.ring.partitions()).map(|it| PartitionId(it as u16))
}

#[cfg(test)]
mod tests {
    use torc_ring::Token;

    use super::*;
    use crate::fixture::config;

    fn ids<const N: usize>(numbers: [u64; N]) -> [NodeId; N] {
        numbers.map(NodeId)
    }

    #[test]
    fn sick_members_count_as_down_while_a_majority_remains() {
        let (config, own) = (config(5), NodeId(1));
        assert_eq!(down(&config, own, &ids([4]), &ids([2])), ids([2, 4]));
        assert_eq!(down(&config, own, &[], &ids([1, 2])), ids([2]));
        assert_eq!(down(&config, own, &ids([4]), &ids([2, 3])), ids([4]));
        assert_eq!(down(&config, own, &[], &ids([1, 2, 3])), []);
    }

    #[test]
    fn healing_waits_for_other_replicas_unless_they_need_it() {
        let mut sound = config(3);
        sound.cluster_version = torc_ring::ClusterVersion::LATEST;
        let bucket = sound.buckets[0].id;
        let (near, far) = ((bucket, Token(1)), (bucket, Token(u64::MAX)));
        let hole = Spans::from_iter([Span {
            first: near,
            last: near,
        }]);
        let holed = sound.with_holes(NodeId(2), &hole).expect("a member");
        let awaits = |config: &Config, failed, down: &[NodeId], healing: &[NodeId]| {
            let view = View::new(config.clone());
            healing_awaits(&view, NodeId(1), &[failed], Peers { down, healing }).map(|it| it.0)
        };
        assert_eq!(awaits(&sound, near, &[], &[]), None);
        assert_eq!(awaits(&sound, near, &ids([3]), &[]), Some(3));
        assert_eq!(awaits(&holed, far, &[], &[]), Some(2));
        assert_eq!(awaits(&holed, near, &ids([3]), &[]), None);
        assert_eq!(awaits(&holed, near, &[], &ids([3])), Some(3));
    }
}
