//! The committer's RocksDB backend: encodes groups as write batches, and keeps the record cache current.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rocksdb::{WriteBatch, WriteOptions};
use torc_protocol::io::index::{holds_deletion, needs_entry};
use torc_protocol::message::RecordKey;
use torc_protocol::store::{Batch, StoreError, Sync, Write};

use crate::change_log::StagedLogs;
use crate::commit::{Backend, Waiting};
use crate::fold::is_large_operand;
use crate::options::Durability;
use crate::pending::Source;
use crate::recent::Lookup;
use crate::rocks::Inner;
use crate::schema::{self, CHANGES, HINTS, INDEX, RECORDS, STATE};
use crate::space::{self, WritesAllowed};
use crate::syncer::SyncLog;

/// Writes the committer's groups.
pub(crate) struct Writer {
    inner: Arc<Inner>,
    synced: WriteOptions,
    unsynced: WriteOptions,
    /// Unsynced, and fails instead of stalling.
    unwaiting: WriteOptions,
    /// Whether the WAL is being synced, during which the file system may block writes to it.
    syncing: Arc<AtomicBool>,
}

impl Writer {
    pub(crate) fn new(inner: Arc<Inner>) -> Self {
        let mut synced = WriteOptions::default();
        synced.set_sync(true);
        let mut unwaiting = WriteOptions::default();
        unwaiting.set_no_slowdown(true);
        Self {
            inner,
            synced,
            unsynced: WriteOptions::default(),
            unwaiting,
            syncing: Arc::default(),
        }
    }

    /// Returns whether RocksDB is still out of space. It tries a write without effect, because a group that fails
    /// may be in the WAL, and so could not be reported as refused.
    fn is_out_of_space(&self) -> bool {
        let inner = &self.inner;
        if !inner.space.has_refused() {
            return false;
        }
        let mut probe = WriteBatch::default();
        probe.delete_cf(inner.db.family(STATE), schema::UNUSED_STATE_KEY);
        inner.write(probe, &self.synced, true) == Err(StoreError::Failed)
    }

    fn batch(
        &self,
        group: &[Waiting],
        takes: impl Fn(&Waiting) -> bool,
    ) -> (WriteBatch, StagedLogs) {
        let bytes: usize = group.iter().map(|waiting| waiting.bytes).sum();
        let mut batch = WriteBatch::with_capacity_bytes(bytes + 64);
        let taken = group.iter().filter(|waiting| takes(waiting));
        let writes = taken.flat_map(|waiting| &waiting.batch.writes);
        // Sweeps go first, so that a record written in this group restores its entry.
        for write in writes.clone() {
            if let Some(key) = self.swept(write) {
                batch.delete_cf(
                    self.inner.db.family(INDEX),
                    schema::index_key(key.bucket, &key.key),
                );
            }
        }
        let mut logs = StagedLogs::default();
        for (index, write) in writes.clone().enumerate() {
            match crate::fold::fold(&self.inner.db, write, writes.clone().take(index)) {
                Some((at, value)) => batch.put_cf(self.inner.db.family(RECORDS), at, value),
                None => self.encode(write, &mut logs, &mut batch),
            }
        }
        logs.finish(&self.inner, &mut batch);
        (batch, logs)
    }

