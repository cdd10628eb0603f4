//! Group commit: one thread per node combines all queued batches into one write.
//!
//! While one group is being written and synced, the next one gathers in the queue. So one fsync serves every batch that
//! waited for it, and a lone batch is not delayed. (Gray and Reuter, "Transaction Processing", 1993, section 9.4.7.)
//! On a slow disk, a group may also wait for the clients of the previous one (`gather.rs`).
//!
//! Without an fsync, a write costs less than waking a thread, so a shard writes the queued batches on its own
//! thread ([`Committer::commit_here`]) unless the disk is slow.
//!
//! If only some batches need an fsync, a separate thread performs it, and the others do not wait (`syncer.rs`).
//!
//! Ordering: batches are written in the order of [`Committer::submit`], and so in order per shard. Outcomes
//! arrive in that order too, except that batches waiting for a separate fsync complete later.

use std::collections::VecDeque;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use torc_protocol::store::{Batch, CommitId, StoreError, Sync as SyncPolicy, Write};

use crate::gather::Gather;
use crate::pace;
use crate::syncer::{SyncLog, Syncer};

/// The result of committing a batch.
pub type Outcome = (CommitId, Result<(), StoreError>);

/// Callback for one shard's outcomes from one group, in submission order. It runs on a store thread or on
/// another shard's thread, so it must not block or own a handle to the store.
pub type Deliver = Arc<dyn Fn(usize, Vec<Outcome>) + Send + Sync>;

/// Callback for each written group, with its number of batches and the duration of the write.
pub type Observe = Arc<dyn Fn(usize, Duration) + Send + Sync>;

/// Maximum number of batches in one write.
const GROUP_BATCHES_MAX: usize = 4096;
/// A group of this many batches indicates concurrent writers.
const BUSY_GROUP: usize = 2;
/// The disk counts as slow if a write on the caller's thread blocks and takes longer than this.
const QUICK_MAX: Duration = Duration::from_millis(1);
/// How long the disk then counts as slow, before a write on a caller's thread is tried again.
const SLOW_PAUSE: Duration = Duration::from_millis(100);

/// A handle to a store's committer, shared by its clones. The committer writes the queued batches and exits
/// when the store is closed or dropped, or when the last clone is dropped.
#[derive(Clone)]
pub struct Committer {
    handle: Arc<Handle>,
}

struct Handle {
    shared: Arc<Shared>,
}

pub(crate) struct Shared {
    queue: Mutex<Queue>,
    wake: Condvar,
    limits: Limits,
    /// Held while a group is dequeued and written, so that groups are written in queue order. `None` once the
    /// thread has exited.
    writer: Mutex<Option<GroupWriter>>,
    syncs_apart: bool,
}

/// Bounds of the queue and of a group.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    pub(crate) queue_batches: usize,
    pub(crate) queue_bytes: usize,
    pub(crate) group_bytes: usize,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Waiting>,
    bytes: usize,
    stopping: bool,
    /// While the committer thread is asleep: the number of batches at which it must be woken.
    wake_at: Option<usize>,
}

pub(crate) struct Waiting {
    pub(crate) shard: usize,
    pub(crate) id: CommitId,
    pub(crate) batch: Batch,
    pub(crate) bytes: usize,
}

/// The storage that a committer writes to.
pub(crate) trait Backend: Send + 'static {
    /// Writes a group atomically, and pushes one outcome per batch, in order.
    fn write(&mut self, group: &[Waiting], outcomes: &mut Vec<Result<(), StoreError>>);

    /// Returns a function that syncs the WAL, unless batches that need an fsync already get it with their group.
    fn sync_log(&self) -> Option<SyncLog>;

    /// Whether [`Backend::write_at_once`] is likely to succeed.
    fn may_be_quick(&self) -> bool;

    /// Like `write`, but returns false and writes nothing if it would have to wait.
    fn write_at_once(
        &mut self,
        group: &[Waiting],
        outcomes: &mut Vec<Result<(), StoreError>>,
    ) -> bool;
}

