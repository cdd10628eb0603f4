//! The shards' latest reports on replication lag and on the verification of their replicas.

use std::time::Duration;

use parking_lot::Mutex;
use torc_protocol::io::lag::LagReport;
use torc_protocol::time::Mono;
use torc_ring::Config;

use super::RuntimeHandle;

/// What one shard has reported.
#[derive(Debug, Default)]
pub(super) struct ShardLag {
    lag: Mutex<Option<(Mono, LagReport)>>,
    /// Whether every replica pair has been verified since the start, or since the ring change that created it.
    is_verified: Mutex<bool>,
}

impl RuntimeHandle {
    pub(super) fn set_lag(&self, shard: usize, at: Mono, report: LagReport) {
        *self.published().lags[shard].lag.lock() = Some((at, report));
    }

    pub(super) fn set_verified(&self, shard: usize, is_verified: bool) {
        *self.published().lags[shard].is_verified.lock() = is_verified;
    }

    /// Returns how far each replica may be behind this node's writes now. It grows while a shard is stalled.
    pub(crate) fn lag(&self, config: &Config) -> LagReport {
        let shards = self.published().lags.iter().map(|shard| {
            let (at, report) = shard.lag.lock().clone()?;
            Some(report.aged(self.mono().since(at)))
        });
        LagReport::combine(config, shards)
    }

    /// Returns whether [`Self::lag`] covers every shard. Each first reports shortly after the start.
    pub(crate) fn has_all_lags(&self) -> bool {
        let mut shards = self.published().lags.iter();
        shards.all(|shard| shard.lag.lock().is_some())
    }

    /// Returns the time since all of this node's replicas were verified; `None` if some have not been yet.
    pub(crate) fn verified_age(&self) -> Option<Duration> {
        let mut shards = self.published().lags.iter();
        let is_verified = shards.all(|shard| *shard.is_verified.lock());
        is_verified.then(|| self.agreement().age)
    }
}
