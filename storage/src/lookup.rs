//! Reads single records: through the record cache, and without blocking a thread that should not.

use rocksdb::{ReadOptions, ReadTier};
use torc_protocol::message::RecordKey;
use torc_protocol::record::Record;
use torc_protocol::store::{Found, StoreError};

use crate::database::Database;
use crate::pace::Pace;
use crate::read::ReadFailure;
use crate::recent::{Lookup, RecordCache};

pub(crate) struct Lookups {
    pub(crate) recent: RecordCache,
    pub(crate) pace: Pace,
    from_memory: ReadOptions,
}

impl Lookups {
    pub(crate) fn new(recent: RecordCache) -> Self {
        let mut from_memory = ReadOptions::default();
        from_memory.set_read_tier(ReadTier::BlockCache);
        Self {
            recent,
            pace: Pace::new(),
            from_memory,
        }
    }

    /// Reads a record through the record cache.
    pub(crate) fn cached_record(
        &self,
        db: &Database,
        key: &RecordKey,
    ) -> Result<Option<Record>, StoreError> {
        self.recent_or(key, || db.stored(key))
            .map_err(|miss| miss.classify(db))
    }

    /// Reads a record from memory only. Returns `None` if that would need disk I/O.
    pub(crate) fn record_in_memory(
        &self,
        db: &Database,
        key: &RecordKey,
    ) -> Option<Result<Found, StoreError>> {
        unless_incomplete(
            db,
            self.recent_or(key, || db.record(key, &self.from_memory)),
        )
    }

    /// Reads a record for a thread that should not block. Returns `None` if that needs the disk, and the disk is slow.
    ///
    /// A failed attempt in memory searches the memtables, filters and indexes twice, and watching a disk read costs a
    /// system call. The filters in memory rule out an absent key, so memory comes first only after such a key.
    pub(crate) fn record_here(
        &self,
        db: &Database,
        key: &RecordKey,
    ) -> Option<Result<Found, StoreError>> {
        let in_memory = || db.record(key, &self.from_memory);
        let anywhere = || self.pace.read(|| db.stored(key));
        unless_incomplete(
            db,
            self.recent_or(key, || {
                if !self.recent.was_absent() {
                    return anywhere().unwrap_or_else(in_memory);
                }
                match in_memory() {
                    Err(miss) if miss.is_incomplete() => anywhere().unwrap_or(Err(miss)),
                    found => found,
                }
            }),
        )
    }

    /// Reads from the record cache, or on a miss with `read`, and caches the result.
    fn recent_or(
        &self,
        key: &RecordKey,
        read: impl FnOnce() -> Result<Option<Record>, ReadFailure>,
    ) -> Result<Option<Record>, ReadFailure> {
        let ticket = match self.recent.look(key) {
            Lookup::Hit(record) => return Ok(Some(record)),
            Lookup::Miss(ticket) => ticket,
        };
        let found = read()?;
        self.recent.keep(key, found.as_ref(), ticket);
        Ok(found)
    }
}

fn unless_incomplete(
    db: &Database,
    found: Result<Option<Record>, ReadFailure>,
) -> Option<Result<Found, StoreError>> {
    match found {
        Err(miss) if miss.is_incomplete() => None,
        other => Some(other.map(Found::Record).map_err(|miss| miss.classify(db))),
    }
}
