//! Decides how many files level 0 collects, and at how many writes slow down.
//!
//! Each compaction of level 0 rewrites the whole next level, so more files save writes. But every read checks each of them.
//! So level 0 grows beyond its usual size only while that saves more work than it adds (docs/internals/adr/0093).

use parking_lot::Mutex;
use rocksdb::statistics::Ticker;

use crate::database::Database;
use crate::schema::FAMILIES;

/// The number of files of records that triggers a compaction.
pub(crate) const FILES: u64 = 8;
/// The same on a disk with little free space, which must hold the compaction's output.
pub(crate) const FILES_CRAMPED: u64 = 4;
/// The same for a large store that mostly takes writes.
pub(crate) const FILES_MAX: u64 = 32;
/// The free disk space that each file needs, in memtables. A compaction then takes at most an eighth of it.
pub(crate) const SPACE_PER_FILE: u64 = 16;
/// Writes slow down at this many files beyond the [`capacity`].
const SLOWDOWN_MARGIN: u64 = 12;
/// A large level 0 adds as much CPU time to a point read as it saves for this many written bytes.
const BYTES_PER_READ: u64 = 256;
/// The same for a seek, which reads a block of every file.
const BYTES_PER_SEEK: u64 = 2_048;

/// Returns the most files that level 0 may collect: about half of the data, if the disk has space for that.
pub(crate) fn capacity(memtable_bytes: u64, sst_bytes: u64, free: u64) -> u64 {
    // A file is about a quarter smaller than its memtable. Steps of four make changes rare.
    let files = (sst_bytes / 3 * 2).min(free / SPACE_PER_FILE) / memtable_bytes;
    (files / 4 * 4).clamp(FILES, FILES_MAX)
}

/// Returns the number of files in any column family at which writes slow down.
pub(crate) fn slowdown_files(capacity: u64) -> u64 {
    capacity + SLOWDOWN_MARGIN
}

/// Weighs the store's writes against its reads, both in written bytes.
#[derive(Debug, Default)]
pub(crate) struct Workload {
    written: u64,
    read: u64,
    /// The recent excess of writes. Its maximum is about the cost of shrinking level 0 again.
    balance: u64,
    is_write_heavy: bool,
}

impl Workload {
    pub(crate) fn is_write_heavy(&self) -> bool {
        self.is_write_heavy
    }

    pub(crate) fn sample(&mut self, statistics: &rocksdb::Options, memtable_bytes: u64) {
        let count = |ticker| statistics.get_ticker_count(ticker);
        let reads = count(Ticker::MemtableMiss) * BYTES_PER_READ;
        let seeks = count(Ticker::NumberDbSeek) * BYTES_PER_SEEK;
        self.on_totals(count(Ticker::BytesWritten), reads + seeks, memtable_bytes);
    }

    fn on_totals(&mut self, written: u64, read: u64, memtable_bytes: u64) {
        self.balance = (self.balance + written.saturating_sub(self.written))
            .saturating_sub(read.saturating_sub(self.read))
            .min(FILES_MAX * memtable_bytes);
        (self.written, self.read) = (written, read);
        // The gap between the thresholds keeps a balanced load from switching back and forth.
        let threshold = if self.is_write_heavy {
            0
        } else {
            memtable_bytes
        };
        self.is_write_heavy = self.balance > threshold;
    }
}

