//! A private copy of some keys, on which [programs](crate::io::program) run before their writes are committed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::conflict::register::{Action, Condition, Expiry, Tags, TxnAction, TxnResult, Update};
use crate::io::program::{KeyUse, Need, commit_weight};
use crate::io::transaction::{TXN_READ_BYTES_MAX, TxnOp};
use crate::types::hidden::{HEAD_CONTENT_TYPE, Reference, generation_in, generation_of};
use crate::types::record::{Kind, Record};
use crate::types::version::Digest;

/// A key as it was read.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stored {
    /// The digest of its value or tombstone.
    pub(crate) digest: Option<Digest>,
    pub(crate) is_live: bool,
    /// In microseconds since 1970.
    pub(crate) expiry: Option<u64>,
    /// The length of the value in bytes.
    pub(crate) len: usize,
    /// The value, if it is needed.
    pub(crate) value: Option<Record>,
}

/// A live value.
#[derive(Clone, Debug)]
pub struct Entry {
    /// Empty if only the key's metadata was read.
    pub value: Bytes,
    /// In milliseconds since 1970.
    pub expires_ms: Option<u64>,
    content_type: Bytes,
    /// The expiry as it is written. A TTL stays relative, so that it counts by the clock that enforces it.
    expiry: Expiry,
    /// The value is the one that is stored under this key.
    is_stored: bool,
}

/// A limit that a program's write exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DraftError {
    /// One value exceeds this many bytes.
    #[error("a value may have at most {0} bytes")]
    ValueTooLarge(usize),
    /// The values together are too large, including those that the program has replaced.
    #[error("the values are too large")]
    ValuesTooLarge,
}

/// The keys that programs have asked for, and that were not read.
#[derive(Debug, Default)]
pub struct Missing {
    /// From [`Draft::require`].
    pub keys: BTreeMap<Bytes, KeyUse>,
    /// From [`Draft::page`].
    pub pages: BTreeSet<Bytes>,
}

/// The result of [`Draft::page`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PageRead {
    /// It will be read before the next evaluation.
    Pending,
    /// Its value at some time during the request, or `None` if it had none.
    Done(Option<Bytes>),
}

/// Keys as they were read, with the changes made since. Keys that were not read count as absent.
#[derive(Debug)]
pub struct Draft {
    slots: BTreeMap<Bytes, Slot>,
    /// The keys that the running program has changed, as they were before.
    undo: BTreeMap<Bytes, Slot>,
    now_ms: u64,
    default_ttl_ms: Option<u64>,
    value_bytes_max: usize,
    /// The total length of the values that the running program has put.
    put_bytes: usize,
    pub(crate) put_bytes_max: usize,
    /// The total length of the values that a commit would write.
    written_bytes: usize,
    written_keys: usize,
    /// The number and the total length of the pages that a commit would write. The two fields above exclude them.
    written_pages: (usize, usize),
    /// The total weight of the keys and pages that a commit would write.
    commit_weight: usize,
    /// The pages that were read.
    pages: BTreeMap<Bytes, Option<Bytes>>,
    missing: Missing,
    /// Whether the running program removes at least as much as it adds.
    is_shrinking: bool,
    needs_rerun: bool,
}

#[derive(Clone, Debug, Default)]
struct Slot {
    stored: Option<Stored>,
    entry: Option<Entry>,
    is_written: bool,
    is_page: bool,
}

impl Stored {
    /// Takes a register's value or tombstone, as a read returned it.
    pub(crate) fn new(record: Option<Record>, keeps_value: bool) -> Self {
        let digest = record.as_ref().map(Record::digest);
        let value = record.filter(|record| record.kind() == Kind::Value);
        Self {
            digest,
            is_live: value.is_some(),
            expiry: value.as_ref().and_then(Record::expiry),
            len: value.as_ref().map_or(0, |value| value.value_bytes().len()),
            value: value.filter(|_| keeps_value),
        }
    }

    pub(crate) fn live_digest(&self) -> Option<Digest> {
        self.digest.filter(|_| self.is_live)
    }

    /// Returns the condition that the key still has this value, or still none.
    pub(crate) fn unchanged(&self) -> Condition {
        Condition {
            if_match: self.live_digest().map(|digest| Tags::OneOf(vec![digest])),
            if_none_match: (!self.is_live).then_some(Tags::Any),
        }
    }

