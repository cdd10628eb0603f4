//! Manual compaction that also works on a nearly full disk.

use rocksdb::{BottommostLevelCompaction, CompactOptions, WriteBatch, WriteOptions, properties};
use torc_protocol::store::{Batch, Write};

use crate::garbage::Scope;
use crate::properties::Properties;
use crate::rocks::Inner;
use crate::schema::{self, FAMILIES, RECORDS, STATE};
use crate::tune;

/// Why a compaction did not finish.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CompactError {
    #[error("flushing the memtables needs {needed} free bytes, and the disk has {free}")]
    NoSpace { needed: u64, free: u64 },
    #[error("rewriting a blob file needs {needed} free bytes, and the disk can spare {free}")]
    NoSpaceForBlobs { needed: u64, free: u64 },
    #[error("RocksDB aborted the compaction, usually for lack of disk space; see db/LOG")]
    Aborted,
    #[error("the node is shutting down")]
    Closing,
    #[error("RocksDB has not released its old WALs, which may still hold erased values")]
    WalsInUse,
    #[error("cannot clean up the database's directory: {0}")]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Rocks(#[from] rocksdb::Error),
}

/// Flushes, and compacts `scope` down to the last level. `rewrite` includes files that are there already.
pub(crate) fn compact(inner: &Inner, scope: Scope, rewrite: bool) -> Result<(), CompactError> {
    let Properties {
        memtable_bytes: needed,
        free_bytes: free,
        ..
    } = Properties::of(inner);
    // A flush that runs out of space stops all writes, votes and deletes included.
    if free < needed {
        return Err(CompactError::NoSpace { needed, free });
    }
    let usual = tune::compaction_bytes_max(&inner.options);
    let tight = free / 2 < usual || inner.space.free_and_full().1;
    if !tight {
        return flush_and_compact(inner, scope, rewrite);
    }
    limit_compactions(inner, usual.min(free / 2));
    // A manual flush waits while level 0 is crowded, which on a full disk only this flush can end.
    let result = inner
        .slowdown
        .lifted(&inner.db, || flush_and_compact(inner, scope, rewrite));
    limit_compactions(inner, usual);
    result
}

fn limit_compactions(inner: &Inner, bytes: u64) {
    // The compactions of records always follow the free space: see `tune::Sizes`.
    for family in FAMILIES.into_iter().filter(|it| *it != RECORDS) {
        inner
            .db
            .set_numbers(family, &[("max_compaction_bytes", bytes)]);
    }
}

fn flush_and_compact(inner: &Inner, scope: Scope, rewrite: bool) -> Result<(), CompactError> {
    inner.db.flush_all()?;
    inner.last_level.update(inner);
    // The binding discards a compaction's status.
    let errors = || inner.db.property_int_value(properties::BACKGROUND_ERRORS);
    let before = errors()?;
    compact_range(inner, scope, rewrite);
    if errors()? == before {
        return Ok(());
    }
    // After running out of space, RocksDB rejects large compactions, however small their output, until the input
    // of the last one that it admitted would fit (`free_space_trigger_` in sst_file_manager_impl.cc). A tiny one
    // lowers that threshold, and RocksDB resumes at its next check, within 5 s.
    compact_range(inner, Scope::Family(STATE), true);
    Err(CompactError::Aborted)
}

fn compact_range(inner: &Inner, scope: Scope, rewrite: bool) {
    let mut options = CompactOptions::default();
    options.set_exclusive_manual_compaction(false);
    if rewrite {
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
    }
    let ([first, last], family) = (scope.bounds(), inner.db.family(scope.family()));
    inner
        .db
        .compact_range_cf_opt(family, Some(first), Some(last), &options);
}

/// If `batch` only drops ranges, deletes the SST files inside them, which needs no free space.
///
/// The committer calls this just before it writes the batch, so no newer record can be in those files. The range
/// tombstones are synced first, because deleting a file can expose older versions below it. The batch then writes
/// them again, in case a compaction had moved them into a deleted file.
pub(crate) fn delete_dropped_files(inner: &Inner, batch: &Batch, synced: &WriteOptions) {
    let bounds = |write: &Write| match write {
        Write::Drop(range) => Some(schema::record_bounds(range.bucket, range.first, range.last)),
        _ => None,
    };
    let ranges: Option<Vec<_>> = batch.writes.iter().map(bounds).collect();
    let Some(ranges) = ranges.filter(|ranges| !ranges.is_empty()) else {
        return;
    };
    // Deleting an SST file hides from RocksDB which blobs became garbage. A compaction counts them.
    let sizes = ranges
        .iter()
        .map(|[first, last]| inner.db.sst_bytes(RECORDS, first, last));
    if sizes.sum::<u64>() < inner.db.blob_bytes().total {
        return;
    }
    let (records, mut tombstones) = (inner.db.family(RECORDS), WriteBatch::default());
    for [first, last] in &ranges {
        tombstones.delete_range_cf(records, first, last);
    }
    if inner.write(tombstones, synced, true).is_err() {
        return;
    }
    // Deleting files ignores snapshots. One that is taken from now on sees the tombstones.
    if inner.db.oldest_pin().is_some() {
        return;
    }
    inner.reclaimer.note_uncounted_blobs();
    for [first, last] in &ranges {
        if let Err(error) = inner.db.delete_file_in_range_cf(records, first, last) {
            tracing::warn!(%error, "failed to delete the SST files of a dropped range");
            return;
        }
    }
}
