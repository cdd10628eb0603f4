//! Divides the counting of a bucket among the nodes, and adds up their parts.
//!
//! Every replica of every partition is counted once. A node counts its own replicas, and the first live replica of a
//! partition also counts it in place of each dead one. The last reports of dead nodes fill in only what no live node
//! has counted: partitions without a live replica, and those whose count is still running.

use torc_ring::{NodeId, Owners};
use torc_storage::Count;

use crate::status::BucketPart;

/// What one node is to count.
#[derive(Debug, Default)]
pub(super) struct Assignment {
    /// The nodes that were dead when the count began.
    dead: Vec<NodeId>,
    /// The number of replicas of all partitions, on all nodes.
    replicas: u64,
    /// How many of them this node stores.
    own: u64,
    /// How many of them it counts for dead nodes.
    substitutes: u64,
}

impl Assignment {
    /// Also returns the number of dead replicas that `node` counts in each partition, or nothing if there are none.
    pub(super) fn new<'a>(
        node: NodeId,
        dead: Vec<NodeId>,
        partitions: impl Iterator<Item = Owners<'a>>,
    ) -> (Self, Vec<u8>) {
        let (mut assignment, mut weights) = (Self::default(), Vec::new());
        for owners in partitions {
            let target = owners.target.into_iter().flatten();
            let arriving = target.filter(|it| !owners.current.contains(it));
            let replicas = owners.current.iter().chain(arriving);
            let is_first = replicas.clone().find(|it| !dead.contains(it)) == Some(&node);
            let weight = replicas.clone().filter(|it| is_first && dead.contains(it));
            let weight = weight.count() as u8;
            assignment.replicas += replicas.count() as u64;
            assignment.own += u64::from(owners.contains(node));
            assignment.substitutes += u64::from(weight);
            weights.push(weight);
        }
        if assignment.substitutes == 0 {
            weights = Vec::new();
        }
        (Self { dead, ..assignment }, weights)
    }

    /// Takes the result of a count that had this assignment's weights.
    pub(super) fn complete(self, count: &Count) -> Counted {
        // A node without partitions may have records that are being removed.
        let part = |keys, bytes, partitions| BucketPart {
            keys: if partitions > 0 { keys } else { 0 },
            bytes: if partitions > 0 { bytes } else { 0 },
            partitions,
            is_written: false,
        };
        Counted {
            own: part(count.keys, count.bytes, self.own),
            substitutes: part(count.weighted_keys, count.weighted_bytes, self.substitutes),
            assignment: self,
        }
    }
}

/// What one node has counted.
#[derive(Debug, Default)]
pub(super) struct Counted {
    assignment: Assignment,
    own: BucketPart,
    substitutes: BucketPart,
}

impl Counted {
    /// Returns whether exactly these nodes were dead when the count began.
    pub(super) fn assumes(&self, dead: &[NodeId]) -> bool {
        self.assignment.dead == dead
    }

    /// Returns the part to report. A node that has returned counts its replicas itself again.
    pub(super) fn part(&self, dead: &[NodeId]) -> BucketPart {
        let mut part = self.own;
        if self.assignment.dead.iter().all(|it| dead.contains(it)) {
            part.add(self.substitutes);
        }
        part
    }

    /// Returns the keys and bytes of the whole bucket, from the summed parts of all live and of all dead nodes. Returns
    /// `None` if nothing has been counted yet.
    pub(super) fn total(
        &self,
        partitions: u32,
        live: BucketPart,
        dead: BucketPart,
    ) -> Option<(u64, u64)> {
        let mut known = self.own;
        if known.partitions != u64::from(partitions) {
            let missing = self.assignment.replicas.saturating_sub(live.partitions);
            known = live;
            known.add(scale(dead, missing.min(dead.partitions)).unwrap_or_default());
        }
        scale(known, partitions.into()).map(|it| (it.keys, it.bytes))
    }
}

