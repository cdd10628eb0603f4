//! Removes the copies of erased data that compaction does not reach: recycled WALs and old info logs.
//!
//! RocksDB keeps a flushed WAL in a queue, and later overwrites it from the start. Closing it then cuts off what is
//! left of its earlier contents (`PosixWritableFile::Close`). So every WAL is reused once, by RocksDB itself: changing
//! the files from outside would race with that reuse.

use std::fs;
use std::path::PathBuf;

use rocksdb::WriteOptions;

use crate::compact::CompactError;
use crate::rocks::Inner;
use crate::schema::{STATE, UNUSED_STATE_KEY};
use crate::tune::RECYCLED_WALS;

/// Removes everything that was written before this call from the WALs. `flush` flushes all memtables.
pub(crate) fn erase_wals(
    inner: &Inner,
    flush: impl Fn() -> Result<(), CompactError>,
) -> Result<(), CompactError> {
    let old = files(inner, |name| name.rsplit('.').next() == Some("log"))?;
    // A reused WAL has a new name. A flush can return before its WAL is queued, so this allows extra rounds.
    for _ in 0..4 * RECYCLED_WALS {
        let all_reused = !old.iter().any(|path| path.exists());
        // A flush switches to the next WAL only after a write. Syncing it keeps the mark correct: the
        // committer treats the latest sequence number after its own fsync as durable.
        let mut synced = WriteOptions::default();
        synced.set_sync(true);
        inner
            .db
            .delete_cf_opt(inner.db.family(STATE), UNUSED_STATE_KEY, &synced)?;
        flush()?;
        if all_reused {
            return Ok(());
        }
    }
    Err(CompactError::WalsInUse)
}

/// Deletes RocksDB's info logs of earlier runs, in which older releases recorded keys.
pub(crate) fn erase_info_logs(inner: &Inner) -> Result<(), CompactError> {
    let old = files(inner, |name| name.starts_with("LOG.old."))?;
    Ok(old.iter().try_for_each(fs::remove_file)?)
}

fn files(inner: &Inner, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<PathBuf>, CompactError> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(inner.place.db())? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(&is_wanted) {
            paths.push(entry.path());
        }
    }
    Ok(paths)
}
