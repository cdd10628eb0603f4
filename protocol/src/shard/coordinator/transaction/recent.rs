//! The keys as this shard's last groups have left them, so that the next group need not hold and read them.
//!
//! An entry is only a guess, like the value in the reply to a hold. The commit tests or validates it.

use std::collections::BTreeMap;

use bytes::Bytes;
use torc_ring::BucketId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::conflict::register::{Action, Expiry, Lifetime, TxnResult, Update, lifetime};
use crate::io::draft::Stored;
use crate::shard::coordinator::register::Absence;
use crate::types::record::{Parts, Record};
use crate::types::time::{MS, Mono, SECOND};

/// How long an entry is used, in microseconds.
const KEPT_FOR: u64 = 250 * MS;
/// How long a key is held and read again after another shard has used it, in microseconds.
const SHARED_FOR: u64 = SECOND;
const SHARED_KEYS_MAX: usize = 4_096;
const BYTES_MAX: usize = 1 << 20;
const VALUE_BYTES_MAX: usize = 16 << 10;
/// The memory of an entry besides its key and value, in bytes.
const ENTRY_BYTES: usize = 320;

/// The state of a key, as a group has seen it.
#[derive(Debug)]
pub(super) struct Seen {
    pub(super) stored: Stored,
    /// Identifies the state of a key without a value or tombstone, if that is known.
    pub(super) absence: Option<Absence>,
    pub(super) lifetime: Option<Lifetime>,
    /// It comes from a read, and so was current at some moment of the request.
    pub(super) is_fresh: bool,
}

#[derive(Debug, Default)]
pub(super) struct Recent {
    entries: BTreeMap<(BucketId, Bytes), (Mono, Seen)>,
    bytes: usize,
    /// The hashes of the keys that other shards use, each with the time when that was last noticed.
    shared: BTreeMap<u64, Mono>,
}

impl Seen {
    /// Returns the state after a committed put of a small value, or after a delete.
    pub(super) fn after(update: &Update, result: &TxnResult) -> Option<Self> {
        let digest = result
            .digest
            .filter(|_| update.value.len() <= VALUE_BYTES_MAX)?;
        let record = match update.action {
            Action::Delete => Record::tombstone(digest.version),
            _ => Record::value(Parts {
                version: digest.version,
                // The result of a single update lacks the expiry.
                expiry: match update.expiry {
                    Expiry::At(ms @ 1..) => Some(ms.saturating_mul(MS)),
                    _ => result.expiry,
                },
                content_type: &update.content_type,
                value: &update.value,
            }),
        };
        (record.digest() == digest).then(|| Self {
            lifetime: lifetime(&record),
            stored: Stored::new(Some(record), true),
            absence: None,
            is_fresh: false,
        })
    }

    /// Returns a copy that shares no network buffer, unless the value is large or was not read.
    pub(super) fn detached(&self) -> Option<Self> {
        let mut stored = self.stored.clone();
        if stored.is_live {
            let record = stored.value.filter(|_| stored.len <= VALUE_BYTES_MAX)?;
            stored.value = Some(record.detached());
        }
        Some(Self {
            stored,
            is_fresh: false,
            ..*self
        })
    }
}

fn weight(key: &[u8], seen: &Seen) -> usize {
    ENTRY_BYTES + key.len() + seen.stored.len
}

fn hash(bucket: BucketId, key: &[u8]) -> u64 {
    xxh3_64_with_seed(key, bucket.0.into())
}

impl Recent {
    pub(super) fn insert(&mut self, bucket: BucketId, key: &[u8], seen: Seen, now: Mono) {
        if self.bytes > BYTES_MAX {
            // A busy key returns with its next commit.
            (self.entries, self.bytes) = Default::default();
        }
        self.bytes += weight(key, &seen);
        let place = (bucket, Bytes::copy_from_slice(key));
        if let Some((_, earlier)) = self.entries.insert(place, (now, seen)) {
            self.bytes -= weight(key, &earlier);
        }
    }

    /// Removes an entry, so that no other group uses it while this one changes the key.
    pub(super) fn take(&mut self, bucket: BucketId, key: &Bytes, now: Mono) -> Option<Seen> {
        let (at, seen) = self.entries.remove(&(bucket, key.clone()))?;
        self.bytes -= weight(key, &seen);
        (now.since(at) < KEPT_FOR).then_some(seen)
    }

    pub(super) fn mark_shared(&mut self, bucket: BucketId, key: &[u8], now: Mono) {
        if self.shared.len() < SHARED_KEYS_MAX {
            self.shared.insert(hash(bucket, key), now);
        }
    }

    pub(super) fn is_shared(&self, bucket: BucketId, key: &[u8]) -> bool {
        self.shared.len() >= SHARED_KEYS_MAX || self.shared.contains_key(&hash(bucket, key))
    }

    pub(super) fn expire(&mut self, now: Mono) {
        self.shared.retain(|_, at| now.since(*at) < SHARED_FOR);
        self.entries.retain(|(_, key), (at, seen)| {
            let is_kept = now.since(*at) < KEPT_FOR;
            if !is_kept {
                self.bytes -= weight(key, seen);
            }
            is_kept
        });
    }
}
