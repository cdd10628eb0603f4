//! Keeps the list of damaged collections for the node's status. A key stays on it until it is deleted or replaced.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use torc_protocol::record::Record;
use torc_protocol::version::Digest;
use torc_redis::upkeep::{self, Head};

use super::{BulkError, Goal, Job, Keys};
use crate::logs::warn;
use crate::service::keys::ReadFrom;

/// The released name in log lines and `TORC_LOG` filters.
const LOG_TARGET: &str = "torc_node::service::keys::upkeep::damage";
const INTERVAL: Duration = Duration::from_secs(2);
/// The pause after checking the keys is at least this many times its duration.
const PAUSE_FACTOR: u32 = 4;

pub(super) async fn run(node: &Keys) {
    let (list, mut pause) = (&node.damage().keys, INTERVAL);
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
        warn!(target: LOG_TARGET, bucket = job.bucket.name(), key = %key.escape_ascii(), "a collection has lost pages");
    }
    Ok(digest.filter(|_| is_damaged))
}