impl Committer {
    pub(crate) fn start(
        limits: Limits,
        backend: impl Backend,
        deliver: Deliver,
        observe: Option<Observe>,
    ) -> std::io::Result<(Self, JoinHandle<()>)> {
        let sync_log = backend.sync_log();
        let syncer = sync_log.map(|sync_log| Syncer::start(sync_log, Arc::clone(&deliver)));
        let writer = GroupWriter {
            backend: Box::new(backend),
            syncer: syncer.transpose()?,
            unsynced: Vec::new(),
            deliver,
            observe,
            group: Vec::new(),
            outcomes: Vec::new(),
            by_shard: Vec::new(),
            slow_until: None,
        };
        let shared = Arc::new(Shared {
            queue: Mutex::default(),
            wake: Condvar::new(),
            limits,
            syncs_apart: writer.syncer.is_some(),
            writer: Mutex::new(Some(writer)),
        });
        let of_thread = shared.clone();
        let thread = std::thread::Builder::new()
            .name("torc-commit".into())
            .spawn(move || of_thread.run())?;
        Ok((
            Self {
                handle: Arc::new(Handle { shared }),
            },
            thread,
        ))
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.handle.shared
    }

    /// Queues a batch without blocking. The outcome arrives through [`Deliver`].
    ///
    /// # Errors
    /// Returns the batch if the queue is full or the store is closing.
    pub fn submit(
        &self,
        shard: usize,
        commit: CommitId,
        batch: Batch,
    ) -> Result<(), (CommitId, Batch)> {
        self.submit_quietly(shard, commit, batch)?;
        self.handle.shared.wake_if_queued();
        Ok(())
    }

    /// Like [`Committer::submit`], but does not wake the committer thread. The caller must call
    /// [`Committer::commit_here`] or [`Committer::commit_there`] soon, or the batch may stay queued.
    ///
    /// # Errors
    /// The same as [`Committer::submit`].
    pub fn submit_quietly(
        &self,
        shard: usize,
        commit: CommitId,
        batch: Batch,
    ) -> Result<(), (CommitId, Batch)> {
        self.handle.shared.push(shard, commit, batch)
    }

    /// Wakes the committer thread to write the queued batches.
    pub fn commit_there(&self) {
        self.handle.shared.wake_if_queued();
    }

    /// Whether batches that need an fsync complete later than others, out of order.
    pub fn syncs_apart(&self) -> bool {
        self.handle.shared.syncs_apart
    }

    /// Writes the queued batches on the caller's thread if that will not block: a write without an fsync or a
    /// stall finishes sooner than another thread would wake up. Otherwise, or if another thread is writing, it
    /// wakes the committer thread. Outcomes for `shard` that are known on return are pushed to `outcomes` in
    /// submission order; all others go through [`Deliver`].
    ///
    /// The pushed outcomes could overtake earlier ones that are still being delivered. A caller that needs them
    /// in order must wait for those first, and use [`Committer::commit_there`] meanwhile.
    pub fn commit_here(&self, shard: usize, outcomes: &mut Vec<Outcome>) {
        let shared = &self.handle.shared;
        let done = shared.writer.try_lock().is_some_and(|mut writer| {
            writer
                .as_mut()
                .is_some_and(|writer| writer.commit_at_once(shared, (shard, outcomes)))
        });
        if !done {
            shared.wake_if_queued();
        }
    }

    /// Blocks until every submitted batch is written, and its outcome delivered unless it
    /// [waits for an fsync of its own](Self::syncs_apart). A test with a paused clock calls this before time passes.
    pub fn wait_until_idle(&self) {
        let shared = &self.handle.shared;
        loop {
            let writer = shared.writer.lock();
            if writer.is_none() || self.waiting() == 0 {
                return;
            }
            drop(writer);
            std::thread::sleep(Duration::from_micros(50));
        }
    }

    /// Returns the number of queued batches, for metrics.
    pub fn waiting(&self) -> usize {
        self.handle.shared.queue.lock().waiting.len()
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.stop();
    }
}

impl Shared {
    /// Rejects further batches. The thread exits once the queued ones are written.
    pub(crate) fn stop(&self) {
        self.queue.lock().stopping = true;
        self.wake.notify_one();
    }

