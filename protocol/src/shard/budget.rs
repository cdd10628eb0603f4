//! A token bucket in virtual time: how fast background work may go.
//!
//! Work is cut into pieces that take a few milliseconds each at the present rate, and one piece begins when the one
//! before is paid: whoever does something else meanwhile waits for one piece, not for all that had been waiting for the
//! budget. What a piece will cost is reckoned as it begins, and corrected as it ends.

use crate::shard::foreground::WHOLE;
use crate::types::time::{MS, Mono, SECOND};
use crate::wire::sync::SYNC_BYTES_MAX;

/// The bucket holds what may be used in so long a time, in microseconds.
const BURST: u64 = SECOND / 20;
/// A piece is what may be used in so long a time, in microseconds, and has at least so many bytes.
const PIECE: u64 = 5 * MS;
const PIECE_LEAST: u64 = 16 << 10;
/// Nobody is told to come later than that, in microseconds, but for what is not paid yet: who was told so before may
/// have gone away.
const APPOINT_MAX: u64 = 5 * SECOND;
/// Of most budgets so much may be used however small the share, in bytes per second, if the rate is not less.
pub(crate) const LEAST: u64 = 512 << 10;

/// Bytes that may be used.
#[derive(Clone, Debug)]
pub(crate) struct Budget {
    /// Bytes per second; 0 for no limit.
    rate: u64,
    /// The part of the rate that may be used now.
    share: u32,
    /// So much may be used whatever the share, in bytes per second, if the rate is not less.
    least: u64,
    /// When all that was used will be paid.
    paid: Mono,
    /// The last moment at which somebody was told to come again.
    promised: Mono,
}

impl Budget {
    pub(crate) fn new(rate: u64) -> Self {
        Self::with_least(rate, LEAST)
    }

    /// A budget of which a small share is never less than so many bytes per second, if the rate is not.
    pub(crate) fn with_least(rate: u64, least: u64) -> Self {
        Self {
            rate,
            share: WHOLE,
            least,
            paid: Mono(0),
            promised: Mono(0),
        }
    }

    /// From now on that part of the rate may be used, of [`WHOLE`].
    pub(crate) fn set_share(&mut self, share: u32) {
        self.share = share.min(WHOLE);
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.rate > 0
    }

    /// Bytes per second that may be used now; not 0.
    fn present_rate(&self) -> u64 {
        let part = self.rate.saturating_mul(u64::from(self.share)) / u64::from(WHOLE);
        part.max(self.rate.min(self.least)).max(1)
    }

    /// Microseconds for which so many bytes use up the budget.
    fn cost(&self, bytes: u64) -> u64 {
        if self.rate == 0 {
            return 0;
        }
        bytes.saturating_mul(SECOND) / self.present_rate()
    }

    /// Bytes of a piece of work that is begun now.
    pub(crate) fn piece(&self) -> u64 {
        let most = SYNC_BYTES_MAX as u64;
        if self.rate == 0 {
            return most;
        }
        let piece = self.present_rate().saturating_mul(PIECE) / SECOND;
        piece.clamp(PIECE_LEAST, most)
    }

    /// Uses bytes, more than there are too.
    pub(crate) fn take(&mut self, bytes: u64, now: Mono) {
        let floor = Mono(now.0.saturating_sub(BURST));
        self.paid = self.paid.max(floor).plus(self.cost(bytes));
    }

    /// Work that was reckoned to use so many bytes, and for which they were taken, has used others.
    pub(crate) fn correct(&mut self, reckoned: u64, used: u64, now: Mono) {
        if used >= reckoned {
            self.take(used - reckoned, now);
        } else {
            let too_much = self.cost(reckoned - used);
            self.paid = Mono(self.paid.0.saturating_sub(too_much));
        }
    }

    /// Microseconds until more may be used; 0 for now.
    pub(crate) fn wait(&self, now: Mono) -> u64 {
        self.paid.since(now)
    }

    /// Whether the next piece may begin: timers are not exact, so it need not wait for the last moment.
    pub(crate) fn is_free(&self, now: Mono) -> bool {
        self.wait(now) < PIECE
    }

    /// Microseconds after which somebody may try again. Each who asks is given another moment, or all would come at
    /// once.
    pub(crate) fn appoint(&mut self, now: Mono) -> u64 {
        let at = self.promised.min(now.plus(APPOINT_MAX));
        let at = at.max(self.paid).max(now);
        self.promised = at.plus(self.cost(self.piece()));
        at.since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn over_time_no_more_is_used_than_the_rate_allows() {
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

    /// How long what a rate allows in a second takes with a share of it.
    fn cost_of_a_second(rate: u64, share: u32) -> u64 {
        let mut budget = Budget::new(rate);
        budget.set_share(share);
        budget.take(rate, Mono(10 * SECOND));
        budget.wait(Mono(10 * SECOND)) + BURST
    }

    #[test]
    fn half_of_the_share_makes_twice_the_wait() {
        assert_eq!(cost_of_a_second(8 * LEAST, WHOLE), SECOND);
        assert_eq!(cost_of_a_second(8 * LEAST, WHOLE / 2), 2 * SECOND);
    }

    #[test]
    fn a_rate_that_is_low_already_is_not_made_lower() {
        assert_eq!(cost_of_a_second(8 * LEAST, WHOLE / 128), 8 * SECOND);
        assert_eq!(cost_of_a_second(1_000, WHOLE / 128), SECOND);
    }

    #[test]
    fn pieces_are_as_small_as_the_rate_wants_and_begin_one_after_the_other() {
        let now = Mono(10 * SECOND);
        let mut budget = Budget::new(32 << 20);
        assert_eq!(budget.piece(), (32 << 20) / 200);
        budget.set_share(WHOLE / 128);
        assert_eq!(budget.piece(), PIECE_LEAST);
        // Of many who want one at the same moment, a few begin, and the others come one by one.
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
    fn what_was_reckoned_too_high_is_given_back() {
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
    fn a_rate_of_nothing_is_no_limit() {
        let mut budget = Budget::new(0);
        budget.take(u64::MAX, Mono(0));
        assert!(!budget.is_limited() && Budget::new(1).is_limited());
        assert_eq!(budget.wait(Mono(0)), 0);
        assert!(budget.is_free(Mono(0)));
    }
}
