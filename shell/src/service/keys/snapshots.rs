//! Takes, lists, renews and deletes snapshots, and lists the keys that have changed between two.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout_at};
use torc_client::api;
use torc_protocol::client::{ClientError, ClientReply};
use torc_protocol::io::snapshot::{Part, SnapshotInfo, SnapshotOp, SnapshotRead, SnapshotResult};
use torc_protocol::message::Cursor;
use torc_protocol::scan::ListedPage;
use torc_protocol::types::snapshot_id::SnapshotId;
use torc_protocol::wire::snapshot::{Slot, SnapshotError, Tracking};
use torc_ring::auth::Role;
use torc_ring::{BucketId, Config, NodeId};

use super::scan::ITEM_BYTES;
use super::turns::Turns;
use super::{Access, KeyError, Keys, OpenBucket, Request};

/// The maximum number of keys in a page of slots.
const SLOT_KEYS_MAX: usize = 1_000;
/// The lifetime of a temporary snapshot, from its creation or its last renewal.
const TEMPORARY_TTL: Duration = Duration::from_secs(30);
/// After a temporary snapshot, the node waits for this many times its duration before the next, up to the maximum.
/// Readers thus delay writers for only a small part of the time.
const TEMPORARY_REST_FACTOR: u32 = 20;
const TEMPORARY_REST_MAX: Duration = Duration::from_secs(2);
/// The maximum for a snapshot of another bucket, which must not wait until its deadline.
const OTHER_BUCKET_REST_MAX: Duration = Duration::from_millis(500);

/// A request for a snapshot.
#[derive(Debug)]
pub struct NewSnapshot {
    /// All if there are none.
    pub buckets: Vec<String>,
    pub ttl: Duration,
    /// Whether to leave out the buckets that do not exist or are unavailable.
    pub is_partial: bool,
    pub tracking: Option<Tracking>,
}

/// Spaces out temporary snapshots. Only one request of each bucket at a time competes with those of other buckets.
#[derive(Debug)]
pub(super) struct Pacer {
    turns: Turns<BucketId>,
    /// The earliest time for the next snapshot of each bucket that has had one recently.
    next_by_bucket: Mutex<HashMap<BucketId, Instant>>,
    /// The earliest time for the next of any bucket. It is locked while one is taken.
    next: tokio::sync::Mutex<Instant>,
}

impl Pacer {
    pub(super) fn new() -> Self {
        Self {
            turns: Turns::default(),
            next_by_bucket: Mutex::default(),
            next: Instant::now().into(),
        }
    }

    async fn run<F: Future>(
        &self,
        bucket: BucketId,
        deadline: Instant,
        take: F,
    ) -> Result<F::Output, KeyError> {
        let turn = timeout_at(deadline, async {
            let turn = self.turns.take(bucket).await;
            let own = self.next_by_bucket.lock().get(&bucket).copied();
            sleep_until(own.unwrap_or_else(Instant::now)).await;
            let next = self.next.lock().await;
            sleep_until(*next).await;
            (turn, next)
        });
        let (_turn, mut next) = turn.await.map_err(|_| KeyError::Busy)?;
        let mut rest = |time: Duration| {
            let (now, mut by_bucket) = (Instant::now(), self.next_by_bucket.lock());
            by_bucket.retain(|_, at| *at > now);
            by_bucket.insert(bucket, now + time.min(TEMPORARY_REST_MAX));
            *next = now + time.min(OTHER_BUCKET_REST_MAX);
        };
        // This stands if the caller leaves.
        rest(TEMPORARY_REST_MAX);
        let began = Instant::now();
        let result = take.await;
        rest(began.elapsed() * TEMPORARY_REST_FACTOR);
        Ok(result)
    }
}

impl Keys {
    pub async fn create_snapshot(
        &self,
        mut request: Request<'_>,
        wanted: NewSnapshot,
    ) -> Result<api::Snapshot, KeyError> {
        request.caller.require(Role::Admin)?;
        let mut buckets = Vec::new();
        for name in &wanted.buckets {
            match self.await_bucket(name, &mut request.timeout).await {
                Err(KeyError::NoBucket(_)) if wanted.is_partial => {}
                bucket => buckets.push(bucket?.id()),
            }
        }
        if wanted.buckets.is_empty() {
            self.await_config(&mut request.timeout).await;
            buckets.extend(self.view()?.config.buckets.iter().map(|it| it.id));
        }
        buckets.sort_unstable();
        buckets.dedup();
        let op = SnapshotOp::Create {
            buckets,
            ttl_us: wanted.ttl.as_micros() as u64,
            is_partial: wanted.is_partial,
            is_temporary: false,
            tracking: wanted.tracking,
        };
        self.take_snapshot(request, op).await
    }

