//! Deliberate bugs of the cluster machine. Each function is neutral unless its mutant is active.

use std::sync::Arc;

use torc_ring::Config;

use super::Cluster;
use crate::mutant::Mutant;
use crate::types::time::Now;

impl Cluster {
    /// A deliberate bug: an abort waits for the members of the target.
    pub(super) fn may_abort(&self, latest: &Config, now: Now) -> bool {
        let target = latest.target.iter().flatten();
        !self.has(Mutant::AbortNeedsTarget)
            || target.into_iter().all(|member| self.hears(member.id, now))
    }

    /// The config whose current members vote on the successor of `latest`.
    pub(super) fn voting_config(&self, latest: &Config) -> Config {
        let mut base = latest.clone();
        if self.has(Mutant::AcceptorsFromTarget)
            && let Some(target) = &latest.target
        {
            base.current.clone_from(target);
        }
        base
    }

    /// The config by which leftover records are dropped when `config` is applied.
    pub(super) fn cleaning_config(&self, config: &Arc<Config>) -> Arc<Config> {
        if self.has(Mutant::CleanedEarly)
            && let Some(next) = config.switched()
        {
            return Arc::new(next);
        }
        Arc::clone(config)
    }
}
