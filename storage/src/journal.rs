//! The journals in RocksDB.

use std::ops::Range;

use rocksdb::WriteBatch;
use torc_protocol::io::journal::{Extent, page};
use torc_protocol::store::{Found, StoreError};
use torc_protocol::wire::journal::{ENTRIES_MAX, Entry};
use torc_ring::{BucketId, PartitionId};

use crate::database::Database;
use crate::error::StorageError;
use crate::read::{KEYS_CHUNK, ReadFailure, corrupt, uncached_options};
use crate::schema::{Arena, CHANGES, journal};

/// Up to this many entries are deleted one by one. Each range tombstone in the memtable slows down every iterator.
const SINGLE_DELETES_MAX: u64 = 64;

impl Database {
    pub(crate) fn journal_page(
        &self,
        bucket: BucketId,
        partition: PartitionId,
        first: u64,
    ) -> Result<Found, StoreError> {
        let mut options = uncached_options();
        options.set_iterate_upper_bound(journal::key(bucket, partition, u64::MAX));
        let mut stored = self.raw_iterator_cf_opt(self.family(CHANGES), options);
        stored.seek(journal::key(bucket, partition, first));
        let mut arena = Arena::with_chunk_size(KEYS_CHUNK);
        let entries = std::iter::from_fn(|| {
            let Some((key, value)) = stored.item() else {
                let error = stored.status().err()?;
                return Some(Err(ReadFailure::Rocks(error).classify(self)));
            };
            let entry = journal::parse(key, value, &mut arena);
            let entry = entry.ok_or_else(|| corrupt(key, "a journal entry is corrupt"));
            stored.next();
            Some(entry)
        });
        page(entries, ENTRIES_MAX).map(Found::Journal)
    }

    pub(crate) fn trim_journal(
        &self,
        (bucket, partition): (BucketId, PartitionId),
        numbers: Range<u64>,
        out: &mut WriteBatch,
    ) {
        let (family, key) = (self.family(CHANGES), |at| {
            journal::key(bucket, partition, at)
        });
        if numbers.end.saturating_sub(numbers.start) > SINGLE_DELETES_MAX {
            out.delete_range_cf(family, key(numbers.start), key(numbers.end));
        } else {
            numbers.for_each(|number| out.delete_cf(family, key(number)));
        }
    }

    /// Seeks to the first and the last entry of each journal.
    pub(crate) fn journal_extents(&self) -> Result<Vec<Extent>, StorageError> {
        let mut options = uncached_options();
        options.set_iterate_upper_bound([journal::TAG + 1]);
        let mut stored = self.raw_iterator_cf_opt(self.family(CHANGES), options);
        let (mut extents, mut arena) = (Vec::new(), Arena::with_chunk_size(KEYS_CHUNK));
        stored.seek([journal::TAG]);
        while let Some((key, value)) = stored.item() {
            let begins_with_marker =
                journal::parse(key, value, &mut arena).is_some_and(|it| it.1 == Entry::Marker);
            let (bucket, partition, first) =
                journal::parse_key(key).ok_or(StorageError::UnknownState)?;
            stored.seek_for_prev(journal::key(bucket, partition, u64::MAX));
            let Some((key, value)) = stored.item() else {
                break;
            };
            extents.push(Extent {
                bucket,
                partition,
                first,
                last: journal::parse_key(key).ok_or(StorageError::UnknownState)?.2,
                epoch: journal::parse(key, value, &mut arena).map(|it| it.0.epoch),
                begins_with_marker,
            });
            stored.next();
        }
        stored
            .status()
            .map_err(StorageError::rocks("read the journals", &self.path))?;
        Ok(extents)
    }
}
