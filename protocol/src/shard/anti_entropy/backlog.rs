//! Measures what this shard has yet to compare, and lets the background rates rise meanwhile.

use std::collections::BTreeSet;

use super::AntiEntropy;
use super::schedule::PairId;
use crate::shard::pace::Pace;
use crate::shard::topology::Topology;
use crate::types::time::Mono;

/// What a shard has yet to compare.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backlog {
    /// The pairs that are to catch up or in doubt. Those with a dead peer cannot progress, and do not count.
    pub(crate) pairs: u64,
    /// Their partitions that have had no session since the shard was last idle.
    pub(crate) partitions: u64,
}

impl AntiEntropy {
    pub(crate) fn pace(&mut self) -> &mut Pace {
        &mut self.shared.budgets.pace
    }

    pub(crate) fn backlog(&self, topo: &Topology, idle_at: Mono) -> Backlog {
        let pairs = self.catch_up.wanted().chain(self.schedule.doubted());
        let pairs: BTreeSet<PairId> = pairs.filter(|it| !topo.dead.contains(&it.1)).collect();
        let mut partitions: BTreeSet<_> = pairs.iter().map(|it| it.0).collect();
        partitions.retain(|&it| !self.schedule.has_merged_any(it, idle_at));
        Backlog {
            pairs: pairs.len() as u64,
            partitions: partitions.len() as u64,
        }
    }
}
