//! Reads. Data that fails its checksum is an error, and is never treated as absent.

use bytes::Bytes;
use rocksdb::{DBRawIterator, ErrorKind, ReadOptions};
use torc_protocol::changes::Lane;
use torc_protocol::io::memory_store::{QUERY_BYTES_MAX, QUERY_KEYS_MAX};
use torc_protocol::message::RecordKey;
use torc_protocol::record::{self, Record, RecordError};
use torc_protocol::store::{
    DigestEntry, Found, Hint, HintKey, Leftover, Query, StateKey, StoreError,
};
use torc_protocol::version::Digest;
use torc_ring::{BucketId, NodeId, PartitionId, Token};

use crate::database::Database;
use crate::error::StorageError;
use crate::rocks::{ChangeTotal, Inner};
use crate::schema::{self, Arena, CHANGES, HINTS, RECORDS, States};
use crate::{index, key_list};

/// Sizes of the shared buffers that keys, and records with their keys, are copied into.
pub(crate) const KEYS_CHUNK: usize = 4 << 10;
/// The most partitions in which a search for leftovers steps over damage.
const FAILED_SEEKS_MAX: usize = 1 << 16;
const RECORDS_CHUNK: usize = 64 << 10;

/// The parameters of [`Query::List`] and [`Query::Page`].
struct Listing<'a> {
    bucket: BucketId,
    first: Token,
    last: Token,
    after: Option<&'a (Token, Bytes)>,
    prefix: &'a [u8],
    limit: usize,
    bytes: usize,
}

/// The parameters of [`Query::Digests`].
#[derive(Clone, Copy)]
struct Scan<'a> {
    bucket: BucketId,
    first: Token,
    last: Token,
    after: Option<&'a (Token, Bytes)>,
    limit: usize,
}

/// The results of a digest scan so far.
#[derive(Default)]
struct Digests {
    entries: Vec<DigestEntry>,
    bytes: u64,
}

impl Digests {
    fn wants_more(&self, limit: usize) -> bool {
        self.entries.len() < limit.clamp(1, QUERY_KEYS_MAX) && self.bytes < QUERY_BYTES_MAX as u64
    }

    /// Adds a record's digest and expiry times.
    fn visit(&mut self, key: RecordKey, value: &[u8], digest: Digest) {
        self.bytes += (key.key.len() + value.len()) as u64;
        self.entries.push(DigestEntry {
            token: key.token,
            key: key.key,
            len: value.len(),
            digest,
            dead_at: record::dead_at(value),
            last_expiry: record::last_expiry(value),
            expiry_times: record::ExpiryTimes::of(value),
        });
    }

    fn finish(self, at_end: bool) -> Found {
        let last = self.entries.last();
        let reached = last
            .filter(|_| !at_end)
            .map(|entry| (entry.token, entry.key.clone()));
        Found::Digests {
            entries: self.entries,
            reached,
            bytes: self.bytes,
        }
    }
}

/// Entries, and the position where the read stopped; `None` at the end of the range.
type Paged<T> = (Vec<(RecordKey, T)>, Option<(Token, Bytes)>);

/// The results of a listing so far: each key with the requested part of its record.
struct Page<T> {
    entries: Vec<(RecordKey, T)>,
    reached: Option<(Token, Bytes)>,
    looked_at: usize,
    bytes: usize,
}

impl<T> Default for Page<T> {
    fn default() -> Self {
        Self {
            entries: Vec::new(),
            reached: None,
            looked_at: 0,
            bytes: 0,
        }
    }
}

impl<T> Page<T> {
    /// Whether the limits allow reading another key.
    fn wants_more(&self, listing: &Listing<'_>) -> bool {
        self.entries.len() < listing.limit.max(1)
            && self.looked_at < QUERY_KEYS_MAX
            && (self.bytes < listing.bytes || self.looked_at == 0)
    }

    fn visit(
        &mut self,
        key: RecordKey,
        len: usize,
        listing: &Listing<'_>,
        record: impl FnOnce() -> Result<T, StoreError>,
    ) -> Result<(), StoreError> {
        self.looked_at += 1;
        self.bytes += len;
        self.reached = Some((key.token, key.key.clone()));
        if key.key.starts_with(listing.prefix) {
            self.entries.push((key, record()?));
        }
        Ok(())
    }

