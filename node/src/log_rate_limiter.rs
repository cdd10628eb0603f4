//! A rate limit for frequent warnings: a fixed number per second are logged, and the rest are counted.

use std::sync::atomic::{AtomicU64, Ordering};

/// Limits one kind of warning. If threads share it, a few extra may be logged at the start of a second.
#[derive(Debug)]
pub(crate) struct LogRateLimiter {
    a_second: u64,
    second: AtomicU64,
    said: AtomicU64,
    left_out: AtomicU64,
}

impl LogRateLimiter {
    /// Allows at most `a_second` warnings per second.
    pub(crate) fn of(a_second: u64) -> Self {
        Self {
            a_second,
            second: AtomicU64::new(0),
            said: AtomicU64::new(0),
            left_out: AtomicU64::new(0),
        }
    }

    /// Returns `Some(n)` if the warning should be logged, where `n` were suppressed since the last one, and `None`
    /// otherwise. `second` is the current second, from any epoch.
    pub(crate) fn admits(&self, second: u64) -> Option<u64> {
        if self.second.swap(second, Ordering::Relaxed) != second {
            self.said.store(0, Ordering::Relaxed);
        }
        if self.said.fetch_add(1, Ordering::Relaxed) < self.a_second {
            return Some(self.left_out.swap(0, Ordering::Relaxed));
        }
        self.left_out.fetch_add(1, Ordering::Relaxed);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excess_warnings_are_suppressed_and_counted() {
        let quiet = LogRateLimiter::of(2);
        let said = |second| {
            (0..1000)
                .filter_map(|_| quiet.admits(second))
                .collect::<Vec<_>>()
        };
        assert_eq!(said(7), [0, 0]);
        assert_eq!(said(8), [998, 0], "the next reports the suppressed count");
        assert_eq!(quiet.admits(20), Some(998));
    }
}
