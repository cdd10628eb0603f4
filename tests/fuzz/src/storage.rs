//! The framing of RocksDB's MANIFEST and WALs. The including module has `log_file` in scope.

use super::log_file::{Format, PREFIX_BYTES, scan};

/// Checks, in both formats, that the bytes before a fault hold the same records on their own, and no damage.
pub fn log_framing(data: &[u8]) {
    for format in [Format::Manifest, Format::Wal(12)] {
        let read = |bytes: &[u8]| {
            let mut prefixes = Vec::new();
            let fault = scan(bytes, format, |record| {
                assert!(record.prefix.len() <= PREFIX_BYTES);
                if !record.follows_fault {
                    prefixes.push(record.prefix.to_vec());
                }
            });
            (prefixes, fault.expect("a slice is readable"))
        };
        let (prefixes, Some(fault)) = read(data) else {
            continue;
        };
        assert_eq!(read(&data[..fault.offset as usize]), (prefixes, None));
    }
}
