//! Hybrid logical clock: timestamps near physical time that respect causality.
//!
//! Invariant: no [`HlcClock`] mints a timestamp at or above its durable bound, nor one twice; clocks of
//! the shards of one node never mint the same timestamp.
//! Source: Kulkarni, Demirbas et al., "Logical Physical Clocks" (2014). Reads no clock.

use std::fmt;

use crate::codec::{Decode, Encode};
use crate::types::time::{SECOND, Wall};

/// 52 bits of microseconds since 1970, then 12 bits of counter. Ordered as a number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Hlc(pub u64);

/// Bits of the counter.
pub const COUNTER_BITS: u32 = 12;
/// Bits of the counter that hold the minting shard's index, so that shards never mint the same timestamp.
pub const SHARD_BITS: u32 = 6;
/// Maximum number of shards per node; a power of two.
pub const SHARDS_MAX: usize = 1 << SHARD_BITS;

/// Headroom above an HLC that is ahead of the physical clock, in microseconds. It keeps a node in a
/// crash loop from advancing by all of [`Pace::ahead`] on each restart.
pub const BOUND_LEAD: u64 = SECOND / 2;

/// Maximum headroom above the clock when the disk is slow, in microseconds. It is less than the
/// time that a starting node waits for the physical clock to pass the previous run's bound.
pub const SLOW_AHEAD_MAX: u64 = SECOND * 5 / 2;

/// A lazy clock keeps renewing its bound for this many microseconds after its last use. A write that finds the bound
/// behind the clock waits for two fsyncs in a row.
const LINGER: u64 = 600 * SECOND;

/// Delay before retrying a failed bound write, in microseconds.
const RETRY_AFTER: u64 = SECOND / 4;

/// The policy for renewing a clock's durable bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pace {
    /// Distance of a new bound ahead of the clock, in microseconds; it is renewed halfway. It is
    /// extended to twice the duration of the last renewal, up to [`SLOW_AHEAD_MAX`].
    pub ahead: u64,
    /// Renew only while timestamps are being requested, and for ten minutes afterwards.
    pub lazy: bool,
    /// After a restart, mint nothing until the physical clock has passed the previous run's bound.
    /// Minting above it immediately would be unique too, but ahead of the physical clock, so the
    /// next write through another node could get a lower timestamp than an acknowledged one.
    pub patient: bool,
}

impl Pace {
    /// For versions of writes.
    pub const WRITES: Self = Self {
        ahead: SECOND,
        lazy: true,
        patient: true,
    };
    /// For ballots, and for the bound that peers remember of a node.
    pub const BALLOTS: Self = Self {
        ahead: 10 * SECOND,
        lazy: false,
        patient: false,
    };
}

impl Hlc {
    /// The first timestamp of a microsecond.
    #[must_use]
    pub fn from_micros(us: u64) -> Self {
        Self(us << COUNTER_BITS)
    }

    /// Microseconds since 1970.
    #[must_use]
    pub fn micros(self) -> u64 {
        self.0 >> COUNTER_BITS
    }

    /// Returns the first timestamp of the microsecond that is `micros` later, saturating.
    pub(crate) fn after(self, micros: u64) -> Self {
        Self(
            self.micros()
                .saturating_add(micros)
                .saturating_mul(1 << COUNTER_BITS),
        )
    }
}

impl fmt::Display for Hlc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}.{}",
            self.micros(),
            self.0 & ((1 << COUNTER_BITS) - 1)
        )
    }
}

/// The clock of one shard of one node.
#[derive(Clone, Debug)]
pub struct HlcClock {
    shard: u64,
    pace: Pace,
    /// Highest timestamp minted or observed.
    last: Hlc,
    /// Durable exclusive upper bound on all timestamps minted before the next renewal.
    bound: Hlc,
    /// The previous run's bound, until the physical clock passes it.
    past: Option<Hlc>,
    /// The renewal being persisted, and when it was requested.
    pending: Option<(Hlc, Wall)>,
    /// When the last renewal was requested, if it failed.
    failed: Option<Wall>,
    /// How long the last renewal took to become durable, in microseconds.
    took: u64,
    /// A timestamp was requested since the last renewal.
    wanted: bool,
    /// The time of the last renewal that was `wanted`.
    wanted_at: Option<Wall>,
    /// A renewal was started in this run.
    is_renewed: bool,
    /// A timestamp was requested in this run.
    in_use: bool,
    /// Maximum lead of an observed timestamp over the physical clock, in microseconds.
    drift_max: u64,
}

