//! Worlds whose clients run transactions among single-key requests. They have their own seeds.

use std::ops::Range;

use torc_protocol::time::{MS, SECOND};

use super::{Faults, Formation, Plan};
use crate::rng::Rng;

/// The seeds that draw transactions. Of every eight, three have transfers between accounts, two have scans and
/// multi-step operations, and one has sixteen clients on two keys and no faults. Every other one of those has accounts too.
pub const TRANSACTION_SEEDS: Range<u64> = 20_000_000_000_000..21_000_000_000_000;
/// The seeds in which many clients run programs on a few keys, so that most are delegated.
pub const BUSY_KEY_SEEDS: Range<u64> = 21_000_000_000_000..22_000_000_000_000;

impl Plan {
    pub(super) fn draw_transactions(&mut self) {
        let mut rng = Rng::new(self.seed ^ 0x7a11_5ac7);
        self.draw_registers();
        self.keys = rng.pick(&[2, 3, 5, 20]);
        self.clients = self.clients.max(4);
        self.mix[2] = self.mix[2].max(rng.pick(&[1, 4]));
        self.ttl |= rng.chance(200);
        self.faults.late_steps = rng.pick(&[0, 0, 50, 400]);
        if self.races_validation() {
            // A validated key changes only if its hold is lost.
            self.faults.late_steps = 400;
        }
        if self.has_busy_keys() {
            (self.keys, self.clients, self.ops_max) = (self.keys.min(5), 12, 1_000);
            self.think = self.think.min(5 * MS);
        }
        if self.is_contended() {
            self.faults = Faults {
                every: 100 * SECOND,
                ..Faults::default()
            };
            (self.orderly, self.early, self.formation) = (true, false, Formation::Formed);
            (self.keys, self.clients, self.ops_max, self.spares) = (2, 16, 1_000, 0);
            (self.think, self.floor_interval, self.ttl) = (rng.pick(&[0, MS]), 0, false);
        }
    }

    /// Returns whether clients run transactions.
    #[must_use]
    pub fn has_transactions(&self) -> bool {
        let is_backed_up = self.seed.is_multiple_of(3) && self.seed % 8 < 3;
        if let Some(regions) = &self.regions {
            return regions.has_transactions;
        }
        TRANSACTION_SEEDS.contains(&self.seed)
            || self.has_busy_keys()
            || (self.takes_snapshots() && self.seed % 8 < 3)
            || (self.follows_changes() && self.seed % 8 == 6)
            || (is_backed_up && super::READ_ONLY_SEEDS.contains(&self.seed))
    }

    pub(crate) fn has_busy_keys(&self) -> bool {
        BUSY_KEY_SEEDS.contains(&self.seed)
    }

    /// Returns whether clients also transfer money between accounts.
    #[must_use]
    pub fn has_accounts(&self) -> bool {
        self.has_transactions()
            && (self.seed % 8 < 3
                || self.has_busy_keys()
                || (self.is_contended() && self.seed % 16 == 15))
    }

    /// Returns whether most transactions read one key and write another, overwrite the first, or read the second.
    #[must_use]
    pub fn races_validation(&self) -> bool {
        TRANSACTION_SEEDS.contains(&self.seed) && self.seed % 16 == 13
    }

    /// Returns whether some requests are withdrawn while they run, as after the revocation of a token.
    #[must_use]
    pub fn withdraws(&self) -> bool {
        (TRANSACTION_SEEDS.contains(&self.seed) || self.has_busy_keys())
            && self.seed % 10 == 9
            && !self.is_contended()
    }

    pub(super) fn scans_among_transactions(&self) -> bool {
        self.has_transactions() && !self.has_busy_keys() && matches!(self.seed % 8, 3 | 4)
    }

    /// Returns whether all clients update the same two keys, and nothing fails.
    #[must_use]
    pub fn is_contended(&self) -> bool {
        self.has_transactions() && self.seed % 8 == 7 && self.regions.is_none()
    }
}
