//! A requested compaction: erases removed items from the pages of collections, collects the records that floors hide,
//! and then compacts this node's store.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use torc_client::api::{self, CompactionState};
use torc_protocol::io::lag::Lag;
use torc_protocol::shard_io::{Merge, View};
use torc_protocol::store::{Found, Query};
use torc_ring::{Bucket, BucketId, NodeId, PartitionId, Token};
use torc_storage::{Compaction, Store};

use super::collections::upkeep;
use super::{Handle, monitor, storage};
use crate::runtime::shard_task::Mail;

/// How long this node's replicas may take to settle their intents, and how long to wait for a full disk.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// How long they may go without visible progress. While a peer rebuilds its Merkle trees, sessions with it time out.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// How long to wait for the pages to arrive by themselves, before comparing the replicas.
const MERGE_AFTER: Duration = Duration::from_secs(2);
const SYNC_POLL: Duration = Duration::from_millis(200);
/// The bytes that the search for collections reads at a time.
const SEARCH_STEP_BYTES: usize = 1 << 20;

const STOPPING: &str = "this node is stopping";
const STALLED: &str = "this node is behind, and is not catching up; look in `torc status` for nodes that it cannot \
    reach or a ring change that is blocked, and compact again";

/// The state of the step before the store's compaction.
#[derive(Debug, Default)]
pub(super) struct Erasure(Mutex<Step>);

#[derive(Debug, Default)]
struct Step {
    is_running: bool,
    /// What the store may still hold, and why.
    error: Option<String>,
}

/// Starts a compaction, unless one is running. It ends this node's snapshots, which keep deleted values.
pub fn start(handle: &Handle, store: &Store, bucket: Option<BucketId>) -> bool {
    let mut step = handle.0.erasure.0.lock();
    if step.is_running || matches!(store.compaction(), Compaction::Running) {
        return false;
    }
    step.is_running = true;
    let handle = handle.clone();
    tokio::spawn(async move {
        // Even after a failure, compacting frees space.
        let erased = erase(&handle, bucket).await;
        let erased = erased.map_err(|cause| format!("removed items of collections ({cause})"));
        let collected = collect(&handle, bucket).await;
        let collected =
            collected.map_err(|cause| format!("tombstones and expired values ({cause})"));
        let error = erased.and(collected).err();
        if let Some(store) = storage::store(&handle) {
            handle.keys().runtime().end_snapshots();
            store.compact(bucket);
        }
        *handle.0.erasure.0.lock() = Step {
            is_running: false,
            error,
        };
    });
    true
}

/// Deletes the records that floors hide, which a large partition otherwise keeps until they are worth a scan.
async fn collect(handle: &Handle, only: Option<BucketId>) -> Result<(), &'static str> {
    const STALLED: &str =
        "their collection is not advancing; see this node's log, and compact again";
    let runtime = handle.runtime();
    runtime.collect(only);
    let (mut before, mut progressed_at) = (Vec::new(), Instant::now());
    loop {
        let shards = timeout(STALL_TIMEOUT, runtime.ask_shards(Mail::CollectProgress)).await;
        let shards = shards.map_err(|_| STALLED)?.ok_or(STOPPING)?;
        if shards.iter().all(|it| it.partitions_left == 0) {
            return Ok(());
        } else if shards != before {
            (before, progressed_at) = (shards, Instant::now());
        } else if progressed_at.elapsed() > STALL_TIMEOUT {
            return Err(STALLED);
        }
        sleep(SYNC_POLL).await;
    }
}

async fn erase(handle: &Handle, only: Option<BucketId>) -> Result<(), String> {
    let Some(view) = handle.view() else {
        return Ok(());
    };
    let (mut result, mut with_collections) = (Ok(()), Vec::new());
    let is_wanted = |it: &&Bucket| only.is_none_or(|id| id == it.id);
    for bucket in upkeep::buckets(&view.config)
        .filter(is_wanted)
        .collect::<Vec<_>>()
    {
        let has_collections = match upkeep::erase(handle.keys(), bucket.id).await {
            Ok(true) => Ok(true),
            // Small collections have no pages.
            Ok(false) => stores_collections(handle, bucket.id).await,
            Err(_) if stores_collections(handle, bucket.id).await == Ok(false) => Ok(false),
            Err(error) => Err(torc_redis::Error::from(error).message().to_string()),
        };
        match has_collections {
            Ok(true) => with_collections.push(bucket.id),
            Ok(false) => {}
            Err(cause) => result = Err(format!("bucket `{}`: {cause}", bucket.name)),
        }
    }
    result?;
    if with_collections.is_empty() {
        return Ok(());
    }
    catch_up(handle, &with_collections).await?;
    timeout(SYNC_TIMEOUT, settle(handle, &with_collections))
        .await
        .map_err(|_| "a transaction is unfinished; see `torc status`, and compact again".to_owned())
}

/// Returns whether this node stores any part of a collection in the bucket. If not, it has no removed items either,
/// however far it is behind.
async fn stores_collections(handle: &Handle, bucket: BucketId) -> Result<bool, String> {
    let mut after = None;
    loop {
        let store = storage::store(handle).ok_or(STOPPING)?;
        let query = Query::Page {
            bucket,
            first: Token(0),
            last: Token(u64::MAX),
            after,
            bytes: SEARCH_STEP_BYTES,
        };
        let found = tokio::task::spawn_blocking(move || store.query(&query)).await;
        let Ok(Ok(Found::Records { entries, reached })) = found else {
            return Err("this node cannot read its records; see its log".to_owned());
        };
        let has_found = entries
            .iter()
            .any(|(key, record)| upkeep::is_part_of_collection(&key.key, record));
        if has_found || reached.is_none() {
            return Ok(has_found);
        }
        after = reached;
    }
}

