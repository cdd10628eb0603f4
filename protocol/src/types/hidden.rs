//! The keys and the content type that are reserved for collections.
//!
//! Hidden keys are ordinary registers, so they are replicated, repaired and moved like any other. Clients cannot name
//! them, and listings, counts, watches and the change stream leave them out.

use crate::types::record::{Kind, Record};

/// The start of every hidden key. It has no `/`, so that hidden keys spread over a colocated bucket.
pub const PREFIX: &[u8] = b"\xff\xff\x00torc.hidden\x00";
/// The content type of a collection's head. It is not a valid header value, so no client can store it.
pub const HEAD_CONTENT_TYPE: &[u8] = b"\x01collection";

/// Returns whether this is a hidden key, or a prefix of hidden keys only.
#[must_use]
pub fn is_hidden(key: &[u8]) -> bool {
    key.starts_with(PREFIX)
}

/// Returns the generation in the key of an anchor or a page.
#[must_use]
pub fn generation_of(key: &[u8]) -> Option<u128> {
    let rest = key.strip_prefix(PREFIX)?.strip_prefix(b"p")?;
    Some(u128::from_be_bytes(*rest.first_chunk()?))
}

/// Returns the generation of a collection's head, unless it has no pages. `docs/internals/format.md` has the layout.
#[must_use]
pub fn generation_in(head: &[u8]) -> Option<u128> {
    let rest = head.get(2..).filter(|rest| !rest.starts_with(&[0]))?;
    let number_len = 1 + rest.iter().position(|byte| *byte < 0x80)?;
    Some(u128::from_be_bytes(*rest[number_len..].first_chunk()?))
}

/// The generation that a stored value refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reference {
    /// It names the pages.
    pub(crate) generation: u128,
    /// When the reference ends, in microseconds since 1970.
    pub(crate) expiry: Option<u64>,
}

impl Reference {
    /// Returns `None` unless the record, or the value in a register, is the head of a collection with pages.
    pub(crate) fn of(record: &Record) -> Option<Self> {
        let is_head =
            |it: &Record| it.kind() == Kind::Value && it.content_type() == HEAD_CONTENT_TYPE;
        let head = record.client_view().filter(is_head)?;
        Some(Self {
            generation: generation_in(&head.value_bytes())?,
            expiry: head.expiry(),
        })
    }
}
