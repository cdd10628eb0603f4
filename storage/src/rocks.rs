//! The store on RocksDB: opening, closing, and the committer's writes.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::{Cache, ErrorKind, WriteBatch, WriteOptions, properties};
use torc_protocol::changes::Lane;
use torc_protocol::io::change_log::LogSize;
use torc_protocol::io::journal::Extent;
use torc_protocol::message::RecordKey;
use torc_protocol::record::Record;
use torc_protocol::store::{Found, HintTotal, Leftover, Query, StateKey, StoreError};
use torc_ring::{BucketId, PartitionId, Token};

use crate::backlog;
use crate::change_log::LogHeads;
use crate::commit::{self, Committer, Deliver, Limits, Observe};
use crate::damage::{Damage, is_missing_file, is_read_error};
use crate::database::Database;
use crate::error::{Fatal, FatalStep, StorageError, is_no_space};
use crate::heal::{self, Healing};
use crate::index::{Gaps, Helpers};
use crate::last_level::LastLevel;
use crate::level0::Slowdown;
use crate::lookup::Lookups;
use crate::maintenance::MaintenanceThread;
use crate::manifest;
use crate::mark::{self, Mark, Progress};
use crate::open;
use crate::options::{Durability, Options};
use crate::pending::{PendingWrites, Source};
use crate::pins::Pins;
use crate::place::DataDir;
use crate::properties::Properties;
use crate::recent::{Lookup, RecordCache};
use crate::reclaim::{Compaction, Reclaimer};
use crate::recovery;
use crate::schema::{RECORDS, States};
use crate::space::{Space, WritesAllowed};
use crate::stall::Stall;
use crate::tune;
use crate::usage::Usage;
use crate::writer::Writer;

/// A node's store, shared by its clones. Dropping the last one writes queued batches and unlocks the directory.
#[derive(Clone)]
pub struct Store {
    // Dropped first, so that the threads exit before the database closes.
    threads: Arc<Threads>,
    pins: Arc<Pins>,
    inner: Arc<Inner>,
}

/// The state found when a store was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Opened {
    /// Pending hints, by target and slot.
    pub hints: Vec<HintTotal>,
    /// Whether acknowledged records may be missing, because the machine lost power before they were synced
    /// (`interval`, `os`) or left a gap in the WALs, or because another program has opened the database for writing. Stays
    /// set across restarts until [`Store::settle_dirty_boot`].
    pub dirty_boot: bool,
    /// Whether the directory is new.
    pub created: bool,
    /// Whether the last run closed the store cleanly.
    pub clean: bool,
    /// The extent of each journal.
    pub journals: Vec<Extent>,
    /// The result of the healing that was requested, or that opening needed.
    pub healing: Option<Healing>,
}

/// Totals of the change feed entries in a lane.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChangeTotal {
    /// The number of entries.
    pub count: u64,
    /// The highest entry number; 0 if there are none.
    pub last: u64,
}

pub(crate) struct Inner {
    // Fields are in drop order: the database before the directory's lock.
    pub(crate) db: Database,
    pub(crate) rocks: rocksdb::Options,
    pub(crate) cache: Cache,
    pub(crate) lookups: Lookups,
    pub(crate) gaps: Gaps,
    pub(crate) read_ahead: Helpers,
    pub(crate) logs: LogHeads,
    pub(crate) pending: PendingWrites,
    pub(crate) mark: Mark,
    pub(crate) space: Space,
    pub(crate) stall: Stall,
    pub(crate) slowdown: Slowdown,
    pub(crate) last_level: LastLevel,
    pub(crate) reclaimer: Reclaimer,
    pub(crate) options: Options,
    /// Set by a [`Fatal`] that did not exit the process. All further writes fail.
    pub(crate) broken: AtomicBool,
    pub(crate) corrupt: AtomicBool,
    pub(crate) place: DataDir,
}

/// A store's background threads. None may outlive it: process exit destroys RocksDB's global state, and a
/// database that is still closing then aborts the process.
#[derive(Default)]
struct Threads {
    committer: Mutex<Option<Running>>,
    maintenance: Mutex<Option<MaintenanceThread>>,
    reclaimer: Mutex<Option<(Weak<Inner>, JoinHandle<()>)>>,
}

struct Running {
    shared: Arc<commit::Shared>,
    thread: JoinHandle<()>,
}

