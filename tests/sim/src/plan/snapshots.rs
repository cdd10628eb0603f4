//! Worlds in which snapshots are taken and read. They have their own seeds.

use std::ops::Range;

use torc_protocol::time::MS;

use super::{Formation, Plan};
use crate::rng::Rng;

/// The seeds that draw them. Of every eight, three have transfers between accounts, four an `lww` bucket, and one a
/// `siblings` bucket. Two of every sixteen have regions, in any conflict mode.
pub const SNAPSHOT_SEEDS: Range<u64> = 50_000_000_000_000..51_000_000_000_000;

impl Plan {
    pub(super) fn draw_snapshots(&mut self) {
        let mut rng = Rng::new(self.seed ^ 0x05a9_5407);
        if matches!(self.seed % 16, 7 | 8) {
            self.draw_regions();
        } else if self.has_transactions() {
            self.draw_transactions();
        } else if self.seed % 8 == 6 {
            self.draw_siblings();
        }
        if self.formation == Formation::Bootstrapped {
            self.formation = Formation::Joined;
        }
        (self.bits, self.keys) = (self.bits.min(2), self.keys.min(20));
        self.clients = self.clients.max(6);
        if self.regions.is_none() && rng.chance(400) {
            // Some holds arrive long after others.
            self.faults.slow = rng.pick(&[50, 200]);
            self.think = self.think.min(MS);
        }
        // Acknowledged writes stay on a majority, so every snapshot must have them.
        self.fsync = true;
        let faults = &mut self.faults;
        (faults.power, faults.wipes, faults.images, faults.rot) = (0, 0, 0, 0);
        (faults.twins, faults.relics, faults.force) = (0, 0, 0);
    }

    /// Returns whether two of the clients take and read snapshots.
    #[must_use]
    pub fn takes_snapshots(&self) -> bool {
        SNAPSHOT_SEEDS.contains(&self.seed)
    }
}
