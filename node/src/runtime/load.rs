//! This node's load, gossiped to all members for status displays and the disk space check of plans.

use std::time::Instant;

use crate::runtime::RuntimeHandle;
use crate::status::Load;

/// Sampling interval in seconds.
const INTERVAL: f64 = 5.0;

/// Measures this node's load from time to time.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// The last sample: its time, the request count then, and the load.
    last: Option<(Instant, u64, Load)>,
}

impl Meter {
    /// The load, a few seconds old at most; `None` while the node starts.
    pub(crate) fn look(&mut self, handle: &RuntimeHandle) -> Option<Load> {
        let now = Instant::now();
        let seconds = self
            .last
            .map(|(at, ..)| now.duration_since(at).as_secs_f64());
        if let (Some((.., load)), Some(..INTERVAL)) = (self.last, seconds) {
            return Some(load);
        }
        let store = handle.parts()?.store.properties();
        let requests = handle.metrics().requests();
        let more = self
            .last
            .map_or(0, |(_, before, _)| requests.saturating_sub(before));
        let load = Load {
            requests: (more as f64 / seconds.unwrap_or(1.0)).round() as u64,
            agreement_age: handle.agreement().age.as_secs(),
            disk_bytes: store.disk_bytes + store.memtable_bytes,
            free_bytes: store.free_bytes,
            disk_full: store.disk_full,
        };
        self.last = Some((now, requests, load));
        Some(load)
    }
}
