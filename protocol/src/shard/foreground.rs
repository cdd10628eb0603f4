//! How fast partitions may move while clients are served: as fast as the settings allow while clients do not
//! notice it, and slower as soon as they do.
//!
//! This shard's own operations are the measure. One in a hundred may take longer than twice the 99th percentile of
//! the time before the ring changed. Each that does halves the rate, and 99 that do not double it, so that the rate
//! settles where one in a hundred is slow: steps whose sizes are weighted by how often each is wanted, as in Robbins
//! and Monro, "A Stochastic Approximation Method", 1951. A least share sees to it that a change ends under any load;
//! slow operations come in groups, behind one cause, and what they would have taken off below that share is owed
//! before the rate rises again.

use crate::types::time::{MS, Mono, SECOND};

/// The whole of a rate.
pub(crate) const WHOLE: u32 = 1 << 16;
/// One slow operation weighs as much as so many that are not.
const SLOW: u32 = 99;
/// The rate is halved so often at most, however slow clients are served. A ring change begins there: what it costs
/// is not known yet.
const HALVINGS_MAX: u32 = 7;
/// So many more are owed at most.
const OWED_MAX: u32 = 9;
/// After so long without a client, in microseconds, nobody is there who could notice.
const QUIET: u64 = SECOND;
/// Clients may wait this multiple of what they wait in calm times.
const SLOWER_MAX: u64 = 2;
/// Less than this, in microseconds, nobody notices.
const UNNOTICED: u64 = 2 * MS;
/// A window of calm times is at least so long, in microseconds.
const WINDOW: u64 = 5 * SECOND;
/// A window has at least so many operations.
const SAMPLES_MIN: u32 = 256;
/// Classes of latency for each doubling.
const PER_OCTAVE: u32 = 4;
const CLASSES: usize = 96;

/// How clients are served by this shard, and what is left for moving partitions.
#[derive(Clone, Debug)]
pub(crate) struct Foreground {
    /// Operations of this window of calm times by latency.
    classes: [u32; CLASSES],
    samples: u32,
    since: Mono,
    /// The 99th percentiles of the two windows before, in microseconds, the newest first.
    windows: [Option<u64>; 2],
    /// Whether the ring changes.
    moving: bool,
    /// How much slower than it may be a transfer is: [`SLOW`] of it halve the rate.
    slowness: u32,
    /// The last operation.
    seen: Mono,
}

impl Default for Foreground {
    fn default() -> Self {
        Self {
            classes: [0; CLASSES],
            samples: 0,
            since: Mono(0),
            windows: [None; 2],
            moving: false,
            slowness: 0,
            seen: Mono(0),
        }
    }
}

impl Foreground {
    /// A client's operation took so many microseconds; [`u64::MAX`] if it failed because nodes were too slow.
    pub(crate) fn observe(&mut self, now: Mono, micros: u64) {
        self.note_quiet(now);
        self.seen = now;
        if self.moving
            && let Some(calm) = self.calm()
        {
            let is_slow = micros > calm.saturating_mul(SLOWER_MAX).max(UNNOTICED);
            self.slowness = if is_slow {
                (self.slowness + SLOW).min((HALVINGS_MAX + OWED_MAX) * SLOW)
            } else {
                self.slowness.saturating_sub(1)
            };
        } else {
            // A node that joins knows no calm times: what it sees first has to do, while little is moved.
            self.remember(now, micros);
        }
    }

    /// Whether the ring changes now.
    pub(crate) fn set_moving(&mut self, now: Mono, moving: bool) {
        if self.moving == moving {
            return;
        }
        self.moving = moving;
        self.seen = now;
        self.slowness = if moving { HALVINGS_MAX * SLOW } else { 0 };
    }

    /// The part of a transfer's rate that may be used now, of [`WHOLE`].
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

    /// Counts an operation of calm times.
    fn remember(&mut self, now: Mono, micros: u64) {
        if self.samples >= SAMPLES_MIN && now.since(self.since) >= WINDOW {
            self.windows = [Some(self.p99()), self.windows[0]];
            (self.classes, self.samples, self.since) = ([0; CLASSES], 0, now);
        }
        self.classes[class(micros)] += 1;
        self.samples += 1;
    }

    /// The 99th percentile of calm times, in microseconds: of the calmer one of the last two windows.
    fn calm(&self) -> Option<u64> {
        let known = self.windows.iter().flatten().min().copied();
        known.or_else(|| (self.samples >= SAMPLES_MIN).then(|| self.p99()))
    }

    /// Upper end of the class that the 99th percentile of this window is in, in microseconds.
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

/// Latencies from [`upper`] of the class before up to its own.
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

/// Upper end of a class, in microseconds.
fn upper(class: usize) -> u64 {
    let (octave, part) = (class as u32 / PER_OCTAVE, class as u64 % 4);
    ((5 + part) << octave) >> 2
}

#[cfg(test)]
mod tests {
    use super::*;

    /// So many milliseconds of clients who are answered after `micros`, one each millisecond.
    fn serve(clients: &mut Foreground, from: u64, ms: u64, micros: u64) -> u64 {
        for at in from..from + ms {
            clients.observe(Mono(at * MS), micros);
        }
        from + ms
    }

