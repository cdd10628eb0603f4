//! RocksDB's flushes and compactions give way to requests.
//!
//! A compaction has time; a request has not. Where both want the same processors, the threads that write tables take a
//! smaller share of them, and take it in short turns: a priority alone decides how often such a thread gets a processor,
//! but then it keeps it until the kernel's next tick, up to 4 ms at 250 Hz (docs/adr/0048).
//!
//! RocksDB itself offers only the lowest priority of all (`LowerThreadPoolCPUPriority`, nice 19), with which
//! compactions stand still on a busy machine until RocksDB stops the writes.

use std::cell::Cell;
use std::time::{Duration, Instant};

use rocksdb::SliceTransform;
#[cfg(target_os = "linux")]
use rustix::process::setpriority_process;

/// RocksDB's threads by the begin of their names, and the priority that each kind gets: those that compact
/// have about a tenth of the weight of a thread that serves requests, those that flush a third
/// (`sched_prio_to_weight` of Linux). Writes wait for a flush when the next write buffer is full before it
/// is done. Source: `BGThreadWrapper` and `StartBGThreads` in threadpool_imp.cc 11.8.
#[cfg(target_os = "linux")]
const THREADS: [(&str, i32); 2] = [("rocksdb:low", 10), ("rocksdb:high", 5)];
/// For how long such a thread works before it lets others go first.
const TURN: Duration = Duration::from_micros(200);

thread_local! {
    /// When this thread's turn began; `None` for a thread that is not RocksDB's.
    static TURN_BEGAN: Cell<Option<Instant>> = Cell::new(step_back().then(Instant::now));
}

/// A prefix extractor by which no key has a prefix, so that filters and reads are the same as without it. It is the one
/// callback of RocksDB's C interface that flushes and compactions both make for each key that they write, and they hold
/// no lock then (`FullFilterBlockBuilder::Add` in full_filter_block.cc 11.8).
pub(crate) fn between_keys() -> SliceTransform {
    let has_prefix = |_: &[u8]| {
        take_turns();
        false
    };
    SliceTransform::create("torc.no-prefix", |key| key, Some(has_prefix))
}

fn take_turns() {
    if TURN_BEGAN.get().is_some_and(|at| at.elapsed() >= TURN) {
        std::thread::yield_now();
        TURN_BEGAN.set(Some(Instant::now()));
    }
}

/// Lowers the priority of the calling thread if it is one of RocksDB's; answers whether it is.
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

    /// Of this process's threads whose names begin so.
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
    fn threads_that_flush_and_compact_give_way_and_no_others() {
        let usual = getpriority_process(None).unwrap();
        let folder = tempfile::tempdir().unwrap();
        let mut options = Options::new(folder.path().join("data"));
        options.reserve = 0;
        let (store, _) = Store::open(options).unwrap();
        let (db, records) = (&store.inner().db, store.inner().family(RECORDS));
        let mut writer = Writer::new(&store);
        writer.write(1).unwrap();
        // The first one flushes, and may only move the table to the last level; the second one writes it anew.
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
    fn a_turn_ends_when_its_time_is_over() {
        let work = || {
            let first = TURN_BEGAN.get().expect("it takes turns");
            while first.elapsed() < TURN {}
            take_turns();
            assert!(TURN_BEGAN.get() >= Some(first + TURN));
        };
        let named = thread::Builder::new().name("rocksdb:low".to_owned());
        named.spawn(work).unwrap().join().unwrap();
        assert_eq!(TURN_BEGAN.get(), None, "other threads take none");
    }
}