    /// Takes a short-lived snapshot for a caller that may read some part of the bucket.
    pub async fn create_temporary_snapshot(
        &self,
        mut request: Request<'_>,
        name: &str,
    ) -> Result<api::Snapshot, KeyError> {
        request.caller.require_on(Role::Read, name, None)?;
        let bucket = self.await_bucket(name, &mut request.timeout).await?.id();
        let op = SnapshotOp::Create {
            buckets: vec![bucket],
            ttl_us: TEMPORARY_TTL.as_micros() as u64,
            is_partial: false,
            is_temporary: true,
            tracking: None,
        };
        let deadline = Instant::now() + request.timeout;
        let take = async { self.take_snapshot(request.until(deadline), op).await };
        self.inner
            .temporary_snapshots
            .run(bucket, deadline, take)
            .await?
    }

    /// Renews or ends a temporary snapshot. The caller must have checked that the id is of that kind.
    pub async fn keep_temporary_snapshot(
        &self,
        request: Request<'_>,
        id: SnapshotId,
        is_kept: bool,
    ) -> Result<(), KeyError> {
        request.caller.require(Role::Read)?;
        if request.caller.is_scoped() {
            let (all, name) = (self.snapshots(request).await?.snapshots, id.to_string());
            let Some(snapshot) = all.iter().find(|it| it.id == name) else {
                return Err(self.unlisted_snapshot(request, id).await);
            };
            for bucket in &snapshot.buckets {
                request.caller.require_on(Role::Read, bucket, None)?;
            }
        }
        self.change_ttl(request, id, is_kept.then_some(TEMPORARY_TTL))
            .await
    }

    /// Returns the error for a snapshot that no responding member holds. Only a read tells unreachable from gone.
    async fn unlisted_snapshot(&self, request: Request<'_>, id: SnapshotId) -> KeyError {
        let name = request.caller.token().and_then(|it| it.bucket.as_deref());
        let op = SnapshotOp::Read(id, SnapshotRead::Changes(Slot::MAX));
        if let Some(Ok(bucket)) = name.map(|name| self.bucket(name))
            && let Err(
                error @ KeyError::Failed {
                    error: ClientError::Quorum { .. } | ClientError::Unavailable { .. },
                    ..
                },
            ) = self.run_snapshot(request, Some(&bucket), op).await
        {
            return error;
        }
        self.error(ClientError::Snapshot(SnapshotError::Gone), Access::Read)
    }

    async fn take_snapshot(
        &self,
        request: Request<'_>,
        op: SnapshotOp,
    ) -> Result<api::Snapshot, KeyError> {
        let SnapshotResult::Created(info, incomplete) =
            self.run_snapshot(request, None, op).await?
        else {
            return Err(KeyError::Internal);
        };
        let config = &self.view()?.config;
        let mut snapshot = self.describe(config, &info);
        snapshot.incomplete = bucket_names(config, &incomplete);
        Ok(snapshot)
    }

    /// Waits for a config that is decided and not yet applied here.
    async fn await_config(&self, timeout: &mut Duration) {
        // No bucket has the empty name, so this waits for as long as the node is behind.
        let _ = self.await_bucket("", timeout).await;
    }

    pub async fn snapshots(&self, request: Request<'_>) -> Result<api::Snapshots, KeyError> {
        let SnapshotResult::Listed(infos) =
            self.run_snapshot(request, None, SnapshotOp::List).await?
        else {
            return Err(KeyError::Internal);
        };
        let (view, mut all) = (self.view()?, api::Snapshots::default());
        all.snapshots = infos
            .iter()
            .map(|it| self.describe(&view.config, it))
            .collect();
        Ok(all)
    }

