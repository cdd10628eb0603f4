//! Decides how far this node's wall clock is trusted, renews its durable bound, and raises the clock offset.
//!
//! Invariant: a clock is confirmed only while a majority of all voters agrees with it, or while it has kept
//! pace with the monotonic clock since it was last confirmed. Agreement within a minority confirms nothing.

use torc_ring::Feature;

use super::context::Context;
use super::effects::{After, put_number};
use super::vote::Votes;
use crate::cluster::clocks::{ClockVerdict, VoterClocks};
use crate::io::cluster::{CLUSTER_BOUND, ClusterEvent, ClusterOutput};
use crate::io::store::StateKey;
use crate::mutant::Mutant;
use crate::types::hlc::{Hlc, Pace};
use crate::types::time::{JumpGuard, Mono, Now, Wall};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trust {
    Confirmed,
    /// The node started without a majority, and its clock is well past its durable bound. A long downtime
    /// and a wrong clock look the same, so the clock may order writes but must not expire anything.
    Unconfirmed,
    Distrusted,
}

/// The last time that is known to be right. The clock is compared with it while no majority is reachable.
#[derive(Clone, Copy, Debug)]
struct Anchor {
    reading: Now,
    /// The clock offset at that time.
    offset: u64,
    source: Source,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    /// The previous run's durable bound; the downtime is unknown.
    Bound,
    Confirmation,
    /// A majority has contradicted it.
    Refuted,
}

impl Anchor {
    /// Derives the time at which the previous run ended from its durable bound.
    fn from_bound(bound: Hlc, offset: u64, started: Mono) -> Self {
        let ordering = bound.micros().saturating_sub(Pace::BALLOTS.ahead);
        Self {
            reading: Now {
                mono: started,
                wall: Wall(ordering.saturating_sub(offset)),
            },
            offset,
            source: Source::Bound,
        }
    }

    fn confirmed(reading: Now, offset: u64) -> Self {
        Self {
            reading,
            offset,
            source: Source::Confirmation,
        }
    }

    /// Estimates the physical time, erring on the early side.
    fn time(&self, now: Now) -> Now {
        let wall = self.reading.wall_at(now.mono);
        let wall = match self.source {
            Source::Confirmation => wall,
            Source::Bound | Source::Refuted => wall.min(now.wall),
        };
        Now { wall, ..now }
    }
}

#[derive(Debug)]
pub(super) struct ClockTrust {
    level: Trust,
    anchor: Anchor,
    warned: bool,
    jump: JumpGuard,
    /// The highest timestamp that the shards have reported as far ahead.
    issued_ahead: Hlc,
}

impl ClockTrust {
    pub(super) fn new(cx: &Context, own_bound: Hlc) -> Self {
        Self {
            level: Trust::Confirmed,
            anchor: Anchor::from_bound(own_bound, cx.clock_offset(), cx.now.mono),
            warned: false,
            jump: JumpGuard::new(cx.now, cx.settings.drift_max),
            issued_ahead: Hlc(0),
        }
    }

    #[cfg(test)]
    pub(super) fn assume_confirmed(&mut self, cx: &Context) {
        self.anchor = Anchor::confirmed(cx.now, cx.clock_offset());
    }

    /// Judges the clock at once when it jumps.
    pub(super) fn watch_clock(&mut self, cx: &mut Context) {
        let was_steady = self.jump.is_steady();
        if self.jump.look(cx.now) != was_steady {
            self.evaluate(cx);
        }
    }

    /// Returns whether this clock or a known other one may be wrong. Old samples then say little about the rest.
    pub(super) fn is_in_doubt(&self, cx: &Context) -> bool {
        let drift_max = cx.settings.drift_warn.min(cx.settings.drift_max);
        let mut known = cx.peers.clocks().known(cx.now);
        self.level != Trust::Confirmed || known.any(|(_, offset)| offset.unsigned_abs() > drift_max)
    }

    fn voter_clocks(cx: &Context) -> Option<VoterClocks> {
        let voters = cx.latest()?.voters().map(|member| member.id);
        Some(cx.peers.clocks().of_voters(voters, cx.node, cx.now))
    }

    /// Returns the majority's time, if a majority of the voters agrees with this node's clock.
    fn majority_time(cx: &Context) -> Option<Now> {
        let voters = Self::voter_clocks(cx)?;
        let agrees = voters.confirm(cx.settings.drift_max);
        voters.time(cx.now).filter(|_| agrees)
    }

    /// Tells the shards the time that a majority of the voters has reached, if it agrees with this node's clock.
    pub(super) fn report_time(cx: &mut Context) {
        if let Some(time) = Self::majority_time(cx) {
            cx.fx.output(ClusterOutput::TimeReached(time.wall));
        }
    }

    pub(super) fn evaluate(&mut self, cx: &mut Context) {
        let Some(voters) = Self::voter_clocks(cx) else {
            return;
        };
        let clocks = cx.peers.clocks();
        let reachable = clocks.known(cx.now).map(|(peer, _)| peer);
        let ClockVerdict::Drift(drift_us) = clocks.judge(reachable, cx.now) else {
            return;
        };
        let is_compared = voters.time(cx.now).is_some() || clocks.known(cx.now).next().is_some();
        if !is_compared && !cx.is_serving() {
            return;
        }
        let level = if !Self::has_usable_time(cx) {
            Trust::Distrusted
        } else if cx.fx.has(Mutant::MinorityConfirmsClock)
            && is_compared
            && drift_us.unsigned_abs() <= cx.settings.drift_max
        {
            Trust::Confirmed
        } else {
            self.trust_level(cx, &voters)
        };
        self.set_trust(cx, level);
        if level != Trust::Confirmed || !self.jump.is_steady() {
            let time = voters.time(cx.now).unwrap_or(self.anchor.time(cx.now));
            cx.fx.output(ClusterOutput::MajorityTime(time));
        }
        let warn = drift_us.unsigned_abs() > cx.settings.drift_warn;
        if is_compared && warn != self.warned {
            self.warned = warn;
            cx.fx.event(ClusterEvent::ClockDrift { drift_us, warn });
        }
    }

