//! Runs the [procedures that maintain collections](torc_redis::upkeep) on this node.

mod auditor;
mod checkpoint;
mod collector;
mod damage;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use torc_protocol::message::RecordKey;
use torc_protocol::record::Record;
use torc_protocol::shard_io::Garbage;
use torc_protocol::types::hidden::generation_of;
use torc_redis::program::Run;
use torc_redis::upkeep::{self, Audit, Head};
use torc_redis::{Db, Stop};
use torc_ring::{BucketId, Config, ConflictMode, Feature};

use crate::service::auth::Caller;
use crate::service::keys::collections::is_head;
use crate::service::keys::walk::Walk;
use crate::service::keys::{BulkError, DamagedKey, KeyError, KeySet, Keys, OpenBucket, Request};

/// The time that replicas get to collect their reported garbage, which is cheaper than a sweep.
const SWEEP_DELAY: Duration = Duration::from_secs(2);
/// The number of keys that are read or deleted within one deadline.
const STEP_KEYS: usize = 64;

/// Runs until it is aborted.
pub(crate) async fn run(node: Keys) {
    tokio::join!(
        collector::run(&node),
        auditor::run(&node),
        damage::run(&node)
    );
}

/// Returns the buckets that can have collections.
pub(crate) fn buckets(config: &Config) -> impl Iterator<Item = &torc_ring::Bucket> {
    let all = config
        .buckets
        .iter()
        .filter(|_| config.supports(Feature::Collections));
    all.filter(|it| it.conflict == ConflictMode::Linearizable)
}

/// Returns whether a stored record is a page or a head, or has an intent that writes a head.
pub(crate) fn is_part_of_collection(key: &[u8], record: &Record) -> bool {
    let values = [record.client_view(), record.staged()];
    let is_page = generation_of(key).is_some() && !record.is_deletion();
    is_page || values.iter().flatten().any(is_head)
}

/// Removes what was deleted from the pages of a bucket's collections. Returns whether the bucket had any pages.
pub(crate) async fn erase(node: &Keys, bucket: BucketId) -> Result<bool, BulkError> {
    let Some(job) = Job::new(node, bucket, Goal::Erase) else {
        return Ok(false);
    };
    upkeep::drop_uploads(&job, None).await?;
    upkeep::audit(&job, &mut Audit::default()).await?;
    match job.unerased.into_inner() {
        Some(key) => Err(KeyError::Damaged(DamagedKey(key)).into()),
        None => Ok(job.has_pages.into_inner()),
    }
}

/// Ends the unfinished uploads to a key, as far as it can in this time. The others expire.
pub(super) async fn drop_uploads(node: &Keys, bucket: BucketId, key: &[u8], time: Duration) {
    if let Some(job) = Job::new(node, bucket, Goal::Collect) {
        let _ = tokio::time::timeout(time, upkeep::drop_uploads(&job, Some(key))).await;
    }
}

/// Returns whether a member has been removed since `earlier`. Pages and anchors may have been lost with it.
fn has_lost_member(earlier: &Config, later: &Config) -> bool {
    earlier.version != later.version
        && earlier
            .voters()
            .any(|it| later.member(it.id).is_none() || later.is_excluded(it.id))
}

/// What a job does with the live collections that it finds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Goal {
    Collect,
    FindDamage,
    Erase,
}

/// Work on one bucket.
struct Job {
    keys: Keys,
    bucket: OpenBucket,
    caller: Caller,
    trace: Bytes,
    goal: Goal,
    has_pages: AtomicBool,
    /// A collection that could not be erased, because it is damaged.
    unerased: Mutex<Option<Bytes>>,
    /// When its audit next saves its progress; `None` if it never does.
    save_at: Mutex<Option<Instant>>,
}

impl Job {
    /// Returns `None` if the bucket no longer exists.
    fn new(node: &Keys, id: BucketId, goal: Goal) -> Option<Self> {
        let (view, caller) = (node.runtime().view()?, Caller::internal());
        let bucket = node
            .bucket(&view.bucket(id)?.name)
            .ok()
            .filter(|it| it.id() == id)?;
        Some(Self {
            keys: node.charged_to(&caller, bucket.name()),
            bucket,
            caller,
            trace: crate::metrics::background_id("pages"),
            goal,
            has_pages: false.into(),
            unerased: Mutex::default(),
            save_at: Mutex::default(),
        })
    }

