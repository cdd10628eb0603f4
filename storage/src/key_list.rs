//! Reads the records of a list of keys.
//!
//! A backup asks for keys that are stored next to each other. An iterator reaches each of them in one step, where a
//! lookup would search the memtables and every level. Any other list falls back to lookups.

use std::cmp::Ordering;

use rocksdb::DBRawIterator;
use torc_protocol::message::RecordKey;
use torc_protocol::record::Record;
use torc_protocol::store::{Found, StoreError};

use crate::database::Database;
use crate::read::{parse, uncached_options};
use crate::schema::{self, RECORDS};

/// A shorter list does not repay the iterator's seek.
const KEYS_MIN: usize = 16;
/// The most steps from one listed key to the next.
const STEPS_MAX: usize = 4;
/// The most deleted or overwritten entries that one step passes.
const SKIPPED_MAX: u64 = 256;

/// Reads the keys in their order, until their records reach `bytes`.
pub(crate) fn records_of(
    db: &Database,
    keys: &[RecordKey],
    bytes: usize,
) -> Result<Found, StoreError> {
    let mut iterator = iterator_over(db, keys);
    let (mut entries, mut sum, mut reached) = (Vec::with_capacity(keys.len()), 0, None);
    for (at, key) in keys.iter().enumerate() {
        let found = if let Some(found) = iterator.as_mut().and_then(|it| advance(it, key)) {
            found?
        } else {
            iterator = None;
            db.stored(key).map_err(|miss| miss.classify(db))?
        };
        if let Some(record) = found {
            sum += record.len();
            entries.push((key.clone(), record));
        }
        if sum >= bytes && at + 1 < keys.len() {
            reached = Some((key.token, key.key.clone()));
            break;
        }
    }
    Ok(Found::Records { entries, reached })
}

/// Returns an iterator at the first key, if the list is long and sorted.
fn iterator_over<'a>(db: &'a Database, keys: &[RecordKey]) -> Option<DBRawIterator<'a>> {
    let is_suitable = keys.len() >= KEYS_MIN && keys.is_sorted();
    let first = keys.first().filter(|_| is_suitable)?;
    let mut options = uncached_options();
    options.set_max_skippable_internal_keys(SKIPPED_MAX);
    let mut iterator = db.raw_iterator_cf_opt(db.family(RECORDS), options);
    iterator.seek(schema::record_key(first.bucket, first.token, &first.key));
    Some(iterator)
}

/// Moves the iterator forward to `key`, and returns its record. Returns `None` if the key is far ahead or the iterator
/// fails, perhaps at a record that nobody asked for.
fn advance(
    iterator: &mut DBRawIterator<'_>,
    key: &RecordKey,
) -> Option<Result<Option<Record>, StoreError>> {
    let wanted = schema::inline_record_key(key.bucket, key.token, &key.key);
    for step in 0..=STEPS_MAX {
        if step > 0 {
            iterator.next();
        }
        let Some((at, value)) = iterator.item() else {
            return iterator.status().ok().map(|()| Ok(None));
        };
        match at.cmp(&wanted[..]) {
            Ordering::Less => {}
            Ordering::Equal => return Some(parse(at, value).map(Some)),
            Ordering::Greater => return Some(Ok(None)),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use torc_protocol::store::{Query, Write};
    use torc_ring::{BucketId, Token};

    use super::*;
    use crate::Store;
    use crate::options::Options;
    use crate::testing::{Writer, record};

    fn key(number: u64) -> RecordKey {
        RecordKey {
            bucket: BucketId(1),
            token: Token(number / 2 * 100),
            key: "k".repeat(1 + number as usize % 2).into(),
        }
    }

    #[test]
    fn any_list_finds_what_lookups_find() {
        let folder = tempfile::tempdir().unwrap();
        let mut options = Options::new(folder.path().join("data"));
        options.reserve = 1 << 20;
        let (store, _) = Store::open(options).unwrap();
        let mut writer = Writer::new(&store);
        let written = (10..1_000).filter(|number| number % 7 != 0);
        let merges = written.map(|number| Write::merge(key(number), record(number)));
        writer.commit(merges.collect()).unwrap();
        let removals = (100..100 + 2 * SKIPPED_MAX).map(|it| Write::Remove { key: key(it) });
        writer.commit(removals.collect()).unwrap();

        let lists: [Vec<u64>; 6] = [
            (0..100).collect(),
            (0..1_100).collect(),
            (900..1_100).collect(),
            (0..1_100).step_by(20).collect(),
            (0..100).rev().collect(),
            (0..100).map(|number| number / 2).collect(),
        ];
        for list in lists {
            let keys: Vec<RecordKey> = list.into_iter().map(key).collect();
            let look_up = |key: &RecordKey| {
                let found = store.inner().db.stored(key).ok().unwrap();
                Some((key.clone(), found?))
            };
            let entries: Vec<_> = keys.iter().filter_map(look_up).collect();
            assert!(entries.len() > KEYS_MIN);
            let (bytes, reached) = (usize::MAX, None);
            assert_eq!(
                store.query(&Query::Keys { keys, bytes }),
                Ok(Found::Records { entries, reached })
            );
        }
    }
}
