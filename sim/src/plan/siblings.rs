//! Worlds whose bucket keeps `siblings`. They have their own seeds, and the faults of any other world.

use std::ops::Range;

use torc_ring::ConflictMode;

use super::{Formation, Plan};

/// The seeds that draw a `siblings` bucket.
pub const SIBLINGS_SEEDS: Range<u64> = 2_000_000_000_000..3_000_000_000_000;

impl Plan {
    pub(super) fn draw_siblings(&mut self) {
        self.conflict = ConflictMode::Siblings;
        // The bucket of a bootstrapped cluster is always `lww`.
        if self.formation == Formation::Bootstrapped {
            self.formation = Formation::Joined;
        }
        self.keys = self.keys.min(40);
    }
}
