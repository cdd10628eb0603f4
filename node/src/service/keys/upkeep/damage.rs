//! Keeps the list of damaged collections for the node's status. A key stays on it until it is deleted or replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use torc_protocol::record::Record;
use torc_protocol::types::hidden::is_hidden;
use torc_protocol::version::Digest;
use torc_redis::upkeep::{self, Head};
use torc_ring::BucketId;

use super::{BulkError, Goal, Job, Keys};
use crate::service::keys::ReadFrom;

const KEYS_MAX: usize = 1_000;
const INTERVAL: Duration = Duration::from_secs(2);
/// The pause after checking the keys is at least this many times its duration.
const PAUSE_FACTOR: u32 = 4;

#[derive(Debug, Default)]
pub(in crate::service::keys) struct Damage {
    /// Each with the digest of the head that was confirmed to be damaged.
    keys: Mutex<BTreeMap<(BucketId, Bytes), Option<Digest>>>,
    /// The buckets with keys that did not fit.
    overflowed: Mutex<BTreeSet<BucketId>>,
}

impl Damage {
    /// Records that a request has missed a page of this collection.
    pub(in crate::service::keys) fn suspect(&self, bucket: BucketId, key: &[u8]) {
        let mut keys = self.keys.lock();
        if keys.len() >= KEYS_MAX {
            self.overflowed.lock().insert(bucket);
        } else if !is_hidden(key) {
            keys.entry((bucket, Bytes::copy_from_slice(key)))
                .or_default();
        }
    }

    /// Returns whether any collection of this bucket is known or suspected to be damaged.
    pub(super) fn has_any(&self, bucket: BucketId) -> bool {
        self.keys.lock().keys().any(|(id, _)| *id == bucket)
            || self.overflowed.lock().contains(&bucket)
    }

    /// Returns, once, whether all listed keys are repaired and this bucket may have others.
    pub(super) fn take_overflow(&self, bucket: BucketId) -> bool {
        self.keys.lock().is_empty() && self.overflowed.lock().remove(&bucket)
    }
}

pub(super) async fn run(node: &Keys) {
    let (list, mut pause) = (&node.inner.damage.keys, INTERVAL);
    loop {
        sleep(pause).await;
        let (began, suspects) = (Instant::now(), list.lock().clone());
        let mut damaged = BTreeMap::<String, Vec<Bytes>>::new();
        for (id, mut confirmed) in suspects {
            let Some(job) = Job::new(node, id.0, Goal::Collect) else {
                list.lock().remove(&id);
                continue;
            };
            // After a failure, the key stays as it is.
            if let Ok(digest) = check(&job, &id.1, confirmed).await {
                confirmed = digest;
                match digest {
                    Some(_) => list.lock().insert(id.clone(), digest),
                    None => list.lock().remove(&id),
                };
            }
            if confirmed.is_some() {
                damaged
                    .entry(job.bucket.name().to_owned())
                    .or_default()
                    .push(id.1);
            }
        }
        node.runtime()
            .update_state(|state| state.damaged_keys = Arc::new(damaged));
        pause = INTERVAL.max(began.elapsed() * PAUSE_FACTOR);
    }
}

/// Returns the digest of the key's head if the collection is damaged.
async fn check(
    job: &Job,
    key: &Bytes,
    confirmed: Option<Digest>,
) -> Result<Option<Digest>, BulkError> {
    let found = job
        .keys
        .get(job.request(), &job.bucket, key.clone(), ReadFrom::NoCache)
        .await?;
    let Some(head) = found.entry().and_then(|entry| Head::of(key, &entry)) else {
        return Ok(None);
    };
    let digest = found.live().map(Record::digest);
    let is_damaged = digest == confirmed || upkeep::is_damaged(job, &head).await?;
    if is_damaged && confirmed.is_none() {
        tracing::warn!(bucket = job.bucket.name(), key = %key.escape_ascii(), "a collection has lost pages");
    }
    Ok(digest.filter(|_| is_damaged))
}
