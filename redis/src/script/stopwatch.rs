//! Times one run of a script.
//!
//! A script that counts as slow shares no commit. On a busy machine, the elapsed time would make fast scripts slow, and so add
//! more load. Short runs therefore count only the CPU time of their thread.

use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};

#[derive(Clone, Copy, Debug)]
pub(super) struct Stopwatch {
    began: Instant,
    cpu_before: Duration,
    is_short: bool,
}

fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID)
        .expect("every thread has this clock")
        .into()
}

impl Stopwatch {
    pub(super) fn start(is_short: bool) -> Self {
        Self {
            began: Instant::now(),
            cpu_before: thread_cpu_time(),
            is_short,
        }
    }

    pub(super) fn cpu_time(&self) -> Duration {
        match self.began.elapsed() {
            // The difference is not worth a system call.
            elapsed if elapsed.as_millis() == 0 => elapsed,
            _ => thread_cpu_time().saturating_sub(self.cpu_before),
        }
    }

    /// Returns the time that counts against the run's limit.
    pub(super) fn used(&self) -> Duration {
        if self.is_short {
            self.cpu_time()
        } else {
            self.began.elapsed()
        }
    }

    pub(super) fn exceeds(&self, limit: Duration) -> bool {
        self.began.elapsed() > limit && self.used() > limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_off_the_cpu_counts_only_in_long_runs() {
        let (watches, pause) = (
            [true, false].map(Stopwatch::start),
            Duration::from_millis(50),
        );
        std::thread::sleep(pause);
        assert_eq!(watches.map(|it| it.exceeds(pause)), [false, true]);
    }
}