    fn finish(self, at_end: bool) -> Paged<T> {
        (self.entries, self.reached.filter(|_| !at_end))
    }
}

pub(crate) fn query(inner: &Inner, query: &Query) -> Result<Found, StoreError> {
    let db = &inner.db;
    match query {
        Query::Record(key) => inner.lookups.cached_record(db, key).map(Found::Record),
        Query::Scan(request) => index::scan(inner, request),
        // `Store` owns the pins.
        Query::Pinned(..) => Err(StoreError::Failed),
        Query::Log(request) => inner.logs.page(db, request).map(Found::Log),
        &Query::Journal {
            bucket,
            partition,
            first,
        } => db.journal_page(bucket, partition, first),
        Query::IndexKeys {
            bucket,
            start,
            limit,
        } => index::index_keys(inner, *bucket, start, *limit),
        Query::State(key) => db.state(*key).map(Found::State).map_err(|error| {
            tracing::error!(%error, "failed to read node state");
            StoreError::Failed
        }),
        Query::List {
            bucket,
            first,
            last,
            after,
            prefix,
            limit,
        } => {
            let listing = Listing {
                bucket: *bucket,
                first: *first,
                last: *last,
                after: after.as_ref(),
                prefix,
                limit: *limit,
                bytes: QUERY_BYTES_MAX,
            };
            let options = ReadOptions::default();
            let (entries, reached) = db.page(&listing, options, KEYS_CHUNK, |_, value| {
                record::check_outline(value)
            })?;
            Ok(Found::List { entries, reached })
        }
        Query::Page { .. } => db.record_page(query, uncached_options()),
        Query::Digests {
            bucket,
            first,
            last,
            after,
            limit,
        } => db.digests(&Scan {
            bucket: *bucket,
            first: *first,
            last: *last,
            after: after.as_ref(),
            limit: *limit,
        }),
        Query::Keys { keys, bytes } => key_list::records_of(db, keys, *bytes),
        Query::Hints {
            target,
            slot,
            after,
            limit,
        } => db.hints(*target, *slot, *after, *limit),
    }
}

impl Database {
    /// Runs a [`Query::Page`].
    pub(crate) fn record_page(
        &self,
        query: &Query,
        options: ReadOptions,
    ) -> Result<Found, StoreError> {
        let Query::Page {
            bucket,
            first,
            last,
            after,
            bytes,
        } = query
        else {
            return Err(StoreError::Failed);
        };
        let listing = Listing {
            bucket: *bucket,
            first: *first,
            last: *last,
            after: after.as_ref(),
            prefix: &[],
            limit: QUERY_KEYS_MAX,
            bytes: (*bytes).min(QUERY_BYTES_MAX),
        };
        let (entries, reached) = self.page(&listing, options, RECORDS_CHUNK, |arena, value| {
            Record::parse(arena.copy(value))
        })?;
        Ok(Found::Records { entries, reached })
    }

    /// Reads a record past the record cache; `Err` if it cannot be read.
    pub(crate) fn stored(&self, key: &RecordKey) -> Result<Option<Record>, ReadFailure> {
        self.record(key, &self.anywhere)
    }

    pub(crate) fn record(
        &self,
        key: &RecordKey,
        options: &ReadOptions,
    ) -> Result<Option<Record>, ReadFailure> {
        let at = schema::inline_record_key(key.bucket, key.token, &key.key);
        let found = self
            .get_pinned_cf_opt(self.family(RECORDS), &at, options)
            .map_err(ReadFailure::Rocks)?;
        found
            .map(|bytes| parse(&at, &bytes).map_err(ReadFailure::Store))
            .transpose()
    }

