//! Scans of a store's ordered index. RocksDB and the in-memory store share this code.
//!
//! An index entry holds only a key and its token; the record is the truth.
//!
//! Invariant: a scan passes over a key only if it has no record, no live value, or is a register whose
//! deletion is chosen. So a key is absent if no replica of a read quorum reports it.

use crate::conflict::last_expiry;
use crate::io::memory_store::QUERY_KEYS_MAX;
use crate::io::store::{Found, StoreError};
use crate::types::key_range::KeyRange;
use crate::types::record::{Kind, Record};
use crate::types::version::Digest;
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
const _: () = assert!(QUERY_KEYS_MAX <= crate::wire::scan::packed::ENTRIES_MAX);

/// Read access to the index and records of one bucket.
#[allow(clippy::missing_errors_doc, reason = "each fails when the store does")]
pub trait IndexReader {
    /// Moves to the first entry of `range` in scan order and returns it. It may lie beyond the range.
    fn seek(&mut self, range: &KeyRange) -> Result<Option<RecordKey>, StoreError>;

    /// Moves to the next entry in scan order and returns it.
    fn next(&mut self, reverse: bool) -> Result<Option<RecordKey>, StoreError>;

    /// Reads a record.
    fn record(&self, key: &RecordKey) -> Result<Option<Record>, StoreError>;

    /// Notes that scans from this time on, in microseconds since 1970, need not see the current entry until
    /// its key is written again.
    fn mark_dead(&mut self, _since_micros: u64) {}

    /// Returns whether the page should end with the current entry, because a slow disk has used up its time.
    fn is_overdue(&mut self) -> bool {
        false
    }
}

/// Returns whether scans must see the record, as far as its replica can tell.
///
/// A deleted register must be seen: if its deletion was never chosen, the key still has its value. One that
/// was never written need not be, because no value is chosen below its ballot.
#[must_use]
pub fn needs_entry(record: &Record) -> bool {
    !record.is_deletion() || (record.kind() == Kind::Register && record.client_digest().is_some())
}

/// Returns whether a record is deleted, and it or its tombstone has this digest.
#[must_use]
pub fn holds_deletion(record: &Record, deletion: Digest) -> bool {
    record.is_deletion()
        && (record.digest() == deletion || record.client_digest() == Some(deletion))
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
    let (mut examined, mut live, mut page_bytes, mut read_bytes) = (0, 0, 0, 0);
    let mut current = reader.seek(&range)?;
    while let Some(key) = current.filter(|key| range.contains(&key.key)) {
        let mut folder = None;
        let record = reader.record(&key)?;
        examined += 1;
        read_bytes += record.as_ref().map_or(0, Record::len);
        if let Some(record) = record.filter(needs_entry) {
            let record = record.comparable_at(request.now_micros);
            if let Some(mut entry) = entry(reader, &key, &record, request.now_micros)? {
                if entry.live.is_some() {
                    live += 1;
                    folder = range.folder(&key.key);
                    if request.values && folder.is_none() && record.len() <= INLINE_BYTES_MAX {
                        entry.record = record.client_view();
                    }
                }
                page_bytes += key.key.len() + entry.record.as_ref().map_or(0, Record::len);
                page.entries.push(entry);
            } else {
                reader.mark_dead(last_expiry(record.as_bytes()).unwrap_or(request.now_micros));
            }
        } else {
            reader.mark_dead(0);
            orphans.push(key.clone());
        }
        if let Some(folder) = &folder {
            range.pass_folder(folder);
        }
        if live >= request.limit
            || examined >= entries_max.min(QUERY_KEYS_MAX)
            || page_bytes >= PAGE_BYTES_MAX
            || read_bytes >= READ_BYTES_MAX
            || reader.is_overdue()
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

/// Returns what the coordinator must know of a record; `None` if it has expired and is no register.
fn entry(
    reader: &impl IndexReader,
    key: &RecordKey,
    record: &Record,
    now_micros: u64,
) -> Result<Option<ScanEntry>, StoreError> {
    let live = record.summary(now_micros);
    let is_vote = match (record.kind(), live) {
        // Only the transaction's primary knows whether the staged record is the value.
        (Kind::Register, _) if record.has_staged() => false,
        // A register's value stays until a Paxos round has deleted it.
        (Kind::Register, None) if !record.is_deletion() => false,
        // The promise is read after the register, and the acceptor reads the register after it has stored a
        // promise. So either this sees a higher promise, or its proposer is told of this register.
        (Kind::Register, _) => {
            let promise = reader.record(&promise_key(key))?;
            promise.is_none_or(|promise| promise.version() <= record.version())
        }
        (_, Some(_)) => true,
        (_, None) => return Ok(None),
    };
    Ok(Some(ScanEntry {
        key: Blob(key.key.clone()),
        digest: record.digest(),
        is_vote,
        live,
        record: None,
    }))
}
