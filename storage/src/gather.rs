//! Decides whether the committer waits for more batches before it begins a slow fsync.
//!
//! Clients that one fsync releases send their next writes a moment later. If the next fsync has begun by then, they wait
//! for it and for their own, and the crowd stays split into groups that each take two fsyncs. A short wait joins them. It
//! gains nothing if writes arrive at a steady rate, so it is tried less often while it fails.

use std::time::Duration;

/// Below this, a wait costs more than it saves.
const SLOW_FSYNC: Duration = Duration::from_millis(1);
/// The least number of concurrent batches that is worth a wait.
const CROWD: usize = 4;
/// A wait proceeds in steps of this fraction of an fsync.
const STEPS_PER_FSYNC: u32 = 8;
/// The first clients need this many steps to return.
const STEPS_MIN: u32 = 2;
const STEPS_MAX: u32 = 8;
/// The most groups that are written without a wait after one has failed.
const SKIPS_MAX: u32 = 32;

#[derive(Debug, Default)]
pub(crate) struct Gather {
    /// The durations of the last groups. The shortest counts, because preemption or a large group prolongs others.
    recent: [Duration; 4],
    /// For each of the last groups, its batches and those that were queued at its end. The smallest number counts,
    /// because a client that other replicas have released can be in both.
    crowds: [usize; 3],
    skips: u32,
    skips_left: u32,
}

impl Gather {
    /// Notes a written group, before its outcomes are delivered.
    pub(crate) fn on_group(&mut self, batches: usize, queued: usize, took: Duration) {
        self.recent.rotate_left(1);
        self.recent[0] = took;
        self.crowds.rotate_left(1);
        self.crowds[0] = batches + queued;
    }

    /// Waits for the next group, of which `queued` batches are there. `wait` blocks until the given number of batches is
    /// queued or the time is over, and returns their number.
    pub(crate) fn run(&mut self, queued: usize, mut wait: impl FnMut(usize, Duration) -> usize) {
        let fsync = self.recent.into_iter().min().unwrap_or_default();
        let crowd = self.crowds.into_iter().min().unwrap_or_default();
        if fsync < SLOW_FSYNC || crowd < CROWD || queued >= crowd {
            return;
        }
        if let Some(left) = self.skips_left.checked_sub(1) {
            self.skips_left = left;
            return;
        }
        let mut count = queued;
        for step in 1..=STEPS_MAX {
            let before = count;
            count = wait(crowd, fsync / STEPS_PER_FSYNC);
            // A step saves each new batch an fsync, and delays all others.
            let has_paid = count.saturating_sub(before) * STEPS_PER_FSYNC as usize > count;
            if count >= crowd || (step >= STEPS_MIN && !has_paid) {
                break;
            }
        }
        if 2 * count.saturating_sub(queued) >= crowd - queued {
            self.skips /= 2;
        } else {
            self.skips = (2 * self.skips).clamp(1, SKIPS_MAX);
            self.skips_left = self.skips;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FSYNC_US: u64 = 20_000;

    /// Simulates a committer, and returns the mean latency in fsyncs. `arrivals` are times in microseconds. With
    /// `returns`, each client writes again a little after its fsync.
    fn latency(mut arrivals: Vec<u64>, returns: bool, gathers: bool) -> f64 {
        let (mut gather, mut now, mut latencies) = (Gather::default(), 0, Vec::new());
        for _ in 0..500 {
            arrivals.sort_unstable();
            now = arrivals[0].max(now);
            let queued = |now| arrivals.partition_point(|&at| at <= now);
            if gathers {
                gather.run(queued(now), |count, time| {
                    let enough = arrivals.get(count - 1).copied().unwrap_or(u64::MAX);
                    now = enough.clamp(now, now + time.as_micros() as u64);
                    queued(now)
                });
            }
            let batches = queued(now);
            now += FSYNC_US;
            gather.on_group(
                batches,
                queued(now) - batches,
                Duration::from_micros(FSYNC_US),
            );
            latencies.extend(arrivals.drain(..batches).map(|at| now - at));
            if returns {
                arrivals.extend((0..batches as u64).map(|client| now + 500 + 50 * client));
            }
        }
        latencies.iter().sum::<u64>() as f64 / latencies.len() as f64 / FSYNC_US as f64
    }

    #[test]
    fn returning_clients_share_one_fsync() {
        let clients = || (0..64).map(|client| 500 * client).collect();
        assert!(latency(clients(), true, false) > 1.8);
        assert!(latency(clients(), true, true) < 1.15);
    }

    #[test]
    fn steady_arrivals_and_a_lone_client_lose_little() {
        // A gap that divides the fsync would make every write arrive in step with the disk.
        for gap in [307, 4_703, 30_011] {
            let arrivals = || (0..50_000).map(|write| gap * write).collect();
            let [before, after] = [false, true].map(|it| latency(arrivals(), false, it));
            assert!(after < 1.02 * before, "{gap}: {after} against {before}");
        }
        assert!(latency(vec![0], true, true) <= 1.0);
    }

    #[test]
    fn lagging_replica_counts_each_client_once() {
        let mut gather = Gather::default();
        // Groups of a replica with 16 clients, whose fsyncs end after those of the other replicas.
        for (batches, queued) in [(9, 16), (16, 7), (7, 9), (9, 16)] {
            gather.on_group(batches, queued, Duration::from_micros(FSYNC_US));
        }
        gather.run(16, |_, _| panic!("a wait, although all clients are there"));
        let mut awaited = Vec::new();
        gather.run(9, |count, _| {
            awaited.push(count);
            count
        });
        assert_eq!(awaited, [16]);
    }

    #[test]
    fn fast_disk_never_waits() {
        let mut gather = Gather::default();
        for took in [9, 9, 9, 0] {
            gather.on_group(64, 64, Duration::from_millis(took));
        }
        gather.run(1, |_, _| panic!("a wait"));
    }
}
