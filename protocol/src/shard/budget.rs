//! A token bucket in virtual time that throttles background work.
//!
//! Work is split into chunks of a few milliseconds at the current rate, and a chunk starts only when the
//! previous one is paid for. Other work therefore waits behind one chunk, not behind the whole backlog. A
//! chunk's cost is estimated when it starts and corrected when it ends.
//!
//! The shards of a node can share a budget through a [`Ledger`]. Each chunk then queues behind those of all shards, and
//! a shard waits only until its own last chunk is paid for. So a single busy shard gets the node's whole rate, and no
//! shard can starve another.

use crate::shard::foreground::WHOLE;
use crate::shard::ledger::{Account, Ledger};
use crate::shard::settings::ShardSettings;
use crate::types::time::{MS, Mono, SECOND};
use crate::wire::sync::SYNC_BYTES_MAX;

/// Bucket capacity, in microseconds at the current rate.
const BURST: u64 = SECOND / 20;
/// Chunk size, in microseconds at the current rate. `PIECE_LEAST` is its minimum in bytes.
const PIECE: u64 = 5 * MS;
const PIECE_LEAST: u64 = 16 << 10;
/// Maximum retry delay in microseconds: callers that were given earlier slots may never return, and the rate may rise.
const APPOINT_MAX: u64 = 5 * SECOND;
/// Default minimum throttled rate in bytes per second, capped by the configured rate.
pub(crate) const LEAST: u64 = 512 << 10;

/// A rate limiter for bytes.
#[derive(Clone, Debug)]
pub(crate) struct Budget {
    /// Bytes per second for each of `shards`; 0 for no limit.
    rate: u64,
    /// The number of shards that share `account`.
    shards: u64,
    account: Option<(Ledger, Account)>,
    /// The multiple of the rate currently allowed, in units of 1/[`WHOLE`].
    share: u32,
    /// Minimum throttled rate in bytes per second, capped by `rate`.
    least: u64,
    /// The time at which all bytes taken so far are paid for.
    paid: Mono,
    /// The end of the last retry slot handed out.
    promised: Mono,
    /// Urgent work need not wait until `paid` reaches this time.
    lent: Mono,
}

impl Budget {
    pub(crate) fn new(rate: u64) -> Self {
        Self {
            rate,
            shards: 1,
            account: None,
            share: WHOLE,
            least: LEAST,
            paid: Mono(0),
            promised: Mono(0),
            lent: Mono(0),
        }
    }

    /// Creates a budget to which each shard of the node contributes `rate`.
    pub(crate) fn shared(settings: &ShardSettings, account: Account, rate: u64) -> Self {
        Self {
            shards: settings.count.into(),
            account: Some((settings.ledger.clone(), account)),
            ..Self::new(rate)
        }
    }

    /// Sets the rate. A change forgives the debt, which may be hours at a rate that was too low.
    pub(crate) fn set_rate(&mut self, rate: u64) {
        if self.rate != rate {
            (self.rate, self.paid, self.promised) = (rate, Mono(0), Mono(0));
            self.lent = Mono(0);
            if let Some((ledger, account)) = &self.account {
                ledger.forgive(*account);
            }
        }
    }

    /// The budget is never throttled below `least` bytes per second, or below its rate if that is lower.
    pub(crate) fn set_least(&mut self, least: u64) {
        self.least = least;
    }

    /// Sets the allowed multiple of the rate, in units of 1/[`WHOLE`].
    pub(crate) fn set_share(&mut self, share: u32) {
        self.share = share;
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.rate > 0
    }

    /// Returns the current rate in bytes per second; never 0.
    pub(crate) fn present_rate(&self) -> u64 {
        let part = self.rate.saturating_mul(u64::from(self.share)) / u64::from(WHOLE);
        part.max(self.rate.min(self.least)).max(1)
    }

