//! Runs RocksDB's flushes and compactions at a lower CPU priority than requests.
//!
//! A compaction can wait; a request cannot. When they compete for CPU, the background threads get a smaller
//! share, and yield often. Priority alone only decides how often such a thread is scheduled; it then keeps the
//! CPU until the kernel's next tick, up to 4 ms at 250 Hz (docs/internals/adr/0048).
//!
//! RocksDB itself offers only the lowest priority (`LowerThreadPoolCPUPriority`, nice 19), which starves
//! compactions on a busy machine until RocksDB stops writes.

use std::cell::Cell;
use std::time::{Duration, Instant};

use rocksdb::SliceTransform;
#[cfg(target_os = "linux")]
use rustix::process::setpriority_process;

/// Name prefixes of RocksDB's threads, and their nice values. Compaction threads get about a tenth of a request
/// thread's weight, and flush threads a third (Linux's `sched_prio_to_weight`), because writes wait for a flush if the
/// next memtable fills up first. Source: `BGThreadWrapper` and `StartBGThreads` in threadpool_imp.cc 11.8.
#[cfg(target_os = "linux")]
const THREADS: [(&str, i32); 2] = [("rocksdb:low", 10), ("rocksdb:high", 5)];
/// How long a background thread runs before it yields.
const TURN: Duration = Duration::from_micros(200);

thread_local! {
    /// When this thread's turn began; `None` for a thread that is not RocksDB's.
    static TURN_BEGAN: Cell<Option<Instant>> = Cell::new(step_back().then(Instant::now));
}

/// A prefix extractor that gives no key a prefix, so filters and reads are unaffected. It is the only callback
/// in RocksDB's C API that both flushes and compactions call for each key they write, and they hold no lock
/// then (`FullFilterBlockBuilder::Add` in full_filter_block.cc 11.8).
pub(crate) fn between_keys() -> SliceTransform {
    let has_prefix = |_: &[u8]| {
        yield_if_due();
        false
    };
    SliceTransform::create("torc.no-prefix", |key| key, Some(has_prefix))
}

fn yield_if_due() {
    if TURN_BEGAN.get().is_some_and(|at| at.elapsed() >= TURN) {
        std::thread::yield_now();
        TURN_BEGAN.set(Some(Instant::now()));
    }
}

/// Lowers the calling thread's priority if it is a RocksDB thread, and returns whether it is.
#[cfg(target_os = "linux")]
fn step_back() -> bool {
    let name = rustix::thread::name().unwrap_or_default();
    let is_it = |(kind, _): &(&str, i32)| name.to_bytes().starts_with(kind.as_bytes());
    let Some((kind, nice)) = THREADS.into_iter().find(is_it) else {
        return false;
    };
    if let Err(error) = setpriority_process(Some(rustix::thread::gettid()), nice) {
        tracing::info!(kind, %error, "failed to lower the priority of background threads; SST \
            files are written at the priority of requests");
    }
    true
}

/// Per-thread nice values are specific to Linux.
#[cfg(not(target_os = "linux"))]
fn step_back() -> bool {
    false
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::{fs, thread};

    use rocksdb::{BottommostLevelCompaction, CompactOptions};
    use rustix::process::{Pid, getpriority_process};

    use super::*;
    use crate::schema::RECORDS;
    use crate::testing::Writer;
    use crate::{Options, Store};

    /// Returns the nice values of this process's threads whose names start with `kind`.
    fn priorities(kind: &str) -> Vec<i32> {
        let of = |task: fs::DirEntry| {
            let name = fs::read_to_string(task.path().join("comm")).ok()?;
            let id = Pid::from_raw(task.file_name().to_str()?.parse().ok()?);
            getpriority_process(id)
                .ok()
                .filter(|_| name.starts_with(kind))
        };
        let tasks = fs::read_dir("/proc/self/task").unwrap();
        tasks.flatten().filter_map(of).collect()
    }

    #[test]
    fn only_background_threads_are_deprioritized() {
        let usual = getpriority_process(None).unwrap();
        let folder = tempfile::tempdir().unwrap();
        let mut options = Options::new(folder.path().join("data"));
        options.reserve = 0;
        let (store, _) = Store::open(options).unwrap();
        let (db, records) = (&store.inner().db, store.inner().db.family(RECORDS));
        let mut writer = Writer::new(&store);
        writer.write(1).unwrap();
        // The first compaction flushes, and may only move the SST file to the last level; the second rewrites it.
        let mut anew = CompactOptions::default();
        anew.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        for _ in 0..2 {
            db.compact_range_cf_opt(records, None::<&[u8]>, None::<&[u8]>, &anew);
        }
        for (kind, nice) in THREADS {
            assert!(priorities(kind).contains(&nice), "{kind}");
        }
        assert_eq!(priorities("torc-commit").into_iter().max(), Some(usual));
    }

    #[test]
    fn background_thread_yields_after_its_turn() {
        let work = || {
            let first = TURN_BEGAN.get().expect("it is a background thread");
            while first.elapsed() < TURN {}
            yield_if_due();
            assert!(TURN_BEGAN.get() >= Some(first + TURN));
        };
        let named = thread::Builder::new().name("rocksdb:low".to_owned());
        named.spawn(work).unwrap().join().unwrap();
        assert_eq!(TURN_BEGAN.get(), None, "other threads never yield");
    }
}
