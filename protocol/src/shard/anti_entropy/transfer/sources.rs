//! The sources that one partition's transfer needs.
//!
//! A `local` write is only on a majority of one region, which a majority of all replicas can miss. So a transfer also
//! needs a majority of this node's region, whose `local` reads it will serve, and of every region that the bucket
//! leaves. A region that stays keeps its own writes. A recovery also needs half of this node's region.
//!
//! Some target replica also merges from each replica that loses the partition, which may hold the only record of a
//! write with `w=one`.
//!
//! A region that is new to a bucket has no local source. Its first replica fetches the partition, and the others copy
//! from that one before they compare with their sources, so that the data crosses between regions once.

use torc_ring::{Feature, NodeId, Owners, PartitionId, Ring};

use crate::io::shard::View;
use crate::mutant::Mutant;
use crate::shard::topology::Topology;

/// A partition that is not complete in a group of buckets.
#[derive(Debug)]
pub(super) struct Item {
    /// Current replicas not yet merged from, in the order in which they are tried.
    sources: Vec<NodeId>,
    quotas: Vec<Quota>,
    /// The new replica to copy from first.
    pub(super) seed: Option<NodeId>,
    /// The transfer may be skipped if the disk is full, or its sources are down.
    pub(super) may_lack: bool,
    /// Most target replicas are new, so every read of the partition hits one that may be empty and needs read repair.
    pub(super) urgent: bool,
}

/// A set of current replicas, and the number of them that are still needed as sources.
#[derive(Debug)]
struct Quota {
    among: Vec<NodeId>,
    missing: usize,
}

impl Item {
    /// Returns `None` if the partition needs no transfer. Without `by_region`, all writes are on a majority of all replicas.
    /// `lacks` tells whether a replica may lack records of the partition.
    pub(super) fn new(
        topo: &Topology,
        view: &View,
        owners: Owners<'_>,
        by_region: bool,
        partition: PartitionId,
        lacks: impl Fn(NodeId) -> bool,
    ) -> Option<Self> {
        let (node, config, ring) = (topo.node(), &view.config, &view.ring);
        let (current, target) = (owners.current, owners.target.unwrap_or_default());
        let retained = current.contains(&node);
        let counts = |o: NodeId| !lacks(o) || topo.has(Mutant::RecoveringCounts);
        let is_there = |o: &NodeId| *o != node && !topo.is_abandoned(config, *o);
        let quota = |set: &[NodeId]| Quota {
            among: set
                .iter()
                .copied()
                .filter(|o| is_there(o) && counts(*o))
                .collect(),
            missing: match (set.contains(&node), counts(node)) {
                (false, _) => set.len() / 2 + 1,
                (true, true) => set.len() / 2,
                // If a majority including this node acknowledged a write, any ⌈n/2⌉ others include one that has it.
                (true, false) => set.len().div_ceil(2),
            },
        };
        let sets = if by_region {
            quorum_sets(topo, ring, owners)
        } else {
            vec![current]
        };
        let mut quotas: Vec<Quota> = sets.into_iter().map(quota).collect();
        let mut sources: Vec<NodeId> = current.iter().copied().filter(is_there).collect();
        if quotas.iter().any(|quota| quota.among.len() < quota.missing) {
            // Too few are healthy. If an acknowledged write survives at all, one of the remaining replicas has it.
            quotas = vec![Quota {
                among: sources.clone(),
                missing: sources.len(),
            }];
        } else {
            sources.retain(|&source| counts(source));
        }
        for loser in losers_to_read(topo, view, owners) {
            if !sources.contains(&loser) {
                sources.push(loser);
            }
            quotas.push(Quota {
                among: vec![loser],
                missing: 1,
            });
        }
        for quota in &mut quotas {
            if topo.has(Mutant::SingleSource) {
                quota.missing = quota.missing.min(1);
            }
            if retained && topo.has(Mutant::RetainedNotCovered) {
                quota.missing = 0;
            }
        }
        let first = usize::from(partition.0).checked_rem(sources.len())?;
        sources.rotate_left(first);
        // Local sources first, then those that count twice.
        let counted = |source: &NodeId| {
            quotas
                .iter()
                .filter(|quota| quota.among.contains(source))
                .count()
        };
        sources.sort_by_key(|source| (topo.is_remote(*source), std::cmp::Reverse(counted(source))));
        // The first session copies the data, and a leaving node should not be everyone's first source.
        let is_loser = |source: &NodeId| owners.target.is_some() && !target.contains(source);
        if let [first, second, ..] = sources[..]
            && is_loser(&first)
            && topo.is_remote(first) == topo.is_remote(second)
            && usize::from(partition.0) % current.len() != 0
            && view.config.supports(Feature::AbsentMembers)
        {
            sources.swap(0, 1);
        }
        let is_new_region = current.iter().all(|&owner| topo.is_remote(owner));
        let first_here = target.iter().copied().find(|&owner| !topo.is_remote(owner));
        let in_region_of = |owners: &[NodeId], other| {
            owners
                .iter()
                .filter(|&&owner| ring.same_region(owner, other))
                .count()
        };
        let shrinks = current
            .iter()
            .any(|&owner| in_region_of(target, owner) < in_region_of(current, owner));
        let new = target.iter().filter(|owner| !current.contains(owner));
        let item = Self {
            sources,
            quotas,
            seed: first_here.filter(|&first| is_new_region && first != node),
            may_lack: retained && !lacks(node) && !shrinks,
            urgent: 2 * new.count() > target.len(),
        };
        let is_needed = item.wanted().next().is_some();
        is_needed.then_some(item)
    }

