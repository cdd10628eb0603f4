//! A requested compaction: erases removed items from the pages of collections, and then compacts this node's store.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use torc_client::api::{self, CompactionState};
use torc_ring::{BucketId, Config};
use torc_storage::{Compaction, Store};

use super::keys::upkeep;
use super::{Handle, monitor, storage};
use crate::runtime::shard_task::Condition;

/// How long this node's replicas may take to receive the new pages, and then to settle their intents.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
const SYNC_POLL: Duration = Duration::from_millis(200);

/// The state of the step before the store's compaction.
#[derive(Debug, Default)]
pub(super) struct Erasure(Mutex<Step>);

#[derive(Debug, Default)]
struct Step {
    is_running: bool,
    error: Option<String>,
}

/// Starts a compaction, unless one is running. It ends this node's snapshots, which keep deleted values.
pub(crate) fn start(handle: &Handle, store: &Store, bucket: Option<BucketId>) -> bool {
    let mut step = handle.0.erasure.0.lock();
    if step.is_running || matches!(store.compaction(), Compaction::Running) {
        return false;
    }
    step.is_running = true;
    let handle = handle.clone();
    tokio::spawn(async move {
        // Even after a failure, compacting frees space.
        let error = erase(&handle, bucket).await.err();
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

async fn erase(handle: &Handle, only: Option<BucketId>) -> Result<(), String> {
    let Some(view) = handle.view() else {
        return Ok(());
    };
    let (mut result, mut with_pages) = (Ok(()), Vec::new());
    let is_wanted = |it: &&torc_ring::Bucket| only.is_none_or(|id| id == it.id);
    for bucket in upkeep::buckets(&view.config)
        .filter(is_wanted)
        .collect::<Vec<_>>()
    {
        let erased = upkeep::erase(handle.keys(), bucket.id).await;
        with_pages.extend(matches!(erased, Ok(true)).then_some(bucket.id));
        if let Err(error) = erased {
            result = Err(format!(
                "bucket `{}`: {}",
                bucket.name,
                torc_redis::Error::from(error).message()
            ));
        }
    }
    result?;
    if with_pages.is_empty() {
        return Ok(());
    }
    timeout(SYNC_TIMEOUT, catch_up(handle, &view.config, &with_pages))
        .await
        .map_err(|_| "this node is behind; wait until `torc status` shows no ring change or lag for it, and compact again")?;
    timeout(SYNC_TIMEOUT, settle(handle, &with_pages))
        .await
        .map_err(|_| "a transaction is unfinished; see `torc status`, and compact again".to_owned())
}

/// Waits until this node has what was written to these buckets before the call.
async fn catch_up(handle: &Handle, config: &Config, buckets: &[BucketId]) {
    let (runtime, began) = (handle.runtime(), handle.now().mono);
    loop {
        sleep(SYNC_POLL).await;
        let waited = Duration::from_micros(handle.now().mono.since(began));
        if monitor::own_lag(handle, config).await < waited {
            return;
        }
        // Some lag ends only after a merge from every replica, and so lasts while one is dead.
        let merged = buckets
            .iter()
            .map(|&it| Condition::MergedFromLive(it, began));
        if !handle.state().dead.is_empty() && runtime.check_shards(merged).await {
            return;
        }
    }
}

/// Waits until this node has resolved its present intents in these buckets, because they hold the old pages.
async fn settle(handle: &Handle, buckets: &[BucketId]) {
    let (runtime, began) = (handle.runtime(), handle.now().mono);
    let settled = || buckets.iter().map(|&it| Condition::Settled(it, began));
    while !runtime.check_shards(settled()).await {
        sleep(SYNC_POLL).await;
    }
}

pub(crate) fn status(handle: &Handle, store: &Store) -> api::Compaction {
    let properties = store.properties();
    let step = handle.0.erasure.0.lock();
    let (state, error) = match (store.compaction(), &step.error) {
        _ if step.is_running => (CompactionState::Running, None),
        (Compaction::Idle, _) => (CompactionState::Idle, None),
        (Compaction::Running, _) => (CompactionState::Running, None),
        (Compaction::Done, None) => (CompactionState::Done, None),
        (Compaction::Done, Some(cause)) => {
            let error = format!(
                "the store is compacted, but may still hold removed items of collections ({cause})"
            );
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
