//! Reads and deletes of several keys: atomic in a `linearizable` bucket, and key by key in an `lww` bucket.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use torc_protocol::record::Record;
use torc_protocol::register::{Condition, Outcome, Tags};
use torc_protocol::transaction::{FailureCause, TXN_READ_BYTES_MAX, TxnFailure};

use super::{
    Access, Change, Draft, Entry, Found, KeyError, KeySet, Keys, Need, OpenBucket, Precondition,
    ReadFrom, Request, WriteOptions,
};

/// Maximum reads or deletes in flight for one request.
const IN_FLIGHT: usize = 16;

/// The failure of an operation that takes many steps.
#[derive(Debug)]
pub(crate) enum BulkError {
    /// The error tells whether anything was written.
    Failed(KeyError),
    /// Some keys may have been deleted before this error.
    Interrupted(Box<BulkError>),
    /// It did not finish within this time, `deadline_max`.
    TimedOut(Duration),
}

impl From<KeyError> for BulkError {
    fn from(error: KeyError) -> Self {
        Self::Failed(error)
    }
}

impl BulkError {
    pub(super) fn after_writes(self, has_written: bool) -> Self {
        match self {
            Self::Failed(_) | Self::TimedOut(_) if has_written => Self::Interrupted(Box::new(self)),
            _ => self,
        }
    }
}

impl Keys {
    /// Reads keys concurrently. In a `linearizable` bucket, the results are those of reading one after the other.
    pub(crate) async fn get_in_order(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        keys: &[Bytes],
    ) -> Vec<Result<Found, KeyError>> {
        let mut results = self.get_all(request, bucket, keys).await;
        // A key that is the same in two rounds had that state between them, after all reads that are settled. The first
        // key that differs takes effect in the second round, so the keys after it need another one.
        let mut settled = 1;
        while bucket.supports_conditions() && settled < keys.len() {
            let again = self.get_all(request, bucket, &keys[settled..]).await;
            let mut is_settling = true;
            for (earlier, later) in results[settled..].iter_mut().zip(again) {
                settled += usize::from(is_settling);
                let is_same = match (&*earlier, &later) {
                    (Ok(earlier), Ok(later)) => {
                        let digest = |found: &Found| found.record.as_ref().map(Record::digest);
                        digest(earlier) == digest(later)
                    }
                    // An error takes no place in the order.
                    (_, Err(_)) => true,
                    (Err(_), Ok(_)) => false,
                };
                is_settling &= is_same;
                *earlier = later;
            }
        }
        results
    }

    async fn get_all(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        keys: &[Bytes],
    ) -> Vec<Result<Found, KeyError>> {
        let get = |key: &Bytes| self.get(request, bucket, key.clone(), ReadFrom::Replicas(None));
        match keys {
            [key] => vec![get(key).await],
            _ => join_all(keys.iter().map(get)).await,
        }
    }

    /// Reads keys independently, and passes the results to `visit` in the order of `keys`.
    pub(super) async fn get_each(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        keys: Vec<Bytes>,
        mut visit: impl FnMut(Bytes, Found) -> Result<(), KeyError>,
    ) -> Result<(), KeyError> {
        for keys in keys.chunks(IN_FLIGHT) {
            for (key, found) in keys.iter().zip(self.get_all(request, bucket, keys).await) {
                visit(key.clone(), found?)?;
            }
        }
        Ok(())
    }

    /// Reads keys of a bucket without siblings. Changes to the draft have no effect.
    pub(crate) async fn get_many(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        keys: &KeySet,
    ) -> Result<Draft, KeyError> {
        keys.authorize(request, bucket)?;
        if bucket.supports_conditions() {
            return self.snapshot(request, bucket, keys).await;
        }
        let (mut draft, mut bytes) = (Draft::new(self, bucket), 0);
        let load = |key: Bytes, found: Found| {
            let entry = match keys.0.get(&key) {
                Some((_, Need::Value)) => found.entry(),
                _ => found.live().map(|it| Entry::stored(None, it.expiry())),
            };
            bytes += entry.as_ref().map_or(0, |entry| entry.value.len());
            if bytes > TXN_READ_BYTES_MAX && keys.0.len() > 1 {
                let (cause, replayed) = (FailureCause::TooLarge, false);
                let failure = TxnFailure { index: 0, cause };
                return Err(KeyError::TransactionFailed { failure, replayed });
            }
            draft.load(key, None, entry)
        };
        let all = keys.0.keys().cloned().collect();
        self.get_each(request, bucket, all, load).await?;
        Ok(draft)
    }

    /// Deletes keys of a bucket without siblings, and returns how many existed. In an `lww` bucket, that number comes
    /// from a separate read.
    pub(crate) async fn delete_many(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        keys: &[Bytes],
    ) -> Result<usize, BulkError> {
        if let ([key], true) = (keys, bucket.supports_conditions()) {
            return Ok(self.delete_existing(request, bucket, key).await?.into());
        }
        let mut set = KeySet::default();
        for key in keys {
            set.add(key, Access::Write, Need::Metadata);
        }
        let delete = |draft: &mut Draft| Ok(keys.iter().filter_map(|it| draft.delete(it)).count());
        if bucket.supports_conditions() {
            return Ok(self.modify(request, bucket, set, delete).await?);
        }
        let existed = delete(&mut self.get_many(request, bucket, &set).await?)?;
        self.delete_each(request, bucket, keys).await?;
        Ok(existed)
    }

    async fn delete_existing(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        key: &Bytes,
    ) -> Result<bool, KeyError> {
        let condition = Condition {
            if_match: Some(Tags::Any),
            if_none_match: None,
        };
        let options = WriteOptions {
            precondition: Precondition {
                condition,
                idempotency_key: None,
            },
            ..WriteOptions::default()
        };
        let write = bucket.prepare(key.clone(), Change::Delete, options)?;
        match self.write(request, bucket, write).await {
            Err(KeyError::NotApplied(Outcome::ConditionFailed(_))) => Ok(false),
            other => other.map(|_| true),
        }
    }

    /// Deletes keys independently, up to the first failure.
    pub(super) async fn delete_each(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        keys: &[Bytes],
    ) -> Result<(), BulkError> {
        let delete = async |key: Bytes| {
            let write = bucket.prepare(key, Change::Delete, WriteOptions::default())?;
            self.write(request, bucket, write).await
        };
        let mut has_written = false;
        for keys in keys.chunks(IN_FLIGHT) {
            let deletes: Vec<_> = keys.iter().map(|key| delete(key.clone())).collect();
            let results = join_all(deletes).await;
            has_written |= results
                .iter()
                .any(|it| it.as_ref().err().is_none_or(KeyError::may_have_applied));
            if let Some(error) = results.into_iter().find_map(Result::err) {
                return Err(BulkError::from(error).after_writes(has_written));
            }
        }
        Ok(())
    }
}
