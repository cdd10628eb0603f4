//! The open RocksDB instance, with its column families and its properties. `read` adds the uncached reads.

use std::ops::Deref;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rocksdb::{ColumnFamily, DB, FlushOptions, Range, ReadOptions, properties};

use crate::blobs::BlobBytes;
use crate::damage::FileHealth;
use crate::place;
use crate::schema::{FAMILIES, RECORDS};

pub(crate) struct Database {
    db: DB,
    /// The data directory, for errors.
    pub(crate) path: PathBuf,
    /// The options of a read that may use the disk.
    pub(crate) anywhere: ReadOptions,
    pub(crate) health: FileHealth,
}

impl Deref for Database {
    type Target = DB;

    fn deref(&self) -> &DB {
        &self.db
    }
}

impl Database {
    pub(crate) fn new(db: DB, path: PathBuf) -> Self {
        let anywhere = ReadOptions::default();
        let health = FileHealth::new(path.join(place::DB));
        Self {
            db,
            path,
            anywhere,
            health,
        }
    }

    pub(crate) fn family(&self, name: &str) -> &ColumnFamily {
        self.db
            .cf_handle(name)
            .expect("every family is opened with the database")
    }

    /// Flushes all memtables and waits for the result.
    pub(crate) fn flush_all(&self) -> Result<(), rocksdb::Error> {
        let families = FAMILIES.map(|name| self.family(name));
        self.db.flush_cfs_opt(&families, &FlushOptions::default())
    }

    /// Makes flushes and compactions write blob files from now on.
    pub(crate) fn enable_blobs(&self) {
        self.set_record_options(&[("enable_blob_files", "true")]);
    }

    pub(crate) fn blob_bytes(&self) -> BlobBytes {
        let bytes = |name: &str| {
            let value = self.db.property_int_value_cf(self.family(RECORDS), name);
            value.ok().flatten().unwrap_or(0)
        };
        BlobBytes {
            total: bytes("rocksdb.live-blob-file-size"),
            garbage: bytes("rocksdb.live-blob-file-garbage-size"),
        }
    }

    pub(crate) fn set_record_options(&self, options: &[(&str, &str)]) {
        self.set_family_options(RECORDS, options);
    }

    pub(crate) fn set_numbers(&self, family: &str, options: &[(&str, u64)]) {
        let texts: Vec<_> = options.iter().map(|it| (it.0, it.1.to_string())).collect();
        let options: Vec<_> = texts.iter().map(|it| (it.0, it.1.as_str())).collect();
        self.set_family_options(family, &options);
    }

    /// RocksDB applies the options even if it cannot record them in its OPTIONS file, which torc never reads.
    fn set_family_options(&self, family: &str, options: &[(&str, &str)]) {
        if let Err(error) = self.db.set_options_cf(self.family(family), options) {
            tracing::warn!(%error, "failed to record RocksDB's options");
        }
    }

    /// Returns the approximate bytes that SST files hold between two keys.
    pub(crate) fn sst_bytes(&self, family: &str, first: &[u8], last: &[u8]) -> u64 {
        let ranges = [Range::new(first, last)];
        let sizes = self
            .db
            .get_approximate_sizes_cf(self.family(family), &ranges);
        sizes.iter().sum()
    }

    /// Returns when the oldest pin was taken, rounded down to a second.
    pub(crate) fn oldest_pin(&self) -> Option<SystemTime> {
        let seconds = self.db.property_int_value(properties::OLDEST_SNAPSHOT_TIME);
        let seconds = seconds.ok().flatten().filter(|&seconds| seconds > 0)?;
        Some(UNIX_EPOCH + Duration::from_secs(seconds))
    }
}
