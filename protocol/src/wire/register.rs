//! Messages about the consensus register of one key, and the addresses of its promise and archived receipts.

use bytes::Bytes;
use torc_ring::Token;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use crate::codec::{
    BorrowDecode, BorrowDecoder, Decode, DecodeError, Encode, EncodeError, Encoder,
};
use crate::conflict::register::{
    ArchiveRequest, KeyedReceipt, Outcome, TxnReply, TxnRequest, Update, UpdateId,
};
use crate::types::excerpt::{Excerpt, ValuePart};
use crate::types::hlc::Hlc;
use crate::types::record::{Kind, Record};
use crate::types::version::{Digest, Version};
use crate::wire::message::{OpId, RecordKey};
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

/// The start of the keys of archived receipts. A hash of the register's key and the idempotency key follow.
const RECEIPT_PREFIX: &[u8] = b"\xff\x00torc.receipt\x00\xff";
const RECEIPT_KEY_LEN: usize = RECEIPT_PREFIX.len() + 16 + 8;

/// Returns where a register's receipt is archived. As with a promise, the token is not the hash of the key.
/// Receipts spread over the partition, so that no Merkle leaf grows with the rate of one register.
#[must_use]
pub fn receipt_key(register: &RecordKey, idempotency_key: u64, partition_bits: u8) -> RecordKey {
    let name = idempotency_key.to_be_bytes();
    let owner = xxh3_128(&register.key).to_be_bytes();
    RecordKey {
        bucket: register.bucket,
        token: Token(register.token.0 ^ (xxh3_64(&name) >> partition_bits)),
        key: [RECEIPT_PREFIX, &owner, &name].concat().into(),
    }
}

/// Returns whether promises or archived receipts have keys of this form. A client's key may have it too;
/// [`crate::io::shard::View::is_internal`] tells them apart.
#[must_use]
pub fn is_internal_name(key: &[u8]) -> bool {
    key == PROMISE_KEY || (key.len() == RECEIPT_KEY_LEN && key.starts_with(RECEIPT_PREFIX))
}

/// A request to an acceptor.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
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
    /// Store and find archived receipts. Needs [`torc_ring::Feature::ReceiptArchive`].
    Archive {
        /// The round's ballot, and the version of the stored records.
        ballot: Version,
        /// The proposer's time.
        clock: Hlc,
        /// The receipts.
        request: Box<ArchiveRequest>,
    },
    /// Promise in memory to accept no lower ballot. It counts only if every acceptor does. Needs
    /// [`torc_ring::Feature::QuickPrepare`].
    QuickPrepare {
        /// The ballot.
        ballot: Version,
        /// The proposer's time.
        clock: Hlc,
    },
    /// [`Self::Accept`] that may use the disk space reserved for deletions, because its round adds no data. Needs
    /// [`torc_ring::Feature::CollectionUpkeep`].
    AcceptInReserve {
        /// The register.
        record: Record,
        /// The proposer's time.
        clock: Hlc,
    },
    /// [`Self::Read`] for which a part of the value suffices. Needs [`torc_ring::Feature::PartialReads`].
    ReadPart(Box<ValuePart>),
}

/// A request from a coordinator to the replica that proposes for it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub enum ProposerRequest {
    /// Return a chosen value.
    Read,
    /// Apply an update.
    Update(UpdateId, Box<Update>),
    /// Report whether the request with the same operation id is in progress. In a `siblings` bucket: whether the
    /// replica is ready to mint.
    Probe,
    /// Apply a request of a transaction.
    Transaction(Box<TxnRequest>),
    /// Make younger writes of the key wait while the lease lasts, and reply once the older ones are done. This and the
    /// following requests need [`torc_ring::Feature::BusyKeys`].
    Hold {
        /// The lease.
        lease: Lease,
        /// What the sender does with the key.
        kind: HoldKind,
    },
    /// [`Self::Update`] with the priority of the sender's hold.
    HeldUpdate(Hlc, UpdateId, Box<Update>),
    /// [`TxnRequest::Abort`], or [`TxnRequest::Status`] if a lease with the attempt's priority shows that it is making
    /// progress.
    AbortIfIdle(UpdateId, Hlc),
    /// [`TxnRequest::Resolve`] of a commit, which may wait for the key's next request and share its round. Needs
    /// [`torc_ring::Feature::LargeClusters`].
    ResolveWithNext(UpdateId),
}