    /// Returns the cost of `bytes` in microseconds.
    fn cost(&self, bytes: u64) -> u64 {
        if self.rate == 0 {
            return 0;
        }
        bytes.saturating_mul(SECOND) / self.present_rate() / self.shards
    }

    /// Returns the current chunk size in bytes.
    pub(crate) fn piece(&self) -> u64 {
        let most = SYNC_BYTES_MAX as u64;
        if self.rate == 0 {
            return most;
        }
        let piece = self.present_rate().saturating_mul(PIECE) / SECOND;
        piece.clamp(PIECE_LEAST, most)
    }

    /// Consumes `bytes`, going into debt if necessary.
    pub(crate) fn take(&mut self, bytes: u64, now: Mono) {
        let floor = Mono(now.0.saturating_sub(BURST));
        let cost = self.cost(bytes);
        self.paid = match &self.account {
            Some((ledger, account)) if cost > 0 => ledger.charge(*account, floor, cost),
            Some(_) | None => self.paid.max(floor).plus(cost),
        };
    }

    /// Corrects an earlier estimate: `reckoned` bytes were taken, but `used` were consumed.
    pub(crate) fn correct(&mut self, reckoned: u64, used: u64, now: Mono) {
        if used >= reckoned {
            self.take(used - reckoned, now);
        } else {
            let too_much = self.cost(reckoned - used);
            self.paid = Mono(self.paid.0.saturating_sub(too_much));
            if let Some((ledger, account)) = &self.account {
                ledger.refund(*account, too_much);
            }
        }
    }

    /// Returns the microseconds until the debt is paid; 0 if there is none.
    pub(crate) fn wait(&self, now: Mono) -> u64 {
        self.paid.since(now)
    }

    /// Whether the next chunk may start. Allows one chunk of slack, because timers are imprecise.
    pub(crate) fn is_free(&self, now: Mono) -> bool {
        self.wait(now) < PIECE
    }

    /// Lets urgent work double the debt that a large chunk has just left. The next such chunk waits for both.
    pub(crate) fn lend(&mut self, now: Mono) {
        self.lent = self.paid.plus(self.wait(now));
    }

    /// Like [`Self::is_free`], but an urgent chunk need not wait behind a large one.
    pub(crate) fn admits(&self, now: Mono, is_urgent: bool) -> bool {
        self.is_free(now) || (is_urgent && self.paid < self.lent)
    }

    /// Returns a retry delay in microseconds. Each caller gets its own slot, to avoid a thundering herd.
    pub(crate) fn appoint(&mut self, now: Mono) -> u64 {
        let at = self.promised.min(now.plus(APPOINT_MAX));
        let at = at.max(self.paid).max(now);
        self.promised = at.plus(self.cost(self.piece()));
        at.since(now).min(APPOINT_MAX)
    }
}

#[cfg(test)]
mod tests {
    use torc_ring::NodeId;

    use super::*;

    #[test]
    fn usage_stays_within_the_rate() {
        let mut budget = Budget::new(1_000);
        let (mut now, mut used) = (Mono(10 * SECOND), 0);
        while now < Mono(20 * SECOND) {
            if budget.wait(now) == 0 {
                budget.take(300, now);
                used += 300;
            }
            now = now.plus(1_000);
        }
        assert!((9_900..=10_600).contains(&used), "{used}");
    }

    /// Returns the time that one second's worth of `rate` takes at `share`.
    fn cost_of_a_second(rate: u64, share: u32) -> u64 {
        let mut budget = Budget::new(rate);
        budget.set_share(share);
        budget.take(rate, Mono(10 * SECOND));
        budget.wait(Mono(10 * SECOND)) + BURST
    }

    #[test]
    fn half_share_doubles_the_wait() {
        assert_eq!(cost_of_a_second(8 * LEAST, WHOLE), SECOND);
        assert_eq!(cost_of_a_second(8 * LEAST, WHOLE / 2), 2 * SECOND);
    }