impl Store {
    /// Opens the data directory, creating it if missing, and checks that no durable write was lost.
    ///
    /// # Errors
    /// The error names the problem and its remedy. [`StorageError::Amnesia`] and [`StorageError::Corrupt`]
    /// mean that this data directory must not serve again: the node joins as a replacement.
    pub fn open(options: Options) -> Result<(Self, Opened), StorageError> {
        let place = DataDir::enter(&options.path)?;
        let mut prior = Mark::read(place.path())?;
        if prior.is_none() && (place.used || place.has_db()) {
            return Err(place.mark_missing());
        }
        let boot = mark::boot_id();
        let healing = match &mut prior {
            Some(prior) => {
                manifest::repair_current(&place, prior.manifest)?;
                heal::run(&place, &options, prior, boot)?
            }
            None => None,
        };
        let (rocks, cache) = (tune::database(&options), tune::cache(&options));
        let (db, mark, opened, logs) =
            match open_database(&place, &options, (&rocks, &cache), prior, boot) {
                Ok(parts) => parts,
                Err(error) => {
                    heal::request_at_start(&place, &options, healing, error)?;
                    drop(place);
                    return Self::open(options);
                }
            };
        let opened = Opened { healing, ..opened };
        let inner = Arc::new(Inner {
            logs,
            db,
            rocks,
            cache,
            lookups: Lookups::new(RecordCache::new(options.record_cache)),
            gaps: Gaps::default(),
            read_ahead: Helpers::new(options.value_bytes),
            pending: PendingWrites::new(),
            stall: Stall::default(),
            slowdown: Slowdown::new(),
            last_level: LastLevel::default(),
            reclaimer: Reclaimer::default(),
            mark,
            space: Space::new(options.path.clone(), options.reserve),
            options,
            broken: AtomicBool::new(false),
            corrupt: AtomicBool::new(false),
            place,
        });
        let maintenance = MaintenanceThread::start(&inner)
            .map_err(StorageError::io("start a thread for", inner.place.path()))?;
        let threads = Arc::new(Threads::default());
        *threads.maintenance.lock() = Some(maintenance);
        let shared = Arc::clone(&inner);
        let thread = thread::Builder::new()
            .name("torc-reclaim".into())
            .spawn(move || shared.reclaimer.run(&shared))
            .map_err(StorageError::io("start a thread for", inner.place.path()))?;
        *threads.reclaimer.lock() = Some((Arc::downgrade(&inner), thread));
        let pins = Arc::new(Pins::new(Arc::clone(&inner)));
        Ok((
            Self {
                threads,
                pins,
                inner,
            },
            opened,
        ))
    }

    pub(crate) fn inner(&self) -> &Inner {
        &self.inner
    }

    /// Starts the node's committer; `deliver` is called once per shard and group.
    ///
    /// # Errors
    /// When it is already running, or a thread cannot be spawned.
    pub fn committer(&self, deliver: Deliver) -> Result<Committer, StorageError> {
        self.committer_observed(deliver, None)
    }

    /// Like [`Store::committer`], with a callback for each written group.
    ///
    /// # Errors
    /// The same as [`Store::committer`].
    pub fn committer_observed(
        &self,
        deliver: Deliver,
        observe: Option<Observe>,
    ) -> Result<Committer, StorageError> {
        let mut running = self.threads.committer.lock();
        if running.is_some() {
            return Err(StorageError::CommitterRuns);
        }
        let options = &self.inner.options;
        let limits = Limits {
            queue_batches: options.queue_batches,
            queue_bytes: options.queue_bytes,
            group_bytes: options.group_bytes,
        };
        let (committer, thread) =
            Committer::start(limits, Writer::new(self.inner.clone()), deliver, observe)
                .map_err(StorageError::io("start the committer for", &options.path))?;
        *running = Some(Running {
            shared: committer.shared().clone(),
            thread,
        });
        Ok(committer)
    }

    /// Reads one node state entry. May block; meant for startup.
    ///
    /// # Errors
    /// When it is corrupt or cannot be read.
    pub fn state(&self, key: StateKey) -> Result<Option<Bytes>, StorageError> {
        self.inner.db.state(key)
    }

    /// Reads a group of node state entries, in order. May block; meant for startup.
    ///
    /// # Errors
    /// When one is corrupt or cannot be read.
    pub fn states(&self, which: States) -> Result<Vec<(StateKey, Bytes)>, StorageError> {
        self.inner.db.states(which)
    }

