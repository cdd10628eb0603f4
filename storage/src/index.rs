//! Reads of the ordered index.

use bytes::Bytes;
use rocksdb::{DBRawIterator, ReadOptions};
use torc_protocol::io::index::{self, IndexReader};
use torc_protocol::io::memory_store::QUERY_KEYS_MAX;
use torc_protocol::key_range::KeyRange;
use torc_protocol::message::RecordKey;
use torc_protocol::record::Record;
use torc_protocol::store::{Found, StoreError};
use torc_protocol::wire::scan::ScanRequest;
use torc_ring::BucketId;

use crate::read::{KEYS_PIECE, Miss, corrupt, past_the_cache};
use crate::rocks::Inner;
use crate::schema::{self, Copies, INDEX};

struct Reader<'a> {
    inner: &'a Inner,
    bucket: BucketId,
    entries: DBRawIterator<'a>,
    copies: Copies,
}

impl<'a> Reader<'a> {
    fn new(inner: &'a Inner, bucket: BucketId, options: ReadOptions) -> Self {
        Self {
            inner,
            bucket,
            entries: inner.db.raw_iterator_cf_opt(inner.family(INDEX), options),
            copies: Copies::in_pieces_of(KEYS_PIECE),
        }
    }

    fn current(&mut self) -> Result<Option<RecordKey>, StoreError> {
        let Some((key, value)) = self.entries.item() else {
            let status = self.entries.status();
            return status
                .map(|()| None)
                .map_err(|error| Miss::Rocks(error).judge(self.inner));
        };
        match schema::parse_index_entry(key, value, &mut self.copies) {
            Some(entry) => Ok(Some(entry)),
            None => Err(corrupt(key, "an index entry is malformed")),
        }
    }
}

impl IndexReader for Reader<'_> {
    fn seek(&mut self, range: &KeyRange) -> Result<Option<RecordKey>, StoreError> {
        if range.reverse {
            let end = schema::index_key(self.bucket, &range.end);
            self.entries.seek_for_prev(&end);
            if self.entries.key() == Some(&end) {
                self.entries.prev();
            }
        } else {
            self.entries
                .seek(schema::index_key(self.bucket, &range.start));
        }
        self.current()
    }

    fn next(&mut self, reverse: bool) -> Result<Option<RecordKey>, StoreError> {
        if reverse {
            self.entries.prev();
        } else {
            self.entries.next();
        }
        self.current()
    }

    fn record(&self, key: &RecordKey) -> Result<Option<Record>, StoreError> {
        self.inner.cached_record(key)
    }
}

impl Inner {
    pub(crate) fn scan(&self, request: &ScanRequest) -> Result<Found, StoreError> {
        let ScanRequest { bucket, range, .. } = request;
        if range.position().is_none() {
            let (page, orphans) = Default::default();
            return Ok(Found::Scan { page, orphans });
        }
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(schema::index_key(*bucket, &range.start));
        options.set_iterate_upper_bound(schema::index_key(*bucket, &range.end));
        index::scan(
            &mut Reader::new(self, *bucket, options),
            request,
            QUERY_KEYS_MAX,
        )
    }

    pub(crate) fn index_keys(
        &self,
        bucket: BucketId,
        start: &Bytes,
        limit: usize,
    ) -> Result<Found, StoreError> {
        let mut reader = Reader::new(self, bucket, past_the_cache());
        reader.entries.seek(schema::index_key(bucket, start));
        let mut keys: Vec<RecordKey> = Vec::new();
        while keys.len() < limit.min(QUERY_KEYS_MAX)
            && let Some(key) = reader.current()?
            && keys.first().is_none_or(|first| first.bucket == key.bucket)
        {
            keys.push(key);
            reader.entries.next();
        }
        Ok(Found::IndexKeys(keys))
    }
}

#[cfg(test)]
mod tests;
