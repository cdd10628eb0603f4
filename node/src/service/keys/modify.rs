//! Atomic read-modify-write of any keys of a `linearizable` bucket, by optimistic concurrency control.
//!
//! An attempt reads a snapshot into a [`Draft`], lets the caller change it, and commits the changes on the condition
//! that no key that was read has changed. A failed condition wrote nothing, so the attempt is repeated.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout_at};
use torc_protocol::client::ClientError;
use torc_protocol::record::Record;
use torc_protocol::register::{Condition, Outcome, Tags};
use torc_protocol::transaction::{FailureCause, InvalidTransaction, TXN_KEYS_MAX};
use torc_protocol::version::Digest;

use super::compute::ITEM_WORK;
use super::draft::{Draft, DraftKey, Entry, Need};
use super::{
    Access, Change, KeyError, Keys, OpenBucket, Precondition, ReadFrom, Request, Transacted,
    TxnOperation, WriteOptions,
};

const QUEUES: usize = 256;
const BACKOFF_MAX: Duration = Duration::from_millis(32);

/// Locks at which this node's attempts take turns after a conflict, chosen by the hash of a key. Without them, n
/// clients of one key would need about n² attempts.
#[derive(Debug)]
pub(super) struct RetryQueues(Vec<Mutex<()>>);

impl Default for RetryQueues {
    fn default() -> Self {
        Self((0..QUEUES).map(|_| Mutex::new(())).collect())
    }
}

/// The keys of an operation, and how it uses each.
#[derive(Debug, Default)]
pub(crate) struct KeySet {
    /// It stops growing once it exceeds the limit of a transaction.
    pub(super) keys: BTreeMap<Bytes, (Access, Need)>,
    /// How often a key was added.
    uses: usize,
}

impl KeySet {
    pub(crate) fn add(&mut self, key: &Bytes, access: Access, need: Need) {
        self.uses += 1;
        if self.keys.len() > TXN_KEYS_MAX {
            return;
        }
        let known = self.keys.entry(key.clone()).or_insert((access, need));
        known.1 = known.1.max(need);
        if access == Access::Write {
            known.0 = access;
        }
    }

    pub(crate) fn access(&self) -> Access {
        if self
            .keys
            .values()
            .any(|(access, _)| *access == Access::Write)
        {
            Access::Write
        } else {
            Access::Read
        }
    }

    /// Returns the number of distinct keys.
    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn check_len(&self) -> Result<(), KeyError> {
        if self.len() > TXN_KEYS_MAX {
            return Err(KeyError::InvalidTransaction(
                InvalidTransaction::TooManyKeys,
            ));
        }
        Ok(())
    }

    /// Estimates the work of evaluating commands on these keys, for [`Keys::compute`].
    pub(crate) fn work(&self, draft: &Draft) -> usize {
        // Each command may hash or copy a value, which is faster than parsing it.
        self.uses * (ITEM_WORK + draft.longest_value() / 8)
    }

    /// Checks the length of each key, and the caller's permission for it.
    pub(crate) fn authorize(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
    ) -> Result<(), KeyError> {
        let mut keys = self.keys.iter();
        keys.try_for_each(|(key, (access, _))| bucket.authorize_key(request.caller, *access, key))
    }
}

/// The state of a key at an earlier time, from [`Keys::observe`].
#[derive(Debug)]
pub(crate) struct Observed {
    pub(crate) key: Bytes,
    /// The digest of its value or tombstone.
    digest: Option<Digest>,
    is_live: bool,
}

impl Keys {
    /// Reads the state of some keys, for [`Self::modify_unless_changed`].
    pub(crate) async fn observe(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        keys: Vec<Bytes>,
    ) -> Result<Vec<Observed>, KeyError> {
        bucket.require_transactions()?;
        let mut observed = Vec::new();
        self.get_each(request, bucket, keys, |key, found| {
            observed.push(Observed {
                key,
                digest: found.record.as_ref().map(Record::digest),
                is_live: found.live().is_some(),
            });
            Ok(())
        })
        .await?;
        Ok(observed)
    }

    /// Applies `change` to `keys` atomically, and returns its result. `change` may run several times.
    ///
    /// # Errors
    /// [`ClientError::Contended`] if conflicts go on for the request's timeout. An error of `change` writes nothing.
    pub(crate) async fn modify<T>(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        keys: KeySet,
        change: impl Fn(&mut Draft) -> Result<T, KeyError>,
    ) -> Result<T, KeyError> {
        let result = self.modify_unless_changed(request, bucket, keys, &[], change);
        result.await?.ok_or(KeyError::Internal)
    }

