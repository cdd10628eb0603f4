//! Tracks free disk space, and decides which writes are still allowed.
//!
//! The reserve is the main defence against a full disk. If RocksDB itself runs out of space, it stops all
//! writes, including votes and deletes, until it can flush again. So client writes are refused early.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;
use torc_protocol::store::{Batch, Write};

/// How long a measurement stays valid. Bytes written meanwhile are subtracted from it.
const FRESH: Duration = Duration::from_millis(100);
/// A measurement also expires after this many written bytes, in case another program has filled the disk meanwhile.
const FRESH_BYTES: u64 = 4 << 20;

/// The kinds of writes that the free space allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WritesAllowed {
    /// Only node state, which the protocol must not lose, and removals, which free space.
    State,
    /// Tombstones too, and the rewrites of registers that a removal needs.
    Deletes,
    /// The intents of removals too. They stop earlier, which leaves space to resolve them, to delete keys and to compact.
    Intents,
    /// Everything.
    All,
}

/// Returns the lowest level that allows every write of a batch. A batch is refused as a whole.
pub(crate) fn needs(batch: &Batch) -> WritesAllowed {
    if batch.may_use_reserve() {
        let stages = |it: &Write| matches!(it, Write::Merge { record, .. } if record.has_staged());
        return if batch.writes.iter().any(stages) {
            WritesAllowed::Intents
        } else {
            WritesAllowed::Deletes
        };
    }
    let has_record = batch
        .writes
        .iter()
        .any(|write| matches!(write, Write::Merge { .. }));
    let each = |write: &Write| match write {
        Write::Merge { record, .. } if record.is_deletion() => WritesAllowed::Deletes,
        // A tombstone needs its index entry, but an index build must not use up the reserve.
        Write::IndexPut { .. } if has_record => WritesAllowed::Deletes,
        Write::Merge { .. } | Write::HintPut { .. } | Write::IndexPut { .. } => WritesAllowed::All,
        Write::Drop(_)
        | Write::IndexDelete { .. }
        | Write::IndexSweep { .. }
        | Write::IndexRetire { .. }
        | Write::IndexDrop { .. }
        // Its record decides.
        | Write::LogAppend(_)
        | Write::JournalPut { .. }
        | Write::JournalTrim { .. }
        | Write::LogTrim { .. }
        | Write::Garbage { .. }
        | Write::Remove { .. }
        | Write::HintDelete { .. }
        | Write::StatePut { .. }
        | Write::StateDelete { .. } => WritesAllowed::State,
    };
    batch
        .writes
        .iter()
        .map(each)
        .max()
        .unwrap_or(WritesAllowed::State)
}

/// Returns the space that unprivileged users may still use on the file system of `path`, in bytes.
#[allow(clippy::useless_conversion, reason = "32 bits on macOS")]
pub(crate) fn free_bytes(path: &Path) -> nix::Result<u64> {
    statvfs(path).map(|stat| u64::from(stat.blocks_available()) * stat.fragment_size())
}

/// Watches the free bytes of one file system.
pub(crate) struct Space {
    path: PathBuf,
    reserve: u64,
    sample: Mutex<Sample>,
}

struct Sample {
    at: Instant,
    free: u64,
    written_since: u64,
    /// The bytes of intents that were written below three quarters of the reserve, since the last compaction.
    intent_bytes: u64,
    /// Whether RocksDB itself ran out of space, and has not written since.
    refused: bool,
    /// The writes that the backlog of compactions allows.
    limit: WritesAllowed,
    /// Whether compactions are suspended for lack of space.
    is_suspended: bool,
    /// Whether the disk was last logged as full.
    full: bool,
}

impl Space {
    pub(crate) fn new(path: PathBuf, reserve: u64) -> Self {
        let sample = Sample {
            at: Instant::now(),
            free: u64::MAX,
            written_since: 0,
            intent_bytes: 0,
            refused: false,
            limit: WritesAllowed::All,
            is_suspended: false,
            full: false,
        };
        let space = Self {
            path,
            reserve,
            sample: Mutex::new(sample),
        };
        let free = space.measure();
        space.sample.lock().free = free.unwrap_or(u64::MAX);
        space
    }

