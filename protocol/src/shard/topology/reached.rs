//! The times that a majority of the members' clocks have reached, by which expired values lose their content.

use std::collections::VecDeque;

use torc_ring::Feature;

use super::Topology;
use crate::types::time::{Mono, Wall};

/// An expired value is left to its floor for this many floor intervals. A raise is tried at least every one and a half.
pub(crate) const GRACE_INTERVALS: u64 = 2;
/// The longest lag that is asked for, in floor intervals.
const LAG_MAX: u64 = GRACE_INTERVALS + 1;

#[derive(Clone, Debug, Default)]
pub(super) struct TimesReached {
    latest: Option<Wall>,
    /// About two for each floor interval, oldest first. Only the first is older than [`LAG_MAX`].
    samples: VecDeque<(Mono, Wall)>,
}

impl Topology {
    /// Records a time that the clocks of a majority of the members have reached.
    pub(crate) fn on_time_reached(&mut self, now: Mono, time: Wall) {
        let (interval, samples) = (self.settings.floor_interval, &mut self.reached.samples);
        self.reached.latest = Some(time);
        if samples
            .back()
            .is_none_or(|it| now.since(it.0) >= interval / 2)
        {
            samples.push_back((now, time));
        }
        while samples
            .get(1)
            .is_some_and(|it| now.since(it.0) >= LAG_MAX * interval)
        {
            samples.pop_front();
        }
    }

    /// Returns the time by which a value must have expired to lose its content, in microseconds since 1970. This node's
    /// trusted clock and the clocks of a majority of the members have passed it by the margin of floors.
    pub(crate) fn expiry_horizon(&self) -> Option<u64> {
        let is_enabled = self.settings.floor_interval > 0
            && self.clock_fit
            && self.supports(Feature::ExpiredStubs);
        let reached = self
            .reached
            .latest
            .filter(|_| is_enabled)?
            .min(self.physical);
        Some(reached.0.saturating_sub(self.settings.floor_margin))
    }

    /// Returns the lowest horizon of at least the last `intervals` floor intervals. They are measured by the monotonic
    /// clock, so a shorter jump of all wall clocks does not advance it.
    pub(crate) fn lasting_expiry_horizon(&self, now: Mono, intervals: u64) -> Option<u64> {
        let (lag, samples) = (
            intervals * self.settings.floor_interval,
            &self.reached.samples,
        );
        let first = samples.iter().rposition(|it| now.since(it.0) >= lag)?;
        let lowest = samples.range(first..).map(|it| it.1).min()?;
        let horizon = lowest.0.saturating_sub(self.settings.floor_margin);
        Some(horizon.min(self.expiry_horizon()?))
    }
}
