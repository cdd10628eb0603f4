//! Quorum counting: decides when a quorum is met, and when it has become impossible.
//!
//! Invariant: each node counts once, even if its response is duplicated. In a joint config, current and
//! target replicas are counted separately (Ongaro, "Consensus: Bridging Theory and Practice", section 4.3).
//! A regional quorum counts parts of the rings instead.

use std::sync::Arc;

use smallvec::SmallVec;
use torc_ring::{NodeId, Owners};

/// A list with an item for each replica. With the usual three, it needs no allocation.
pub(crate) type PerReplica<T> = SmallVec<[T; 3]>;

/// The state of a quorum after the responses so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Not met yet, but still possible.
    Pending,
    /// Met in each ring.
    Met,
    /// Too many replicas failed for it to be met.
    Unreachable,
}

/// A quorum requirement: a partition's replicas, and how many must respond in each ring.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Need(Tally);

impl Need {
    /// Creates a requirement. `required` maps each ring's replica count to its quorum size.
    #[must_use]
    pub fn new(owners: Owners<'_>, required: impl Fn(usize) -> usize) -> Self {
        let current = owners.current;
        Self(match owners.target {
            None => Tally::new(current, required(current.len())),
            Some(target) => Tally::joint(
                current,
                required(current.len()),
                target,
                required(target.len()),
            ),
        })
    }

    /// Requires a majority of each of `parts`, which are subsets of the replicas. Other replicas do not count.
    #[must_use]
    pub fn majorities<'a>(owners: Owners<'_>, parts: impl Iterator<Item = &'a [NodeId]>) -> Self {
        let Self(mut tally) = Self::new(owners, |_| 0);
        let group = |part: &[NodeId]| Group {
            members: part
                .iter()
                .filter_map(|&node| tally.bit(node))
                .fold(0, |all, bit| all | bit),
            required: part.len() as u32 / 2 + 1,
        };
        tally.parts = Some(parts.map(group).collect());
        Self(tally)
    }

    /// Returns whether the replica's response counts towards the quorum.
    #[must_use]
    pub fn counts(&self, node: NodeId) -> bool {
        self.0.helps(node)
    }

    /// Returns an empty tally for this requirement.
    #[must_use]
    pub fn tally(&self) -> Tally {
        self.0.clone()
    }

    /// Restricts the replicas to those for which `may` is true, keeping the quorum sizes.
    #[must_use]
    pub fn only(self, may: impl Fn(NodeId) -> bool) -> Self {
        let Self(all) = self;
        assert_eq!(
            all.acked | all.failed,
            0,
            "a requirement holds no responses"
        );
        let kept: Vec<usize> = (0..all.nodes.len())
            .filter(|&at| may(all.nodes[at]))
            .collect();
        let narrowed = |group: Group| {
            let bits = kept
                .iter()
                .enumerate()
                .map(|(to, from)| ((group.members >> from) & 1) << to);
            Group {
                members: bits.sum(),
                ..group
            }
        };
        Self(Tally {
            nodes: kept.iter().map(|&at| all.nodes[at]).collect(),
            current: narrowed(all.current),
            target: all.target.map(narrowed),
            parts: all
                .parts
                .as_ref()
                .map(|parts| parts.iter().copied().map(narrowed).collect()),
            acked: 0,
            failed: 0,
        })
    }

    /// The replicas of both rings.
    #[must_use]
    pub fn nodes(&self) -> &[NodeId] {
        self.0.nodes()
    }

    /// Returns the number of rings in which `node` is a replica. If it is in both, one request counts in both.
    #[must_use]
    pub fn rings_of(&self, node: NodeId) -> usize {
        let Some(bit) = self.0.bit(node) else {
            return 0;
        };
        let is_in = |group: Group| usize::from(group.members & bit != 0);
        is_in(self.0.current) + self.0.target.map_or(0, is_in)
    }

    /// Whether the partition has two replica sets.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        self.0.target.is_some()
    }

    /// Whether the quorum is one count over all of its replicas.
    #[must_use]
    pub fn is_single_count(&self) -> bool {
        self.0.target.is_none() && self.0.parts.is_none()
    }

    /// Returns the required and available counts in the ring with the larger shortfall, or `None`
    /// if the `able` replicas and `extra` fallback replicas suffice.
    #[must_use]
    pub fn shortage(&self, able: impl Fn(NodeId) -> bool, extra: usize) -> Option<(u8, u8)> {
        let mut tally = self.tally();
        let mut extra = extra;
        for &node in self.nodes() {
            if able(node) {
                tally.ack(node);
            } else if extra > 0 {
                extra -= 1;
                tally.ack(node);
            }
        }
        let lacks = tally.verdict() != Verdict::Met || tally.nodes.is_empty();
        lacks.then(|| (tally.required().max(1), tally.received()))
    }

    /// Lowers each ring's quorum by one, for a mutant.
    pub(crate) fn lessened(mut self) -> Self {
        let lessen = |group: &mut Group| group.required -= u32::from(group.required > 1);
        lessen(&mut self.0.current);
        self.0.target.iter_mut().for_each(lessen);
        self
    }
}