/// Returns the size of this many partitions of the part's average size, or `None` if the part has none.
fn scale(part: BucketPart, partitions: u64) -> Option<BucketPart> {
    let scale = |it: u64| it.saturating_mul(partitions).checked_div(part.partitions);
    Some(BucketPart {
        keys: scale(part.keys)?,
        bytes: scale(part.bytes)?,
        partitions,
        is_written: false,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NODES: u64 = 6;
    const PARTITIONS: usize = 8;

    fn owners(n: u64, partition: usize) -> Vec<NodeId> {
        let nodes = (0..n).map(|at| NodeId((partition as u64 + at) % NODES));
        nodes.collect()
    }

    /// Counts partitions of these sizes, as the store would.
    fn count(node: NodeId, n: u64, dead: &[NodeId], sizes: &[u64]) -> Counted {
        let all: Vec<_> = (0..PARTITIONS).map(|it| owners(n, it)).collect();
        let partitions = all.iter().map(|current| Owners {
            current,
            target: None,
        });
        let (assignment, weights) = Assignment::new(node, dead.to_vec(), partitions);
        let mut count = Count::default();
        for at in (0..PARTITIONS).filter(|at| all[*at].contains(&node)) {
            count.bytes += sizes[at];
            count.weighted_bytes += sizes[at] * u64::from(*weights.get(at).unwrap_or(&0));
        }
        assignment.complete(&count)
    }

    /// Returns the size that each live node computes. The dead nodes counted `old` while all were alive, and the live
    /// ones counted `new` while they took the nodes in `assumed` for dead.
    fn totals(n: u64, dead: &[NodeId], assumed: &[NodeId], old: &[u64], new: &[u64]) -> Vec<u64> {
        let live = (0..NODES).map(NodeId).filter(|it| !dead.contains(it));
        let counts: Vec<_> = live.map(|it| count(it, n, assumed, new)).collect();
        let [mut live_sum, mut dead_sum] = [BucketPart::default(); 2];
        for counted in &counts {
            live_sum.add(counted.part(dead));
        }
        for node in dead {
            dead_sum.add(count(*node, n, &[], old).part(&[]));
        }
        let total = |it: &Counted| it.total(PARTITIONS as u32, live_sum, dead_sum).unwrap().1;
        counts.iter().map(total).collect()
    }

    fn sizes() -> impl Strategy<Value = Vec<u64>> {
        prop::collection::vec(prop_oneof![Just(0), 0..1_000_000_u64], PARTITIONS)
    }

    fn some_nodes() -> impl Strategy<Value = Vec<NodeId>> {
        prop::sample::subsequence((0..NODES).map(NodeId).collect::<Vec<_>>(), 0..=2)
    }

    proptest! {
        #[test]
        fn size_is_exact_whatever_the_dead_nodes_last_reported(
            dead in some_nodes(), old in sizes(), new in sizes(),
        ) {
            for total in totals(3, &dead, &dead, &old, &new) {
                prop_assert_eq!(total, new.iter().sum::<u64>());
            }
        }

        #[test]
        fn size_does_not_jump_when_nodes_die_or_return(
            n in 1..=3_u64, nodes in some_nodes(), sizes in sizes(),
        ) {
            let died = totals(n, &nodes, &[], &sizes, &sizes);
            let returned = totals(n, &[], &nodes, &sizes, &sizes);
            for total in died.into_iter().chain(returned) {
                prop_assert_eq!(total, sizes.iter().sum::<u64>());
            }
        }

        #[test]
        fn partitions_without_a_live_replica_keep_their_last_size(
            dead in some_nodes(), sizes in sizes(),
        ) {
            for total in totals(1, &dead, &dead, &sizes, &sizes) {
                prop_assert_eq!(total, sizes.iter().sum::<u64>());
            }
        }
    }

    #[test]
    fn moving_partition_is_counted_for_its_dead_replicas_in_both_rings() {
        let [a, b, c, d] = [1, 2, 3, 4].map(NodeId);
        let (current, target) = ([a, b, c], [d, b, c]);
        let owners = Owners {
            current: &current,
            target: Some(&target),
        };
        let assign = |node| Assignment::new(node, vec![a, d], [owners].into_iter());
        assert_eq!((assign(b).0.replicas, assign(b).1), (4, vec![2]));
        assert_eq!((assign(c).0.own, assign(c).1), (1, vec![]));
    }
}
