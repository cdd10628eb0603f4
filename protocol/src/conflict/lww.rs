//! Last writer wins: the total order of values and tombstones.

use crate::types::record::{
    DIGEST, FORMAT, HEADER_LEN, KIND_REGISTER, KIND_STUB, KIND_TOMBSTONE, KIND_VALUE,
};

/// Returns whether `first` wins the merge of two encoded values, tombstones, stubs or registers, or `None`
/// if either is of another kind. Used by the storage merge operator, which must not copy values.
#[must_use]
pub fn merge_picks_first(first: &[u8], second: &[u8]) -> Option<bool> {
    let plain = |bytes: &[u8]| {
        bytes.len() >= HEADER_LEN
            && bytes[0] == FORMAT
            && matches!(
                bytes[1],
                KIND_VALUE | KIND_TOMBSTONE | KIND_REGISTER | KIND_STUB
            )
    };
    (plain(first) && plain(second)).then(|| merge_order(first) >= merge_order(second))
}

/// Orders by version, then hash, and puts a stub directly above its value. The remaining bytes matter only if hashes
/// collide, and keep the order total.
pub(super) fn merge_order(bytes: &[u8]) -> (&[u8], bool, &[u8]) {
    (&bytes[DIGEST], bytes[1] == KIND_STUB, &bytes[DIGEST.end..])
}