/// Why no timestamp can be minted now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MintError {
    /// The durable bound must be raised first; see [`HlcClock::renewal`].
    BoundReached,
    /// The physical clock has not yet passed the previous run's bound.
    Past,
}

impl HlcClock {
    /// Creates the clock of `shard` (below [`SHARDS_MAX`]). It mints only above `durable_bound`,
    /// the highest bound that any previous run of this node persisted.
    #[must_use]
    pub fn new(shard: u8, durable_bound: Hlc, drift_max: u64, pace: Pace) -> Self {
        assert!(
            usize::from(shard) < SHARDS_MAX,
            "shard index {shard} is below {SHARDS_MAX}"
        );
        let mut clock = Self {
            shard: u64::from(shard),
            pace,
            last: Hlc(0),
            bound: durable_bound,
            past: Some(durable_bound),
            pending: None,
            failed: None,
            took: 0,
            wanted: false,
            is_renewed: false,
            wanted_at: None,
            in_use: false,
            drift_max,
        };
        if !pace.patient {
            clock.stop_waiting();
        }
        clock
    }

    /// Returns the highest timestamp minted or observed, which messages carry.
    #[must_use]
    pub fn last(&self) -> Hlc {
        self.last
    }

    /// Returns the current timestamp without minting it, for computing ages.
    #[must_use]
    pub fn peek(&self, wall: Wall) -> Hlc {
        self.last.max(Hlc::from_micros(wall.0))
    }

    /// Mints a timestamp above all that were minted or observed.
    ///
    /// # Errors
    /// If it would reach the durable bound, or the previous run's bound has not passed.
    pub fn mint(&mut self, wall: Wall) -> Result<Hlc, MintError> {
        self.mint_since(wall, wall)
    }

    /// Like [`Self::mint`], for a request that has waited since `arrived`. If a slow disk has left
    /// the durable bound behind `wall`, mints from the arrival time instead. That is still after
    /// every write that was acknowledged before the request began.
    ///
    /// # Errors
    /// As for [`Self::mint`].
    pub fn mint_since(&mut self, arrived: Wall, wall: Wall) -> Result<Hlc, MintError> {
        (self.wanted, self.in_use) = (true, true);
        if let Some(past) = self.past {
            if Hlc::from_micros(wall.0) <= past {
                return Err(MintError::Past);
            }
            self.stop_waiting();
        }
        let mut times = [wall, arrived.min(wall)].into_iter();
        let next = times.find_map(|at| Some(self.next_after(at)).filter(|next| *next < self.bound));
        let next = next.ok_or(MintError::BoundReached)?;
        assert!(next > self.last, "timestamps strictly increase");
        assert!(
            next.0 % SHARDS_MAX as u64 == self.shard,
            "shards mint disjoint timestamps"
        );
        self.last = next;
        Ok(next)
    }

    /// Returns whether the durable bound is above `hlc`, and keeps the bound renewed.
    pub(crate) fn covers(&mut self, hlc: Hlc) -> bool {
        self.wanted = true;
        hlc < self.bound
    }

    /// Returns whether a timestamp has been requested since the start.
    pub(crate) fn is_in_use(&self) -> bool {
        self.in_use
    }

    /// Returns this shard's next timestamp at or after `at`, above all minted or observed ones.
    fn next_after(&self, at: Wall) -> Hlc {
        let shard_mask = (1_u64 << SHARD_BITS) - 1;
        let floor = self.last.0.max(at.0 << COUNTER_BITS).saturating_add(1);
        // The next number at or above `floor` whose low bits are this shard's index.
        let mut next = (floor & !shard_mask) | self.shard;
        if next < floor {
            next = next.saturating_add(shard_mask + 1);
        }
        Hlc(next)
    }

