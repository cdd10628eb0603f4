//! An in-memory equivalent of [`crate::Store`], with fault injection.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use torc_protocol::changes::Lane;
use torc_protocol::io::change_log::LogSize;
use torc_protocol::io::journal::Extent;
use torc_protocol::io::memory_store::{PageLimits, Tables};
use torc_protocol::message::RecordKey;
use torc_protocol::store::{Found, HintCounter, Leftover, Query, StateKey, StoreError};
use torc_ring::{BucketId, PartitionId};

use crate::commit::{Backend, Committer, Deliver, Limits, Waiting};
use crate::error::StorageError;
use crate::options::Options;
use crate::read;
use crate::rocks::{ChangeTotal, Opened};
use crate::schema::States;
use crate::space::{self, WritesAllowed};
use crate::syncer::SyncLog;

/// An in-memory store for testing code that needs a store. Clones share the data, which lasts as long as any of
/// them does, so dropping the committer and starting another simulates a restart.
#[derive(Clone, Default)]
pub struct MemStore {
    limits: PageLimits,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    data: Mutex<Data>,
    released: Condvar,
}

struct Data {
    tables: Tables,
    room: WritesAllowed,
    fails: bool,
    held: bool,
}

impl Default for Data {
    fn default() -> Self {
        Self {
            tables: Tables::default(),
            room: WritesAllowed::All,
            fails: false,
            held: false,
        }
    }
}

impl MemStore {
    /// An empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty store whose pages end at these limits.
    pub fn with_page_limits(limits: PageLimits) -> Self {
        Self {
            limits,
            ..Self::default()
        }
    }

    /// Returns the state that a restart would find.
    pub fn opened(&self) -> Opened {
        let data = self.shared.data.lock();
        Opened {
            journals: data.tables.journal_extents(),
            healing: None,
            hints: HintCounter::count(&data.tables.hints),
            dirty_boot: false,
            created: false,
            clean: true,
        }
    }

    /// As [`crate::Store::committer`], except that each committer is independent.
    ///
    /// # Errors
    /// When a thread cannot be spawned.
    pub fn committer(&self, deliver: Deliver) -> Result<Committer, StorageError> {
        let defaults = Options::new("memory");
        let limits = Limits {
            queue_batches: defaults.queue_batches,
            queue_bytes: defaults.queue_bytes,
            group_bytes: defaults.group_bytes,
        };
        let backend = MemWriter {
            shared: self.shared.clone(),
        };
        let (committer, _) = Committer::start(limits, backend, deliver, None)
            .map_err(StorageError::io("start the committer for", "memory"))?;
        Ok(committer)
    }

    /// Sets whether commits behave as on a full disk.
    pub fn set_full(&self, full: bool) {
        self.shared.data.lock().room = if full {
            WritesAllowed::Intents
        } else {
            WritesAllowed::All
        };
    }

    /// Sets whether every commit fails.
    pub fn set_failing(&self, fails: bool) {
        self.shared.data.lock().fails = fails;
    }

    /// Sets whether commits block until they are released.
    pub fn set_held(&self, held: bool) {
        self.shared.data.lock().held = held;
        self.shared.released.notify_all();
    }

    /// As [`crate::Store::state`].
    ///
    /// # Errors
    /// None; the signature is the store's.
    pub fn state(&self, key: StateKey) -> Result<Option<Bytes>, StorageError> {
        Ok(self.shared.data.lock().tables.states.get(&key).cloned())
    }

    /// As [`crate::Store::states`].
    ///
    /// # Errors
    /// None; the signature is the store's.
    pub fn states(&self, which: States) -> Result<Vec<(StateKey, Bytes)>, StorageError> {
        let data = self.shared.data.lock();
        let found = data
            .tables
            .states
            .iter()
            .filter(|(key, _)| which.contains(**key));
        Ok(found.map(|(key, value)| (*key, value.clone())).collect())
    }

