//! Transactions as front ends see them: the request, its outcome, and events for metrics.
//!
//! A front end submits [`ClientOp::Transact`](crate::io::client::ClientOp::Transact) to any shard. The response
//! is [`ClientReply::Transacted`](crate::io::client::ClientReply::Transacted), or a failure whose
//! [`may_have_applied`](crate::io::client::ClientError::may_have_applied) tells `unknown` from `not-written`. Under
//! an idempotency key, [`excludes_earlier_commit`](crate::io::client::ClientError::excludes_earlier_commit) does.

use std::collections::BTreeSet;

use bytes::Bytes;
use torc_ring::{BucketId, Feature};

use crate::conflict::register::Update;
pub use crate::conflict::register::{
    FailureCause, KEPT_RESULTS_MAX, KEPT_VALUE_BYTES_MAX, TXN_READ_BYTES_MAX, TxnAction,
    TxnFailure, TxnResult,
};
use crate::io::client::ClientError;
use crate::io::program::ProgramLimits;
use crate::types::record::KEY_LEN_MAX;

/// Maximum number of distinct keys in a transaction.
pub const TXN_KEYS_MAX: usize = 10_000;
/// Maximum number of operations in a transaction.
pub const TXN_OPS_MAX: usize = 20_000;
/// Maximum total length of a transaction's distinct keys, in bytes.
pub const TXN_KEY_BYTES_MAX: usize = 1 << 20;
/// Maximum total length of the values that a transaction writes, in bytes.
pub const TXN_WRITE_BYTES_MAX: usize = 4 << 20;
/// Maximum number of distinct keys until the cluster supports [`Feature::BusyKeys`].
pub const NARROW_KEYS_MAX: usize = 256;
/// Likewise for their total length, in bytes.
const NARROW_KEY_BYTES_MAX: usize = 64 << 10;

/// Whether a transaction or a program is within the limits of every cluster version that has transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Width {
    Narrow,
    Wide,
}

impl Width {
    /// Checks the limits on distinct keys and on operations.
    pub(crate) fn of<'a>(
        keys: &(impl ExactSizeIterator<Item = &'a Bytes> + Clone),
        ops: usize,
        limits: &ProgramLimits,
    ) -> Result<Self, InvalidTransaction> {
        let lengths = || keys.clone().map(Bytes::len);
        let (count, bytes) = (keys.len(), lengths().sum::<usize>());
        Err(if count == 0 {
            InvalidTransaction::Empty
        } else if lengths().any(|len| len == 0 || len > KEY_LEN_MAX) {
            InvalidTransaction::KeyLength
        } else if count > limits.keys {
            InvalidTransaction::TooManyKeys
        } else if ops > TXN_OPS_MAX {
            InvalidTransaction::TooManyOps
        } else if bytes > limits.key_bytes {
            InvalidTransaction::KeysTooLarge
        } else if count > NARROW_KEYS_MAX || ops > KEPT_RESULTS_MAX || bytes > NARROW_KEY_BYTES_MAX
        {
            return Ok(Self::Wide);
        } else {
            return Ok(Self::Narrow);
        })
    }

    pub(crate) fn required_feature(self) -> Feature {
        match self {
            Self::Narrow => Feature::Transactions,
            Self::Wide => Feature::BusyKeys,
        }
    }
}

/// Operations on keys of one `linearizable` bucket that take effect together, or not at all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// Run in order. A key may appear several times, and each operation sees the earlier ones. The first key
    /// stores the idempotency key.
    pub ops: Vec<TxnOp>,
    /// The client's idempotency key, hashed by [`Update::hash_key`](crate::register::Update::hash_key). A transaction
    /// without writes ignores it.
    pub idempotency_key: Option<u64>,
}

/// One operation of a [`Transaction`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnOp {
    /// 1..=1024 bytes.
    pub key: Bytes,
    /// What to do with the key.
    pub action: TxnAction,
}

/// Why a [`Transaction`] is refused before anything is locked. For a program, its [`ProgramLimits`] apply instead of
/// the numbers here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum InvalidTransaction {
    /// It has no operations.
    #[error("a transaction needs at least one operation")]
    Empty,
    /// A key is empty or too long.
    #[error("a key must have 1 to {KEY_LEN_MAX} bytes")]
    KeyLength,
    /// More than [`TXN_OPS_MAX`] operations.
    #[error("a transaction may have at most {TXN_OPS_MAX} operations")]
    TooManyOps,
    /// More than [`TXN_KEYS_MAX`] distinct keys.
    #[error("a transaction may use at most {TXN_KEYS_MAX} distinct keys")]
    TooManyKeys,
    /// The distinct keys exceed [`TXN_KEY_BYTES_MAX`].
    #[error("a transaction's keys may have at most {TXN_KEY_BYTES_MAX} bytes in total")]
    KeysTooLarge,
    /// The written values exceed [`TXN_WRITE_BYTES_MAX`].
    #[error("a transaction may write at most {TXN_WRITE_BYTES_MAX} bytes of values")]
    ValuesTooLarge,
}

