//! Runs the [collector of dead pages](pages::collect) on each bucket from time to time.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use torc_redis::{Db, is_garbage, page_prefix, pages};
use torc_ring::{BucketId, ConflictMode, Feature};

use super::bulk::IN_FLIGHT;
use super::walk::Walk;
use super::{KeyError, KeySet, Keys, Need, OpenBucket, Request};
use crate::service::auth::Caller;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The least time between two passes over a bucket that this node serves to Redis clients, and over any other.
const SERVED_INTERVAL: Duration = Duration::from_secs(10);
const OTHER_INTERVAL: Duration = Duration::from_secs(3_600);
/// The pause after a pass is at least this many times its time for listing and checking.
const PAUSE_FACTOR: u32 = 20;

/// Runs until it is aborted.
pub(crate) async fn collect_pages(node: Keys) {
    let mut due = HashMap::<BucketId, Instant>::new();
    loop {
        sleep(CHECK_INTERVAL).await;
        let Ok(view) = node.view() else { continue };
        let (config, settings) = (&view.config, node.settings());
        due.retain(|id, _| view.bucket(*id).is_some());
        for bucket in config
            .buckets
            .iter()
            .filter(|it| it.conflict == ConflictMode::Linearizable)
        {
            let is_served = settings.resp.is_some() && settings.resp_buckets.contains(&bucket.name);
            let interval = if is_served {
                SERVED_INTERVAL
            } else {
                OTHER_INTERVAL
            };
            // The random part keeps the nodes apart.
            let after =
                |pause: Duration| Instant::now() + pause.mul_f64(1.0 + rand::random::<f64>());
            let at = due.entry(bucket.id).or_insert_with(|| after(interval));
            if *at > Instant::now()
                || !config.supports(Feature::Collections)
                || config.is_read_only(bucket.id)
            {
                continue;
            }
            let (keys, mut took) = (
                node.charged_to(&Caller::internal(), &bucket.name),
                Duration::ZERO,
            );
            if let Err(error) = sweep(&keys, &bucket.name, &mut took).await {
                tracing::debug!(
                    bucket = bucket.name,
                    ?error,
                    "cannot list the pages of collections"
                );
            }
            *at = after(interval.max(took * PAUSE_FACTOR));
        }
    }
}

/// Makes one pass, and adds the time for keys that stay to `took`.
async fn sweep(keys: &Keys, name: &str, took: &mut Duration) -> Result<(), KeyError> {
    let request = Request {
        caller: &Caller::internal(),
        trace: &crate::metrics::background_id("pages"),
        timeout: keys.settings().deadline,
    };
    let bucket = &keys.bucket(name)?;
    let mut pass = Pass {
        walk: keys.walk(request, bucket, &page_prefix())?,
        keys,
        request,
        bucket,
        listed: (Instant::now(), 0),
        took,
    };
    pages::collect(&mut pass).await?;
    *pass.took += pass.listed.0.elapsed();
    Ok(())
}

struct Pass<'a> {
    keys: &'a Keys,
    request: Request<'a>,
    bucket: &'a OpenBucket,
    walk: Walk<'a>,
    /// When the last listing began, and the number of its keys.
    listed: (Instant, usize),
    took: &'a mut Duration,
}

impl Pass<'_> {
    async fn is_garbage(&self, key: &Bytes) -> Option<bool> {
        let (mut set, key) = (KeySet::default(), key.clone());
        set.add_read(&key, Need::Metadata);
        let check = move |db: &mut Db<'_>| Ok(is_garbage(db.draft(), &key));
        let checked = self.keys.execute(self.request, self.bucket, set, check);
        checked.await.ok()?.0
    }
}

impl pages::Sweep for Pass<'_> {
    type Error = KeyError;

    async fn list(&mut self) -> Result<Option<Vec<Bytes>>, KeyError> {
        let (began, keys) = (Instant::now(), self.walk.step().await?);
        self.listed = (began, keys.as_ref().map_or(0, Vec::len));
        Ok(keys)
    }

    async fn check(&mut self, keys: Vec<Bytes>) -> Vec<Option<bool>> {
        let mut verdicts = Vec::new();
        for window in keys.chunks(IN_FLIGHT) {
            let checks: Vec<_> = window.iter().map(|key| self.is_garbage(key)).collect();
            verdicts.extend(join_all(checks).await);
        }
        verdicts
    }

    async fn delete(&mut self, keys: Vec<Bytes>) {
        let (began, listed) = self.listed;
        let staying = 1.0 - keys.len() as f64 / listed.max(1) as f64;
        *self.took += began.elapsed().mul_f64(staying);
        let (bulk, bucket) = (
            self.keys.bulk(self.request, self.bucket),
            self.bucket.name(),
        );
        if let Err(error) = bulk.delete(&keys).await {
            tracing::debug!(bucket, ?error, "cannot delete the pages of a collection");
        }
    }
}
