//! A member that was started at new addresses records them in the config.

use super::Cluster;
use crate::types::time::Now;

impl Cluster {
    /// Runs with each round of pings, until the config has this node's addresses.
    pub(super) fn record_addresses(&mut self, now: Now) {
        if let Some(latest) = self.acting()
            && let Some(next) = latest.with_addresses(&self.member)
            && self.reaches_majority(&latest, now)
        {
            self.propose(next.into(), now);
        }
    }
}