    #[test]
    fn a_class_holds_what_lies_below_its_upper_end_and_above_the_one_before() {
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
    fn a_transfer_gives_way_when_clients_wait_longer_than_before_and_comes_back() {
        let mut clients = Foreground::default();
        let now = serve(&mut clients, 0, 2_000, 3_000);
        clients.set_moving(Mono(now * MS), true);
        assert_eq!(clients.share(Mono(now * MS)), WHOLE / 128);
        let now = serve(&mut clients, now, 800, 4_000);
        assert_eq!(clients.share(Mono(now * MS)), WHOLE, "nobody noticed");
        let now = serve(&mut clients, now, 7, 9_000);
        assert_eq!(clients.share(Mono(now * MS)), WHOLE / 128);
        let now = serve(&mut clients, now, 800, 4_000);
        assert_eq!(clients.share(Mono(now * MS)), WHOLE);
    }

    /// How many of 100,000 operations are slow where the chance of a stall grows with the transfer, and each makes
    /// so many slow that come one after the other.
    fn slow_with_stalls_of(operations: u32) -> u32 {
        let mut clients = Foreground::default();
        let now = serve(&mut clients, 0, 2_000, 3_000);
        clients.set_moving(Mono(now * MS), true);
        let (mut slow, mut stalled, mut state) = (0, 0, 1_u32);
        for at in now..now + 100_000 {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            // At the whole rate one operation in ten is slow.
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
    fn the_rate_settles_where_one_client_in_a_hundred_is_slow() {
        for operations in [1, 5, 10] {
            let slow = slow_with_stalls_of(operations);
            assert!(
                (600..=1_400).contains(&slow),
                "{slow} of 100,000 with stalls of {operations}"
            );
        }
    }

    #[test]
    fn where_there_are_no_clients_nothing_is_held_back() {
        let mut clients = Foreground::default();
        clients.set_moving(Mono(0), true);
        assert_eq!(clients.share(Mono(QUIET - 1)), WHOLE / 128);
        assert_eq!(clients.share(Mono(QUIET)), WHOLE);
    }

    #[test]
    fn one_client_who_waits_counts_as_much_as_many() {
        let mut clients = Foreground::default();
        let now = serve(&mut clients, 0, 2_000, 3_000);
        clients.set_moving(Mono(now * MS), true);
        for operation in 1..100 {
            let at = Mono((now + operation * 250) * MS);
            clients.observe(at, 250 * MS);
            assert_eq!(clients.share(at.plus(249 * MS)), WHOLE / 128);
        }
    }

    #[test]
    fn a_node_that_joins_takes_what_clients_wait_at_first_for_calm() {
        let mut clients = Foreground::default();
        clients.set_moving(Mono(0), true);
        let now = serve(&mut clients, 0, u64::from(SAMPLES_MIN), 8_000);
        assert_eq!(clients.share(Mono(now * MS)), WHOLE / 128);
        let now = serve(&mut clients, now, 700, 8_000);
        assert_eq!(clients.share(Mono(now * MS)), WHOLE);
        let now = serve(&mut clients, now, 7, 30_000);
        assert_eq!(clients.share(Mono(now * MS)), WHOLE / 128);
    }

    #[test]
    fn what_clients_wait_during_a_change_is_not_taken_for_calm() {
        let mut clients = Foreground::default();
        let now = serve(&mut clients, 0, 1_000, 3_000);
        let calm = clients.calm();
        clients.set_moving(Mono(now * MS), true);
        let now = serve(&mut clients, now, 5_000, 50_000);
        clients.set_moving(Mono(now * MS), false);
        assert_eq!(clients.calm(), calm);
    }

    #[test]
    fn calm_is_what_it_was_lately() {
        let mut clients = Foreground::default();
        let now = serve(&mut clients, 0, 20_000, 50_000);
        assert!(clients.calm() >= Some(50_000));
        let now = serve(&mut clients, now, 10_001, 3_000);
        assert!(clients.calm() < Some(4_000), "{:?}", clients.calm());
        serve(&mut clients, now, 5_000, 50_000);
        assert!(clients.calm() < Some(4_000), "a short rush is not calm");
    }

    #[test]
    fn the_rate_falls_evenly_between_two_halvings() {
        let mut clients = Foreground {
            moving: true,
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
        assert_eq!(share(99 * 30), WHOLE / 128);
    }

    #[test]
    fn one_in_a_hundred_is_above_the_99th_percentile() {
        let of = |slow: u64, slower: u64| {
            let mut clients = Foreground::default();
            let now = serve(&mut clients, 0, 1_000 - slow - slower, 3_000);
            let now = serve(&mut clients, now, slow, 20_000);
            serve(&mut clients, now, slower, 80_000);
            clients.p99()
        };
        assert!((3_000..4_000).contains(&of(10, 0)));
        assert!((20_000..25_000).contains(&of(11, 0)));
        assert!((3_000..4_000).contains(&of(5, 5)));
        assert!((20_000..25_000).contains(&of(6, 5)));
    }

    #[test]
    fn what_is_owed_is_bounded() {
        let mut clients = Foreground::default();
        let now = serve(&mut clients, 0, 2_000, 3_000);
        clients.set_moving(Mono(now * MS), true);
        let now = serve(&mut clients, now, 5_000, 50_000);
        // Seven halvings and nine more that were owed, 99 operations each.
        let now = serve(&mut clients, now, 9 * 99, 3_000);
        assert_eq!(clients.share(Mono(now * MS)), WHOLE / 128);
        let now = serve(&mut clients, now, 7 * 99, 3_000);
        assert_eq!(clients.share(Mono(now * MS)), WHOLE);
    }
}
