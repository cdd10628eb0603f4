//! Messages about the consensus register of one key, and the address of its promise.

use bincode::de::{BorrowDecode, BorrowDecoder, Decode};
use bincode::enc::{Encode, Encoder};
use bincode::error::{DecodeError, EncodeError};
use bytes::Bytes;
use torc_ring::Token;

use crate::conflict::register::{Outcome, Update, UpdateId};
use crate::types::hlc::Hlc;
use crate::types::record::{Kind, Record};
use crate::types::version::{Digest, Version};
use crate::wire::message::RecordKey;
use crate::wire::{Blob, Frame};

/// The key of all promise records; their tokens tell them apart.
pub const PROMISE_KEY: &[u8] = b"\xff\x00torc.promise\x00\xff";

/// Returns where the promise for `key` is stored: in the same partition, under a token that is not the
/// hash of its key, so that clients cannot address it.
#[must_use]
pub fn promise_key(key: &RecordKey) -> RecordKey {
    RecordKey {
        bucket: key.bucket,
        token: Token(key.token.0 ^ 1),
        key: Bytes::from_static(PROMISE_KEY),
    }
}

/// Returns whether a stored record is a promise.
#[must_use]
pub fn is_promise(key: &RecordKey, record: &Record) -> bool {
    key.key == PROMISE_KEY && record.kind() != Kind::Register && !record.is_visible(1)
}

/// A request to an acceptor.
#[derive(Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub enum AcceptorRequest {
    /// Report the accepted state without writing.
    Read {
        /// Include the value, not only its ballot.
        with_value: bool,
    },
    /// Promise to accept no lower ballot (Paxos phase 1).
    Prepare {
        /// The ballot.
        ballot: Version,
        /// The promise may use the disk space that is reserved for deletions.
        for_deletion: bool,
        /// The proposer's time.
        clock: Hlc,
    },
    /// Accept this register, whose version is its ballot (Paxos phase 2).
    Accept {
        /// The register.
        record: Record,
        /// The proposer's time, by which it judged expiry.
        clock: Hlc,
    },
    /// Report, without writing, whether this ballot would still be accepted.
    Confirm(Version),
    /// The tombstone or deleted register with this digest is chosen, so scans may pass over it. It has no
    /// reply, and needs [`torc_ring::Feature::ChosenDeletions`].
    Deleted(Digest),
}

/// A request from a coordinator to the replica that proposes for it.
#[derive(Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub enum ProposerRequest {
    /// Return a chosen value.
    Read,
    /// Apply an update.
    Update(UpdateId, Box<Update>),
    /// Report whether the request with the same operation id is in progress.
    Probe,
}

/// A reply of an acceptor or a proposer.
#[derive(Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub enum RegisterReply {
    /// Answers [`AcceptorRequest::Read`] where no higher ballot was promised.
    Vote {
        /// The ballot of the stored state; `None` without one.
        ballot: Option<Version>,
        /// Whether the value was requested.
        with_value: bool,
        /// The value or tombstone, if it was requested and there is one.
        value: Option<Record>,
    },
    /// The promise is durable; this register was accepted before it.
    Promised(Option<Record>),
    /// The register is durable, or the ballot is confirmed.
    Accepted,
    /// The acceptor has already promised this ballot, which is at least as high.
    Rejected(Version),
    /// The chosen value or tombstone.
    Value(Option<Record>),
    /// The chosen outcome of an update; `None` if the register no longer knows it.
    Outcome(Option<Outcome>),
    /// Answers [`ProposerRequest::Probe`].
    InProgress(bool),
    /// The proposer gave up. An update may still take effect.
    NoQuorum {
        /// Acceptors that agreed.
        received: u8,
        /// Some refused because their disks are full.
        disk_full: bool,
    },
}

impl AcceptorRequest {
    /// Returns the size of the payload in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        match self {
            Self::Accept { record, .. } => record.len(),
            _ => 0,
        }
    }
}

impl ProposerRequest {
    /// Returns the size of the payload in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        match self {
            Self::Update(_, update) => update.value.len(),
            _ => 0,
        }
    }
}

impl Encode for Update {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.action.encode(encoder)?;
        self.value.as_ref().encode(encoder)?;
        self.content_type.as_ref().encode(encoder)?;
        self.expiry.encode(encoder)?;
        self.condition.encode(encoder)?;
        self.idempotency_key.encode(encoder)
    }
}

impl<'de> BorrowDecode<'de, Frame> for Update {
    fn borrow_decode<D: BorrowDecoder<'de, Context = Frame>>(
        decoder: &mut D,
    ) -> Result<Self, DecodeError> {
        Ok(Self {
            action: Decode::decode(decoder)?,
            value: Blob::borrow_decode(decoder)?.0,
            content_type: Blob::borrow_decode(decoder)?.0,
            expiry: Decode::decode(decoder)?,
            condition: Decode::decode(decoder)?,
            idempotency_key: Decode::decode(decoder)?,
        })
    }
}