    /// Returns the result of a get or a check whose condition holds.
    pub(crate) fn result(&self, action: &TxnAction) -> TxnResult {
        let is_get = matches!(action, TxnAction::Get(_));
        TxnResult {
            existed: self.is_live,
            digest: self.live_digest(),
            expiry: self.expiry,
            number: None,
            value: self.value.as_ref().filter(|_| is_get).cloned(),
        }
    }
}

impl Entry {
    fn stored(record: Option<&Record>, expiry_micros: Option<u64>) -> Self {
        let expires_ms = expiry_micros.map(|micros| (micros / 1_000).max(1));
        let content_type = |it: &Record| it.as_bytes().slice_ref(it.content_type());
        Self {
            value: record.map(Record::value_bytes).unwrap_or_default(),
            expires_ms,
            content_type: record.map(content_type).unwrap_or_default(),
            expiry: Expiry::At(expires_ms.unwrap_or(0)),
            is_stored: true,
        }
    }

    /// Returns whether it is the head of a collection. Its value must have been read.
    #[must_use]
    pub fn is_head(&self) -> bool {
        self.content_type == HEAD_CONTENT_TYPE
    }

    /// Returns the generation of its pages, if it is a head that has any.
    #[must_use]
    pub fn generation(&self) -> Option<u128> {
        self.is_head().then(|| generation_in(&self.value))?
    }
}

impl From<&Record> for Entry {
    fn from(value: &Record) -> Self {
        Self::stored(Some(value), value.expiry())
    }
}

impl Slot {
    /// Returns the value that a commit would put.
    fn new_value(&self) -> Option<&Bytes> {
        let entry = self.entry.as_ref().filter(|entry| !entry.is_stored);
        entry.map(|entry| &entry.value)
    }

    fn into_op(self, key: Bytes, is_checked: bool, put: Action) -> Option<TxnOp> {
        let condition = self
            .stored
            .as_ref()
            .filter(|_| is_checked)
            .map(Stored::unchanged);
        let update = match self.entry {
            _ if !self.is_written => {
                let action = TxnAction::Check(condition?);
                return Some(TxnOp { key, action });
            }
            None => Update::new(Action::Delete),
            Some(Entry {
                expiry,
                is_stored: true,
                ..
            }) => Update {
                expiry,
                ..Update::new(Action::Expire)
            },
            Some(entry) => Update {
                value: entry.value,
                content_type: entry.content_type,
                expiry: entry.expiry,
                ..Update::new(put)
            },
        };
        let condition = condition.unwrap_or_default();
        let action = TxnAction::Write(Update {
            condition,
            ..update
        });
        Some(TxnOp { key, action })
    }
}

impl Draft {
    /// Returns a draft for which no key was read, and begins a program on it.
    #[must_use]
    pub fn empty(now_ms: u64, value_bytes_max: usize) -> Self {
        let mut draft = Self::new(std::iter::empty(), now_ms, None);
        draft.begin(value_bytes_max);
        draft
    }

