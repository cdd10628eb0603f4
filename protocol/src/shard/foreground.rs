//! Adaptive throttle for transfers and for catching up: they run at their highest rate while client latency is
//! unaffected, and slow down as soon as it rises. [`crate::shard::pace`] turns its share into rates.
//!
//! The signal is this shard's own client operations. One in a hundred may take longer than twice the
//! baseline, which is the p99 before the work began. Each slow operation halves the rate and 99 others
//! double it, so the rate settles where 1% are slow: step sizes are weighted by their target frequency, as
//! in Robbins and Monro, "A Stochastic Approximation Method", 1951. A minimum share ensures that the
//! work finishes under any load. Slow operations come in bursts with one cause, so halvings below the
//! minimum are kept as a debt that must be repaid before the rate rises again.
//!
//! If operations stay slow at the minimum rate, the work is not the cause, and their latency becomes the baseline.

use crate::types::time::{MS, Mono, SECOND};

/// The share that stands for the full rate.
pub(crate) const WHOLE: u32 = 1 << 16;
/// The number of fast operations that offset one slow operation.
const SLOW: u32 = 99;
/// Maximum number of times that the rate is halved. Work starts at this minimum rate, because its
/// impact is not known yet.
const HALVINGS_MAX: u32 = 4;
/// Maximum number of further halvings kept as debt.
const OWED_MAX: u32 = 12;
/// Throttling ends after this many microseconds without a client operation.
const QUIET: u64 = SECOND;
/// An operation is slow if it takes more than this multiple of the baseline.
const SLOWER_MAX: u64 = 2;
/// Latencies up to this many microseconds never count as slow.
const UNNOTICED: u64 = 2 * MS;
/// Minimum duration of a baseline window, in microseconds.
const WINDOW: u64 = 5 * SECOND;
/// Minimum number of operations in a baseline window.
const SAMPLES_MIN: u32 = 256;
/// Histogram buckets per doubling of latency.
const PER_OCTAVE: u32 = 4;
const CLASSES: usize = 96;

/// A histogram of latencies.
#[derive(Clone, Debug)]
struct Window {
    classes: [u32; CLASSES],
    samples: u32,
    since: Mono,
}

/// Tracks this shard's client latency, and derives the share of the highest rate from it.
#[derive(Clone, Debug)]
pub(crate) struct Foreground {
    /// The current baseline window.
    window: Window,
    /// The operations since the rate fell to its minimum.
    throttled: Option<Window>,
    /// The baseline that they have set for this work, in microseconds.
    raised: u64,
    /// The 99th percentiles of the previous two windows, in microseconds, newest first.
    windows: [Option<u64>; 2],
    /// Whether throttled work is in progress.
    is_active: bool,
    /// The throttle level: every [`SLOW`] units halve the rate.
    slowness: u32,
    /// The time of the last operation.
    seen: Mono,
}

impl Default for Foreground {
    fn default() -> Self {
        Self {
            window: Window::new(Mono(0)),
            throttled: None,
            raised: 0,
            windows: [None; 2],
            is_active: false,
            slowness: 0,
            seen: Mono(0),
        }
    }
}

impl Foreground {
    /// Records a client operation's latency in microseconds; [`u64::MAX`] if it failed because nodes were too slow.
    pub(crate) fn observe(&mut self, now: Mono, micros: u64) {
        self.note_quiet(now);
        self.seen = now;
        if self.is_active
            && let Some(calm) = self.calm()
        {
            let is_slow = micros
                > calm
                    .max(self.raised)
                    .saturating_mul(SLOWER_MAX)
                    .max(UNNOTICED);
            self.slowness = if is_slow {
                (self.slowness + SLOW).min((HALVINGS_MAX + OWED_MAX) * SLOW)
            } else {
                self.slowness.saturating_sub(1)
            };
            self.relearn(now, micros);
        } else {
            // A joining node has no baseline, so it takes one from its first operations, while the rate is minimal.
            self.remember(now, micros);
        }
    }

    /// Sets whether throttled work is in progress.
    pub(crate) fn set_active(&mut self, now: Mono, is_active: bool) {
        if self.is_active == is_active {
            return;
        }
        self.is_active = is_active;
        (self.seen, self.throttled, self.raised) = (now, None, 0);
        self.slowness = if is_active { HALVINGS_MAX * SLOW } else { 0 };
    }

    /// Returns the currently allowed fraction of the highest rate, out of [`WHOLE`].
    pub(crate) fn share(&mut self, now: Mono) -> u32 {
        self.note_quiet(now);
        let slowness = self.slowness.min(HALVINGS_MAX * SLOW);
        let share = WHOLE >> (slowness / SLOW);
        share - share / 2 * (slowness % SLOW) / SLOW
    }

    fn note_quiet(&mut self, now: Mono) {
        if now.since(self.seen) >= QUIET {
            self.slowness = 0;
        }
    }

    /// Adds a sample to the baseline window.
    fn remember(&mut self, now: Mono, micros: u64) {
        if self.window.is_complete(now) {
            self.windows = [Some(self.window.p99()), self.windows[0]];
            self.window = Window::new(now);
        }
        self.window.add(micros);
    }

