//! Sizes the memtable of records from the stored data.
//!
//! A small memtable makes writes cheaper: it stays in the CPU's caches, and its WAL is soon reused. But level 0 must be
//! large beside the data, or compactions rewrite that too often (docs/adr/0093).

use std::hash::{BuildHasher as _, RandomState};
use std::path::Path;

use crate::options::Options;

/// The size at which a memtable starts to grow.
const INITIAL: u64 = 32 << 20;
const MIN: u64 = 1 << 20;

/// Returns the nominal size of the memtable of a store with this many bytes in files.
pub(crate) fn size(options: &Options, data_bytes: u64) -> u64 {
    let max = (options.write_buffer as u64).max(MIN);
    if !options.write_buffer_grows {
        return max;
    }
    (1 << (data_bytes / 2).max(INITIAL).ilog2()).min(max)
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

/// Reduces a memtable size at random by up to a quarter. Replicas take the same writes, so with equal sizes
/// they would all flush and compact at once, and every quorum would include a slow replica.
pub(crate) fn staggered(size: u64) -> u64 {
    // It only has to differ between processes.
    let chance = RandomState::new().hash_one(0) % 256;
    (size - size / 1024 * chance).max(MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_doubles_with_the_data_up_to_the_maximum() {
        let mib = |max: usize, grows, data: u64| {
            let mut options = Options::new("unused");
            (options.write_buffer, options.write_buffer_grows) = (max << 20, grows);
            size(&options, data << 20) >> 20
        };
        let sizes = [0, 127, 128, 256, 9_999].map(|data| mib(200, true, data));
        assert_eq!(sizes, [32, 32, 64, 128, 200]);
        assert_eq!([mib(8, true, 9_999), mib(200, false, 0)], [8, 200]);
    }
}
