//! RocksDB's options, each with its reason.

use std::path::Path;

use rocksdb::statistics::StatsLevel;
use rocksdb::{
    BlockBasedOptions, Cache, DBCompressionType, DBRecoveryMode, LogLevel, Options as Rocks,
};

use crate::background;
use crate::blobs::BLOB_BYTES_MIN;
use crate::options::Options;
use crate::schema::{CHANGES, HINTS, INDEX, RECORDS, STATE};
use crate::{level0, merge, place, space, write_buffer};

/// Number of successive merge operands of a key in the memtable at which they are folded into one value. Bounds
/// the merge work of reading a hot key.
const SUCCESSIVE_MERGES_MAX: usize = 16;
/// Folds them even if the base value must first be read from an SST file. Otherwise each further write of the
/// key would traverse all its operands, miss the base value, and add one more.
const ALWAYS_FOLD: &str = "strict_max_successive_merges=true";
/// Makes iterators use total key order, as they do without a prefix extractor.
const TOTAL_ORDER: &str = "prefix_seek_opt_in_only=true";
/// Memtable size of the column families with little traffic.
const SMALL_BUFFER: usize = 1 << 20;
/// Keeps a block compressed if that saves a sixteenth. The headers of small, incompressible values save about a tenth,
/// which is less than RocksDB's default demands.
const COMPRESS_HEADERS: &str = "compression_opts={max_compressed_bytes_per_kb=960}";
/// A disk has ample space if this many memtables fit.
const AMPLE_MEMTABLES: u64 = level0::SPACE_PER_FILE * level0::FILES;
/// Maximum size of the SST and blob files that compactions write, which keeps each step below level 0 small.
const FILE_BYTES_MAX: usize = 64 << 20;
/// Flushed WALs that are kept for reuse.
pub(crate) const RECYCLED_WALS: usize = 4;
/// RocksDB reserves a whole memtable's worth of disk space at a WAL's first write. Above this, that wastes too much.
const PREALLOCATED_BYTES_MAX: usize = 32 << 20;
const LOG_FILE_BYTES: usize = 4 << 20;

/// A lock-free block cache, so that reader threads do not contend (measured: 10 % of a cached read).
pub(crate) fn cache(options: &Options) -> Cache {
    Cache::new_hyper_clock_cache(options.block_cache, 0)
}

pub(crate) fn database(options: &Options) -> Rocks {
    let mut rocks = Rocks::default();
    rocks.create_if_missing(true);
    rocks.create_missing_column_families(true);
    // Any error in writing an SST file or the WAL stops writes instead of being ignored.
    rocks.set_paranoid_checks(true);
    // Overwriting blocks that exist already makes an fsync about twice as fast as appending.
    rocks.set_recycle_log_file_num(RECYCLED_WALS);
    // The only strict mode that recycled WALs allow: replay stops at the first torn or out-of-sequence record.
    // The mark detects whether it stopped too early.
    rocks.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    // Neither pipelined nor unordered (the defaults, pinned because a guarantee depends on them): a write becomes
    // readable only after it is in the WAL, and synced if requested. Source: WriteImpl in db_impl_write.cc 11.8 calls
    // WriteGroupToWAL, InsertInto, then SetLastSequence, which publishes it to readers.
    rocks.set_enable_pipelined_write(false);
    rocks.set_unordered_write(false);
    // There is only one writer, and folding successive merges is incompatible with concurrent memtable writes.
    rocks.set_allow_concurrent_memtable_write(false);
    rocks.set_enable_write_thread_adaptive_yield(false);
    // Flush all column families together, so that none is ahead of the others after a crash, and none keeps an
    // old WAL alive after a flush.
    rocks.set_atomic_flush(true);
    // One job flushes. The compaction of level 0 is a single job, which only subcompactions divide.
    let threads = if has_ample_space(options, free_bytes(&options.path)) {
        options.compaction_threads.max(1)
    } else {
        1
    };
    rocks.set_max_background_jobs(i32::from(threads) + 1);
    rocks.set_max_subcompactions(threads.into());
    // RocksDB reserves a few descriptors for itself, and treats an SST file that it cannot open as corrupt.
    let files = options.open_tables.max(64) + 10;
    rocks.set_max_open_files(i32::try_from(files).unwrap_or(i32::MAX));
    rocks.set_bytes_per_sync(1 << 20);
    // Writing RocksDB's default 1 MiB in one system call keeps a CPU from requests for milliseconds.
    rocks.set_writable_file_max_buffer_size(128 << 10);
    rocks.set_max_log_file_size(LOG_FILE_BYTES);
    rocks.set_keep_log_file_num(4);
    // At `Info`, a manual compaction logs keys, which would outlive their erasure.
    rocks.set_log_level(LogLevel::Warn);
    rocks.set_stats_dump_period_sec(0);
    rocks.set_stats_persist_period_sec(0);
    rocks.enable_statistics();
    // Counters without timers: reading the clock is what makes statistics expensive.
    rocks.set_statistics_level(StatsLevel::ExceptHistogramOrTimers);
    let preallocate = options.write_buffer <= PREALLOCATED_BYTES_MAX;
    rocks
        .get_options_from_string(format!("{TOTAL_ORDER};allow_fallocate={preallocate}"))
        .expect("RocksDB knows the option")
}

