//! The data directory: its lock, and the check that it belongs to torc.
//!
//! ```text
//! LOCK      held with flock(2) as long as the store is open
//! FORMAT    "torc data, format 1\n"; written last when a directory is created, raised with the cluster version
//! MARK      see mark.rs
//! db/       RocksDB
//! scratch/  only while a torn MANIFEST is checked at startup
//! ```
//!
//! `heal.rs` adds further entries while it works.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use torc_ring::ClusterVersion;

use crate::error::StorageError;
use crate::mark;

const LOCK: &str = "LOCK";
const FORMAT: &str = "FORMAT";
pub(crate) const DB: &str = "db";
const SCRATCH: &str = "scratch";
const PREFIX: &str = "torc data, format ";

/// A locked data directory.
pub(crate) struct DataDir {
    path: PathBuf,
    /// Whether an earlier run created it.
    pub(crate) used: bool,
    format: Mutex<ClusterVersion>,
    // Dropped last of the store's fields, so that no other process opens the directory earlier.
    _lock: File,
}

impl DataDir {
    /// Locks the directory, creating it if missing, and checks that it is empty or belongs to torc.
    pub(crate) fn enter(path: &Path) -> Result<Self, StorageError> {
        // Owner only: it holds all values and the cluster's secret.
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .map_err(StorageError::io("create", path))?;
        // Check this before creating the LOCK file.
        let foreign = !path.join(LOCK).exists() && has_entries(path)?;
        if foreign {
            return Err(StorageError::Foreign { path: path.into() });
        }
        let lock = lock(path)?;
        let format = match fs::read_to_string(path.join(FORMAT)) {
            Ok(text) => Some(check_format(path, &text)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(StorageError::io("read", path.join(FORMAT))(error)),
        };
        Ok(Self {
            path: path.into(),
            used: format.is_some(),
            format: Mutex::new(format.unwrap_or(ClusterVersion::BASE)),
            _lock: lock,
        })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn db(&self) -> PathBuf {
        self.path.join(DB)
    }

    pub(crate) fn scratch(&self) -> PathBuf {
        self.path.join(SCRATCH)
    }

    /// Whether a RocksDB database exists, even if creating the data directory was interrupted.
    pub(crate) fn has_db(&self) -> bool {
        self.db().join("CURRENT").exists()
    }

    /// Marks the directory as complete; everything in it must be durable before.
    pub(crate) fn complete(&self) -> Result<(), StorageError> {
        self.write_format(self.format())
    }

    pub(crate) fn format(&self) -> ClusterVersion {
        *self.format.lock()
    }

    pub(crate) fn raise_format(&self, to: ClusterVersion) -> Result<(), StorageError> {
        let mut format = self.format.lock();
        if *format < to {
            self.write_format(to)?;
            *format = to;
        }
        Ok(())
    }

    fn write_format(&self, format: ClusterVersion) -> Result<(), StorageError> {
        let (path, draft) = (self.path.join(FORMAT), self.path.join("FORMAT.new"));
        let write = || -> io::Result<()> {
            let mut file = File::create(&draft)?;
            writeln!(file, "{PREFIX}{format}")?;
            file.sync_all()?;
            fs::rename(&draft, &path)?;
            File::open(&self.path)?.sync_all()?;
            // Sync the parent too, in case the directory was just created.
            match self.path.parent() {
                Some(parent) if !parent.as_os_str().is_empty() => File::open(parent)?.sync_all(),
                _ => Ok(()),
            }
        };
        write().map_err(StorageError::io("write", &path))
    }

    /// The error for a directory whose mark is gone.
    pub(crate) fn mark_missing(&self) -> StorageError {
        StorageError::Damaged {
            path: self.path.join(mark::FILE_NAME),
        }
    }
}

fn lock(path: &Path) -> Result<File, StorageError> {
    let file_path = path.join(LOCK);
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(&file_path)
        .map_err(StorageError::io("create", &file_path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(StorageError::Locked { path: path.into() }),
        Err(TryLockError::Error(error)) => Err(StorageError::io("lock", file_path)(error)),
    }
}

fn has_entries(path: &Path) -> Result<bool, StorageError> {
    let entries = fs::read_dir(path).map_err(StorageError::io("list", path))?;
    // The root of a dedicated file system contains `lost+found`.
    Ok(entries
        .flatten()
        .any(|entry| entry.file_name() != "lost+found"))
}

fn check_format(path: &Path, text: &str) -> Result<ClusterVersion, StorageError> {
    let found = text
        .trim_end()
        .strip_prefix(PREFIX)
        .and_then(|number| number.parse().ok());
    match found {
        Some(found) if ClusterVersion(found).is_supported() => Ok(ClusterVersion(found)),
        Some(found) => Err(StorageError::Format {
            path: path.into(),
            found,
            known: ClusterVersion::LATEST.0,
        }),
        None => Err(StorageError::Damaged {
            path: path.join(FORMAT),
        }),
    }
}
