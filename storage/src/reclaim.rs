//! The thread that frees disk space: it compacts after bulk removals, and when an operator asks.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::{Condvar, Mutex};
use torc_protocol::store::Write;
use torc_ring::BucketId;

use crate::blobs::BlobBytes;
use crate::compact::CompactError;
use crate::garbage::{BYTES_MIN, DELETED_ONE_IN, Dropped, Garbage, Scope};
use crate::properties::Properties;
use crate::rocks::Inner;
use crate::schema::{CHANGES, FAMILIES, HINTS, RECORDS, STATE};

const TICK: Duration = Duration::from_secs(1);
/// A failed compaction is retried for this long, which covers RocksDB's recovery from a full disk.
const RETRY_FOR: Duration = Duration::from_secs(12);
/// After that, automatic compaction of its scope pauses for this long, unless much more is removed.
const BACKOFF: Duration = Duration::from_secs(60);
/// On a full disk, each further failure doubles the pause up to this, because it stops writes for seconds.
const BACKOFF_MAX: Duration = Duration::from_secs(600);
/// The interval at which a running collection of blob files is checked.
const BLOB_POLL: Duration = Duration::from_millis(100);
/// Less garbage than one in this many bytes never justifies rewriting blob files.
const NEGLIGIBLE_ONE_IN: u64 = 64;
/// On a full disk, a removal frees the WALs if the memtables hold this many bytes.
const LARGE_WAL_BYTES: u64 = 16 << 20;
/// A compaction that may free nothing is followed by a pause of this many times its duration.
const SPECULATION_PAUSE: u32 = 50;

/// The state of the compaction that was last requested with [`crate::Store::compact`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Compaction {
    /// None was requested since the store was opened.
    #[default]
    Idle,
    /// It is queued or running.
    Running,
    /// It succeeded.
    Done,
    /// It failed for this reason.
    Failed(String),
}

#[derive(Default)]
pub(crate) struct Reclaimer {
    state: Mutex<State>,
    wake: Condvar,
}

#[derive(Default)]
struct State {
    /// At most one entry for each bucket and column family.
    garbage: BTreeMap<Scope, Garbage>,
    dropped: BTreeMap<BucketId, Dropped>,
    requested: Vec<Scope>,
    compaction: Compaction,
    compacting: bool,
    compacted_at: Option<Instant>,
    /// Until then, no compaction starts only because the deleted values might be in blob files.
    speculate_at: Option<Instant>,
    /// Whether blob files may hold garbage that RocksDB has not counted.
    has_uncounted_blobs: bool,
    stopping: bool,
}

/// The last compaction of a scope, if it has failed.
#[derive(Clone, Copy)]
struct Failure {
    garbage: Garbage,
    at: Instant,
    pause: Duration,
}

impl Reclaimer {
    /// Records a committed write.
    pub(crate) fn written(&self, write: &Write) {
        if let Some(scope) = Scope::of(write) {
            let mut state = self.state.lock();
            let garbage = state.garbage.entry(scope).or_default();
            garbage.add(write, Instant::now());
            if let Write::Drop(range) = write {
                let dropped = state.dropped.entry(range.bucket).or_default();
                dropped.add(range.first, range.last);
            }
        }
    }

    /// Records that SST files were deleted without a compaction.
    pub(crate) fn note_uncounted_blobs(&self) {
        self.state.lock().has_uncounted_blobs = true;
    }

    /// Queues a compaction. Returns false if the last request has not finished.
    pub(crate) fn request(&self, bucket: Option<BucketId>) -> bool {
        let mut state = self.state.lock();
        if state.compaction == Compaction::Running {
            return false;
        }
        state.compaction = Compaction::Running;
        state.requested = match bucket {
            // Delivered hints and published changes are copies of the bucket's data.
            Some(bucket) => vec![
                Scope::Bucket(bucket),
                Scope::Index(bucket),
                Scope::Family(HINTS),
                Scope::Family(CHANGES),
            ],
            None => FAMILIES.map(Scope::Family).into(),
        };
        self.wake.notify_one();
        true
    }

    pub(crate) fn compaction(&self) -> Compaction {
        self.state.lock().compaction.clone()
    }

    /// Returns when a manual compaction of records last succeeded.
    pub(crate) fn compacted_at(&self) -> Option<Instant> {
        self.state.lock().compacted_at
    }

    /// Makes [`Self::run`] return. Interrupting a compaction ends all of RocksDB's background work for good.
    pub(crate) fn stop(&self, inner: &Inner) {
        let mut state = self.state.lock();
        state.stopping = true;
        if state.compacting {
            inner.db.cancel_all_background_work(false);
        }
        self.wake.notify_one();
    }

