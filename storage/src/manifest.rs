//! Checks RocksDB's MANIFEST before RocksDB reads it, and cuts off a tail that a power cut tore.
//!
//! RocksDB cannot be left to do this. It takes a damaged length for the end of the file, skips the rest of a block
//! after a zeroed header, and loops forever on a record with the type of a recycled log (`Reader::ReadPhysicalRecord`
//! in db/log_reader.cc, 11.8). Yet it refuses a last record that has its full length and lacks some sectors.
//!
//! Invariant: the MANIFEST changes only after `audit.rs` has shown that no write needs the tail.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use torc_ring::Feature;

use crate::error::StorageError;
use crate::log_file::{self, Format, Tear};
use crate::mark::{MANIFEST_MASK, Mark};
use crate::place::DataDir;

/// Maximum number of valid records in a torn tail. One sync covers a few: one for each column family.
const TORN_RECORDS_MAX: usize = 32;
/// The interval at which `CURRENT` is read while RocksDB opens, which reports no new MANIFEST.
const NAME_EVERY: Duration = Duration::from_micros(250);

/// The end of a MANIFEST, from its first invalid record on, if an interrupted write explains it.
pub(crate) struct TornTail {
    path: PathBuf,
    offset: u64,
    tear: Tear,
}

/// Returns the MANIFEST's torn tail, if it has one. Only a reboot can leave zeros in it.
///
/// # Errors
/// When `CURRENT` or the MANIFEST is missing, unreadable, or damaged in another way.
pub(crate) fn check(db: &Path, has_rebooted: bool) -> Result<Option<TornTail>, StorageError> {
    let (path, _) = current(db)?;
    let mut later_records = 0;
    let count = |record: log_file::Record<'_>| later_records += usize::from(record.follows_fault);
    let fault = File::open(&path).and_then(|file| log_file::scan(file, Format::Manifest, count));
    let Some(fault) = fault.map_err(StorageError::io("read", &path))? else {
        return Ok(None);
    };
    let tear = fault.tear.filter(|tear| match tear {
        Tear::Short => later_records == 0,
        Tear::Zeros => has_rebooted && later_records <= TORN_RECORDS_MAX,
    });
    let offset = fault.offset;
    match tear {
        Some(tear) => Ok(Some(TornTail { path, offset, tear })),
        None => Err(StorageError::Damaged { path }),
    }
}

/// Returns the MANIFEST that `CURRENT` names, and its number.
fn current(db: &Path) -> Result<(PathBuf, u64), StorageError> {
    let path = db.join("CURRENT");
    let bytes = fs::read(&path).map_err(StorageError::io("read", &path))?;
    let text = String::from_utf8_lossy(&bytes);
    let named = text.strip_suffix('\n').and_then(|name| {
        let number = name.strip_prefix("MANIFEST-")?.parse().ok()?;
        Some((db.join(name), number))
    });
    match named {
        Some(named) if named.0.is_file() => Ok(named),
        named => Err(StorageError::Damaged {
            path: named.map_or(path, |it| it.0),
        }),
    }
}

/// Writes `CURRENT` again if it is damaged, and can only have named the MANIFEST that the mark has as `marked`.
pub(crate) fn repair_current(place: &DataDir, marked: u64) -> Result<(), StorageError> {
    let (db, name) = (place.db(), format!("MANIFEST-{marked:06}"));
    if !place.has_db() || !matches!(current(&db), Err(StorageError::Damaged { .. })) {
        return Ok(());
    }
    let path = db.join("CURRENT");
    let repair = || {
        let names = fs::read_dir(&db)?.map(|it| Ok(it?.file_name()));
        let mut names = names.collect::<io::Result<Vec<_>>>()?;
        names.retain(|it| it.as_encoded_bytes().starts_with(b"MANIFEST-"));
        if names == [name.as_str()] {
            tracing::warn!(path = %path.display(), "this file is damaged; writing it again");
            fs::write(&path, format!("{name}\n"))?;
            File::open(&path)?.sync_all()?;
        }
        Ok(())
    };
    repair().map_err(StorageError::io("repair", &path))
}

/// Returns the number of the current MANIFEST, as the mark keeps it. `None` if it is unreadable, or the format is too old.
pub(crate) fn number(place: &DataDir) -> Option<u64> {
    if place.format() < Feature::LargeNodes.version() {
        return None;
    }
    let (_, number) = current(&place.db()).ok()?;
    Some(number & MANIFEST_MASK)
}

/// Calls `open`, and names each MANIFEST that it begins in the mark, so that the next start does not take it for another
/// program's. After a kill between the two, the node recovers needlessly.
pub(crate) fn name_during<T>(place: &DataDir, mark: &Mark, open: impl FnOnce() -> T) -> T {
    // The start writes the mark again afterwards, and reports a failure then.
    let name = || number(place).map(|it| mark.name_manifest(it));
    let (running, ended) = mpsc::channel::<()>();
    let opened = thread::scope(|scope| {
        scope.spawn(move || {
            while ended.recv_timeout(NAME_EVERY) == Err(RecvTimeoutError::Timeout) {
                name();
            }
        });
        let _running = running;
        open()
    });
    name();
    opened
}

impl TornTail {
    /// Whether the tail must be cut off. RocksDB ignores a short one by itself.
    pub(crate) fn needs_repair(&self) -> bool {
        self.tear == Tear::Zeros
    }

    /// Calls `audit` with a temporary directory that holds `CURRENT` and the MANIFEST without this tail.
    pub(crate) fn preview<T>(
        &self,
        place: &DataDir,
        audit: impl FnOnce(&Path) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let directory = place.scratch();
        let copy = || {
            // An interrupted start may have left the directory.
            fs::create_dir_all(&directory)?;
            fs::write(directory.join("CURRENT"), "MANIFEST-000001\n")?;
            let mut valid = File::open(&self.path)?.take(self.offset);
            io::copy(
                &mut valid,
                &mut File::create(directory.join("MANIFEST-000001"))?,
            )
        };
        let copied = copy().map_err(StorageError::io("copy the MANIFEST to", &directory));
        let result = copied.and_then(|_| audit(&directory));
        let removed = fs::remove_dir_all(&directory);
        let result = result?;
        removed.map_err(StorageError::io("delete", &directory))?;
        Ok(result)
    }

    /// Durably cuts the tail off.
    pub(crate) fn repair(&self) -> Result<(), StorageError> {
        let cut = |file: File| file.set_len(self.offset).and_then(|()| file.sync_all());
        let opened = File::options().write(true).open(&self.path);
        opened
            .and_then(cut)
            .map_err(StorageError::io("repair", &self.path))?;
        let (path, offset) = (self.path.display(), self.offset);
        tracing::warn!(%path, offset, "dropped MANIFEST edits that a power failure left incomplete");
        Ok(())
    }
}