    /// Like [`Self::modify`], but writes nothing and returns `None` if an observed key was written since.
    pub(crate) async fn modify_unless_changed<T>(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        mut keys: KeySet,
        observed: &[Observed],
        change: impl Fn(&mut Draft) -> Result<T, KeyError>,
    ) -> Result<Option<T>, KeyError> {
        for earlier in observed {
            keys.add(&earlier.key, Access::Read, Need::Metadata);
        }
        keys.authorize(request, bucket)?;
        bucket.require_transactions()?;
        keys.check_len()?;
        let deadline = Instant::now() + request.timeout;
        // A commit that starts later would probably time out, with an unknown outcome.
        let last_start = deadline - request.timeout / 4;
        let (mut turn, mut backoff) = (None, Duration::from_millis(1));
        while Instant::now() < last_start {
            if self
                .has_new_tombstone(request.until(deadline), bucket, observed)
                .await?
            {
                return Ok(None);
            }
            let mut draft = self
                .snapshot(request.until(deadline), bucket, &keys)
                .await?;
            let has_changed = |earlier: &Observed| {
                let digest = draft.keys.get(&earlier.key).and_then(|now| now.digest);
                digest != earlier.digest.filter(|_| earlier.is_live)
            };
            if observed.iter().any(has_changed) {
                return Ok(None);
            }
            let (work, left) = (keys.work(&draft), request.until(deadline).timeout);
            let result = self.compute(work, left, || change(&mut draft)).await??;
            let Some(conflict) = self.commit(request.until(deadline), bucket, draft).await? else {
                return Ok(Some(result));
            };
            if turn.is_some() {
                // The competitor may be another node.
                sleep(backoff.mul_f64(rand::random())).await;
                backoff = BACKOFF_MAX.min(backoff * 2);
            } else if observed.iter().all(|earlier| earlier.key != conflict) {
                let queue = &self.0.retries.0[bucket.token(&conflict).0 as usize % QUEUES];
                turn = timeout_at(last_start, queue.lock()).await.ok();
            } else {
                return Ok(None);
            }
        }
        self.runtime().metrics().on_shed_count("contended", 1);
        let maybe_applied = false;
        Err(self.error(ClientError::Contended { maybe_applied }, Access::Write))
    }

    /// Returns whether a key that was absent has been created since, even if it was deleted again. No condition can
    /// test the latter.
    async fn has_new_tombstone(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        observed: &[Observed],
    ) -> Result<bool, KeyError> {
        let absent = || observed.iter().filter(|earlier| !earlier.is_live);
        let keys = absent().map(|earlier| earlier.key.clone()).collect();
        let again = self.observe(request, bucket, keys).await?;
        // A tombstone that has disappeared was collected.
        let is_new = |(earlier, now): (&Observed, &Observed)| {
            now.digest.is_some() && now.digest != earlier.digest
        };
        Ok(absent().zip(&again).any(is_new))
    }

    /// Reads the needed keys of a `linearizable` bucket at one instant.
    pub(super) async fn snapshot(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        keys: &KeySet,
    ) -> Result<Draft, KeyError> {
        let needs = keys
            .keys
            .iter()
            .map(|(key, (_, need))| (key.clone(), *need));
        let needs: Vec<_> = needs.filter(|(_, need)| *need != Need::Nothing).collect();
        match &needs[..] {
            [] => return Ok(Draft::new(self, bucket)),
            [(key, _)] => {
                let found = self.get(request, bucket, key.clone(), ReadFrom::NoCache);
                let found = found.await?;
                let mut draft = Draft::new(self, bucket);
                draft.load(key.clone(), found.live().map(Record::digest), found.entry())?;
                return Ok(draft);
            }
            _ => {}
        }
        let read = |(key, need): &(Bytes, Need)| match need {
            Need::Value => TxnOperation::Get(key.clone(), Condition::default()),
            _ => TxnOperation::Check(key.clone(), Condition::default()),
        };
        let reads = needs.iter().map(read).collect();
        let Transacted::Committed(committed) = self.transact(request, bucket, reads, None).await?
        else {
            return Err(KeyError::Internal);
        };
        let mut draft = Draft::new(self, bucket);
        for ((key, _), result) in needs.into_iter().zip(&committed.results) {
            let entry = || Entry::stored(result.value.as_ref(), result.expiry);
            draft.load(key, result.digest, result.existed.then(entry))?;
        }
        Ok(draft)
    }

    /// Commits a draft. Returns a key that has changed since it was read, in which case nothing was written.
    async fn commit(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        draft: Draft,
    ) -> Result<Option<Bytes>, KeyError> {
        let (written, unchanged): (Vec<_>, Vec<_>) =
            draft.keys.iter().partition(|(_, state)| state.is_written);
        let prepare = |(key, state): (&Bytes, &DraftKey)| {
            let options = WriteOptions {
                precondition: Precondition {
                    condition: unchanged_since_read(state),
                    idempotency_key: None,
                },
                ..WriteOptions::default()
            };
            let put = |it: Entry| Change::put(it.value, it.content_type, it.expiry);
            let change = state.entry.clone().map_or(Change::Delete, put);
            let mut write = bucket.prepare(key.clone(), change, options)?;
            // A new expiry or name rewrites a value too.
            write.adds_data &= draft.has_new_values();
            Ok::<_, KeyError>(write)
        };
        match written[..] {
            // The snapshot is the instant at which the operation took effect.
            [] => return Ok(None),
            [only] if unchanged.is_empty() => {
                return match self.write(request, bucket, prepare(only)?).await {
                    Err(KeyError::NotApplied(Outcome::ConditionFailed(_))) => {
                        Ok(Some(only.0.clone()))
                    }
                    other => other.map(|_| None),
                };
            }
            _ => {}
        }
        let mut operations = Vec::new();
        for write in &written {
            operations.push(TxnOperation::Write(prepare(*write)?));
        }
        for (key, state) in &unchanged {
            let condition = unchanged_since_read(state);
            operations.push(TxnOperation::Check((*key).clone(), condition));
        }
        match self.transact(request, bucket, operations, None).await {
            Err(KeyError::TransactionFailed { failure, .. })
                if matches!(failure.cause, FailureCause::ConditionFailed(_)) =>
            {
                let failed = written.iter().chain(&unchanged).nth(failure.index.into());
                Ok(Some(failed.ok_or(KeyError::Internal)?.0.clone()))
            }
            other => other.map(|_| None),
        }
    }
}

fn unchanged_since_read(state: &DraftKey) -> Condition {
    Condition {
        if_match: state.digest.map(|digest| Tags::OneOf(vec![digest])),
        if_none_match: (state.was_read && state.digest.is_none()).then_some(Tags::Any),
    }
}
