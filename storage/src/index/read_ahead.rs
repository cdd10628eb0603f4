//! On a slow disk, reads the next records of a page in parallel. Each key is a random read, and a network disk serves many
//! at once as quickly as one.
//!
//! Invariant: this only fills the caches. The scan reads each record again, and reports any error.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::blobs::BLOB_BYTES_MIN;

/// A read that takes this long has waited for much longer than the start of a thread takes.
const SLOW_READ: Duration = Duration::from_micros(500);
/// The number of slow reads that start a round. The thread must have blocked between them; preemption does not count.
const SLOW_READS_MIN: u8 = 2;
/// Minimum keys of a round. For fewer, starting the threads costs a busy node more than they save.
const ROUND_KEYS_MIN: usize = 32;
/// Maximum keys of a round.
const ROUND_KEYS_MAX: usize = 64;
/// Maximum threads for all scans of a store.
const THREADS_MAX: usize = 16;
/// Maximum bytes of the values that these threads hold. A value's size is known only after it has been read.
const HELD_BYTES_MAX: usize = 64 << 20;

/// Decides when one page reads ahead, and how far.
pub(super) struct ReadAhead {
    /// The number of keys that the page needs at least, unless its range ends.
    wanted: Cell<usize>,
    slow_reads: Cell<u8>,
    /// The thread's count of waits at the last slow read.
    waits: Cell<Option<i64>>,
}

impl ReadAhead {
    pub(super) fn new(wanted: usize) -> Self {
        Self {
            wanted: Cell::new(wanted),
            slow_reads: Cell::new(0),
            waits: Cell::new(None),
        }
    }

    /// Notes one of the page's own reads. Large values are not read ahead, because they would be outside the memory budget.
    pub(super) fn on_read(&self, took: Duration, len: usize, waits: impl FnOnce() -> Option<i64>) {
        let wanted = self.wanted.get().saturating_sub(1);
        self.wanted
            .set(if len < BLOB_BYTES_MIN { wanted } else { 0 });
        if took >= SLOW_READ {
            let waits = waits();
            if self.waits.replace(waits) != waits {
                self.slow_reads.update(|count| count.saturating_add(1));
            }
        }
    }

    /// Returns the number of keys to read ahead now, if any.
    pub(super) fn next_round(&self) -> Option<usize> {
        (self.slow_reads.get() >= SLOW_READS_MIN && self.wanted.get() >= ROUND_KEYS_MIN).then(
            || {
                self.slow_reads.set(0);
                self.wanted.get().min(ROUND_KEYS_MAX)
            },
        )
    }
}

/// The number of further threads that a store may start to read ahead.
pub(crate) struct Helpers(AtomicUsize);

impl Helpers {
    pub(crate) fn new(value_bytes_max: usize) -> Self {
        let threads = HELD_BYTES_MAX / value_bytes_max.max(1);
        Self(AtomicUsize::new(threads.min(THREADS_MAX)))
    }

    /// Calls `read`, which returns a record's length, for each key on as many threads as are free. Begins no further read
    /// after `due` or after a large record.
    pub(super) fn read_all<K: Sync>(
        &self,
        keys: &[K],
        due: Instant,
        read: impl Fn(&K) -> usize + Sync,
    ) {
        let mut threads = 0;
        let _ = self
            .0
            .fetch_update(Ordering::AcqRel, Ordering::Acquire, |free| {
                threads = free.min(keys.len());
                Some(free - threads)
            });
        let next = AtomicUsize::new(0);
        let work = || {
            while Instant::now() < due
                && let Some(key) = keys.get(next.fetch_add(1, Ordering::Relaxed))
            {
                if read(key) >= BLOB_BYTES_MIN {
                    next.fetch_max(keys.len(), Ordering::Relaxed);
                }
            }
        };
        thread::scope(|scope| {
            for _ in 0..threads {
                // Without threads, the scan is only slower.
                let builder = thread::Builder::new().name("torc-read-ahead".into());
                let _ = builder.spawn_scoped(scope, work);
            }
        });
        self.0.fetch_add(threads, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    fn later() -> Instant {
        Instant::now() + Duration::from_secs(3_600)
    }

    #[test]
    fn only_slow_reads_of_small_records_start_a_round() {
        let after = |wanted, reads: &[(Duration, usize)]| {
            let ahead = ReadAhead::new(wanted);
            for (waits, &(took, len)) in (0..).zip(reads) {
                ahead.on_read(took, len, || Some(waits));
            }
            [ahead.next_round(), ahead.next_round()]
        };
        let (quick, slow) = ((SLOW_READ / 5, 100), (SLOW_READ, 100));
        assert_eq!(after(1_000, &[quick, slow, quick]), [None; 2]);
        assert_eq!(after(1_000, &[slow, quick, slow]), [Some(64), None]);
        assert_eq!(after(40, &[slow, slow]), [Some(38), None]);
        assert_eq!(after(10, &[slow, slow]), [None; 2]);
        let large = (SLOW_READ, BLOB_BYTES_MIN);
        assert_eq!(after(1_000, &[large, slow, slow]), [None; 2]);

        let preempted = ReadAhead::new(1_000);
        for _ in 0..10 {
            preempted.on_read(SLOW_READ, 100, || Some(7));
        }
        assert_eq!(preempted.next_round(), None);
    }

    #[test]
    fn reads_run_at_once_and_all_scans_share_the_threads() {
        let (helpers, all_reading) = (Helpers::new(1 << 20), Barrier::new(THREADS_MAX));
        let reads = AtomicUsize::new(0);
        helpers.read_all(&[(); 2 * THREADS_MAX], later(), |()| {
            all_reading.wait();
            helpers.read_all(&[()], later(), |()| panic!("a thread too many"));
            reads.fetch_add(1, Ordering::Relaxed)
        });
        assert_eq!(reads.into_inner(), 2 * THREADS_MAX);
        assert_eq!(helpers.0.into_inner(), THREADS_MAX);
    }

    #[test]
    fn round_ends_at_its_time_and_at_large_records() {
        for (value_bytes, reads_max) in [(BLOB_BYTES_MIN, THREADS_MAX), (32 << 20, 2)] {
            let (helpers, reads) = (Helpers::new(value_bytes), AtomicUsize::new(0));
            helpers.read_all(&[(); 64], Instant::now(), |()| panic!("a late read"));
            helpers.read_all(&[(); 64], later(), |()| {
                reads.fetch_add(1, Ordering::Relaxed);
                value_bytes
            });
            assert!((1..=reads_max).contains(&reads.into_inner()));
        }
    }
}
