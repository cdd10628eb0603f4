//! The encoding of stubs: records that have dropped expired content, but keep the digest that they had with it.
//!
//! ```text
//! kind 5   bytes 0..34 of a value, flags u16, checksum u64
//! kind 6   a sibling set with at least one stub, checksum u64
//! ```
//!
//! Bytes 2..26 are the digest of the record that the stub was made from, so its hash is no checksum any more. The trailing
//! `checksum` covers all bytes from 2 on. `flags` is 1 if the hash has been raised by one, which makes the stub
//! replicate like a write; see [`crate::conflict::stubs`].

use bytes::{BufMut, BytesMut};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{DIGEST, HEADER_LEN, KIND_SIBLING_STUBS, KIND_STUB, Record, RecordError, u64_at};
use crate::types::siblings;
use crate::types::version::Digest;

/// Bytes that a stub has after its body.
pub(crate) const CHECKSUM_LEN: usize = 8;
const HASH: std::ops::Range<usize> = 18..DIGEST.end;
const FLAGS: std::ops::Range<usize> = 34..HEADER_LEN;
const RAISED: [u8; 2] = [0, 1];

impl Record {
    /// Returns the stub of a value that has an expiry.
    pub(crate) fn to_stub(&self) -> Self {
        let mut body = BytesMut::from(&self.0[..HEADER_LEN]);
        body[FLAGS].fill(0);
        Self::sealed(body, KIND_STUB, self.digest().hash)
    }

    /// Returns a value's stub with the next higher hash.
    pub(crate) fn to_raised_stub(&self) -> Self {
        let mut body = BytesMut::from(&self.0[..HEADER_LEN]);
        body[FLAGS].copy_from_slice(&RAISED);
        Self::sealed(body, KIND_STUB, self.digest().hash.saturating_add(1))
    }

    /// Returns a sibling set that has stubs under the digest of `original`, from which it was made.
    pub(crate) fn with_digest_of(&self, original: &Self) -> Self {
        let hash = original.digest().hash;
        Self::sealed(BytesMut::from(&self.0[..]), KIND_SIBLING_STUBS, hash)
    }

    fn sealed(mut body: BytesMut, kind: u8, hash: u64) -> Self {
        body[1] = kind;
        body[HASH].copy_from_slice(&hash.to_be_bytes());
        let checksum = checksum(&body);
        body.put_u64(checksum);
        Self(body.freeze())
    }

    /// Returns whether this is the stub of a value, or a sibling set that keeps the digest that it had before its stubs.
    #[must_use]
    pub fn is_stub(&self) -> bool {
        is_stub(&self.0)
    }

    /// Returns the digest of the record as its author wrote it. Only that of a raised stub differs from [`Self::digest`].
    #[must_use]
    pub fn written_digest(&self) -> Digest {
        let mut digest = self.digest();
        digest.hash = digest.hash.saturating_sub(is_raised(&self.0).into());
        digest
    }
}

pub(crate) fn is_stub(bytes: &[u8]) -> bool {
    matches!(bytes[1], KIND_STUB | KIND_SIBLING_STUBS)
}

pub(crate) fn is_raised(bytes: &[u8]) -> bool {
    bytes[1] == KIND_STUB && bytes[FLAGS] == RAISED
}

/// Returns an encoded record without the checksum that ends a stub.
pub(crate) fn body(bytes: &[u8]) -> &[u8] {
    match bytes {
        [_, KIND_STUB | KIND_SIBLING_STUBS, ..] => {
            &bytes[..bytes.len().saturating_sub(CHECKSUM_LEN)]
        }
        _ => bytes,
    }
}

fn checksum(body: &[u8]) -> u64 {
    xxh3_64_with_seed(&body[DIGEST.start..], body[1].into())
}

/// Validates a stub of at least [`HEADER_LEN`] bytes.
pub(super) fn check(bytes: &[u8]) -> Result<(), RecordError> {
    let body = body(bytes);
    if checksum(body) != u64_at(bytes, body.len()) {
        return Err(RecordError::Checksum);
    }
    let is_valid = if bytes[1] == KIND_STUB {
        body.len() == HEADER_LEN
            && u64_at(body, DIGEST.end) != 0
            && (body[FLAGS] == [0, 0] || is_raised(body))
    } else {
        let mut has_stub = false;
        siblings::outlines(bytes, |sibling| has_stub |= sibling.is_stub())?;
        has_stub
    };
    is_valid.then_some(()).ok_or(RecordError::Malformed)
}
