//! Counts the replicas that can serve, given dead nodes, impaired nodes and cut links.

use std::collections::{BTreeMap, BTreeSet};

use torc_ring::{NodeId, PartitionId, Quorum};

use crate::api::{BucketPlacement, ClusterView, Finding, RingRegion};
use crate::ring::{RingBucket, RingView, Routes};

/// The state of a member that may have lost records and has not recovered them yet.
pub(crate) const RECOVERING: &str = "recovering";

/// Names of nodes.
pub(crate) type Names<'a> = BTreeSet<&'a str>;

/// The distinct replica sets of a ring.
pub(crate) struct ReplicaSets<'a> {
    /// The replicas of a partition in each region, with the majority that their bucket needs.
    sets: BTreeSet<(Majority, Vec<Vec<&'a str>>)>,
    /// The members of each region. A cluster without regions counts as one.
    regions: Vec<Names<'a>>,
    recovering: Names<'a>,
}

/// The replicas of which a request needs more than half.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Majority {
    OfAll,
    Local,
    InEachRegion,
}

impl<'a> ReplicaSets<'a> {
    /// Returns `None` if the ring is invalid.
    pub(crate) fn of(
        ring: &'a RingView,
        regions: &[RingRegion],
        placement: &[BucketPlacement],
    ) -> Option<Self> {
        let mut parts: Vec<RingView> = regions.iter().map(|it| ring.within(it)).collect();
        if parts.is_empty() {
            parts.push(ring.clone());
        }
        // The first nodes of a new region hold nothing yet.
        parts.retain(|part| part.members.iter().any(|m| m.state != "joining"));
        let routes = parts.iter().map(|part| Routes::compute(part).ok());
        let routes: Vec<Routes> = routes.collect::<Option<_>>()?;
        let names: BTreeMap<NodeId, &str> = ring
            .members
            .iter()
            .filter_map(|m| Some((m.id.parse().ok()?, m.name.as_str())))
            .collect();
        let layout = |bucket: &RingBucket| {
            let placed = placement.iter().find(|it| it.bucket == bucket.name);
            let majority = match placed.map(|it| it.quorum.as_str()) {
                Some("local") => Majority::Local,
                Some("each") => Majority::InEachRegion,
                _ => Majority::OfAll,
            };
            let count = |routes: &Routes| routes.config().bucket(&bucket.name).map_or(0, |it| it.n);
            (majority, routes.iter().map(count).collect())
        };
        let layouts: BTreeSet<(Majority, Vec<u8>)> = ring.buckets.iter().map(layout).collect();
        let mut sets = BTreeSet::new();
        for (majority, counts) in layouts {
            for index in 0..routes.first()?.ring().partitions() {
                let in_region = |(routes, &n): (&Routes, &u8)| {
                    let owners = routes.ring().owners(n, PartitionId(index as u16));
                    let set = owners.iter().map(|id| names.get(id).copied());
                    let mut set = set.collect::<Option<Vec<_>>>()?;
                    set.sort_unstable();
                    Some(set)
                };
                let set: Option<_> = routes.iter().zip(&counts).map(in_region).collect();
                sets.insert((majority, set?));
            }
        }
        let members = |routes: &Routes| {
            let current = routes.config().current.iter();
            current.filter_map(|m| names.get(&m.id).copied()).collect()
        };
        let recovering = ring.members.iter().filter(|m| m.state == RECOVERING);
        Some(Self {
            sets,
            regions: routes.iter().map(members).collect(),
            recovering: recovering.map(|m| m.name.as_str()).collect(),
        })
    }

    /// Returns how many replicas beyond a quorum the worst partition has without `lost`, in the worst region that has a
    /// member left; negative if it has no quorum, and `None` without buckets.
    pub(crate) fn spare(&self, lost: &Names<'_>) -> Option<i64> {
        let remains = |at: &usize| self.regions[*at].iter().any(|name| !lost.contains(*name));
        let remaining = (0..self.regions.len()).filter(remains);
        let spares = remaining.filter_map(|at| self.spare_in(Some(at), lost));
        spares.min().or_else(|| self.spare_in(None, lost))
    }

    /// Like [`Self::spare`], for requests to the region of `node`.
    pub(crate) fn spare_through(&self, node: &str, lost: &Names<'_>) -> Option<i64> {
        self.spare_in(self.regions.iter().position(|it| it.contains(node)), lost)
    }

    fn spare_in(&self, region: Option<usize>, lost: &Names<'_>) -> Option<i64> {
        let beyond_majority = |groups: &[Vec<&str>]| {
            let serves = |name: &&&str| !lost.contains(**name) && !self.recovering.contains(**name);
            let replicas = || groups.iter().flatten();
            // A set has at most 16 replicas.
            let serving = replicas().filter(serves).count() as u8;
            i64::from(serving) - i64::from(Quorum::Quorum.required(replicas().count()) as u8)
        };
        let spare = |(majority, groups): &(Majority, Vec<Vec<&str>>)| {
            let counted = |(at, group): &(usize, &Vec<&str>)| {
                !group.is_empty()
                    && match majority {
                        Majority::OfAll => false,
                        Majority::Local => Some(*at) == region,
                        Majority::InEachRegion => true,
                    }
            };
            let by_region = groups.iter().enumerate().filter(counted);
            let least = by_region
                .map(|(at, _)| beyond_majority(&groups[at..=at]))
                .min();
            least.unwrap_or_else(|| beyond_majority(groups))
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
