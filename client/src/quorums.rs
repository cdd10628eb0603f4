//! Counts the replicas that can serve, given dead nodes, impaired nodes and cut links.

use std::collections::{BTreeMap, BTreeSet};

use torc_ring::{PartitionId, Quorum};

use crate::api::{ClusterView, Finding};
use crate::ring::{RingView, Routes};

/// The state of a member that may have lost records, and has not got them back yet.
pub(crate) const RECOVERING: &str = "recovering";

/// Names of nodes.
pub(crate) type Names<'a> = BTreeSet<&'a str>;

/// The distinct replica sets of a ring.
pub(crate) struct ReplicaSets<'a> {
    sets: BTreeSet<Vec<&'a str>>,
    recovering: Names<'a>,
}

impl<'a> ReplicaSets<'a> {
    /// Returns `None` if the ring is invalid.
    pub(crate) fn of(ring: &'a RingView) -> Option<Self> {
        let routes = Routes::compute(ring).ok()?;
        let names: BTreeMap<_, _> = ring
            .members
            .iter()
            .filter_map(|m| Some((m.id.parse::<torc_ring::NodeId>().ok()?, m.name.as_str())))
            .collect();
        let counts: BTreeSet<u8> = ring.buckets.iter().map(|bucket| bucket.n).collect();
        let mut sets = BTreeSet::new();
        for n in counts {
            for index in 0..routes.ring().partitions() {
                let owners = routes.ring().owners(n, PartitionId(index as u16));
                let set = owners.iter().map(|id| names.get(id).copied());
                let mut set = set.collect::<Option<Vec<_>>>()?;
                set.sort_unstable();
                sets.insert(set);
            }
        }
        let recovering = ring.members.iter().filter(|m| m.state == RECOVERING);
        Some(Self {
            sets,
            recovering: recovering.map(|m| m.name.as_str()).collect(),
        })
    }

    /// Returns how many replicas beyond a quorum the worst partition has without `lost`; negative if it has no quorum,
    /// and `None` without buckets.
    pub(crate) fn spare(&self, lost: &Names<'_>) -> Option<i64> {
        let spare = |set: &Vec<&str>| {
            let serves = |name: &&&str| !lost.contains(**name) && !self.recovering.contains(**name);
            // A set has at most 16 replicas.
            let serving = set.iter().filter(serves).count() as u8;
            i64::from(serving) - i64::from(Quorum::Quorum.required(set.len()) as u8)
        };
        self.sets.iter().map(spare).min()
    }
}

/// Returns the node that a finding takes out of all quorums, if any.
pub(crate) fn impaired_node(finding: &Finding) -> Option<&str> {
    let is_impaired = match finding.kind.as_str() {
        Finding::NOT_READY | Finding::DISK_STALLED | "store-corrupt" => true,
        // It has more cut links than it lists.
        Finding::PEER_UNREACHABLE => finding.unreachable_peer().is_none(),
        _ => false,
    };
    is_impaired.then_some(&finding.node)
}

/// Returns the nodes that refuse writes for lack of disk space.
pub(crate) fn full_disks(cluster: &ClusterView) -> impl Iterator<Item = &str> {
    let full = cluster.nodes.iter().filter(|n| n.disk_full == Some(true));
    let own = cluster.disk_full.then_some(&cluster.seen_from.name);
    let names = full.map(|node| &node.member.name).chain(own);
    names.map(String::as_str)
}

/// For each node that has a cut link and is not `lost`, returns the replicas that it cannot use as a coordinator:
/// `lost`, and the other ends of its cut links.
pub(crate) fn lost_by_coordinator<'a>(
    findings: &'a [Finding],
    lost: &Names<'a>,
) -> BTreeMap<&'a str, Names<'a>> {
    let mut all = BTreeMap::new();
    for finding in findings {
        let (node, Some(peer)) = (finding.node.as_str(), finding.unreachable_peer()) else {
            continue;
        };
        // One end may run a release that reports no links.
        for (from, to) in [(node, peer), (peer, node)] {
            if !lost.contains(from) && !lost.contains(to) {
                all.entry(from).or_insert_with(|| lost.clone()).insert(to);
            }
        }
    }
    all
}