/// The responses of one partition's replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tally {
    /// Two regions fit without an allocation.
    nodes: SmallVec<[NodeId; 6]>,
    current: Group,
    target: Option<Group>,
    /// The parts that a regional quorum counts.
    parts: Option<Arc<[Group]>>,
    acked: u32,
    failed: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Group {
    members: u32,
    required: u32,
}

/// Maximum number of replicas in a tally: two rings at the maximum n.
const NODES_MAX: usize = 2 * torc_ring::config::REPLICAS_MAX as usize;
const _: () = assert!(NODES_MAX <= u32::BITS as usize);

impl Tally {
    /// Waits for `required` of `owners`.
    #[must_use]
    pub fn new(owners: &[NodeId], required: usize) -> Self {
        assert!(
            owners.len() <= NODES_MAX,
            "a partition has at most {NODES_MAX} owners"
        );
        let members = mask(owners.len());
        Self {
            nodes: owners.into(),
            current: Group {
                members,
                required: required as u32,
            },
            target: None,
            parts: None,
            acked: 0,
            failed: 0,
        }
    }

    /// Waits for `required` of `owners` and, separately, for `required_target` of `target`.
    #[must_use]
    pub fn joint(
        owners: &[NodeId],
        required: usize,
        target: &[NodeId],
        required_target: usize,
    ) -> Self {
        let mut nodes = owners.to_vec();
        let mut members = 0_u32;
        for &node in target {
            let at = nodes.iter().position(|&n| n == node).unwrap_or_else(|| {
                nodes.push(node);
                nodes.len() - 1
            });
            assert!(at < NODES_MAX, "a partition has at most {NODES_MAX} owners");
            members |= 1 << at;
        }
        let current = Group {
            members: mask(owners.len()),
            required: required as u32,
        };
        let target = Group {
            members,
            required: required_target as u32,
        };
        Self {
            nodes: nodes.into(),
            current,
            target: Some(target),
            parts: None,
            acked: 0,
            failed: 0,
        }
    }

    /// All replicas of both rings.
    #[must_use]
    pub fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    /// Records an acknowledgement. Returns whether it is this replica's first.
    pub fn ack(&mut self, node: NodeId) -> bool {
        let Some(bit) = self.bit(node) else {
            return false;
        };
        let news = self.acked & bit == 0;
        self.acked |= bit;
        self.failed &= !bit;
        news
    }

    /// Records that a replica refused or will not respond. An earlier or later [`Self::ack`] takes precedence.
    pub fn fail(&mut self, node: NodeId) {
        if let Some(bit) = self.bit(node) {
            self.failed |= bit & !self.acked;
        }
    }

