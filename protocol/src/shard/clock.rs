//! Decides whether the node's clock is usable, and keeps the HLC's durable bound ahead of it.

use bytes::Bytes;
use torc_ring::Feature;

use crate::io::shard::{ClockFault, Event};
use crate::io::store::{CommitId, StateKey, Sync, Write};
use crate::mutant::Mutant;
use crate::shard::effects::{Cx, Effects, Owner};
use crate::shard::topology::Topology;
use crate::types::hlc::{Hlc, Pace, SLOW_AHEAD_MAX};
use crate::types::time::{JumpGuard, Mono, Now, SECOND, Wall};

/// Maximum wait at startup for the physical clock to pass the previous run's bound, in microseconds.
const CLOCK_WAIT: u64 = 3 * SECOND;

const _: () = assert!(SLOW_AHEAD_MAX < CLOCK_WAIT && Pace::WRITES.ahead < CLOCK_WAIT);

#[derive(Debug)]
pub(crate) struct ClockGuard {
    /// The cluster machine's verdict on this node's clock, which is complete once the node serves.
    trusted: bool,
    confirmed: bool,
    jump: JumpGuard,
    /// The last reading of the physical clock that was trusted.
    last_trusted: Option<Now>,
    /// The majority's time, while the clock is not trusted.
    majority: Option<Now>,
    /// The highest ordering time that may be in a floor or a ballot.
    reached: Hlc,
    /// The last [`Event::StoredAhead`].
    reported: Hlc,
    bound_commit: Option<CommitId>,
    bound_failed: bool,
    fault: Option<ClockFault>,
    started: Mono,
}

impl ClockGuard {
    pub(crate) fn new(now: Now, drift_max: u64) -> Self {
        Self {
            trusted: true,
            confirmed: true,
            jump: JumpGuard::new(now, drift_max),
            last_trusted: None,
            majority: None,
            reached: Hlc(0),
            reported: Hlc(0),
            bound_commit: None,
            bound_failed: false,
            fault: None,
            started: now.mono,
        }
    }

    /// Takes a reading of the physical clock, updates the time fields of `topo`, and returns the ordering time.
    pub(crate) fn observe(&mut self, now: Now, topo: &mut Topology, fx: &mut Effects) -> Now {
        let ordering = now.shifted(topo.clock_offset());
        let (was_steady, is_steady) = (self.jump.is_steady(), self.jump.look(now));
        if was_steady && !is_steady && !(self.trusted && self.confirmed) {
            // The clock has left a wrong time. If it goes back, the verdict on its corrected time must not apply.
            self.jump.forget_baseline();
        }
        let trusted = is_steady
            && self.trusted
            && torc_ring::clock::is_usable_time(now.wall.0, ordering.wall.0);
        let can_recover = topo
            .view
            .as_ref()
            .is_some_and(|view| view.config.supports(Feature::ClockOffset));
        let issued = self.reached.max(fx.clock.bound()).max(fx.clock.last());
        let is_ahead = issued.micros().saturating_sub(ordering.wall.0)
            > topo.settings.drift_max.saturating_add(CLOCK_WAIT);
        // A write accepted before the offset is raised could lose to an older one.
        topo.clock_orders = topo.serving && trusted && !(is_ahead && can_recover);
        topo.clock_fit = topo.clock_orders && self.confirmed;
        topo.physical = if trusted && self.confirmed {
            now.wall
        } else {
            self.estimate(now)
        };
        if !topo.serving {
            return ordering;
        }
        if trusted && self.confirmed {
            (self.last_trusted, self.majority) = (Some(now), None);
            if can_recover {
                self.note_reached(Hlc::from_micros(ordering.wall.0));
            }
        }
        let fault = if trusted {
            is_ahead
                .then_some(ClockFault::IssuedAhead(issued))
                .or(self.bound_failed.then_some(ClockFault::BoundNotStored))
        } else {
            Some(ClockFault::Untrusted)
        };
        if fault != self.fault {
            self.fault = fault;
            fx.event(Event::Clock(fault));
        }
        ordering
    }

    /// Estimates the physical time without this node's wall clock. In doubt, keys expire late.
    fn estimate(&self, now: Now) -> Wall {
        let readings = self.last_trusted.iter().chain(&self.majority);
        readings
            .map(|reading| reading.wall_at(now.mono))
            .min()
            .unwrap_or(Wall(0))
    }

