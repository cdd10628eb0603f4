//! The time that `TIME` gives a script.
//!
//! A run normally sees the current time, so that it is not behind a script that it has waited for. But a script that names
//! an undeclared key after the time would then ask for another key in every run. The clock therefore stops after a few
//! such runs, until one has all its keys.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};

/// The clock stops after this many consecutive runs that lacked a key or page.
const INCOMPLETE_RUNS_MAX: u32 = 8;

/// The clock of one call of a script. Its runs never overlap.
#[derive(Debug, Default)]
pub(super) struct Clock {
    now_ms: AtomicU64,
    incomplete_runs: AtomicU32,
}

impl Clock {
    pub(super) fn begin_run(&self, now_ms: u64) {
        if self.incomplete_runs.fetch_add(1, Relaxed) < INCOMPLETE_RUNS_MAX {
            self.now_ms.store(now_ms, Relaxed);
        }
    }

    pub(super) fn end_run(&self, is_incomplete: bool) {
        if !is_incomplete {
            self.incomplete_runs.store(0, Relaxed);
        }
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.now_ms.load(Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::Clock;

    #[test]
    fn it_stops_only_during_a_long_search_for_keys() {
        let clock = Clock::default();
        let run = |now_ms| {
            clock.begin_run(now_ms);
            clock.end_run(now_ms != 10);
            clock.now_ms()
        };
        let seen: Vec<_> = (1..=12).map(run).collect();
        assert_eq!(seen, [1, 2, 3, 4, 5, 6, 7, 8, 8, 8, 11, 12]);
    }
}
