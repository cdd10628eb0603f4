//! Adapts the number of a task's calls in flight to their latency.
//!
//! The size of a register is unknown before its call. Many calls on large ones would queue until they are sent again and
//! fail over, which adds more load. Source: Brakmo and Peterson, "TCP Vegas" (1995).

use crate::types::time::MS;

/// The first window, and the smallest.
const WINDOW_MIN: usize = 8;
/// A call has queued if it takes this many microseconds more than twice the fastest.
const QUEUED_AFTER: u64 = 150 * MS;

#[derive(Debug)]
pub(super) struct Pace {
    pub(super) window: usize,
    /// In microseconds.
    fastest: u64,
}

impl Pace {
    pub(super) const START: Self = Self {
        window: WINDOW_MIN,
        fastest: u64::MAX,
    };

    /// Counts a call that has taken this many microseconds.
    pub(super) fn on_call(&mut self, took: u64, window_max: usize) {
        self.fastest = self.fastest.min(took);
        self.window = if took > 2 * self.fastest + QUEUED_AFTER {
            (self.window - 1).max(WINDOW_MIN)
        } else {
            (self.window + 1).min(window_max)
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn final_window(latency: fn(u64) -> u64) -> usize {
        let mut pace = Pace::START;
        for _ in 0..1_000 {
            pace.on_call(latency(pace.window as u64), 256);
        }
        pace.window
    }

    #[test]
    fn only_a_latency_that_grows_with_the_window_limits_it() {
        assert_eq!(final_window(|_| 900 * MS), 256);
        assert!((31..=32).contains(&final_window(|calls| calls * 10 * MS)));
    }
}
