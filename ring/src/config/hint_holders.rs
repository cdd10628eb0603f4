//! The members that may still hold counted hints for partitions of which they are no longer fallback replicas.
//!
//! A counted hint may be the only record of an acknowledged write, so no floor may pass it. Invariant: a member that
//! can hold one for a partition is a fallback replica of it, or is listed here. An entry ends when the member leaves,
//! or reports under the latest ring version that it has delivered those hints. Source: protocol, section 7.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::config::extensions::Section;
use crate::config::version::Feature;
use crate::config::{Config, ConflictMode, NodeId};
use crate::placement::Ring;
use crate::placement::token::PartitionId;

/// Maximum number of partitions in all entries together. Beyond it, the largest entries cover every partition.
const LISTED_MAX: usize = 16_384;

/// The former fallback replicas that have not reported their hints as delivered.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HintHolders(BTreeMap<NodeId, Partitions>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Partitions {
    All,
    Listed(BTreeSet<PartitionId>),
}

impl Partitions {
    fn listed(&self) -> usize {
        match self {
            Self::All => 0,
            Self::Listed(partitions) => partitions.len(),
        }
    }
}

impl Section for HintHolders {
    const FEATURE: Feature = Feature::AbsentMembers;

    fn validate(&self, config: &Config) -> Result<(), String> {
        if self.listed() > LISTED_MAX {
            return Err(format!("it lists more than {LISTED_MAX} partitions"));
        }
        match self.nodes().find(|&node| !config.is_current(node)) {
            Some(node) => Err(format!("node {node} is not a member")),
            None => Ok(()),
        }
    }
}

impl HintHolders {
    /// Returns the listed members.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.0.keys().copied()
    }

    /// Returns whether `node` is listed for any partition.
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.0.contains_key(&node)
    }

    /// Returns whether `node` is listed for the partition, in any bucket.
    #[must_use]
    pub fn holds(&self, node: NodeId, partition: PartitionId) -> bool {
        self.0.get(&node).is_some_and(|held| match held {
            Partitions::All => true,
            Partitions::Listed(partitions) => partitions.contains(&partition),
        })
    }

    /// Returns the members that are listed for the partition.
    pub fn of(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> {
        self.nodes()
            .filter(move |&node| self.holds(node, partition))
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(NodeId) -> bool) {
        self.0.retain(|&node, _| keep(node));
    }

    fn listed(&self) -> usize {
        self.0.values().map(Partitions::listed).sum()
    }

    fn insert(&mut self, node: NodeId, partition: PartitionId) {
        let entry = self.0.entry(node);
        if let Partitions::Listed(partitions) = entry.or_insert(Partitions::Listed(BTreeSet::new()))
        {
            partitions.insert(partition);
        }
    }

    fn enforce_limit(&mut self) {
        while self.listed() > LISTED_MAX
            && let Some(largest) = self.0.values_mut().max_by_key(|held| held.listed())
        {
            *largest = Partitions::All;
        }
    }
}

impl Config {
    /// Returns [`Self::switched`], with the fallback replicas that lose a partition listed as hint holders. This is
    /// the config that ends a ring change; it costs two computations of the ring.
    #[must_use]
    pub fn completed(&self) -> Option<Self> {
        let mut next = self.switched()?;
        if !self.supports(Feature::AbsentMembers) {
            return Some(next);
        }
        let (before, after) = (Ring::compute(self), Ring::compute(&next));
        let mut holders = next.extensions.hint_holders.clone();
        let mut seen = BTreeSet::new();
        for (old, new) in self.buckets.iter().zip(&next.buckets) {
            let has_hints = old.conflict != ConflictMode::Linearizable;
            if !has_hints || !seen.insert((old.n, &old.replicas, new.n, &new.replicas)) {
                continue;
            }
            for partition in (0..before.partitions()).map(|index| PartitionId(index as u16)) {
                let kept = after.stand_ins_of(new, partition);
                for &node in before.stand_ins_of(old, partition) {
                    if !kept.contains(&node) && next.is_current(node) {
                        holders.insert(node, partition);
                    }
                }
            }
        }
        holders.enforce_limit();
        next.extensions.hint_holders = holders;
        Some(next)
    }

    /// Returns the next config, which no longer lists these members as hint holders.
    #[must_use]
    pub fn without_hint_holders(&self, cleared: &BTreeSet<NodeId>) -> Self {
        let mut extensions = self.extensions.clone();
        let holders = &mut extensions.hint_holders;
        holders.retain(|node| !cleared.contains(&node));
        self.with_extensions(extensions)
    }

    /// Returns whether `later` differs from this config only in its version and its hint holders.
    #[must_use]
    pub fn differs_only_in_hint_holders(&self, later: &Self) -> bool {
        let mut same = self.clone();
        same.version = later.version;
        let holders = &mut same.extensions.hint_holders;
        holders.clone_from(&later.extensions.hint_holders);
        same == *later
    }

    /// Lists every member for all partitions if this config is the first to record hint holders. Earlier ring
    /// changes may have left counted hints anywhere.
    pub(crate) fn assume_hints_everywhere(&mut self, before: &Self) {
        let is_first =
            self.supports(Feature::AbsentMembers) && !before.supports(Feature::AbsentMembers);
        if is_first && before.last_change.is_some() {
            let members = self.current.iter().map(|it| (it.id, Partitions::All));
            self.extensions.hint_holders = HintHolders(members.collect());
        }
    }
}