    pub(crate) fn run(&self, inner: &Inner) {
        let mut retry_at = None;
        // The scopes that became due while a pin kept their garbage, and when.
        let mut pinned: BTreeMap<Scope, SystemTime> = BTreeMap::new();
        let mut failed: BTreeMap<Scope, Failure> = BTreeMap::new();
        while self.pause(TICK) {
            let (now, is_suspended) = (Instant::now(), inner.space.compactions_are_suspended());
            let retry = retry_at.take_if(|at| now >= *at).is_some();
            let hints_crowd = retry_at.is_none() && crate::hints::crowd_the_disk(inner);
            // A client that drains a collection never pauses, so its burst of removals has no end.
            let stops_removals = retry_at.is_none() && inner.space.intents_need_compaction();
            let (mut due, oldest_pin) = (Vec::new(), inner.db.oldest_pin());
            for (scope, garbage) in &mut self.state.lock().garbage {
                let is_urgent = (hints_crowd && *scope == Scope::Family(HINTS))
                    || (stops_removals && garbage.has_known_bytes());
                if garbage.take_due(now) || retry || is_urgent || pinned.contains_key(scope) {
                    let since = *pinned.entry(*scope).or_insert_with(SystemTime::now);
                    if oldest_pin.is_none_or(|pin| pin > since) {
                        pinned.remove(scope);
                        due.push((*scope, *garbage));
                    }
                }
            }
            for (scope, garbage) in due {
                let failure = failed.get(&scope).copied();
                let must_wait = |it: Failure| {
                    now < it.at + it.pause
                        && !garbage.justifies_retry(&it.garbage, scope.size(inner))
                };
                if (is_suspended || inner.space.free_and_full().1)
                    && scope.family() == RECORDS
                    && failure.is_some_and(must_wait)
                {
                    self.state
                        .lock()
                        .garbage
                        .entry(scope)
                        .or_default()
                        .postpone(now);
                    continue;
                }
                failed.remove(&scope);
                if let Err(error) = self.reclaim(inner, scope, &garbage) {
                    let pause = failure.map_or(BACKOFF, |it| BACKOFF_MAX.min(2 * it.pause));
                    let at = Instant::now();
                    failed.insert(scope, Failure { garbage, at, pause });
                    tracing::warn!(?scope, %error, "failed to free the disk space of removed data");
                    retry_at = Some(Instant::now() + BACKOFF);
                }
            }
            if stops_removals && retry_at.is_none() && pinned.is_empty() {
                inner.space.note_compacted();
            }
            // Collecting overwritten values earlier would rewrite more live ones.
            if retry_at.is_none()
                && !is_suspended
                && let Err(error) = self.limit_blob_garbage(inner, 2, 3)
            {
                tracing::warn!(%error, "failed to free the disk space of overwritten large values");
                retry_at = Some(Instant::now() + BACKOFF);
            }
            let requested = std::mem::take(&mut self.state.lock().requested);
            if !requested.is_empty() {
                let outcome = match self.erase(inner, &requested) {
                    Ok(()) => Compaction::Done,
                    Err(error) => Compaction::Failed(error.to_string()),
                };
                self.state.lock().compaction = outcome;
            }
        }
    }

    /// Runs a requested compaction. Afterwards no file holds a value that was removed from these scopes before it.
    fn erase(&self, inner: &Inner, scopes: &[Scope]) -> Result<(), CompactError> {
        for &scope in scopes {
            self.compact(inner, scope, true)?;
            match scope {
                Scope::Bucket(_) => self.collect_blobs(inner, |blobs| {
                    blobs.garbage == 0 && !self.state.lock().has_uncounted_blobs
                })?,
                Scope::Family(RECORDS) => self.collect_blobs(inner, |_| false)?,
                _ => {}
            }
        }
        self.erase_wals(inner)?;
        crate::heal::delete_original(&inner.place)?;
        crate::erase::erase_info_logs(inner)
    }

    fn erase_wals(&self, inner: &Inner) -> Result<(), CompactError> {
        // Compacting this small family flushes, on a nearly full disk too, and leaves no tiny SST files behind.
        crate::erase::erase_wals(inner, || self.compact(inner, Scope::Family(STATE), false))
    }

    /// Sleeps. Returns false when the store is closing.
    fn pause(&self, time: Duration) -> bool {
        let mut state = self.state.lock();
        state.compacting = false;
        if !state.stopping {
            self.wake.wait_for(&mut state, time);
        }
        !state.stopping
    }