    /// Returns the key whose index entry a conditional write removes.
    fn swept<'a>(&self, write: &'a Write) -> Option<&'a RecordKey> {
        match write {
            Write::IndexSweep { key } => {
                let record = self.inner.db.stored(key).ok()?;
                (!record.as_ref().is_some_and(needs_entry)).then_some(key)
            }
            Write::IndexRetire { key, deletion } => {
                // The acceptor has just read and written the register, so it is usually cached.
                let record = match self.inner.lookups.recent.look(key) {
                    Lookup::Hit(record) => record,
                    Lookup::Miss(_) => self.inner.db.stored(key).ok()??,
                };
                holds_deletion(&record, *deletion).then_some(key)
            }
            _ => None,
        }
    }

    /// Updates the state in memory before the outcome is delivered.
    fn note(
        &self,
        group: &[Waiting],
        takes: impl Fn(&Waiting) -> bool,
        logs: StagedLogs,
        taken: bool,
    ) {
        let writes = group.iter().filter(|waiting| takes(waiting));
        for write in writes.flat_map(|waiting| &waiting.batch.writes) {
            self.inner.lookups.recent.written(write, taken);
            if taken {
                self.inner.reclaimer.written(write);
            }
        }
        self.inner.gaps.end_writes();
        // Last, so that a read that an entry causes finds its record in the cache.
        if taken {
            logs.publish(&self.inner);
        }
    }

    fn encode(&self, write: &Write, logs: &mut StagedLogs, out: &mut WriteBatch) {
        let inner = &self.inner;
        match write {
            Write::Merge {
                key,
                record,
                newest,
            } => {
                let at = schema::inline_record_key(key.bucket, key.token, &key.key);
                if *newest {
                    out.put_cf(inner.db.family(RECORDS), at, record.as_bytes());
                } else {
                    out.merge_cf(inner.db.family(RECORDS), at, record.as_bytes());
                }
            }
            Write::Drop(range) => {
                let from = schema::record_key(range.bucket, range.first, &[]);
                let to = schema::record_key_after(range.bucket, range.last)
                    .unwrap_or_else(schema::record_key_end);
                out.delete_range_cf(inner.db.family(RECORDS), from, to);
            }
            Write::Remove { key } => {
                let at = schema::record_key(key.bucket, key.token, &key.key);
                out.delete_cf(inner.db.family(RECORDS), at);
            }
            Write::HintPut { at, hint } => {
                out.put_cf(
                    inner.db.family(HINTS),
                    schema::hint_key(*at),
                    schema::hint_value(*at, hint),
                );
            }
            Write::HintDelete { at } => {
                out.delete_cf(inner.db.family(HINTS), schema::hint_key(*at));
            }
            Write::StatePut { key, value } => {
                let (family, at) = schema::state_key(*key);
                let value = schema::state_value(&at, value);
                out.put_cf(inner.db.family(family), at, value);
            }
            Write::StateDelete { key } => {
                let (family, at) = schema::state_key(*key);
                out.delete_cf(inner.db.family(family), at);
                if *key == torc_protocol::store::StateKey::Holes {
                    out.delete_range_cf(
                        inner.db.family(family),
                        [schema::EXPECTED],
                        [schema::EXPECTED + 1],
                    );
                }
            }
            Write::IndexPut { key } => {
                inner.gaps.begin_write(key.bucket, &key.key);
                let at = schema::index_key(key.bucket, &key.key);
                out.put_cf(inner.db.family(INDEX), at, key.token.0.to_be_bytes());
            }
            Write::IndexDelete { key } => {
                out.delete_cf(
                    inner.db.family(INDEX),
                    schema::index_key(key.bucket, &key.key),
                );
            }
            Write::IndexSweep { .. } | Write::IndexRetire { .. } | Write::Garbage { .. } => {}
            Write::LogAppend(append) => logs.append(inner, append, out),
            Write::LogTrim { bucket, bytes_max } => logs.trim(inner, *bucket, *bytes_max, out),
            Write::JournalPut {
                bucket,
                partition,
                position,
                entry,
            } => {
                let at = schema::journal::key(*bucket, *partition, position.number);
                let value = schema::journal::value(&at, position.epoch, entry);
                out.put_cf(inner.db.family(CHANGES), at, value);
            }
            Write::JournalTrim {
                bucket,
                partition,
                numbers,
            } => inner
                .db
                .trim_journal((*bucket, *partition), numbers.clone(), out),
            Write::IndexDrop { bucket } => {
                let [first, last] = schema::index_bounds(*bucket);
                out.delete_range_cf(inner.db.family(INDEX), first, last);
            }
        }
    }
}

