//! Worlds in which some member is always down. One range of seeds has 20 to 100 nodes; in the other ranges, a part
//! of the worlds with ring changes gets the same fault.

use std::ops::Range;

use torc_protocol::time::{MS, SECOND};
use torc_ring::{ConflictMode, Quorum};

use super::{Formation, MAJORITIES, Plan};
use crate::rng::Rng;

/// The seeds that draw 20 to 100 nodes. Of every four, two are `lww`, one `linearizable` and one `siblings`.
pub const LARGE_SEEDS: Range<u64> = 60_000_000_000_000..61_000_000_000_000;

/// The maximum number of nodes, spares included.
const NODES_MAX: usize = 100;

impl Plan {
    /// Returns whether the world has 20 to 100 nodes.
    #[must_use]
    pub fn is_large(&self) -> bool {
        LARGE_SEEDS.contains(&self.seed)
    }

    pub(super) fn draw_large(&mut self) {
        let mut rng = Rng::new(self.seed ^ 0x001a_26e5);
        match self.seed % 4 {
            2 => self.draw_registers(),
            3 => self.draw_siblings(),
            _ => {}
        }
        // The time of a run grows with the square of its nodes, so most are near the lower end.
        self.spares = 4;
        self.nodes = match self.seed / 4 % 50 {
            49 => NODES_MAX - self.spares,
            45..49 => rng.between(31, 60) as usize,
            _ => rng.between(20, 30) as usize,
        };
        self.formation = rng.pick(&[Formation::Formed, Formation::Formed, Formation::Joined]);
        (self.bits, self.n) = (rng.pick(&[4, 5, 6]), rng.pick(&[3, 3, 3, 5]));
        (self.r, self.w) = match rng.below(8) {
            _ if self.conflict == ConflictMode::Linearizable => MAJORITIES,
            0 => (Quorum::One, Quorum::All),
            1 => (Quorum::All, Quorum::One),
            _ => MAJORITIES,
        };
        self.sloppy = self.conflict != ConflictMode::Linearizable && rng.chance(600);
        (self.keys, self.early) = (self.keys.max(20), false);
        self.mix[2] = self.mix[2].max(1);
        (self.antientropy, self.floor_interval) = (true, rng.pick(&[3 * SECOND, 5 * SECOND]));
        self.floor_margin = rng.pick(&[0, 100 * MS, SECOND]);
        self.clients = self.clients.max(3);
        self.think = 25 * SECOND * self.clients / self.ops.max(1);
        let faults = &mut self.faults;
        (faults.absences, faults.changes) = (1, rng.pick(&[3, 10]));
        faults.every = rng.pick(&[SECOND, 2 * SECOND]);
        // These assume that no other data is lost, or need every member.
        (faults.twins, faults.relics, faults.halfway) = (0, 0, 0);
        faults.force = u64::from(faults.power == 0);
    }

    /// Keeps a member down in some worlds with ring changes. Uses a separate random sequence.
    pub(super) fn draw_absences(&mut self) {
        let mut rng = Rng::new(self.seed ^ 0x0ab5_e2ce);
        let has_faults = !self.orderly && self.faults.changes > 0;
        let is_eligible = has_faults && self.faults.long_jumps == 0 && self.nodes >= 3;
        if !is_eligible || !rng.chance(250) {
            return;
        }
        self.faults.absences = rng.pick(&[1, 3]);
        if self.regions.is_none() {
            self.nodes = self.nodes.max(rng.between(4, 8) as usize);
            self.spares = self.spares.max(2);
        }
        self.think = self.think.max(30 * SECOND * self.clients / self.ops.max(1));
    }
}