    /// Stops waiting for the physical clock, because it was set back. New timestamps are still
    /// above the previous run's bound.
    pub fn stop_waiting(&mut self) {
        if let Some(past) = self.past.take() {
            assert!(past <= self.bound, "the durable bound never falls");
            self.last = self.last.max(past);
        }
    }

    /// Advances the clock to a timestamp from a peer or a client's context. Returns false, and
    /// ignores it, if it is ahead of the physical clock by more than the allowed drift.
    pub fn observe(&mut self, heard: Hlc, wall: Wall) -> bool {
        if heard.micros() > wall.0.saturating_add(self.drift_max) {
            return false;
        }
        self.last = self.last.max(heard);
        true
    }

    /// The bound that should be made durable now, if any; call [`Self::on_bound_durable`] when it is.
    pub fn renewal(&mut self, wall: Wall) -> Option<Hlc> {
        let paused = |at: Wall| at.0.abs_diff(wall.0) < RETRY_AFTER;
        let lingers = |at: Wall| at.0.abs_diff(wall.0) < LINGER;
        // The first bound is persisted eagerly, so that the first write need not wait.
        let is_needed = self.wanted || !self.is_renewed || self.wanted_at.is_some_and(lingers);
        if self.pending.is_some()
            || (self.pace.lazy && !is_needed)
            || self.failed.is_some_and(paused)
        {
            return None;
        }
        // A bound is useless if the clock passes it before it is durable.
        let slow = self.took.saturating_mul(2).min(SLOW_AHEAD_MAX);
        let (ahead, lead) = (self.pace.ahead.max(slow), BOUND_LEAD.max(slow));
        let (now, last, bound) = (wall.0, self.last.micros(), self.bound.micros());
        if bound > (now + ahead / 2).max(last + lead / 2) {
            return None;
        }
        let next = Hlc::from_micros((now + ahead).max(last + lead));
        (self.pending, self.is_renewed) = (Some((next, wall)), true);
        if std::mem::take(&mut self.wanted) {
            self.wanted_at = Some(wall);
        }
        Some(next)
    }

    /// Records that the renewal is durable.
    pub fn on_bound_durable(&mut self, wall: Wall) {
        if let Some((bound, asked)) = self.pending.take() {
            self.bound = self.bound.max(bound);
            self.failed = None;
            self.took = wall.0.saturating_sub(asked.0);
        }
    }

    /// Records that the renewal failed. It is retried after a delay, since an immediate retry would
    /// fail too.
    pub fn on_bound_failed(&mut self) {
        self.failed = self.pending.take().map(|(_, asked)| asked);
        self.wanted = true;
    }