    /// Raises the baseline after a whole window at the minimum rate. Failures do not become one.
    fn relearn(&mut self, now: Mono, micros: u64) {
        if self.slowness < HALVINGS_MAX * SLOW {
            self.throttled = None;
            return;
        }
        let window = self.throttled.get_or_insert_with(|| Window::new(now));
        window.add(micros);
        if window.is_complete(now) {
            if window.p99() < upper(CLASSES - 1) {
                self.raised = window.p99();
            }
            self.throttled = None;
        }
    }

    /// Returns the baseline in microseconds: the lower p99 of the last two windows.
    fn calm(&self) -> Option<u64> {
        let known = self.windows.iter().flatten().min().copied();
        known.or_else(|| (self.window.samples >= SAMPLES_MIN).then(|| self.window.p99()))
    }
}

impl Window {
    fn new(since: Mono) -> Self {
        Self {
            classes: [0; CLASSES],
            samples: 0,
            since,
        }
    }

    fn add(&mut self, micros: u64) {
        self.classes[class(micros)] += 1;
        self.samples += 1;
    }

    fn is_complete(&self, now: Mono) -> bool {
        self.samples >= SAMPLES_MIN && now.since(self.since) >= WINDOW
    }

    /// Returns the upper bound of the histogram bucket that holds this window's p99, in microseconds.
    fn p99(&self) -> u64 {
        let mut above = self.samples / 100;
        for (class, &count) in self.classes.iter().enumerate().rev() {
            if count > above {
                return upper(class);
            }
            above -= count;
        }
        0
    }
}

/// Returns a latency's histogram bucket, which spans from the previous bucket's [`upper`] to its own.
fn class(micros: u64) -> usize {
    let micros = micros.max(1);
    let octave = micros.ilog2();
    // The two bits after the leading one.
    let part = match octave.checked_sub(2) {
        Some(shift) => (micros >> shift) & 3,
        None => (micros << (2 - octave)) & 3,
    };
    let class = octave * PER_OCTAVE + part as u32;
    (class as usize).min(CLASSES - 1)
}

