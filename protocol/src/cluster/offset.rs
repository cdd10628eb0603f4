//! Raises the clock offset when this node has issued or stored timestamps far ahead of the ordering time.

use torc_ring::Feature;

use super::Cluster;
use crate::mutant::Mutant;
use crate::types::hlc::{Hlc, Pace};
use crate::types::time::{Now, Wall};

impl Cluster {
    pub(super) fn clock_offset(&self) -> u64 {
        self.latest()
            .map_or(0, |config| config.extensions.clock.offset())
    }

    pub(super) fn ordering_time(&self, now: Now) -> Wall {
        now.shifted(self.clock_offset()).wall
    }

    pub(super) fn has_usable_time(&self, now: Now) -> bool {
        torc_ring::clock::is_usable_time(now.wall.0, self.ordering_time(now).0)
    }

    fn highest_bound(&self) -> u64 {
        self.clock.bound().max(self.peers.highest_bound()).micros()
    }

    /// Takes in a ballot unless it is far beyond both the time and every member's durable bound. Bounds count
    /// because a cluster whose clocks were ahead must still agree: on the upgrade, and on the offset.
    pub(super) fn observe_ballot(&mut self, ballot: Hlc, now: Now) -> bool {
        let reached = Wall(
            self.highest_bound()
                .saturating_sub(self.settings.drift_max / 2),
        );
        self.clock
            .observe(ballot, self.ordering_time(now).max(reached))
    }

    pub(super) fn tick_offset(&mut self, now: Now) {
        // Quick restarts alone can carry the bound of ballots a few seconds further.
        let by_ballots = self
            .clock
            .bound()
            .micros()
            .saturating_sub(2 * Pace::BALLOTS.ahead);
        let issued = self.issued_ahead.micros().max(by_ballots);
        let needed = Wall(issued.saturating_sub(self.settings.drift_max));
        if needed <= self.ordering_time(now) || !self.jump.is_steady() || self.votes.is_proposing()
        {
            return;
        }
        if let Some(latest) = self.acting()
            && !self.has(Mutant::OffsetNotRaised)
            && latest.supports(Feature::ClockOffset)
            && let Some(majority) = self.majority_time(now)
            && needed > self.ordering_time(majority)
        {
            // The others' clocks may have stayed ahead for longer than this one.
            let ordering = issued.max(self.highest_bound());
            self.propose(
                latest.with_ordering_time(ordering, majority.wall.0).into(),
                now,
            );
        }
    }
}