/// Waits until this node has what was written to these buckets before the call, or stops making progress.
async fn catch_up(handle: &Handle, buckets: &[BucketId]) -> Result<(), &'static str> {
    let (runtime, began) = (handle.runtime(), handle.now().mono);
    let (mut before, mut progressed_after) = ((0, 0), Duration::ZERO);
    let mut only = None;
    loop {
        sleep(SYNC_POLL).await;
        let waited = Duration::from_micros(handle.now().mono.since(began));
        let view = handle.view().ok_or(STOPPING)?;
        let (lag, silent) = monitor::reported_lag(handle, &view.config).await;
        let is_complete = silent.is_empty() && !view.config.recovers(handle.node());
        let is_recent =
            |it: Lag| is_complete && it.known && Duration::from_micros(it.age_us) < waited;
        if is_recent(lag.of(sources(&view, handle.node(), buckets))) {
            return Ok(());
        } else if let Some(places) = lag.places.filter(|it| is_recent(it.elsewhere.max(lag.all))) {
            only.get_or_insert(places.partitions);
        } else if silent.is_empty() && waited < MERGE_AFTER {
            continue;
        }
        // A silent member may have acknowledged any write, and some lag lasts as long as a replica is dead.
        let mut shards = Vec::new();
        for &bucket in buckets {
            let merge = Merge {
                bucket,
                after: began,
                silent: silent.clone(),
                only: only.clone(),
            };
            let replies = runtime.ask_shards(|reply| Mail::MergeFromLive(merge.clone(), reply));
            shards.extend(replies.await.ok_or(STOPPING)?);
        }
        let left: usize = shards.iter().map(|it| it.left).sum();
        let transfers: usize = shards.iter().map(|it| it.transfers).sum();
        let load = runtime.load(handle.node());
        let is_paused = shards.iter().any(|it| it.lacks_space);
        if left + transfers == 0 {
            return Ok(());
        } else if waited > SYNC_TIMEOUT && load.is_some_and(|it| it.disk_full) {
            return Err(
                "this node is behind, and its disk is full; compact again when it has space",
            );
        } else if left < before.0
            || transfers < before.1
            || shards.iter().any(|it| it.has_long_session)
        {
            progressed_after = waited;
        } else if waited > progressed_after + SYNC_TIMEOUT && is_paused {
            return Err(
                "this node lacks the disk space for its new partitions; compact again when it has space",
            );
        } else if waited > progressed_after + STALL_TIMEOUT {
            return Err(STALLED);
        }
        before = (left, transfers);
    }
}

/// Returns the nodes whose lag can leave old states of these buckets on `node`: itself, and those from which it gains
/// partitions. A register's lag does not end while its partition moves, so a source without lag has never been stale.
fn sources(view: &View, node: NodeId, buckets: &[BucketId]) -> BTreeSet<NodeId> {
    let mut sources = BTreeSet::from([node]);
    for bucket in buckets.iter().filter_map(|&id| view.bucket(id)) {
        for number in 0..view.ring.partitions() {
            let owners = view.ring.owners_of(bucket, PartitionId(number as u16));
            if owners.contains(node) && !owners.current.contains(&node) {
                sources.extend(owners.current);
            }
        }
    }
    sources
}

/// Waits until this node has resolved its present intents in these buckets, because they hold the old pages.
async fn settle(handle: &Handle, buckets: &[BucketId]) {
    let (runtime, began) = (handle.runtime(), handle.now().mono);
    for &bucket in buckets {
        let ask = || runtime.ask_shards(move |reply| Mail::IsSettled(bucket, began, reply));
        while ask().await.is_none_or(|shards| shards.contains(&false)) {
            sleep(SYNC_POLL).await;
        }
    }
}

pub fn status(handle: &Handle, store: &Store) -> api::Compaction {
    let properties = store.properties();
    let step = handle.0.erasure.0.lock();
    let (state, error) = match (store.compaction(), &step.error) {
        _ if step.is_running => (CompactionState::Running, None),
        (Compaction::Idle, _) => (CompactionState::Idle, None),
        (Compaction::Running, _) => (CompactionState::Running, None),
        (Compaction::Done, None) => (CompactionState::Done, None),
        (Compaction::Done, Some(left)) => {
            let error = format!("the store is compacted, but may still hold {left}");
            (CompactionState::Failed, Some(error))
        }
        (Compaction::Failed(error), _) => (CompactionState::Failed, Some(error)),
    };
    api::Compaction {
        node: handle.settings().name.clone(),
        state,
        error,
        disk_bytes: properties.disk_bytes + properties.memtable_bytes,
        free_bytes: properties.free_bytes,
    }
}

pub fn report(handle: &Handle, store: &Store) -> api::CompactionReport {
    let is_preparing = handle.0.erasure.0.lock().is_running;
    let read_bytes = store.properties().compaction_read_bytes;
    api::CompactionReport::new(status(handle, store), is_preparing, read_bytes)
}
