//! Worlds in which consumers keep a mirror from the change stream. They have their own seeds, and the faults of any
//! other world.

use std::ops::Range;

use torc_protocol::time::{MS, SECOND};
use torc_ring::change_log::CHANGE_LOG_BYTES_MIN;
use torc_ring::{ConflictMode, ReadRepair};

use super::{Formation, MAJORITIES, Plan};
use crate::rng::Rng;

/// The seeds that draw a change stream. Of every four, one has a `linearizable` and one a `siblings` bucket. Half of
/// the `linearizable` ones have transactions.
pub const CHANGES_SEEDS: Range<u64> = 30_000_000_000_000..31_000_000_000_000;

/// A log of this size is never trimmed in a run.
pub(crate) const LARGE_LOG: u64 = 1 << 20;

impl Plan {
    pub(super) fn draw_changes(&mut self) {
        let mut rng = Rng::new(self.seed ^ 0x00c4_a96e);
        match self.seed % 4 {
            2 if self.has_transactions() => {}
            2 => self.draw_registers(),
            3 => self.draw_siblings(),
            // With few keys, a later write would hide a missed one.
            _ => self.keys = self.keys.max(rng.pick(&[3, 50, 200])),
        }
        if self.formation == Formation::Bootstrapped {
            self.formation = Formation::Joined;
        }
        self.mix[2] = self.mix[2].max(1);
        if rng.chance(250) {
            self.replace_replicas(&mut rng);
        } else if self.conflict != ConflictMode::Siblings && rng.chance(40) {
            // The checks of long clock jumps do not support siblings.
            (self.faults.long_jumps, self.ttl) = (1, true);
            self.faults.jumps = self.faults.jumps.max(1);
        } else {
            match self.seed % 16 {
                4 | 13 => self.cut_power_often(),
                5 => self.fail_reads(),
                9 => self.lose_writes(),
                _ => {}
            }
        }
        // The stream is complete once the replicas have converged.
        self.antientropy = true;
    }

    /// Cuts the power often, so that logs lose entries that consumers have read.
    fn cut_power_often(&mut self) {
        (self.n, (self.r, self.w), self.nodes) = (3, MAJORITIES, 3);
        (self.fsync, self.mix[1]) = (false, 10);
        (self.clients, self.think) = (self.clients.max(4), 50 * MS);
        self.faults.calm();
        (self.faults.power, self.faults.every) = (1, 300 * MS);
    }

    /// Fails reads in the middle of a page, with so many keys that few are written again.
    fn fail_reads(&mut self) {
        (self.faults.read_errors, self.keys) = (300, 200);
    }

    /// Makes many writes reach only a minority, and disables read repair.
    fn lose_writes(&mut self) {
        (self.n, (self.r, self.w), self.nodes) = (3, MAJORITIES, self.nodes.max(3));
        (self.repair, self.keys) = (ReadRepair::Off, 5);
        (self.faults.write_loss, self.mix[1]) = (600, 10);
    }

    /// Raises floors often while members join and leave, so that some changes are only in the logs of leaving members.
    fn replace_replicas(&mut self, rng: &mut Rng) {
        (self.n, (self.r, self.w)) = (rng.pick(&[1, 1, 2, 3]), MAJORITIES);
        (self.nodes, self.spares, self.bits) = (rng.pick(&[3, 4]), 4, rng.pick(&[0, 2]));
        (self.floor_interval, self.floor_margin) = (500 * MS, 10 * MS);
        self.clients = self.clients.max(3);
        self.think = 20 * SECOND * self.clients / self.ops.max(1);
        self.faults.calm();
        (self.faults.changes, self.faults.every) = (3, 2 * SECOND);
        self.faults.crashes = u64::from(self.fsync && rng.chance(300));
    }

    /// Returns whether consumers follow the change stream.
    #[must_use]
    pub fn follows_changes(&self) -> bool {
        CHANGES_SEEDS.contains(&self.seed)
            || self.regions.as_ref().is_some_and(|it| it.has_consumers)
    }

    /// Returns the size of the bucket's change log at the start; 0 for none.
    #[must_use]
    pub fn change_log_bytes(&self) -> u64 {
        match (self.follows_changes(), self.seed % 5) {
            (false, _) => 0,
            (true, 0) => CHANGE_LOG_BYTES_MIN,
            (true, _) => LARGE_LOG,
        }
    }
}
