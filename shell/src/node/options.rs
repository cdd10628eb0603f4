//! Derives the storage options from the settings.

use std::num::NonZero;

use crate::config::{Durability, MemoryShares, Settings};

/// More would only wait for the disk.
const COMPACTION_THREADS_MAX: usize = 6;

pub(super) fn storage(settings: &Settings, open_tables: usize) -> torc_storage::Options {
    let mut options = torc_storage::Options::new(settings.data.clone());
    options.durability = match settings.durability {
        Durability::Fsync => torc_storage::Durability::Fsync,
        Durability::Interval(every) => torc_storage::Durability::Interval(every),
        Durability::Os => torc_storage::Durability::Os,
    };
    options.block_cache = settings.storage.block_cache;
    options.record_cache = settings.storage.record_cache;
    options.value_bytes = settings.limits.value_bytes;
    options.write_buffer = settings.storage.write_buffer;
    options.write_buffer_grows = settings.storage.write_buffer_grows;
    options.write_buffer_stagger = crate::random::value();
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    options.compaction_threads = (cores / 2).clamp(1, COMPACTION_THREADS_MAX) as u8;
    options.reserve = settings.storage.reserve;
    options.queue_bytes = MemoryShares::of(settings.memory).commit_queue as usize;
    options.open_tables = open_tables;
    options
}