    /// As [`crate::Store::changes`].
    ///
    /// # Errors
    /// None; the signature is the store's.
    pub fn changes(
        &self,
        lane: Lane,
        after: Option<u64>,
        limit: usize,
    ) -> Result<Vec<(u64, Bytes)>, StorageError> {
        let data = self.shared.data.lock();
        let of_lane = data
            .tables
            .states
            .iter()
            .filter_map(|(key, note)| match key {
                StateKey::Change(of, number) if *of == lane => Some((*number, note.clone())),
                _ => None,
            });
        let later = of_lane.filter(|(number, _)| after.is_none_or(|after| *number > after));
        Ok(later.take(limit).collect())
    }

    /// As [`crate::Store::count_changes`].
    ///
    /// # Errors
    /// None; the signature is the store's.
    pub fn count_changes(&self, lane: Lane) -> Result<ChangeTotal, StorageError> {
        let all = self.changes(lane, None, usize::MAX)?;
        Ok(ChangeTotal {
            count: all.len() as u64,
            last: all.last().map_or(0, |(number, _)| *number),
        })
    }

    /// As [`crate::Store::change_logs`].
    pub fn change_logs(&self) -> Vec<LogSize> {
        let data = self.shared.data.lock();
        let logs = data.tables.logs.iter();
        logs.map(|(bucket, log)| log.head.size(*bucket)).collect()
    }

    /// As [`crate::Store::journals`].
    ///
    /// # Errors
    /// None; the signature is the store's.
    pub fn journals(&self) -> Result<Vec<Extent>, StorageError> {
        Ok(self.shared.data.lock().tables.journal_extents())
    }

    /// As [`crate::Store::is_empty`].
    ///
    /// # Errors
    /// None; the signature is the store's.
    pub fn is_empty(&self) -> Result<bool, StorageError> {
        let data = self.shared.data.lock();
        Ok(data.tables.records.is_empty() && data.tables.hints.is_empty())
    }

    /// As [`crate::Store::leftovers`].
    ///
    /// # Errors
    /// None; the signature is the store's.
    pub fn leftovers(
        &self,
        bits: u8,
        limit: usize,
        keeps: impl Fn(BucketId, PartitionId) -> bool,
    ) -> Result<Vec<Leftover>, StoreError> {
        let data = self.shared.data.lock();
        read::leftovers(bits, limit, keeps, |bucket, token| {
            let from = RecordKey {
                bucket,
                token,
                key: Bytes::new(),
            };
            let first = data.tables.records.range(from..).next();
            Ok(first.map(|(key, _)| (key.bucket, key.token)))
        })
    }

    /// As [`crate::Store::query_cached`]: everything is in memory.
    pub fn query_cached(&self, query: &Query) -> Option<Result<Found, StoreError>> {
        matches!(query, Query::Record(_)).then(|| self.query(query))
    }

    /// As [`crate::Store::query`].
    ///
    /// # Errors
    /// The error to report to the core.
    pub fn query(&self, query: &Query) -> Result<Found, StoreError> {
        self.shared.data.lock().tables.query(query, self.limits)
    }
}

struct MemWriter {
    shared: Arc<Shared>,
}

impl Backend for MemWriter {
    fn write(&mut self, group: &[Waiting], outcomes: &mut Vec<Result<(), StoreError>>) {
        let mut data = self.shared.data.lock();
        while data.held {
            self.shared.released.wait(&mut data);
        }
        for waiting in group {
            outcomes.push(if data.fails {
                Err(StoreError::Failed)
            } else if space::needs(&waiting.batch) > data.room {
                Err(StoreError::Full)
            } else {
                waiting
                    .batch
                    .writes
                    .iter()
                    .for_each(|write| data.tables.apply(write.clone()));
                Ok(())
            });
        }
    }

    fn sync_log(&self) -> Option<SyncLog> {
        None
    }

    fn may_be_quick(&self) -> bool {
        !self.shared.data.lock().held
    }

    fn write_at_once(
        &mut self,
        group: &[Waiting],
        outcomes: &mut Vec<Result<(), StoreError>>,
    ) -> bool {
        // If commits were held after `may_be_quick`, this blocks as the committer thread would.
        self.write(group, outcomes);
        true
    }
}

impl std::fmt::Debug for MemStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MemStore")
            .field("records", &self.shared.data.lock().tables.records.len())
            .finish_non_exhaustive()
    }
}
