//! Scans of a store's ordered index. RocksDB and the in-memory store share this code.
//!
//! An index entry holds only a key and its token; the record is the truth. Every record of an ordered
//! bucket has an entry, and an entry without a record (an orphan) is ignored.

use crate::io::memory_store::QUERY_KEYS_MAX;
use crate::io::store::{Found, StoreError};
use crate::types::key_range::KeyRange;
use crate::types::record::{Kind, Record};
use crate::wire::Blob;
use crate::wire::message::RecordKey;
use crate::wire::register::promise_key;
use crate::wire::scan::{ScanEntry, ScanPage, ScanRequest};

/// A page ends after this many bytes of keys and included values.
const PAGE_BYTES_MAX: usize = 1 << 20;
/// A page ends after reading this many bytes of records.
const READ_BYTES_MAX: usize = 16 << 20;
/// A larger value is never included; the coordinator reads it separately, under the memory budget.
const INLINE_BYTES_MAX: usize = 128 << 10;

/// Read access to the index and records of one bucket.
#[allow(clippy::missing_errors_doc, reason = "each fails when the store does")]
pub trait IndexReader {
    /// Moves to the first entry of `range` in scan order and returns it. It may lie beyond the range.
    fn seek(&mut self, range: &KeyRange) -> Result<Option<RecordKey>, StoreError>;

    /// Moves to the next entry in scan order and returns it.
    fn next(&mut self, reverse: bool) -> Result<Option<RecordKey>, StoreError>;

    /// Reads a record.
    fn record(&self, key: &RecordKey) -> Result<Option<Record>, StoreError>;
}

/// Reads one page, examining at most `entries_max` index entries.
///
/// # Errors
/// When the index or a record cannot be read.
pub fn scan(
    reader: &mut impl IndexReader,
    request: &ScanRequest,
    entries_max: usize,
) -> Result<Found, StoreError> {
    let mut range = request.range.clone();
    let (mut page, mut orphans) = (ScanPage::default(), Vec::new());
    let (mut live, mut page_bytes, mut read_bytes) = (0, 0, 0);
    let mut current = reader.seek(&range)?;
    while let Some(key) = current.filter(|key| range.contains(&key.key)) {
        let mut folder = None;
        if let Some(record) = reader.record(&key)? {
            let mut entry = entry(reader, &key, &record, request.now_micros)?;
            if entry.live.is_some() {
                live += 1;
                folder = range.folder(&key.key);
                if request.values && folder.is_none() && record.len() <= INLINE_BYTES_MAX {
                    entry.record = record.client_view();
                }
            }
            read_bytes += record.len();
            page_bytes += key.key.len() + entry.record.as_ref().map_or(0, Record::len);
            page.entries.push(entry);
        } else {
            orphans.push(key.clone());
        }
        if let Some(folder) = &folder {
            range.pass_folder(folder);
        }
        if live >= request.limit
            || page.entries.len() + orphans.len() >= entries_max.min(QUERY_KEYS_MAX)
            || page_bytes >= PAGE_BYTES_MAX
            || read_bytes >= READ_BYTES_MAX
        {
            range.pass_key(&key.key);
            page.next = range.position().map(Blob);
            break;
        }
        current = match folder {
            Some(_) => reader.seek(&range)?,
            None => reader.next(range.reverse)?,
        };
    }
    Ok(Found::Scan { page, orphans })
}

fn entry(
    reader: &impl IndexReader,
    key: &RecordKey,
    record: &Record,
    now_micros: u64,
) -> Result<ScanEntry, StoreError> {
    let (mut live, mut is_vote) = (record.summary(now_micros), true);
    if record.kind() == Kind::Register {
        // A register's value stays until a Paxos round has deleted it.
        let unexpired = std::mem::replace(&mut live, record.summary(0));
        let promise = reader.record(&promise_key(key))?;
        is_vote = live == unexpired && promise.is_none_or(|it| it.version() <= record.version());
    }
    Ok(ScanEntry {
        key: Blob(key.key.clone()),
        digest: record.digest(),
        is_vote,
        live,
        record: None,
    })
}