    /// Reads up to `limit` of a lane's change feed entries numbered above `after`, in order. May block.
    ///
    /// # Errors
    /// When one is corrupt or cannot be read.
    pub fn changes(
        &self,
        lane: Lane,
        after: Option<u64>,
        limit: usize,
    ) -> Result<Vec<(u64, Bytes)>, StorageError> {
        self.inner.db.changes(lane, after, limit)
    }

    /// Counts a lane's change feed entries. Reads all their keys; meant for startup.
    ///
    /// # Errors
    /// When that cannot be read.
    pub fn count_changes(&self, lane: Lane) -> Result<ChangeTotal, StorageError> {
        self.inner.db.count_changes(lane)
    }

    /// Returns the size and age of each stored change log. Never blocks on the disk.
    pub fn change_logs(&self) -> Vec<LogSize> {
        self.inner.logs.sizes()
    }

    /// Returns the extent of each journal. May block.
    ///
    /// # Errors
    /// When they cannot be read.
    pub fn journals(&self) -> Result<Vec<Extent>, StorageError> {
        self.inner.db.journal_extents()
    }

    /// Whether there is neither a record (a tombstone is one) nor a hint. May block.
    ///
    /// # Errors
    /// When that cannot be read.
    pub fn is_empty(&self) -> Result<bool, StorageError> {
        self.inner.db.is_empty()
    }

    /// Returns the first `limit` token ranges, in order, that hold records although `keeps` rejects their
    /// bucket and partition. `bits` is the config's `partition_bits`. Seeks once per non-empty partition, not
    /// per record. May block.
    ///
    /// # Errors
    /// When the disk cannot be read.
    pub fn leftovers(
        &self,
        bits: u8,
        limit: usize,
        keeps: impl Fn(BucketId, PartitionId) -> bool,
    ) -> Result<Vec<Leftover>, StoreError> {
        let db = &self.inner.db;
        let found = db
            .leftovers(bits, limit, &keeps)
            .or_else(|_| db.leftovers(bits, limit, &keeps));
        if found == Err(StoreError::Corrupt) {
            db.health.on_blocked();
        }
        found
    }

    /// Runs a query if memory alone can serve it: [`Query::Record`], [`Query::Log`] at the log's end, or a change of pins.
    pub fn query_cached(&self, query: &Query) -> Option<Result<Found, StoreError>> {
        match query {
            Query::Record(key) => self
                .inner
                .lookups
                .record_in_memory(&self.inner.db, key)
                .filter(Result::is_ok),
            Query::Log(request) => self.inner.logs.empty_page(request).map(Found::Log).map(Ok),
            Query::Pinned(id, query) => self.pins.change(*id, query).map(Ok),
            Query::List { .. }
            | Query::Digests { .. }
            | Query::Page { .. }
            | Query::Keys { .. }
            | Query::Scan(_)
            | Query::IndexKeys { .. }
            | Query::State(_)
            | Query::Journal { .. }
            | Query::Hints { .. } => None,
        }
    }

    /// Returns a record if the record cache has it, which holds no large ones. Copies nothing.
    pub fn small_cached_record(&self, key: &RecordKey) -> Option<Record> {
        match self.inner.lookups.recent.look(key) {
            Lookup::Hit(record) => Some(record),
            Lookup::Miss(_) => None,
        }
    }

    /// Runs a query for a thread that should not block: from memory, or from the disk while few reads
    /// block. Only a query for one record and a short [`Query::Scan`] read the disk. An occasional read may still block.
    /// A read that fails is left to [`Self::query`].
    pub fn query_here(&self, query: &Query) -> Option<Result<Found, StoreError>> {
        match query {
            Query::Scan(request) => crate::index::short_scan(&self.inner, request).map(Ok),
            Query::Record(key) => self
                .inner
                .lookups
                .record_here(&self.inner.db, key)
                .filter(Result::is_ok),
            _ => match self.query_cached(query) {
                None if query.is_for_one_record() => {
                    self.inner.lookups.pace.read(|| self.query(query))
                }
                cached => cached,
            },
        }
    }

    /// Runs a query. May block on the disk.
    ///
    /// # Errors
    /// The error to report to the core; the details are logged.
    pub fn query(&self, query: &Query) -> Result<Found, StoreError> {
        let run = || match query {
            Query::Pinned(id, query) => self.pins.query(*id, query),
            _ => crate::read::query(&self.inner, query),
        };
        let mut result = run();
        if matches!(result, Err(StoreError::Corrupt)) {
            result = run();
        }
        if matches!(result, Err(StoreError::Corrupt)) {
            self.inner.db.health.on_failed_read(query);
        }
        result
    }

