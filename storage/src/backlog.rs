//! Detects a level 0 backlog that compaction cannot clear.
//!
//! A disk can have space for writes but not for compacting them. RocksDB then stops compacting and, at its
//! level 0 file limit, blocks every write forever, including votes and shutdown. So `tune` disables that limit,
//! and torc refuses client writes instead.

use std::time::{Duration, Instant};

use rocksdb::properties;

use crate::rocks::Inner;
use crate::schema::FAMILIES;

/// Number of level 0 SST files in one column family that counts as a backlog (RocksDB's default stop trigger).
const TABLES_MAX: u64 = 36;
/// How long a backlog may last without a working compaction before it counts as stuck.
const PATIENCE: Duration = Duration::from_secs(2);
/// RocksDB retries a failed compaction every second, so one that runs this soon after a failure does not count
/// as progress.
const DOUBT: Duration = Duration::from_secs(3);

/// Tracks whether compactions are stuck.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// Start of the current period with a backlog and no working compaction.
    since: Option<Instant>,
    /// RocksDB's background error count, and when it last rose.
    failures: u64,
    failed_at: Option<Instant>,
}

/// One sample of RocksDB's compaction state.
#[derive(Clone, Copy, Debug)]
struct CompactionSample {
    tables: u64,
    is_compacting: bool,
    failures: u64,
}

/// Returns the highest number of level 0 SST files in any column family.
pub(crate) fn tables(inner: &Inner) -> u64 {
    let tables = FAMILIES.iter().filter_map(|name| {
        let count = properties::num_files_at_level(0);
        let count = inner.db.property_value_cf(inner.db.family(name), &count);
        count.ok().flatten()?.parse().ok()
    });
    tables.max().unwrap_or(0)
}

impl Backlog {
    /// Samples the store, and returns whether compactions are stuck. Call it about once a second.
    pub(crate) fn look(&mut self, inner: &Inner) -> bool {
        let number = |name| {
            inner
                .db
                .property_int_value(name)
                .ok()
                .flatten()
                .unwrap_or(0)
        };
        let seen = CompactionSample {
            tables: tables(inner),
            is_compacting: number(properties::NUM_RUNNING_COMPACTIONS) > 0,
            failures: number(properties::BACKGROUND_ERRORS),
        };
        self.is_stuck(seen, Instant::now())
    }

    fn is_stuck(&mut self, seen: CompactionSample, now: Instant) -> bool {
        if seen.failures > self.failures {
            (self.failures, self.failed_at) = (seen.failures, Some(now));
        }
        let has_failed = self.failed_at.is_some_and(|at| now < at + DOUBT);
        if seen.tables < TABLES_MAX || (seen.is_compacting && !has_failed) {
            self.since = None;
            return false;
        }
        now >= *self.since.get_or_insert(now) + PATIENCE
    }
}

#[cfg(test)]
mod tests {
    use torc_protocol::store::StoreError;

    use super::*;
    use crate::schema::RECORDS;
    use crate::testing::Writer;
    use crate::{Options, Store};

    #[test]
    fn backlog_is_stuck_when_compactions_fail() {
        let mut backlog = Backlog::default();
        let begin = Instant::now();
        let mut at = |seconds: u64, tables, is_compacting, failures| {
            let seen = CompactionSample {
                tables,
                is_compacting,
                failures,
            };
            backlog.is_stuck(seen, begin + Duration::from_secs(seconds))
        };
        assert!(!at(0, TABLES_MAX - 1, false, 0));
        assert!(!at(10, TABLES_MAX, false, 0), "one may start soon");
        assert!(!at(13, TABLES_MAX, true, 0), "it has started");
        assert!(!at(60, TABLES_MAX, true, 0), "it is slow but running");
        // It fails, and so does every retry.
        assert!(!at(61, TABLES_MAX, true, 1));
        assert!(!at(62, TABLES_MAX, true, 2));
        assert!(at(63, TABLES_MAX, true, 3));
        assert!(at(64, TABLES_MAX, true, 3));
        assert!(!at(67, TABLES_MAX, true, 3), "space was freed");
    }
    #[test]
    fn writes_are_refused_until_compaction_resumes() {
        let folder = tempfile::tempdir().unwrap();
        let mut options = Options::new(folder.path().join("data"));
        options.reserve = 0;
        let (store, _) = Store::open(options).unwrap();
        let records = store.inner().db.family(RECORDS);
        let set = |option| store.inner().db.set_options_cf(records, &[option]).unwrap();
        set(("disable_auto_compactions", "true"));
        let mut writer = Writer::new(&store);
        let mut versions = 1..;
        let mut write = || writer.write(versions.next().unwrap_or(0));
        for _ in 0..TABLES_MAX {
            assert_eq!(write(), Ok(()));
            store.inner().db.flush_cf(records).unwrap();
        }
        let deadline = Instant::now() + Duration::from_secs(30);
        while write() != Err(StoreError::Full) {
            assert!(Instant::now() < deadline, "writes are never refused");
        }
        set(("disable_auto_compactions", "false"));
        while write() != Ok(()) {
            assert!(Instant::now() < deadline, "writes never resume");
        }
    }
}
