//! Worlds whose bucket keeps `siblings`. They have their own seeds, and the faults of any other world.

use std::ops::Range;

use torc_protocol::time::MS;
use torc_ring::ConflictMode;

use super::{Formation, MAJORITIES, Plan};
use crate::rng::Rng;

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
        let mut rng = Rng::new(self.seed ^ 0x0b5e_7bac);
        if self.rolls_back_unnoticed() && rng.chance(300) {
            self.favour_rollbacks(&mut rng);
        }
    }

    /// Rolls disks back often, and keeps clients writing until their nodes return.
    fn favour_rollbacks(&mut self, rng: &mut Rng) {
        (self.n, (self.r, self.w)) = (3, MAJORITIES);
        (self.nodes, self.keys) = (self.nodes.max(3), rng.pick(&[5, 20, 40]));
        (self.clients, self.think) = (self.clients.max(4), rng.pick(&[50 * MS, 200 * MS]));
        let faults = &mut self.faults;
        (faults.images, faults.every) = (10, 300 * MS);
        if rng.chance(700) {
            // Each of these rules a rollback out for a while.
            (faults.configs, faults.changes, faults.halfway) = (0, 0, 0);
            (faults.wipes, faults.rot) = (0, 0);
        }
    }

    /// Returns whether disks may be rolled back by too little for the start check to notice. Without fsync,
    /// any crash already loses writes.
    #[must_use]
    pub fn rolls_back_unnoticed(&self) -> bool {
        SIBLINGS_SEEDS.contains(&self.seed) && self.fsync
    }
}