impl Transaction {
    /// Checks the limits. The coordinator does so too.
    ///
    /// # Errors
    /// With the first limit that is exceeded.
    pub fn validate(&self) -> Result<(), InvalidTransaction> {
        self.width().map(drop)
    }

    pub(crate) fn width(&self) -> Result<Width, InvalidTransaction> {
        let keys: BTreeSet<&Bytes> = self.ops.iter().map(|op| &op.key).collect();
        let width = Width::of(
            &keys.iter().copied(),
            self.ops.len(),
            &ProgramLimits::SHARED,
        )?;
        if self.written_bytes() > TXN_WRITE_BYTES_MAX {
            return Err(InvalidTransaction::ValuesTooLarge);
        }
        Ok(width)
    }

    /// Returns the newest feature that its operations need.
    pub(crate) fn required_feature(&self) -> Feature {
        let has_value_condition = |op: &TxnOp| {
            let of_update = op.action.update().and_then(Update::required_feature);
            op.action.condition().needs_value() || of_update == Some(Feature::ValueConditions)
        };
        if self.ops.iter().any(has_value_condition) {
            return Feature::ValueConditions;
        }
        Feature::Transactions
    }

    /// Returns whether it has only gets and checks, and so is a consistent snapshot of its keys.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.ops.iter().all(|op| op.action.update().is_none())
    }

    /// Returns the total length of the values that it writes, in bytes.
    #[must_use]
    pub fn written_bytes(&self) -> usize {
        let updates = self.ops.iter().filter_map(|op| op.action.update());
        updates.map(|update| update.value.len()).sum()
    }
}

/// The definite outcome of a [`Transaction`]. Only the first two mean that it took effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnOutcome {
    /// It committed. There is one result per operation, in order.
    Committed(Vec<TxnResult>),
    /// An earlier request with this idempotency key committed, and these are its results. A get that `existed` has no
    /// `value` if that was beyond [`KEPT_VALUE_BYTES_MAX`]. `None` if it has more than [`KEPT_RESULTS_MAX`]
    /// operations, or committed before the cluster supported [`torc_ring::Feature::TransactionReplay`].
    Replayed(Option<Vec<TxnResult>>),
    /// It failed with this error, and no earlier request with its idempotency key has committed either.
    NotWritten(ClientError),
    /// An operation failed, and nothing was written. If several would fail, this names any one of them.
    Failed {
        /// The operation and the cause.
        failure: TxnFailure,
        /// This is the failure of an earlier request with the same idempotency key.
        replayed: bool,
    },
    /// The idempotency key was used for a different request with the same first key.
    KeyReused,
    /// The first key cannot record another idempotency key yet.
    TooManyKeys,
}

/// Something to count about transactions, as [`Event::Transaction`](crate::io::shard::Event::Transaction).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnEvent {
    /// A transaction with writes committed.
    Committed,
    /// A transaction without writes succeeded.
    Snapshot {
        /// Its keys changed while it read them, so it had to hold them or, before [`Feature::BusyKeys`], lock them.
        locked: bool,
    },
    /// A request repeated an idempotency key, and got the first one's status.
    Replayed,
    /// An attempt ended without a commit. After a conflict the coordinator tries again.
    Aborted {
        /// `condition` (an operation failed), `conflict`, `timeout`, `unavailable`, `idempotency_key`.
        cause: &'static str,
    },
    /// The coordinator could not learn whether a transaction committed.
    Unknown,
    /// A transaction or a single-key request met another transaction's intent, and had to wait.
    Waited,
    /// A replica began to settle the intents or the commit record that an attempt had left in one shard.
    Recovered,
}

/// The unfinished transactions in one shard's stored registers, as
/// [`Event::Intents`](crate::io::shard::Event::Intents). Each report replaces the shard's previous one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IntentStatus {
    /// Registers that may hold an intent or a commit record.
    pub unsettled: u64,
    /// Registers with one that this replica has failed to settle for five seconds.
    pub stuck: u64,
    /// The oldest of those, at most [`IntentStatus::LISTED_MAX`].
    pub oldest: Vec<StuckIntent>,
}

impl IntentStatus {
    /// Maximum length of [`IntentStatus::oldest`].
    pub const LISTED_MAX: usize = 16;
}

/// An intent or commit record that cannot be settled, usually because a key of its transaction has no majority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StuckIntent {
    /// The bucket.
    pub bucket: BucketId,
    /// The key that holds it.
    pub key: Bytes,
    /// The key that decides its transaction.
    pub primary: Bytes,
    /// Microseconds since this replica first saw it.
    pub age_us: u64,
}
