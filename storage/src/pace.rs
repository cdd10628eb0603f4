//! Decides whether a read that misses the block cache runs on the caller's thread.
//!
//! Most such reads hit the page cache and take microseconds, less than a round trip to another thread. The only way to
//! find out is to try. So the read runs inline, and the kernel's count of voluntary context switches (`getrusage(2)`,
//! `ru_nvcsw`) shows whether it blocked; preemption does not count. A read that blocked suspends inline reads for
//! [`REST`] times its duration, and one that is still blocked keeps other threads from starting any.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

#[cfg(target_os = "linux")]
use nix::sys::resource::{UsageWho, getrusage};

/// Backoff factor. On a disk that is always slow, a thread blocks for 1 / (`REST` + 1) of the time.
const REST: u64 = 50;
/// Maximum backoff in microseconds, since the data may have entered the page cache meanwhile.
const REST_MAX: u64 = 30_000_000;
/// A read in progress for longer than this, in microseconds, counts as blocked.
const QUICK: u64 = 2_000;
/// A read faster than this, in microseconds, did not wait for a disk, so the second `getrusage` is skipped.
const INSTANT: u64 = 20;

/// Shared by the threads that read from one store.
#[derive(Debug)]
pub(crate) struct Pace {
    start: Instant,
    /// End of the backoff, in microseconds after `start`.
    rests_until: AtomicU64,
    /// Start of the watched read in progress, in microseconds after `start`; 0 if there is none.
    reading_since: AtomicU64,
}

impl Pace {
    pub(crate) fn new() -> Self {
        Self {
            start: Instant::now(),
            rests_until: AtomicU64::new(0),
            reading_since: AtomicU64::new(0),
        }
    }

    /// Runs the read inline, or returns `None` while the disk is slow.
    pub(crate) fn read<T>(&self, read: impl FnOnce() -> T) -> Option<T> {
        let begin = self.now();
        let other = self.reading_since.load(Ordering::Relaxed);
        let other_waits = other > 0 && begin > other + QUICK;
        if other_waits || begin < self.rests_until.load(Ordering::Relaxed) {
            return None;
        }
        let is_watched = other == 0 && self.watch(begin);
        let before = waits();
        let result = read();
        let end = self.now();
        if is_watched {
            self.reading_since.store(0, Ordering::Relaxed);
        }
        // Without the count, assume that the read blocked.
        if end - begin >= INSTANT && (before.is_none() || before != waits()) {
            let rest = (end - begin).saturating_mul(REST).min(REST_MAX);
            self.rests_until.fetch_max(end + rest, Ordering::Relaxed);
        }
        Some(result)
    }

    /// Publishes this read's start time to other threads. Returns false if another read is being watched.
    fn watch(&self, begin: u64) -> bool {
        self.reading_since
            .compare_exchange(0, begin.max(1), Ordering::Relaxed, Ordering::Relaxed)
            .is_ok()
    }

    fn now(&self) -> u64 {
        let since: Duration = self.start.elapsed();
        u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
    }
}

/// Returns this thread's number of voluntary context switches.
#[cfg(target_os = "linux")]
pub(crate) fn waits() -> Option<i64> {
    let usage = getrusage(UsageWho::RUSAGE_THREAD).ok()?;
    Some(usage.voluntary_context_switches())
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn waits() -> Option<i64> {
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_read_stops_other_inline_reads() {
        let pace = &Pace::new();
        let (stop, stopped) = std::sync::mpsc::channel::<()>();
        std::thread::scope(|threads| {
            let slow = threads.spawn(move || pace.read(|| stopped.recv()));
            while pace.reading_since.load(Ordering::Relaxed) == 0 {
                std::thread::yield_now();
            }
            let deadline = Instant::now() + Duration::from_secs(30);
            while pace.read(|| ()).is_some() {
                assert!(Instant::now() < deadline, "others keep reading");
            }
            drop(stop);
            assert!(slow.join().is_ok_and(|read| read.is_some()));
        });
    }

    #[test]
    fn backoff_is_a_multiple_of_blocked_time() {
        let pace = Pace::new();
        let wait = Duration::from_millis(2);
        let begin = pace.now();
        assert_eq!(pace.read(|| std::thread::sleep(wait)), Some(()));
        let until = pace.rests_until.load(Ordering::Relaxed);
        assert!(until >= begin + wait.as_micros() as u64 * REST, "{until}");
        while pace.read(|| ()).is_none() {
            std::thread::sleep(Duration::from_millis(1));
        }
        assert!(pace.now() >= until, "a read ran during the backoff");
    }

    #[test]
    fn cpu_bound_read_causes_no_backoff() {
        let pace = Pace::new();
        // The thread may be preempted meanwhile, which does not count as blocking.
        let spin = || {
            let begin = Instant::now();
            while begin.elapsed() < Duration::from_millis(20) {
                std::hint::spin_loop();
            }
        };
        assert_eq!(pace.read(spin), Some(()));
        assert_eq!(pace.read(|| ()), Some(()));
    }

    #[test]
    fn backoff_stays_within_its_maximum() {
        let pace = Pace::new();
        pace.read(|| std::thread::sleep(Duration::from_millis(40)));
        let until = pace.rests_until.load(Ordering::Relaxed);
        assert!(until <= pace.now() + REST_MAX);
    }
}