    /// Returns the state of the quorum.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        assert_eq!(self.acked & self.failed, 0, "a replica has one outcome");
        let members = self.current.members | self.target.map_or(0, |group| group.members);
        assert_eq!(members, mask(self.nodes.len()), "each replica is in a ring");
        assert_eq!(
            (self.acked | self.failed) & !members,
            0,
            "only replicas count"
        );

        let mut verdict = Verdict::Met;
        for group in self.groups() {
            if (self.acked & group.members).count_ones() >= group.required {
                continue;
            }
            if (group.members & !self.failed).count_ones() < group.required {
                return Verdict::Unreachable;
            }
            verdict = Verdict::Pending;
        }
        verdict
    }

    /// Whether an ack from `node` would help a ring that still lacks its quorum.
    #[must_use]
    pub fn helps(&self, node: NodeId) -> bool {
        let Some(bit) = self.bit(node).filter(|bit| self.acked & bit == 0) else {
            return false;
        };
        let lacks = |group: Group| {
            group.members & bit != 0 && (self.acked & group.members).count_ones() < group.required
        };
        self.groups().any(lacks)
    }

    /// Acks required in the ring with the larger shortfall.
    #[must_use]
    pub fn required(&self) -> u8 {
        self.tightest().0 as u8
    }

    /// Acks received in the ring with the larger shortfall.
    #[must_use]
    pub fn received(&self) -> u8 {
        self.tightest().1 as u8
    }

    /// Whether any replica has acknowledged.
    #[must_use]
    pub fn any(&self) -> bool {
        self.acked != 0
    }

    /// Replicas that have not acknowledged, in order.
    pub fn missing(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.outside(self.acked)
    }

    /// Replicas that have neither acknowledged nor failed, in order.
    pub fn silent(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.outside(self.acked | self.failed)
    }

    fn outside(&self, mask: u32) -> impl Iterator<Item = NodeId> + '_ {
        let nodes = self.nodes.iter().enumerate();
        nodes
            .filter(move |(at, _)| mask & (1 << at) == 0)
            .map(|(_, &node)| node)
    }

    /// Whether any replica has neither acknowledged nor failed.
    #[must_use]
    pub fn waiting(&self) -> bool {
        (self.acked | self.failed).count_ones() as usize != self.nodes.len()
    }

    /// Returns the groups that need a quorum.
    fn groups(&self) -> impl Iterator<Item = Group> + '_ {
        let (first, second) = match &self.parts {
            None => (std::slice::from_ref(&self.current), self.target.as_slice()),
            Some(parts) => (&parts[..], &[][..]),
        };
        first.iter().chain(second).copied()
    }

    fn tightest(&self) -> (u32, u32) {
        let count = |group: Group| (group.required, (self.acked & group.members).count_ones());
        let shortfall = |(required, received): (u32, u32)| required.saturating_sub(received);
        let tighter = |best, next| {
            if shortfall(next) > shortfall(best) {
                next
            } else {
                best
            }
        };
        self.groups().map(count).reduce(tighter).unwrap_or_default()
    }

    fn bit(&self, node: NodeId) -> Option<u32> {
        self.nodes.iter().position(|&n| n == node).map(|at| 1 << at)
    }
}

