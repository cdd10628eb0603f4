//! The cost that one lane may have in flight, and the estimates from which it follows.

use std::time::Duration;

use tokio::time::Instant;

use crate::memory_budget::SMALL;

const INITIAL: usize = 1 << 20;
/// The estimated rate falls by at most half in this time, so that one slow fsync refuses nothing.
const RATE_HALF_LIFE: Duration = Duration::from_secs(1);
/// A response moves the expected size by this fraction of their difference.
const SMOOTHING: usize = 8;

#[derive(Debug)]
pub(super) struct Window {
    pub(super) size: usize,
    pub(super) in_flight: usize,
    /// The number of waiting operations, and their cost without their responses.
    pub(super) queued: (usize, usize),
    /// The expected size of a response.
    pub(super) response_bytes: usize,
    /// Cost per second, and the time of that estimate.
    rate: Option<(f64, Instant)>,
}

/// The measurement of an operation that has ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) cost: usize,
    /// The cost in flight at its admission, its own included.
    pub(super) backlog: usize,
    pub(super) latency: Duration,
    pub(super) ended: Instant,
}

/// The limits within which a window adapts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    pub(super) target: Duration,
    pub(super) min: usize,
    pub(super) max: usize,
    /// The time that the operation had until its deadline.
    pub(super) left: Duration,
}

impl Window {
    pub(super) fn new(response_bytes: usize) -> Self {
        Self {
            size: INITIAL,
            in_flight: 0,
            queued: (0, 0),
            response_bytes,
            rate: None,
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.in_flight >= self.size
    }

    /// Returns how long the waiting operations would delay a new one, as far as that is known.
    pub(super) fn expected_wait(&self) -> Duration {
        let cost = self.queued.1 + self.queued.0 * self.response_bytes;
        let seconds = self.rate.map_or(0.0, |(rate, _)| cost as f64 / rate);
        Duration::try_from_secs_f64(seconds).unwrap_or_default()
    }

    pub(super) fn on_response(&mut self, bytes: usize) {
        self.response_bytes = (self.response_bytes * (SMOOTHING - 1) + bytes) / SMOOTHING;
    }

    pub(super) fn resize(&mut self, sample: Sample, bounds: Bounds) {
        let rate = sample.backlog as f64 / sample.latency.as_secs_f64().max(1e-6);
        let is_slow = sample.latency > bounds.target;
        // A window that is not in use says nothing about the limit.
        if !is_slow && sample.backlog < self.size / 2 {
            return;
        }
        let earlier = self.rate.map_or(0.0, |(earlier, at)| {
            earlier * (-(sample.ended - at).div_duration_f64(RATE_HALF_LIFE)).exp2()
        });
        self.rate = Some((rate.max(earlier), sample.ended));
        // The backlog that would have taken the target latency at the observed rate.
        let fits = (rate * bounds.target.as_secs_f64()) as usize;
        self.size = if sample.latency > 2 * bounds.target {
            // Timeouts are near, perhaps because the operations cost far more than their size shows.
            fits.max(SMALL).min(self.size)
        } else if is_slow {
            fits.max(bounds.min).min(self.size)
        } else {
            // At most doubles per round trip.
            fits.clamp(self.size, self.size + sample.cost)
                .min(bounds.max)
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_follows_the_rate_of_the_replicas() {
        let (cost, min, max) = (64 << 10, 256 << 10, 32 << 20);
        let target = Duration::from_millis(250);
        let (mut window, mut ended) = (Window::new(0), Instant::now());
        for (rate, expected) in [
            (1e9, max),
            (4e6, 1_000_000),
            (1e5, 25_000),
            (4e7, 10_000_000),
        ] {
            for _ in 0..20 {
                ended += RATE_HALF_LIFE;
                for backlog in (1..=window.size.div_ceil(cost)).map(|count| count * cost) {
                    let sample = Sample {
                        cost,
                        backlog,
                        latency: Duration::from_secs_f64(backlog as f64 / rate),
                        ended,
                    };
                    window.resize(
                        sample,
                        Bounds {
                            target,
                            min,
                            max,
                            left: target,
                        },
                    );
                }
            }
            assert!(window.size.abs_diff(expected) < 100, "{rate}: {window:?}");
            window.queued = (1, rate as usize);
            let wait = window.expected_wait().as_secs_f64();
            assert!((wait - 1.0).abs() < 0.01, "{rate}: {wait}");
        }
    }
}
