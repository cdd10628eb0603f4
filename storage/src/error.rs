//! Storage errors other than those reported to the core ([`torc_protocol::store::StoreError`]).

use std::io;
use std::path::PathBuf;

use torc_protocol::store::StateKey;

/// The remedy for a data directory that must not serve again.
const REMEDY: &str = "move the data directory aside and join as a replacement, with `torc serve --join ADDRESS --replace NAME`, \
    or start a new node if this was the only one. Keys that no other node has are then absent, until you get them from a backup \
    with `torc restore DEST --only-missing` (docs/guides/disaster-recovery.md)";

/// An error from opening a store, or from an operation that the shell requested.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// The Merkle trees saved by the previous run could not be deleted.
    #[error(
        "cannot delete the stored Merkle trees at startup: check the free disk space and the log"
    )]
    TreesStay,
    /// Another process has the data directory open.
    #[error(
        "data directory {path} is in use by another process; stop that node, or use a separate directory"
    )]
    Locked {
        /// The data directory.
        path: PathBuf,
    },
    /// The directory is not empty and is not a torc data directory.
    #[error("{path} is not empty and not a torc data directory; use an empty or new directory")]
    Foreign {
        /// The directory.
        path: PathBuf,
    },
    /// Written by another version of torc.
    #[error(
        "data directory {path} has format {found}, but this version of torc supports format \
         {known}; use a version that supports it"
    )]
    Format {
        /// The data directory.
        path: PathBuf,
        /// The format in its `FORMAT` file.
        found: u32,
        /// The newest format that this version supports.
        known: u32,
    },
    /// A required file is missing or corrupt.
    #[error("{path} is missing or corrupt; without it, data loss would go undetected: {REMEDY}")]
    Damaged {
        /// The file.
        path: PathBuf,
    },
    /// A WAL has a flipped bit, where RocksDB would stop replaying it.
    #[error(
        "{path} has a corrupt record at byte {offset}, and the writes from there on may have been \
         acknowledged: {REMEDY}"
    )]
    DamagedWal {
        /// The WAL.
        path: PathBuf,
        /// The record's offset in bytes.
        offset: u64,
    },
    /// Recovery found fewer writes than the store had made durable.
    #[error(
        "{path} is missing its latest writes or has a gap before them ({found} of {expected} \
         durable writes recovered): a disk or file lost data; {REMEDY}"
    )]
    Amnesia {
        /// The data directory.
        path: PathBuf,
        /// Last sequence number that was durable.
        expected: u64,
        /// How many sequence numbers can be recovered.
        found: u64,
    },
    /// RocksDB reported corruption, such as a checksum mismatch.
    #[error("cannot {what}: data in {path} is corrupt: {source}; {REMEDY}")]
    Corrupt {
        /// The operation.
        what: &'static str,
        /// The data directory.
        path: PathBuf,
        /// RocksDB's error, which names the file.
        source: rocksdb::Error,
    },
    /// A node state entry does not match its checksum.
    #[error("stored state {key:?} is corrupt; {REMEDY}")]
    CorruptState {
        /// The entry's key.
        key: StateKey,
    },
    /// The head or the last entry of a change log fails its checksum.
    #[error("the change log of bucket {bucket} is corrupt; {REMEDY}")]
    CorruptLog {
        /// The bucket's id.
        bucket: u32,
    },
    /// A key of the node state that this version does not know.
    #[error("stored state has an unknown key; it was written by a newer version or is corrupt")]
    UnknownState,
    /// A system call failed.
    #[error("cannot {what} {path}: {source}")]
    Io {
        /// The operation.
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A RocksDB operation failed.
    #[error("cannot {what} in {path}: {source}")]
    Rocks {
        /// The operation.
        what: &'static str,
        /// The data directory.
        path: PathBuf,
        /// The cause.
        source: rocksdb::Error,
    },
    /// The disk has no room for the SST files that replaying the WAL writes.
    #[error(
        "cannot open the database in {path}: No space left on device. Recovery needs up to {needed_mib} MiB of \
         free disk space; free that much, and start again"
    )]
    NoSpace {
        /// The data directory.
        path: PathBuf,
        /// The size of the WALs.
        needed_mib: u64,
    },
    /// A damaged database cannot be healed, for this reason.
    #[error("{0}")]
    NotHealed(&'static str),
    /// A healing would give up keys that have no other replica, in the buckets with these names.
    #[error("it cannot read some keys that have no other replica (buckets: {})", .0.join(", "))]
    OnlyCopyDamaged(Vec<String>),
    /// The store cannot be opened because of damage that a healing would cure.
    #[error("this node cannot heal by itself, because {reason}; {error}")]
    CannotHeal {
        /// What prevents the healing.
        reason: String,
        /// The damage.
        error: Box<Self>,
    },
    /// [`crate::Options::cancel`] was set. The next start continues a healing.
    #[error("the work on the damaged database was cancelled")]
    Cancelled,
    /// The store's committer is already running.
    #[error("the store's committer is already running")]
    CommitterRuns,
}

impl StorageError {
    pub(crate) fn io(
        what: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { what, path, source }
    }

    /// Wraps a RocksDB error as `Corrupt` if it reports corruption, and as `Rocks` otherwise.
    pub(crate) fn rocks(
        what: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(rocksdb::Error) -> Self {
        let path = path.into();
        move |source| match source.kind() {
            rocksdb::ErrorKind::Corruption => Self::Corrupt { what, path, source },
            _ => Self::Rocks { what, path, source },
        }
    }
}

/// Returns whether RocksDB ran out of disk space. The binding exposes only the text of its sub-code `kNoSpace`.
pub(crate) fn is_no_space(error: &rocksdb::Error) -> bool {
    error.as_ref().contains("No space left on device")
}

/// The durability step that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FatalStep {
    /// Writing a group of batches to the WAL, and syncing it if required.
    Commit,
    /// Syncing the WAL separately: on the timer of [`crate::Durability::Interval`], or for a batch's own fsync.
    SyncLog,
    /// Writing or syncing the `MARK` file.
    Mark,
}

/// A failure after which the page cache cannot be trusted any more.
///
/// Linux reports a failed write-back once and then considers the pages clean: a second fsync that succeeds
/// says nothing about them (Rebello et al., "Can Applications Recover from fsync Failures?", 2020).
#[derive(Debug, thiserror::Error)]
#[error(
    "{step:?} in {path} failed: {reason}; exiting because the page cache can no longer be \
     trusted. Check the disk, then restart the node"
)]
pub struct Fatal {
    /// The step that failed.
    pub step: FatalStep,
    /// The data directory.
    pub path: PathBuf,
    /// The cause.
    pub reason: Box<dyn std::error::Error + Send + Sync>,
}
