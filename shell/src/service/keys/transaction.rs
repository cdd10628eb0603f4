//! Transactions: operations on several keys of one `linearizable` bucket that take effect together, or not at all.
//!
//! Invariant: every key is authorized and every limit checked before the core locks anything, and a commit is never
//! turned into an error afterwards. The caller counts its keys against the rate limits, with [`Keys::pace`].
//! A transaction invalidates nothing, because the read cache holds only `lww` buckets.

use std::time::Duration;

use bytes::Bytes;
use torc_protocol::client::{ClientOp, ClientReply};
use torc_protocol::register::{Condition, Outcome};
use torc_protocol::transaction::{Transaction, TxnAction, TxnOp, TxnOutcome, TxnResult};

use super::write::Plan;
use super::{Access, KeyError, Keys, OpenBucket, Request, Write};
use crate::memory_budget::{SMALL, Share};
use crate::runtime::tenants::Overdrafts;

/// The memory that is reserved for a transaction's gets before it runs, at most.
const RESERVED_BYTES_MAX: usize = 1 << 20;
/// A transaction gets one `deadline` for every so many keys.
const KEYS_PER_DEADLINE: usize = 500;

/// One operation of a transaction. If its condition does not hold, the whole transaction fails.
#[derive(Debug)]
pub enum TxnOperation {
    /// Returns the key's value, if it has one.
    Get(Bytes, Condition),
    /// Only tests the condition.
    Check(Bytes, Condition),
    /// From [`OpenBucket::prepare`], with the default delivery. Its own idempotency key is ignored.
    Write(Write),
}

/// A transaction that took effect.
#[derive(Debug)]
pub enum Transacted {
    Committed(Committed),
    /// An earlier request with the same idempotency key committed. See [`TxnOutcome::Replayed`] for its results.
    Replayed(Option<Committed>),
}

/// The results of a transaction. Its values count against [`Keys::memory`] until this is dropped.
#[derive(Debug)]
pub struct Committed {
    /// One for each operation, in order.
    pub results: Vec<TxnResult>,
    _share: Option<Share>,
    _overdraft: Option<Overdrafts>,
}

impl TxnOperation {
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Get(key, _) | Self::Check(key, _) => key,
            Self::Write(write) => write.key(),
        }
    }

    fn write(&self) -> Option<&Write> {
        match self {
            Self::Get(..) | Self::Check(..) => None,
            Self::Write(write) => Some(write),
        }
    }

    /// Returns the value of a put; otherwise nothing.
    pub fn value(&self) -> &[u8] {
        self.write().map_or(&[], Write::value)
    }

    pub fn access(&self) -> Access {
        match self {
            Self::Get(..) | Self::Check(..) => Access::Read,
            Self::Write(_) => Access::Write,
        }
    }

    fn into_op(self, value_bytes_max: usize) -> Result<TxnOp, KeyError> {
        let (key, action) = match self {
            Self::Get(key, condition) => (key, TxnAction::Get(condition)),
            Self::Check(key, condition) => (key, TxnAction::Check(condition)),
            Self::Write(write) if write.value().len() > value_bytes_max => {
                return Err(KeyError::ValueTooLarge(value_bytes_max));
            }
            Self::Write(Write { key, plan, .. }) => match plan {
                Plan::Consensus(update) => (key, TxnAction::Write(*update)),
                Plan::Blind(..) => return Err(super::ModeError::LinearizableQueued.into()),
            },
        };
        Ok(TxnOp { key, action })
    }
}

impl OpenBucket {
    /// Refuses a bucket whose conflict mode has no transactions.
    pub fn require_transactions(&self) -> Result<(), KeyError> {
        self.require_linearizable("a transaction")
    }
}

