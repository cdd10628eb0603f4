//! Worlds whose clients run Redis commands and scripts on collections. They have the faults of any other world.

use std::ops::Range;

use torc_protocol::time::{MS, SECOND};

use super::Plan;
use crate::rng::Rng;

/// The seeds that draw them.
pub const COLLECTION_SEEDS: Range<u64> = 70_000_000_000_000..71_000_000_000_000;

impl Plan {
    pub(super) fn draw_collections(&mut self) {
        self.draw_registers();
        let (mut rng, faults) = (Rng::new(self.seed ^ 0x0c01_1ec7), &mut self.faults);
        faults.late_steps = rng.pick(&[0, 0, 50, 400]);
        // Trees grow deep only where most commits succeed.
        if rng.chance(700) {
            for rate in [
                &mut faults.loss,
                &mut faults.write_loss,
                &mut faults.lies,
                &mut faults.read_errors,
                &mut faults.slow,
                &mut faults.late_steps,
            ] {
                *rate = (*rate).min(20);
            }
            faults.every = faults.every.max(SECOND);
        }
        // The model has no expiry. Without anti-entropy, the simulator withholds the signal that starts indexing.
        (self.ttl, self.antientropy) = (false, true);
        // The checker's own deletions must succeed, so their receipts must outlast them, as they do on a real node. Even
        // without faults, a disk read can take half a second.
        self.floor_margin = self.floor_margin.max(2 * SECOND);
        // Without a pause, clients would use up their operations while their requests are refused.
        (self.clients, self.think) = (self.clients.max(4), self.think.max(20 * MS));
    }

    /// Returns whether clients use collections.
    #[must_use]
    pub fn has_collections(&self) -> bool {
        COLLECTION_SEEDS.contains(&self.seed)
    }
}
