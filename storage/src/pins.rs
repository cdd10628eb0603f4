//! The pinned states of snapshots, as RocksDB snapshots.
//!
//! Their reads bypass the record cache and the index's known gaps, which describe the current state.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use rocksdb::{DBRawIterator, ReadOptions, Snapshot};
use torc_protocol::io::index::{self, IndexReader};
use torc_protocol::io::memory_store::{QUERY_BYTES_MAX, QUERY_KEYS_MAX};
use torc_protocol::io::pinned::{PinQuery, Pinned};
use torc_protocol::key_range::KeyRange;
use torc_protocol::message::RecordKey;
use torc_protocol::record::Record;
use torc_protocol::store::{Found, Query, StoreError};
use torc_protocol::types::snapshot_id::SnapshotId;
use torc_protocol::wire::scan::ScanRequest;
use torc_protocol::wire::snapshot::slot_of;
use torc_ring::BucketId;

use crate::index::{PageTimer, current_entry, seek};
use crate::read::KEYS_CHUNK;
use crate::rocks::Inner;
use crate::schema::{self, Arena, INDEX, RECORDS};

/// The maximum number of records of a slot that [`Pin::slot`] reads.
const SLOT_RECORDS_MAX: usize = 4;

self_cell::self_cell!(
    /// A RocksDB snapshot, and the database that it borrows.
    struct Pin {
        owner: Arc<Inner>,
        #[covariant]
        dependent: Snapshot,
    }
);

pub(crate) struct Pins {
    inner: Arc<Inner>,
    by_id: Mutex<BTreeMap<SnapshotId, Arc<Pin>>>,
}

impl Pins {
    pub(crate) fn new(inner: Arc<Inner>) -> Self {
        Self {
            inner,
            by_id: Mutex::default(),
        }
    }

    /// Pins or unpins, which never blocks on the disk. Returns `None` for a read.
    pub(crate) fn change(&self, id: SnapshotId, query: &PinQuery) -> Option<Found> {
        match query {
            PinQuery::Pin => {
                // The lock orders the pins of several shards, so the last one stays.
                let mut pins = self.by_id.lock();
                let pin = Pin::new(Arc::clone(&self.inner), |inner| inner.db.snapshot());
                pins.insert(id, Arc::new(pin));
            }
            PinQuery::Unpin => drop(self.by_id.lock().remove(&id)),
            PinQuery::Read(_) => return None,
        }
        Some(Found::Pinned(Box::new(Pinned::Done)))
    }

    pub(crate) fn query(&self, id: SnapshotId, query: &PinQuery) -> Result<Found, StoreError> {
        let PinQuery::Read(read) = query else {
            return self.change(id, query).ok_or(StoreError::Failed);
        };
        let pin = self.by_id.lock().get(&id).cloned();
        let pinned = pin.map_or(Ok(Pinned::Missing), |pin| {
            let records = RefCell::new(None);
            read.run(|it| pin.slot(&records, it).map_or_else(|| pin.query(it), Ok))
        })?;
        Ok(Found::Pinned(Box::new(pinned)))
    }

    pub(crate) fn clear(&self) {
        self.by_id.lock().clear();
    }
}

impl Pin {
    fn options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.set_snapshot(self.borrow_dependent());
        options
    }

    /// Reads a page of one slot through an iterator that all slots of a request share, because creating one costs more
    /// than a seek. Returns `None` for any other query, a crowded slot or a failure, which [`Pin::query`] then handles.
    fn slot<'a>(
        &'a self,
        records: &RefCell<Option<DBRawIterator<'a>>>,
        query: &Query,
    ) -> Option<Found> {
        let Query::Page {
            bucket,
            first,
            last,
            after: None,
            ..
        } = *query
        else {
            return None;
        };
        if slot_of(first) != slot_of(last) {
            return None;
        }
        let (inner, mut records) = (self.borrow_owner(), records.borrow_mut());
        let records = records.get_or_insert_with(|| {
            let mut options = self.options();
            options.fill_cache(false);
            inner
                .db
                .raw_iterator_cf_opt(inner.db.family(RECORDS), options)
        });
        records.seek(schema::record_key(bucket, first, &[]));
        let end = schema::record_key_after(bucket, last)?;
        let (mut entries, mut arena, mut bytes) = (Vec::new(), Arena::with_chunk_size(0), 0);
        while let Some((key, value)) = records.item().filter(|(key, _)| **key < *end) {
            if entries.len() == SLOT_RECORDS_MAX || bytes >= QUERY_BYTES_MAX {
                return None;
            }
            bytes += value.len();
            let key = schema::parse_record_key(key, &mut arena)?;
            entries.push((key, Record::parse(arena.copy(value)).ok()?));
            records.next();
        }
        let reached = None;
        records
            .status()
            .ok()
            .map(|()| Found::Records { entries, reached })
    }

    fn query(&self, query: &Query) -> Result<Found, StoreError> {
        let (inner, mut options) = (self.borrow_owner(), self.options());
        match query {
            Query::Record(key) => {
                let record = inner.db.record(key, &options);
                record
                    .map(Found::Record)
                    .map_err(|it| it.classify(&inner.db))
            }
            Query::State(key) => inner
                .db
                .state_with(*key, &options)
                .map(Found::State)
                .map_err(|error| {
                    tracing::error!(%error, "failed to read node state");
                    StoreError::Failed
                }),
            Query::Scan(request) => self.scan(request),
            _ => {
                options.fill_cache(false);
                inner.db.record_page(query, options)
            }
        }
    }

    fn scan(&self, request: &ScanRequest) -> Result<Found, StoreError> {
        let (inner, bucket, range) = (&**self.borrow_owner(), request.bucket, &request.range);
        let mut bounded = self.options();
        bounded.set_iterate_lower_bound(schema::index_key(bucket, &range.start));
        bounded.set_iterate_upper_bound(schema::index_key(bucket, &range.end));
        let mut reader = Reader {
            inner,
            bucket,
            options: self.options(),
            entries: inner
                .db
                .raw_iterator_cf_opt(inner.db.family(INDEX), bounded),
            arena: Arena::with_chunk_size(KEYS_CHUNK),
            timer: PageTimer::start(),
        };
        index::scan(&mut reader, request, QUERY_KEYS_MAX)
    }
}

struct Reader<'a> {
    inner: &'a Inner,
    bucket: BucketId,
    options: ReadOptions,
    entries: DBRawIterator<'a>,
    arena: Arena,
    timer: PageTimer,
}

impl IndexReader for Reader<'_> {
    fn seek(&mut self, range: &KeyRange) -> Result<Option<RecordKey>, StoreError> {
        if range.position().is_none() {
            return Ok(None);
        }
        seek(&mut self.entries, self.bucket, range);
        current_entry(self.inner, &self.entries, &mut self.arena)
    }

    fn next(&mut self, reverse: bool) -> Result<Option<RecordKey>, StoreError> {
        if reverse {
            self.entries.prev();
        } else {
            self.entries.next();
        }
        current_entry(self.inner, &self.entries, &mut self.arena)
    }

    fn is_overdue(&mut self) -> bool {
        self.timer.check()
    }

    fn record(&self, key: &RecordKey) -> Result<Option<Record>, StoreError> {
        let record = self.inner.db.record(key, &self.options);
        record.map_err(|failure| failure.classify(&self.inner.db))
    }
}
