//! Metrics of the side services. Each family is exported only if its service is configured.

use std::fmt;

use prometheus_client::metrics::MetricType;

use super::Metrics;
use super::scrape::{Out, Scrape};
use crate::status::{CacheState, QueueState};

/// The state of the configured side services at the time of a scrape.
#[derive(Debug)]
pub(crate) struct SideGauges {
    pub(crate) cache: Option<CacheState>,
    pub(crate) queue: Option<QueueState>,
    pub(crate) workers: u64,
    /// Unpublished changes in each lane.
    pub(crate) outbox: Option<(u64, u64)>,
}

/// The result of a cache lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheResult {
    /// The value was served from the cache.
    Hit,
    /// It was not there, or too old.
    Miss,
    /// Redis was down or slow.
    Bypassed,
}

impl Metrics {
    /// Counts a cache lookup.
    pub fn on_cache(&self, result: CacheResult) {
        self.cache.series[result as usize].add(1);
    }

    /// Counts changes published to the feed (`told`) or dropped at a limit (`dropped`).
    pub fn on_change(&self, result: &'static str, count: u64) {
        if let Some(counter) = self.changes.get(result) {
            counter.add(count);
        }
    }
}

impl Scrape {
    pub(super) fn has_cache(&self) -> bool {
        self.side.cache.is_some()
    }

    pub(super) fn has_change_feed(&self) -> bool {
        self.side.outbox.is_some()
    }

    pub(super) fn side(&self, out: &mut Out<'_>) -> fmt::Result {
        let flag = |is: bool| f64::from(u8::from(is));
        if let Some(state) = &self.side.cache {
            let help = "1 while connected to a cache server";
            out.gauge("torc_cache_connected", help, flag(state.server.is_some()))?;
            out.gauge("torc_cache_keys", "Keys in the cache", state.keys as f64)?;
            let help = "Memory used by the cache";
            out.gauge("torc_cache_bytes", help, state.bytes as f64)?;
        }
        if let Some(state) = &self.side.queue {
            let help = "1 while connected to a queue broker";
            out.gauge("torc_queue_connected", help, flag(state.connected))?;
            let help = "Writes in the queue, as last observed";
            out.gauge("torc_queue_depth", help, state.depth as f64)?;
            let help = "Writes in the dead-letter queue, as last observed";
            out.gauge("torc_queue_dead", help, state.dead as f64)?;
            let help = "Workers that consume the queue, according to the broker";
            out.gauge("torc_queue_workers", help, self.side.workers as f64)?;
        }
        let Some((first, later)) = self.side.outbox else {
            return Ok(());
        };
        let help = "Change feed entries that this node has yet to publish, or keeps in case another node fails";
        let mut waiting = out.family("torc_changes_waiting", help, MetricType::Gauge)?;
        for (lane, count) in [("first", first), ("later", later)] {
            let labels = [("lane", lane)];
            waiting
                .encode_family(&labels)?
                .encode_gauge(&(count as f64))?;
        }
        Ok(())
    }
}
