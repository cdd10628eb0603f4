//! Deletes the pages of collections that were deleted, replaced or have expired.
//!
//! No write reports that, so a node lists the pages of a bucket from time to time, and checks each generation against its
//! head. Several nodes may do so at once.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use torc_redis::{Db, generation_of, is_garbage, page_prefix};
use torc_ring::{BucketId, ConflictMode, Feature};

use super::bulk::IN_FLIGHT;
use super::{Access, KeyError, KeySet, Keys, Need, OpenBucket, Request};
use crate::service::auth::Caller;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The least time between two passes over a bucket that this node serves to Redis clients, and over any other.
const SERVED_INTERVAL: Duration = Duration::from_secs(10);
const OTHER_INTERVAL: Duration = Duration::from_secs(3_600);
/// The pause after a pass is at least this many times its time for listing and checking.
const PAUSE_FACTOR: u32 = 20;
/// Maximum number of generations whose state a pass remembers.
const VERDICTS_MAX: usize = 100_000;

impl Keys {
    /// Runs until it is aborted.
    pub(crate) async fn collect_pages(self) {
        let mut due = HashMap::<BucketId, Instant>::new();
        loop {
            sleep(CHECK_INTERVAL).await;
            let Ok(view) = self.view() else { continue };
            let (config, settings) = (&view.config, self.settings());
            due.retain(|id, _| view.bucket(*id).is_some());
            for bucket in config
                .buckets
                .iter()
                .filter(|it| it.conflict == ConflictMode::Linearizable)
            {
                let is_served =
                    settings.resp.is_some() && settings.resp_buckets.contains(&bucket.name);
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
                    self.charged_to(&Caller::internal(), &bucket.name),
                    Duration::ZERO,
                );
                if let Err(error) = keys.sweep(&bucket.name, &mut took).await {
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

    /// Makes one pass, and adds the time for keys that stay to `took`. A key that fails is left to the next pass.
    async fn sweep(&self, name: &str, took: &mut Duration) -> Result<(), KeyError> {
        let (caller, trace) = (&Caller::internal(), &crate::metrics::background_id("pages"));
        let (bucket, timeout) = (self.bucket(name)?, self.settings().deadline);
        let request = Request {
            caller,
            trace,
            timeout,
        };
        let mut walk = self.walk(request, &bucket, &page_prefix())?;
        let mut verdicts = HashMap::new();
        loop {
            let began = Instant::now();
            let Some(mut keys) = walk.step().await? else {
                *took += began.elapsed();
                return Ok(());
            };
            if verdicts.len() > VERDICTS_MAX {
                verdicts.clear();
            }
            let named = keys
                .iter()
                .filter_map(|key| Some((generation_of(key)?, key)));
            let new: BTreeMap<_, _> = named.filter(|(it, _)| !verdicts.contains_key(it)).collect();
            for window in Vec::from_iter(new).chunks(IN_FLIGHT) {
                let checks: Vec<_> = window
                    .iter()
                    .map(|(_, key)| self.is_garbage(request, &bucket, key))
                    .collect();
                for ((generation, _), verdict) in window.iter().zip(join_all(checks).await) {
                    verdicts.extend(verdict.map(|it| (*generation, it)));
                }
            }
            let listed = keys.len();
            keys.retain(|key| {
                generation_of(key).is_some_and(|it| verdicts.get(&it) == Some(&true))
            });
            *took += began
                .elapsed()
                .mul_f64(1.0 - keys.len() as f64 / listed.max(1) as f64);
            if let Err(error) = self.bulk(request, &bucket).delete(&keys).await {
                tracing::debug!(
                    bucket = name,
                    ?error,
                    "cannot delete the pages of a collection"
                );
            }
        }
    }

    async fn is_garbage(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        key: &Bytes,
    ) -> Option<bool> {
        let (mut keys, key) = (KeySet::default(), key.clone());
        keys.add(&key, Access::Read, Need::Metadata);
        let check = move |db: &mut Db<'_>| Ok(is_garbage(db.draft(), &key));
        self.execute(request, bucket, keys, check).await.ok()?.0
    }
}
