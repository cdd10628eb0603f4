//! Whether a read that the block cache cannot answer is made on the caller's thread.
//!
//! Most of what the block cache lacks the system still has in memory, and gives it in microseconds: less than
//! it costs to hand a read to another thread and its answer back. Only the attempt shows where a block is.
//! So the attempt is made, and the kernel tells whether the thread had to wait: it counts the times that a
//! thread gave up its processor (`getrusage(2)`, `ru_nvcsw`); being pushed off it by others does not count.
//! A read that waited keeps further ones off the thread for [`REST`] times as long; one that still waits keeps off
//! those of other threads.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

#[cfg(target_os = "linux")]
use nix::sys::resource::{UsageWho, getrusage};

/// With the disk always slow, a thread waits for it in one part of the time of so many (and one).
const REST: u64 = 50;
/// Longest time without an attempt, in microseconds: what is read meanwhile may have come into memory.
const REST_MAX: u64 = 30_000_000;
/// A read that takes longer than this, in microseconds, waits.
const QUICK: u64 = 2_000;
/// One that takes less, in microseconds, has not waited for any disk, and the kernel need not be asked.
const INSTANT: u64 = 20;

/// Shared by the threads that read from one store.
#[derive(Debug)]
pub(crate) struct Pace {
    start: Instant,
    /// Microseconds after `start`.
    rests_until: AtomicU64,
    /// When a read began that is not over, in microseconds after `start`; 0 while none is looked at.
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

    /// Makes the read here, or not at all while the disk makes its readers wait.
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
        // Without the count every read is taken for one that waited.
        if end - begin >= INSTANT && (before.is_none() || before != waits()) {
            let rest = (end - begin).saturating_mul(REST).min(REST_MAX);
            self.rests_until.fetch_max(end + rest, Ordering::Relaxed);
        }
        Some(result)
    }

    /// Has others see how long a read takes; false when they look at another one.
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

/// How often this thread has waited so far.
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
    fn while_a_read_waits_no_other_thread_begins_one() {
        let pace = &Pace::new();
        let (stop, stopped) = std::sync::mpsc::channel::<()>();
        std::thread::scope(|threads| {
            let slow = threads.spawn(move || pace.read(|| stopped.recv()));
            while pace.reading_since.load(Ordering::Relaxed) == 0 {
                std::thread::yield_now();
            }
            let deadline = Instant::now() + Duration::from_secs(30);
            while pace.read(|| ()).is_some() {
                assert!(Instant::now() < deadline, "others go on reading");
            }
            drop(stop);
            assert!(slow.join().is_ok_and(|read| read.is_some()));
        });
    }

    #[test]
    fn a_read_that_waited_keeps_others_off_for_a_multiple_of_its_time() {
        let pace = Pace::new();
        let wait = Duration::from_millis(2);
        assert_eq!(pace.read(|| std::thread::sleep(wait)), Some(()));
        let begin = Instant::now();
        assert_eq!(pace.read(|| ()), None);
        while pace.read(|| ()).is_none() {
            std::thread::sleep(Duration::from_millis(1));
        }
        // A part of the rest may have passed before `begin` was read.
        assert!(begin.elapsed() >= wait * 25, "{:?}", begin.elapsed());
    }

    #[test]
    fn a_read_that_only_took_long_keeps_nobody_off() {
        let pace = Pace::new();
        // Others may push the thread off its processor meanwhile: that is no wait.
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
    fn no_wait_keeps_others_off_for_long() {
        let pace = Pace::new();
        pace.read(|| std::thread::sleep(Duration::from_millis(40)));
        let until = pace.rests_until.load(Ordering::Relaxed);
        assert!(until <= pace.now() + REST_MAX);
    }
}
