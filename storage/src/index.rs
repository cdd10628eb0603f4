//! Reads of the ordered index.

use bytes::Bytes;
use rocksdb::{DBRawIterator, ErrorKind};
use torc_protocol::io::index::IndexReader as _;
use torc_protocol::io::memory_store::QUERY_KEYS_MAX;
use torc_protocol::message::RecordKey;
use torc_protocol::store::{Found, StoreError};
use torc_protocol::wire::scan::ScanRequest;
use torc_ring::BucketId;

pub(crate) use self::gaps::Gaps;
pub(crate) use self::read_ahead::Helpers;
use self::reader::Reader;
pub(crate) use self::reader::seek;
pub(crate) use self::timer::PageTimer;
use crate::read::{KEYS_CHUNK, ReadFailure, corrupt, uncached_options};
use crate::rocks::Inner;
use crate::schema::{self, Arena, INDEX};

mod gaps;
mod read_ahead;
mod reader;
mod timer;

/// A scan is short if it asks for at most this many keys, or its range has no more.
const SHORT_LIMIT: u32 = 64;

pub(crate) fn current_entry(
    inner: &Inner,
    entries: &DBRawIterator<'_>,
    arena: &mut Arena,
) -> Result<Option<RecordKey>, StoreError> {
    let Some((key, value)) = entries.item() else {
        return match entries.status() {
            Ok(()) => Ok(None),
            // A short scan has met too many deletion markers.
            Err(error) if error.kind() == ErrorKind::Incomplete => Err(StoreError::Failed),
            Err(error) => Err(ReadFailure::Rocks(error).classify(&inner.db)),
        };
    };
    match schema::parse_index_entry(key, value, arena) {
        Some(entry) => Ok(Some(entry)),
        None => Err(corrupt(key, "an index entry is malformed")),
    }
}

pub(crate) fn scan(inner: &Inner, request: &ScanRequest) -> Result<Found, StoreError> {
    Reader::new(inner, request).scan(request)
}

/// Scans on a thread that should not block, which saves two thread switches. Returns `None` if the scan is long,
/// or the disk is slow or fails; [`scan`] then repeats it.
pub(crate) fn short_scan(inner: &Inner, request: &ScanRequest) -> Option<Found> {
    inner.lookups.pace.read(|| {
        let is_short = request.limit <= SHORT_LIMIT || has_few_entries(inner, request);
        is_short.then(|| Reader::short(inner, request).scan(request).ok())?
    })?
}

/// Counts index entries only, which is cheap beside reading their records twice.
fn has_few_entries(inner: &Inner, request: &ScanRequest) -> bool {
    let mut reader = Reader::short(inner, request);
    let mut entry = reader.seek(&request.range);
    for _ in 0..SHORT_LIMIT {
        if let Ok(Some(_)) = entry {
            entry = reader.next(request.range.reverse);
        }
    }
    matches!(entry, Ok(None))
}

pub(crate) fn index_keys(
    inner: &Inner,
    bucket: BucketId,
    start: &Bytes,
    limit: usize,
) -> Result<Found, StoreError> {
    let family = inner.db.family(INDEX);
    let mut entries = inner.db.raw_iterator_cf_opt(family, uncached_options());
    entries.seek(schema::index_key(bucket, start));
    let mut arena = Arena::with_chunk_size(KEYS_CHUNK);
    let mut keys: Vec<RecordKey> = Vec::new();
    while keys.len() < limit.min(QUERY_KEYS_MAX)
        && let Some(key) = current_entry(inner, &entries, &mut arena)?
        && keys.first().is_none_or(|first| first.bucket == key.bucket)
    {
        keys.push(key);
        entries.next();
    }
    Ok(Found::IndexKeys(keys))
}

#[cfg(test)]
mod tests;
