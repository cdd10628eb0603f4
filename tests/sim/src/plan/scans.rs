//! Worlds whose clients scan an ordered bucket. They have their own seeds, and the faults of any other world.

use std::ops::Range;

use super::Plan;

/// The seeds that draw scans. Of every four, one has a `linearizable` and one a `siblings` bucket.
pub const SCAN_SEEDS: Range<u64> = 4_000_000_000_000..5_000_000_000_000;

/// Like [`SCAN_SEEDS`], and clients also use multi-step operations, get pages of several steps, and iterate over the
/// bucket.
pub const MULTI_STEP_SEEDS: Range<u64> = 5_000_000_000_000..6_000_000_000_000;

impl Plan {
    pub(super) fn draw_scans(&mut self) {
        match self.seed % 4 {
            2 => {
                self.draw_registers();
                self.faults.slow_copies = 700;
            }
            3 => self.draw_siblings(),
            _ => self.keys = self.keys.max(20),
        }
        self.mix[2] = self.mix[2].max(2);
        if self.toggles_index() {
            self.faults.configs = self.faults.configs.max(3);
            // Without it, the simulator withholds the signal that starts background work.
            self.antientropy = true;
        }
    }

    /// Returns whether clients scan.
    #[must_use]
    pub fn scans(&self) -> bool {
        SCAN_SEEDS.contains(&self.seed) || self.has_multi_steps()
    }

    /// Returns whether clients use multi-step operations.
    #[must_use]
    pub fn has_multi_steps(&self) -> bool {
        MULTI_STEP_SEEDS.contains(&self.seed)
            || (self.archives_receipts() && self.seed % 4 == 2)
            || self.scans_among_transactions()
            || self.regions.as_ref().is_some_and(|it| it.has_scans)
    }

    /// Returns whether a page of a scan has time for several steps, and clients iterate over the bucket.
    #[must_use]
    pub fn has_long_scans(&self) -> bool {
        MULTI_STEP_SEEDS.contains(&self.seed)
    }

    /// Returns whether operators add and remove the bucket's index.
    #[must_use]
    pub fn toggles_index(&self) -> bool {
        // Consumers begin with a scan.
        self.scans() && self.seed.is_multiple_of(3) && !self.follows_changes()
    }
}
