//! Delays a shard's commits while a snapshot is being taken.
//!
//! Invariant: commits keep their order. From the first that changes a held bucket, all wait, so the other
//! components see nothing but a slow disk.

use std::collections::{BTreeSet, VecDeque};

use torc_ring::BucketId;

use crate::io::store::{Batch, CommitId, Write};
use crate::wire::message::RecordKey;

#[derive(Debug, Default)]
pub(crate) struct Gate {
    held: BTreeSet<BucketId>,
    queue: VecDeque<(CommitId, Batch)>,
    queued_bytes: usize,
    /// The commits that have passed and have no result yet.
    in_flight: usize,
}

/// Returns the keys whose records a batch changes.
pub(crate) fn changed_keys(batch: &Batch) -> impl Iterator<Item = &RecordKey> {
    batch.writes.iter().filter_map(|write| match write {
        Write::Merge { key, .. } | Write::Remove { key } => Some(key),
        _ => None,
    })
}

impl Gate {
    /// Returns the batch if it may be committed now, and queues it otherwise.
    pub(super) fn pass(&mut self, id: CommitId, batch: Batch) -> Option<Batch> {
        let waits = !self.held.is_empty()
            && (!self.queue.is_empty()
                || changed_keys(&batch).any(|key| self.held.contains(&key.bucket)));
        if !waits {
            self.in_flight += 1;
            return Some(batch);
        }
        for write in &batch.writes {
            self.queued_bytes += size_of::<Write>();
            if let Write::Merge { record, .. } = write {
                self.queued_bytes += record.len();
            }
        }
        self.queue.push_back((id, batch));
        None
    }

    pub(crate) fn hold(&mut self, buckets: &[BucketId]) {
        self.held.extend(buckets);
    }

    /// Ends all holds, and returns the queued commits.
    pub(super) fn open(&mut self) -> VecDeque<(CommitId, Batch)> {
        self.held.clear();
        self.queued_bytes = 0;
        std::mem::take(&mut self.queue)
    }

    pub(crate) fn on_committed(&mut self) {
        self.in_flight = self.in_flight.saturating_sub(1);
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight
    }

    pub(crate) fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }
}
