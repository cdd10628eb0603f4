//! The keys and the content type that are reserved for collections.
//!
//! Hidden keys are ordinary registers, so they are replicated, repaired and moved like any other. Clients cannot name
//! them, and listings, counts, watches and the change stream leave them out.

/// The start of every hidden key. It has no `/`, so that hidden keys spread over a colocated bucket.
pub const PREFIX: &[u8] = b"\xff\xff\x00torc.hidden\x00";
/// The content type of a collection's head. It is not a valid header value, so no client can store it.
pub const HEAD_CONTENT_TYPE: &[u8] = b"\x01collection";

/// Returns whether this is a hidden key, or a prefix of hidden keys only.
#[must_use]
pub fn is_hidden(key: &[u8]) -> bool {
    key.starts_with(PREFIX)
}
