//! The encoding of a consensus register: a record of kind 4 whose version is its ballot.
//!
//! ```text
//! byte   0                  26            34     36           40
//!        as in any record   dead-at u64   zero   length u32   value or tombstone record, ledger
//! ```
//!
//! `dead-at` is the lowest floor at which the register can be collected, 0 for never. The length is 0 if
//! the key was never written. The ledger holds the outcomes of recent updates.

use bytes::{BufMut, BytesMut};

use super::{
    FORMAT, HEADER_LEN, KIND_REGISTER, KIND_TOMBSTONE, KIND_VALUE, Kind, Record, RecordError,
    content_hash,
};
use crate::types::hlc::Hlc;
use crate::types::version::{Digest, Version};

impl Record {
    pub(crate) fn register(
        ballot: Version,
        dead_at: Option<Hlc>,
        current: Option<&Self>,
        ledger: &[u8],
    ) -> Self {
        let current = current.map_or(&[][..], |record| &record.0);
        let mut buf = BytesMut::with_capacity(HEADER_LEN + 4 + current.len() + ledger.len());
        buf.put_slice(&[FORMAT, KIND_REGISTER]);
        for word in [
            ballot.hlc.0,
            ballot.node.0,
            0,
            dead_at.map_or(0, |at| at.max(ballot.hlc).0),
        ] {
            buf.put_u64(word);
        }
        buf.put_u16(0);
        buf.put_u32(current.len() as u32);
        buf.put_slice(current);
        buf.put_slice(ledger);
        let hash = content_hash(&buf);
        buf[18..26].copy_from_slice(&hash.to_be_bytes());
        Self(buf.freeze())
    }

    /// Returns the value or tombstone inside a register, and any other record as it is.
    #[must_use]
    pub fn client_view(&self) -> Option<Self> {
        client_bytes(&self.0).map(|bytes| Self(self.0.slice_ref(bytes)))
    }

    /// Returns the digest of [`Record::client_view`].
    #[must_use]
    pub fn client_digest(&self) -> Option<Digest> {
        client_bytes(&self.0).map(super::digest)
    }

    /// Returns whether the record holds no value, so that a nearly full disk may still take it.
    #[must_use]
    pub fn is_deletion(&self) -> bool {
        if self.kind() == Kind::Siblings {
            return crate::types::siblings::last_expiry(&self.0) == Some(0);
        }
        client_bytes(&self.0).is_none_or(|bytes| bytes[1] == KIND_TOMBSTONE)
    }

    pub(crate) fn register_ledger(&self) -> Option<&[u8]> {
        split(&self.0)
            .filter(|_| self.kind() == Kind::Register)
            .map(|(_, ledger)| ledger)
    }
}

/// [`Record::client_view`] of a valid encoded record.
pub(crate) fn client_bytes(bytes: &[u8]) -> Option<&[u8]> {
    if bytes[1] != KIND_REGISTER {
        return Some(bytes);
    }
    split(bytes)
        .map(|(current, _)| current)
        .filter(|current| !current.is_empty())
}

fn split(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = bytes.get(HEADER_LEN..)?.split_first_chunk()?;
    rest.split_at_checked(u32::from_be_bytes(*len) as usize)
}

pub(super) fn check(bytes: &[u8]) -> Result<(), RecordError> {
    match split(bytes) {
        Some(([], _)) => Ok(()),
        Some((current @ [_, KIND_VALUE | KIND_TOMBSTONE, ..], _)) => super::check(current),
        _ => Err(RecordError::Malformed),
    }
}
