//! Atomic read-modify-write of any keys of a `linearizable` bucket. The core queues, runs and commits the function; this
//! module authorizes it and applies the node's limits.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use torc_protocol::client::{ClientError, ClientOp, ClientReply};
use torc_protocol::io::program::{
    Draft, DraftError, Evaluation, KeyUse, Need, Program, ProgramOutput,
};
use torc_protocol::record::Record;
use torc_protocol::transaction::{InvalidTransaction, TXN_KEYS_MAX, TxnOutcome};
use torc_protocol::version::Digest;

use super::quota::NUMBER_BYTES_MAX;
use super::{Access, KeyError, Keys, OpenBucket, Request};
use crate::memory_budget::{SMALL, Share};
use crate::runtime::shard_task::Evaluator;
use crate::service::auth::Caller;

/// The keys of an operation, and how it uses each.
#[derive(Debug, Default)]
pub(crate) struct KeySet {
    /// It stops growing once it exceeds the limit of a transaction.
    keys: BTreeMap<Bytes, KeyUse>,
    /// How often a key was added.
    uses: usize,
    /// The size of the operation's values, in bytes.
    pub(crate) bytes: usize,
}

/// The state of a key at an earlier time, from [`Keys::observe`].
#[derive(Debug)]
pub(crate) struct Observed {
    pub(crate) key: Bytes,
    /// The digest of its value or tombstone.
    digest: Option<Digest>,
    is_live: bool,
}

/// The result of one run of a function, and the memory of the values that it has put. Its caller takes it once.
type Run<T> = Mutex<Option<(Result<T, KeyError>, Option<Share>)>>;

impl KeySet {
    pub(crate) fn add(&mut self, key: &Bytes, access: Access, need: Need) {
        self.uses += 1;
        if self.keys.len() <= TXN_KEYS_MAX {
            let writes = access == Access::Write;
            self.keys
                .entry(key.clone())
                .or_default()
                .merge(KeyUse { need, writes });
        }
    }

    pub(crate) fn access(&self) -> Access {
        if self.keys.values().any(|it| it.writes) {
            Access::Write
        } else {
            Access::Read
        }
    }

    /// Returns the number of distinct keys.
    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Checks the length of each key, and the caller's permission for it.
    pub(crate) fn authorize(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
    ) -> Result<(), KeyError> {
        self.keys.iter().try_for_each(|(key, key_use)| {
            let access = if key_use.writes {
                Access::Write
            } else {
                Access::Read
            };
            bucket.authorize_key(request.caller, access, key)
        })
    }
}

impl Observed {
    /// Returns whether the key has been written since. The draft must have its metadata.
    pub(crate) fn has_changed(&self, draft: &Draft) -> bool {
        draft.has_changed(&self.key, self.digest, self.is_live)
    }
}

impl From<DraftError> for KeyError {
    fn from(error: DraftError) -> Self {
        match error {
            DraftError::ValueTooLarge(limit) => Self::ValueTooLarge(limit),
            DraftError::ValuesTooLarge => {
                Self::InvalidTransaction(InvalidTransaction::ValuesTooLarge)
            }
        }
    }
}

impl Keys {
    /// Reads the state of some keys, for a later test whether they have changed.
    pub(crate) async fn observe(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        keys: Vec<Bytes>,
    ) -> Result<Vec<Observed>, KeyError> {
        bucket.require_transactions()?;
        let mut observed = Vec::new();
        let read = self.get_each(request, bucket, keys, |key, found| {
            observed.push(Observed {
                key,
                digest: found.record.as_ref().map(Record::digest),
                is_live: found.live().is_some(),
            });
            Ok(())
        });
        let check = |caller: &Caller| Ok(caller.authenticate().map(drop)?);
        request.caller.while_authorized(self, check, read).await?;
        Ok(observed)
    }

    /// Runs `function` on `keys` atomically, and returns its result. It may run several times.
    ///
    /// # Errors
    /// An error of `function` writes nothing. Only [`KeyError::Failed`] and [`KeyError::Internal`] can leave the outcome
    /// unknown.
    pub(crate) async fn execute<T: Send + 'static>(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        mut keys: KeySet,
        function: impl Fn(&mut Draft) -> Result<T, KeyError> + Send + Sync + 'static,
    ) -> Result<T, KeyError> {
        keys.authorize(request, bucket)?;
        bucket.require_transactions()?;
        let access = keys.access();
        let full = (access == Access::Write)
            .then(|| self.exceeded_quota(bucket))
            .flatten();
        for key_use in keys.keys.values_mut().filter(|_| full.is_some()) {
            key_use.need = key_use.need.max(Need::Metadata);
        }
        let values = keys
            .keys
            .values()
            .filter(|it| it.need == Need::Value)
            .count();
        let _read = self.reserve_for_values(values.saturating_sub(1))?;
        let service = self.clone();
        let function = move |draft: &mut Draft| {
            let mut share = None;
            let result = function(draft).and_then(|output| {
                if let Some(full) = full.as_ref().filter(|_| draft.has_grown(NUMBER_BYTES_MAX)) {
                    return Err(KeyError::QuotaExceeded(Box::new(full.clone())));
                }
                if draft.put_bytes() > SMALL {
                    service.widen(&mut share, draft.put_bytes())?;
                }
                Ok(output)
            });
            let is_ok = result.is_ok();
            let output = ProgramOutput::new(Run::new(Some((result, share))));
            if is_ok { Ok(output) } else { Err(output) }
        };
        let program = Program {
            keys: keys.keys,
            steps: keys.uses,
            bytes: keys.bytes,
            value_bytes_max: self.settings().limits.value_bytes,
            is_long: false,
            function: Box::new(function),
        };
        match self
            .run_atomic(request, bucket.id(), ClientOp::Execute(Arc::new(program)))
            .await?
        {
            ClientReply::Executed(output) => {
                let run = output.get::<Run<T>>().and_then(|run| run.lock().take());
                run.ok_or(KeyError::Internal)?.0
            }
            ClientReply::Transacted(TxnOutcome::Failed { failure, replayed }) => {
                Err(KeyError::TransactionFailed { failure, replayed })
            }
            ClientReply::Failed(ClientError::InvalidTransaction(error)) => {
                Err(KeyError::InvalidTransaction(error))
            }
            ClientReply::Failed(error @ ClientError::Contended { .. }) => {
                self.runtime().metrics().on_shed_count("contended", 1);
                Err(self.error(error, access))
            }
            other => Err(self.failure(&other, access)),
        }
    }

    /// Returns the function with which shards run programs that may take long.
    pub(crate) fn evaluator(&self) -> Evaluator {
        let keys = self.clone();
        Arc::new(move |mut evaluation: Box<Evaluation>| {
            let keys = keys.with_tenant(keys.runtime().tenant_of(Some(evaluation.bucket)));
            Box::pin(async move {
                let (work, timeout) = (evaluation.work(), keys.settings().deadline);
                // Without a free thread it has no outputs, which fails its programs as overloaded.
                let _ = keys.compute(work, timeout, || evaluation.run()).await;
                evaluation
            })
        })
    }
}
