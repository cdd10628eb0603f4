//! Times the writes, fsyncs and probes in progress. A hung disk returns no error, so their age is the only sign of it.
//!
//! Reading takes no lock: a thread that hangs on the disk may hold any of them.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// A source of disk writes. Each has at most one operation in progress.
#[derive(Clone, Copy)]
pub(crate) enum Source {
    /// A group commit, on the committer's thread or a shard's.
    Commit,
    /// The thread that syncs the WAL on request.
    Syncer,
    /// The maintenance thread's periodic fsyncs.
    MaintenanceThread,
    /// The maintenance thread's periodic reads.
    ReadProbe,
}

const IDLE: u64 = u64::MAX;

pub(crate) struct PendingWrites {
    epoch: Instant,
    /// Start of each source's operation in microseconds since `epoch`, or [`IDLE`].
    started: [AtomicU64; 4],
}

/// An operation in progress, until it is dropped.
pub(crate) struct Pending<'a>(&'a AtomicU64);

impl PendingWrites {
    pub(crate) fn new() -> Self {
        Self {
            epoch: Instant::now(),
            started: [IDLE; 4].map(AtomicU64::new),
        }
    }

    pub(crate) fn begin(&self, source: Source) -> Pending<'_> {
        let started = &self.started[source as usize];
        started.store(self.now(), Relaxed);
        Pending(started)
    }

    /// Returns the age of the oldest operation in progress, or zero.
    pub(crate) fn oldest(&self) -> Duration {
        let now = self.now();
        let started = self.started.iter().map(|at| at.load(Relaxed));
        Duration::from_micros(now.saturating_sub(started.fold(IDLE, u64::min)))
    }

    /// Returns the age of a source's operation, or zero.
    pub(crate) fn age(&self, source: Source) -> Duration {
        let started = self.started[source as usize].load(Relaxed);
        Duration::from_micros(self.now().saturating_sub(started))
    }

    fn now(&self) -> u64 {
        self.epoch.elapsed().as_micros() as u64
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.0.store(IDLE, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completed_commits_do_not_hide_a_hung_fsync() {
        let writes = PendingWrites::new();
        let fsync = writes.begin(Source::Syncer);
        while writes.oldest() < Duration::from_millis(5) {
            std::thread::yield_now();
        }
        drop(writes.begin(Source::Commit));
        assert!(writes.oldest() >= Duration::from_millis(5));
        drop(fsync);
        assert_eq!(writes.oldest(), Duration::ZERO);
    }
}
