//! Checks that this node's files hold readable copies of some records, before a peer discards its own.
//!
//! Invariant: no cache answers for a file. The running database would serve a cached block or blob whose file is damaged, and
//! its cache cannot be emptied. The check therefore opens a checkpoint, and reads with direct I/O where that is supported.

use std::path::Path;
use std::time::{Duration, Instant};

use rocksdb::checkpoint::Checkpoint;
use rocksdb::{Cache, DB};
use torc_protocol::record;
use torc_ring::spans::Span;

use super::walk::{Item, walk};
use super::{families, remove_all};
use crate::database::Database;
use crate::error::StorageError;
use crate::place::DataDir;
use crate::rocks::Store;
use crate::schema::{self, RECORDS};
use crate::tune;

const CHECKPOINT: &str = "db.check";
/// RocksDB builds the checkpoint under this name.
const DRAFT: &str = "db.check.tmp";
/// The checkpoint's cache holds only indexes and filters.
const CACHE_BYTES: usize = 32 << 20;
/// No further span is begun after this time, because a checkpoint keeps deleted files on the disk.
const CHECKPOINT_AGE_MAX: Duration = Duration::from_secs(5);

impl Store {
    /// Reads the records of the first spans from the files, and returns the number of spans read. Each must be within one
    /// bucket. [`Store::damage`] then has any damage among them. Blocks.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn check_records(&self, spans: &[Span]) -> Result<usize, StorageError> {
        let place = &self.inner().place;
        delete_checkpoint(place)?;
        let checked = self.check_in(&place.path().join(CHECKPOINT), spans);
        delete_checkpoint(place)?;
        checked
    }

    fn check_in(&self, path: &Path, spans: &[Span]) -> Result<usize, StorageError> {
        let (live, options) = (&self.inner().db, &self.inner().options);
        Checkpoint::new(live)
            .and_then(|it| it.create_checkpoint(path))
            .map_err(StorageError::rocks("create a checkpoint", path))?;
        let (mut rocks, cache) = (
            tune::damaged_database(options),
            Cache::new_lru_cache(CACHE_BYTES),
        );
        rocks.set_use_direct_reads(has_direct_io(&path.join("CURRENT")));
        let db =
            DB::open_cf_with_opts_for_read_only(&rocks, path, families(options, &cache), false)
                .map_err(StorageError::rocks("open a checkpoint", path))?;
        let (db, began) = (Database::new(db, live.path.clone()), Instant::now());
        for (at, &span) in spans.iter().enumerate() {
            if is_damaged(&db, span)? && is_damaged(&db, span)? {
                live.health.on_failed_scan();
                return Ok(at + 1);
            }
            if began.elapsed() > CHECKPOINT_AGE_MAX {
                return Ok(at + 1);
            }
        }
        Ok(spans.len())
    }
}

pub(super) fn delete_checkpoint(place: &DataDir) -> Result<(), StorageError> {
    for path in [CHECKPOINT, DRAFT].map(|name| place.path().join(name)) {
        remove_all(&path).map_err(StorageError::io("delete", &path))?;
    }
    Ok(())
}

#[cfg(target_os = "linux")]
fn has_direct_io(file: &Path) -> bool {
    use std::os::unix::fs::OpenOptionsExt as _;

    let flag = nix::fcntl::OFlag::O_DIRECT.bits();
    std::fs::File::options()
        .read(true)
        .custom_flags(flag)
        .open(file)
        .is_ok()
}

#[cfg(not(target_os = "linux"))]
fn has_direct_io(_: &Path) -> bool {
    false
}

fn is_damaged(db: &Database, span: Span) -> Result<bool, StorageError> {
    let [first, end] = schema::record_bounds(span.first.0, span.first.1, span.last.1);
    let mut is_damaged = false;
    walk(db, RECORDS, (&first, Some(&end)), |item| {
        is_damaged |= match item {
            Item::Entry { value, .. } => record::check_digest(value).is_err(),
            Item::Gap(_) => true,
        };
        Ok(())
    })?;
    Ok(is_damaged)
}
