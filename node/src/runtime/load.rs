//! This node's load, gossiped to all members for status displays and the disk space check of plans.

use std::time::Instant;

use crate::runtime::RuntimeHandle;
use crate::status::Load;

/// Sampling interval in seconds.
const INTERVAL: f64 = 5.0;

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Instant,
    requests: u64,
    /// The number of commits since the start, and their total duration in seconds.
    commits: (u64, f64),
    load: Load,
}

/// Measures this node's load from time to time.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    last: Option<Sample>,
}

impl Meter {
    /// Returns the last sample's load.
    pub(crate) fn load(&self) -> Option<Load> {
        self.last.map(|last| last.load)
    }

    /// Takes a sample and returns its load, unless the last one is recent or the node is starting.
    pub(crate) fn sample(&mut self, handle: &RuntimeHandle) -> Option<Load> {
        let at = Instant::now();
        let seconds = self.last.map(|last| (at - last.at).as_secs_f64());
        if seconds.is_some_and(|seconds| seconds < INTERVAL) {
            return None;
        }
        let store = handle.parts()?.store.properties();
        let (requests, commits) = (handle.metrics().requests(), handle.metrics().commits());
        let more = self
            .last
            .map_or(0, |last| requests.saturating_sub(last.requests));
        let commit_seconds = match self.last.map(|last| last.commits) {
            Some((count, total)) if commits.0 > count => {
                (commits.1 - total) / (commits.0 - count) as f64
            }
            _ => 0.0,
        };
        let load = Load {
            requests: (more as f64 / seconds.unwrap_or(1.0)).round() as u64,
            agreement_age: handle.agreement().age.as_secs(),
            disk_bytes: store.disk_bytes + store.memtable_bytes,
            free_bytes: store.free_bytes,
            disk_full: store.disk_full,
            commit_micros: (commit_seconds * 1e6).ceil() as u64,
        };
        self.last = Some(Sample {
            at,
            requests,
            commits,
            load,
        });
        Some(load)
    }
}
