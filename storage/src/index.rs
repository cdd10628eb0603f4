//! Reads of the ordered index.

use bytes::Bytes;
use rocksdb::DBRawIterator;
use torc_protocol::io::index;
use torc_protocol::io::memory_store::QUERY_KEYS_MAX;
use torc_protocol::message::RecordKey;
use torc_protocol::store::{Found, StoreError};
use torc_protocol::wire::scan::ScanRequest;
use torc_ring::BucketId;

pub(crate) use self::gaps::Gaps;
use self::reader::Reader;
use crate::read::{KEYS_PIECE, Miss, corrupt, past_the_cache};
use crate::rocks::Inner;
use crate::schema::{self, Copies, INDEX};

mod gaps;
mod reader;

fn current_entry(
    inner: &Inner,
    entries: &DBRawIterator<'_>,
    copies: &mut Copies,
) -> Result<Option<RecordKey>, StoreError> {
    let Some((key, value)) = entries.item() else {
        return entries
            .status()
            .map(|()| None)
            .map_err(|error| Miss::Rocks(error).judge(inner));
    };
    match schema::parse_index_entry(key, value, copies) {
        Some(entry) => Ok(Some(entry)),
        None => Err(corrupt(key, "an index entry is malformed")),
    }
}

impl Inner {
    pub(crate) fn scan(&self, request: &ScanRequest) -> Result<Found, StoreError> {
        let mut reader = Reader::new(self, request);
        let found = index::scan(&mut reader, request, QUERY_KEYS_MAX)?;
        reader.finish();
        Ok(found)
    }

    pub(crate) fn index_keys(
        &self,
        bucket: BucketId,
        start: &Bytes,
        limit: usize,
    ) -> Result<Found, StoreError> {
        let family = self.family(INDEX);
        let mut entries = self.db.raw_iterator_cf_opt(family, past_the_cache());
        entries.seek(schema::index_key(bucket, start));
        let mut copies = Copies::in_pieces_of(KEYS_PIECE);
        let mut keys: Vec<RecordKey> = Vec::new();
        while keys.len() < limit.min(QUERY_KEYS_MAX)
            && let Some(key) = current_entry(self, &entries, &mut copies)?
            && keys.first().is_none_or(|first| first.bucket == key.bucket)
        {
            keys.push(key);
            entries.next();
        }
        Ok(Found::IndexKeys(keys))
    }
}

#[cfg(test)]
mod tests;
