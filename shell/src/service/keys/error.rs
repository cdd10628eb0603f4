//! The errors of key operations. Each front end renders them in its own format.

use torc_protocol::client::ClientError;
use torc_protocol::context::ContextError;
use torc_protocol::queued::QueuedError;
use torc_protocol::register::Outcome;
use torc_protocol::transaction::{InvalidTransaction, TxnFailure};
use torc_ring::Quorum;
use torc_ring::auth::Role;

use super::QuotaExceeded;
use crate::service::auth::Denial;
use crate::side::queue::PublishError;
use crate::status::NotReady;

/// Whether an operation reads or writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
}

impl Access {
    pub fn of(writes: bool) -> Self {
        if writes { Self::Write } else { Self::Read }
    }

    pub fn role(self) -> Role {
        match self {
            Self::Read => Role::Read,
            Self::Write => Role::Write,
        }
    }
}

/// The `method` label in request metrics, for front ends that have no methods.
impl From<Access> for http::Method {
    fn from(access: Access) -> Self {
        match access {
            Access::Read => Self::GET,
            Access::Write => Self::PUT,
        }
    }
}

/// The failure of a key operation. Nothing was written, unless a variant says otherwise.
#[derive(Debug)]
pub enum KeyError {
    Denied(Denial),
    NotReady(NotReady),
    /// The limit of this name under `limits` was exceeded: `rate` or `token_rate`.
    RateLimited(&'static str),
    /// All of this many slots are taken.
    TooManyRequests(usize),
    /// The memory budget is exhausted.
    OutOfMemory,
    /// Too much work waits, or a long computation did not end in time.
    Busy,
    QuotaExceeded(Box<QuotaExceeded>),
    NoBucket(String),
    /// The bucket of this name has no ordered index.
    NotOrdered(String),
    /// The bucket of this name lacks the setting `changes`.
    NoChangeLog(String),
    EmptyKey,
    /// The key or prefix is reserved for the pages of collections.
    HiddenKey,
    /// The key is not a collection of the type of the cursor.
    OtherType,
    /// The collection with this key has lost a page.
    Damaged(DamagedKey),
    /// A collection, a script or a channel is invalid, or exceeds a limit.
    Command(Box<torc_redis::Error>),
    /// The key's length in bytes.
    KeyTooLong(usize),
    /// The limit in bytes.
    ValueTooLarge(usize),
    QuorumTooLarge {
        access: Access,
        given: Quorum,
        n: u8,
    },
    Context(ContextError),
    Mode(ModeError),
    /// `keep_ttl` on a delete, on an expiry change, or with an absolute expiry.
    MisplacedKeepTtl,
    /// The key's current state rules the write out.
    NotApplied(Outcome),
    /// The transaction is empty, or exceeds a limit.
    InvalidTransaction(InvalidTransaction),
    /// The state of a key rules out one operation of a transaction.
    TransactionFailed {
        failure: TxnFailure,
        /// This is the failure of an earlier request with the same idempotency key.
        replayed: bool,
    },
    /// The coordinator failed. [`ClientError::may_have_applied`] tells whether a write may still take effect.
    Failed {
        error: ClientError,
        access: Access,
        /// Explains [`ClientError::NotReady`].
        readiness: Result<(), NotReady>,
        /// The regions whose dead replicas explain a failed quorum `each`.
        lacking_regions: Box<[String]>,
    },
    /// A transaction failed, and no earlier request with its idempotency key has committed either.
    NotWritten(ClientError),
    NoQueue,
    /// A queued write cannot have the option of this name.
    NotQueueable(&'static str),
    /// After [`PublishError::Unconfirmed`], the write may still take effect.
    Queue(PublishError),
    BadWriteId(QueuedError),
    BadQueuedWrite(QueuedError),
    /// The queued write is older than `queue.lifetime`, given in milliseconds.
    WriteTooOld(u64),
    /// The queued write, or its failure, cannot be stored while a bucket is read-only. The worker keeps it.
    WriteMustWait,
    /// The status of the queued write is no longer known.
    WriteForgotten,
    /// A bug. The outcome of a write is unknown.
    Internal,
}

#[derive(Debug, thiserror::Error)]
#[error("the collection `{}` is damaged: some of its pages are lost; restore it with `torc restore --only-missing`, or delete it", .0.escape_ascii())]
pub struct DamagedKey(pub(crate) bytes::Bytes);

/// An operation or option that the bucket's conflict mode does not allow.
#[derive(Clone, Copy, Debug)]
pub enum ModeError {
    /// The named feature needs a `linearizable` bucket.
    NeedsLinearizable(&'static str),
    /// A condition of this name, in a bucket of this mode.
    Condition {
        name: &'static str,
        mode: &'static str,
    },
    LinearizableMinority(Quorum),
    LinearizableSloppy,
    LinearizableQueued,
    SiblingsIdempotencyKey,
    SiblingsQueued,
}

impl KeyError {
    /// Returns whether a write that failed with this error may have taken effect, or still may.
    pub fn may_have_applied(&self) -> bool {
        match self {
            Self::Failed { error, access, .. } => {
                *access == Access::Write && error.may_have_applied()
            }
            Self::Queue(PublishError::Unconfirmed) | Self::Internal => true,
            _ => false,
        }
    }
}

impl From<Denial> for KeyError {
    fn from(denial: Denial) -> Self {
        Self::Denied(denial)
    }
}

impl From<ModeError> for KeyError {
    fn from(error: ModeError) -> Self {
        Self::Mode(error)
    }
}

impl From<torc_redis::Error> for KeyError {
    fn from(error: torc_redis::Error) -> Self {
        Self::Command(Box::new(error))
    }
}