    /// Gives a snapshot a new lifetime, or ends it without one.
    pub async fn set_snapshot_ttl(
        &self,
        request: Request<'_>,
        id: SnapshotId,
        ttl: Option<Duration>,
    ) -> Result<(), KeyError> {
        request.caller.require(Role::Admin)?;
        self.change_ttl(request, id, ttl).await
    }

    async fn change_ttl(
        &self,
        request: Request<'_>,
        id: SnapshotId,
        ttl: Option<Duration>,
    ) -> Result<(), KeyError> {
        let op = match ttl {
            Some(ttl) => SnapshotOp::Renew(id, ttl.as_micros() as u64),
            None => SnapshotOp::Delete(id),
        };
        self.run_snapshot(request, None, op).await.map(drop)
    }

    pub async fn changed_slots(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        id: SnapshotId,
        first: Slot,
    ) -> Result<api::ChangedSlots, KeyError> {
        request.caller.require(Role::Admin)?;
        let op = SnapshotOp::Read(id, SnapshotRead::Changes(first));
        let SnapshotResult::Changed(slots, next) =
            self.run_snapshot(request, Some(bucket), op).await?
        else {
            return Err(KeyError::Internal);
        };
        let mut page = api::ChangedSlots::default();
        (page.slots, page.next) = (slots, next);
        Ok(page)
    }

    /// Lists the keys of sorted slots in a snapshot. The cursor can name any key, so the caller must be allowed all.
    pub async fn list_slots(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        (id, slots): (SnapshotId, Vec<Slot>),
        (prefix, after, limit): (Bytes, Option<Cursor>, usize),
    ) -> Result<ListedPage, KeyError> {
        bucket.authorize(request.caller, Access::Read, b"")?;
        let limit = limit.min(SLOT_KEYS_MAX);
        let _share = self.reserve(limit * ITEM_BYTES)?;
        let read = SnapshotRead::List {
            part: Part::Slots(slots),
            after,
            prefix,
            limit,
        };
        match self
            .run(request, bucket.id(), SnapshotOp::Read(id, read).into())
            .await
        {
            ClientReply::Listed { keys, next } => Ok((keys, next)),
            other => Err(self.failure(&other, Access::Read)),
        }
    }

    async fn run_snapshot(
        &self,
        request: Request<'_>,
        bucket: Option<&OpenBucket>,
        op: SnapshotOp,
    ) -> Result<SnapshotResult, KeyError> {
        let bucket = bucket.map_or(BucketId(0), OpenBucket::id);
        match self.run(request, bucket, op.into()).await {
            ClientReply::Snapshot(result) => Ok(*result),
            other => Err(self.failure(&other, Access::Read)),
        }
    }

    fn describe(&self, config: &Config, info: &SnapshotInfo) -> api::Snapshot {
        let names = |nodes: &[NodeId]| {
            let name = |&node| {
                config
                    .member(node)
                    .map_or_else(|| node.to_string(), |it| it.name.clone())
            };
            let mut names: Vec<String> = nodes.iter().map(name).collect();
            names.sort();
            names
        };
        let mut snapshot = api::Snapshot::default();
        snapshot.id = info.id.to_string();
        snapshot.buckets = bucket_names(config, &info.buckets);
        snapshot.taken_ms = info.id.micros / 1_000;
        snapshot.expires_ms = self.now_ms() + info.remaining_us / 1_000;
        (snapshot.nodes, snapshot.lost) = (names(&info.nodes), names(&info.lost));
        snapshot
    }
}

/// Returns the sorted names of the buckets that still exist.
fn bucket_names(config: &Config, ids: &[BucketId]) -> Vec<String> {
    let buckets = config.buckets.iter().filter(|it| ids.contains(&it.id));
    let mut names: Vec<String> = buckets.map(|it| it.name.clone()).collect();
    names.sort();
    names
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn another_bucket_does_not_queue_behind_a_crowd() {
        let (pacer, order) = (Pacer::new(), Mutex::new(Vec::new()));
        let deadline = Instant::now() + Duration::from_secs(60);
        let take = async |bucket| {
            tokio::time::sleep(Duration::from_millis(2)).await;
            order.lock().push(bucket);
        };
        join_all([1, 1, 1, 2].map(|it| pacer.run(BucketId(it), deadline, take(it)))).await;
        assert!(order.lock()[..2].contains(&2), "{order:?}");
    }
}
