//! Options for opening a store.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use crate::error::{Fatal, FatalStep};

/// When a batch counts as committed (protocol, section 3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// After an fsync of the WAL, shared by all waiting batches.
    Fsync,
    /// Once written to the operating system. The WAL is fsynced at this interval, which a power cut may lose.
    Interval(Duration),
    /// Once written to the operating system. Survives a process crash, but not a power cut.
    Os,
}

/// Options for opening a store. Start from [`Options::new`].
#[derive(Clone)]
pub struct Options {
    /// The data directory; created if missing.
    pub path: PathBuf,
    /// When a batch counts as committed.
    pub durability: Durability,
    /// Size of the block cache in bytes, including indexes and filters.
    pub block_cache: usize,
    /// Size of the record cache in bytes, in addition to the block cache; 0 disables it.
    pub record_cache: usize,
    /// Memtable size in bytes, at least 1 MiB. A little more than twice this much memory may be in use.
    pub write_buffer: usize,
    /// Reduces the memtable by this many 1,024ths. It should differ between replicas, so that they do not all flush at
    /// once.
    pub write_buffer_stagger: u8,
    /// Whether the memtable starts at 32 MiB, and grows with the data up to [`Options::write_buffer`]. It then also
    /// shrinks as the disk fills.
    pub write_buffer_grows: bool,
    /// Number of threads that compact, at least 1. A disk with little free space gets only one.
    pub compaction_threads: u8,
    /// Free disk space in bytes below which client writes are refused. Deletes are accepted down to a quarter
    /// of it, and node state until the disk is full. Should be several times [`Options::write_buffer`].
    pub reserve: u64,
    /// Maximum number of open SST files, each of which takes a file descriptor; others are opened on demand. At
    /// least 64.
    pub open_tables: usize,
    /// Maximum number of batches queued for the committer.
    pub queue_batches: usize,
    /// Maximum total bytes of queued batches. A larger batch is accepted if the queue is empty.
    pub queue_bytes: usize,
    /// Maximum bytes in one group commit, unless a single batch is larger.
    pub group_bytes: usize,
    /// The expected maximum size of a value. The larger it is, the fewer records a scan reads at once.
    pub value_bytes: usize,
    /// Called once when a write or fsync fails, except for a full disk or corrupt data. The default logs one
    /// line and aborts the process. If it returns, as in tests, every later commit fails.
    pub on_fatal: Arc<dyn Fn(&Fatal) + Send + Sync>,
    /// Fault injection, for tests.
    pub inject: Option<Inject>,
    /// Ends a healing or a survey early once it is set. Both read the whole database.
    pub cancel: Arc<AtomicBool>,
}

/// A hook called before each durability step. If it returns an error, the step fails with that error.
pub type Inject = Arc<dyn Fn(FatalStep) -> Option<std::io::Error> + Send + Sync>;

impl Options {
    /// Returns the defaults: fsync, 64 MiB each of block cache and record cache, a 32 MiB memtable, a 512 MiB
    /// reserve and 512 open SST files.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            durability: Durability::Fsync,
            block_cache: 64 << 20,
            record_cache: 64 << 20,
            write_buffer: 32 << 20,
            write_buffer_stagger: 0,
            write_buffer_grows: false,
            compaction_threads: 1,
            reserve: 512 << 20,
            open_tables: 512,
            queue_batches: 16_384,
            queue_bytes: 128 << 20,
            group_bytes: 4 << 20,
            value_bytes: 1 << 20,
            on_fatal: Arc::new(abort_process),
            inject: None,
            cancel: Arc::default(),
        }
    }
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("path", &self.path)
            .field("durability", &self.durability)
            .field("block_cache", &self.block_cache)
            .field("record_cache", &self.record_cache)
            .field("write_buffer", &self.write_buffer)
            .field("reserve", &self.reserve)
            .field("open_tables", &self.open_tables)
            .finish_non_exhaustive()
    }
}

fn abort_process(fatal: &Fatal) {
    if tracing::dispatcher::has_been_set() {
        tracing::error!(path = %fatal.path.display(), "{fatal}");
    } else {
        eprintln!("torc: {fatal}");
    }
    std::process::abort();
}
