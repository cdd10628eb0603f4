//! Reads a column family from start to end, and steps over what cannot be read.
//!
//! Invariant: every key is either visited with its newest value, or lies in a reported gap. An iterator fails as soon as any
//! level needs a damaged block, so no older version shows through.

use std::ops::RangeInclusive;

use rocksdb::DBRawIterator;
use torc_ring::spans::{Place, Span};
use torc_ring::{BucketId, Token};

use crate::database::Database;
use crate::error::StorageError;
use crate::read::uncached_options;

/// The first 16 bytes of a key as a number, padded with zeros.
pub(super) type Prefix = u128;

/// The keys with these prefixes may be missing.
pub(super) type Gap = RangeInclusive<Prefix>;

pub(super) enum Item<'a> {
    Entry { key: &'a [u8], value: &'a [u8] },
    Gap(Gap),
}

pub(super) fn prefix(key: &[u8]) -> Prefix {
    let mut bytes = [0; 16];
    let len = key.len().min(bytes.len());
    bytes[..len].copy_from_slice(&key[..len]);
    Prefix::from_be_bytes(bytes)
}

/// Returns the lowest key with this prefix.
pub(super) fn first_key(prefix: Prefix) -> Vec<u8> {
    let len = 16 - prefix.trailing_zeros() as usize / 8;
    prefix.to_be_bytes()[..len].to_vec()
}

/// Returns the records of a gap in the family of records.
pub(super) fn span_of(gap: &Gap) -> Span {
    let place = |prefix: Prefix| -> Place {
        (
            BucketId((prefix >> 96) as u32),
            Token((prefix >> 32) as u64),
        )
    };
    Span {
        first: place(*gap.start()),
        last: place(*gap.end()),
    }
}

/// Visits the entries and gaps from the key `start` on, and before the key `end` if there is one.
pub(super) fn walk(
    db: &Database,
    family: &str,
    (start, end): (&[u8], Option<&[u8]>),
    mut visit: impl FnMut(Item<'_>) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let seek = |key: &[u8]| {
        let mut options = uncached_options();
        if let Some(end) = end {
            options.set_iterate_upper_bound(end);
        }
        let mut entries = db.raw_iterator_cf_opt(db.family(family), options);
        entries.seek(key);
        entries
    };
    let (mut entries, mut reached) = (seek(start), prefix(start));
    loop {
        while let Some((key, value)) = entries.item() {
            reached = prefix(key);
            visit(Item::Entry { key, value })?;
            entries.next();
        }
        if !is_damaged(db, &entries)? {
            return Ok(());
        }
        let next = first_readable(reached, |at| Ok(!is_damaged(db, &seek(&first_key(at)))?))?;
        visit(Item::Gap(reached..=next.map_or(Prefix::MAX, |it| it - 1)))?;
        let Some(next) = next else { return Ok(()) };
        (entries, reached) = (seek(&first_key(next)), next);
    }
}

fn is_damaged(db: &Database, entries: &DBRawIterator<'_>) -> Result<bool, StorageError> {
    match entries.status() {
        Ok(()) => Ok(false),
        Err(error) if db.health.suggests_damage(&error) => {
            db.health.note_error(&error);
            Ok(true)
        }
        Err(error) => Err(StorageError::rocks("read the database", &db.path)(error)),
    }
}

/// Returns a readable prefix above `failed` that directly follows an unreadable one, or `failed` itself. The steps begin
/// small, so that the search seldom jumps to the end of further damage.
fn first_readable<E>(
    mut failed: Prefix,
    mut is_readable: impl FnMut(Prefix) -> Result<bool, E>,
) -> Result<Option<Prefix>, E> {
    let mut step: Prefix = 1;
    let mut readable = loop {
        if failed == Prefix::MAX {
            return Ok(None);
        }
        let at = failed.saturating_add(step);
        if is_readable(at)? {
            break at;
        }
        (failed, step) = (at, step.saturating_mul(2));
    };
    while readable - failed > 1 {
        let middle = failed.midpoint(readable);
        if is_readable(middle)? {
            readable = middle;
        } else {
            failed = middle;
        }
    }
    Ok(Some(readable))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_search_ends_just_after_the_damage(ends: (u128, u128)) {
            let (first, last) = (ends.0.min(ends.1), ends.0.max(ends.1));
            let found = first_readable(first, |at| Ok::<_, ()>(at > last));
            prop_assert_eq!(found, Ok(last.checked_add(1)));
            prop_assert_eq!(first_readable(first, |_| Ok::<_, ()>(false)), Ok(None));
        }

        #[test]
        fn a_prefix_begins_at_or_before_its_keys(key in prop::collection::vec(0..2_u8, 0..20)) {
            let first = first_key(prefix(&key));
            prop_assert!(first <= key && prefix(&first) == prefix(&key));
        }
    }
}
