//! A requested compaction: erases removed items from the pages of collections, and then compacts this node's store.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use torc_client::api::{self, CompactionState};
use torc_ring::BucketId;
use torc_storage::{Compaction, Store};

use super::keys::upkeep;
use super::{Handle, monitor, storage};

/// The time for the last transactions to resolve their intents, which hold the old pages.
const RESOLVE_WAIT: Duration = Duration::from_secs(1);
/// How long this node's replicas may take to receive the new pages.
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
    let (mut result, mut has_pages) = (Ok(()), false);
    let is_wanted = |it: &&torc_ring::Bucket| only.is_none_or(|id| id == it.id);
    for bucket in upkeep::buckets(&view.config)
        .filter(is_wanted)
        .collect::<Vec<_>>()
    {
        let erased = upkeep::erase(handle.keys(), bucket.id).await;
        has_pages |= !matches!(erased, Ok(false));
        if let Err(error) = erased {
            result = Err(format!(
                "bucket `{}`: {}",
                bucket.name,
                torc_redis::Error::from(error).message()
            ));
        }
    }
    if !has_pages {
        return result;
    }
    sleep(RESOLVE_WAIT).await;
    let began = Instant::now();
    while result.is_ok() {
        sleep(SYNC_POLL).await;
        let waited = began.elapsed();
        if monitor::own_lag(handle, &view.config).await < waited {
            break;
        } else if waited > SYNC_TIMEOUT {
            result = Err(
                "this node is behind; run `torc status --until synced`, and compact again"
                    .to_owned(),
            );
        }
    }
    result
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
