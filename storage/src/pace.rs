//! Decides whether a read that misses the block cache runs on the caller's thread.
//!
//! Most such reads hit the page cache and take microseconds, less than a round trip to another thread. The only way to
//! find out is to try. So the read runs inline, and the kernel's count of voluntary context switches (`getrusage(2)`,
//! `ru_nvcsw`) shows whether it blocked; preemption does not count. A read that is still blocked keeps other threads from starting any.
//!
//! Blocked time is paid from a credit, and inline reads are suspended while that is negative. Each read that does not block
//! earns the cost of the round trip that it has saved. So occasional misses on a fast disk move no other reads, while frequent
//! or long ones move nearly all.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

#[cfg(target_os = "linux")]
use nix::sys::resource::{UsageWho, getrusage};

/// Time also earns credit, at one part in this many. A thread blocks for about that share of its time on a disk that is
/// always slow.
const REST: u64 = 50;
/// The CPU time of a read's round trip to another thread, in microseconds.
const ROUND_TRIP: u64 = 50;
/// The maximum credit in microseconds. A single longer wait suspends inline reads.
const CREDIT_MAX: u64 = 10_000;
/// Maximum backoff in microseconds, since the data may have entered the page cache meanwhile.
const REST_MAX: u64 = 30_000_000;
/// After a read has blocked, more are expected to for this many microseconds.
const COLD_FOR: u64 = 5_000_000;
/// A read in progress for longer than this, in microseconds, counts as blocked.
const QUICK: u64 = 2_000;
/// A read faster than this, in microseconds, did not wait for a disk, so the second `getrusage` is skipped.
const INSTANT: u64 = 20;

/// Shared by the threads that read from one store.
#[derive(Debug)]
pub(crate) struct Pace {
    start: Instant,
    /// When time alone will have restored the maximum credit, in microseconds after `start`.
    full_at: AtomicU64,
    /// The end of [`COLD_FOR`], likewise.
    cold_until: AtomicU64,
    /// Start of the watched read in progress, in microseconds after `start`; 0 if there is none.
    reading_since: AtomicU64,
}

impl Pace {
    pub(crate) fn new() -> Self {
        Self {
            start: Instant::now(),
            full_at: AtomicU64::new(0),
            cold_until: AtomicU64::new(0),
            reading_since: AtomicU64::new(0),
        }
    }

    /// Runs the read inline, or returns `None` while the disk is slow.
    pub(crate) fn read<T>(&self, read: impl FnOnce() -> T) -> Option<T> {
        let begin = self.now();
        let other = self.reading_since.load(Ordering::Relaxed);
        let other_waits = other > 0 && begin > other + QUICK;
        if other_waits || !self.has_credit(begin) {
            return None;
        }
        let is_watched = other == 0 && self.watch(begin);
        // After a short wait for the disk, a thread on a busy machine waits much longer for a CPU. Measuring that costs a
        // system call, so it is done only while reads block.
        let queued = (begin < self.cold_until.load(Ordering::Relaxed))
            .then(run_queue_micros)
            .flatten();
        let before = waits();
        let result = read();
        let end = self.now();
        if is_watched {
            self.reading_since.store(0, Ordering::Relaxed);
        }
        // Without the count, assume that the read blocked.
        let has_blocked = end - begin >= INSTANT && (before.is_none() || before != waits());
        let blocked = has_blocked.then(|| {
            self.cold_until.store(end + COLD_FOR, Ordering::Relaxed);
            let queued = queued.and_then(|before| run_queue_micros()?.checked_sub(before));
            (end - begin).saturating_sub(queued.unwrap_or(0))
        });
        self.account(end, blocked);
        Some(result)
    }

    fn has_credit(&self, now: u64) -> bool {
        self.full_at.load(Ordering::Relaxed) <= now + CREDIT_MAX * REST
    }

    /// Accounts for a read that has just ended, and has blocked for this many microseconds.
    fn account(&self, now: u64, blocked: Option<u64>) {
        let update = |full_at: u64| match blocked {
            Some(micros) => Some((full_at.max(now) + micros * REST).min(now + REST_MAX)),
            // With full credit, the threads do not write to shared memory.
            None => (full_at > now).then(|| full_at.saturating_sub(ROUND_TRIP * REST)),
        };
        let _ = self
            .full_at
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, update);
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

/// Returns how long this thread has waited for a CPU in all, in microseconds; `None` if the kernel does not tell.
fn run_queue_micros() -> Option<u64> {
    thread_local! {
        static STATISTICS: Option<File> = File::open("/proc/thread-self/schedstat").ok();
    }
    let mut line = [0; 64];
    let len = STATISTICS.with(|file| file.as_ref()?.read_at(&mut line, 0).ok())?;
    let nanos = std::str::from_utf8(&line[..len]).ok()?.split(' ').nth(1)?;
    Some(nanos.parse::<u64>().ok()? / 1_000)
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

    /// Starts a read every 100 µs for ten seconds. Returns the percentages of inline reads and of blocked time.
    fn shares(misses_one_in: u64, wait: u64) -> (u64, u64) {
        let (pace, mut inline, mut blocked) = (Pace::new(), 0, 0);
        for read in 0..100_000 {
            if pace.has_credit(read * 100 + blocked) {
                inline += 1;
                let wait = (inline % misses_one_in == 0).then_some(wait);
                blocked += wait.unwrap_or(0);
                pace.account(read * 100 + blocked, wait);
            }
        }
        (inline / 1_000, blocked / 100_000)
    }

    #[test]
    fn occasional_misses_move_no_reads() {
        assert_eq!([shares(10, 200).0, shares(1_000, 5_000).0], [100, 100]);
    }

    #[test]
    fn frequent_or_long_misses_block_the_thread_only_briefly() {
        for (misses_one_in, wait) in [(1, 100), (2, 1_000), (10, 10_000), (100, 50_000)] {
            assert_eq!(shares(misses_one_in, wait).1, 2, "{misses_one_in}, {wait}");
        }
    }

    #[test]
    fn one_long_wait_suspends_inline_reads() {
        let pace = Pace::new();
        pace.read(|| std::thread::sleep(Duration::from_micros(2 * CREDIT_MAX)));
        assert!(!pace.has_credit(CREDIT_MAX * REST));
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
        pace.account(0, Some(3_600_000_000));
        assert!(!pace.has_credit(REST_MAX / 2) && pace.has_credit(REST_MAX));
    }
}
