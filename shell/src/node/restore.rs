//! Restores shard state from the previous run: Merkle trees, journals, cursors, floors and closes.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use torc_protocol::io::journal::Extent;
use torc_protocol::shard::Shard;
use torc_protocol::store::{Batch, CommitId, StateKey, Sync, Write};
use torc_ring::{BucketId, PartitionId};
use torc_storage::{Committer, States, StorageError, Store};

use super::NodeError;
use crate::config::Settings;
use crate::logs::warn;
use crate::runtime::cluster_task::ClusterMail;

/// Loads the Merkle trees saved at the last graceful shutdown. They are deleted before this run writes anything, so
/// that they are rebuilt after a crash.
pub(super) async fn take_trees(
    store: &Store,
    settings: &Settings,
    committer: &Committer,
    results: &mut mpsc::UnboundedReceiver<ClusterMail>,
) -> Result<Vec<(BucketId, PartitionId, Bytes)>, NodeError> {
    // Unreadable trees are rebuilt, like missing ones.
    let Ok(found) = store.states(States::Tree) else {
        warn!("cannot read the stored Merkle trees; rebuilding them");
        return Ok(Vec::new());
    };
    if found.is_empty() {
        return Ok(Vec::new());
    }
    let writes = found
        .iter()
        .map(|&(key, _)| Write::StateDelete { key })
        .collect();
    let batch = Batch {
        writes,
        sync: Sync::Fsync,
    };
    // Nothing else commits yet, so the next result belongs to this batch.
    let failed = StorageError::TreesStay;
    if committer
        .submit(settings.shards, CommitId(0), batch)
        .is_err()
    {
        return Err(failed.into());
    }
    match tokio::time::timeout(Duration::from_secs(30), results.recv()).await {
        Ok(Some(ClusterMail::Committed(results))) if results.iter().all(|(_, r)| r.is_ok()) => {}
        _ => return Err(failed.into()),
    }
    let trees = found.into_iter().filter_map(|(key, bytes)| match key {
        StateKey::Tree(bucket, partition) => Some((bucket, partition, bytes)),
        _ => None,
    });
    Ok(trees.collect())
}

/// Loads the state of the previous run into a shard, before its first input.
pub(super) fn restore(
    shard: &mut Shard,
    trees: &[(BucketId, PartitionId, Bytes)],
    journals: &[Extent],
    marks: &[(StateKey, Bytes)],
) {
    for (key, mark) in marks {
        match *key {
            StateKey::Floor(bucket, partition) => shard.restore_floor(bucket, partition, mark),
            StateKey::Estimate(bucket, partition) => {
                shard.restore_estimate(bucket, partition, mark);
            }
            StateKey::Unsettled(bucket, token) => shard.restore_unsettled(bucket, token),
            StateKey::Progress(bucket, partition) => {
                shard.restore_progress(bucket, partition, mark);
            }
            _ => {}
        }
    }
    for &extent in journals {
        shard.restore_journal(extent);
    }
    for (bucket, partition, bytes) in trees {
        shard.restore_tree(*bucket, *partition, bytes.clone());
    }
}
