//! Divides the counting of a bucket among the nodes, and adds up their parts.
//!
//! Every replica of every partition is counted once. A node counts its own replicas, and the first live replica of a
//! partition also counts it in place of each dead one. Only the current ring counts, because the new replicas of a ring
//! change are incomplete. Partitions without a live replica are left out, unless the bucket has only one replica: then
//! the last reports of the dead nodes cover exactly those partitions.

use torc_ring::NodeId;
use torc_storage::Count;

use crate::status::BucketPart;

/// What one node is to count.
#[derive(Debug, Default)]
pub(super) struct Assignment {
    partitions: u64,
    /// The number of replicas of all partitions.
    replicas: u64,
    /// How many of them the live nodes count together.
    countable: u64,
    /// How many of them this node counts.
    assigned: u64,
    /// How many of them this node stores.
    own: u64,
}

impl Assignment {
    /// Takes the replicas of each partition. Also returns how many replicas `node` counts in each partition.
    pub(super) fn new<'a>(
        node: NodeId,
        dead: &[NodeId],
        partitions: impl Iterator<Item = &'a [NodeId]>,
    ) -> (Self, Vec<u8>) {
        let (mut assignment, mut weights) = (Self::default(), Vec::new());
        for replicas in partitions {
            let first = replicas.iter().find(|it| !dead.contains(it));
            let is_own = replicas.contains(&node);
            let substitutes = replicas
                .iter()
                .filter(|it| first == Some(&node) && dead.contains(it));
            let weight = u8::from(is_own) + substitutes.count() as u8;
            assignment.partitions += 1;
            assignment.replicas += replicas.len() as u64;
            assignment.countable += first.map_or(0, |_| replicas.len() as u64);
            assignment.assigned += u64::from(weight);
            assignment.own += u64::from(is_own);
            weights.push(weight);
        }
        (assignment, weights)
    }

    /// Takes the result of a count that had this assignment's weights.
    pub(super) fn complete(self, count: &Count) -> Counted {
        Counted {
            part: BucketPart {
                keys: count.weighted_keys,
                bytes: count.weighted_bytes,
                partitions: self.assigned,
                is_written: false,
            },
            whole: (self.own == self.partitions).then_some((count.keys, count.bytes)),
            assignment: self,
        }
    }

    /// Converts an amount that live nodes have counted in `replicas` replicas into that of one copy of the bucket.
    fn scale(&self, live: u64, replicas: u64, dead: u64) -> Option<u64> {
        let n = self.replicas.checked_div(self.partitions)?;
        let live = (u128::from(live) * u128::from(self.countable))
            .checked_div(u128::from(replicas.saturating_mul(n)))
            .or((self.countable == 0).then_some(0))?;
        let live = u64::try_from(live).unwrap_or(u64::MAX);
        Some(live.saturating_add(if n == 1 { dead } else { 0 }))
    }
}

/// What one node has counted.
#[derive(Debug, Default)]
pub(super) struct Counted {
    assignment: Assignment,
    /// The part to report.
    pub(super) part: BucketPart,
    /// The keys and bytes of the bucket, if this node stores all of it.
    whole: Option<(u64, u64)>,
}

/// The size of a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sum {
    pub(super) keys: u64,
    pub(super) bytes: u64,
    /// Whether the parts cover as many replicas as they should. If not, some nodes have yet to count again after a
    /// change, and the size is extrapolated. That can be far off for a colocated bucket.
    pub(super) is_complete: bool,
}