    /// Returns the sources that would bring the transfer closer to completion, best first.
    pub(super) fn wanted(&self) -> impl Iterator<Item = NodeId> {
        self.sources.iter().copied().filter(|source| {
            let helps = |quota: &Quota| quota.missing > 0 && quota.among.contains(source);
            self.quotas.iter().any(helps)
        })
    }

    /// Returns the sources without which a quota cannot be met, among those that `is_missing`.
    pub(super) fn missing_sources(&self, is_missing: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let mut missing = Vec::new();
        for quota in &self.quotas {
            let left = quota.among.iter().filter(|it| self.sources.contains(it));
            let (down, up): (Vec<NodeId>, Vec<NodeId>) = left.partition(|&&it| is_missing(it));
            if up.len() < quota.missing {
                missing.extend(down);
            }
        }
        missing
    }

    /// Counts a complete session with `source`.
    pub(super) fn merged(&mut self, source: NodeId) {
        let Some(at) = self.sources.iter().position(|&other| other == source) else {
            return;
        };
        self.sources.remove(at);
        self.seed = None;
        for quota in self
            .quotas
            .iter_mut()
            .filter(|quota| quota.among.contains(&source))
        {
            quota.missing = quota.missing.saturating_sub(1);
        }
    }
}

/// Returns the replicas that lose the partition, and that this node must merge from. That falls to the new replicas in
/// the loser's region; failing those to all target replicas there, and failing those to all target replicas.
fn losers_to_read(topo: &Topology, view: &View, owners: Owners<'_>) -> Vec<NodeId> {
    let (node, current) = (topo.node(), owners.current);
    let target = owners.target.unwrap_or_default();
    if !view.config.supports(Feature::AbsentMembers)
        || !target.contains(&node)
        || topo.has(Mutant::LoserUnread)
    {
        return Vec::new();
    }
    let is_heir = |loser: NodeId| {
        let is_near = |owner: &&NodeId| view.ring.same_region(**owner, loser);
        let mut near = target.iter().filter(is_near).peekable();
        if near.peek().is_none() {
            return true;
        }
        let has_new = near.any(|owner| !current.contains(owner));
        !topo.is_remote(loser) && (!has_new || !current.contains(&node))
    };
    let is_skipped = |loser: NodeId| {
        topo.is_abandoned(&view.config, loser)
            || (topo.has(Mutant::SwitchSkipsLoser) && topo.dead.contains(&loser))
            // Reading the losers would hide these bugs.
            || if topo.is_remote(loser) {
                topo.has(Mutant::TransferOnlyLocal) || topo.has(Mutant::LeavingRegionUnread)
            } else {
                topo.has(Mutant::TransferIgnoresRegion)
            }
    };
    let losers = current.iter().copied().filter(|it| !target.contains(it));
    losers
        .filter(|&loser| !is_skipped(loser) && is_heir(loser))
        .collect()
}

/// Returns the sets of current replicas whose majorities may hold a write that this node must have.
fn quorum_sets<'a>(topo: &Topology, ring: &Ring, owners: Owners<'a>) -> Vec<&'a [NodeId]> {
    let (node, current) = (topo.node(), owners.current);
    let target = owners.target.filter(|target| target.contains(&node));
    let ignores_regions = match target {
        Some(_) => Mutant::TransferIgnoresRegion,
        None => Mutant::RecoveryIgnoresRegion,
    };
    if topo.has(ignores_regions) {
        return vec![current];
    }
    if target.is_some() && topo.has(Mutant::TransferOnlyLocal) {
        return vec![ring.local_owners(node, current)];
    }
    let leaves = |part: &[NodeId]| {
        target.is_some_and(|target| {
            target
                .iter()
                .all(|&owner| !ring.same_region(owner, part[0]))
        }) && !topo.has(Mutant::LeavingRegionUnread)
    };
    let is_needed =
        |part: &&[NodeId]| part.len() < current.len() && (!topo.is_remote(part[0]) || leaves(part));
    ring.by_region(current)
        .filter(is_needed)
        .chain([current])
        .collect()
}

#[cfg(test)]
impl Item {
    pub(super) fn single(source: NodeId, urgent: bool) -> Self {
        Self {
            sources: vec![source],
            quotas: vec![Quota {
                among: vec![source],
                missing: 1,
            }],
            seed: None,
            may_lack: false,
            urgent,
        }
    }
}