    /// Returns what the voters' clocks and the anchor say of the clock, and updates the anchor.
    fn trust_level(&mut self, cx: &Context, voters: &VoterClocks) -> Trust {
        let (drift_max, offset) = (cx.settings.drift_max, cx.clock_offset());
        let (anchor, is_steady) = (&mut self.anchor, self.jump.is_steady());
        if voters.confirm(drift_max) {
            if is_steady {
                *anchor = Anchor::confirmed(cx.now, offset);
            }
            return Trust::Confirmed;
        }
        let expected = anchor.reading.wall_at(cx.now.mono);
        let kept_pace = cx.now.wall.0.abs_diff(expected.0) <= drift_max;
        let against = 2 * voters.against(drift_max);
        let is_outvoted = against > voters.count() && (kept_pace || anchor.source == Source::Bound);
        // A new offset means that clocks were wrong. If this one still is, its writes would raise the offset
        // again and again.
        if is_outvoted || anchor.offset != offset {
            anchor.source = Source::Refuted;
        }
        match anchor.source {
            _ if against >= voters.count() => Trust::Distrusted,
            Source::Confirmation if kept_pace => Trust::Confirmed,
            Source::Bound if kept_pace => {
                *anchor = Anchor::confirmed(cx.now, offset);
                Trust::Confirmed
            }
            Source::Bound if cx.now.wall > expected => {
                let mut known = cx.peers.clocks().known(cx.now).peekable();
                let agrees = if known.peek().is_some() {
                    known.all(|(_, offset)| offset.unsigned_abs() <= drift_max)
                } else {
                    is_steady && self.level == Trust::Unconfirmed
                };
                if agrees {
                    Trust::Unconfirmed
                } else {
                    Trust::Distrusted
                }
            }
            _ => Trust::Distrusted,
        }
    }

    /// Tells the shards. Restrictions go first, so that they never trust the clock more than either level does.
    fn set_trust(&mut self, cx: &mut Context, level: Trust) {
        let before = std::mem::replace(&mut self.level, level);
        if level == before {
            return;
        }
        cx.clock_trusted = level != Trust::Distrusted;
        for (level, allowed) in [(level, false), (before, true)] {
            match level {
                Trust::Unconfirmed => cx.fx.output(ClusterOutput::ClockConfirmed(allowed)),
                Trust::Distrusted => cx.fx.output(ClusterOutput::ClockTrusted(allowed)),
                Trust::Confirmed => {}
            }
        }
    }

    fn has_usable_time(cx: &Context) -> bool {
        torc_ring::clock::is_usable_time(cx.now.wall.0, cx.ordering_time(cx.now).0)
    }

    /// Renews the clock's durable bound. Waits for the start check, because raising the bound would
    /// hide a disk rollback from the members. Also waits while the clock is wrong, because a bound
    /// far in the future would remain after the clock is fixed.
    pub(super) fn renew_bound(&mut self, cx: &mut Context) {
        if !cx.is_serving() || !self.jump.is_steady() || !Self::has_usable_time(cx) {
            return;
        }
        let time = match self.level {
            Trust::Confirmed => cx.now,
            // The next start must not take the bound for a confirmation of this clock.
            Trust::Unconfirmed => self.anchor.time(cx.now),
            Trust::Distrusted => return,
        };
        if let Some(bound) = cx.fx.hlc.renewal(cx.ordering_time(time)) {
            let put = put_number(StateKey::HlcBound(CLUSTER_BOUND), bound.0);
            cx.fx.commit(vec![put], After::Bound);
        }
    }

    pub(super) fn on_issued_ahead(&mut self, hlc: Hlc) {
        self.issued_ahead = self.issued_ahead.max(hlc);
    }

    /// Raises the clock offset if this node has issued or stored timestamps far ahead of the ordering time.
    pub(super) fn raise_offset(&mut self, cx: &mut Context, votes: &mut Votes) {
        // Quick restarts alone can carry the bound of ballots a few seconds further.
        let by_ballots = cx
            .fx
            .hlc
            .bound()
            .micros()
            .saturating_sub(2 * Pace::BALLOTS.ahead);
        let issued = self.issued_ahead.micros().max(by_ballots);
        let needed = Wall(issued.saturating_sub(cx.settings.drift_max));
        if needed <= cx.ordering_time(cx.now) || !self.jump.is_steady() || votes.is_proposing() {
            return;
        }
        if let Some(latest) = cx.acting()
            && !cx.fx.has(Mutant::OffsetNotRaised)
            && latest.supports(Feature::ClockOffset)
            && let Some(majority) = Self::majority_time(cx)
            && needed > cx.ordering_time(majority)
        {
            // The others' clocks may have stayed ahead for longer than this one.
            let ordering = issued.max(cx.highest_bound().micros());
            votes.propose(
                cx,
                latest.with_ordering_time(ordering, majority.wall.0).into(),
            );
        }
    }
}
