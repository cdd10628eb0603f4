//! Adapts the background rates to what is left to catch up.

use torc_ring::rates::Rate;

use super::Shard;
use crate::types::time::SECOND;

/// Interval between counts of what is left, in microseconds.
const COUNT_EVERY: u64 = SECOND;

impl Shard {
    pub(super) fn pace_background(&mut self) {
        let now = self.now.mono;
        if now >= self.backlog_due && self.topo.view.is_some() {
            self.backlog_due = now.plus(COUNT_EVERY);
            if self.repair.pairs_left(local!(self)) > 0 {
                self.repair.pace().on_behind(now);
            }
        }
        let pace = self.repair.pace();
        if self.hints.has_backlog(&self.topo) {
            pace.on_behind(now);
        }
        pace.update(now, self.topo.is_moving());
        self.hints
            .set_share(pace.share(&self.topo.settings, Rate::Hints));
    }
}