    /// An iterator over the records of a range; `None` when the range is empty.
    fn range(
        &self,
        bucket: BucketId,
        first: Token,
        last: Token,
        after: Option<&(Token, Bytes)>,
        mut options: ReadOptions,
    ) -> Option<DBRawIterator<'_>> {
        let mut start = schema::record_key(bucket, first, &[]);
        if let Some((token, key)) = after {
            let mut behind = schema::record_key(bucket, *token, key);
            // The smallest key after `after`.
            behind.push(0);
            start = start.max(behind);
        }
        match schema::record_key_after(bucket, last) {
            Some(end) if end <= start => return None,
            Some(end) => options.set_iterate_upper_bound(end),
            None => {}
        }
        let mut records = self.raw_iterator_cf_opt(self.family(RECORDS), options);
        records.seek(&start);
        Some(records)
    }

    /// Scans digests from RocksDB, bypassing the record cache and leaving the block cache to client reads.
    fn digests(&self, scan: &Scan<'_>) -> Result<Found, StoreError> {
        let mut options = uncached_options();
        options.set_verify_checksums(true);
        let mut found = Digests::default();
        let mut arena = Arena::with_chunk_size(KEYS_CHUNK);
        let records = self.range(scan.bucket, scan.first, scan.last, scan.after, options);
        let Some(mut records) = records else {
            return Ok(found.finish(true));
        };
        while found.wants_more(scan.limit) {
            let Some((key, value)) = records.item() else {
                records
                    .status()
                    .map_err(|error| ReadFailure::Rocks(error).classify(self))?;
                return Ok(found.finish(true));
            };
            let place = schema::parse_record_key(key, &mut arena)
                .ok_or_else(|| corrupt(key, "a record's key is malformed"))?;
            let digest = record::check_digest(value).map_err(|error| damaged(key, &error))?;
            found.visit(place, value, digest);
            records.next();
        }
        Ok(found.finish(false))
    }

    /// Reads one page of a listing. `take` converts each value to the requested type.
    fn page<T>(
        &self,
        listing: &Listing<'_>,
        options: ReadOptions,
        chunk: usize,
        take: impl Fn(&mut Arena, &[u8]) -> Result<T, RecordError>,
    ) -> Result<Paged<T>, StoreError> {
        let mut page = Page::default();
        let mut arena = Arena::with_chunk_size(chunk);
        let records = self.range(
            listing.bucket,
            listing.first,
            listing.last,
            listing.after,
            options,
        );
        let Some(mut records) = records else {
            return Ok(page.finish(true));
        };
        while page.wants_more(listing) {
            let Some((key, value)) = records.item() else {
                records
                    .status()
                    .map_err(|error| ReadFailure::Rocks(error).classify(self))?;
                return Ok(page.finish(true));
            };
            let place = schema::parse_record_key(key, &mut arena)
                .ok_or_else(|| corrupt(key, "a record's key is malformed"))?;
            page.visit(place, value.len(), listing, || {
                take(&mut arena, value).map_err(|error| damaged(key, &error))
            })?;
            records.next();
        }
        Ok(page.finish(false))
    }

    pub(crate) fn leftovers(
        &self,
        bits: u8,
        limit: usize,
        keeps: impl Fn(BucketId, PartitionId) -> bool,
    ) -> Result<Vec<Leftover>, StoreError> {
        let mut records = self.raw_iterator_cf_opt(self.family(RECORDS), ReadOptions::default());
        let mut arena = Arena::with_chunk_size(KEYS_CHUNK);
        let mut failed_seeks = 0;
        let found = leftovers(bits, limit, keeps, |bucket, token| {
            records.seek(schema::record_key(bucket, token, &[]));
            let Some(key) = records.key() else {
                return match records
                    .status()
                    .map_err(|error| ReadFailure::Rocks(error).classify(self))
                {
                    Ok(()) => Ok(None),
                    // A damaged block may have a record here. Dropping an empty range does no harm. No bucket has id 0.
                    Err(StoreError::Corrupt) if failed_seeks < FAILED_SEEKS_MAX => {
                        failed_seeks += 1;
                        Ok(Some((bucket, token).max((BucketId(1), Token(0)))))
                    }
                    Err(error) => Err(error),
                };
            };
            let at = schema::parse_record_key(key, &mut arena)
                .ok_or_else(|| corrupt(key, "a record's key is malformed"))?;
            Ok(Some((at.bucket, at.token)))
        })?;
        // The caller would ask for the rest, and get the same ranges again.
        if failed_seeks > 0 && found.len() >= limit {
            return Err(StoreError::Corrupt);
        }
        Ok(found)
    }

    fn hints(
        &self,
        target: NodeId,
        slot: u8,
        after: u64,
        limit: usize,
    ) -> Result<Found, StoreError> {
        let Some(first) = after.checked_add(1) else {
            return Ok(Found::Hints(Vec::new()));
        };
        let mut found: Vec<(HintKey, Option<Hint>)> = Vec::new();
        let mut options = ReadOptions::default();
        let mut end = schema::hint_key(HintKey {
            target,
            slot,
            seq: u64::MAX,
        })
        .to_vec();
        end.push(0);
        options.set_iterate_upper_bound(end);
        let mut hints = self.raw_iterator_cf_opt(self.family(HINTS), options);
        hints.seek(schema::hint_key(HintKey {
            target,
            slot,
            seq: first,
        }));
        let mut bytes = 0;
        while found.len() < limit.max(1) && bytes < QUERY_BYTES_MAX {
            let Some((key, value)) = hints.item() else {
                hints
                    .status()
                    .map_err(|error| ReadFailure::Rocks(error).classify(self))?;
                break;
            };
            // A corrupt hint is returned as `None`, so the caller deletes it. Malformed keys were logged at startup.
            if let Some(at) = schema::parse_hint_key(key) {
                let hint = schema::parse_hint_value(at, value).ok();
                if hint.is_none() {
                    corrupt(key, "a hint is corrupt");
                }
                found.push((at, hint));
            }
            bytes += value.len();
            hints.next();
        }
        Ok(Found::Hints(found))
    }

    pub(crate) fn state(&self, key: StateKey) -> Result<Option<Bytes>, StorageError> {
        self.state_with(key, &self.anywhere)
    }

    pub(crate) fn state_with(
        &self,
        key: StateKey,
        options: &ReadOptions,
    ) -> Result<Option<Bytes>, StorageError> {
        let (family, at) = schema::state_key(key);
        let found = self
            .get_pinned_cf_opt(self.family(family), &at, options)
            .map_err(StorageError::rocks("read node state", &self.path))?;
        found
            .map(|bytes| {
                schema::parse_state_value(&at, &bytes).ok_or(StorageError::CorruptState { key })
            })
            .transpose()
    }

    pub(crate) fn states(&self, which: States) -> Result<Vec<(StateKey, Bytes)>, StorageError> {
        let (family, tag) = which.family_and_tag();
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound([tag + 1]);
        let mut states = self.raw_iterator_cf_opt(self.family(family), options);
        states.seek([tag]);
        let mut found = Vec::new();
        while let Some((at, value)) = states.item() {
            let key = schema::parse_state_key(family, at).ok_or(StorageError::UnknownState)?;
            let value =
                schema::parse_state_value(at, value).ok_or(StorageError::CorruptState { key })?;
            found.push((key, value));
            states.next();
        }
        states
            .status()
            .map_err(StorageError::rocks("read node state", &self.path))?;
        Ok(found)
    }

    pub(crate) fn changes(
        &self,
        lane: Lane,
        after: Option<u64>,
        limit: usize,
    ) -> Result<Vec<(u64, Bytes)>, StorageError> {
        let mut found = Vec::new();
        let Some(first) = after.map_or(Some(0), |after| after.checked_add(1)) else {
            return Ok(found);
        };
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound([schema::lane_tag(lane) + 1]);
        let mut notes = self.raw_iterator_cf_opt(self.family(CHANGES), options);
        let (_, start) = schema::state_key(StateKey::Change(lane, first));
        notes.seek(start);
        while found.len() < limit
            && let Some((at, value)) = notes.item()
        {
            let key = schema::parse_state_key(CHANGES, at).ok_or(StorageError::UnknownState)?;
            let value =
                schema::parse_state_value(at, value).ok_or(StorageError::CorruptState { key })?;
            if let StateKey::Change(_, number) = key {
                found.push((number, value));
            }
            notes.next();
        }
        notes
            .status()
            .map_err(StorageError::rocks("read change feed entries", &self.path))?;
        Ok(found)
    }

    pub(crate) fn count_changes(&self, lane: Lane) -> Result<ChangeTotal, StorageError> {
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound([schema::lane_tag(lane) + 1]);
        options.fill_cache(false);
        let mut notes = self.raw_iterator_cf_opt(self.family(CHANGES), options);
        let mut total = ChangeTotal::default();
        notes.seek([schema::lane_tag(lane)]);
        while let Some(at) = notes.key() {
            let key = schema::parse_state_key(CHANGES, at).ok_or(StorageError::UnknownState)?;
            if let StateKey::Change(_, number) = key {
                total.count += 1;
                total.last = number;
            }
            notes.next();
        }
        notes
            .status()
            .map_err(StorageError::rocks("count change feed entries", &self.path))?;
        Ok(total)
    }

    pub(crate) fn is_empty(&self) -> Result<bool, StorageError> {
        for family in [RECORDS, HINTS] {
            let mut entries = self.raw_iterator_cf(self.family(family));
            entries.seek_to_first();
            if entries.valid() {
                return Ok(false);
            }
            entries
                .status()
                .map_err(StorageError::rocks("scan for records", &self.path))?;
        }
        Ok(true)
    }
}

