//! The condition of each member and link, from the cluster's reports.

use std::collections::{BTreeMap, BTreeSet};

use crate::api::{ClusterView, Finding};
use crate::ring::RingView;

/// A member's ability to serve as a replica, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Condition {
    Working,
    /// It serves reads, but may refuse writes.
    NoWrites,
    /// It has not shown that it serves, but may still be coordinating requests.
    Unconfirmed,
    Down,
}

/// The faults of a cluster. Members are indexes into [`RingView::members`].
#[derive(Clone, Debug)]
pub(crate) struct Faults {
    pub(super) conditions: Vec<Condition>,
    /// The other ends of each member's cut links.
    pub(super) cuts: BTreeMap<usize, BTreeSet<usize>>,
    /// Whether a healing member counts for reads outside its holes. No forecast of a further failure may assume that,
    /// because snapshots leave such a member out everywhere.
    pub(super) counts_healing: bool,
}

impl Faults {
    /// Collects the faults that the cluster reports. Nodes that are only starting or stopping count as working.
    pub(crate) fn reported(ring: &RingView, cluster: &ClusterView) -> Self {
        let mut faults = Self {
            conditions: vec![Condition::Working; ring.members.len()],
            cuts: BTreeMap::new(),
            counts_healing: false,
        };
        for (at, member) in ring.members.iter().enumerate() {
            let seen = cluster.nodes.iter().find(|it| it.member.id == member.id);
            if !seen.map_or(member.alive, |it| it.member.alive) {
                faults.worsen(at, Condition::Down);
            } else if seen.is_some_and(|it| it.disk_full == Some(true)) {
                faults.worsen(at, Condition::NoWrites);
            }
        }
        let own = &cluster.seen_from.name;
        if cluster.not_ready.is_some() {
            faults.worsen_named(ring, own, Condition::Down);
        } else if cluster.disk_full || cluster.clock_trusted == Some(false) {
            faults.worsen_named(ring, own, Condition::NoWrites);
        }
        for finding in cluster.findings.iter().filter(|it| it.unhealthy) {
            faults.worsen_named(ring, &finding.node, condition(finding));
            let peers = finding.unreachable_peer().into_iter();
            for peer in peers.flat_map(|name| named(ring, name)) {
                for node in named(ring, &finding.node) {
                    // One end may run a release that reports no links.
                    faults.cuts.entry(node).or_default().insert(peer);
                    faults.cuts.entry(peer).or_default().insert(node);
                }
            }
        }
        faults
    }

    pub(crate) fn worsen(&mut self, member: usize, condition: Condition) {
        self.conditions[member] = self.conditions[member].max(condition);
    }

    pub(crate) fn worsen_named(&mut self, ring: &RingView, name: &str, condition: Condition) {
        named(ring, name).for_each(|at| self.worsen(at, condition));
    }
}

/// A joining node may have the name of the member that it replaces.
fn named<'a>(ring: &'a RingView, name: &'a str) -> impl Iterator<Item = usize> + 'a {
    (0..ring.members.len()).filter(move |&at| ring.members[at].name == name)
}

/// Returns the condition of the node that reports `finding`.
pub(crate) fn condition(finding: &Finding) -> Condition {
    match finding.kind.as_str() {
        Finding::NOT_READY | Finding::DISK_STALLED | "disk-unreadable" | "store-corrupt" => {
            Condition::Down
        }
        // It has more cut links than it lists.
        Finding::PEER_UNREACHABLE if finding.unreachable_peer().is_none() => Condition::Down,
        "clock-untrusted" | "clock-ahead" => Condition::NoWrites,
        _ => Condition::Working,
    }
}