/// Who waits for a hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum HoldKind {
    /// The sender writes nothing. A write waits for at most half of its time.
    Snapshot,
    /// The sender reads the key, and writes others.
    Shared,
    /// The sender may write the key, so younger holds wait too.
    Exclusive,
}

/// The time for which proposers keep a coordinator's holds. Both live only in memory, and no safety rule relies on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Lease {
    /// Identifies the lease on its node.
    pub op: OpId,
    /// The lower one goes first.
    pub priority: Hlc,
    /// The duration from the message's arrival, in microseconds; 0 ends the lease.
    pub for_us: u32,
}

/// A reply of an acceptor or a proposer.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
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
    /// The promise is made, and is durable unless it is a quick one; this register was accepted before it.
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
    /// Answers [`AcceptorRequest::Archive`] with the receipts that were found.
    Archived(Vec<KeyedReceipt>),
    /// Answers [`ProposerRequest::Transaction`], or a read or update that has met an intent.
    Transaction(Box<TxnReply>),
    /// Answers [`ProposerRequest::Probe`] if the request waits behind large rounds that succeed, so that another
    /// proposer would not help. Needs [`torc_ring::Feature::ProposerTurns`].
    Waiting,
    /// Answers [`ProposerRequest::Hold`], with the last value or tombstone that the proposer knows to be committed. That
    /// may be outdated. The flag says that the request had to wait. This and the following reply need
    /// [`torc_ring::Feature::BusyKeys`].
    Held(Option<Record>, bool),
    /// Answers [`ProposerRequest::Probe`] if the request waits for an intent or a hold.
    Queued,
    /// Answers [`AcceptorRequest::QuickPrepare`] if only a durable promise is possible.
    NotQuickly,
    /// A [`Self::Vote`] for this ballot with a part of the value, in response to [`AcceptorRequest::ReadPart`].
    ExcerptVote(Version, Box<Excerpt>),
}

impl AcceptorRequest {
    /// Returns the ballot of the round that the request belongs to.
    #[must_use]
    pub fn ballot(&self) -> Option<Version> {
        match self {
            Self::Read { .. } | Self::ReadPart(_) | Self::Deleted(_) => None,
            Self::Accept { record, .. } | Self::AcceptInReserve { record, .. } => {
                Some(record.version())
            }
            Self::Confirm(ballot)
            | Self::Prepare { ballot, .. }
            | Self::QuickPrepare { ballot, .. }
            | Self::Archive { ballot, .. } => Some(*ballot),
        }
    }

    /// Returns the size of the payload in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        match self {
            Self::Accept { record, .. } | Self::AcceptInReserve { record, .. } => record.len(),
            Self::Archive { request, .. } => {
                let stored: usize = request.store.iter().map(KeyedReceipt::weight).sum();
                stored + size_of_val(&request.find[..])
            }
            _ => 0,
        }
    }
}

impl ProposerRequest {
    /// Returns whether the request asks for the register's value.
    pub(crate) fn is_read(&self) -> bool {
        match self {
            Self::Read => true,
            Self::Transaction(request) => **request == TxnRequest::ReadStored,
            _ => false,
        }
    }

    /// Returns the priority with which the request competes for the key, if it does. The lower one wins.
    pub(crate) fn priority(&self) -> Option<Hlc> {
        match self {
            Self::Update(id, _) => Some(id.version.hlc),
            Self::Transaction(request) => request.priority(),
            Self::Hold { lease, .. } => Some(lease.priority),
            Self::HeldUpdate(priority, ..) => Some(*priority),
            Self::Read | Self::Probe | Self::AbortIfIdle(..) | Self::ResolveWithNext(_) => None,
        }
    }

    /// Returns the size of the payload in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        match self {
            Self::Update(_, update) | Self::HeldUpdate(_, _, update) => update.weight(),
            Self::Transaction(request) => request.weight(),
            _ => 0,
        }
    }
}

impl From<TxnRequest> for ProposerRequest {
    fn from(request: TxnRequest) -> Self {
        Self::Transaction(Box::new(request))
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
