//! Limits the values that a shard sends to other regions a second time.
//!
//! A coordinator cannot tell a lost value from one that waits on a congested link. A resend carries a copy for each
//! replica, so unlimited resends would multiply the load just when the link is too slow for the first copies.
//!
//! Invariant: resent bytes stay below a quarter of the first copies' bytes, plus [`REFILL_RATE`], [`BURST`] and one
//! resend, for small and for large values. Source: the retry budgets of Finagle and gRPC.

use crate::types::time::{Mono, SECOND};

/// Resends stop while their debt is at least this many bytes.
const BURST: u64 = 1 << 20;
/// This many bytes of first copies repay one byte of debt.
const FIRST_BYTES_PER_RESENT: u64 = 4;
/// Time alone repays this many bytes per second.
const REFILL_RATE: u64 = 32 << 10;
/// Values up to this many bytes have their own budget, so that larger ones cannot exhaust it.
const SMALL: usize = 16 << 10;

/// The bytes that were resent to other regions and are not repaid yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct ResendBudget {
    /// For small and for large values: the time at which [`REFILL_RATE`] alone will have repaid the debt.
    repaid_at: [Mono; 2],
}

impl ResendBudget {
    fn repaid_at(&mut self, value_len: usize) -> &mut Mono {
        &mut self.repaid_at[usize::from(value_len > SMALL)]
    }

    /// Records that the first copy of a value was sent to another region.
    pub(super) fn earn(&mut self, value_len: usize) {
        let repaid_at = self.repaid_at(value_len);
        let earned = refill_time(value_len as u64 / FIRST_BYTES_PER_RESENT);
        *repaid_at = Mono(repaid_at.0.saturating_sub(earned));
    }

    /// Returns whether these copies may be sent, and charges them if so. It allows all or none, because a part of
    /// them may not complete a quorum.
    pub(super) fn spend(&mut self, now: Mono, value_len: usize, copies: usize) -> bool {
        let repaid_at = self.repaid_at(value_len);
        if *repaid_at >= now.plus(refill_time(BURST)) {
            return false;
        }
        *repaid_at = (*repaid_at)
            .max(now)
            .plus(refill_time(value_len as u64 * copies as u64));
        true
    }
}

/// Returns the time in which [`REFILL_RATE`] repays `bytes`, in microseconds.
const fn refill_time(bytes: u64) -> u64 {
    bytes * SECOND / REFILL_RATE
}

#[cfg(test)]
mod tests {
    use super::*;

    const LARGE: usize = 1 << 20;
    const NOW: Mono = Mono(SECOND);

    fn exhausted() -> ResendBudget {
        let mut budget = ResendBudget::default();
        assert!(budget.spend(NOW, LARGE, 3));
        assert!(!budget.spend(NOW, LARGE, 1));
        budget
    }

    #[test]
    fn first_copies_pay_for_a_quarter_of_their_bytes() {
        let mut budget = exhausted();
        let resends = (0..120).filter(|_| {
            budget.earn(LARGE);
            budget.spend(NOW, LARGE, 3)
        });
        assert_eq!(resends.count(), 10);
    }

    #[test]
    fn time_repays_the_debt() {
        let mut budget = exhausted();
        assert!(!budget.spend(NOW.plus(64 * SECOND), LARGE, 3));
        assert!(budget.spend(NOW.plus(65 * SECOND), LARGE, 3));
    }

    #[test]
    fn quiet_periods_save_up_one_burst() {
        let mut budget = ResendBudget::default();
        for _ in 0..1_000 {
            budget.earn(LARGE);
        }
        let later = NOW.plus(3_600 * SECOND);
        assert!(budget.spend(later, LARGE, 1));
        assert!(!budget.spend(later, LARGE, 1));
    }

    #[test]
    fn large_values_do_not_block_small_ones() {
        assert!(exhausted().spend(NOW, SMALL, 3));
    }
}
