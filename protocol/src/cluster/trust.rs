//! Decides how far this node's wall clock is trusted.
//!
//! Invariant: a clock is confirmed only while a majority of all voters agrees with it, or while it has kept
//! pace with the monotonic clock since it was last confirmed. Agreement within a minority confirms nothing.

use super::Cluster;
use crate::cluster::clocks::{ClockVerdict, VoterClocks};
use crate::io::cluster::{ClusterEvent, ClusterOutput};
use crate::mutant::Mutant;
use crate::types::hlc::{Hlc, Pace};
use crate::types::time::{Mono, Now, Wall};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trust {
    Confirmed,
    /// The node started without a majority, and its clock is well past its durable bound. A long downtime
    /// and a wrong clock look the same, so the clock may order writes but must not expire anything.
    Unconfirmed,
    Distrusted,
}

/// The last time that is known to be right. The clock is compared with it while no majority is reachable.
#[derive(Clone, Copy, Debug)]
pub(super) struct Anchor {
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
    pub(super) fn from_bound(bound: Hlc, offset: u64, started: Mono) -> Self {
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

    pub(super) fn confirmed(reading: Now, offset: u64) -> Self {
        Self {
            reading,
            offset,
            source: Source::Confirmation,
        }
    }

    /// Estimates the physical time, erring on the early side.
    pub(super) fn time(&self, now: Now) -> Now {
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
    pub(super) level: Trust,
    pub(super) anchor: Anchor,
    warned: bool,
}

impl ClockTrust {
    pub(super) fn new(anchor: Anchor) -> Self {
        Self {
            level: Trust::Confirmed,
            anchor,
            warned: false,
        }
    }
}

impl Cluster {
    pub(super) fn clock_trusted(&self) -> bool {
        self.trust.level != Trust::Distrusted
    }

    /// Judges the clock at once when it jumps.
    pub(super) fn watch_clock(&mut self, now: Now) {
        let was_steady = self.jump.is_steady();
        if self.jump.look(now) != was_steady {
            self.judge_clock(now);
        }
    }

    fn voter_clocks(&self, now: Now) -> Option<VoterClocks> {
        let voters = self.latest()?.voters().map(|member| member.id);
        Some(self.peers.clocks().of_voters(voters, self.node, now))
    }

    /// Returns the majority's time, if a majority of the voters agrees with this node's clock.
    pub(super) fn majority_time(&self, now: Now) -> Option<Now> {
        let voters = self.voter_clocks(now)?;
        let agrees = voters.confirm(self.settings.drift_max);
        voters.time(now).filter(|_| agrees)
    }

    pub(super) fn judge_clock(&mut self, now: Now) {
        let Some(voters) = self.voter_clocks(now) else {
            return;
        };
        let clocks = self.peers.clocks();
        let reachable = clocks.known(now).map(|(peer, _)| peer);
        let ClockVerdict::Drift(drift_us) = clocks.judge(reachable, now) else {
            return;
        };
        let is_compared = voters.time(now).is_some() || clocks.known(now).next().is_some();
        if !is_compared && !self.is_serving() {
            return;
        }
        let level = if !self.has_usable_time(now) {
            Trust::Distrusted
        } else if self.has(Mutant::MinorityConfirmsClock)
            && is_compared
            && drift_us.unsigned_abs() <= self.settings.drift_max
        {
            Trust::Confirmed
        } else {
            self.trust_level(&voters, now)
        };
        self.set_trust(level);
        if level != Trust::Confirmed || !self.jump.is_steady() {
            let time = voters.time(now).unwrap_or(self.trust.anchor.time(now));
            self.out.push_back(ClusterOutput::MajorityTime(time));
        }
        let warn = drift_us.unsigned_abs() > self.settings.drift_warn;
        if is_compared && warn != self.trust.warned {
            self.trust.warned = warn;
            self.event(ClusterEvent::ClockDrift { drift_us, warn });
        }
    }

    /// Returns what the voters' clocks and the anchor say of the clock, and updates the anchor.
    fn trust_level(&mut self, voters: &VoterClocks, now: Now) -> Trust {
        let (drift_max, offset) = (self.settings.drift_max, self.clock_offset());
        let (anchor, is_steady) = (&mut self.trust.anchor, self.jump.is_steady());
        if voters.confirm(drift_max) {
            if is_steady {
                *anchor = Anchor::confirmed(now, offset);
            }
            return Trust::Confirmed;
        }
        let expected = anchor.reading.wall_at(now.mono);
        let kept_pace = now.wall.0.abs_diff(expected.0) <= drift_max;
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
                *anchor = Anchor::confirmed(now, offset);
                Trust::Confirmed
            }
            Source::Bound if now.wall > expected => {
                let mut known = self.peers.clocks().known(now).peekable();
                let agrees = if known.peek().is_some() {
                    known.all(|(_, offset)| offset.unsigned_abs() <= drift_max)
                } else {
                    is_steady && self.trust.level == Trust::Unconfirmed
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
    fn set_trust(&mut self, level: Trust) {
        let before = std::mem::replace(&mut self.trust.level, level);
        if level == before {
            return;
        }
        self.out.extend(match level {
            Trust::Unconfirmed => Some(ClusterOutput::ClockConfirmed(false)),
            Trust::Distrusted => Some(ClusterOutput::ClockTrusted(false)),
            Trust::Confirmed => None,
        });
        self.out.extend(match before {
            Trust::Unconfirmed => Some(ClusterOutput::ClockConfirmed(true)),
            Trust::Distrusted => Some(ClusterOutput::ClockTrusted(true)),
            Trust::Confirmed => None,
        });
    }
}
