//! The records of consumer groups. They share their stream's tree, so whatever copies, moves or frees a collection covers
//! them. Their keys extend the highest ID, and so follow all entries. `docs/internals/format.md` has the layouts.
//!
//! Invariants: a pending entry has an index record and a consumer, a consumer has a group, and a stream has the record
//! [`Section::Counters`] if and only if it has a group. A run that lacks a page can see them broken, so nothing here panics.

use std::ops::Range;

use bytes::{Buf as _, Bytes};

use super::Id;
use crate::db::Open;
use crate::tree::{Entry, put_bytes, put_number, take_bytes, take_number};
use crate::{Db, Error, Stop};

const PREFIX: [u8; 16] = [0xff; 16];
/// Maximum length of the name of a group or a consumer. Each pending entry repeats both.
const NAME_BYTES_MAX: usize = 1024;
/// Consumers must be able to drain a stream in a full bucket or on a full disk. So their records count as growth only
/// beyond this many, plus [`FREE_RECORDS_PER_ENTRY`] for each entry.
const FREE_RECORDS: u64 = 10_000;
const FREE_RECORDS_PER_ENTRY: u64 = 4;

/// The types of records, in the order of their keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Section {
    /// One empty record. In its place, a document has the stream's counters, on which the lag of a group depends.
    Counters,
    Groups,
    Consumers,
    /// Pending entries by group and ID.
    Pending,
    /// Pending entries by group, consumer and ID. Documents omit them.
    Index,
}

impl Section {
    /// Returns `None` for the key of a stream entry.
    pub(crate) fn of(key: &[u8]) -> Option<Self> {
        let all = [
            Self::Counters,
            Self::Groups,
            Self::Consumers,
            Self::Pending,
            Self::Index,
        ];
        all.get(usize::from(*key.strip_prefix(&PREFIX)?.first()?))
            .copied()
    }

    /// Returns the start of the keys that belong to a group, or to a group and a consumer.
    pub(crate) fn prefix(self, owners: &[&Bytes]) -> Vec<u8> {
        let mut prefix = [&PREFIX[..], &[self as u8]].concat();
        for name in owners {
            put_bytes(&mut prefix, name);
        }
        prefix
    }

    fn key(self, owners: &[&Bytes], last: &[u8]) -> Bytes {
        [&self.prefix(owners), last].concat().into()
    }

    fn strip(self, key: &Bytes) -> Option<Bytes> {
        (Self::of(key)? == self).then(|| key.slice(PREFIX.len() + 1..))
    }
}

/// The numbers of a stream's records. Its head stores them, so that its length is known without a page.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RecordCounts {
    /// All but those of the index.
    pub(crate) items: u64,
    pub(crate) index: u64,
}

impl RecordCounts {
    pub(crate) fn add(&mut self, key: &[u8], delta: i64) {
        let count = match Section::of(key) {
            None => return,
            Some(Section::Index) => &mut self.index,
            Some(_) => &mut self.items,
        };
        *count = count.saturating_add_signed(delta);
    }
}

