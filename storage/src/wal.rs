//! Finds out from the WALs themselves which writes were synced. After a power cut, the mark may not know the latest.
//!
//! A WAL record is a write batch: its first sequence number u64, its number of writes u32, and the writes, each
//! starting with a tag. Source: db/write_batch.cc and `ValueType` in db/dbformat.h, RocksDB 11.8.

use std::fs::File;
use std::path::{Path, PathBuf};

use crate::error::StorageError;
use crate::log_file::{self, Format, PREFIX_BYTES, Record};
use crate::open;

/// Tags of a put and a merge, in the default column family and in another.
const STORING_TAGS: [u8; 4] = [1, 2, 5, 6];
/// Maximum number of writes that a damaged block can hide. A batch found further ahead is part of a user's value.
const HIDDEN_WRITES_MAX: u64 = 16 << 10;

/// The evidence in the WALs that no flush has covered. Numbers are sequence numbers.
#[derive(Debug, Default)]
pub(crate) struct Evidence {
    /// The last write before the first missing batch.
    pub(crate) contiguous: u64,
    /// Whether any batch follows the missing one.
    pub(crate) has_gap: bool,
    /// The last write before the oldest WAL. RocksDB gives up a WAL only after flushing it.
    pub(crate) before_oldest: u64,
    /// The last write before the newest WAL that does not continue its predecessor, or 0.
    pub(crate) before_gap: u64,
    /// The end of the last batch that stores a value and is followed by another. Under `Durability::Fsync`, such a
    /// batch and all earlier ones were synced before the next was written.
    pub(crate) followed: u64,
    /// The file and offset of the first record with a flipped bit.
    pub(crate) bit_flip: Option<(PathBuf, u64)>,
}

/// Reads the WALs numbered `oldest` and higher, which continue after the write `flushed`.
pub(crate) fn read(db: &Path, oldest: u64, flushed: u64) -> Result<Evidence, StorageError> {
    let numbered = |path: PathBuf| Some((path.file_stem()?.to_str()?.parse().ok()?, path));
    let wals = open::files(db, &["log"])?.into_iter().filter_map(numbered);
    let mut wals: Vec<(u64, PathBuf)> = wals.filter(|(number, _)| *number >= oldest).collect();
    wals.sort();
    let mut evidence = Evidence {
        contiguous: flushed,
        ..Evidence::default()
    };
    let (mut last, mut last_stored) = (flushed, 0);
    for (index, (number, path)) in wals.into_iter().enumerate() {
        let mut is_first = true;
        let visit = |record: Record<'_>| {
            let Some(batch) = Batch::parse(record.prefix) else {
                return;
            };
            if record.is_searched && batch.after.abs_diff(last) > HIDDEN_WRITES_MAX {
                return;
            }
            if std::mem::take(&mut is_first) && !record.follows_fault && batch.after > last {
                evidence.before_gap = batch.after;
                if index == 0 {
                    evidence.before_oldest = batch.after;
                }
            }
            if batch.after <= evidence.contiguous {
                evidence.contiguous = evidence.contiguous.max(batch.last);
            } else {
                evidence.has_gap = true;
            }
            // A batch whose write failed is followed by one with the same sequence numbers.
            if batch.after >= last_stored {
                evidence.followed = last_stored;
            }
            if batch.stores {
                last_stored = batch.last;
            }
            last = batch.last;
        };
        // RocksDB stores only the low 32 bits of the number.
        let format = Format::Wal(number as u32);
        let fault = File::open(&path).and_then(|file| log_file::scan(file, format, visit));
        let fault = fault.map_err(StorageError::io("read", &path))?;
        if let Some(fault) = fault.filter(|fault| fault.is_bit_flip) {
            evidence.bit_flip.get_or_insert((path, fault.offset));
        }
    }
    Ok(evidence)
}

struct Batch {
    /// The sequence number before its first write.
    after: u64,
    last: u64,
    /// Whether its first write is a put or a merge.
    stores: bool,
}

impl Batch {
    /// Returns `None` for an empty batch, which RocksDB writes while opening.
    fn parse(prefix: &[u8]) -> Option<Self> {
        let [sequence @ .., a, b, c, d, tag] = <[u8; PREFIX_BYTES]>::try_from(prefix).ok()?;
        let after = u64::from_le_bytes(sequence).checked_sub(1)?;
        Some(Self {
            after,
            last: after.checked_add(u32::from_le_bytes([a, b, c, d]).into())?,
            stores: STORING_TAGS.contains(&tag),
        })
    }
}
