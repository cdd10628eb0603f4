//! Adapts the background rates to what is left to catch up, and reports both.

use torc_ring::rates::Rate;

use super::Shard;
use crate::io::shard::{Background, Event};
use crate::shard::budget::Budget;
use crate::types::time::SECOND;

/// Interval between counts of what is left, in microseconds.
const COUNT_EVERY: u64 = SECOND;

impl Shard {
    pub(super) fn pace_background(&mut self) {
        let now = self.now.mono;
        let is_due = now >= self.backlog_due && self.topo.view.is_some();
        let left = is_due.then(|| self.anti_entropy.backlog(&self.topo, self.idle_at));
        let (pace, settings) = (self.anti_entropy.pace(), &self.topo.settings);
        if left.is_some_and(|it| it.pairs > 0) || self.hints.has_backlog(&self.topo) {
            pace.on_behind(now);
        }
        pace.update(now, self.topo.is_moving());
        self.hints.set_share(pace.share(settings, Rate::Hints));
        let Some(left) = left else {
            return;
        };
        if left.pairs == 0 {
            self.idle_at = now;
        }
        self.backlog_due = now.plus(COUNT_EVERY);
        let rates = Rate::ALL.map(|rate| {
            let mut budget = Budget::new(settings.rate(rate));
            budget.set_share(pace.share(settings, rate));
            if budget.is_limited() {
                budget.present_rate()
            } else {
                0
            }
        });
        self.fx.event(Event::Background(Background {
            pairs_left: left.pairs,
            partitions_left: left.partitions,
            rates,
        }));
    }
}