    fn push(&self, shard: usize, commit: CommitId, batch: Batch) -> Result<(), (CommitId, Batch)> {
        let bytes = weight(&batch);
        let mut queue = self.queue.lock();
        let no_room = !queue.waiting.is_empty()
            && (queue.waiting.len() >= self.limits.queue_batches
                || queue.bytes + bytes > self.limits.queue_bytes);
        if queue.stopping || no_room {
            return Err((commit, batch));
        }
        queue.bytes += bytes;
        queue.waiting.push_back(Waiting {
            shard,
            id: commit,
            batch,
            bytes,
        });
        Ok(())
    }

    /// Wakes the committer thread if batches are queued.
    fn wake_if_queued(&self) {
        let mut queue = self.queue.lock();
        let count = queue.waiting.len();
        if queue.wake_at.take_if(|at| *at <= count).is_some() {
            drop(queue);
            self.wake.notify_one();
        }
    }

    /// Blocks until a batch is queued. Returns their number, or `None` once the queue is stopped and empty.
    fn wait(&self) -> Option<usize> {
        let mut queue = self.queue.lock();
        while queue.waiting.is_empty() {
            if queue.stopping {
                return None;
            }
            queue.wake_at = Some(1);
            self.wake.wait(&mut queue);
            queue.wake_at = None;
        }
        Some(queue.waiting.len())
    }

    /// Blocks until `count` batches are queued, or for `time`. Returns their number, or `count` if a group is full.
    fn wait_for(&self, count: usize, time: Duration) -> usize {
        let mut queue = self.queue.lock();
        if queue.stopping || queue.bytes >= self.limits.group_bytes {
            return count;
        }
        if queue.waiting.len() < count {
            queue.wake_at = Some(count);
            self.wake.wait_for(&mut queue, time);
            queue.wake_at = None;
        }
        queue.waiting.len()
    }

    /// Dequeues the next group, which is empty if another thread took everything.
    fn take(&self, group: &mut Vec<Waiting>) {
        let mut queue = self.queue.lock();
        let mut bytes = 0;
        while let Some(next) = queue.waiting.front() {
            let full =
                bytes + next.bytes > self.limits.group_bytes || group.len() >= GROUP_BATCHES_MAX;
            if full && !group.is_empty() {
                break;
            }
            bytes += next.bytes;
            group.extend(queue.waiting.pop_front());
        }
        queue.bytes -= bytes;
    }

    /// Returns a group to the front of the queue.
    fn requeue(&self, group: &mut Vec<Waiting>) {
        let mut queue = self.queue.lock();
        queue.bytes += group.iter().map(|waiting| waiting.bytes).sum::<usize>();
        for waiting in group.drain(..).rev() {
            queue.waiting.push_front(waiting);
        }
    }

    /// The committer's thread.
    fn run(&self) {
        let (mut last_group, mut gather) = (0, Gather::default());
        while let Some(queued) = self.wait() {
            if !self.syncs_apart {
                gather.run(queued, |count, time| self.wait_for(count, time));
            }
            // Waking up can preempt a shard that has more to submit. Under load, larger groups are worth the delay.
            if last_group >= BUSY_GROUP {
                std::thread::yield_now();
            }
            if let Some(writer) = self.writer.lock().as_mut() {
                last_group = writer.commit(self, &mut gather);
            }
        }
        // Release the backend even if clones of the committer are still alive.
        drop(self.writer.lock().take());
    }
}

/// Aborts the process if a commit panics. The group's outcome is unknown, and a restart is better than shards
/// that wait forever.
pub(crate) struct AbortOnPanic;

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            tracing::error!("commit panicked; exiting");
            std::process::abort();
        }
    }
}

/// The state needed to write a group, used by one thread at a time.
struct GroupWriter {
    backend: Box<dyn Backend>,
    /// Syncs and completes the batches that need a separate fsync.
    syncer: Option<Syncer>,
    unsynced: Vec<(usize, CommitId)>,
    deliver: Deliver,
    observe: Option<Observe>,
    group: Vec<Waiting>,
    outcomes: Vec<Result<(), StoreError>>,
    by_shard: Vec<Vec<Outcome>>,
    /// Until then the disk counts as slow, and only the committer thread writes.
    slow_until: Option<Instant>,
}

