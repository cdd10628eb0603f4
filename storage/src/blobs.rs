//! Large values live in RocksDB's blob files, so that compactions move only their keys.
//!
//! RocksDB's own garbage collection rewrites the oldest blob files in every compaction, whether or not they hold
//! garbage. So it is off, and enabled only while [`Inner::collect_blobs`] runs.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use rocksdb::{DB, properties};

use crate::compact::CompactError;
use crate::rocks::Inner;
use crate::schema::RECORDS;

/// Records of at least this size go to blob files. Range reads fetch each one separately, which would make repair
/// and transfers of smaller records slow.
pub(crate) const BLOB_BYTES_MIN: usize = 16 << 10;
/// Collection fails if no compaction runs and no file is freed for this long.
const STALL_MAX: Duration = Duration::from_secs(12);

/// The size of the blob files.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BlobBytes {
    pub(crate) total: u64,
    /// The part whose keys compactions have dropped.
    pub(crate) garbage: u64,
}

impl BlobBytes {
    /// Returns whether more than one in `parts` bytes is garbage.
    pub(crate) fn garbage_exceeds(self, parts: u64) -> bool {
        self.garbage > self.total / parts
    }
}

/// Returns the numbers of the live blob files, oldest first. The C API lists them only in this property.
fn file_numbers(db: &DB) -> Result<Vec<u64>, rocksdb::Error> {
    let Some(records) = db.cf_handle(RECORDS) else {
        return Ok(Vec::new());
    };
    let text = db.property_value_cf(records, properties::SSTABLES)?;
    let number = |line: &str| {
        let rest = line.strip_prefix("blob_file_number: ")?;
        rest.split(' ').next()?.parse().ok()
    };
    Ok(text
        .unwrap_or_default()
        .lines()
        .filter_map(number)
        .collect())
}

/// Returns the paths of the live blob files.
pub(crate) fn files(db: &DB) -> Result<Vec<PathBuf>, rocksdb::Error> {
    let path = |number| db.path().join(format!("{number:06}.blob"));
    Ok(file_numbers(db)?.into_iter().map(path).collect())
}

impl Inner {
    /// Makes flushes and compactions write blob files from now on.
    pub(crate) fn enable_blobs(&self) {
        self.set_blob_options(&[("enable_blob_files", "true")]);
    }

    pub(crate) fn blob_bytes(&self) -> BlobBytes {
        let bytes = |name: &str| {
            let value = self.db.property_int_value_cf(self.family(RECORDS), name);
            value.ok().flatten().unwrap_or(0)
        };
        BlobBytes {
            total: bytes("rocksdb.live-blob-file-size"),
            garbage: bytes("rocksdb.live-blob-file-garbage-size"),
        }
    }

    /// Moves the live values out of the oldest blob files until `is_done`, or until all files have been rewritten.
    /// `pause` sleeps briefly, and returns false when the store is closing.
    pub(crate) fn collect_blobs(
        &self,
        is_done: impl Fn(BlobBytes) -> bool,
        pause: impl Fn() -> bool,
    ) -> Result<(), CompactError> {
        let Some(&newest) = file_numbers(&self.db)?.last() else {
            return Ok(());
        };
        let (mut seen, mut progressed) = (None, Instant::now());
        let result = loop {
            let numbers = match file_numbers(&self.db) {
                Ok(numbers) => numbers,
                Err(error) => break Err(error.into()),
            };
            let oldest = numbers.first().copied().unwrap_or(u64::MAX);
            if oldest > newest || is_done(self.blob_bytes()) {
                break Ok(());
            }
            if seen.replace((oldest, numbers.len())) != Some((oldest, numbers.len())) {
                progressed = Instant::now();
                self.relocate_oldest(numbers.len());
            }
            let running = self
                .db
                .property_int_value(properties::NUM_RUNNING_COMPACTIONS);
            if matches!(running, Ok(Some(1..))) && !self.space.free_and_full().1 {
                progressed = Instant::now();
            }
            if progressed.elapsed() >= STALL_MAX {
                break Err(CompactError::Aborted);
            }
            if !pause() {
                break Err(CompactError::Closing);
            }
        };
        if seen.is_some() {
            self.set_blob_options(&[("enable_blob_garbage_collection", "false")]);
        }
        result
    }

    /// Makes RocksDB rewrite up to a quarter of `count` blob files at a time, as free space allows.
    fn relocate_oldest(&self, count: usize) {
        let fitting = self.space.free_and_full().0 / 2 / self.options.write_buffer.max(1) as u64;
        let files = fitting.min(count as u64 / 4).max(1);
        // RocksDB rounds the number of files down.
        let cutoff = ((files as f64 + 0.5) / count as f64).min(1.0);
        self.set_blob_options(&[
            ("enable_blob_garbage_collection", "true"),
            ("blob_garbage_collection_force_threshold", "0"),
            ("blob_garbage_collection_age_cutoff", &cutoff.to_string()),
        ]);
    }

    /// RocksDB applies the options even if it cannot record them in its OPTIONS file, which torc never reads.
    fn set_blob_options(&self, options: &[(&str, &str)]) {
        if let Err(error) = self.db.set_options_cf(self.family(RECORDS), options) {
            tracing::warn!(%error, "failed to record RocksDB's blob options");
        }
    }
}
