//! Last writer wins: the total order of values and tombstones.

use crate::types::record::{DIGEST, FORMAT, HEADER_LEN, KIND_REGISTER, KIND_TOMBSTONE, KIND_VALUE};

/// Which of two encoded states, both of kind value, tombstone or register, is the merged one; `None` when either is
/// something else. For the storage's merge operator, which must not copy values.
#[must_use]
pub fn merge_picks_first(first: &[u8], second: &[u8]) -> Option<bool> {
    let plain = |bytes: &[u8]| {
        bytes.len() >= HEADER_LEN
            && bytes[0] == FORMAT
            && matches!(bytes[1], KIND_VALUE | KIND_TOMBSTONE | KIND_REGISTER)
    };
    (plain(first) && plain(second)).then(|| merge_order(first) >= merge_order(second))
}

/// Version, then hash, then kind: the kind only decides for contents whose hashes collide, so that the
/// order is total on everything that can differ before the content.
pub(super) fn merge_order(bytes: &[u8]) -> (&[u8], &[u8]) {
    (&bytes[DIGEST], &bytes[DIGEST.end..])
}
