//! Syncs the WAL for batches that need an fsync when the durability mode does not. It runs on its own thread,
//! so other writes never wait for an fsync. Batches that arrive during one fsync share the next.
//!
//! Ordering: batches that need an fsync complete in the order in which they were written; others may overtake them.

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};

use torc_protocol::store::{CommitId, StoreError};

use crate::commit::{AbortOnPanic, Deliver, Outcome};
use crate::rocks::join;

/// Syncs everything that was written before the call.
pub(crate) type SyncLog = Box<dyn Fn() -> Result<(), StoreError> + Send>;

/// Written batches with their shards.
type Written = Vec<(usize, CommitId)>;

/// The sync thread. When this is dropped, it completes all pending batches and exits.
pub(crate) struct Syncer {
    /// Dropped to make the thread exit.
    queue: Option<Sender<Written>>,
    thread: Option<JoinHandle<()>>,
}

impl Syncer {
    pub(crate) fn start(sync_log: SyncLog, deliver: Deliver) -> std::io::Result<Self> {
        let (queue, written) = channel();
        let thread = thread::Builder::new()
            .name("torc-sync".into())
            .spawn(move || run(&written, &sync_log, &deliver))?;
        Ok(Self {
            queue: Some(queue),
            thread: Some(thread),
        })
    }

    /// Queues written batches, to be completed after the next fsync.
    pub(crate) fn add(&self, written: Written) {
        if let Some(queue) = &self.queue {
            // The send cannot fail: the thread exits only when the sender is dropped, or with the process.
            let _ = queue.send(written);
        }
    }
}

impl Drop for Syncer {
    fn drop(&mut self) {
        drop(self.queue.take());
        if let Some(thread) = self.thread.take() {
            join(thread);
        }
    }
}

fn run(queue: &Receiver<Written>, sync_log: &SyncLog, deliver: &Deliver) {
    let _guard = AbortOnPanic;
    while let Ok(first) = queue.recv() {
        let written: Vec<Written> = std::iter::once(first).chain(queue.try_iter()).collect();
        let synced = sync_log();
        let mut outcomes: BTreeMap<usize, Vec<Outcome>> = BTreeMap::new();
        for (shard, id) in written.into_iter().flatten() {
            outcomes.entry(shard).or_default().push((id, synced));
        }
        for (shard, outcomes) in outcomes {
            deliver(shard, outcomes);
        }
    }
}
