//! Searches a node's data directory, for the tests that check what is erased.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

/// The first bytes of a zstd frame.
const ZSTD_MAGIC: [u8; 4] = 0xFD2F_B528_u32.to_le_bytes();

/// Returns the files below `path` that contain `needle`, as it is or in a block that zstd has compressed. The needle must
/// have no repetitions, and share none with other data, so that LZ4 leaves it as it is.
#[must_use]
pub fn files_containing(path: &Path, needle: &[u8]) -> Vec<PathBuf> {
    if let Ok(entries) = fs::read_dir(path) {
        let paths = entries.flatten().map(|entry| entry.path());
        return paths.flat_map(|it| files_containing(&it, needle)).collect();
    }
    // RocksDB may have deleted the file meanwhile.
    let file = fs::read(path).unwrap_or_default();
    let has_needle = |bytes: &[u8]| bytes.windows(needle.len()).any(|it| it == needle);
    let is_found = has_needle(&file) || zstd_blocks(&file).any(|it| has_needle(&it));
    Vec::from_iter(is_found.then(|| path.to_owned()))
}

fn zstd_blocks(file: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let tails = (0..file.len()).map(|at| &file[at..]);
    // Other data can look like the start of a frame.
    tails
        .filter(|tail| tail.starts_with(&ZSTD_MAGIC))
        .filter_map(|tail| {
            let mut frame = zstd::Decoder::with_buffer(tail).ok()?.single_frame();
            let mut block = Vec::new();
            frame.read_to_end(&mut block).ok().map(|_| block)
        })
}
