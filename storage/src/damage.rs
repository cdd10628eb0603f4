//! Tells damaged files from a disk that cannot be read, and remembers what it has found.
//!
//! Invariant: a failure counts as damage only if it repeats. An I/O error also needs other reads to succeed meanwhile.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rocksdb::ErrorKind;
use torc_protocol::store::Query;
use torc_ring::spans::Place;

use crate::open;

/// Holds the cause of the damage, so that a restart does not forget it. A healing replaces the directory that it is in.
const NOTE: &str = "DAMAGE";
/// The most failed places that are remembered. Later ones replace the oldest.
const PLACES_MAX: usize = 64;
/// The reads of one probe. The disk is unreadable if all of them fail.
const PROBE_READS: usize = 3;
/// How long a list of the SST files is used.
const LIST_AGE_MAX: Duration = Duration::from_secs(60);

/// Data that fails its checksum, or that a working disk cannot read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The first error. RocksDB's names the file.
    pub cause: String,
    /// Where reads of records have failed lately.
    pub places: Vec<Place>,
    /// Whether it keeps the store from taking writes, or from following a change of the ring.
    pub is_blocking: bool,
}

impl Damage {
    fn new(cause: String) -> Self {
        Self {
            cause,
            places: Vec::new(),
            is_blocking: false,
        }
    }
}

/// Returns whether the operating system has failed a read of RocksDB's. The binding exposes only the error's text.
pub(crate) fn is_read_error(error: &rocksdb::Error) -> bool {
    let text = error.as_ref();
    error.kind() == ErrorKind::IOError
        && text.contains("While pread")
        && text.contains("Input/output error")
}

/// Returns whether RocksDB has needed a data file that is gone.
pub(crate) fn is_missing_file(error: &rocksdb::Error) -> bool {
    let text = error.as_ref();
    error.kind() == ErrorKind::IOError
        && text.contains("While open a file for random read")
        && text.contains("No such file or directory")
}

/// The condition of a database's files.
pub(crate) struct FileHealth {
    directory: PathBuf,
    files: Mutex<Option<(Instant, Vec<PathBuf>)>>,
    is_unreadable: AtomicBool,
    last_error: Mutex<Option<String>>,
    damage: Mutex<Option<Damage>>,
}

impl FileHealth {
    pub(crate) fn new(directory: PathBuf) -> Self {
        let noted = fs::read(directory.join(NOTE)).ok();
        let damage = noted.map(|it| Damage::new(String::from_utf8_lossy(&it).into_owned()));
        Self {
            directory,
            files: Mutex::default(),
            is_unreadable: false.into(),
            last_error: Mutex::default(),
            damage: damage.into(),
        }
    }

    pub(crate) fn is_unreadable(&self) -> bool {
        self.is_unreadable.load(Relaxed)
    }

    pub(crate) fn damage(&self) -> Option<Damage> {
        self.damage.lock().clone()
    }

    /// Returns whether an error shows damage, if it repeats. May block.
    pub(crate) fn suggests_damage(&self, error: &rocksdb::Error) -> bool {
        error.kind() == ErrorKind::Corruption
            || (is_read_error(error) && !self.is_unreadable() && self.probe())
            || (is_missing_file(error) && self.directory.join("CURRENT").exists())
    }

    /// Remembers the error of a read. Returns whether it differs from the last one.
    pub(crate) fn note_error(&self, error: &rocksdb::Error) -> bool {
        let before = self.last_error.lock().replace(error.to_string());
        before.is_none_or(|it| it != error.as_ref())
    }

    /// Records a read that has found corrupt data twice.
    pub(crate) fn on_failed_read(&self, query: &Query) {
        self.record(|damage| {
            if let Some(place) = place_of(query).filter(|it| !damage.places.contains(it)) {
                damage.places.insert(0, place);
                damage.places.truncate(PLACES_MAX);
            }
        });
    }

    /// Records that a scan has found corrupt data twice.
    pub(crate) fn on_failed_scan(&self) {
        self.record(|_| {});
    }

    /// Records that the last error keeps the store from working.
    pub(crate) fn on_blocked(&self) {
        self.record(|damage| damage.is_blocking = true);
    }

    fn record(&self, change: impl FnOnce(&mut Damage)) {
        let cause = self.last_error.lock().clone();
        let cause = cause.unwrap_or_else(|| "a stored entry fails its checksum".to_owned());
        if self.damage.lock().is_none()
            && let Err(error) = fs::write(self.directory.join(NOTE), &cause)
        {
            tracing::warn!(%error, "failed to note the damage for the next start");
        }
        change(self.damage.lock().get_or_insert_with(|| Damage::new(cause)));
    }

    /// Reads at random places of the files. Returns whether all reads succeed. Blocks.
    pub(crate) fn probe(&self) -> bool {
        let failures = (0..PROBE_READS)
            .filter(|_| self.read_anywhere().is_err())
            .count();
        self.is_unreadable.store(failures == PROBE_READS, Relaxed);
        failures == 0
    }

    fn read_anywhere(&self) -> io::Result<()> {
        let random = RandomState::new().hash_one(0);
        let read = |path: &Path| {
            let file = File::open(path)?;
            let offset = random.rotate_left(32) % file.metadata()?.len().max(1);
            file.read_at(&mut [0], offset).map(drop)
        };
        let result = match self.pick(random as usize).map(|path| read(&path)) {
            Some(Err(error)) if error.kind() == io::ErrorKind::NotFound => {
                *self.files.lock() = None;
                read(&self.directory.join("CURRENT"))
            }
            Some(result) => result,
            None => read(&self.directory.join("CURRENT")),
        };
        // Other errors, such as a lack of file descriptors, say nothing about the disk.
        match result {
            Err(error) if error.raw_os_error() == Some(nix::errno::Errno::EIO as i32) => Err(error),
            _ => Ok(()),
        }
    }

    fn pick(&self, number: usize) -> Option<PathBuf> {
        let is_usable =
            |(at, files): &(Instant, Vec<_>)| at.elapsed() < LIST_AGE_MAX && !files.is_empty();
        if !self.files.lock().as_ref().is_some_and(is_usable) {
            // Outside the lock, because the disk may hang.
            let files = open::files(&self.directory, &["sst"]).unwrap_or_default();
            *self.files.lock() = Some((Instant::now(), files));
        }
        let files = self.files.lock();
        let (_, files) = files.as_ref()?;
        files.get(number.checked_rem(files.len())?).cloned()
    }
}

fn place_of(query: &Query) -> Option<Place> {
    match query {
        Query::Record(key) => Some((key.bucket, key.token)),
        Query::Keys { keys, .. } => keys.first().map(|key| (key.bucket, key.token)),
        Query::List { bucket, first, .. }
        | Query::Page { bucket, first, .. }
        | Query::Digests { bucket, first, .. } => Some((*bucket, *first)),
        _ => None,
    }
}
