//! The numbers of keys in `INFO keyspace`.
//!
//! Counting lists the keys of a small database, and estimates those of a large one. If that is slow, it runs in the
//! background for a part of the time, and `INFO` reports the last count.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use torc_ring::BucketId;
use torc_shell::service::keys::{KeyCount, OpenBucket};
use torc_shell::service::{Keys, storage};

/// How long `INFO` waits for a count.
const WAIT: Duration = Duration::from_secs(1);
/// A count that takes longer is not waited for again.
const SLOW: Duration = Duration::from_millis(250);
/// A slow count is repeated after this many times its duration.
const PAUSE_FACTOR: u32 = 20;
/// The number of keys up to which a count is exact.
const LISTED_KEYS_MAX: u64 = 100_000;

/// The counting of one database.
#[derive(Debug, Default)]
pub(super) struct Counter {
    /// Locked during a count.
    running: Arc<tokio::sync::Mutex<()>>,
    last: Mutex<Option<Counted>>,
}

#[derive(Clone, Copy, Debug)]
struct Counted {
    bucket: BucketId,
    count: KeyCount,
    began: Instant,
    took: Duration,
}

impl Counter {
    /// Returns `None` until a count has finished.
    pub(super) async fn count(
        self: &Arc<Self>,
        keys: &Keys,
        bucket: OpenBucket,
    ) -> Option<KeyCount> {
        let (asked, id) = (Instant::now(), bucket.id());
        let last = || (*self.last.lock()).filter(|it| it.bucket == id);
        let is_slow = last().is_some_and(|it| it.took > SLOW);
        let deadline = if is_slow { asked } else { asked + WAIT };
        let is_current = |it: Counted| {
            it.began >= asked || (it.took > SLOW && it.began.elapsed() < it.took * PAUSE_FACTOR)
        };
        if let Ok(running) = timeout_at(deadline, Arc::clone(&self.running).lock_owned()).await
            && !last().is_some_and(is_current)
        {
            let (counter, keys, began) = (Arc::clone(self), keys.clone(), Instant::now());
            let task = tokio::spawn(async move {
                if let Some(count) = count_or_estimate(&keys, &bucket).await {
                    let (bucket, took) = (id, began.elapsed());
                    *counter.last.lock() = Some(Counted {
                        bucket,
                        count,
                        began,
                        took,
                    });
                }
                drop(running);
            });
            let _ = timeout_at(deadline, task).await;
        }
        last().map(|it| it.count)
    }
}

async fn count_or_estimate(keys: &Keys, bucket: &OpenBucket) -> Option<KeyCount> {
    let listed = keys.count_keys(bucket, LISTED_KEYS_MAX).await.ok()?;
    if listed.is_complete {
        return Some(listed);
    }
    // A node that stores none of the bucket knows only what it has listed.
    let estimate = storage::estimate_keys(keys, bucket.id()).await;
    let all = estimate.unwrap_or(0).max(listed.all);
    let expiring = u128::from(all) * u128::from(listed.expiring) / u128::from(listed.all);
    Some(KeyCount {
        all,
        expiring: expiring as u64,
        ..listed
    })
}
