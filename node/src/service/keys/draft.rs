//! A private copy of some keys, on which a front end evaluates commands before [`super::Keys::modify`] commits them.

use std::collections::BTreeMap;

use bytes::Bytes;
use torc_protocol::record::Record;
use torc_protocol::register::Expiry;
use torc_protocol::transaction::{InvalidTransaction, TXN_READ_BYTES_MAX};
use torc_protocol::version::Digest;

use super::{Found, KeyError, Keys, OpenBucket};
use crate::memory_budget::{SMALL, Share};

/// The part of a key's state on which a result depends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Need {
    /// The key is overwritten without being read.
    Nothing,
    /// Its existence and expiry. The value may be left empty.
    Metadata,
    Value,
}

/// A live value.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) value: Bytes,
    /// In milliseconds since 1970.
    pub(crate) expires_ms: Option<u64>,
    pub(super) content_type: Bytes,
    /// The expiry as it is written. A TTL stays relative, so that it counts by the clock that enforces it.
    pub(super) expiry: Expiry,
}

impl Entry {
    pub(super) fn stored(record: Option<&Record>, expiry_micros: Option<u64>) -> Self {
        let expires_ms = expiry_micros.map(|micros| (micros / 1_000).max(1));
        let content_type = |it: &Record| Bytes::copy_from_slice(it.content_type());
        Self {
            value: record.map(Record::value_bytes).unwrap_or_default(),
            expires_ms,
            content_type: record.map(content_type).unwrap_or_default(),
            expiry: Expiry::At(expires_ms.unwrap_or(0)),
        }
    }
}

impl Found {
    pub(super) fn live(&self) -> Option<&Record> {
        let record = self.record.as_ref();
        record.filter(|record| record.is_visible(self.now_micros))
    }

    /// Returns the live value, in a bucket without siblings.
    pub(crate) fn entry(&self) -> Option<Entry> {
        let record = self.live()?;
        Some(Entry::stored(Some(record), record.expiry()))
    }
}

/// Keys as they were read, with the changes made since. Keys that were not read count as absent.
#[derive(Debug)]
pub(crate) struct Draft {
    pub(super) keys: BTreeMap<Bytes, DraftKey>,
    now_ms: u64,
    default_ttl_ms: Option<u64>,
    value_bytes_max: usize,
    /// The total length of all values that were put, including those replaced since: results may refer to them.
    put_bytes: usize,
    has_new_values: bool,
    read_bytes: usize,
    service: Keys,
    share: Option<Share>,
}

#[derive(Debug, Default)]
pub(super) struct DraftKey {
    pub(super) entry: Option<Entry>,
    pub(super) was_read: bool,
    /// The digest of the live value that was read.
    pub(super) digest: Option<Digest>,
    pub(super) is_written: bool,
}

impl Draft {
    pub(super) fn new(keys: &Keys, bucket: &OpenBucket) -> Self {
        Self {
            keys: BTreeMap::new(),
            now_ms: keys.now_ms(),
            default_ttl_ms: bucket.view.bucket(bucket.id()).and_then(|it| it.ttl_ms),
            value_bytes_max: keys.settings().limits.value_bytes,
            put_bytes: 0,
            has_new_values: false,
            read_bytes: 0,
            service: keys.clone(),
            share: None,
        }
    }

    /// Adds the result of a read. Large values already count against the memory budget.
    pub(super) fn load(
        &mut self,
        key: Bytes,
        digest: Option<Digest>,
        entry: Option<Entry>,
    ) -> Result<(), KeyError> {
        let len = entry.as_ref().map_or(0, |entry| entry.value.len());
        self.read_bytes += if len <= SMALL { len } else { 0 };
        let state = DraftKey {
            entry,
            was_read: true,
            digest,
            is_written: false,
        };
        self.keys.insert(key, state);
        self.reserve()
    }

    fn reserve(&mut self) -> Result<(), KeyError> {
        let bytes = self.read_bytes + self.put_bytes;
        if bytes <= SMALL {
            return Ok(());
        }
        self.service.widen(&mut self.share, bytes)
    }

    /// Returns the time of the evaluation, in milliseconds since 1970.
    pub(crate) fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Returns whether any value was put.
    pub(super) fn has_new_values(&self) -> bool {
        self.has_new_values
    }

    pub(super) fn longest_value(&self) -> usize {
        let entries = self.keys.values().filter_map(|state| state.entry.as_ref());
        entries.map(|entry| entry.value.len()).max().unwrap_or(0)
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Entry> {
        self.keys.get(key)?.entry.as_ref()
    }

    /// Replaces a key's value. An expiry in the past deletes the key.
    pub(crate) fn put(
        &mut self,
        key: &Bytes,
        value: Bytes,
        expiry: Expiry,
    ) -> Result<(), KeyError> {
        self.put_typed(key, value, Bytes::new(), expiry)
    }

    /// Replaces a key's value, and keeps its content type and expiry.
    pub(crate) fn update(&mut self, key: &Bytes, value: Bytes) -> Result<(), KeyError> {
        let content_type = self.get(key).map(|entry| entry.content_type.clone());
        let content_type = content_type.unwrap_or_default();
        self.put_typed(key, value, content_type, Expiry::Keep(None))
    }

    fn put_typed(
        &mut self,
        key: &Bytes,
        value: Bytes,
        content_type: Bytes,
        expiry: Expiry,
    ) -> Result<(), KeyError> {
        if value.len() > self.value_bytes_max {
            return Err(KeyError::ValueTooLarge(self.value_bytes_max));
        }
        self.put_bytes += value.len();
        self.has_new_values = true;
        if self.put_bytes > TXN_READ_BYTES_MAX.max(self.value_bytes_max) {
            let error = InvalidTransaction::ValuesTooLarge;
            return Err(KeyError::InvalidTransaction(error));
        }
        self.reserve()?;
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
        };
        self.store(key, entry);
        Ok(())
    }

    /// Changes the expiry of a key that was read with [`Need::Value`]. An expiry in the past deletes the key.
    pub(crate) fn set_expiry(&mut self, key: &Bytes, expiry: Expiry) {
        if let Some(entry) = self.get(key).cloned() {
            self.store(key, Entry { expiry, ..entry });
        }
    }

    /// Moves a value that was read with [`Need::Value`], with its content type and expiry.
    pub(crate) fn rename(&mut self, from: &Bytes, to: &Bytes) {
        if let Some(entry) = self.delete(from) {
            let state = self.keys.entry(to.clone()).or_default();
            (state.entry, state.is_written) = (Some(entry), true);
        }
    }

    /// Deletes a key that was read, and returns its value.
    pub(crate) fn delete(&mut self, key: &[u8]) -> Option<Entry> {
        let state = self.keys.get_mut(key)?;
        state.is_written |= state.entry.is_some();
        state.entry.take()
    }

    /// Returns when a value with this expiry expires, in milliseconds since 1970.
    pub(crate) fn expires_ms(&self, expiry: Expiry) -> Option<u64> {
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
        let state = self.keys.entry(key.clone()).or_default();
        state.is_written |= is_live || state.entry.is_some() || !state.was_read;
        state.entry = is_live.then_some(entry);
    }
}
