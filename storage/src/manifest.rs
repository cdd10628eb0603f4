//! Checks RocksDB's MANIFEST before RocksDB reads it, and repairs it after a power cut.
//!
//! A MANIFEST is a log that is never recycled. If a flipped bit turns a record's type into a recycled-log type,
//! RocksDB 11.8 rereads that record forever and never opens. Source: `Reader::ReadPhysicalRecord` in
//! db/log_reader.cc (`first_record_read_ && !recycled_` returns `kBadRecord` without advancing), and
//! db/log_format.h. Other damage is found by RocksDB's checksums, and lost edits by `audit.rs`.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rocksdb::{DB, ErrorKind};

use crate::error::StorageError;

/// Block size in bytes. Records do not cross block boundaries.
const BLOCK: usize = 32 << 10;
/// Checksum, length and type of a record, in bytes.
pub(crate) const HEADER: usize = 7;
/// Types of records in recycled logs.
const RECYCLED: [u8; 6] = [5, 6, 7, 8, 11, 131];
/// Maximum number of records that count as the torn tail. One sync covers a few: one for each column family.
const TORN_RECORDS_MAX: usize = 32;

/// # Errors
/// When the MANIFEST cannot be read, or holds a record that RocksDB would loop on. A missing MANIFEST is left
/// for RocksDB to report.
pub(crate) fn check(db: &Path) -> Result<(), StorageError> {
    let Some(path) = current(db) else {
        return Ok(());
    };
    let sound = File::open(&path).and_then(is_sound);
    if sound.map_err(StorageError::io("read", &path))? {
        Ok(())
    } else {
        Err(StorageError::Damaged { path })
    }
}

/// Cuts off edits that a power cut tore, and runs `audit`. If the audit fails, the MANIFEST is restored.
///
/// RocksDB ignores a short last record, but refuses one that has its full length and lacks some of its pages.
pub(crate) fn drop_torn_tail<T>(
    db: &Path,
    rocks: &rocksdb::Options,
    audit: impl Fn() -> Result<T, StorageError>,
) -> Result<T, StorageError> {
    let Some(path) = current(db).filter(|_| is_corrupt(db, rocks)) else {
        return audit();
    };
    let failed = || StorageError::io("repair", &path);
    let bytes = fs::read(&path).map_err(failed())?;
    let file = File::options().write(true).open(&path).map_err(failed())?;
    let headers = headers(&bytes[..]).map_err(failed())?;
    let mut end = bytes.len();
    for header in headers.iter().rev().take(TORN_RECORDS_MAX) {
        end = header.offset;
        file.set_len(end as u64).map_err(failed())?;
        if is_corrupt(db, rocks) {
            continue;
        }
        let Ok(result) = audit() else { break };
        let (path, bytes) = (path.display(), bytes.len() - end);
        tracing::warn!(%path, bytes, "dropped MANIFEST edits that a power failure left incomplete");
        return Ok(result);
    }
    file.write_all_at(&bytes[end..], end as u64)
        .and_then(|()| file.sync_all())
        .map_err(failed())?;
    audit()
}

/// Returns the MANIFEST that `CURRENT` names, if both exist.
fn current(db: &Path) -> Option<PathBuf> {
    let name = fs::read_to_string(db.join("CURRENT")).ok()?;
    Some(db.join(name.trim_end())).filter(|path| path.is_file())
}

fn is_corrupt(db: &Path, rocks: &rocksdb::Options) -> bool {
    match check(db) {
        Ok(()) => DB::list_cf(rocks, db).is_err_and(|error| error.kind() == ErrorKind::Corruption),
        Err(error) => matches!(error, StorageError::Damaged { .. }),
    }
}

fn is_sound(manifest: impl Read) -> io::Result<bool> {
    let headers = headers(manifest)?;
    Ok(!headers.iter().any(|it| RECYCLED.contains(&it.kind)))
}

struct Header {
    offset: usize,
    kind: u8,
}

/// Returns the header of each record that RocksDB would try to read.
fn headers(mut manifest: impl Read) -> io::Result<Vec<Header>> {
    let (mut headers, mut block, mut block_end) = (Vec::new(), Vec::with_capacity(BLOCK), 0);
    loop {
        block.clear();
        block_end += manifest
            .by_ref()
            .take(BLOCK as u64)
            .read_to_end(&mut block)?;
        if block.is_empty() {
            return Ok(headers);
        }
        let mut rest = &block[..];
        while let Some((header, after)) = rest.split_at_checked(HEADER) {
            let (offset, kind) = (block_end - rest.len(), header[6]);
            headers.push(Header { offset, kind });
            let length = usize::from(u16::from_le_bytes([header[4], header[5]]));
            // Zeros are preallocated space; a record that overruns its block is torn.
            let Some(next) = after.get(length..).filter(|_| kind != 0) else {
                break;
            };
            rest = next;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(kind: u8, length: usize) -> Vec<u8> {
        let [low, high] = (length as u16).to_le_bytes();
        let mut bytes = vec![1, 2, 3, 4, low, high, kind];
        bytes.resize(HEADER + length, 0xff);
        bytes
    }

    #[test]
    fn ordinary_records_pass_the_check() {
        for manifest in [
            Vec::new(),
            record(1, 20),
            [record(1, 20), record(1, 0), record(1, 300)].concat(),
            [record(2, BLOCK - HEADER), record(4, 9)].concat(),
            // The last five bytes of a block are too few for a record.
            [record(1, BLOCK - HEADER - 5), vec![5; 5], record(1, 1)].concat(),
            [record(1, 20), vec![0; 100]].concat(),
            [record(1, 20), record(1, 50)[..30].to_vec()].concat(),
        ] {
            assert!(is_sound(&manifest[..]).unwrap(), "{manifest:?}");
        }
    }

    proptest::proptest! {
        #[test]
        fn header_offsets_rise_within_the_file(
            records in proptest::collection::vec((0..5u8, 0..BLOCK), 0..6),
            garbage in proptest::collection::vec(proptest::num::u8::ANY, 0..64),
        ) {
            let records = records.into_iter().flat_map(|(kind, length)| record(kind, length));
            let manifest: Vec<u8> = records.chain(garbage).collect();
            let mut free = 0;
            for Header { offset, kind } in headers(&manifest[..]).unwrap() {
                assert!(offset >= free);
                assert_eq!(manifest[offset + HEADER - 1], kind);
                free = offset + HEADER;
            }
        }
    }

    #[test]
    fn recycled_record_types_fail_the_check() {
        for kind in RECYCLED {
            let manifest = [record(1, 20), record(kind, 20), record(1, 20)].concat();
            assert!(!is_sound(&manifest[..]).unwrap(), "{kind}");
        }
        let second = [record(1, BLOCK - HEADER), record(5, 1)].concat();
        assert!(!is_sound(&second[..]).unwrap());
    }
}