impl Keys {
    /// Runs `operations` in order, as one strictly serializable step. Each sees the earlier ones.
    ///
    /// The first key records `idempotency_key`, which comes from [`torc_protocol::register::Update::hash_key`].
    ///
    /// # Errors
    /// [`KeyError::TransactionFailed`] names an operation that the keys' state rules out. Only [`KeyError::Failed`]
    /// and [`KeyError::Internal`] can leave the outcome unknown.
    pub async fn transact(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        operations: Vec<TxnOperation>,
        idempotency_key: Option<u64>,
    ) -> Result<Transacted, KeyError> {
        for operation in &operations {
            bucket.authorize_key(request.caller, operation.access(), operation.key())?;
        }
        bucket.require_transactions()?;
        let writes = operations.iter().filter_map(TxnOperation::write);
        let request = self.check_quota(request, bucket, writes).await?;
        let value_bytes_max = self.settings().limits.value_bytes;
        let ops = operations.into_iter().map(|it| it.into_op(value_bytes_max));
        let transaction = Transaction {
            ops: ops.collect::<Result<_, _>>()?,
            idempotency_key,
        };
        transaction
            .validate()
            .map_err(KeyError::InvalidTransaction)?;
        let access = if transaction.is_read_only() {
            Access::Read
        } else {
            Access::Write
        };
        let share = self.reserve_for_gets(&transaction, access)?;
        let op = ClientOp::Transact(Box::new(transaction));
        let outcome = match self.run_atomic(request, bucket.id(), op).await? {
            ClientReply::Transacted(outcome) => outcome,
            other => return Err(self.failure(&other, access)),
        };
        match outcome {
            TxnOutcome::Committed(results) => self
                .count_values(results, share, access)
                .map(Transacted::Committed),
            TxnOutcome::Replayed(results) => results
                .map(|results| self.count_values(results, share, access))
                .transpose()
                .map(Transacted::Replayed),
            TxnOutcome::NotWritten(error) => Err(KeyError::NotWritten(error)),
            TxnOutcome::Failed { failure, replayed } => {
                Err(KeyError::TransactionFailed { failure, replayed })
            }
            TxnOutcome::KeyReused => Err(KeyError::NotApplied(Outcome::KeyReused)),
            TxnOutcome::TooManyKeys => Err(KeyError::NotApplied(Outcome::TooManyKeys)),
        }
    }

    /// Reserves memory for small values. The real sizes are known only after the commit.
    fn reserve_for_gets(
        &self,
        transaction: &Transaction,
        access: Access,
    ) -> Result<Option<Share>, KeyError> {
        let is_get = |op: &&TxnOp| matches!(op.action, TxnAction::Get(_));
        let gets = transaction.ops.iter().filter(is_get).count();
        if gets > 0 && access == Access::Write && self.tenant().overdrafts.exist() {
            return Err(self.out_of_memory());
        }
        self.reserve_for_values(gets)
    }

    pub(super) fn reserve_for_values(&self, count: usize) -> Result<Option<Share>, KeyError> {
        let mut share = None;
        self.widen(&mut share, (count * SMALL).min(RESERVED_BYTES_MAX))?;
        Ok(share)
    }

    /// Returns the time that a transaction on this many keys gets beyond `deadline`, unless its client sets one.
    pub fn extra_time(&self, keys: usize) -> Duration {
        let settings = self.settings();
        let further = keys.saturating_sub(KEYS_PER_DEADLINE) as f64 / KEYS_PER_DEADLINE as f64;
        let extra = settings.deadline.mul_f64(further);
        extra.min(settings.deadline_max.saturating_sub(settings.deadline))
    }

    fn count_values(
        &self,
        results: Vec<TxnResult>,
        mut share: Option<Share>,
        access: Access,
    ) -> Result<Committed, KeyError> {
        let values = results.iter().filter_map(|result| result.value.as_ref());
        let uncounted = values.filter(|value| !self.is_budgeted(&value.value_bytes()));
        let bytes = uncounted.map(|value| value.as_bytes().len()).sum();
        let fits = self.memory().widen(&mut share, bytes);
        if !fits && access == Access::Read {
            return Err(self.out_of_memory());
        }
        Ok(Committed {
            results,
            _share: share,
            _overdraft: (!fits).then(|| self.tenant().overdrafts.clone()),
        })
    }
}
