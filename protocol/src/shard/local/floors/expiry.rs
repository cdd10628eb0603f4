//! Converts expiry, which is physical time, into the ordering time of floors, and tracks when a partition's values expire.

use super::Floors;
use crate::conflict::delayed;
use crate::conflict::stubs::ExpiryTimes;
use crate::io::store::Found;
use crate::mutant::Mutant;
use crate::shard::local::LocalCx;
use crate::shard::topology::TreeId;
use crate::types::hlc::Hlc;
use crate::types::record::Record;
use crate::types::time::Mono;

/// When a partition's expired values are freed.
#[derive(Debug, Default)]
pub(crate) struct Expiry {
    /// The next scan frees the expired values, but none that expires after this time, in microseconds since 1970.
    pub(crate) due_upto: Option<u64>,
    /// After a failure, no scan is due before this time.
    pub(crate) retry_at: Mono,
}

impl Floors {
    pub(crate) fn expiry_mut(&mut self, tree: TreeId) -> &mut Expiry {
        &mut self.place_mut(tree).expiry
    }

    pub(crate) fn add_expiry_times(&mut self, tree: TreeId, times: ExpiryTimes) {
        for counts in self.estimate_mut(tree).all_counts() {
            counts.times.add(times);
        }
    }

    /// Returns the lowest floor at which the record is dead.
    pub(crate) fn dead_at(&self, record: &Record) -> Option<Hlc> {
        record.dead_at_with(self.clock_offset)
    }

    /// Corrects each `dead_at` in a response of the store, which does not know the offset.
    pub(crate) fn delay_expiries(&self, found: &mut Found) {
        let offset = self.clock_offset;
        match found {
            Found::Digests { entries, .. } if offset > 0 => {
                for entry in entries {
                    entry.dead_at = delayed(entry.dead_at, entry.last_expiry, offset);
                }
            }
            Found::List { entries, .. } if offset > 0 => {
                for (_, outline) in entries {
                    outline.dead_at = delayed(outline.dead_at, outline.last_expiry, offset);
                }
            }
            _ => {}
        }
    }
}

impl LocalCx<'_> {
    /// Applies the config's clock offset. A higher one revives expired records that were not collected yet,
    /// and that trees built under an earlier config have left out.
    pub(crate) fn apply_clock_offset(&mut self, had_config: bool) {
        if self.topo.has(Mutant::CollectedByOrderingTime) {
            return;
        }
        let offset = self.topo.clock_offset();
        if std::mem::replace(&mut self.floors.clock_offset, offset) == offset || !had_config {
            return;
        }
        for tree in self.floors.occupancy.own(self.topo, |_| true).iter() {
            if self.floors.floor(tree) > Hlc(0) {
                for leaf in 0..self.trees.leaves(tree) {
                    self.trees.distrust(tree, leaf);
                }
            }
        }
    }
}
