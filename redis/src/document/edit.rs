//! Replaces ranges of a collection's items. Items that stay the same are not written.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::Deserialize;

use super::{Document, WRONG_STRINGS, add_item, groups, item};
use crate::commands::list::End;
use crate::commands::stream::Id;
use crate::db::Open;
use crate::tree::Entry;
use crate::{Db, Error, Kind};

const MISMATCH: Error =
    Error::fixed("ERR `edits` must ascend, lie within the collection, and use all items");

/// Replaces consecutive items by the next ones of a document.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Edit {
    /// The position of the first item, before any edit.
    at: u64,
    remove: u64,
    insert: usize,
}

impl Document {
    pub(super) fn apply_edits(
        &self,
        db: &mut Db<'_>,
        key: &Bytes,
        edits: &[Edit],
    ) -> Result<(), Error> {
        let items = self.decoded_items(db)?;
        let mut open = db.open(key, self.kind)?;
        if let Some(id) = self.last_id.as_ref().filter(|_| self.kind == Kind::Stream)
            && Id::parse(id.as_bytes(), 0)? < open.last_id()
        {
            return Err(Error::invalid(
                "`edits` cannot lower the `last_id` of a stream",
            ));
        }
        let (mut rest, mut end, mut ranges) = (&items[..], 0, Vec::new());
        for edit in edits {
            let next = edit.at.checked_add(edit.remove);
            end = next
                .filter(|&next| edit.at >= end && next <= open.item_count())
                .ok_or(MISMATCH)?;
            let new = rest.split_off(..edit.insert).ok_or(MISMATCH)?;
            ranges.push((edit.at, open.range(edit.at..end), new));
        }
        if !rest.is_empty() {
            return Err(MISMATCH);
        }
        if open.db.has_stopped() || open.db.draft().is_incomplete() {
            return Ok(());
        }
        if self.kind == Kind::List {
            let mut backwards = ranges.iter().rev();
            return backwards.try_for_each(|(at, old, new)| splice(&mut open, *at, old, new));
        }
        replace_named(&mut open, ranges.into_iter().flat_map(|it| it.1), &items)
    }
}

/// Replaces the elements of a list that begin at the index `at`.
fn splice(
    list: &mut Open<'_, '_>,
    at: u64,
    old: &[Entry],
    new: &[Vec<Bytes>],
) -> Result<(), Error> {
    if new.iter().any(|item| item.len() != 1) {
        return Err(WRONG_STRINGS);
    }
    let is_same = |(old, new): &(&Entry, &Vec<Bytes>)| old.1 == new[0];
    // At the list's start, matching from the back makes a push of an equal element a push, and not an insertion.
    let front = if at == 0 {
        0
    } else {
        old.iter().zip(new).take_while(is_same).count()
    };
    let (old, new) = (&old[front..], &new[front..]);
    let back = old
        .iter()
        .rev()
        .zip(new.iter().rev())
        .take_while(is_same)
        .count();
    let (old, new) = (&old[..old.len() - back], &new[..new.len() - back]);
    for ((key, value), item) in old.iter().zip(new).filter(|pair| !is_same(pair)) {
        list.change(key.clone(), Some(value), Some(item[0].clone()));
    }
    for entry in old.iter().skip(new.len()) {
        list.remove(entry);
    }
    let added = new.iter().skip(old.len()).map(|item| item[0].clone());
    match at + (front + old.len()) as u64 {
        0 => added
            .rev()
            .for_each(|element| list.push(End::Left, element)),
        first => (first..)
            .zip(added)
            .for_each(|(index, element)| list.insert_at(index, element, End::Right)),
    }
    Ok(())
}

/// Replaces items that their first string identifies.
fn replace_named(
    open: &mut Open<'_, '_>,
    old: impl Iterator<Item = Entry>,
    new: &[Vec<Bytes>],
) -> Result<(), Error> {
    let (kind, counters) = (open.kind(), open.counters());
    let mut removed: BTreeMap<_, _> = old
        .map(|entry| (item(kind, counters, entry.clone()), entry))
        .collect();
    let added: Vec<_> = new
        .iter()
        .filter(|item| removed.remove(*item).is_none())
        .collect();
    for (item, entry) in &removed {
        if kind == Kind::Stream {
            groups::remove(open, entry);
        } else {
            open.remove_member(&item[0]);
        }
    }
    added
        .into_iter()
        .try_for_each(|item| add_item(open, item))?;
    let mut of_stream = removed.iter().filter(|_| kind == Kind::Stream);
    of_stream.try_for_each(|(item, (key, _))| groups::check_removed(open, key, item))
}