    fn request(&self) -> Request<'_> {
        Request {
            caller: &self.caller,
            trace: &self.trace,
            timeout: self.keys.settings().deadline_max,
        }
    }

    /// Returns the number of live replicas of a key that come before this node.
    fn rank(&self, key: &[u8]) -> usize {
        let dead = self.keys.runtime().state().dead;
        let replicas = self
            .bucket
            .replicas_of(key)
            .iter()
            .filter(|node| !dead.contains(node));
        replicas
            .take_while(|&&node| node != self.keys.runtime().node())
            .count()
    }

    fn has_lost_member(&self) -> bool {
        let view = self.keys.runtime().view();
        view.is_none_or(|it| has_lost_member(&self.bucket.view.config, &it.config))
    }
}

impl upkeep::Listing<BulkError> for Walk<'_> {
    async fn next_keys(&mut self) -> Result<Option<Vec<Bytes>>, BulkError> {
        Ok(self.step().await?)
    }

    fn position(&self) -> Option<Bytes> {
        self.state.position()
    }

    fn resume(&mut self, position: &[u8]) {
        self.state.resume(position);
    }
}

impl upkeep::Bucket for Job {
    type Error = BulkError;

    fn list(&self, prefix: Bytes) -> Result<impl upkeep::Listing<BulkError>, BulkError> {
        Ok(self.keys.walk(self.request(), &self.bucket, &prefix)?)
    }

    async fn heads(&self, keys: Vec<Bytes>) -> Result<Vec<Head>, BulkError> {
        let mut heads = Vec::new();
        for keys in keys.chunks(self.keys.concurrency(STEP_KEYS)) {
            let read =
                self.keys
                    .get_each(self.request(), &self.bucket, keys.to_vec(), |key, found| {
                        heads.extend(found.entry().and_then(|entry| Head::of(&key, &entry)));
                        Ok(())
                    });
            read.await?;
        }
        Ok(heads)
    }

    async fn execute<T: Send + 'static>(
        &self,
        keys: KeySet,
        function: impl Fn(&mut Db<'_>) -> T + Send + Sync + 'static,
    ) -> Run<T, BulkError> {
        let function = move |db: &mut Db<'_>| Ok(function(db));
        match Box::pin(
            self.keys
                .execute(self.request(), &self.bucket, keys, function),
        )
        .await
        {
            Err(KeyError::Damaged(key)) => Ok(Err(Stop::Stale(key.0))),
            other => Ok(Ok(other?.0)),
        }
    }

    async fn delete(&self, keys: Vec<Bytes>) -> Result<(), BulkError> {
        for keys in keys.chunks(STEP_KEYS) {
            // The verdict may rest on an anchor that a recovery has lost or rolled back.
            if self.has_lost_member() {
                return Err(KeyError::from(torc_redis::Error::try_again(
                    503,
                    "a member was removed meanwhile",
                ))
                .into());
            }
            self.keys
                .bulk(self.request(), &self.bucket)
                .delete(keys)
                .await?;
        }
        Ok(())
    }

    async fn on_orphans(&self) {
        self.has_pages.store(true, Ordering::Relaxed);
        tokio::time::sleep(SWEEP_DELAY).await;
    }

    fn on_progress(&self, audit: &Audit) {
        let mut save_at = self.save_at.lock();
        if save_at.is_some_and(|at| at <= Instant::now()) {
            *save_at = Some(Instant::now() + checkpoint::INTERVAL);
            checkpoint::save(self, audit);
        }
    }

    async fn on_live(&self, head: Head) -> Result<(), BulkError> {
        self.has_pages.store(true, Ordering::Relaxed);
        match self.goal {
            Goal::Collect => {}
            // Any program that meets damage reports it.
            Goal::FindDamage => _ = upkeep::is_damaged(self, &head).await?,
            Goal::Erase => {
                if upkeep::erase(self, &head).await?.is_err() {
                    *self.unerased.lock() = Some(head.key.clone());
                }
            }
        }
        if let Some(expires_ms) = head.expires_ms {
            let key = RecordKey {
                bucket: self.bucket.id(),
                token: self.bucket.token(&head.key),
                key: head.key,
            };
            // The clock that enforces the expiry may be behind this node's.
            let due = expires_ms
                .max(self.keys.now_ms() + 1_000)
                .saturating_mul(1_000);
            self.keys.runtime().garbage().lock().add(
                Garbage {
                    key,
                    generation: head.generation,
                    due,
                },
                false,
            );
        }
        Ok(())
    }
}
