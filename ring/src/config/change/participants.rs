//! The members that a ring change cannot finish without.
//!
//! A member that keeps exactly its partitions is like any lagging replica afterwards, so the change need not wait
//! for it. One that gains a partition would lack earlier writes. One that loses a partition may hold the only copy
//! of a write, and would go on serving it under the old ring. Source: protocol, section 4, "Ring changes".

use std::collections::BTreeSet;

use crate::config::{Config, NodeId};
use crate::placement::Ring;
use crate::placement::token::PartitionId;

/// The requirements of one joint config.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Participants {
    /// Joiners, and members that gain a partition.
    pub gaining: BTreeSet<NodeId>,
    /// Members that leave or lose a partition, except those that are removed as dead.
    pub losing: BTreeSet<NodeId>,
    /// The members of the target ring, of which a majority must finish. Otherwise no config could follow the switch.
    pub target: Vec<NodeId>,
    /// Sets of target replicas of which a majority must finish, because the partition has fewer replicas afterwards.
    pub shrunk: BTreeSet<Vec<NodeId>>,
    /// Sets of current replicas, each with the number of them that a transfer reads.
    sources: BTreeSet<(Vec<NodeId>, usize)>,
}

impl Participants {
    /// Computes the requirements of a joint config; there are none in any other.
    #[must_use]
    pub fn of(config: &Config) -> Self {
        let Some(members) = &config.target else {
            return Self::default();
        };
        let target: Vec<NodeId> = members.iter().map(|member| member.id).collect();
        let joiners = target.iter().copied().filter(|&id| !config.is_current(id));
        let mut all = Self {
            gaining: joiners.collect(),
            losing: config.departing().collect(),
            target,
            ..Self::default()
        };
        let ring = Ring::compute(config);
        let mut seen = BTreeSet::new();
        for bucket in &config.buckets {
            if !seen.insert((config.placement(bucket), config.target_placement(bucket))) {
                continue;
            }
            for index in 0..ring.partitions() {
                let owners = ring.owners_of(bucket, PartitionId(index as u16));
                if let Some(target) = owners.target {
                    all.add_move(config, &ring, owners.current, target);
                }
            }
        }
        all
    }

    fn add_move(&mut self, config: &Config, ring: &Ring, current: &[NodeId], target: &[NodeId]) {
        let is_there = |node: &NodeId| !config.abandoned.contains(node);
        let gains = target.iter().filter(|node| !current.contains(node));
        let loses = current.iter().filter(|node| !target.contains(node));
        self.gaining.extend(gains.clone());
        self.losing.extend(loses.clone().copied().filter(is_there));

        let sorted = |nodes: &[NodeId], region_of: Option<NodeId>| {
            let is_inside = |node: &NodeId| region_of.is_none_or(|it| ring.same_region(it, *node));
            let mut nodes: Vec<NodeId> = nodes.iter().copied().filter(is_inside).collect();
            nodes.sort_unstable();
            nodes
        };
        // All replicas, and those of each region that changes.
        let scopes = gains.chain(loses).copied().map(Some).chain([None]);
        let scopes: Vec<_> = scopes
            .map(|scope| (sorted(current, scope), sorted(target, scope)))
            .collect();
        let shrinks = scopes.iter().any(|(old, new)| new.len() < old.len());
        for (mut old, new) in scopes {
            let majority = old.len() / 2 + 1;
            old.retain(is_there);
            let needed = majority.min(old.len());
            self.sources.insert((old, needed));
            if shrinks && !new.is_empty() {
                self.shrunk.insert(new);
            }
        }
    }

    /// Returns the members of `unfinished` whose reports the switch needs.
    #[must_use]
    pub fn required(&self, unfinished: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let involved = self.gaining.union(&self.losing);
        let mut required: BTreeSet<NodeId> = involved
            .copied()
            .filter(|node| unfinished.contains(node))
            .collect();
        for set in self.shrunk.iter().chain([&self.target]) {
            required.extend(shortfall(set, set.len() / 2 + 1, unfinished));
        }
        required
    }

    /// Returns the members of `absent` that the change would wait for if it began now.
    #[must_use]
    pub fn awaited(&self, absent: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let mut awaited = self.required(absent);
        for (set, needed) in &self.sources {
            awaited.extend(shortfall(set, *needed, absent));
        }
        awaited
    }
}

/// Returns the members of `set` that are in `missing`, if fewer than `needed` remain without them.
fn shortfall(set: &[NodeId], needed: usize, missing: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let mut lacking = set.to_vec();
    lacking.retain(|node| missing.contains(node));
    if set.len() - lacking.len() >= needed {
        lacking.clear();
    }
    lacking
}
