//! Measures what this shard has yet to compare, and lets the background rates rise meanwhile.

use std::collections::BTreeSet;

use super::Repair;
use super::antientropy::PairId;
use crate::shard::pace::Pace;
use crate::shard::topology::Topology;
use crate::types::time::Mono;

impl Repair {
    pub(crate) fn pace(&mut self) -> &mut Pace {
        &mut self.shared.budgets.pace
    }

    /// Returns the number of pairs that are to catch up or in doubt. Those with a dead peer cannot progress.
    ///
    /// Also returns the number of their partitions that have had no session since `idle_at`.
    pub(crate) fn left(&self, topo: &Topology, idle_at: Mono) -> (u64, u64) {
        let pairs = self.catch_up.wanted().chain(self.schedule.doubted());
        let pairs: BTreeSet<PairId> = pairs.filter(|it| !topo.dead.contains(&it.1)).collect();
        let mut partitions: BTreeSet<_> = pairs.iter().map(|it| it.0).collect();
        partitions.retain(|&it| !self.schedule.has_merged_any(it, idle_at));
        (pairs.len() as u64, partitions.len() as u64)
    }
}