    /// Returns the damage that reads, writes or compactions have found. It lasts until the store is healed.
    pub fn damage(&self) -> Option<Damage> {
        self.inner.db.health.damage()
    }

    /// Whether the last probe could read none of the files. Never blocks.
    pub fn is_unreadable(&self) -> bool {
        self.inner.db.health.is_unreadable()
    }

    /// Returns how long the probe's read has taken so far, or zero. Never blocks.
    pub fn pending_read_age(&self) -> Duration {
        self.inner.pending.age(Source::ReadProbe)
    }

    /// Whether client writes are refused for lack of disk space.
    pub fn is_disk_full(&self) -> bool {
        self.inner.space.free_and_full().1
    }

    /// Returns the free bytes of the disk beyond the reserve.
    pub fn spare_bytes(&self) -> u64 {
        self.inner.space.spare()
    }

    /// Returns how long the oldest unfinished write, fsync or probe has taken so far, or zero. Never blocks. An idle store
    /// probes its disk every two seconds.
    pub fn pending_write_age(&self) -> Duration {
        self.inner.pending.oldest()
    }

    /// Whether a write found corrupt data, after which all writes are refused.
    pub fn is_corrupt(&self) -> bool {
        self.inner.corrupt.load(Ordering::Acquire)
    }

    /// Starts compacting one bucket, or everything. Returns false if the last request has not finished.
    /// It drops all pins, since they would keep deleted values.
    pub fn compact(&self, bucket: Option<BucketId>) -> bool {
        self.pins.clear();
        self.inner.reclaimer.request(bucket)
    }

    /// Returns the state of the last [`Store::compact`].
    pub fn compaction(&self) -> Compaction {
        self.inner.reclaimer.compaction()
    }

    /// Estimates this store's part of a bucket by reading about `budget` bytes. May block.
    /// `share_up_to` returns the fraction of this node's tokens that lie below a token.
    ///
    /// # Errors
    /// If the records cannot be read.
    pub fn usage(
        &self,
        bucket: BucketId,
        now_micros: u64,
        budget: usize,
        share_up_to: impl Fn(Token) -> f64,
    ) -> Result<Usage, StorageError> {
        crate::usage::usage(&self.inner.db, bucket, now_micros, budget, share_up_to)
    }

    /// Continues a count of this store's part of a bucket, by reading about `budget` bytes. May block.
    ///
    /// # Errors
    /// If the records cannot be read.
    pub fn count(
        &self,
        bucket: BucketId,
        now_micros: u64,
        budget: usize,
        count: crate::Count,
    ) -> Result<crate::Count, StorageError> {
        crate::usage::count(&self.inner.db, bucket, now_micros, budget, count)
    }

    /// Returns statistics for metrics; cheap enough to call once a second.
    pub fn properties(&self) -> Properties {
        Properties::of(&self.inner)
    }

    /// Durably clears [`Opened::dirty_boot`], once the node has dealt with the possible loss of records by
    /// recovering from its peers.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn settle_dirty_boot(&self) -> Result<(), StorageError> {
        let mark = &self.inner.mark;
        mark.settle()
            .map_err(StorageError::io("write", mark.path()))
    }

    /// Writes queued batches, syncs, records a clean close, and flushes. Other clones can still read; the
    /// directory is unlocked when the last one is dropped.
    ///
    /// # Errors
    /// When the last writes could not be synced. (A full disk alone is not an error: they are in the WAL.)
    pub fn close(self) -> Result<(), StorageError> {
        self.threads.end();
        if self.inner.broken.load(Ordering::Acquire) {
            return Ok(());
        }
        let path = &self.inner.options.path;
        self.inner
            .db
            .flush_wal(true)
            .map_err(StorageError::rocks("sync the WAL", path))?;
        let mark = &self.inner.mark;
        mark.finish()
            .map_err(StorageError::io("write", mark.path()))?;
        // Only an optimization: the next start has no WAL to replay.
        self.inner.flush();
        self.inner
            .name_manifest()
            .map_err(StorageError::io("write", mark.path()))
    }
}

