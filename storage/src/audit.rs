//! Checks for lost writes before RocksDB opens a database for writing.
//!
//! RocksDB takes a truncated MANIFEST for a write that a crash interrupted. It opens without the remaining edits and
//! deletes the files that only they mention. The last sequence number does not reveal this, because the newest WAL
//! still ends there. So the writes are counted instead: each sequence number is either covered by a flush that the
//! MANIFEST records, or is one memtable entry after the WAL has been replayed.
//!
//! | lost edit | symptom |
//! |---|---|
//! | creation of a column family | replay skips its writes, and the count is short |
//! | flush | its WAL is gone, and the count is short |
//! | compaction or file deletion | the MANIFEST names a missing SST file |
//!
//! An edit that a power cut interrupted has none of these symptoms: RocksDB acts on an edit only after syncing it.
//!
//! A power cut can leave a gap among the unsynced writes. Then only the writes before the gap count as found.
//!
//! The check opens the database read-only and changes nothing.

use std::path::{Path, PathBuf};

use rocksdb::{DB, DBPath, MemtableFactory, properties};

use crate::error::StorageError;
use crate::manifest::{self, TornTail};
use crate::options::Options;
use crate::place::DataDir;
use crate::schema::{FAMILIES, RECORDS};
use crate::{blobs, mark, open, tune, wal};

/// The findings about a database that may be opened.
#[derive(Default)]
pub(crate) struct Report {
    /// Recovery will find every write up to this sequence number.
    pub(crate) found: u64,
    /// Whether the WALs hold later writes, after a gap that a power cut may have left.
    pub(crate) has_gap: bool,
    /// Whether some writes are only in the WALs.
    pub(crate) has_unflushed: bool,
    /// The MANIFEST's torn tail, which no write needs.
    pub(crate) torn_tail: Option<TornTail>,
    /// An SST or blob file that the MANIFEST names, and that does not exist.
    missing: Option<PathBuf>,
}

/// Fails unless recovery will find every write that was durable according to `prior`, the last run's mark, or to
/// the WALs.
pub(crate) fn check(
    place: &DataDir,
    options: &Options,
    prior: mark::State,
    boot: [u8; 16],
) -> Result<Report, StorageError> {
    let mut report = check_for_healing(place, options, prior, boot)?;
    match report.missing.take() {
        Some(path) => Err(StorageError::Damaged { path }),
        None => Ok(report),
    }
}

/// Like [`check`], but allows missing SST and blob files, for which a healing leaves holes.
pub(crate) fn check_for_healing(
    place: &DataDir,
    options: &Options,
    prior: mark::State,
    boot: [u8; 16],
) -> Result<Report, StorageError> {
    let db = place.db();
    if !place.has_db() {
        if !db.exists() {
            require(place, prior.expected(boot), 0)?;
        }
        // RocksDB would create an empty database.
        if place.used || prior.written > 0 {
            let path = db.join("CURRENT");
            return Err(StorageError::Damaged { path });
        }
        return Ok(Report::default());
    }
    // The flush after a clean close can be torn too.
    let torn_tail = manifest::check(&db, prior.boot != boot)?;
    let is_torn = torn_tail.is_some();
    let count = |manifest: &Path| count_writes(place, manifest, is_torn, options, prior, boot);
    let report = match &torn_tail {
        Some(tail) if tail.needs_repair() => tail.preview(place, count)?,
        _ => count(&db)?,
    };
    Ok(Report {
        torn_tail,
        ..report
    })
}

/// Audits the database as described by the MANIFEST in the directory `manifest`.
fn count_writes(
    place: &DataDir,
    manifest: &Path,
    is_torn: bool,
    options: &Options,
    prior: mark::State,
    boot: [u8; 16],
) -> Result<Report, StorageError> {
    // The data directory itself holds no WAL, so this view shows the MANIFEST alone.
    let view = View::open(place, manifest, place.path(), options)?;
    let (flushed, oldest_wal) = (view.db.latest_sequence_number(), view.oldest_wal()?);
    drop(view);
    let replayed = View::open(place, manifest, &place.db(), options)?;
    let last = replayed.db.latest_sequence_number();
    let mut found = last.min(flushed + replayed.memtable_entries()?);
    let mut has_gap = found < last;
    if prior.lost_power(boot) {
        // Replay skips the writes of a column family that the MANIFEST lacks, which must not pass for a gap.
        if replayed.families.len() < FAMILIES.len() {
            require(place, last, found)?;
        }
        let wals = wal::read(&place.db(), oldest_wal, flushed)?;
        if has_gap {
            found = found.min(wals.contiguous);
        }
        has_gap |= wals.has_gap;
        let mut expected = prior.expected(boot).max(wals.before_oldest);
        if prior.always_synced {
            expected = expected.max(wals.followed);
        }
        if is_torn {
            // The tail may be the flush of the missing writes.
            expected = expected.max(wals.before_gap);
        }
        require(place, expected, found)?;
        if let Some((path, offset)) = wals.bit_flip {
            return Err(StorageError::DamagedWal { path, offset });
        }
    } else {
        // The mark may lag on a full disk.
        require(place, prior.expected(boot).max(last), found)?;
    }
    Ok(Report {
        found,
        has_gap,
        has_unflushed: last > flushed,
        torn_tail: None,
        missing: replayed.missing_file()?,
    })
}

