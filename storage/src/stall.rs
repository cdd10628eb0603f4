//! Makes the committer wait for flushes outside RocksDB.
//!
//! A write that RocksDB stops for lack of a memtable keeps its place at the head of the write queue (`DelayWrite` in
//! db_impl_write.cc). If the flush then runs out of disk space, error recovery needs that queue, and the two wait for
//! each other forever. So RocksDB's own limit is set out of reach, and the real one is enforced here.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use rocksdb::properties::{BACKGROUND_ERRORS, NUM_IMMUTABLE_MEM_TABLE, NUM_RUNNING_FLUSHES};

use crate::database::Database;
use crate::schema::FAMILIES;
use crate::space::Space;

/// Writes wait while a column family has this many full memtables.
const FULL_MEMTABLES_MAX: u64 = 2;
/// The limit that RocksDB is given.
pub(crate) const ROCKSDB_MEMTABLES_MAX: i32 = 16;
/// Bytes written between two checks, which take RocksDB's mutex.
const CHECK_EVERY: u64 = 128 << 10;

#[derive(Default)]
pub(crate) struct Stall {
    /// Bytes written since the memtables last had room.
    pub(crate) unchecked: AtomicU64,
    pub(crate) waiting: AtomicBool,
    pub(crate) waited_micros: AtomicU64,
}

/// Returns whether writes should wait for a flush.
pub(crate) fn has_full_memtables(db: &Database) -> bool {
    FAMILIES.iter().any(|name| {
        let count = db.property_int_value_cf(db.family(name), NUM_IMMUTABLE_MEM_TABLE);
        matches!(count, Ok(Some(FULL_MEMTABLES_MAX..)))
    })
}

impl Stall {
    pub(crate) fn memtables_are_full(&self, db: &Database) -> bool {
        if self.unchecked.load(Relaxed) < CHECK_EVERY {
            return false;
        }
        let full = has_full_memtables(db);
        if !full {
            self.unchecked.store(0, Relaxed);
        }
        full
    }

    /// Blocks until a memtable is free or flushing has failed. The next write then reports that failure.
    pub(crate) fn wait_for_memtable(&self, db: &Database, space: &Space) {
        let any = |name| matches!(db.property_int_value(name), Ok(Some(1..)));
        while self.memtables_are_full(db) {
            self.waiting.store(true, Relaxed);
            let started = Instant::now();
            std::thread::sleep(Duration::from_millis(1));
            self.waited_micros
                .fetch_add(started.elapsed().as_micros() as u64, Relaxed);
            let failed = any(BACKGROUND_ERRORS) || space.has_refused();
            if failed && !any(NUM_RUNNING_FLUSHES) {
                break;
            }
        }
        self.waiting.store(false, Relaxed);
    }
}