    fn reclaim(&self, inner: &Inner, scope: Scope, garbage: &Garbage) -> Result<(), CompactError> {
        let Scope::Bucket(bucket) = scope else {
            return self.compact_if_worthwhile(inner, scope, garbage, None);
        };
        // A pin may keep the records of drops that are newer than `garbage`, so those need another compaction.
        let (dropped, has_newer) = {
            let mut state = self.state.lock();
            let has_newer = state
                .garbage
                .get(&scope)
                .is_some_and(|it| it.has_more_drops_than(garbage));
            (state.dropped.remove(&bucket).unwrap_or_default(), has_newer)
        };
        let parts = dropped.scopes(bucket, inner);
        let result = self.compact_if_worthwhile(inner, scope, garbage, Some(&parts));
        if result.is_err() || has_newer {
            let all = &mut self.state.lock().dropped;
            all.entry(bucket).or_default().append(dropped);
        }
        result
    }

    /// `dropped` are the parts of `scope` that hold its range drops, if they are known.
    fn compact_if_worthwhile(
        &self,
        inner: &Inner,
        scope: Scope,
        garbage: &Garbage,
        dropped: Option<&[Scope]>,
    ) -> Result<(), CompactError> {
        let (started, disk_full) = (Instant::now(), inner.space.free_and_full().1);
        // The removed data may not be in any SST file yet.
        if disk_full && Properties::of(inner).memtable_bytes >= LARGE_WAL_BYTES {
            self.erase_wals(inner)?;
        }
        let ssts = scope.size(inner);
        let size = ssts.with_blobs(scope, inner);
        let whole = [scope];
        let only_drops = dropped.zip(garbage.only_drops(size, disk_full));
        let (parts, garbage) = only_drops.unwrap_or((&whole, *garbage));
        if garbage.is_worth_compacting(size, disk_full) {
            let is_speculative =
                !(disk_full || garbage.has_drops() || garbage.is_worth_compacting(ssts, false));
            let mut state = self.state.lock();
            if is_speculative && state.speculate_at.is_some_and(|at| started < at) {
                state.garbage.entry(scope).or_default().postpone(started);
                return Ok(());
            }
            drop(state);
            for &part in parts {
                self.compact(inner, part, false)?;
            }
            if is_speculative {
                self.state.lock().speculate_at =
                    Some(Instant::now() + started.elapsed() * SPECULATION_PAUSE);
            }
            self.limit_blob_garbage(inner, DELETED_ONE_IN, 2 * DELETED_ONE_IN)?;
        } else if !size.is_negligible() {
            // These deletes count towards the next assessment.
            return Ok(());
        }
        let all = &mut self.state.lock().garbage;
        if all
            .get_mut(&scope)
            .is_some_and(|now| !now.subtract(&garbage))
        {
            all.remove(&scope);
        }
        Ok(())
    }

    /// Rewrites blob files if more than one in `start` bytes is garbage, until at most one in `stop` is. A full disk
    /// lowers both. It yields to range drops and requested compactions, which free space faster.
    fn limit_blob_garbage(&self, inner: &Inner, start: u64, stop: u64) -> Result<(), CompactError> {
        let exceeds = |blobs: BlobBytes, parts| {
            let is_full = inner.space.free_and_full().1;
            blobs.garbage >= BYTES_MIN
                && blobs.garbage_exceeds(if is_full { NEGLIGIBLE_ONE_IN } else { parts })
        };
        let has_other_work = || {
            let state = self.state.lock();
            !state.requested.is_empty() || state.garbage.values().any(Garbage::has_new_drops)
        };
        if self.state.lock().has_uncounted_blobs {
            self.collect_blobs(inner, |_| has_other_work())?;
            let is_interrupted = has_other_work();
            self.state.lock().has_uncounted_blobs = is_interrupted;
        } else if exceeds(inner.db.blob_bytes(), start) {
            self.collect_blobs(inner, |blobs| !exceeds(blobs, stop) || has_other_work())?;
        }
        Ok(())
    }

    fn collect_blobs(
        &self,
        inner: &Inner,
        is_done: impl Fn(BlobBytes) -> bool,
    ) -> Result<(), CompactError> {
        crate::blobs::collect_blobs(inner, is_done, || self.pause(BLOB_POLL))
    }

    fn compact(&self, inner: &Inner, scope: Scope, rewrite: bool) -> Result<(), CompactError> {
        let started = Instant::now();
        loop {
            let mut state = self.state.lock();
            if state.stopping {
                return Err(CompactError::Closing);
            }
            state.compacting = true;
            drop(state);
            let result = crate::compact::compact(inner, scope, rewrite);
            if self.state.lock().stopping {
                return Err(CompactError::Closing);
            }
            if result.is_ok() {
                if scope.family() == RECORDS {
                    self.state.lock().compacted_at = Some(Instant::now());
                }
                tracing::info!(?scope, took = ?started.elapsed(), "compaction finished");
            }
            if result.is_ok() || started.elapsed() >= RETRY_FOR || !self.pause(TICK) {
                return result;
            }
        }
    }
}

#[cfg(test)]
mod tests;