    /// The durable bound.
    #[must_use]
    pub fn bound(&self) -> Hlc {
        self.bound
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ready(shard: u8) -> HlcClock {
        let mut clock = HlcClock::new(shard, Hlc(0), 60 * SECOND, Pace::BALLOTS);
        assert!(clock.renewal(Wall(1_000)).is_some());
        clock.on_bound_durable(Wall(0));
        clock
    }

    #[test]
    fn nothing_is_minted_before_a_bound_is_durable() {
        let mut clock = HlcClock::new(0, Hlc(0), 60 * SECOND, Pace::BALLOTS);
        assert_eq!(clock.mint(Wall(1_000)), Err(MintError::BoundReached));
        let bound = clock.renewal(Wall(1_000)).expect("a renewal is due");
        assert_eq!(clock.renewal(Wall(1_000)), None, "one renewal at a time");
        assert_eq!(
            clock.mint(Wall(1_000)),
            Err(MintError::BoundReached),
            "not durable yet"
        );
        clock.on_bound_durable(Wall(0));
        assert!(clock.mint(Wall(1_000)).expect("minted") < bound);
    }

    #[test]
    fn write_after_a_pause_finds_the_bound_ahead() {
        let mut clock = HlcClock::new(0, Hlc(0), 60 * SECOND, Pace::WRITES);
        let mut wall = Wall(100 * SECOND);
        // Returns the number of renewals during a pause, and whether a write must then wait for one.
        let mut write_after = |pause: u64| {
            let mut renewals = 0;
            for _ in 0..pause / (SECOND / 4) {
                wall.0 += SECOND / 4;
                renewals += u64::from(clock.renewal(wall).is_some());
                clock.on_bound_durable(wall);
            }
            (renewals, clock.mint(wall).is_err())
        };
        assert_eq!(write_after(60 * SECOND), (1, true));
        assert_eq!(write_after(2 * SECOND), (4, false));
        assert_eq!(write_after(LINGER - SECOND), (1_198, false));
        assert_eq!(write_after(2 * LINGER), (1_200, true));
    }

    #[test]
    fn failed_renewal_is_retried_after_a_delay() {
        let mut clock = HlcClock::new(0, Hlc(0), 60 * SECOND, Pace::BALLOTS);
        let wall = Wall(100 * SECOND);
        assert!(clock.renewal(wall).is_some());
        clock.on_bound_failed();
        assert_eq!(clock.renewal(wall), None);
        assert!(clock.renewal(Wall(wall.0 + RETRY_AFTER)).is_some());
        clock.on_bound_failed();
        assert!(clock.renewal(wall).is_some(), "the clock was set back");
    }

    #[test]
    fn timestamps_rise_despite_wall_clock_steps() {
        let mut clock = ready(3);
        let a = clock.mint(Wall(5_000)).expect("minted");
        let b = clock.mint(Wall(5_000)).expect("minted");
        let c = clock.mint(Wall(10)).expect("minted");
        assert!(a < b && b < c);
    }

    #[test]
    fn highest_possible_bound_mints_nothing() {
        let mut clock = HlcClock::new(3, Hlc(u64::MAX), 60 * SECOND, Pace::BALLOTS);
        assert_eq!(clock.mint(Wall(7)), Err(MintError::BoundReached));
    }

    #[test]
    fn two_shards_never_mint_the_same() {
        let (mut one, mut two) = (ready(1), ready(2));
        let mut seen = std::collections::BTreeSet::new();
        for _ in 0..1_000 {
            assert!(seen.insert(one.mint(Wall(7)).expect("minted")));
            assert!(seen.insert(two.mint(Wall(7)).expect("minted")));
        }
    }

    #[test]
    fn restart_mints_above_the_previous_run() {
        let mut clock = ready(0);
        let before = clock.mint(Wall(2_000)).expect("minted");
        let mut again = HlcClock::new(0, clock.bound(), 60 * SECOND, Pace::BALLOTS);
        assert_eq!(again.mint(Wall(0)), Err(MintError::BoundReached));
        again.renewal(Wall(0)).expect("a renewal is due");
        again.on_bound_durable(Wall(0));
        assert!(again.mint(Wall(0)).expect("minted") > before);
    }

    #[test]
    fn quick_restarts_keep_the_bound_close() {
        let mut bound = Hlc(0);
        let wall = Wall(100 * SECOND);
        for _ in 0..20 {
            let mut clock = HlcClock::new(0, bound, 60 * SECOND, Pace::BALLOTS);
            clock.renewal(wall).expect("a start raises the bound");
            clock.on_bound_durable(Wall(0));
            clock.mint(wall).expect("minted");
            assert_eq!(
                clock.renewal(wall),
                None,
                "one renewal is enough for a while"
            );
            bound = clock.bound();
        }
        assert!(
            bound.micros() <= wall.0 + 20 * SECOND,
            "20 immediate restarts"
        );
    }

    #[test]
    fn writes_wait_for_the_previous_bound_to_pass() {
        let bound = Hlc::from_micros(5 * SECOND);
        let mut clock = HlcClock::new(0, bound, 60 * SECOND, Pace::WRITES);
        assert_eq!(
            clock.last(),
            Hlc(0),
            "messages do not carry unminted timestamps"
        );
        assert_eq!(clock.mint(Wall(4 * SECOND)), Err(MintError::Past));
        clock.renewal(Wall(4 * SECOND));
        clock.on_bound_durable(Wall(0));
        assert_eq!(clock.mint(Wall(4 * SECOND)), Err(MintError::Past));
        clock.renewal(Wall(6 * SECOND));
        clock.on_bound_durable(Wall(0));
        let minted = clock.mint(Wall(6 * SECOND)).expect("minted");
        assert_eq!(
            minted.micros(),
            6 * SECOND,
            "not ahead of the physical clock"
        );
    }

    #[test]
    fn clock_set_back_does_not_block_minting() {
        let bound = Hlc::from_micros(500 * SECOND);
        let mut clock = HlcClock::new(0, bound, 60 * SECOND, Pace::WRITES);
        assert_eq!(clock.mint(Wall(SECOND)), Err(MintError::Past));
        clock.stop_waiting();
        clock
            .mint(Wall(SECOND))
            .expect_err("the bound must be raised");
        clock.renewal(Wall(SECOND)).expect("a renewal is due");
        clock.on_bound_durable(Wall(0));
        assert!(clock.mint(Wall(SECOND)).expect("minted") > bound);
    }

    #[test]
    fn idle_clock_does_not_renew_its_bound() {
        let mut clock = HlcClock::new(0, Hlc(0), 60 * SECOND, Pace::WRITES);
        assert!(clock.renewal(Wall(SECOND)).is_some(), "once, at the start");
        clock.on_bound_durable(Wall(0));
        assert_eq!(clock.renewal(Wall(9 * SECOND)), None);
        assert_eq!(clock.mint(Wall(9 * SECOND)), Err(MintError::BoundReached));
        assert!(clock.renewal(Wall(9 * SECOND)).is_some());
        clock.on_bound_durable(Wall(0));
        assert!(clock.mint(Wall(9 * SECOND)).is_ok());
    }

    #[test]
    fn timestamp_beyond_max_drift_is_ignored() {
        let mut clock = ready(0);
        assert!(clock.observe(Hlc::from_micros(59 * SECOND), Wall(0)));
        assert!(!clock.observe(Hlc::from_micros(61 * SECOND), Wall(0)));
        assert_eq!(clock.last(), Hlc::from_micros(59 * SECOND));
    }

    #[test]
    fn slow_renewal_serves_waiters_and_extends_next() {
        let mut clock = HlcClock::new(0, Hlc(0), 60 * SECOND, Pace::WRITES);
        let (arrived, done) = (Wall(100 * SECOND), Wall(102 * SECOND));
        assert_eq!(clock.mint(arrived), Err(MintError::BoundReached));
        let bound = clock.renewal(arrived).expect("a renewal is due");
        clock.on_bound_durable(done);
        assert_eq!(
            clock.mint(done),
            Err(MintError::BoundReached),
            "it has passed"
        );
        let minted = clock.mint_since(arrived, done).expect("minted");
        assert!(arrived.0 <= minted.micros() && minted < bound);
        let next = clock.renewal(done).expect("a renewal is due");
        assert_eq!(
            next.micros(),
            done.0 + SLOW_AHEAD_MAX,
            "twice as long, within the limit"
        );
        clock.on_bound_durable(Wall(done.0 + 2 * SECOND));
        assert!(clock.mint(Wall(done.0 + 2 * SECOND)).is_ok());
    }

    #[test]
    fn waiting_request_mints_above_previous_run() {
        let past = Hlc::from_micros(100 * SECOND + SECOND / 4);
        let mut clock = HlcClock::new(0, past, 60 * SECOND, Pace::WRITES);
        clock.renewal(Wall(100 * SECOND)).expect("a renewal is due");
        clock.on_bound_durable(Wall(103 * SECOND));
        let minted = clock.mint_since(Wall(100 * SECOND), Wall(103 * SECOND));
        assert!(minted.expect("minted") > past);
    }

    #[test]
    fn timestamp_at_max_drift_is_observed() {
        let mut clock = ready(0);
        assert!(clock.observe(Hlc::from_micros(60 * SECOND), Wall(0)));
    }

    #[test]
    fn a_bound_is_renewed_when_half_of_it_is_used_up() {
        let mut clock = HlcClock::new(0, Hlc(0), 60 * SECOND, Pace::BALLOTS);
        let wall = Wall(100 * SECOND);
        let bound = clock.renewal(wall).expect("at the start").micros();
        clock.on_bound_durable(wall);
        let half = wall.0 + (bound - wall.0) / 2;
        assert_eq!(clock.renewal(Wall(half - 1)), None);
        assert!(clock.renewal(Wall(half)).is_some());
    }
}