/// Opens the database. Also reads what a start needs besides the node's state, so that damage there can be healed.
fn open_database(
    place: &DataDir,
    options: &Options,
    (rocks, cache): (&rocksdb::Options, &Cache),
    prior: Option<mark::State>,
    boot: [u8; 16],
) -> Result<(Database, Mark, Opened, LogHeads), StorageError> {
    let mut start = mark::State {
        counter: 0,
        written: 0,
        synced: 0,
        boot,
        always_synced: options.durability == Durability::Fsync,
        clean: false,
        suspect: false,
        manifest: 0,
    };
    if prior.is_none() {
        Mark::begin(place.path(), start)?;
    }
    let db = if let Some(mut prior) = prior {
        let db = recovery::recover(place, options, rocks, cache, &mut prior, boot)?;
        (start.counter, start.suspect) = (prior.counter, prior.is_dirty(boot));
        db
    } else {
        open::database(place, options, rocks, cache, |_| Ok(Vec::new()))?
    };
    let found = db.latest_sequence_number();
    // Opening has flushed the replayed WAL to SST files, and synced them.
    (start.written, start.synced) = (found, found);
    start.manifest = manifest::number(place).unwrap_or(0);
    let mark = Mark::begin(place.path(), start)?;
    if !place.used {
        place.complete()?;
    }
    let db = Database::new(db, options.path.clone());
    db.count_changes(Lane::First)?;
    db.count_changes(Lane::Later)?;
    let opened = Opened {
        hints: crate::hints::count(&db, place.path())?,
        journals: db.journal_extents()?,
        healing: None,
        dirty_boot: start.suspect,
        created: !place.used,
        clean: prior.is_none_or(|state| state.clean),
    };
    let logs = LogHeads::load(&db, place.path())?;
    Ok((db, mark, opened, logs))
}

impl Threads {
    /// Stops and joins the threads. The committer first writes its queued batches.
    fn end(&self) {
        if let Some(Running { shared, thread }) = self.committer.lock().take() {
            shared.stop();
            join(thread);
        }
        if let Some(maintenance) = self.maintenance.lock().take() {
            join(maintenance.stop());
        }
        if let Some((inner, thread)) = self.reclaimer.lock().take() {
            if let Some(inner) = inner.upgrade() {
                inner.reclaimer.stop(&inner);
            }
            join(thread);
        }
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.end();
    }
}

/// Waits for a store thread to exit.
pub(crate) fn join(thread: JoinHandle<()>) {
    // A callback on this thread dropped the last clone. The thread exits once it returns.
    if thread.thread().id() == thread::current().id() {
        return;
    }
    if thread.join().is_err() {
        tracing::error!("storage thread panicked");
    }
}

impl Inner {
    /// Keeps the mark's MANIFEST current. RocksDB begins a new one when the old one is large, or has had a write error.
    pub(crate) fn name_manifest(&self) -> io::Result<()> {
        manifest::number(&self.place).map_or(Ok(()), |number| self.mark.name_manifest(number))
    }

    fn flush(&self) {
        // RocksDB would block until compactions make room for another level 0 file.
        if backlog::tables(self) >= self.slowdown.files() - 1 {
            return;
        }
        if let Err(error) = self.db.flush_all() {
            // Nothing is lost: the next start replays the WAL instead.
            tracing::warn!(path = %self.options.path.display(), %error, "failed to flush the memtables on close");
        }
    }

    /// Exits the process, or (in tests) marks the store as broken.
    pub(crate) fn fatal(
        &self,
        step: FatalStep,
        reason: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) {
        if !self.broken.swap(true, Ordering::AcqRel) {
            let path = self.options.path.clone();
            (self.options.on_fatal)(&Fatal {
                step,
                path,
                reason: reason.into(),
            });
        }
    }

    pub(crate) fn injected(&self, step: FatalStep) -> io::Result<()> {
        self.options
            .inject
            .as_ref()
            .and_then(|inject| inject(step))
            .map_or(Ok(()), Err)
    }

    /// Syncs everything written to the WAL so far. A failure is fatal unless the disk is full.
    pub(crate) fn sync_log(&self) -> Result<(), StoreError> {
        if self.space.has_refused() {
            // Until its next successful write, RocksDB would report this as a different kind of error.
            return Err(StoreError::Failed);
        }
        let written = self.db.latest_sequence_number();
        let synced = match self.injected(FatalStep::SyncLog) {
            Ok(()) => self.db.flush_wal(true).map_err(Failure::Rocks),
            Err(error) => Err(Failure::Injected(error)),
        };
        match synced {
            Ok(()) => self.advance(Progress::Synced(written)),
            Err(failure) => Err(self.classify(FatalStep::SyncLog, failure)),
        }
    }

    fn advance(&self, progress: Progress) -> Result<(), StoreError> {
        let advanced = self
            .injected(FatalStep::Mark)
            .and_then(|()| self.mark.advance(progress));
        self.judge_mark(advanced)
    }