impl GroupWriter {
    /// Writes one group, and returns its number of batches.
    fn commit(&mut self, shared: &Shared, gather: &mut Gather) -> usize {
        let _guard = AbortOnPanic;
        shared.take(&mut self.group);
        let batches = self.group.len();
        if batches > 0 {
            let started = Instant::now();
            self.backend.write(&self.group, &mut self.outcomes);
            let took = started.elapsed();
            gather.on_group(batches, shared.queue.lock().waiting.len(), took);
            self.deliver_outcomes(took, None);
        }
        batches
    }

    /// Writes one group on a shard's thread. Returns false if the committer thread must handle the queue.
    fn commit_at_once(&mut self, shared: &Shared, own: (usize, &mut Vec<Outcome>)) -> bool {
        let started = Instant::now();
        let waits = pace::waits();
        if !self.backend.may_be_quick() || self.slow_until.is_some_and(|until| started < until) {
            return false;
        }
        let _guard = AbortOnPanic;
        shared.take(&mut self.group);
        if self.group.is_empty() {
            return true;
        }
        if !self.backend.write_at_once(&self.group, &mut self.outcomes) {
            shared.requeue(&mut self.group);
            return false;
        }
        let took = started.elapsed();
        // Preemption does not mean that the disk is slow.
        let waited = took > QUICK_MAX && (waits.is_none() || waits != pace::waits());
        self.slow_until = waited.then(|| started + took + SLOW_PAUSE);
        self.deliver_outcomes(took, Some(own));
        // Batches that did not fit in the group are left to the committer thread.
        shared.queue.lock().waiting.is_empty()
    }

    fn deliver_outcomes(&mut self, took: Duration, mut own: Option<(usize, &mut Vec<Outcome>)>) {
        if let Some(observe) = &self.observe {
            observe(self.group.len(), took);
        }
        assert_eq!(
            self.group.len(),
            self.outcomes.len(),
            "each batch has one outcome"
        );
        for (waiting, outcome) in self.group.drain(..).zip(self.outcomes.drain(..)) {
            let apart = self.syncer.is_some() && waiting.batch.sync == SyncPolicy::Fsync;
            if apart && outcome.is_ok() {
                self.unsynced.push((waiting.shard, waiting.id));
                continue;
            }
            if let Some((shard, outcomes)) = &mut own
                && *shard == waiting.shard
            {
                outcomes.push((waiting.id, outcome));
                continue;
            }
            if self.by_shard.len() <= waiting.shard {
                self.by_shard.resize_with(waiting.shard + 1, Vec::new);
            }
            self.by_shard[waiting.shard].push((waiting.id, outcome));
        }
        for (shard, outcomes) in self.by_shard.iter_mut().enumerate() {
            if !outcomes.is_empty() {
                (self.deliver)(shard, std::mem::take(outcomes));
            }
        }
        // Do this last, so that a synced batch completes only after all earlier batches have.
        if let Some(syncer) = self.syncer.as_ref().filter(|_| !self.unsynced.is_empty()) {
            syncer.add(std::mem::take(&mut self.unsynced));
        }
    }
}

/// Approximate size of a batch in memory and in the WAL, in bytes.
fn weight(batch: &Batch) -> usize {
    let each = |write: &Write| match write {
        Write::Merge { key, record, .. } => key.key.len() + record.len(),
        Write::HintPut { hint, .. } => hint.key.key.len() + hint.record.len(),
        Write::StatePut { value, .. } => value.len(),
        Write::LogAppend(append) => append.key.len(),
        Write::JournalPut { entry, .. } => entry.weight(),
        Write::Remove { key }
        | Write::IndexPut { key }
        | Write::IndexDelete { key }
        | Write::IndexRetire { key, .. }
        | Write::IndexSweep { key } => key.key.len(),
        Write::Drop(_)
        | Write::IndexDrop { .. }
        | Write::LogTrim { .. }
        | Write::JournalTrim { .. }
        | Write::Garbage { .. }
        | Write::HintDelete { .. }
        | Write::StateDelete { .. } => 0,
    };
    batch.writes.iter().map(|write| 64 + each(write)).sum()
}
