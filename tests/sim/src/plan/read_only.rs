//! Worlds whose bucket is made read-only and writable again. They have their own seeds, and the faults of any other world.

use std::ops::Range;

use super::{Formation, Plan};

/// The seeds that draw them. Of every three, one has a `linearizable` and one a `siblings` bucket. Some of the
/// former have transfers between accounts.
pub const READ_ONLY_SEEDS: Range<u64> = 11_000_000_000_000..12_000_000_000_000;

impl Plan {
    pub(super) fn draw_read_only(&mut self) {
        match self.seed % 3 {
            0 if self.has_transactions() => {}
            0 => self.draw_registers(),
            1 => self.draw_siblings(),
            _ if self.formation == Formation::Bootstrapped => self.formation = Formation::Joined,
            _ => {}
        }
        // Without it, the simulator withholds the signal that a config is applied.
        self.antientropy = true;
    }

    /// Returns whether operators set and clear the bucket's `read_only`.
    #[must_use]
    pub fn toggles_read_only(&self) -> bool {
        READ_ONLY_SEEDS.contains(&self.seed) || (self.has_transactions() && self.seed % 16 == 5)
    }
}
