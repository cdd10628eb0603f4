//! The change logs in RocksDB.
//!
//! Heads are kept in memory, so that an append and a poll of an idle log read nothing. A stored head is rewritten
//! only when a segment begins or is trimmed; its last entry tells the rest.

use std::collections::BTreeMap;
use std::path::Path;

use parking_lot::Mutex;
use rocksdb::{DB, DBRawIterator, ReadOptions, WriteBatch};
use torc_protocol::io::change_log::{LogAppend, LogHead, LogSize};
use torc_protocol::store::StoreError;
use torc_protocol::wire::Blob;
use torc_protocol::wire::change_log::{LogEntry, LogPage, LogRequest};
use torc_ring::BucketId;

use crate::database::Database;
use crate::error::StorageError;
use crate::read::{KEYS_CHUNK, ReadFailure, corrupt, uncached_options};
use crate::rocks::Inner;
use crate::schema::log::{self, StoredEntry};
use crate::schema::{Arena, CHANGES};

/// The heads of all logs, as of the last committed group.
pub(crate) struct LogHeads(Mutex<BTreeMap<BucketId, LogHead>>);

impl LogHeads {
    pub(crate) fn page(&self, db: &Database, request: &LogRequest) -> Result<LogPage, StoreError> {
        if let Some(page) = self.empty_page(request) {
            return Ok(page);
        }
        let bucket = request.bucket;
        let (_, end) = self.extent(bucket);
        let mut entries = db.raw_iterator_cf_opt(db.family(CHANGES), uncached_options());
        let check = |entries: &DBRawIterator<'_>| {
            let status = entries.status();
            status.map_err(|error| ReadFailure::Rocks(error).classify(db))
        };
        // The log may have been trimmed just now. Only the head in the iterator's snapshot matches its entries.
        let head_key = log::head_key(bucket);
        entries.seek(head_key);
        check(&entries)?;
        let trimmed = match entries.item().filter(|(key, _)| *key == head_key) {
            Some((key, value)) => log::parse_head(key, value)
                .ok_or_else(|| corrupt(key, "a change log's head is corrupt"))?
                .trimmed(),
            None => end,
        };
        let mut builder = LogPage::begin(request, trimmed, end);
        let mut arena = Arena::with_chunk_size(KEYS_CHUNK);
        let first = log::entry_key(bucket, builder.page.next.saturating_add(1));
        entries.seek(first);
        while builder.wants_more() {
            check(&entries)?;
            let entry = entry_at(&entries, bucket)
                .ok_or_else(|| corrupt(&first, "a change log entry is corrupt or missing"))?;
            let position = entry.appended.position;
            builder.visit(position, entry.key, || LogEntry {
                position,
                version_micros: entry.version_micros,
                record_len: entry.record_len,
                key: Blob(arena.copy(entry.key)),
            });
            entries.next();
        }
        Ok(builder.page)
    }

    pub(crate) fn load(db: &DB, path: &Path) -> Result<Self, StorageError> {
        let family = db
            .cf_handle(CHANGES)
            .expect("every family is opened with the database");
        let failed = || StorageError::rocks("read the change logs", path);
        let mut stored = db.raw_iterator_cf_opt(family, ReadOptions::default());
        let mut entries = db.raw_iterator_cf_opt(family, ReadOptions::default());
        let mut heads = BTreeMap::new();
        stored.seek(log::head_key(BucketId(0)));
        while let Some((key, value)) = stored.item() {
            let bucket = log::parse_head_key(key).ok_or(StorageError::UnknownState)?;
            let damaged = || StorageError::CorruptLog { bucket: bucket.0 };
            let mut head = log::parse_head(key, value).ok_or_else(damaged)?;
            if head.end() > head.trimmed() {
                entries.seek_for_prev(log::entry_key(bucket, u64::MAX));
                entries.status().map_err(failed())?;
                let last = entry_at(&entries, bucket).ok_or_else(damaged)?;
                head.resume(last.appended);
            }
            heads.insert(bucket, head);
            stored.next();
        }
        stored.status().map_err(failed())?;
        Ok(Self(Mutex::new(heads)))
    }

    pub(crate) fn sizes(&self) -> Vec<LogSize> {
        let heads = self.0.lock();
        heads.iter().map(|(id, head)| head.size(*id)).collect()
    }

    /// Returns a log's trimmed position and its end.
    fn extent(&self, bucket: BucketId) -> (u64, u64) {
        let heads = self.0.lock();
        let head = heads.get(&bucket);
        head.map_or((0, 0), |head| (head.trimmed(), head.end()))
    }

    /// Returns the response, if it needs no entry.
    pub(crate) fn empty_page(&self, request: &LogRequest) -> Option<LogPage> {
        let (trimmed, end) = self.extent(request.bucket);
        let builder = LogPage::begin(request, trimmed, end);
        (!builder.wants_more()).then_some(builder.page)
    }
}