fn require(place: &DataDir, expected: u64, found: u64) -> Result<(), StorageError> {
    if found < expected {
        return Err(StorageError::Amnesia {
            path: place.path().into(),
            expected,
            found,
        });
    }
    Ok(())
}

/// Returns the SST and blob files that the MANIFEST does not name. Fails unless the database passes [`check`].
pub(crate) fn unused_files(
    place: &DataDir,
    options: &Options,
    prior: mark::State,
    boot: [u8; 16],
) -> Result<Vec<PathBuf>, StorageError> {
    check(place, options, prior, boot)?;
    if !place.has_db() {
        return Ok(Vec::new());
    }
    let view = View::open(place, &place.db(), place.path(), options)?;
    let live = view.files()?;
    // The blob files are parsed from a text, so count them independently before trusting that list.
    let listed = live
        .iter()
        .filter(|path| path.extension() == Some("blob".as_ref()));
    let counted = view.db.cf_handle(RECORDS).and_then(|records| {
        let count = view
            .db
            .property_int_value_cf(records, "rocksdb.num-blob-files");
        count.ok().flatten()
    });
    if counted != Some(listed.count() as u64) {
        return Ok(Vec::new());
    }
    let mut files = open::files(&place.db(), &["sst", "blob"])?;
    files.retain(|file| live.iter().all(|it| it.file_name() != file.file_name()));
    Ok(files)
}

/// A read-only database with the column families that its MANIFEST knows.
struct View {
    db: DB,
    families: Vec<String>,
    /// The directory of the SST and blob files.
    directory: PathBuf,
}

impl View {
    /// Opens the database with the MANIFEST and the WALs in these directories.
    fn open(
        place: &DataDir,
        manifest: &Path,
        wals: &Path,
        options: &Options,
    ) -> Result<Self, StorageError> {
        let failed = || StorageError::rocks("open the database", &options.path);
        let directory = place.db();
        let cache = tune::cache(options);
        let mut rocks = tune::damaged_database(options);
        rocks.create_if_missing(false);
        rocks.set_wal_dir(wals);
        rocks.set_db_paths(&[DBPath::new(&directory, u64::MAX).map_err(failed())?]);
        let families = DB::list_cf(&rocks, manifest).map_err(failed())?;
        let tuned = families.iter().map(|name| {
            let mut family = tune::family(name, options, &cache);
            // The replayed writes are only counted, so they need no sorting.
            family.set_memtable_factory(MemtableFactory::Vector);
            (name, family)
        });
        let db =
            DB::open_cf_with_opts_for_read_only(&rocks, manifest, tuned, false).map_err(failed())?;
        Ok(Self {
            db,
            families,
            directory,
        })
    }

    /// Returns the number of the oldest WAL that the MANIFEST needs.
    fn oldest_wal(&self) -> Result<u64, StorageError> {
        let number = self
            .db
            .property_int_value(properties::MIN_LOG_NUMBER_TO_KEEP);
        let number = number.map_err(StorageError::rocks("list the WALs", &self.directory))?;
        Ok(number.unwrap_or(0))
    }

    /// Returns the SST and blob files that the MANIFEST names.
    fn files(&self) -> Result<Vec<PathBuf>, StorageError> {
        let failed = || StorageError::rocks("list the database's files", &self.directory);
        let ssts = self.db.live_files().map_err(failed())?.into_iter();
        let ssts = ssts.map(|file| self.directory.join(file.name.trim_start_matches('/')));
        Ok(ssts
            .chain(blobs::files(&self.db, &self.directory).map_err(failed())?)
            .collect())
    }

    /// RocksDB opens only some SST files and no blob files at startup, and would miss the others at their first read.
    fn missing_file(&self) -> Result<Option<PathBuf>, StorageError> {
        for path in self.files()? {
            if !path.try_exists().map_err(StorageError::io("find", &path))? {
                return Ok(Some(path));
            }
        }
        Ok(None)
    }

    /// A read-only database never switches memtables, so the active ones hold everything that was replayed.
    fn memtable_entries(&self) -> Result<u64, StorageError> {
        let mut entries = 0;
        for family in self.families.iter().filter_map(|f| self.db.cf_handle(f)) {
            entries += self
                .db
                .property_int_value_cf(family, properties::NUM_ENTRIES_ACTIVE_MEM_TABLE)
                .map_err(StorageError::rocks(
                    "count the WAL's writes",
                    &self.directory,
                ))?
                .unwrap_or(0);
        }
        Ok(entries)
    }
}

#[cfg(test)]
mod tests;
