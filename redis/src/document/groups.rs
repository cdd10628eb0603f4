//! The items of a stream's document that describe its consumer groups. They begin with a word instead of an ID.
//!
//! They are items, and not fields of the document, so that paging, chunks, edits and every tool that copies items cover them.

use bytes::Bytes;

use super::WRONG_STRINGS;
use crate::collection::Counters;
use crate::commands::stream::Id;
use crate::commands::stream::records::{
    Consumer, Group, Pending, Record as _, Section, check_name,
};
use crate::db::Open;
use crate::tree::Entry;
use crate::{Error, args};

const NO_OWNER: Error = Error::fixed(
    "ERR a `group` must follow `counters`, a `consumer` its group, and a `pending` item its consumer",
);

/// Returns whether an item with this first string is one of them.
pub(super) fn is_label(text: &[u8]) -> bool {
    matches!(text, b"counters" | b"group" | b"consumer" | b"pending")
}

fn text(value: impl std::fmt::Display) -> Bytes {
    format!("{value}").into()
}

fn optional_text(number: Option<u64>) -> Bytes {
    text(number.map_or(-1, i128::from))
}

fn number(text: &[u8]) -> Result<u64, Error> {
    args::parse(text).ok_or(Error::NOT_INTEGER)
}

fn optional_number(text: &[u8]) -> Result<Option<u64>, Error> {
    (text != b"-1").then(|| number(text)).transpose()
}

/// Returns `None` for an entry of the stream.
pub(super) fn item(counters: Counters, entry: &Entry) -> Option<Vec<Bytes>> {
    Some(match Section::of(&entry.0)? {
        Section::Counters => vec![
            "counters".into(),
            text(counters.added),
            text(Id::from(counters.deleted)),
        ],
        Section::Groups => {
            let it = Group::decode(entry.clone())?;
            vec![
                "group".into(),
                it.name,
                text(it.last_id),
                optional_text(it.entries_read),
            ]
        }
        Section::Consumers => {
            let it = Consumer::decode(entry.clone())?;
            vec![
                "consumer".into(),
                it.group,
                it.name,
                text(it.seen_ms),
                optional_text(it.active_ms),
            ]
        }
        Section::Pending | Section::Index => {
            let it = Pending::decode(entry.clone())?;
            vec![
                "pending".into(),
                it.group,
                text(it.id),
                it.consumer,
                text(it.delivered_ms),
                text(it.deliveries),
            ]
        }
    })
}

/// Fails unless an item's owner exists. A run that lacks a page goes on, so that it finds the pages of later items.
fn require(
    stream: &mut Open<'_, '_>,
    has_owner: impl FnOnce(&mut Open<'_, '_>) -> bool,
) -> Result<(), Error> {
    (has_owner(stream) || stream.db.draft().is_incomplete())
        .then_some(())
        .ok_or(NO_OWNER)
}

/// Adds an item, or replaces the one that describes the same thing.
pub(super) fn add(stream: &mut Open<'_, '_>, label: &[u8], strings: &[Bytes]) -> Result<(), Error> {
    match (label, strings) {
        (b"counters", [added, deleted]) => {
            let (added, deleted) = (number(added)?, Id::parse(deleted, 0)?.parts());
            stream.set_counters(Counters {
                added,
                deleted,
                ..stream.counters()
            });
            stream.set_counters_record(true);
        }
        (b"group", [name, last_id, entries_read]) => {
            check_name(stream.db, name)?;
            require(stream, |it| it.has_groups())?;
            let new = Group {
                name: name.clone(),
                last_id: Id::parse(last_id, 0)?,
                entries_read: optional_number(entries_read)?,
            };
            let old = stream.group(name);
            stream.store(old.as_ref(), Some(&new));
        }
        (b"consumer", [group, name, seen_ms, active_ms]) => {
            check_name(stream.db, name)?;
            require(stream, |it| it.group(group).is_some())?;
            let new = Consumer {
                group: group.clone(),
                name: name.clone(),
                seen_ms: number(seen_ms)?,
                active_ms: optional_number(active_ms)?,
            };
            let old = stream.consumer(group, name);
            stream.store(old.as_ref(), Some(&new));
        }
        (b"pending", [group, id, consumer, delivered_ms, deliveries]) => {
            require(stream, |it| it.consumer(group, consumer).is_some())?;
            let new = Pending {
                group: group.clone(),
                id: Id::parse(id, 0)?,
                consumer: consumer.clone(),
                delivered_ms: number(delivered_ms)?,
                deliveries: number(deliveries)?,
            };
            let old = stream.pending(group, new.id);
            stream.store(old.as_ref(), Some(&new));
        }
        _ => return Err(WRONG_STRINGS),
    }
    Ok(())
}

/// Removes any item of a stream. [`check_removed`] must follow once the new items are added.
pub(super) fn remove(stream: &mut Open<'_, '_>, entry: &Entry) {
    match Section::of(&entry.0) {
        Some(Section::Pending) => stream.store(Pending::decode(entry.clone()).as_ref(), None),
        Some(Section::Consumers) => stream.store(Consumer::decode(entry.clone()).as_ref(), None),
        _ => stream.remove(entry),
    }
}

/// Checks that an item that was removed has been replaced, or that nothing belongs to it.
pub(super) fn check_removed(
    stream: &mut Open<'_, '_>,
    key: &[u8],
    item: &[Bytes],
) -> Result<(), Error> {
    let owned = match (Section::of(key), item) {
        (Some(Section::Counters), _) => stream.count_of(Section::Groups, &[]),
        (Some(Section::Groups), [_, name, ..]) => stream.count_of(Section::Consumers, &[name]),
        (Some(Section::Consumers), [_, group, name, ..]) => {
            stream.count_of(Section::Index, &[group, name])
        }
        _ => 0,
    };
    require(stream, |it| owned == 0 || it.get(key).is_some())
}