fn mask(len: usize) -> u32 {
    if len >= 32 { u32::MAX } else { (1 << len) - 1 }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);
    const D: NodeId = NodeId(4);
    const E: NodeId = NodeId(5);

    #[test]
    fn a_duplicate_ack_counts_once() {
        let mut tally = Tally::new(&[A, B, C], 2);
        assert!(tally.ack(A));
        assert!(!tally.ack(A));
        assert_eq!(tally.verdict(), Verdict::Pending);
        tally.ack(B);
        assert_eq!(tally.verdict(), Verdict::Met);
    }

    #[test]
    fn ack_from_non_replica_is_ignored() {
        let mut tally = Tally::new(&[A, B, C], 1);
        assert!(!tally.ack(D));
        assert_eq!(tally.verdict(), Verdict::Pending);
    }

    #[test]
    fn late_ack_overrides_a_refusal() {
        let mut tally = Tally::new(&[A, B, C], 2);
        tally.fail(A);
        assert_eq!(tally.verdict(), Verdict::Pending);
        tally.fail(B);
        assert_eq!(tally.verdict(), Verdict::Unreachable);
        tally.ack(B);
        assert_eq!(tally.verdict(), Verdict::Pending);
        tally.fail(B);
        tally.ack(C);
        assert_eq!(tally.verdict(), Verdict::Met);
        assert_eq!(tally.missing().collect::<Vec<_>>(), vec![A]);
    }

    #[test]
    fn a_joint_quorum_is_counted_in_each_ring() {
        // ABC -> ADE: a majority of the union is no majority of each.
        let mut tally = Tally::joint(&[A, B, C], 2, &[A, D, E], 2);
        tally.ack(B);
        tally.ack(C);
        tally.ack(A);
        assert_eq!(
            tally.verdict(),
            Verdict::Pending,
            "three of five, but one of the target's"
        );
        assert_eq!((tally.required(), tally.received()), (2, 1));
        tally.ack(E);
        assert_eq!(tally.verdict(), Verdict::Met);
    }

    fn joint(needs: usize) -> Need {
        let owners = Owners {
            current: &[A, B, C],
            target: Some(&[A, D, E]),
        };
        Need::new(owners, |_| needs)
    }

    #[test]
    fn replica_in_both_rings_counts_in_both() {
        assert_eq!([A, B, D].map(|node| joint(2).rings_of(node)), [2, 1, 1]);
        assert_eq!(joint(2).rings_of(NodeId(9)), 0);
        assert!(joint(2).is_joint());
        let calm = Owners {
            current: &[A],
            target: None,
        };
        assert!(!Need::new(calm, |_| 1).is_joint());
    }

    #[test]
    fn excluding_replicas_keeps_quorum_size() {
        // Without A and C, the current ring has only B, and the target ring D and E.
        let fewer = joint(2).only(|node| node != A && node != C);
        assert_eq!(fewer.nodes(), [B, D, E]);
        let mut tally = fewer.tally();
        assert_eq!(tally.verdict(), Verdict::Unreachable);
        let mut enough = joint(1).only(|node| node != A && node != C).tally();
        enough.ack(B);
        assert_eq!(enough.verdict(), Verdict::Pending, "the target lacks one");
        assert!(enough.helps(D) && !enough.helps(B));
        enough.ack(E);
        assert_eq!(enough.verdict(), Verdict::Met);
        tally.ack(D);
        tally.ack(E);
        assert_eq!((tally.required(), tally.received()), (2, 0));
    }

    #[test]
    fn shortage_reports_the_worse_ring() {
        assert_eq!(joint(2).shortage(|node| node != B, 0), None);
        assert_eq!(joint(2).shortage(|node| node == A, 0), Some((2, 1)));
        assert_eq!(
            joint(2).shortage(|node| node == B || node == C, 0),
            Some((2, 0))
        );
        // Fallback replicas replace the first unavailable replicas.
        assert_eq!(joint(2).shortage(|node| node == A || node == D, 1), None);
        assert_eq!(joint(2).shortage(|node| node == A, 1), Some((2, 1)));
        assert_eq!(joint(2).shortage(|node| node == A, 3), None);
    }

    #[test]
    fn silent_lists_replicas_without_response() {
        let mut tally = Tally::new(&[A, B, C], 2);
        tally.ack(A);
        tally.fail(B);
        assert_eq!(tally.silent().collect::<Vec<_>>(), [C]);
        assert!(tally.waiting());
        tally.fail(C);
        assert!(!tally.waiting());
    }
}