    #[test]
    fn throttling_stops_at_the_minimum_rate() {
        assert_eq!(cost_of_a_second(8 * LEAST, WHOLE / 128), 8 * SECOND);
        assert_eq!(cost_of_a_second(1_000, WHOLE / 128), SECOND);
    }

    #[test]
    fn chunks_scale_with_rate_and_are_staggered() {
        let now = Mono(10 * SECOND);
        let mut budget = Budget::new(32 << 20);
        assert_eq!(budget.piece(), (32 << 20) / 200);
        budget.set_share(WHOLE / 128);
        assert_eq!(budget.piece(), PIECE_LEAST);
        // Of many simultaneous callers, a few start at once and the rest get evenly spaced slots.
        let mut begun = 0;
        while budget.is_free(now) {
            budget.take(budget.piece(), now);
            begun += 1;
        }
        assert!(begun <= 5, "{begun}");
        let moments: Vec<u64> = (0..4).map(|_| budget.appoint(now)).collect();
        let apart = budget.cost(PIECE_LEAST);
        assert!(moments[0] > 0);
        assert!(
            moments.windows(2).all(|pair| pair[1] - pair[0] == apart),
            "{moments:?}"
        );
    }

    #[test]
    fn estimates_are_corrected_to_actual_use() {
        let now = Mono(10 * SECOND);
        let (mut exact, mut reckoned) = (Budget::new(1 << 20), Budget::new(1 << 20));
        exact.take(340_000, now);
        for (reckoning, used) in [(250_000, 140_000), (50_000, 200_000)] {
            reckoned.take(reckoning, now);
            reckoned.correct(reckoning, used, now);
        }
        let apart = exact.wait(now).abs_diff(reckoned.wait(now));
        assert!(apart <= 3, "{apart} us");
    }

    #[test]
    fn zero_rate_means_unlimited() {
        let mut budget = Budget::new(0);
        budget.take(u64::MAX, Mono(0));
        assert!(!budget.is_limited() && Budget::new(1).is_limited());
        assert_eq!(budget.wait(Mono(0)), 0);
        assert!(budget.is_free(Mono(0)));
    }

    /// Returns the bytes that each busy shard of eight takes in ten seconds, in chunks of these sizes.
    fn shared_usage(chunks: &[u64]) -> Vec<u64> {
        let settings = ShardSettings::new(NodeId(1), 0, 8);
        let shard = |&chunk| {
            (
                Budget::shared(&settings, Account::Repair, 100_000),
                chunk,
                0,
            )
        };
        let mut shards: Vec<_> = chunks.iter().map(shard).collect();
        for now in (10_000..20_000).map(|ms| Mono(ms * MS)) {
            for (budget, chunk, used) in &mut shards {
                while budget.is_free(now) {
                    budget.take(*chunk + 1_000, now);
                    budget.correct(*chunk + 1_000, *chunk, now);
                    *used += *chunk;
                }
            }
        }
        shards.into_iter().map(|(_, _, used)| used).collect()
    }

    #[test]
    fn any_number_of_busy_shards_gets_the_rate_of_the_node() {
        for busy in [1, 3, 8] {
            let used: u64 = shared_usage(&vec![8_000; busy]).iter().sum();
            assert!((7_900_000..8_200_000).contains(&used), "{busy}: {used}");
        }
    }

    #[test]
    fn no_shard_starves_another() {
        for used in shared_usage(&[8_000; 8]) {
            assert!((950_000..1_100_000).contains(&used), "{used}");
        }
    }

    #[test]
    fn new_rate_forgives_the_debt() {
        let (now, settings) = (Mono(10 * SECOND), ShardSettings::new(NodeId(1), 0, 1));
        let mut budget = Budget::shared(&settings, Account::Repair, 1);
        budget.take(100_000, now);
        budget.set_rate(1);
        assert!(!budget.is_free(now));
        assert_eq!(budget.appoint(now), APPOINT_MAX);
        budget.set_rate(1 << 20);
        budget.take(1_000, now);
        assert!(budget.is_free(now));
    }
}
