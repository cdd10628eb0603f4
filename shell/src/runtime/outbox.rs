//! Numbers and bounds the change feed entries that the shards commit, and wakes their publisher.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;
use torc_protocol::changes::Lane;
use torc_protocol::store::{Batch, CommitId, StateKey, Write};
use torc_storage::{Committer, StorageError, Store};

use crate::logs::warn;
use crate::metrics::Metrics;

/// A node's unpublished change feed entries.
#[derive(Debug)]
pub struct Outbox {
    limit: u64,
    lanes: [LaneCounts; 2],
    /// Number of changes dropped at the limit.
    pub(crate) dropped: AtomicU64,
    pub(crate) noted: Notify,
    /// Held while entries are numbered and submitted to the committer, so that they become visible in sequence order:
    /// once the publisher sees one, it has seen all earlier ones.
    order: Mutex<()>,
}

#[derive(Debug, Default)]
pub(crate) struct LaneCounts {
    next: AtomicU64,
    waiting: AtomicU64,
}

impl LaneCounts {
    pub(crate) fn reset(&self, waiting: u64) {
        self.waiting.store(waiting, Ordering::Relaxed);
    }

    pub(crate) fn forget(&self, count: u64) {
        let less = |waiting: u64| Some(waiting.saturating_sub(count));
        let _ = self
            .waiting
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, less);
    }
}

impl Outbox {
    /// Counts the entries left over from the previous run. May block.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn open(store: &Store, limit: u64) -> Result<Self, StorageError> {
        let outbox = Self {
            limit,
            lanes: Default::default(),
            dropped: AtomicU64::new(0),
            noted: Notify::new(),
            order: Mutex::new(()),
        };
        for lane in [Lane::First, Lane::Later] {
            let total = store.count_changes(lane)?;
            let book = outbox.lane(lane);
            book.next.store(total.last + 1, Ordering::Relaxed);
            book.waiting.store(total.count, Ordering::Relaxed);
        }
        Ok(outbox)
    }

    pub(crate) fn lane(&self, lane: Lane) -> &LaneCounts {
        match lane {
            Lane::First => &self.lanes[0],
            Lane::Later => &self.lanes[1],
        }
    }

    /// Returns the number of entries that this node must publish, and of those that it keeps in case another node dies.
    #[must_use]
    pub fn waiting(&self) -> (u64, u64) {
        let count = |lane| self.lane(lane).waiting.load(Ordering::Relaxed);
        (count(Lane::First), count(Lane::Later))
    }

    /// Numbers the change feed entries that the shard put into a batch, drops those beyond the limit, and
    /// hands the batch to the committer.
    ///
    /// # Errors
    /// As [`Committer::submit_quietly`].
    pub(crate) fn submit_entries(
        &self,
        metrics: &Metrics,
        committer: &Committer,
        index: usize,
        id: CommitId,
        mut batch: Batch,
    ) -> Result<(), (CommitId, Batch)> {
        let _in_order = self.order.lock();
        self.number(metrics, &mut batch);
        committer.submit_quietly(index, id, batch)
    }

    fn number(&self, metrics: &Metrics, batch: &mut Batch) {
        let mut added = false;
        batch.writes.retain_mut(|write| {
            let Write::StatePut {
                key: StateKey::Change(lane, number),
                ..
            } = write
            else {
                return true;
            };
            let lane = *lane;
            let book = self.lane(lane);
            if book.waiting.fetch_add(1, Ordering::Relaxed) >= self.limit {
                book.forget(1);
                metrics.on_change("dropped", 1);
                // Log only at powers of two, to avoid flooding.
                if lane == Lane::First
                    && (self.dropped.fetch_add(1, Ordering::Relaxed) + 1).is_power_of_two()
                {
                    let dropped = self.dropped.load(Ordering::Relaxed);
                    warn!(
                        limit = self.limit,
                        dropped, "change feed backlog is full; dropping changes"
                    );
                }
                return false;
            }
            *number = book.next.fetch_add(1, Ordering::Relaxed);
            added = true;
            true
        });
        if added {
            self.noted.notify_one();
        }
    }
}
