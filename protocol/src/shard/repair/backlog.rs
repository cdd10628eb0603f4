//! Measures what this shard has yet to compare, and lets the background rates rise meanwhile.

use super::Repair;
use super::antientropy::PairId;
use crate::shard::pace::Pace;
use crate::shard::topology::Topology;

impl Repair {
    pub(crate) fn pace(&mut self) -> &mut Pace {
        &mut self.shared.budgets.pace
    }

    /// Returns the number of pairs that are to catch up or in doubt. Those with a dead peer cannot progress.
    pub(crate) fn pairs_left(&self, topo: &Topology) -> u64 {
        let is_live = |pair: &PairId| !topo.dead.contains(&pair.1);
        let wanted = self.catch_up.wanted().filter(is_live);
        let doubted = self.schedule.doubted().filter(is_live);
        let others = doubted.filter(|pair| !self.catch_up.is_wanted(*pair));
        (wanted.count() + others.count()) as u64
    }
}
