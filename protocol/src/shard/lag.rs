//! Reports how far each region is behind, as far as this shard knows.

use super::Shard;
use crate::io::shard::Event;
use crate::types::time::SECOND;

/// Interval between reports, in microseconds.
const REPORT_EVERY: u64 = SECOND;

impl Shard {
    /// A write that a replica lacks is in flight, in a hint, or left to anti-entropy after its hint was dropped.
    pub(super) fn report_lag(&mut self) {
        let (now, view) = (self.now, self.topo.view.as_ref());
        let Some(view) = view.filter(|view| view.ring.has_regions()) else {
            return;
        };
        if now.mono.since(self.lag_reported) < REPORT_EVERY {
            return;
        }
        self.lag_reported = now.mono;
        let since = self
            .coordinator
            .unreplicated()
            .chain(self.repair.unrepaired());
        let ages = since.map(|(node, since)| (node, now.mono.since(since)));
        let hinted = self
            .hints
            .oldest()
            .map(|(node, micros)| (node, now.wall.0.saturating_sub(micros)));
        let mut by_node = std::collections::BTreeMap::new();
        for (node, age) in ages.chain(hinted) {
            let oldest = by_node.entry(node).or_insert(age);
            *oldest = age.max(*oldest);
        }
        let lag = |region: &str| {
            let members = view
                .config
                .all_members()
                .filter(|member| member.region == region);
            let oldest = members
                .filter_map(|member| by_node.get(&member.id).copied())
                .max();
            (region.to_owned(), oldest.unwrap_or(0))
        };
        let lags = view.config.regions().into_iter().map(lag).collect();
        self.fx.event(Event::RegionLag(lags));
    }
}
