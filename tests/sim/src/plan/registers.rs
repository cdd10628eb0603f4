//! Worlds whose bucket is `linearizable`. They have their own seeds, and the faults of any other world.

use std::ops::Range;

use torc_protocol::time::MS;
use torc_ring::{ConflictMode, ReadRepair};

use super::{Formation, MAJORITIES, Plan};
use crate::rng::Rng;

/// The seeds that draw a `linearizable` bucket.
pub const LINEARIZABLE_SEEDS: Range<u64> = 1_000_000_000_000..2_000_000_000_000;

/// The seeds whose registers archive their receipts almost at once. Of every four, one has long clock jumps and
/// one has scans and listings.
pub const RECEIPT_SEEDS: Range<u64> = 10_000_000_000_000..11_000_000_000_000;

impl Plan {
    /// Returns whether most updates have idempotency keys, whose receipts are archived early.
    #[must_use]
    pub fn archives_receipts(&self) -> bool {
        RECEIPT_SEEDS.contains(&self.seed)
    }

    pub(super) fn draw_receipts(&mut self) {
        self.draw_registers();
        self.keys = self.keys.min(4);
        self.mix[1] = self.mix[1].max(self.mix[0]).max(1);
        if self.seed % 4 == 1 {
            (self.faults.long_jumps, self.ttl) = (1, true);
            self.faults.jumps = self.faults.jumps.max(1);
        }
    }

    pub(super) fn draw_registers(&mut self) {
        let mut rng = Rng::new(self.seed ^ 0x0ca5_9a05);
        self.conflict = ConflictMode::Linearizable;
        // Reads of registers repair nothing, so only anti-entropy makes all replicas equal.
        ((self.r, self.w), self.repair, self.sloppy) = (MAJORITIES, ReadRepair::Off, false);
        if self.formation == Formation::Bootstrapped {
            self.formation = Formation::Joined;
        }
        self.keys = self.keys.min(20);
        if rng.chance(400) {
            // Rival proposers leave half-accepted states behind, which anti-entropy has time to copy.
            (self.n, self.nodes, self.antientropy) = (3, self.nodes.max(3), true);
            (self.keys, self.clients) = (rng.pick(&[2, 20, 50]), 8);
            self.think = self.think.max(rng.pick(&[20 * MS, 500 * MS]));
            let faults = &mut self.faults;
            (faults.lies, faults.write_loss) = (rng.pick(&[0, 100]), rng.pick(&[300, 800]));
            (faults.cuts, faults.crashes) = (3, faults.crashes.max(1));
        }
    }
}
