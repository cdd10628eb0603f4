//! Notices that the process has been frozen.
//!
//! The rest of the cluster has gone on meanwhile. A command that was sent to this node may have been given up, and a
//! subscriber may have missed messages.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use crate::state::RESEND_MAX;

/// The interval of [`Pauses::on_tick`].
pub(super) const TICK: Duration = Duration::from_millis(500);
/// A longer gap between two ticks is a pause.
const GAP_MAX: Duration = Duration::from_millis(900);
/// How long the input that has arrived during a pause may take to be read.
const AFTERMATH: Duration = Duration::from_secs(2);

/// All times are in microseconds since `origin`.
#[derive(Debug)]
pub(super) struct Pauses {
    origin: Instant,
    ticked_at: AtomicU64,
    aftermath_end: AtomicU64,
}

impl Pauses {
    pub(super) fn new(origin: Instant) -> Self {
        Self {
            origin,
            ticked_at: 0.into(),
            aftermath_end: 0.into(),
        }
    }

    /// Returns whether the pause before this tick was so long that other nodes may have dropped messages.
    pub(super) fn on_tick(&self, now: Instant) -> bool {
        let (gap, time) = (self.gap(now), now - self.origin);
        if gap > GAP_MAX {
            let end = (time + AFTERMATH).as_micros() as u64;
            self.aftermath_end.store(end, Ordering::Release);
        }
        self.ticked_at
            .store(time.as_micros() as u64, Ordering::Release);
        // Connecting to the other nodes again takes time too.
        gap > RESEND_MAX / 3 * 2
    }

    /// Returns whether a pause has just ended. A connection may resume before the next tick.
    pub(super) fn has_just_resumed(&self, now: Instant) -> bool {
        self.gap(now) > GAP_MAX || now < self.time(&self.aftermath_end)
    }

    fn gap(&self, now: Instant) -> Duration {
        now - self.time(&self.ticked_at)
    }

    fn time(&self, micros: &AtomicU64) -> Instant {
        self.origin + Duration::from_micros(micros.load(Ordering::Acquire))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_counts_before_and_shortly_after_the_next_tick() {
        let origin = Instant::now();
        let (pauses, at) = (Pauses::new(origin), |ticks: u32| origin + TICK * ticks);
        assert!(!pauses.has_just_resumed(at(1)));
        assert!(pauses.has_just_resumed(at(2)));
        for tick in 2..8 {
            assert!(!pauses.on_tick(at(tick)));
            assert_eq!(pauses.has_just_resumed(at(tick)), tick < 6);
        }
        assert!(pauses.on_tick(at(8) + RESEND_MAX));
    }
}
