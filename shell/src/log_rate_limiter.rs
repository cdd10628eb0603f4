//! A rate limit for frequent warnings: a fixed number per second are logged, and the rest are counted.

use std::sync::atomic::{AtomicU64, Ordering};

/// Limits one kind of warning. If threads share it, a few extra may be logged at the start of a second.
#[derive(Debug)]
pub struct LogRateLimiter {
    per_second: u64,
    second: AtomicU64,
    logged: AtomicU64,
    suppressed: AtomicU64,
}

impl LogRateLimiter {
    /// Allows at most `per_second` warnings per second.
    pub fn new(per_second: u64) -> Self {
        Self {
            per_second,
            second: AtomicU64::new(0),
            logged: AtomicU64::new(0),
            suppressed: AtomicU64::new(0),
        }
    }

    /// Returns `Some(n)` if the warning should be logged, where `n` were suppressed since the last one, and `None`
    /// otherwise. `second` is the current second, from any epoch.
    pub fn admits(&self, second: u64) -> Option<u64> {
        if self.second.swap(second, Ordering::Relaxed) != second {
            self.logged.store(0, Ordering::Relaxed);
        }
        if self.logged.fetch_add(1, Ordering::Relaxed) < self.per_second {
            return Some(self.suppressed.swap(0, Ordering::Relaxed));
        }
        self.suppressed.fetch_add(1, Ordering::Relaxed);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excess_warnings_are_suppressed_and_counted() {
        let limiter = LogRateLimiter::new(2);
        let logged = |second| {
            (0..1000)
                .filter_map(|_| limiter.admits(second))
                .collect::<Vec<_>>()
        };
        assert_eq!(logged(7), [0, 0]);
        assert_eq!(logged(8), [998, 0], "the next reports the suppressed count");
        assert_eq!(limiter.admits(20), Some(998));
    }
}
