//! Detects a level 0 backlog that compaction cannot clear.
//!
//! A disk can have space for writes but not for compacting them. RocksDB then stops compacting and, at its
//! level 0 file limit, blocks every write forever, including votes and shutdown. So `tune` disables that limit,
//! and torc refuses client writes instead.
//!
//! RocksDB also repeats a compaction that has run out of space, and each attempt takes the reserve from deletes and votes
//! for seconds. So compactions are *suspended* after a failure, until they are likely to fit.

use std::time::{Duration, Instant};

use rocksdb::properties;

use crate::rocks::Inner;
use crate::schema::{FAMILIES, RECORDS};
use crate::space::WritesAllowed;

/// Number of level 0 SST files in one column family that counts as a backlog (RocksDB's default stop trigger).
const TABLES_MAX: u64 = 36;
const _: () = assert!(crate::level0::FILES_MAX < TABLES_MAX);
/// How long a backlog may last without a working compaction before it counts as stuck.
const PATIENCE: Duration = Duration::from_secs(2);
/// RocksDB retries a failed compaction every second, so one that runs this soon after a failure does not count
/// as progress.
const DOUBT: Duration = Duration::from_secs(3);
/// While compactions are suspended, removals go on up to this many files: only they can make a compaction fit.
const TABLES_MAX_SUSPENDED: u64 = 256;
/// Suspended compactions get another attempt after this long.
const SUSPENSION_MAX: Duration = Duration::from_secs(600);

/// Tracks whether compactions are stuck.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// Start of the current period with a backlog and no working compaction.
    since: Option<Instant>,
    /// RocksDB's background error count, and when it last rose.
    failures: u64,
    failed_at: Option<Instant>,
    suspended_at: Option<Instant>,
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

/// Returns whether the disk has space for a copy of the records in level 0, besides what deletes need.
fn level0_fits(inner: &Inner) -> bool {
    let files = inner.db.live_files().unwrap_or_default().into_iter();
    let level0 = files.filter(|it| it.level == 0 && it.column_family_name == RECORDS);
    let free = inner.space.free_and_full().0;
    level0.map(|it| it.size as u64).sum::<u64>() <= free.saturating_sub(inner.options.reserve / 4)
}

impl Backlog {
    /// Samples the store, and limits its compactions and writes. Call it about once a second.
    pub(crate) fn look(&mut self, inner: &Inner) {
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
        let (now, was_suspended) = (Instant::now(), self.suspended_at.is_some());
        let is_stuck = self.is_stuck(seen, now);
        // The failure may have been in a lower level, whose files are from a time with more space.
        let may_fit = inner.space.spare() > 0 || inner.reclaimer.compacted_at() > self.failed_at;
        let is_suspended = self.is_suspended(now, || may_fit && level0_fits(inner));
        if is_suspended != was_suspended {
            inner
                .db
                .set_record_options(&[("disable_auto_compactions", &is_suspended.to_string())]);
        }
        let limit = if !is_stuck {
            WritesAllowed::All
        } else if is_suspended && seen.tables < TABLES_MAX_SUSPENDED {
            WritesAllowed::Intents
        } else {
            WritesAllowed::State
        };
        inner.space.note_backlog(limit, is_suspended);
    }

    fn is_suspended(&mut self, now: Instant, fits: impl Fn() -> bool) -> bool {
        let since = self
            .suspended_at
            .max(self.failed_at.filter(|at| now < *at + DOUBT));
        self.suspended_at = since.filter(|at| now < *at + SUSPENSION_MAX && !fits());
        self.suspended_at.is_some()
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
    fn failure_suspends_compactions_until_they_fit_or_time_has_passed() {
        let (mut backlog, begin) = (Backlog::default(), Instant::now());
        let mut at = |seconds, failures, fits| {
            let (now, tables, is_compacting) = (begin + Duration::from_secs(seconds), 8, false);
            backlog.is_stuck(
                CompactionSample {
                    tables,
                    is_compacting,
                    failures,
                },
                now,
            );
            backlog.is_suspended(now, || fits)
        };
        assert!(!at(0, 0, false), "its output may be much smaller");
        assert!(at(1, 1, false) && at(600, 1, false));
        assert!(!at(601, 1, false) && at(602, 2, false));
        assert!(!at(610, 2, true));
        assert!(!at(611, 2, false), "the running compaction takes space");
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
