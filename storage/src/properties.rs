//! Store statistics for metrics.

use std::sync::atomic::Ordering;

use rocksdb::properties as names;
use rocksdb::statistics::Ticker;

use crate::rocks::Inner;
use crate::schema::{FAMILIES, RECORDS};

/// A snapshot of a store's statistics. Counters start when the store is opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Properties {
    /// Bytes in memtables, including those being flushed.
    pub memtable_bytes: u64,
    /// Bytes that compaction is estimated to have to rewrite.
    pub compaction_debt_bytes: u64,
    /// Bytes that compactions have read from files; counter. It also rises while one runs.
    pub compaction_read_bytes: u64,
    /// Whether writes are stopped or slowed down now, until flush or compaction catch up.
    pub stalled: bool,
    /// Microseconds that writes have waited for flush and compaction; counter.
    pub stall_us: u64,
    /// Keys that were written or deleted, including index entries and node state; counter.
    pub keys_written: u64,
    /// Blocks found in the cache; counter.
    pub block_cache_hits: u64,
    /// Blocks not found in the cache; counter.
    pub block_cache_misses: u64,
    /// Bytes in the block cache.
    pub block_cache_bytes: u64,
    /// Reads served from the record cache; counter.
    pub record_cache_hits: u64,
    /// Reads that missed the record cache; counter.
    pub record_cache_misses: u64,
    /// Bytes in the record cache.
    pub record_cache_bytes: u64,
    /// Bytes of SST and blob files, without the WAL.
    pub disk_bytes: u64,
    /// Free bytes of the file system, at most 100 ms old.
    pub free_bytes: u64,
    /// Whether client writes are refused for lack of disk space.
    pub disk_full: bool,
    /// Estimated number of records, tombstones included.
    pub records: u64,
    /// Whether RocksDB refuses writes because it found corrupt data.
    pub corrupt: bool,
}

impl Properties {
    pub(crate) fn disk_bytes(inner: &Inner) -> u64 {
        let tables = FAMILIES.map(|family| property(inner, names::TOTAL_SST_FILES_SIZE, family));
        tables.iter().sum::<u64>() + inner.db.blob_bytes().total
    }

    /// Returns the bytes of the records that are not in memtables or blob files.
    pub(crate) fn record_sst_bytes(inner: &Inner) -> u64 {
        property(inner, names::LIVE_SST_FILES_SIZE, RECORDS)
    }

    pub(crate) fn of(inner: &Inner) -> Self {
        let of_family = |name, family| property(inner, name, family);
        let sum = |name| FAMILIES.iter().map(|family| of_family(name, family)).sum();
        let (free_bytes, disk_full) = inner.space.free_and_full();
        let (record_cache_hits, record_cache_misses) = inner.lookups.recent.hits_and_misses();
        Self {
            memtable_bytes: sum(names::SIZE_ALL_MEM_TABLES),
            compaction_debt_bytes: sum(names::ESTIMATE_PENDING_COMPACTION_BYTES),
            compaction_read_bytes: inner.rocks.get_ticker_count(Ticker::CompactReadBytes),
            stalled: inner.stall.waiting.load(Ordering::Relaxed)
                || of_family(names::IS_WRITE_STOPPED, RECORDS) > 0
                || of_family(names::ACTUAL_DELAYED_WRITE_RATE, RECORDS) > 0,
            stall_us: inner.rocks.get_ticker_count(Ticker::StallMicros)
                + inner.stall.waited_micros.load(Ordering::Relaxed),
            keys_written: inner.rocks.get_ticker_count(Ticker::NumberKeysWritten),
            block_cache_hits: inner.rocks.get_ticker_count(Ticker::BlockCacheHit),
            block_cache_misses: inner.rocks.get_ticker_count(Ticker::BlockCacheMiss),
            block_cache_bytes: inner.cache.get_usage() as u64,
            record_cache_hits,
            record_cache_misses,
            record_cache_bytes: inner.lookups.recent.bytes(),
            disk_bytes: Self::disk_bytes(inner),
            free_bytes,
            disk_full,
            records: of_family(names::ESTIMATE_NUM_KEYS, RECORDS),
            corrupt: inner.corrupt.load(Ordering::Acquire),
        }
    }
}

fn property(inner: &Inner, name: &names::PropName, family: &str) -> u64 {
    let value = inner
        .db
        .property_int_value_cf(inner.db.family(family), name);
    value.ok().flatten().unwrap_or(0)
}