/// Whether a batch needs no fsync under [`Durability::Fsync`]. After a power cut, `wal.rs` relies on only deletions
/// skipping it.
fn may_skip_fsync(batch: &Batch) -> bool {
    let deletes = |write: &Write| {
        matches!(
            write,
            Write::IndexSweep { .. } | Write::IndexRetire { .. } | Write::StateDelete { .. }
        )
    };
    batch.sync == Sync::Lazy && batch.writes.iter().all(deletes)
}

impl Backend for Writer {
    fn write(&mut self, group: &[Waiting], outcomes: &mut Vec<Result<(), StoreError>>) {
        let inner = &self.inner;
        if inner.broken.load(Ordering::Acquire) {
            outcomes.extend(group.iter().map(|_| Err(StoreError::Failed)));
            return;
        }
        let _pending = inner.pending.begin(Source::Commit);
        inner.stall.wait_for_memtable(&inner.db, &inner.space);
        let room = inner.room();
        if room.is_none() || self.is_out_of_space() {
            outcomes.extend(group.iter().map(|_| Err(StoreError::Full)));
            return;
        }
        if room != Some(WritesAllowed::All) {
            for waiting in group {
                crate::compact::delete_dropped_files(inner, &waiting.batch, &self.synced);
            }
        }
        let fits = |waiting: &Waiting| Some(space::needs(&waiting.batch)) <= room;
        let sync = inner.options.durability == Durability::Fsync
            && group.iter().any(|waiting| !may_skip_fsync(&waiting.batch));
        let (batch, logs) = self.batch(group, fits);
        outcomes.extend(group.iter().map(|waiting| {
            if fits(waiting) {
                Ok(())
            } else {
                Err(StoreError::Full)
            }
        }));
        if room == Some(WritesAllowed::Intents)
            && group.iter().any(|it| Some(space::needs(&it.batch)) == room)
        {
            inner.space.note_intents(batch.size_in_bytes() as u64);
        }
        let options = if sync { &self.synced } else { &self.unsynced };
        let written = inner.write(batch, options, sync);
        if let Err(error) = written {
            outcomes
                .iter_mut()
                .filter(|outcome| outcome.is_ok())
                .for_each(|outcome| *outcome = Err(error));
        }
        self.note(group, fits, logs, written.is_ok());
    }

    fn sync_log(&self) -> Option<SyncLog> {
        let (inner, syncing) = (Arc::clone(&self.inner), Arc::clone(&self.syncing));
        let sync_log = move || {
            // A scan asks for an fsync without having written anything.
            if inner.db.latest_sequence_number() <= inner.mark.state().synced {
                return Ok(());
            }
            let _pending = inner.pending.begin(Source::Syncer);
            syncing.store(true, Ordering::Release);
            let synced = inner.sync_log();
            syncing.store(false, Ordering::Release);
            synced
        };
        (self.inner.options.durability != Durability::Fsync).then(|| Box::new(sync_log) as SyncLog)
    }

    fn may_be_quick(&self) -> bool {
        let inner = &self.inner;
        inner.options.durability != Durability::Fsync
            && !inner.broken.load(Ordering::Acquire)
            && !self.syncing.load(Ordering::Acquire)
    }

    fn write_at_once(
        &mut self,
        group: &[Waiting],
        outcomes: &mut Vec<Result<(), StoreError>>,
    ) -> bool {
        let inner = &self.inner;
        let _pending = inner.pending.begin(Source::Commit);
        let mut writes = group.iter().flat_map(|waiting| &waiting.batch.writes);
        if inner.space.room() != WritesAllowed::All
            || inner.space.has_refused()
            || inner.stall.memtables_are_full(&inner.db)
            || writes.any(is_large_operand)
        {
            return false;
        }
        let (batch, logs) = self.batch(group, |_| true);
        let written = inner.write_unless_stalled(batch, &self.unwaiting);
        if let Some(outcome) = written {
            self.note(group, |_| true, logs, outcome.is_ok());
            outcomes.extend(group.iter().map(|_| outcome));
        }
        written.is_some()
    }
}