/// Returns the upper bound of a histogram bucket, in microseconds.
fn upper(class: usize) -> u64 {
    let (octave, part) = (class as u32 / PER_OCTAVE, class as u64 % 4);
    ((5 + part) << octave) >> 2
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one operation per millisecond for `ms` milliseconds, each with latency `micros`.
    fn serve(clients: &mut Foreground, from: u64, ms: u64, micros: u64) -> u64 {
        for at in from..from + ms {
            clients.observe(Mono(at * MS), micros);
        }
        from + ms
    }

    #[test]
    fn histogram_bucket_bounds_its_latencies() {
        for micros in [1, 2, 3, 5, 99, 100, 4_096, 5_000, 123_456, 3_000_000] {
            let class = class(micros);
            assert!(micros <= upper(class), "{micros}");
            assert!(
                class == 0 || upper(class) * 3 / 4 <= micros.max(2),
                "{micros}"
            );
        }
        assert_eq!(class(u64::MAX), CLASSES - 1);
    }

    #[test]
    fn transfer_backs_off_and_recovers() {
        let mut clients = Foreground::default();
        let now = serve(&mut clients, 0, 2_000, 3_000);
        clients.set_active(Mono(now * MS), true);
        assert_eq!(clients.share(Mono(now * MS)), WHOLE / 16);
        let now = serve(&mut clients, now, 800, 4_000);
        assert_eq!(clients.share(Mono(now * MS)), WHOLE, "none was slow");
        let now = serve(&mut clients, now, 7, 9_000);
        assert_eq!(clients.share(Mono(now * MS)), WHOLE / 16);
        let now = serve(&mut clients, now, 800, 4_000);
        assert_eq!(clients.share(Mono(now * MS)), WHOLE);
    }

    /// Counts the slow operations among 100,000, when stalls get likelier with the transfer rate and each
    /// slows `operations` consecutive operations.
    fn slow_with_stalls_of(operations: u32) -> u32 {
        let mut clients = Foreground::default();
        let now = serve(&mut clients, 0, 2_000, 3_000);
        clients.set_active(Mono(now * MS), true);
        let (mut slow, mut stalled, mut state) = (0, 0, 1_u32);
        for at in now..now + 100_000 {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            // At the full rate one operation in ten is slow.
            if state >> 16 < clients.share(Mono(at * MS)) / 10 / operations {
                stalled = operations;
            }
            slow += u32::from(stalled > 0);
            clients.observe(Mono(at * MS), if stalled > 0 { 20_000 } else { 3_000 });
            stalled = stalled.saturating_sub(1);
        }
        slow
    }

    #[test]
    fn rate_settles_at_one_percent_slow() {
        for operations in [1, 5, 10] {
            let slow = slow_with_stalls_of(operations);
            assert!(
                (600..=1_400).contains(&slow),
                "{slow} of 100,000 with stalls of {operations}"
            );
        }
    }

    #[test]
    fn idle_shard_is_not_throttled() {
        let mut clients = Foreground::default();
        clients.set_active(Mono(0), true);
        assert_eq!(clients.share(Mono(QUIET - 1)), WHOLE / 16);
        assert_eq!(clients.share(Mono(QUIET)), WHOLE);
    }

    #[test]
    fn single_slow_client_keeps_throttle_on() {
        let mut clients = Foreground::default();
        let now = serve(&mut clients, 0, 2_000, 3_000);
        clients.set_active(Mono(now * MS), true);
        for operation in 1..100 {
            let at = Mono((now + operation * 250) * MS);
            clients.observe(at, 250 * MS);
            assert_eq!(clients.share(at.plus(249 * MS)), WHOLE / 16);
        }
    }

    #[test]
    fn joining_node_learns_baseline_from_first_ops() {
        let mut clients = Foreground::default();
        clients.set_active(Mono(0), true);
        let now = serve(&mut clients, 0, u64::from(SAMPLES_MIN), 8_000);
        assert_eq!(clients.share(Mono(now * MS)), WHOLE / 16);
        let now = serve(&mut clients, now, 700, 8_000);
        assert_eq!(clients.share(Mono(now * MS)), WHOLE);
        let now = serve(&mut clients, now, 7, 30_000);
        assert_eq!(clients.share(Mono(now * MS)), WHOLE / 16);
    }

    #[test]
    fn ring_change_does_not_affect_baseline() {
        let mut clients = Foreground::default();
        let now = serve(&mut clients, 0, 1_000, 3_000);
        let calm = clients.calm();
        clients.set_active(Mono(now * MS), true);
        let now = serve(&mut clients, now, 5_000, 50_000);
        clients.set_active(Mono(now * MS), false);
        assert_eq!(clients.calm(), calm);
    }

    #[test]
    fn baseline_follows_recent_windows() {
        let mut clients = Foreground::default();
        let now = serve(&mut clients, 0, 20_000, 50_000);
        assert!(clients.calm() >= Some(50_000));
        let now = serve(&mut clients, now, 10_001, 3_000);
        assert!(clients.calm() < Some(4_000), "{:?}", clients.calm());
        serve(&mut clients, now, 5_000, 50_000);
        assert!(clients.calm() < Some(4_000), "a short spike is ignored");
    }

    #[test]
    fn share_is_linear_between_halvings() {
        let mut clients = Foreground {
            is_active: true,
            seen: Mono(SECOND),
            ..Foreground::default()
        };
        let mut share = |slowness: u32| {
            clients.slowness = slowness;
            clients.share(Mono(SECOND))
        };
        assert_eq!(share(0), WHOLE);
        assert_eq!(share(33), WHOLE - WHOLE / 2 * 33 / 99);
        assert_eq!(share(99), WHOLE / 2);
        assert_eq!(share(99 + 66), WHOLE / 2 - WHOLE / 4 * 66 / 99);
        assert_eq!(share(99 * 30), WHOLE / 16);
    }

    #[test]
    fn p99_ignores_the_slowest_one_percent() {
        let of = |slow: u64, slower: u64| {
            let mut clients = Foreground::default();
            let now = serve(&mut clients, 0, 1_000 - slow - slower, 3_000);
            let now = serve(&mut clients, now, slow, 20_000);
            serve(&mut clients, now, slower, 80_000);
            clients.window.p99()
        };
        assert!((3_000..4_000).contains(&of(10, 0)));
        assert!((20_000..25_000).contains(&of(11, 0)));
        assert!((3_000..4_000).contains(&of(5, 5)));
        assert!((20_000..25_000).contains(&of(6, 5)));
    }

    #[test]
    fn latency_that_the_minimum_rate_does_not_cure_becomes_the_baseline() {
        for (micros, share) in [(20_000, WHOLE), (u64::MAX, WHOLE / 16)] {
            let mut clients = Foreground::default();
            let now = serve(&mut clients, 0, 2_000, 3_000);
            clients.set_active(Mono(now * MS), true);
            let now = serve(&mut clients, now, 4_000, micros);
            assert_eq!(clients.share(Mono(now * MS)), WHOLE / 16);
            let now = serve(&mut clients, now, 3_000, micros);
            assert_eq!(clients.share(Mono(now * MS)), share);
        }
    }

    #[test]
    fn throttle_debt_is_bounded() {
        let mut clients = Foreground::default();
        let now = serve(&mut clients, 0, 2_000, 3_000);
        clients.set_active(Mono(now * MS), true);
        let now = serve(&mut clients, now, 2_000, 50_000);
        // Four halvings plus twelve of debt, at 99 operations each.
        let now = serve(&mut clients, now, 12 * 99, 3_000);
        assert_eq!(clients.share(Mono(now * MS)), WHOLE / 16);
        let now = serve(&mut clients, now, 4 * 99, 3_000);
        assert_eq!(clients.share(Mono(now * MS)), WHOLE);
    }
}