    pub(crate) fn set_trusted(&mut self, trusted: bool) {
        self.trusted = trusted;
    }

    pub(crate) fn set_confirmed(&mut self, confirmed: bool) {
        self.confirmed = confirmed;
    }

    /// Asks for a higher offset if `stored`, an upper bound of the stored versions, is in the future. The nodes
    /// that minted those versions may be gone. Keys without such a version stay writable meanwhile.
    pub(crate) fn check_stored(&mut self, cx: &mut Cx<'_>, stored: Hlc) {
        if stored <= self.reported || !cx.topo.clock_fit {
            return;
        }
        // No trusted clock has minted a later version, and following it would use up the ordering time.
        let physical = stored.micros().saturating_sub(cx.topo.clock_offset());
        if cx.topo.is_from_future(stored, cx.now.wall)
            && torc_ring::clock::is_usable_time(physical, stored.micros())
        {
            self.reported = stored;
            cx.fx.event(Event::StoredAhead(stored));
        }
    }

    pub(crate) fn set_majority_time(&mut self, time: Now) {
        self.majority = Some(time);
    }

    pub(crate) fn note_reached(&mut self, time: Hlc) {
        self.reached = self.reached.max(time);
    }

    pub(crate) fn housekeeping(&mut self, cx: &mut Cx<'_>) {
        if cx.now.mono.since(self.started) > CLOCK_WAIT {
            cx.fx.clock.stop_waiting();
        }
        self.renew_bound(cx);
    }

    /// Persists the clock's next bound when it is due, but not while the clock is wrong: a bound far in the
    /// future would remain after the clock is fixed, and the node could mint no version that others accept.
    pub(crate) fn renew_bound(&mut self, cx: &mut Cx<'_>) {
        // The bound of an unconfirmed clock is persisted only if a write needs it.
        let is_usable = cx.topo.clock_fit || (cx.topo.clock_orders && cx.fx.clock.is_in_use());
        if !is_usable && (cx.topo.serving || !cx.topo.has(Mutant::BoundBeforeClockCheck)) {
            return;
        }
        if let Some(bound) = cx.fx.clock.renewal(cx.now.wall) {
            let key = StateKey::HlcBound(cx.topo.settings.index);
            let value = Bytes::copy_from_slice(&bound.0.to_be_bytes());
            if cx.topo.has(Mutant::BoundNotPersisted) {
                cx.fx.clock.on_bound_durable(cx.now.wall);
                return;
            }
            assert!(
                self.bound_commit.is_none(),
                "one renewal is in flight at a time"
            );
            self.bound_commit = Some(cx.fx.commit(
                Owner::Clock,
                Write::StatePut { key, value },
                Sync::Fsync,
            ));
        }
    }

    /// Handles the result of the bound's commit.
    pub(crate) fn on_committed(&mut self, cx: &mut Cx<'_>, id: CommitId, ok: bool) {
        if self.bound_commit != Some(id) {
            return;
        }
        self.bound_commit = None;
        self.bound_failed = !ok;
        if ok {
            cx.fx.clock.on_bound_durable(cx.now.wall);
        } else {
            cx.fx.clock.on_bound_failed();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{START, edit, node_two};

    #[test]
    fn corrected_clock_that_goes_wrong_again_expires_nothing() {
        const HOUR: u64 = 3_600 * SECOND;
        let (mut cx, mut guard) = (node_two(3), ClockGuard::new(START, 60 * SECOND));
        // The second, the clock's error, and the cluster machine's verdict after that reading.
        for (second, error, is_trusted) in [
            (0, 0, true),
            (1, HOUR, false),
            (20, HOUR, false),
            (21, 0, true),
            (22, HOUR, false),
        ] {
            let mono = START.mono.plus(second * SECOND);
            let wall = START.wall_at(mono);
            edit(&mut cx.topo, |topo| {
                guard.observe(Now { mono, wall }.shifted(error), topo, cx.fx);
            });
            guard.set_trusted(is_trusted);
            assert_eq!(cx.topo.physical, wall, "at second {second}");
        }
    }
}
