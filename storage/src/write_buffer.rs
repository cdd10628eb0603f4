//! Sizes the memtable of records from the stored data and the free disk space.
//!
//! A small memtable makes writes cheaper: it stays in the CPU's caches, and its WAL is soon reused. But level 0 must be
//! large beside the data, or compactions rewrite that too often. A compaction must also fit on the disk
//! (docs/internals/adr/0093).

use std::path::Path;

use crate::options::Options;

/// The size at which a memtable starts to grow.
const INITIAL: u64 = 32 << 20;
const MIN: u64 = 1 << 20;
/// The WALs, a flush and a compaction of level 0 need the disk space of up to this many memtables.
const MEMTABLES_OF_SPACE: u64 = 16;

/// Returns the largest memtable whose compactions fit into this many free bytes. It is a power of two, so it rarely changes.
pub(crate) fn fitting(free: u64) -> u64 {
    1 << (free / MEMTABLES_OF_SPACE).max(2 * MIN).ilog2()
}

/// Returns the nominal size of the memtable of a store with this many bytes in files, and this many free.
pub(crate) fn size(options: &Options, data_bytes: u64, free: u64) -> u64 {
    let max = (options.write_buffer as u64).max(MIN);
    if !options.write_buffer_grows {
        return max;
    }
    (1 << (data_bytes / 2).max(INITIAL).ilog2())
        .min(max)
        .min(fitting(free))
}

/// Returns the bytes of the SST and blob files in a database's directory, which need not exist.
pub(crate) fn data_bytes(db: &Path) -> u64 {
    let files = std::fs::read_dir(db).into_iter().flatten().flatten();
    files
        .filter(|file| {
            file.path()
                .extension()
                .is_some_and(|it| it == "sst" || it == "blob")
        })
        .filter_map(|file| Some(file.metadata().ok()?.len()))
        .sum()
}

/// Reduces a memtable size by up to a quarter. Replicas take the same writes, so with equal sizes
/// they would all flush and compact at once, and every quorum would include a slow replica.
pub(crate) fn staggered(size: u64, stagger: u8) -> u64 {
    (size - size / 1024 * u64::from(stagger)).max(MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_doubles_with_the_data_up_to_the_maximum() {
        let mib = |max: usize, grows, data: u64| {
            let mut options = Options::new("unused");
            (options.write_buffer, options.write_buffer_grows) = (max << 20, grows);
            size(&options, data << 20, u64::MAX) >> 20
        };
        let sizes = [0, 127, 128, 256, 9_999].map(|data| mib(200, true, data));
        assert_eq!(sizes, [32, 32, 64, 128, 200]);
        assert_eq!([mib(8, true, 9_999), mib(200, false, 0)], [8, 200]);
    }

    #[test]
    fn default_size_shrinks_with_the_free_space() {
        let mut options = Options::new("unused");
        assert_eq!(size(&options, 0, 0), 32 << 20);
        options.write_buffer_grows = true;
        let sizes = [512, 511, 64, 63, 0].map(|free| size(&options, 0, free << 20) >> 20);
        assert_eq!(sizes, [32, 16, 4, 2, 2]);
    }
}
