//! Large values live in RocksDB's blob files, so that compactions move only their keys.
//!
//! RocksDB's own garbage collection rewrites the oldest blob files in every compaction, whether or not they hold
//! garbage. So it is off, and enabled only while [`collect_blobs`] runs.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rocksdb::{DB, properties};

use crate::compact::CompactError;
use crate::rocks::Inner;
use crate::schema::RECORDS;
use crate::tune;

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

/// A live blob file.
struct BlobFile {
    number: u64,
    live_bytes: u64,
}

/// Returns the live blob files, oldest first. The C API lists them only in this property.
fn list(db: &DB) -> Result<Vec<BlobFile>, rocksdb::Error> {
    let Some(records) = db.cf_handle(RECORDS) else {
        return Ok(Vec::new());
    };
    let text = db.property_value_cf(records, properties::SSTABLES)?;
    let parse = |line: &str| {
        let field = |name| {
            line.split(' ')
                .skip_while(|word| *word != name)
                .nth(1)?
                .parse::<u64>()
                .ok()
        };
        Some(BlobFile {
            number: field("blob_file_number:")?,
            live_bytes: field("total_blob_bytes:")?.saturating_sub(field("garbage_blob_bytes:")?),
        })
    };
    let text = text.unwrap_or_default();
    Ok(text
        .lines()
        .filter(|line| line.starts_with("blob_file_number:"))
        .filter_map(parse)
        .collect())
}

/// Returns the paths of the live blob files.
pub(crate) fn files(db: &DB, directory: &Path) -> Result<Vec<PathBuf>, rocksdb::Error> {
    let path = |file: BlobFile| directory.join(format!("{:06}.blob", file.number));
    Ok(list(db)?.into_iter().map(path).collect())
}

/// Moves the live values out of the oldest blob files until `is_done`, or until all files have been rewritten.
/// `pause` sleeps briefly, and returns false when the store is closing.
pub(crate) fn collect_blobs(
    inner: &Inner,
    is_done: impl Fn(BlobBytes) -> bool,
    pause: impl Fn() -> bool,
) -> Result<(), CompactError> {
    let Some(newest) = list(&inner.db)?.last().map(|file| file.number) else {
        return Ok(());
    };
    let (mut seen, mut progressed) = (None, Instant::now());
    let result = loop {
        let files = match list(&inner.db) {
            Ok(files) => files,
            Err(error) => break Err(error.into()),
        };
        let oldest = files.first().map_or(u64::MAX, |file| file.number);
        if oldest > newest || is_done(inner.db.blob_bytes()) {
            break Ok(());
        }
        if seen.replace((oldest, files.len())) != Some((oldest, files.len())) {
            progressed = Instant::now();
            if let Err(error) = relocate_oldest(inner, &files) {
                break Err(error);
            }
        }
        let running = inner
            .db
            .property_int_value(properties::NUM_RUNNING_COMPACTIONS);
        if matches!(running, Ok(Some(1..))) && !inner.space.free_and_full().1 {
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
        inner
            .db
            .set_record_options(&[("enable_blob_garbage_collection", "false")]);
    }
    result
}

/// Makes RocksDB rewrite the oldest files: up to a quarter of them, and no more bytes than an ordinary compaction.
fn relocate_oldest(inner: &Inner, files: &[BlobFile]) -> Result<(), CompactError> {
    // Deletes need the last quarter of the reserve.
    let free = inner
        .space
        .free_and_full()
        .0
        .saturating_sub(inner.options.reserve / 4);
    let needed = files[0].live_bytes;
    if needed > free {
        return Err(CompactError::NoSpaceForBlobs { needed, free });
    }
    let mut left = Some((free / 2).min(tune::compaction_bytes_max(&inner.options)));
    let fitting = files.iter().take_while(|file| {
        left = left.and_then(|left| left.checked_sub(file.live_bytes));
        left.is_some()
    });
    let count = fitting.count().min(files.len() / 4).max(1);
    // RocksDB rounds the number of files down.
    let cutoff = ((count as f64 + 0.5) / files.len() as f64).min(1.0);
    inner.db.set_record_options(&[
        ("enable_blob_garbage_collection", "true"),
        ("blob_garbage_collection_force_threshold", "0"),
        ("blob_garbage_collection_age_cutoff", &cutoff.to_string()),
    ]);
    Ok(())
}
