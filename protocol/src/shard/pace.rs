//! Decides which multiple of its configured rate each kind of background work may use.
//!
//! A default rate rises while a replica is behind, as far as client latency allows. Invariants: a rate that the operator
//! has set is never exceeded, and only transfers are throttled below their configured rate.

use torc_ring::rates::Rate;

use crate::shard::foreground::{Foreground, WHOLE};
use crate::shard::settings::ShardSettings;
use crate::types::time::{Mono, SECOND};

/// A replica counts as behind for this long after the last sign of it, in microseconds.
const BEHIND_FOR: u64 = 3 * SECOND;

#[derive(Debug, Default)]
pub(crate) struct Pace {
    foreground: Foreground,
    /// Partitions are being transferred.
    is_moving: bool,
    behind_until: Mono,
    /// The share that client latency allows; 0 while no replica is behind.
    share: u32,
}

impl Pace {
    pub(crate) fn on_client_latency(&mut self, now: Mono, micros: u64) {
        self.foreground.observe(now, micros);
    }

    /// Records a sign that this replica is behind, or one that it serves.
    pub(crate) fn on_behind(&mut self, now: Mono) {
        self.behind_until = now.plus(BEHIND_FOR);
    }

    /// Updates the shares.
    pub(crate) fn update(&mut self, now: Mono, is_moving: bool) {
        if is_moving && !self.is_moving {
            // A ring change starts at its minimum rate, also while a replica catches up.
            self.foreground.set_active(now, false);
        }
        self.is_moving = is_moving;
        let is_active = is_moving || now < self.behind_until;
        self.foreground.set_active(now, is_active);
        self.share = if is_active {
            self.foreground.share(now)
        } else {
            0
        };
    }

    /// Returns the allowed multiple of a configured rate, in units of 1/[`WHOLE`].
    pub(crate) fn share(&self, settings: &ShardSettings, rate: Rate) -> u32 {
        let raised = (self.share * rate.raise_max()).max(WHOLE);
        match rate {
            Rate::AntiEntropy if settings.raises_repair_rate => raised,
            Rate::Hints if settings.raises_hint_rate => raised,
            Rate::Transfer if self.is_moving && settings.raises_transfer_rate => {
                (u64::from(self.share) * u64::from(raised) / u64::from(WHOLE)) as u32
            }
            Rate::Transfer if self.is_moving => self.share,
            Rate::AntiEntropy | Rate::Scan | Rate::Hints | Rate::Transfer => WHOLE,
        }
    }
}

#[cfg(test)]
mod tests {
    use torc_ring::NodeId;
    use torc_ring::rates::Rates;

    use super::*;
    use crate::types::time::MS;

    struct Clients {
        pace: Pace,
        settings: ShardSettings,
        now: Mono,
        is_behind: bool,
        is_moving: bool,
    }

    impl Clients {
        /// Has a baseline of 3 ms. Either all rates are set, or none.
        fn new(limit: Option<u64>) -> Self {
            let (mut settings, mut rates) = (ShardSettings::new(NodeId(1), 0, 1), Rates::default());
            for rate in Rate::ALL {
                rates.set(rate, limit);
            }
            settings.set_rates(&rates);
            let mut clients = Self {
                pace: Pace::default(),
                settings,
                now: Mono(SECOND),
                is_behind: false,
                is_moving: false,
            };
            assert_eq!(clients.serve(2_000, 3_000), [16; 3]);
            clients
        }

        /// Runs an operation every millisecond. Returns the sixteenths of the rates of repair, hints and transfers.
        fn serve(&mut self, operations: u64, micros: u64) -> [u32; 3] {
            for _ in 0..operations {
                self.now = self.now.plus(MS);
                if self.is_behind {
                    self.pace.on_behind(self.now);
                }
                self.pace.on_client_latency(self.now, micros);
                self.pace.update(self.now, self.is_moving);
            }
            [Rate::AntiEntropy, Rate::Hints, Rate::Transfer]
                .map(|rate| self.pace.share(&self.settings, rate) * 16 / WHOLE)
        }
    }

    #[test]
    fn defaults_rise_only_while_a_replica_is_behind_and_latency_allows() {
        let mut clients = Clients::new(None);
        clients.is_behind = true;
        assert_eq!(clients.serve(1, 3_000), [16; 3]);
        assert_eq!(clients.serve(400, 3_000), [256, 256, 16]);
        assert_eq!(clients.serve(1, 50_000), [128, 128, 16]);
        assert_eq!(clients.serve(2_000, u64::MAX), [16; 3], "never lower");
        assert_eq!(clients.serve(2_000, 3_000), [256, 256, 16]);
        clients.is_behind = false;
        assert_eq!(clients.serve(BEHIND_FOR / MS, 3_000), [16; 3]);
    }

    #[test]
    fn default_transfer_starts_slowly_and_rises_fourfold() {
        let mut clients = Clients::new(None);
        clients.is_behind = true;
        clients.serve(400, 3_000);
        clients.is_moving = true;
        assert_eq!(clients.serve(1, 3_000), [16, 16, 1]);
        assert_eq!(clients.serve(400, 3_000), [256, 256, 64]);
        assert_eq!(clients.serve(10, 50_000), [16, 16, 1]);
    }

    #[test]
    fn set_rates_are_maximums() {
        let mut clients = Clients::new(Some(16 << 20));
        (clients.is_behind, clients.is_moving) = (true, true);
        assert_eq!(clients.serve(2_000, 3_000), [16; 3]);
        assert_eq!(clients.serve(10, 50_000), [16, 16, 1]);
    }
}