    pub(crate) fn new<'a>(
        read: impl Iterator<Item = (&'a Bytes, &'a Stored)>,
        now_ms: u64,
        default_ttl_ms: Option<u64>,
    ) -> Self {
        let slot = |stored: &Stored| Slot {
            entry: stored
                .is_live
                .then(|| Entry::stored(stored.value.as_ref(), stored.expiry)),
            stored: Some(stored.clone()),
            ..Slot::default()
        };
        Self {
            slots: read
                .map(|(key, stored)| (key.clone(), slot(stored)))
                .collect(),
            undo: BTreeMap::new(),
            now_ms,
            default_ttl_ms,
            value_bytes_max: 0,
            put_bytes: 0,
            put_bytes_max: TXN_READ_BYTES_MAX,
            commit_weight: 0,
            written_bytes: 0,
            written_keys: 0,
            written_pages: (0, 0),
            pages: BTreeMap::new(),
            missing: Missing::default(),
            is_shrinking: false,
            needs_rerun: false,
        }
    }

    pub(crate) fn with_pages<'a>(
        mut self,
        read: impl Iterator<Item = (&'a Bytes, &'a Stored)>,
    ) -> Self {
        let value = |stored: &Stored| stored.value.as_ref().map(Record::value_bytes);
        self.pages = read.map(|(key, it)| (key.clone(), value(it))).collect();
        self
    }

    /// Begins the changes of the next program.
    pub fn begin(&mut self, value_bytes_max: usize) {
        self.undo.clear();
        self.is_shrinking = false;
        (self.value_bytes_max, self.put_bytes) = (value_bytes_max, 0);
    }

    /// Undoes the changes of the running program.
    pub fn roll_back(&mut self) {
        for (key, slot) in std::mem::take(&mut self.undo) {
            self.replace(key, slot);
        }
    }

    /// Returns the number of keys that a commit would write, and the total length of their values.
    pub(crate) fn written(&self) -> (usize, usize) {
        (self.written_keys, self.written_bytes)
    }

    /// Returns an upper bound of the number of its commit's operations.
    pub(crate) fn key_count(&self) -> usize {
        self.slots.len()
    }

    pub(crate) fn commit_weight(&self) -> usize {
        self.commit_weight
    }

    pub(crate) fn written_pages(&self) -> (usize, usize) {
        self.written_pages
    }

    /// Returns whether a program has asked for a key that was not read. The whole evaluation is then repeated, unless all
    /// such keys are absent. So programs must go on as if they were, or call [`Self::require_rerun`].
    #[must_use]
    pub fn is_incomplete(&self) -> bool {
        !self.missing.keys.is_empty() || !self.missing.pages.is_empty()
    }

    /// Has an incomplete evaluation repeated, even if the keys that it has lacked are absent.
    pub fn require_rerun(&mut self) {
        self.needs_rerun = true;
    }

    /// Returns whether the evaluation is valid if the keys that it has lacked are absent.
    #[must_use]
    pub fn is_valid_if_absent(&self) -> bool {
        !self.needs_rerun && self.missing.pages.is_empty()
    }

    /// Adds a key that was read after the evaluation, so that the commit checks it. Returns false if the evaluation has
    /// seen an earlier state of it.
    pub(crate) fn add_stored(&mut self, key: Bytes, stored: Stored) -> bool {
        self.slots
            .entry(key)
            .or_default()
            .stored
            .replace(stored)
            .is_none()
    }

    /// Removes and returns the keys that programs have asked for.
    pub fn take_missing(&mut self) -> Missing {
        std::mem::take(&mut self.missing)
    }

    /// Declares a key while the program runs, and returns whether it was read. The key must be valid.
    pub fn require(&mut self, key: &Bytes, mut key_use: KeyUse) -> bool {
        let is_read = self.slots.get(key).is_some_and(|slot| match &slot.stored {
            Some(stored) if slot.entry.as_ref().is_some_and(|it| it.is_stored) => {
                key_use.need < Need::Value || stored.value.is_some()
            }
            stored => stored.is_some() || slot.is_written,
        });
        if !is_read {
            // Reading every key keeps their number within the limits of a transaction.
            key_use.need = key_use.need.max(Need::Metadata);
            let wanted = self.missing.keys.entry(key.clone()).or_default();
            wanted.merge(key_use);
        }
        is_read
    }

    /// Returns a page: a key that is only written together with another one, which names its version. The commit does not
    /// check it, so the program must.
    pub fn page(&mut self, key: &Bytes) -> PageRead {
        if let Some(slot) = self.slots.get(key).filter(|slot| slot.is_page) {
            return PageRead::Done(slot.new_value().cloned());
        }
        if let Some(value) = self.pages.get(key) {
            return PageRead::Done(value.clone());
        }
        self.missing.pages.insert(key.clone());
        PageRead::Pending
    }

    /// Writes a [page](Self::page) that never expires, or deletes it.
    pub fn put_page(&mut self, key: &Bytes, value: Option<Bytes>) {
        let entry = value.map(|value| Entry {
            value,
            expires_ms: None,
            content_type: Bytes::new(),
            expiry: Expiry::At(0),
            is_stored: false,
        });
        let slot = Slot {
            stored: self.slots.get(key).and_then(|slot| slot.stored.clone()),
            entry,
            is_written: true,
            is_page: true,
        };
        self.change(key, slot);
    }

    /// Writes the head of a collection, and keeps the key's expiry. The limit on values does not apply to it.
    pub fn put_head(&mut self, key: &Bytes, value: Bytes) {
        let entry = Entry {
            value,
            expires_ms: None,
            content_type: Bytes::from_static(HEAD_CONTENT_TYPE),
            expiry: self.get(key).map_or(Expiry::Default, |entry| entry.expiry),
            is_stored: false,
        };
        self.store(key, entry);
    }

    /// Copies a key whose value was read, with its content type and expiry.
    pub fn copy(&mut self, from: &Bytes, to: &Bytes) {
        if let Some(mut entry) = self.get(from).cloned() {
            self.put_bytes += entry.value.len().max(1);
            entry.is_stored = false;
            self.write(to, Some(entry));
        }
    }

    pub(crate) fn longest_value(&self) -> usize {
        let entries = self.slots.values().filter_map(|slot| slot.entry.as_ref());
        entries.map(|entry| entry.value.len()).max().unwrap_or(0)
    }

    /// Returns the operations that commit the changes. With `is_checked`, they fail if a key that was read has changed.
    /// `put` is the action for new values.
    pub(crate) fn into_ops(mut self, is_checked: bool, put: Action) -> Vec<TxnOp> {
        if self.written_pages.0 > 0 {
            self.drop_unreferenced_pages();
        }
        let (written, read): (Vec<_>, Vec<_>) = self
            .slots
            .into_iter()
            .partition(|(_, slot)| slot.is_written);
        let all = written.into_iter().chain(read);
        all.filter_map(|(key, slot)| slot.into_op(key, is_checked, put))
            .collect()
    }

    /// Drops the pages of collections that were created and deleted within this draft. No replica would see their heads,
    /// and so none would report them as garbage.
    fn drop_unreferenced_pages(&mut self) {
        let mut referenced = BTreeSet::new();
        for slot in self.slots.values() {
            let stored = slot.stored.as_ref().and_then(|it| it.value.as_ref());
            referenced.extend(stored.and_then(Reference::of).map(|it| it.generation));
            referenced.extend(slot.entry.as_ref().and_then(Entry::generation));
        }
        self.slots.retain(|key, slot| {
            !slot.is_page || generation_of(key).is_none_or(|it| referenced.contains(&it))
        });
    }

    /// Declares that the running program removes at least as much as it adds, so that a nearly full disk takes its writes.
    pub fn declare_shrinking(&mut self) {
        self.is_shrinking = true;
    }

    /// Returns whether the running program has put a value, and is not [shrinking](Self::declare_shrinking).
    #[must_use]
    pub fn adds_data(&self) -> bool {
        let mut changed = self.undo.keys().filter_map(|key| self.slots.get(key));
        !self.is_shrinking && changed.any(|slot| slot.new_value().is_some())
    }

    /// Returns the time of the evaluation, in milliseconds since 1970.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Returns the total length of the values that the running program has put, including those that it has replaced.
    #[must_use]
    pub fn put_bytes(&self) -> usize {
        self.put_bytes
    }

    /// Returns whether the running program has put a value that is longer than the stored one and than `free_bytes`, or
    /// where none is stored. Heads and pages do not count.
    #[must_use]
    pub fn has_grown(&self, free_bytes: usize) -> bool {
        let mut changed = self.undo.keys().filter_map(|key| self.slots.get(key));
        let grows = |slot: &Slot| {
            let stored = slot.stored.as_ref().filter(|stored| stored.is_live);
            let is_longer =
                |new: &Bytes| stored.is_none_or(|old| new.len() > old.len.max(free_bytes));
            let is_head = slot.entry.as_ref().is_some_and(Entry::is_head);
            !slot.is_page && !is_head && slot.new_value().is_some_and(is_longer)
        };
        self.put_bytes > 0 && changed.any(grows)
    }

    /// Returns whether a key that was read has been written since it had the value or tombstone with this digest.
    #[must_use]
    pub fn has_changed(&self, key: &[u8], digest: Option<Digest>, was_live: bool) -> bool {
        let Some(Slot {
            stored: Some(stored),
            is_written: false,
            ..
        }) = self.slots.get(key)
        else {
            return true;
        };
        // A tombstone that has disappeared was collected.
        stored.digest != digest && (was_live || stored.digest.is_some())
    }

    /// Returns a key's value.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&Entry> {
        self.slots.get(key)?.entry.as_ref()
    }

    /// Replaces a key's value. An expiry in the past deletes the key.
    ///
    /// # Errors
    /// If the value exceeds a limit. Nothing changes then.
    pub fn put(&mut self, key: &Bytes, value: Bytes, expiry: Expiry) -> Result<(), DraftError> {
        self.put_typed(key, value, Bytes::new(), expiry)
    }

    /// Replaces a key's value, and keeps its expiry and content type. A new key gets `content_type`.
    ///
    /// # Errors
    /// Like [`Self::put`].
    pub fn update(
        &mut self,
        key: &Bytes,
        value: Bytes,
        content_type: &'static str,
    ) -> Result<(), DraftError> {
        let kept = self.get(key).map(|entry| entry.content_type.clone());
        self.put_typed(
            key,
            value,
            kept.unwrap_or(content_type.into()),
            Expiry::Keep(None),
        )
    }

    fn put_typed(
        &mut self,
        key: &Bytes,
        value: Bytes,
        content_type: Bytes,
        expiry: Expiry,
    ) -> Result<(), DraftError> {
        if value.len() > self.value_bytes_max {
            return Err(DraftError::ValueTooLarge(self.value_bytes_max));
        }
        // An empty value counts too, so that `put_bytes` shows whether there was any.
        self.put_bytes += value.len().max(1);
        if self.put_bytes > self.put_bytes_max.max(self.value_bytes_max) {
            return Err(DraftError::ValuesTooLarge);
        }
        let expiry = match expiry {
            Expiry::Keep(ttl_ms) => {
                let of_new_key = ttl_ms.map_or(Expiry::Default, Expiry::After);
                self.get(key).map_or(of_new_key, |entry| entry.expiry)
            }
            given => given,
        };
        let entry = Entry {
            value,
            expires_ms: None,
            content_type,
            expiry,
            is_stored: false,
        };
        self.store(key, entry);
        Ok(())
    }

    /// Changes the expiry of a key that was read. An expiry in the past deletes the key.
    pub fn set_expiry(&mut self, key: &Bytes, expiry: Expiry) {
        if let Some(entry) = self.get(key).cloned() {
            self.store(key, Entry { expiry, ..entry });
        }
    }

    /// Moves a key whose value was read, with its content type and expiry.
    pub fn rename(&mut self, from: &Bytes, to: &Bytes) {
        if let Some(entry) = self.delete(from) {
            self.write(
                to,
                Some(Entry {
                    is_stored: false,
                    ..entry
                }),
            );
        }
    }

    /// Deletes a key that was read, and returns its value.
    pub fn delete(&mut self, key: &Bytes) -> Option<Entry> {
        let entry = self.get(key)?.clone();
        self.write(key, None);
        Some(entry)
    }

    /// Returns when a value with this expiry expires, in milliseconds since 1970.
    #[must_use]
    pub fn expires_ms(&self, expiry: Expiry) -> Option<u64> {
        let ttl_ms = match expiry {
            Expiry::At(at) | Expiry::KeepOrAt(at) => return (at != 0).then_some(at),
            Expiry::After(ttl_ms) => Some(ttl_ms),
            Expiry::Default | Expiry::Keep(_) => self.default_ttl_ms,
        };
        ttl_ms.map(|ttl_ms| self.now_ms.saturating_add(ttl_ms))
    }

    fn store(&mut self, key: &Bytes, mut entry: Entry) {
        entry.expires_ms = self.expires_ms(entry.expiry);
        // An expiry that is kept is left to the clock that enforces it.
        let is_kept = self.get(key).is_some_and(|old| old.expiry == entry.expiry);
        let is_live = is_kept || entry.expires_ms.is_none_or(|at| at > self.now_ms);
        let is_absent = |slot: &Slot| slot.stored.is_some() && slot.entry.is_none();
        if is_live || !self.slots.get(key).is_some_and(is_absent) {
            self.write(key, is_live.then_some(entry));
        }
    }

    fn write(&mut self, key: &Bytes, entry: Option<Entry>) {
        let slot = Slot {
            stored: self.slots.get(key).and_then(|slot| slot.stored.clone()),
            entry,
            is_written: true,
            is_page: false,
        };
        self.change(key, slot);
    }

    fn change(&mut self, key: &Bytes, slot: Slot) {
        let before = self.replace(key.clone(), slot);
        self.undo.entry(key.clone()).or_insert(before);
    }

    fn replace(&mut self, key: Bytes, slot: Slot) -> Slot {
        let (keys, bytes) = self.totals(&slot);
        *keys += usize::from(slot.is_written);
        *bytes += slot.new_value().map_or(0, Bytes::len);
        let weight = commit_weight(&key);
        self.commit_weight += weight * usize::from(slot.is_written);
        let before = self.slots.insert(key, slot).unwrap_or_default();
        self.commit_weight -= weight * usize::from(before.is_written);
        let (keys, bytes) = self.totals(&before);
        *keys -= usize::from(before.is_written);
        *bytes -= before.new_value().map_or(0, Bytes::len);
        before
    }

    /// Returns the counts of written keys and bytes that include this slot.
    fn totals(&mut self, slot: &Slot) -> (&mut usize, &mut usize) {
        if slot.is_page {
            (&mut self.written_pages.0, &mut self.written_pages.1)
        } else {
            (&mut self.written_keys, &mut self.written_bytes)
        }
    }
}
