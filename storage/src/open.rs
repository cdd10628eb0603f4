//! Opens RocksDB for writing, also on a nearly full disk.
//!
//! Opening flushes the WAL. RocksDB deletes the files of an unfinished flush or compaction only after that, so on a
//! full disk each failed attempt would use up the space that the next one needs.

use std::fs;
use std::path::{Path, PathBuf};

use rocksdb::{Cache, DB};
use torc_ring::Feature;

use crate::error::{StorageError, is_no_space};
use crate::options::Options;
use crate::place::DataDir;
use crate::schema::{FAMILIES, RECORDS};
use crate::tune;

/// Opens the database. If space runs out, deletes the `unused_files` and tries once more.
pub(crate) fn database(
    place: &DataDir,
    options: &Options,
    rocks: &rocksdb::Options,
    cache: &Cache,
    unused_files: impl Fn(&DataDir) -> Result<Vec<PathBuf>, StorageError>,
) -> Result<DB, StorageError> {
    let has_blobs = place.format() >= Feature::BlobFiles.version();
    for _ in 0..2 {
        let families = FAMILIES.map(|name| {
            let mut family = tune::family(name, options, cache);
            family.set_enable_blob_files(name == RECORDS && has_blobs);
            (name, family)
        });
        match DB::open_cf_with_opts(rocks, place.db(), families) {
            Err(error) if is_no_space(&error) => {
                for path in unused_files(place)? {
                    fs::remove_file(&path).map_err(StorageError::io("delete", &path))?;
                }
            }
            result => {
                return result.map_err(StorageError::rocks("open the database", place.path()));
            }
        }
    }
    let wals = files(&place.db(), &["log"])?;
    let sizes = wals.iter().filter_map(|path| path.metadata().ok());
    Err(StorageError::NoSpace {
        path: place.path().to_owned(),
        needed_mib: sizes.map(|it| it.len()).sum::<u64>().div_ceil(1 << 20) + 1,
    })
}

/// Lists the files of a directory that have one of these extensions.
pub(crate) fn files(directory: &Path, extensions: &[&str]) -> Result<Vec<PathBuf>, StorageError> {
    let mut paths: Vec<PathBuf> = fs::read_dir(directory)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
        .map_err(StorageError::io("list", directory))?;
    paths.retain(|path| {
        extensions
            .iter()
            .any(|it| path.extension() == Some(it.as_ref()))
    });
    Ok(paths)
}