/// Read options that do not fill the block cache, so that one-off reads do not evict clients' data.
pub(crate) fn uncached_options() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options
}

pub(crate) enum ReadFailure {
    Rocks(rocksdb::Error),
    Store(StoreError),
}

impl ReadFailure {
    /// Returns whether a read from memory would have needed the disk.
    pub(crate) fn is_incomplete(&self) -> bool {
        matches!(self, Self::Rocks(error) if error.kind() == ErrorKind::Incomplete)
    }

    pub(crate) fn classify(self, db: &Database) -> StoreError {
        match self {
            Self::Store(error) => error,
            Self::Rocks(error) => {
                if !db.health.is_unreadable() && db.health.note_error(&error) {
                    tracing::error!(path = %db.path.display(), %error, "cannot read the database");
                }
                if db.health.suggests_damage(&error) {
                    StoreError::Corrupt
                } else {
                    StoreError::Failed
                }
            }
        }
    }
}

/// Seeks from one non-empty partition to the next. `first_from` finds the first record at or after a position.
pub(crate) fn leftovers(
    bits: u8,
    limit: usize,
    keeps: impl Fn(BucketId, PartitionId) -> bool,
    mut first_from: impl FnMut(BucketId, Token) -> Result<Option<(BucketId, Token)>, StoreError>,
) -> Result<Vec<Leftover>, StoreError> {
    let mut found: Vec<Leftover> = Vec::new();
    let mut at = (BucketId(0), Token(0));
    while let Some((bucket, token)) = first_from(at.0, at.1)? {
        let partition = token.partition(bits);
        let (first, last) = (partition.first_token(bits), partition.last_token(bits));
        if !keeps(bucket, partition) {
            let is_full = found.len() >= limit;
            match found.last_mut() {
                Some(range)
                    if range.bucket == bucket && range.last.0.checked_add(1) == Some(first.0) =>
                {
                    range.last = last;
                }
                _ if is_full => break,
                _ => found.push(Leftover {
                    bucket,
                    first,
                    last,
                }),
            }
        }
        at = match (last.0.checked_add(1), bucket.0.checked_add(1)) {
            (Some(next), _) => (bucket, Token(next)),
            (None, Some(next)) => (BucketId(next), Token(0)),
            (None, None) => break,
        };
    }
    Ok(found)
}

pub(crate) fn parse(key: &[u8], value: &[u8]) -> Result<Record, StoreError> {
    Record::parse(Bytes::copy_from_slice(value)).map_err(|error| damaged(key, &error))
}

fn damaged(key: &[u8], error: &RecordError) -> StoreError {
    tracing::error!(key = %key.escape_ascii(), %error, "stored record is corrupt and will not be served");
    StoreError::Corrupt
}

pub(crate) fn corrupt(key: &[u8], what: &'static str) -> StoreError {
    tracing::error!(key = %key.escape_ascii(), "{what}");
    StoreError::Corrupt
}
