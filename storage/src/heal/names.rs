//! Finds the names of the records in holes, which no iterator of the damaged database can reach.
//!
//! A damaged block of level 0 can span most of a bucket, although it holds few of its keys. The other files are read one at a
//! time, each linked into a scratch database of its own. They yield only names: the damaged database decides each value.

use std::fs;

use rocksdb::{DB, Options, ReadOptions, ReadTier};
use torc_protocol::record;
use torc_protocol::version::Version;
use torc_ring::spans::{Span, Spans};

use super::walk::{prefix, span_of};
use crate::database::Database;
use crate::error::StorageError;
use crate::place;
use crate::schema::{self, RECORDS};

const SCRATCH: &str = "db.names";
/// Stands for the memtables, and sorts before the name of any file.
const MEMTABLES: &str = "";

/// Gets a stored key, and a version that it once had if that is known.
pub(super) trait OnKey: FnMut(&[u8], Option<Version>) -> Result<(), StorageError> {}
impl<F: FnMut(&[u8], Option<Version>) -> Result<(), StorageError>> OnKey for F {}

/// Returns the sources that may have records in `holes`, in order.
pub(super) fn sources(db: &Database, holes: &Spans) -> Result<Vec<String>, StorageError> {
    let files = db
        .live_files()
        .map_err(StorageError::rocks("list the files", &db.path))?;
    let files = files.into_iter().filter(|file| {
        let range = file.start_key.as_ref().zip(file.end_key.as_ref());
        file.column_family_name == RECORDS
            && range.is_some_and(|(first, last)| {
                holes.touches(span_of(&(prefix(first)..=prefix(last))))
            })
    });
    let mut names: Vec<String> = files
        .map(|it| it.name)
        .chain([MEMTABLES.to_owned()])
        .collect();
    names.sort();
    Ok(names)
}

/// Visits a source's record keys in `holes`. It misses all of a damaged or missing file.
pub(super) fn visit(
    db: &Database,
    options: &Options,
    source: &str,
    holes: &Spans,
    mut on_key: impl OnKey,
) -> Result<(), StorageError> {
    if source == MEMTABLES {
        let mut reading = ReadOptions::default();
        reading.set_read_tier(ReadTier::Memtable);
        let mut entries = db.raw_iterator_cf_opt(db.family(RECORDS), reading);
        entries.seek_to_first();
        while let Some(key) = entries.key() {
            on_key(key, None)?;
            entries.next();
        }
        return entries
            .status()
            .map_err(StorageError::rocks("read the memtables", &db.path));
    }
    let (scratch, name) = (db.path.join(SCRATCH), source.trim_start_matches('/'));
    let link = || {
        super::remove_all(&scratch)?;
        fs::create_dir(&scratch)?;
        let (from, to) = (db.path.join(place::DB).join(name), scratch.join(name));
        fs::hard_link(&from, &to).or_else(|_| fs::copy(&from, &to).map(drop))
    };
    if !db.path.join(place::DB).join(name).exists() {
        return Ok(());
    }
    link().map_err(StorageError::io("create", &scratch))?;
    let open = || {
        DB::repair(options, &scratch)?;
        let has_records = DB::list_cf(options, &scratch)?
            .iter()
            .any(|it| it == RECORDS);
        let open = || {
            DB::open_cf_with_opts_for_read_only(
                options,
                &scratch,
                [(RECORDS, options.clone())],
                false,
            )
        };
        has_records.then(open).transpose()
    };
    if let Some(single) = open().map_err(StorageError::rocks("read a file by itself", &scratch))? {
        let single = Database::new(single, db.path.clone());
        for hole in holes.iter() {
            visit_file(&single, hole, &mut on_key)?;
        }
    }
    super::remove_all(&scratch).map_err(StorageError::io("delete", &scratch))
}

/// Visits a hole in a scratch database. It has no blob files, so its iterators fail at each key that has a blob.
fn visit_file(db: &Database, hole: Span, on_key: &mut impl OnKey) -> Result<(), StorageError> {
    let seek = |start: &[u8], end: Option<&[u8]>| {
        let mut options = ReadOptions::default();
        if let Some(end) = end {
            options.set_iterate_upper_bound(end);
        }
        let mut entries = db.raw_iterator_cf_opt(db.family(RECORDS), options);
        entries.seek(start);
        entries
    };
    let mut start = schema::record_key(hole.first.0, hole.first.1, &[]);
    let end = schema::record_key_after(hole.last.0, hole.last.1);
    loop {
        let mut entries = seek(&start, end.as_deref());
        while let Some((key, value)) = entries.item() {
            on_key(key, record::digest_of(value).map(|it| it.version))?;
            start = [key, &[0]].concat();
            entries.next();
        }
        match entries.status() {
            Err(error) if error.as_ref().contains("blob file") => {}
            other => return other.map_err(StorageError::rocks("read a file by itself", &db.path)),
        }
        let has_key_before = |end: &[u8]| {
            end > &start[..] && {
                let entries = seek(&start, Some(end));
                entries.valid() || entries.status().is_err()
            }
        };
        let key = find_key(has_key_before);
        on_key(&key, None)?;
        start = [&key[..], &[0]].concat();
    }
}

/// Finds a key byte by byte, from whether it is before other keys.
fn find_key(is_before: impl Fn(&[u8]) -> bool) -> Vec<u8> {
    let (mut key, bytes) = (Vec::new(), (1..=u8::MAX).collect::<Vec<_>>());
    loop {
        let is_before = |next: u8| is_before(&[&key[..], &[next]].concat());
        if is_before(0) {
            return key;
        }
        let next = bytes.partition_point(|&it| !is_before(it));
        key.push(next as u8);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn any_key_is_found(key in prop::collection::vec(prop::sample::select(vec![0, 1, 77, 254, 255]), 0..40)) {
            prop_assert_eq!(super::find_key(|it| &key[..] < it), key.clone());
        }
    }
}
