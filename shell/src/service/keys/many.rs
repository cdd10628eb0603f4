//! Reads and deletes of a few keys, within one deadline.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::Instant;
use torc_protocol::record::Record;
use torc_protocol::register::{Condition, Outcome, Tags};
use torc_ring::Quorum;

use super::bulk::IN_FLIGHT;
use super::{
    Change, Found, KeyError, Keys, OpenBucket, Precondition, ReadFrom, Request, WriteOptions,
};
use crate::memory_budget::SMALL;

/// [`Keys::get_small`] gives up on the remaining keys after this long without a result.
const STRAGGLER_WAIT: Duration = Duration::from_millis(50);

impl Keys {
    /// Reads keys independently, and returns the small values and absent keys. The result is `None` for any other key,
    /// for one that fails or is much slower than the others, and for all keys under a rate limit.
    pub async fn get_small(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        keys: &[Bytes],
        r: Option<Quorum>,
    ) -> Vec<Option<Found>> {
        let mut results: Vec<Option<Found>> = keys.iter().map(|_| None).collect();
        if keys.is_empty() || bucket.keeps_siblings() || self.limits_rate(request.caller) {
            return results;
        }
        let deadline = Instant::now() + request.timeout;
        let get = |at: usize| {
            let get = self.get(
                request.until(deadline),
                bucket,
                keys[at].clone(),
                ReadFrom::Replicas(r),
            );
            get.map(move |found| (at, found))
        };
        let mut reads = futures_util::stream::iter(0..keys.len())
            .map(get)
            .buffer_unordered(self.concurrency(keys.len()));
        let is_small = |found: &Found| {
            !found.is_collection() && found.record.as_ref().map_or(0, Record::len) <= SMALL
        };
        let mut next = reads.next().await;
        while let Some((at, found)) = next {
            results[at] = found.ok().filter(is_small);
            next = tokio::time::timeout(STRAGGLER_WAIT, reads.next())
                .await
                .unwrap_or(None);
        }
        results
    }

    /// Reads keys concurrently. In a `linearizable` bucket, the results are those of reading one after the other.
    pub async fn get_in_order(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        keys: &[Bytes],
    ) -> Vec<Result<Found, KeyError>> {
        let deadline = Instant::now() + request.timeout;
        let mut results = self.get_all(request, bucket, keys).await;
        // A key that is the same in two rounds had that state between them, after all reads that are settled. The first
        // key that differs takes effect in the second round, so the keys after it need another one.
        let mut settled = 1;
        while bucket.supports_conditions() && settled < keys.len() {
            let again = self
                .get_all(request.until(deadline), bucket, &keys[settled..])
                .await;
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

    pub(super) async fn get_all(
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
    pub async fn get_each(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        keys: Vec<Bytes>,
        mut visit: impl FnMut(Bytes, Found) -> Result<(), KeyError>,
    ) -> Result<(), KeyError> {
        let deadline = Instant::now() + request.timeout;
        for keys in keys.chunks(IN_FLIGHT) {
            let request = request.until(deadline);
            for (key, found) in keys.iter().zip(self.get_all(request, bucket, keys).await) {
                visit(key.clone(), found?)?;
            }
        }
        Ok(())
    }

    /// Deletes a key of a `linearizable` bucket, and returns whether it existed.
    pub async fn delete_existing(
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
}
