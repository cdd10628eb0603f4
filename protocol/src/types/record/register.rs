//! The encoding of a consensus register: a record of kind 4 whose version is its ballot.
//!
//! ```text
//! byte   0                  26            34     36           40
//!        as in any record   dead-at u64   flag   length u32   value or tombstone record, [transactions], ledger
//! ```
//!
//! `dead-at` is the lowest floor at which the register can be collected, 0 for never. The length is 0 if
//! the key was never written. The ledger holds the outcomes of recent updates.
//!
//! `flag` is 1 if the register has an intent or commit records, and otherwise 0. With it come two more fields, each
//! after its length u32: the record that the intent stages, if any, and the intent and the commit records.

use bytes::{BufMut, BytesMut};

use super::{
    FORMAT, HEADER_LEN, KIND_REGISTER, KIND_TOMBSTONE, KIND_VALUE, Kind, Record, RecordError,
    content_hash,
};
use crate::types::hlc::Hlc;
use crate::types::version::{Digest, Version};

/// The position of the flag that announces a [`TransactionSection`].
const FLAG: usize = HEADER_LEN - 1;

/// What a register stores for unfinished transactions.
pub(crate) struct TransactionSection<'a> {
    pub(crate) staged: Option<&'a Record>,
    /// The encoded intent and commit records.
    pub(crate) entries: Vec<u8>,
}

/// The fields of an encoded register. An absent one is empty.
struct Fields<'a> {
    current: &'a [u8],
    staged: &'a [u8],
    entries: &'a [u8],
    ledger: &'a [u8],
}

impl Record {
    pub(crate) fn register(
        ballot: Version,
        dead_at: Option<Hlc>,
        current: Option<&Self>,
        section: Option<&TransactionSection<'_>>,
        ledger: &[u8],
    ) -> Self {
        let current = current.map_or(&[][..], |record| &record.0);
        let extra = section.map(|section| {
            let staged = section.staged.map_or(&[][..], |record| &record.0);
            [staged, &section.entries]
        });
        let fields = || [current].into_iter().chain(extra.into_iter().flatten());
        let len: usize = fields().map(|field| 4 + field.len()).sum();
        let mut buf = BytesMut::with_capacity(HEADER_LEN + len + ledger.len());
        buf.put_slice(&[FORMAT, KIND_REGISTER]);
        for word in [
            ballot.hlc.0,
            ballot.node.0,
            0,
            dead_at.map_or(0, |at| at.max(ballot.hlc).0),
        ] {
            buf.put_u64(word);
        }
        buf.put_u16(extra.is_some().into());
        for field in fields() {
            buf.put_u32(field.len() as u32);
            buf.put_slice(field);
        }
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

    /// Returns whether the record holds no value and stages no write, so that a nearly full disk may still take it.
    #[must_use]
    pub fn is_deletion(&self) -> bool {
        if self.kind() == Kind::Siblings {
            return !crate::types::siblings::has_content(&self.0);
        }
        client_bytes(&self.0).is_none_or(|bytes| bytes[1] != KIND_VALUE) && !self.has_staged()
    }

    /// Returns whether this is a register with an intent or a commit record.
    #[must_use]
    pub fn is_unsettled(&self) -> bool {
        self.kind() == Kind::Register && self.0[FLAG] != 0
    }

    /// Returns whether this is a register whose intent writes. Its value then depends on that transaction.
    #[must_use]
    pub fn has_staged(&self) -> bool {
        self.unsettled_fields()
            .is_some_and(|it| !it.staged.is_empty())
    }

    /// Returns the value or tombstone that a register's intent writes.
    #[must_use]
    pub fn staged(&self) -> Option<Self> {
        let staged = self.unsettled_fields()?.staged;
        (!staged.is_empty()).then(|| Self(self.0.slice_ref(staged)))
    }

    pub(crate) fn transaction_entries(&self) -> Option<&[u8]> {
        self.unsettled_fields().map(|fields| fields.entries)
    }

    fn unsettled_fields(&self) -> Option<Fields<'_>> {
        self.is_unsettled().then(|| split(&self.0))?
    }

    pub(crate) fn register_ledger(&self) -> Option<&[u8]> {
        ledger_bytes(&self.0).filter(|_| self.kind() == Kind::Register)
    }
}

/// Returns the ledger of a valid encoded register.
pub(crate) fn ledger_bytes(bytes: &[u8]) -> Option<&[u8]> {
    split(bytes).map(|fields| fields.ledger)
}

/// [`Record::client_view`] of a valid encoded record.
pub(crate) fn client_bytes(bytes: &[u8]) -> Option<&[u8]> {
    if bytes[1] != KIND_REGISTER {
        return Some(bytes);
    }
    split(bytes)
        .map(|fields| fields.current)
        .filter(|current| !current.is_empty())
}

fn split(bytes: &[u8]) -> Option<Fields<'_>> {
    let mut rest = bytes.get(HEADER_LEN..)?;
    let mut field = || {
        let (len, after) = rest.split_first_chunk()?;
        let (field, after) = after.split_at_checked(u32::from_be_bytes(*len) as usize)?;
        rest = after;
        Some(field)
    };
    let current = field()?;
    let (staged, entries) = match bytes[FLAG] {
        0 => (&[][..], &[][..]),
        1 => (field()?, field()?),
        _ => return None,
    };
    Some(Fields {
        current,
        staged,
        entries,
        ledger: rest,
    })
}

pub(super) fn check(bytes: &[u8]) -> Result<(), RecordError> {
    let fields = split(bytes).ok_or(RecordError::Malformed)?;
    [fields.current, fields.staged]
        .into_iter()
        .try_for_each(|record| match record {
            [] => Ok(()),
            [_, KIND_VALUE | KIND_TOMBSTONE, ..] => super::check(record),
            _ => Err(RecordError::Malformed),
        })
}
