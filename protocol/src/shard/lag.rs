//! Reports how far each replica may be behind, for the writes that this shard is accountable for.

use super::Shard;
use crate::io::lag::{Lag, LagReport};
use crate::io::shard::Event;
use crate::types::time::{Now, SECOND};

/// Interval between reports by region, in microseconds.
const REGIONS_EVERY: u64 = SECOND;

impl Shard {
    /// Returns the lag of each replica at `now`, as in [`Event::Lag`]; `None` before the shard has a config.
    #[must_use]
    pub fn lag(&self, now: Now) -> Option<LagReport> {
        let mut report = LagReport::new(&self.topo.view.as_ref()?.config);
        let in_flight = self.coordinator.unreplicated();
        for (node, since) in in_flight.chain(self.proposer.unreplicated()) {
            let (age_us, known) = (now.mono.since(since), true);
            report.add(node, Lag { age_us, known });
        }
        self.unconfirmed.report(&mut report, now.mono);
        // The version of a hint from before the start shows that the lag is at least this high.
        for (node, version) in self.hints.oldest() {
            if !report.of([node]).known {
                let (age_us, known) = (self.now.wall.0.saturating_sub(version), false);
                report.add(node, Lag { age_us, known });
            }
        }
        Some(report)
    }

    pub(super) fn report_lag(&mut self) {
        let Some((view, report)) = self.topo.view.as_ref().zip(self.lag(self.now)) else {
            return;
        };
        let (now, config) = (self.now.mono, &view.config);
        if view.ring.has_regions() && now.since(self.lag_reported) >= REGIONS_EVERY {
            self.lag_reported = now;
            let lag = |it: &str| (it.to_owned(), report.of_region(config, it).age_us);
            let lags = config.regions().into_iter().map(lag).collect();
            self.fx.event(Event::RegionLag(lags));
        }
        self.fx.event(Event::Lag(now, report));
    }
}