/// RocksDB's slowdown trigger, which both the maintenance thread and a manual compaction change.
#[derive(Debug)]
pub(crate) struct Slowdown(Mutex<Trigger>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Trigger {
    files: u64,
    is_lifted: bool,
}

impl Slowdown {
    pub(crate) fn new() -> Self {
        let (files, is_lifted) = (slowdown_files(FILES), false);
        Self(Mutex::new(Trigger { files, is_lifted }))
    }

    pub(crate) fn files(&self) -> u64 {
        self.0.lock().files
    }

    pub(crate) fn set_capacity(&self, db: &Database, capacity: u64) {
        self.change(db, |it| it.files = slowdown_files(capacity));
    }

    /// Runs `work` without any limit.
    pub(crate) fn lifted<T>(&self, db: &Database, work: impl FnOnce() -> T) -> T {
        self.change(db, |it| it.is_lifted = true);
        let result = work();
        self.change(db, |it| it.is_lifted = false);
        result
    }

    fn change(&self, db: &Database, edit: impl FnOnce(&mut Trigger)) {
        let mut trigger = self.0.lock();
        let before = *trigger;
        edit(&mut trigger);
        if *trigger == before {
            return;
        }
        let files = if trigger.is_lifted {
            i32::MAX as u64
        } else {
            trigger.files
        };
        // The families flush together, and all wait for a long compaction of records.
        for family in FAMILIES {
            db.set_numbers(family, &[("level0_slowdown_writes_trigger", files)]);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use torc_protocol::record::{Parts, Record};
    use torc_protocol::store::{Query, Write};
    use xxhash_rust::xxh3::xxh3_128;

    use super::*;
    use crate::schema::RECORDS;
    use crate::testing::{Writer, key, record};
    use crate::{Options, Store, backlog};

    #[test]
    fn level_0_grows_under_writes_and_shrinks_under_reads() {
        let directory = tempfile::tempdir().unwrap();
        let mut options = Options::new(directory.path().join("data"));
        (options.reserve, options.record_cache, options.write_buffer) = (0, 0, 1 << 20);
        let (store, _) = Store::open(options).unwrap();
        let (inner, mut writer) = (store.inner(), Writer::new(&store));
        let noise = (0..512_u32).flat_map(|it| xxh3_128(&it.to_be_bytes()).to_be_bytes());
        let large = Record::value(Parts {
            version: record(1).version(),
            expiry: None,
            content_type: b"",
            value: &noise.collect::<Vec<_>>(),
        });
        let write = |token| {
            let mut key = key();
            key.token.0 = token;
            Write::merge(key, large.clone())
        };
        writer.commit((10..3_500).map(write).collect()).unwrap();
        let deadline = Instant::now() + Duration::from_secs(120);
        // Flushes small files until more than the usual number stay.
        while backlog::tables(inner) <= FILES {
            assert!(Instant::now() < deadline, "level 0 does not grow");
            writer.write(1).unwrap();
            inner.db.flush_cf(inner.db.family(RECORDS)).unwrap();
            inner
                .db
                .wait_for_compact(&rocksdb::WaitForCompactOptions::default())
                .unwrap();
        }
        assert!(inner.slowdown.files() > slowdown_files(FILES));
        let absent = Query::Record(torc_protocol::message::RecordKey {
            key: "absent".into(),
            ..key()
        });
        while backlog::tables(inner) > FILES {
            assert!(Instant::now() < deadline, "level 0 does not shrink");
            for _ in 0..1_000 {
                store.query(&absent).unwrap();
            }
        }
    }

    #[test]
    fn capacity_follows_the_data_and_the_free_space() {
        let by_data = [0, 17, 18, 36, 9_999].map(|data| capacity(1, data, u64::MAX));
        assert_eq!(by_data, [8, 8, 12, 24, 32]);
        let by_space = [512, 511, 192, 0].map(|free| capacity(1, 9_999, free));
        assert_eq!(by_space, [32, 28, 12, 8]);
    }

    #[test]
    fn reads_end_a_write_heavy_phase_however_long_it_was() {
        let mut workload = Workload::default();
        let mut after = |written, read| {
            workload.on_totals(written, read, 10);
            workload.is_write_heavy()
        };
        assert!(!after(10, 0) && !after(1_000, 1_000));
        assert!(after(1_011, 1_000) && after(9_000_000, 1_000));
        assert!(after(9_000_000, 1_319) && !after(9_000_000, 1_320));
        assert!(!after(9_000_010, 1_320));
    }
}