impl Counted {
    /// Takes the summed parts of all live and of all dead nodes. Returns `None` if nothing has been counted yet.
    pub(super) fn sum(&self, live: BucketPart, dead: BucketPart) -> Option<Sum> {
        let is_complete = self.whole.is_some() || live.partitions == self.assignment.countable;
        let (keys, bytes) = self.whole.or_else(|| {
            let keys = self.assignment.scale(live.keys, live.partitions, dead.keys);
            keys.zip(
                self.assignment
                    .scale(live.bytes, live.partitions, dead.bytes),
            )
        })?;
        Some(Sum {
            keys,
            bytes,
            is_complete,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NODES: u64 = 6;
    const PARTITIONS: usize = 8;

    fn replicas(n: u64, partition: usize) -> Vec<NodeId> {
        let nodes = (0..n).map(|at| NodeId((partition as u64 + at) % NODES));
        nodes.collect()
    }

    /// Counts partitions of these sizes, as a store would that also has records of other nodes' partitions.
    fn count(node: NodeId, n: u64, dead: &[NodeId], sizes: &[u64]) -> Counted {
        let all: Vec<_> = (0..PARTITIONS).map(|it| replicas(n, it)).collect();
        let (assignment, weights) = Assignment::new(node, dead, all.iter().map(Vec::as_slice));
        let mut count = Count::default();
        for (size, weight) in sizes.iter().zip(weights) {
            count.bytes += size;
            count.weighted_bytes += size * u64::from(weight);
        }
        assignment.complete(&count)
    }

    /// Returns what each live node computes. The dead nodes counted `old` while all were alive, and the live ones
    /// counted `new` while they took the nodes in `assumed` for dead.
    fn sums(n: u64, dead: &[NodeId], assumed: &[NodeId], old: &[u64], new: &[u64]) -> Vec<Sum> {
        let live = (0..NODES).map(NodeId).filter(|it| !dead.contains(it));
        let assumed = |node| {
            if assumed.contains(&node) {
                &[]
            } else {
                assumed
            }
        };
        let counts: Vec<_> = live.map(|it| count(it, n, assumed(it), new)).collect();
        let [mut live_sum, mut dead_sum] = [BucketPart::default(); 2];
        for counted in &counts {
            live_sum.add(counted.part);
        }
        for node in dead {
            dead_sum.add(count(*node, n, &[], old).part);
        }
        let sum = |it: &Counted| it.sum(live_sum, dead_sum).unwrap();
        counts.iter().map(sum).collect()
    }

    fn sizes() -> impl Strategy<Value = Vec<u64>> {
        prop::collection::vec(prop_oneof![Just(0), 0..1_000_000_u64], PARTITIONS)
    }

    fn nodes(count: std::ops::Range<usize>) -> impl Strategy<Value = Vec<NodeId>> {
        prop::sample::subsequence((0..NODES).map(NodeId).collect::<Vec<_>>(), count)
    }

    proptest! {
        #[test]
        fn sum_is_the_size_of_the_partitions_with_a_live_replica(
            n in 2..=NODES, dead in nodes(0..6), old in sizes(), new in sizes(),
        ) {
            let is_live = |at: &usize| replicas(n, *at).iter().any(|it| !dead.contains(it));
            let size: u64 = (0..PARTITIONS).filter(is_live).map(|at| new[at]).sum();
            for sum in sums(n, &dead, &dead, &old, &new) {
                prop_assert_eq!((sum.bytes, sum.is_complete), (size, true));
            }
        }

        #[test]
        fn single_replica_on_a_dead_node_keeps_its_last_size(
            dead in nodes(0..6), old in sizes(), new in sizes(),
        ) {
            let size = |at| if dead.contains(&replicas(1, at)[0]) { old[at] } else { new[at] };
            let size: u64 = (0..PARTITIONS).map(size).sum();
            for sum in sums(1, &dead, &dead, &old, &new) {
                prop_assert_eq!((sum.bytes, sum.is_complete), (size, true));
            }
        }

        #[test]
        fn sum_is_extrapolated_until_the_nodes_have_counted_again(nodes in nodes(1..3)) {
            let sizes = [1_000; PARTITIONS];
            let died = sums(3, &nodes, &[], &sizes, &sizes);
            let returned = sums(3, &[], &nodes, &sizes, &sizes);
            for sum in died.into_iter().chain(returned) {
                prop_assert_eq!((sum.bytes, sum.is_complete), (8_000, false));
            }
        }
    }

    #[test]
    fn size_is_unknown_before_the_first_count() {
        let part = count(NodeId(0), 3, &[], &[1; PARTITIONS]).part;
        assert_eq!(Counted::default().sum(part, part), None);
    }
}