    /// Returns the kinds of writes that are allowed now.
    pub(crate) fn room(&self) -> WritesAllowed {
        let mut sample = self.sample.lock();
        if sample.at.elapsed() >= FRESH || sample.written_since >= FRESH_BYTES {
            self.refresh(&mut sample);
        }
        let free = sample.free.saturating_sub(sample.written_since);
        // Hysteresis: once full, require some extra space, so that the state does not flap.
        let needed = if sample.full {
            self.reserve + self.reserve / 8
        } else {
            self.reserve
        };
        if free >= self.reserve / 4 * 3 || sample.is_suspended {
            sample.intent_bytes = 0;
        }
        let room = match free {
            _ if free >= needed => WritesAllowed::All,
            _ if free >= self.reserve / 8 * 3 && sample.intent_bytes < self.reserve / 8 => {
                WritesAllowed::Intents
            }
            _ if free >= self.reserve / 4 => WritesAllowed::Deletes,
            _ => WritesAllowed::State,
        }
        .min(sample.limit);
        self.log(&mut sample, free, room);
        room
    }

    /// Records a successful write of `bytes`.
    pub(crate) fn note_written(&self, bytes: u64) {
        let mut sample = self.sample.lock();
        sample.written_since += bytes;
        sample.refused = false;
    }

    /// Records a write that needed [`WritesAllowed::Intents`].
    pub(crate) fn note_intents(&self, bytes: u64) {
        self.sample.lock().intent_bytes += bytes;
    }

    /// Returns whether the intents of removals have stopped, or soon will, until a compaction frees what they replaced.
    pub(crate) fn intents_need_compaction(&self) -> bool {
        let room = self.room();
        room < WritesAllowed::Intents || self.sample.lock().intent_bytes > self.reserve / 32
    }

    /// Records that such a compaction has finished.
    pub(crate) fn note_compacted(&self) {
        self.sample.lock().intent_bytes = 0;
    }

    /// Whether a write failed for lack of space, and none has succeeded since.
    pub(crate) fn has_refused(&self) -> bool {
        self.sample.lock().refused
    }

    /// Records that a write failed for lack of space.
    pub(crate) fn note_refused(&self) {
        let mut sample = self.sample.lock();
        sample.refused = true;
        self.refresh(&mut sample);
        let free = sample.free;
        self.log(&mut sample, free, WritesAllowed::State);
    }

    pub(crate) fn note_backlog(&self, limit: WritesAllowed, is_suspended: bool) {
        let mut sample = self.sample.lock();
        (sample.limit, sample.is_suspended) = (limit, is_suspended);
    }

    pub(crate) fn compactions_are_suspended(&self) -> bool {
        self.sample.lock().is_suspended
    }

    /// Returns the free bytes, and whether client writes are refused for lack of space.
    pub(crate) fn free_and_full(&self) -> (u64, bool) {
        let room = self.room();
        let sample = self.sample.lock();
        (sample.free, sample.refused || room != WritesAllowed::All)
    }

    /// Returns the free bytes beyond the reserve.
    pub(crate) fn spare(&self) -> u64 {
        self.free_and_full().0.saturating_sub(self.reserve)
    }

    fn refresh(&self, sample: &mut Sample) {
        if let Some(free) = self.measure() {
            sample.free = free;
            sample.written_since = 0;
        }
        sample.at = Instant::now();
    }

    fn measure(&self) -> Option<u64> {
        match free_bytes(&self.path) {
            Ok(free) => Some(free),
            Err(error) => {
                tracing::warn!(path = %self.path.display(), %error, "cannot measure free disk space");
                None
            }
        }
    }

    fn log(&self, sample: &mut Sample, free: u64, room: WritesAllowed) {
        let full = sample.refused || room != WritesAllowed::All;
        if full == sample.full {
            return;
        }
        sample.full = full;
        let path = self.path.display();
        if full {
            tracing::error!(%path, free, reserve = self.reserve, room_to_compact = sample.limit == WritesAllowed::All, "disk is full: refusing writes, still serving \
                reads; free or add disk space, and writes resume automatically");
        } else {
            tracing::info!(%path, free, reserve = self.reserve, "disk space available again; accepting writes");
        }
    }
}
