//! Measures the stored hints.

use std::path::Path;

use rocksdb::{DB, ReadOptions};
use torc_protocol::store::{HintCounter, HintTotal};

use crate::error::StorageError;
use crate::garbage::Scope;
use crate::rocks::Inner;
use crate::schema::{self, HINTS};

/// Reads all hints, and returns their totals.
pub(crate) fn count(db: &DB, path: &Path) -> Result<Vec<HintTotal>, StorageError> {
    let family = db
        .cf_handle(HINTS)
        .expect("every family is opened with the database");
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options.set_readahead_size(1 << 20);
    let mut counter = HintCounter::default();
    let mut hints = db.raw_iterator_cf_opt(family, options);
    hints.seek_to_first();
    while let Some((key, value)) = hints.item() {
        if let Some(at) = schema::parse_hint_key(key) {
            let weight = schema::hint_weight(value.len());
            let written = schema::hint_written(at, value);
            counter.add(at, schema::hint_counted(value), weight, written);
        } else {
            tracing::error!(key = %key.escape_ascii(), "skipping a hint with an unknown key");
        }
        hints.next();
    }
    hints
        .status()
        .map_err(StorageError::rocks("count the hints", path))?;
    Ok(counter.totals())
}

/// Whether the hints' SST files are so large that the core may be dropping hints to make space for client writes.
pub(crate) fn crowd_the_disk(inner: &Inner) -> bool {
    let [first, last] = Scope::Family(HINTS).bounds();
    inner.db.sst_bytes(HINTS, &first, &last) > inner.space.spare() / 4
}