pub(crate) trait Record: Sized {
    fn encode(&self) -> Entry;
    /// Returns `None` for a record of another type.
    fn decode(entry: Entry) -> Option<Self>;
    /// Returns its copy in [`Section::Index`].
    fn index(&self) -> Option<Entry> {
        None
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Group {
    pub(crate) name: Bytes,
    /// The last ID that was delivered.
    pub(crate) last_id: Id,
    /// The number of entries ever added up to `last_id`, if it is known.
    pub(crate) entries_read: Option<u64>,
}

#[derive(Clone, Debug)]
pub(crate) struct Consumer {
    pub(crate) group: Bytes,
    pub(crate) name: Bytes,
    /// When it last tried to read or claim, in milliseconds since 1970.
    pub(crate) seen_ms: u64,
    /// When it last got a pending entry.
    pub(crate) active_ms: Option<u64>,
}

/// An entry that was delivered and is not acknowledged. The stream may no longer have it.
#[derive(Clone, Debug)]
pub(crate) struct Pending {
    pub(crate) group: Bytes,
    pub(crate) id: Id,
    pub(crate) consumer: Bytes,
    pub(crate) delivered_ms: u64,
    pub(crate) deliveries: u64,
}

fn numbers(numbers: impl IntoIterator<Item = u64>) -> Vec<u8> {
    let mut out = Vec::new();
    for number in numbers {
        put_number(&mut out, number);
    }
    out
}

impl Record for Group {
    fn encode(&self) -> Entry {
        let value = [&self.last_id.key()[..], &numbers(self.entries_read)].concat();
        (Section::Groups.key(&[], &self.name), value.into())
    }

    fn decode((key, mut value): Entry) -> Option<Self> {
        Some(Self {
            name: Section::Groups.strip(&key)?,
            last_id: Id(value.try_get_u128().ok()?),
            entries_read: take_number(&mut value),
        })
    }
}

impl Record for Consumer {
    fn encode(&self) -> Entry {
        let value = numbers([self.seen_ms].into_iter().chain(self.active_ms));
        (
            Section::Consumers.key(&[&self.group], &self.name),
            value.into(),
        )
    }

    fn decode((key, mut value): Entry) -> Option<Self> {
        let mut rest = Section::Consumers.strip(&key)?;
        Some(Self {
            group: take_bytes(&mut rest)?,
            name: rest,
            seen_ms: take_number(&mut value)?,
            active_ms: take_number(&mut value),
        })
    }
}

impl Record for Pending {
    fn encode(&self) -> Entry {
        let mut value = numbers([self.delivered_ms, self.deliveries]);
        value.extend_from_slice(&self.consumer);
        (
            Section::Pending.key(&[&self.group], &self.id.key()),
            value.into(),
        )
    }

    fn decode((key, mut value): Entry) -> Option<Self> {
        let (delivered_ms, deliveries) = (take_number(&mut value)?, take_number(&mut value)?);
        let (group, consumer, id) = if let Some(mut rest) = Section::Index.strip(&key) {
            (take_bytes(&mut rest)?, take_bytes(&mut rest)?, rest)
        } else {
            let mut rest = Section::Pending.strip(&key)?;
            (take_bytes(&mut rest)?, value, rest)
        };
        Some(Self {
            group,
            id: Id::of_key(&id),
            consumer,
            delivered_ms,
            deliveries,
        })
    }

    fn index(&self) -> Option<Entry> {
        let key = Section::Index.key(&[&self.group, &self.consumer], &self.id.key());
        Some((key, numbers([self.delivered_ms, self.deliveries]).into()))
    }
}

impl Pending {
    pub(super) fn idle_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.delivered_ms)
    }
}

/// Stops the run if the name of a group or a consumer is too long.
pub(crate) fn check_name(db: &mut Db<'_>, name: &[u8]) -> Result<(), Error> {
    if name.len() <= NAME_BYTES_MAX {
        return Ok(());
    }
    let error = Error::limit(format!(
        "nothing was written: the name of a group or a consumer may have {NAME_BYTES_MAX} bytes"
    ));
    db.stop(Stop::Refused(error.clone()));
    Err(error)
}

impl Open<'_, '_> {
    pub(crate) fn has_groups(&self) -> bool {
        self.record_counts().items > 0
    }

    /// Adds or removes the record that all others depend on. Adding it stops the run in a cluster that is not upgraded.
    pub(crate) fn set_counters_record(&mut self, exists: bool) {
        if let Err(error) = self.db.context.host.require_groups() {
            self.db.stop(Stop::Refused(error));
        }
        let key = Section::Counters.key(&[], b"");
        let old = self.get(&key);
        self.change(key, old.as_ref(), exists.then(Bytes::new));
    }

    fn find<R: Record>(&mut self, key: Bytes) -> Option<R> {
        let value = self.get(&key)?;
        R::decode((key, value))
    }

    pub(crate) fn group(&mut self, name: &[u8]) -> Option<Group> {
        self.find(Section::Groups.key(&[], name))
    }