/// Options for reading a database that may be damaged. A file that cannot be opened fails only the reads that need it.
pub(crate) fn damaged_database(options: &Options) -> Rocks {
    database(options)
        .get_options_from_string("open_files_async=true;skip_stats_update_on_db_open=true")
        .expect("RocksDB knows the options")
}

/// Options of one column family.
pub(crate) fn family(name: &str, options: &Options, cache: &Cache) -> Rocks {
    let mut rocks = Rocks::default();
    rocks.set_block_based_table_factory(&tables(name, cache));
    rocks.set_compression_type(DBCompressionType::Lz4);
    rocks.set_prefix_extractor(background::between_keys());
    // Writes are throttled, but never stopped indefinitely: see `backlog`.
    rocks.set_level_zero_slowdown_writes_trigger(level0::slowdown_files(level0::FILES) as i32);
    rocks.set_level_zero_stop_writes_trigger(i32::MAX);
    rocks.set_hard_pending_compaction_bytes_limit(0);
    rocks.set_max_write_buffer_number(crate::stall::ROCKSDB_MEMTABLES_MAX);
    match name {
        RECORDS => {
            let sizes = Sizes::at_start(options);
            let memtable_bytes = sizes.memtable_bytes;
            let sizes = sizes
                .to_options()
                .map(|(name, value)| format!("{name}={value};"))
                .concat();
            rocks.set_merge_operator(merge::NAME, merge::full_merge, merge::full_merge);
            rocks.set_max_successive_merges(SUCCESSIVE_MERGES_MAX);
            rocks = rocks
                .get_options_from_string(format!("{sizes}{ALWAYS_FOLD};{COMPRESS_HEADERS}"))
                .expect("RocksDB knows the options");
            // After running out of space, RocksDB resumes only when the memtable that it was opened with fits
            // (`ReserveDiskBuffer`). That must not take more than deletes leave free. The next memtable has the usual size.
            if options.write_buffer_grows && options.reserve / 8 < memtable_bytes {
                rocks.set_write_buffer_size((memtable_bytes as usize / 4).max(SMALL_BUFFER));
            }
            // A memtable Bloom filter lets reads of keys that are only in SST files skip the memtable search.
            rocks.set_memtable_whole_key_filtering(true);
            rocks.set_memtable_prefix_bloom_ratio(0.05);
            // These apply once the data format allows blob files.
            rocks.set_min_blob_size(BLOB_BYTES_MIN as u64);
            rocks.set_blob_compression_type(DBCompressionType::Lz4);
            rocks.set_blob_cache(cache);
        }
        INDEX => {
            let buffer = index_buffer(options);
            rocks.set_write_buffer_size(buffer);
            rocks.set_target_file_size_base(buffer as u64);
            rocks.set_max_bytes_for_level_base(buffer as u64);
            // Scans would otherwise step over the deletions that garbage collection leaves.
            rocks.add_compact_on_deletion_collector_factory(1024, 256, 0.25);
        }
        HINTS => {
            rocks.set_write_buffer_size((options.write_buffer / 4).max(SMALL_BUFFER));
            // A queue: replay seeks past the deleted hints, so compact files full of deletions first.
            rocks.add_compact_on_deletion_collector_factory(1024, 256, 0.25);
        }
        CHANGES => {
            let buffer = (options.write_buffer / 4).max(SMALL_BUFFER);
            rocks.set_write_buffer_size(buffer);
            // A flush holds both ends of a change log, so it overlaps all of level 1. Keep that level small.
            rocks.set_target_file_size_base(buffer as u64);
            rocks.set_max_bytes_for_level_base(buffer as u64);
            // A queue, too.
            rocks.add_compact_on_deletion_collector_factory(1024, 256, 0.25);
        }
        STATE => {
            rocks.set_write_buffer_size((options.write_buffer / 8).max(SMALL_BUFFER));
            // The short-lived markers of transactions.
            rocks.add_compact_on_deletion_collector_factory(1024, 256, 0.25);
        }
        _ => rocks.set_write_buffer_size(SMALL_BUFFER),
    }
    rocks
}

/// Large enough that it does not force flushes of all families before the records' memtable is full.
fn index_buffer(options: &Options) -> usize {
    (options.write_buffer / 4).max(SMALL_BUFFER)
}

/// Returns the options of the index for a level 0 of records with this many files. Scans read all of its files, so it gets half as many.
pub(crate) fn index_level0(options: &Options, files: u64) -> [(&'static str, u64); 2] {
    let next_level = index_buffer(options) as u64 * files / level0::FILES;
    [
        ("level0_file_num_compaction_trigger", files / 2),
        ("max_bytes_for_level_base", next_level),
    ]
}

fn has_ample_space(options: &Options, free: u64) -> bool {
    // Half suffices: free space has changed since the memtable was sized from it.
    options.write_buffer.max(SMALL_BUFFER) as u64 / 2 <= free / AMPLE_MEMTABLES
}

/// The options of records that follow the stored data and the free disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sizes {
    pub(crate) memtable_bytes: u64,
    stagger: u8,
    pub(crate) level0_tables: u64,
    file_bytes: u64,
    compaction_bytes: u64,
}

