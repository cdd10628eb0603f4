//! This node's load, gossiped to all members for status displays and the disk space check of plans.

use tokio::time::Instant;

use crate::runtime::RuntimeHandle;
use crate::status::Load;

/// Sampling interval in seconds.
const INTERVAL: f64 = 5.0;
/// Every node receives every load. So for this many members, one more sample of a steady load is left out of gossip.
const MEMBERS_PER_SKIP: usize = 10;
const SKIPS_MAX: usize = 11;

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
    /// The last load that was gossiped, and the samples since.
    gossiped: Option<(Load, usize)>,
}

impl Meter {
    /// Returns the last sample's load.
    pub(crate) fn load(&self) -> Option<Load> {
        self.last.map(|last| last.load)
    }

    /// Returns whether to gossip a new sample to this many members.
    pub(crate) fn should_gossip(&mut self, load: Load, members: usize) -> bool {
        if let Some((known, skipped)) = &mut self.gossiped
            && *skipped < SKIPS_MAX.min(members / MEMBERS_PER_SKIP)
            && is_steady(*known, load)
        {
            *skipped += 1;
            return false;
        }
        self.gossiped = Some((load, 0));
        true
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

fn is_steady(before: Load, now: Load) -> bool {
    let is_near = |of: fn(Load) -> u64, percent: u64, slack: u64| {
        of(before).abs_diff(of(now)) <= of(before).min(of(now)) / 100 * percent + slack
    };
    before.disk_full == now.disk_full
        && is_near(|it| it.requests, 10, 1)
        && is_near(|it| it.disk_bytes, 1, 1 << 20)
        && is_near(|it| it.free_bytes, 1, 0)
        && is_near(|it| it.commit_micros, 100, 10_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_steady_load_in_a_large_cluster_is_gossiped_less_often() {
        let gossiped = |members, rates: [u64; 5]| {
            let mut meter = Meter::default();
            rates.map(|requests| {
                meter.should_gossip(
                    Load {
                        requests,
                        ..Load::default()
                    },
                    members,
                )
            })
        };
        assert_eq!(gossiped(9, [0; 5]), [true; 5]);
        assert_eq!(
            gossiped(30, [0, 1, 0, 0, 0]),
            [true, false, false, false, true]
        );
        assert_eq!(
            gossiped(30, [0, 500, 540, 580, 0]),
            [true, true, false, true, true]
        );
    }
}