    /// Handles the result of writing the mark. A copy-on-write file system needs free space for it. A mark that
    /// lags on a full disk is not fatal: it only detects fewer losses.
    pub(crate) fn judge_mark(&self, written: io::Result<()>) -> Result<(), StoreError> {
        match written {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => self.space.note_refused(),
            Err(error) => {
                self.fatal(FatalStep::Mark, error);
                return Err(StoreError::Failed);
            }
            Ok(()) => {}
        }
        Ok(())
    }

    /// Classifies a failed write, and exits if the failure is fatal.
    fn classify(&self, step: FatalStep, failure: Failure) -> StoreError {
        match failure {
            // Part of the group may have reached the WAL and reappear after a restart. So do not return `Full`,
            // which promises that nothing was written.
            failure if failure.is_no_space() => {
                self.space.note_refused();
                StoreError::Failed
            }
            // A compaction has failed to read, and RocksDB takes no writes until it is opened again.
            Failure::Rocks(error)
                if error.kind() == ErrorKind::Corruption
                    || is_read_error(&error)
                    || is_missing_file(&error) =>
            {
                if !self.corrupt.swap(true, Ordering::AcqRel) {
                    let path = self.options.path.display();
                    tracing::error!(%path, %error, "RocksDB found corrupt data: refusing writes until it is healed");
                    self.db.health.note_error(&error);
                    self.db.health.on_blocked();
                }
                StoreError::Corrupt
            }
            Failure::Rocks(error) => {
                self.fatal(step, error);
                StoreError::Failed
            }
            Failure::Injected(error) => {
                self.fatal(step, error);
                StoreError::Failed
            }
        }
    }

    /// Returns which writes the free space allows. `None` if RocksDB would block writes until a compaction
    /// finishes, which on a full disk it cannot.
    pub(crate) fn room(&self) -> Option<WritesAllowed> {
        let room = self.space.room();
        if room == WritesAllowed::All {
            return Some(room);
        }
        let stopped = self
            .db
            .property_int_value_cf(self.db.family(RECORDS), properties::IS_WRITE_STOPPED);
        if matches!(stopped, Ok(Some(1..))) {
            self.space.note_refused();
            return None;
        }
        Some(room)
    }

    /// Writes one group and advances the mark.
    pub(crate) fn write(
        &self,
        batch: WriteBatch,
        options: &WriteOptions,
        sync: bool,
    ) -> Result<(), StoreError> {
        if batch.is_empty() {
            // Nothing to write, but earlier writes may still need syncing.
            return if sync { self.sync_log() } else { Ok(()) };
        }
        let bytes = batch.size_in_bytes() as u64;
        let written = self.put(batch, options);
        self.settle(written, bytes, sync)
    }

    /// Writes one group without syncing. Returns `None` and writes nothing if RocksDB would stall.
    pub(crate) fn write_unless_stalled(
        &self,
        batch: WriteBatch,
        options: &WriteOptions,
    ) -> Option<Result<(), StoreError>> {
        if batch.is_empty() {
            return Some(Ok(()));
        }
        let bytes = batch.size_in_bytes() as u64;
        match self.put(batch, options) {
            Err(Failure::Rocks(error)) if error.kind() == ErrorKind::Incomplete => None,
            written => Some(self.settle(written, bytes, false)),
        }
    }

    fn put(&self, batch: WriteBatch, options: &WriteOptions) -> Result<(), Failure> {
        self.injected(FatalStep::Commit)
            .map_err(Failure::Injected)?;
        self.db.write_opt(batch, options).map_err(Failure::Rocks)
    }

    fn settle(
        &self,
        written: Result<(), Failure>,
        bytes: u64,
        sync: bool,
    ) -> Result<(), StoreError> {
        written.map_err(|failure| self.classify(FatalStep::Commit, failure))?;
        self.space.note_written(bytes);
        self.stall.unchecked.fetch_add(bytes, Ordering::Relaxed);
        // The caller holds the committer's `writer` lock, so no other group has been written since.
        let sequence = self.db.latest_sequence_number();
        self.advance(if sync {
            Progress::Synced(sequence)
        } else {
            Progress::Written(sequence)
        })
    }
}

enum Failure {
    Rocks(rocksdb::Error),
    Injected(io::Error),
}

impl Failure {
    fn is_no_space(&self) -> bool {
        match self {
            Self::Rocks(error) => is_no_space(error),
            Self::Injected(error) => error.kind() == io::ErrorKind::StorageFull,
        }
    }
}
