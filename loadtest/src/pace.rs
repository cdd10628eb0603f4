//! Schedules the operations of an open loop.
//!
//! The runtime's timer has a resolution of a millisecond, which is as long as an operation takes. A kernel timer wakes
//! within tens of microseconds.

use std::io;
use std::ops::Range;
#[cfg(target_os = "linux")]
use std::os::fd::AsFd as _;
use std::time::{Duration, Instant};

#[cfg(target_os = "linux")]
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use rand::Rng as _;
use rand::rngs::SmallRng;
use serde::Serialize;
#[cfg(target_os = "linux")]
use tokio::net::unix::pipe;

use crate::drive::RATE_MAX;

/// The arrival process of an open loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Arrivals {
    /// Equal intervals.
    Constant,
    /// Independent arrivals, like the requests of many users.
    Poisson,
}

/// The policy for starting the next operation.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case", tag = "loop")]
pub enum Pace {
    /// Each connection starts an operation when its previous one ends, so the target sets the rate.
    Closed,
    /// Operations start on a schedule, whatever the target does. Latency is measured from the due time, so it includes
    /// the queue of a target that falls behind (no coordinated omission).
    Open {
        /// Operations per second, over all connections.
        per_second: f64,
        /// The arrival process.
        arrivals: Arrivals,
    },
}

impl Pace {
    /// Returns the pace for measuring availability: an open loop at half of `throughput` (operations per second),
    /// unless this pace already has a rate. A closed loop sends more requests the faster they are refused, so a short
    /// outage would outweigh all successes.
    #[must_use]
    pub fn steady(self, throughput: f64) -> Self {
        match self {
            Self::Open { .. } => self,
            Self::Closed => Self::Open {
                per_second: (throughput / 2.0).clamp(1.0, RATE_MAX),
                arrivals: Arrivals::Constant,
            },
        }
    }
}

/// The times at which one worker's operations are due.
#[derive(Debug)]
pub(crate) struct Schedule {
    next: Instant,
    end: Instant,
    /// The mean interval in seconds.
    interval: f64,
    arrivals: Arrivals,
    rng: SmallRng,
}

impl Schedule {
    /// Schedules `per_second` operations a second within `span`. `phase` (0 to 1) shifts them by that fraction of an
    /// interval.
    pub(crate) fn new(
        span: Range<Instant>,
        per_second: f64,
        arrivals: Arrivals,
        phase: f64,
        rng: SmallRng,
    ) -> Self {
        let interval = 1.0 / per_second;
        Self {
            next: span.start + Duration::from_secs_f64(interval * phase),
            end: span.end,
            interval,
            arrivals,
            rng,
        }
    }
}

impl Iterator for Schedule {
    type Item = Instant;

    fn next(&mut self) -> Option<Instant> {
        let due = self.next;
        let interval = match self.arrivals {
            Arrivals::Constant => self.interval,
            // 1 - u is never 0.
            Arrivals::Poisson => -self.interval * (1.0 - self.rng.random::<f64>()).ln(),
        };
        self.next += Duration::from_secs_f64(interval);
        (due < self.end).then_some(due)
    }
}

/// A kernel timer.
#[cfg(target_os = "linux")]
#[derive(Debug)]
pub(crate) struct Ticker {
    timer: TimerFd,
    /// The same timer, registered with the runtime. It becomes readable on expiry, like a pipe.
    expiry: pipe::Receiver,
}

#[cfg(target_os = "linux")]
impl Ticker {
    /// Creates a timer. Must be called within a runtime.
    pub(crate) fn new() -> io::Result<Self> {
        let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
        let timer = TimerFd::new(ClockId::CLOCK_MONOTONIC, flags)?;
        let duplicate = timer.as_fd().try_clone_to_owned()?;
        let expiry = pipe::Receiver::from_owned_fd_unchecked(duplicate)?;
        Ok(Self { timer, expiry })
    }

    /// Waits until `due`.
    pub(crate) async fn until(&self, due: Instant) -> io::Result<()> {
        loop {
            let wait = due.saturating_duration_since(Instant::now());
            if wait.is_zero() {
                return Ok(());
            }
            let expiration = Expiration::OneShot(wait.into());
            self.timer.set(expiration, TimerSetTimeFlags::empty())?;
            self.expiry.readable().await?;
            // Setting the timer resets its expiry count, so there is nothing to read. This only clears the runtime's
            // readiness flag.
            let _ = self
                .expiry
                .try_io(|| Err::<(), _>(io::ErrorKind::WouldBlock.into()));
        }
    }
}

/// The runtime's timer, which adds up to a millisecond to open-loop latencies.
#[cfg(not(target_os = "linux"))]
#[derive(Debug)]
pub(crate) struct Ticker;

#[cfg(not(target_os = "linux"))]
#[allow(clippy::unnecessary_wraps, reason = "same interface as on Linux")]
impl Ticker {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self)
    }

    pub(crate) async fn until(&self, due: Instant) -> io::Result<()> {
        if due > Instant::now() {
            tokio::time::sleep_until(due.into()).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    fn count(arrivals: Arrivals) -> usize {
        let begin = Instant::now();
        let span = begin..begin + Duration::from_secs(10);
        Schedule::new(span, 1_000.0, arrivals, 0.5, SmallRng::seed_from_u64(5)).count()
    }

    #[test]
    fn schedule_matches_the_rate() {
        assert_eq!(count(Arrivals::Constant), 10_000);
        let poisson = count(Arrivals::Poisson);
        assert!((9_500..10_500).contains(&poisson), "{poisson}");
    }

    #[tokio::test]
    async fn ticker_never_fires_early() {
        let ticker = Ticker::new().expect("a timer");
        for micros in [0, 1, 50, 300, 2_000] {
            let due = Instant::now() + Duration::from_micros(micros);
            ticker.until(due).await.expect("the timer fires");
            assert!(Instant::now() >= due, "{micros}");
        }
    }
}