fn entry_at<'a>(entries: &'a DBRawIterator<'_>, bucket: BucketId) -> Option<StoredEntry<'a>> {
    let (key, value) = entries.item()?;
    log::parse_entry(bucket, key, value)
}

/// The changes of one group to the logs' heads. They take effect only if the group is written.
#[derive(Default)]
pub(crate) struct StagedLogs(BTreeMap<BucketId, Staged>);

#[derive(Default)]
struct Staged {
    head: LogHead,
    /// The group has deleted the stored log.
    removed: bool,
}

impl StagedLogs {
    fn head(&mut self, inner: &Inner, bucket: BucketId) -> &mut LogHead {
        let staged = self.0.entry(bucket).or_insert_with(|| Staged {
            head: inner
                .logs
                .0
                .lock()
                .get(&bucket)
                .cloned()
                .unwrap_or_default(),
            removed: false,
        });
        &mut staged.head
    }

    pub(crate) fn append(&mut self, inner: &Inner, append: &LogAppend, out: &mut WriteBatch) {
        let appended = self.head(inner, append.bucket).append(append);
        let key = log::entry_key(append.bucket, appended.position);
        let value = log::entry_value(&key, append, appended);
        out.put_cf(inner.db.family(CHANGES), key, value);
    }

    pub(crate) fn trim(
        &mut self,
        inner: &Inner,
        bucket: BucketId,
        bytes_max: u64,
        out: &mut WriteBatch,
    ) {
        if bytes_max > 0 {
            return self.head(inner, bucket).trim(bytes_max);
        }
        let family = inner.db.family(CHANGES);
        let [first, last] = [0, u64::MAX].map(|position| log::entry_key(bucket, position));
        out.delete_range_cf(family, first, last);
        out.delete_cf(family, log::head_key(bucket));
        let (head, removed) = (LogHead::default(), true);
        self.0.insert(bucket, Staged { head, removed });
    }

    /// Deletes the trimmed entries, and stores the heads that need it.
    pub(crate) fn finish(&self, inner: &Inner, out: &mut WriteBatch) {
        let none = LogHead::default();
        for (&bucket, Staged { head, removed }) in &self.0 {
            let heads = inner.logs.0.lock();
            let before = heads.get(&bucket).filter(|_| !removed).unwrap_or(&none);
            if head.trimmed() > before.trimmed() {
                let [first, end] =
                    [before, head].map(|it| log::entry_key(bucket, it.trimmed() + 1));
                out.delete_range_cf(inner.db.family(CHANGES), first, end);
            }
            if !head.resumes_from(before) {
                let key = log::head_key(bucket);
                out.put_cf(inner.db.family(CHANGES), key, log::head_value(&key, head));
            }
        }
    }

    /// Makes the entries of a written group readable.
    pub(crate) fn publish(self, inner: &Inner) {
        for (bucket, Staged { head, .. }) in self.0 {
            let mut heads = inner.logs.0.lock();
            if head.end() == 0 {
                heads.remove(&bucket);
            } else {
                heads.insert(bucket, head);
            }
        }
    }
}