    pub(crate) fn consumer(&mut self, group: &Bytes, name: &[u8]) -> Option<Consumer> {
        self.find(Section::Consumers.key(&[group], name))
    }

    pub(crate) fn pending(&mut self, group: &Bytes, id: Id) -> Option<Pending> {
        self.find(Section::Pending.key(&[group], &id.key()))
    }

    /// Returns the ranks of the keys from `first` to those that begin with `last`.
    fn ranks_between(&mut self, first: &[u8], mut last: Vec<u8>) -> Range<u64> {
        while last.pop_if(|byte| *byte == 0xff).is_some() {}
        *last.last_mut().expect("no section is 0xff") += 1;
        let start = self.rank(first);
        start..self.rank(&last).max(start)
    }

    /// Returns the ranks of the records with this [prefix](Section::prefix).
    pub(crate) fn ranks_of(&mut self, section: Section, owners: &[&Bytes]) -> Range<u64> {
        if !self.has_groups() {
            return 0..0;
        }
        self.ranks_between(&section.prefix(owners), section.prefix(owners))
    }

    pub(crate) fn count_of(&mut self, section: Section, owners: &[&Bytes]) -> u64 {
        let ranks = self.ranks_of(section, owners);
        ranks.end - ranks.start
    }

    /// Returns the ranks of the pending entries of a group, or of one consumer, between two inclusive IDs.
    pub(super) fn pending_ranks(
        &mut self,
        group: &Bytes,
        consumer: Option<&Bytes>,
        ids: [Id; 2],
    ) -> Range<u64> {
        let [first, last] = ids.map(|id| match consumer {
            None => Section::Pending.key(&[group], &id.key()),
            Some(consumer) => Section::Index.key(&[group, consumer], &id.key()),
        });
        self.ranks_between(&first, last.into())
    }

    /// Returns the first `limit` records with these ranks.
    pub(super) fn records<R: Record>(&mut self, ranks: Range<u64>, limit: u64) -> Vec<R> {
        let entries = self.range(ranks.start..ranks.end.min(ranks.start.saturating_add(limit)));
        if !self.db.charge(entries.len() * size_of::<R>()) {
            return Vec::new();
        }
        entries.into_iter().filter_map(R::decode).collect()
    }

    pub(super) fn records_of<R: Record>(
        &mut self,
        section: Section,
        owners: &[&Bytes],
        limit: u64,
    ) -> Vec<R> {
        let ranks = self.ranks_of(section, owners);
        self.records(ranks, limit)
    }

    /// Adds, replaces or removes a record. `old` must be its stored state.
    pub(crate) fn store<R: Record>(&mut self, old: Option<&R>, new: Option<&R>) {
        self.store_encoded(old.map(R::encode), new.map(R::encode));
        self.store_encoded(old.and_then(R::index), new.and_then(R::index));
    }

    pub(super) fn store_encoded(&mut self, old: Option<Entry>, new: Option<Entry>) {
        let (key, old, new) = match (old, new) {
            (None, None) => return,
            (Some(old), Some(new)) if old.0 != new.0 => {
                self.store_encoded(Some(old), None);
                return self.store_encoded(None, Some(new));
            }
            (old, Some((key, value))) => {
                self.db.charge(key.len() + value.len());
                (key, old.map(|it| it.1), Some(value))
            }
            (Some((key, value)), None) => (key, Some(value), None),
        };
        let free = FREE_RECORDS.saturating_add(self.len().saturating_mul(FREE_RECORDS_PER_ENTRY));
        // Removing a record that was free must not pay for other data in the same transaction.
        let is_counted = match Section::of(&key) {
            Some(Section::Groups) => old.is_none() || new.is_none(),
            Some(Section::Index) => false,
            _ => old.is_none() && self.record_counts().items >= free,
        };
        if is_counted {
            self.change(key, old.as_ref(), new);
        } else {
            self.change_without_growth(key, old.as_ref(), new);
        }
    }
}