impl Sizes {
    pub(crate) fn new(options: &Options, data_bytes: u64, free: u64) -> Self {
        let fitting = write_buffer::fitting(free);
        Self {
            memtable_bytes: write_buffer::size(options, data_bytes, free),
            stagger: options.write_buffer_stagger,
            level0_tables: if has_ample_space(options, free) {
                level0::FILES
            } else {
                level0::FILES_CRAMPED
            },
            file_bytes: file_bytes(options).min(fitting),
            compaction_bytes: compaction_bytes_max(options).min(level0::FILES_CRAMPED * fitting),
        }
    }

    fn at_start(options: &Options) -> Self {
        let data_bytes = write_buffer::data_bytes(&options.path.join(place::DB));
        Self::new(options, data_bytes, free_bytes(&options.path))
    }

    pub(crate) fn to_options(self) -> [(&'static str, u64); 6] {
        [
            (
                "write_buffer_size",
                write_buffer::staggered(self.memtable_bytes, self.stagger),
            ),
            ("level0_file_num_compaction_trigger", self.level0_tables),
            // The level below level 0 is as large as that, so a compaction of both needs little space. When this
            // shrinks, RocksDB starts an empty level above the old one.
            (
                "max_bytes_for_level_base",
                self.level0_tables * self.memtable_bytes,
            ),
            ("target_file_size_base", self.file_bytes),
            ("blob_file_size", self.file_bytes),
            // It also ends an output file that overlaps this much of the next level, which keeps the next step small.
            ("max_compaction_bytes", self.compaction_bytes),
        ]
    }
}

/// Maximum input of one compaction: RocksDB's default of 25 SST files.
pub(crate) fn compaction_bytes_max(options: &Options) -> u64 {
    25 * file_bytes(options)
}

pub(crate) fn file_bytes(options: &Options) -> u64 {
    options.write_buffer.clamp(SMALL_BUFFER, FILE_BYTES_MAX) as u64
}

/// Returns the largest memtable, in bytes, for which the disk of a data directory has ample free space. The
/// directory need not exist yet. Returns 0 if the free space is unknown.
#[must_use]
pub fn write_buffer_max(path: &Path) -> u64 {
    free_bytes(path) / AMPLE_MEMTABLES
}

pub(crate) fn free_bytes(path: &Path) -> u64 {
    let path = std::path::absolute(path).unwrap_or_default();
    let free = path.ancestors().find_map(|it| space::free_bytes(it).ok());
    free.unwrap_or(0)
}

fn tables(family: &str, cache: &Cache) -> BlockBasedOptions {
    let mut tables = BlockBasedOptions::default();
    tables.set_block_cache(cache);
    // A read that misses the cache copies and checksums a whole block.
    tables.set_block_size(4 << 10);
    tables.set_format_version(6);
    // Bloom filters avoid disk reads for absent keys.
    if family != INDEX {
        tables.set_bloom_filter(10.0, false);
    }
    tables.set_whole_key_filtering(true);
    tables.set_optimize_filters_for_memory(true);
    // Indexes and filters count against the block cache, so memory is bounded regardless of data size.
    tables.set_cache_index_and_filter_blocks(true);
    tables.set_cache_index_and_filter_blocks_with_high_priority(true);
    tables.set_pin_l0_filter_and_index_blocks_in_cache(true);
    tables
}

#[cfg(test)]
mod tests {
    use torc_protocol::store::{Found, Query};

    use super::*;
    use crate::Store;
    use crate::testing::{Writer, key, record};

    #[test]
    fn free_space_is_known_before_the_directory_exists() {
        let folder = tempfile::tempdir().unwrap();
        assert!(write_buffer_max(&folder.path().join("not/yet")) > 0);
        assert!(write_buffer_max(Path::new("relative/data")) > 0);
    }

    #[test]
    fn merges_fold_when_base_value_is_in_sst() {
        let folder = tempfile::tempdir().unwrap();
        let mut options = Options::new(folder.path().join("data"));
        (options.reserve, options.record_cache) = (1 << 20, 0);
        let (store, _) = Store::open(options.clone()).unwrap();
        Writer::new(&store).write(1).unwrap();
        store.close().unwrap();
        let (store, _) = Store::open(options).unwrap();
        let mut writer = Writer::new(&store);
        let last = SUCCESSIVE_MERGES_MAX as u64 + 2;
        for version in 2..=last {
            writer.write(version).unwrap();
        }
        // The SST block is not cached, so this succeeds only if the operands were folded.
        assert_eq!(
            store.query_cached(&Query::Record(key())),
            Some(Ok(Found::Record(Some(record(last)))))
        );
    }
}
