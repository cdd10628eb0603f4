//! Checks for lost writes before RocksDB opens a database for writing.
//!
//! RocksDB takes a truncated MANIFEST, or one with a damaged record length, for a write that a crash interrupted. It
//! opens without the remaining edits and deletes the files that only they mention. The last sequence number does not
//! reveal this, because the newest WAL still ends there. So the writes are counted instead: each sequence number is
//! either covered by a flush that the MANIFEST records, or is one memtable entry after the WAL has been replayed.
//!
//! | lost edit | symptom |
//! |---|---|
//! | creation of a column family | replay skips its writes, and the count is short |
//! | flush | its WAL is gone, and the count is short |
//! | compaction or file deletion | the MANIFEST names a missing SST file |
//!
//! An edit that a power cut interrupted has none of these symptoms: RocksDB acts on an edit only after syncing it.
//! The check opens the database read-only and stores nothing.

use std::path::{Path, PathBuf};

use rocksdb::{DB, properties};

use crate::error::StorageError;
use crate::options::Options;
use crate::place::DataDir;
use crate::schema::RECORDS;
use crate::{blobs, mark, open, tune};

/// Fails unless recovery will find every write that `prior`, the last run's mark, records as durable.
/// Returns whether a power cut has left a gap among the later writes.
pub(crate) fn check(
    place: &DataDir,
    options: &Options,
    prior: mark::State,
    boot: [u8; 16],
) -> Result<bool, StorageError> {
    let (mut expected, mut found, mut last) = (prior.expected(boot), 0, 0);
    if place.has_db() {
        let path = place.db();
        // The data directory itself holds no WAL, so this view shows the MANIFEST alone.
        let flushed = View::open(&path, place.path(), options)?
            .db
            .latest_sequence_number();
        let replayed = View::open(&path, &path, options)?;
        replayed.check_files()?;
        last = replayed.db.latest_sequence_number();
        found = last.min(flushed + replayed.memtable_entries()?);
        // The mark may lag. Only a power cut can leave a gap, where it took unsynced writes from the older of two
        // WALs. `Sync::Lazy` writes are unsynced under every durability.
        if !prior.suspect && !prior.lost_power(boot) {
            expected = expected.max(last);
        }
    }
    if found < expected {
        return Err(StorageError::Amnesia {
            path: options.path.clone(),
            expected,
            found,
        });
    }
    Ok(found < last)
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
    let view = View::open(&place.db(), place.path(), options)?;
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
}

impl View {
    fn open(path: &Path, wal_directory: &Path, options: &Options) -> Result<Self, StorageError> {
        let failed = || StorageError::rocks("open the database", &options.path);
        let cache = tune::cache(options);
        let mut rocks = tune::database(options);
        rocks.create_if_missing(false);
        rocks.set_wal_dir(wal_directory);
        let families = DB::list_cf(&rocks, path).map_err(failed())?;
        let tuned = families
            .iter()
            .map(|name| (name, tune::family(name, options, &cache)));
        let db =
            DB::open_cf_with_opts_for_read_only(&rocks, path, tuned, false).map_err(failed())?;
        Ok(Self { db, families })
    }

    /// Returns the SST and blob files that the MANIFEST names.
    fn files(&self) -> Result<Vec<PathBuf>, StorageError> {
        let failed = || StorageError::rocks("list the database's files", self.db.path());
        let ssts = self.db.live_files().map_err(failed())?.into_iter();
        let ssts = ssts.map(|file| self.db.path().join(file.name.trim_start_matches('/')));
        Ok(ssts
            .chain(blobs::files(&self.db).map_err(failed())?)
            .collect())
    }

    /// RocksDB opens only some SST files and no blob files at startup, and would miss the others at their first read.
    fn check_files(&self) -> Result<(), StorageError> {
        for path in self.files()? {
            if !path.try_exists().map_err(StorageError::io("find", &path))? {
                return Err(StorageError::Damaged { path });
            }
        }
        Ok(())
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
                    self.db.path(),
                ))?
                .unwrap_or(0);
        }
        Ok(entries)
    }
}

#[cfg(test)]
mod tests;
