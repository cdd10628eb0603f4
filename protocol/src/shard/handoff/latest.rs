//! An index of the latest hint for each target and key, so that a hint replaces those that it makes unnecessary.
//!
//! Invariant: every entry is a committed hint whose deletion has not begun. The index is bounded and starts empty, so a
//! hint may be missing from it. Such a hint stays until it is delivered or dropped.

use std::collections::BTreeMap;

use torc_ring::{NodeId, Token};

use super::Size;
use crate::conflict::{self, Stamp};
use crate::io::store::{Hint, HintKey};
use crate::wire::message::RecordKey;

/// Memory limit of a node's indexes, in bytes.
pub(super) const BYTES_MAX: usize = 16 << 20;
/// Estimated memory of an entry without its key and stamp, in bytes.
const ENTRY_BYTES: usize = 224;

/// The target, whether the hint is counted, and the key's token. Only a counted hint may replace a counted one.
type Id = (NodeId, bool, Token);

#[derive(Debug, Default)]
pub(super) struct Latest {
    entries: BTreeMap<Id, Entry>,
    bytes: usize,
}

/// A hint without its value.
#[derive(Debug)]
pub(super) struct Entry {
    at: HintKey,
    size: Size,
    key: RecordKey,
    stamp: Stamp,
}

impl Entry {
    /// Returns `None` for a hint that must not be replaced: a counted sibling set, whose version keeps the floor below
    /// its newest sibling.
    pub(super) fn of(at: HintKey, hint: &Hint) -> Option<Self> {
        if hint.counted && !conflict::greatest_wins(&hint.record) {
            return None;
        }
        Some(Self {
            at,
            size: Size::of(hint),
            key: hint.key.detached(),
            stamp: Stamp::of(&hint.record),
        })
    }

    fn bytes(&self) -> usize {
        ENTRY_BYTES + self.key.key.len() + self.stamp.heap_bytes()
    }
}

impl Latest {
    /// Adds a committed hint. Returns the hint that has become unnecessary: the key's earlier one, or this one.
    pub(super) fn insert(&mut self, new: Entry, bytes_max: usize) -> Option<(HintKey, Size)> {
        let id = (new.at.target, new.size.counted, new.key.token);
        let mut replaced = None;
        if let Some(old) = self.entries.get(&id).filter(|old| old.key == new.key) {
            if new.stamp.includes(&old.stamp) {
                replaced = Some((old.at, old.size));
            } else if old.stamp.includes(&new.stamp) {
                return Some((new.at, new.size));
            }
        }
        self.take(id);
        // Tokens are hashes, so evicting the next entry is a random choice.
        while self.bytes + new.bytes() > bytes_max
            && let Some((&next, _)) = self.entries.range(id..).chain(&self.entries).next()
        {
            self.take(next);
        }
        self.bytes += new.bytes();
        self.entries.insert(id, new);
        replaced
    }

    /// Forgets a hint that is about to be deleted. `token` is `None` if it is corrupt.
    pub(super) fn remove(&mut self, at: HintKey, token: Option<Token>) {
        let found = if let Some(token) = token {
            let mut ids = [false, true]
                .map(|counted| (at.target, counted, token))
                .into_iter();
            ids.find(|id| self.entries.get(id).is_some_and(|entry| entry.at == at))
        } else {
            let mut entries = self.entries.iter();
            entries.find_map(|(&id, entry)| (entry.at == at).then_some(id))
        };
        if let Some(id) = found {
            self.take(id);
        }
    }

    fn take(&mut self, id: Id) {
        if let Some(entry) = self.entries.remove(&id) {
            self.bytes -= entry.bytes();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{key_at, tombstone};

    fn entry(seq: u64, key: RecordKey, version: u64, counted: bool) -> Entry {
        let at = HintKey {
            target: NodeId(3),
            slot: 0,
            seq,
        };
        let hint = Hint {
            key,
            record: tombstone(version),
            counted,
        };
        Entry::of(at, &hint).expect("not a sibling set")
    }

    #[test]
    fn older_hint_of_the_same_key_and_kind_is_replaced() {
        let mut latest = Latest::default();
        let mut insert = |entry| latest.insert(entry, BYTES_MAX).map(|(at, _)| at.seq);
        assert_eq!(insert(entry(1, key_at(1), 10, false)), None);
        assert_eq!(insert(entry(2, key_at(1), 30, false)), Some(1));
        assert_eq!(insert(entry(3, key_at(1), 20, false)), Some(3));
        assert_eq!(insert(entry(4, key_at(1), 40, true)), None);
        assert_eq!(insert(entry(5, key_at(1), 50, false)), Some(2));
        let same_token = RecordKey {
            key: "other".into(),
            ..key_at(1)
        };
        assert_eq!(insert(entry(6, same_token, 60, false)), None);
    }

    #[test]
    fn deleted_hint_replaces_nothing() {
        for token in [Some(Token(1)), None] {
            let (mut latest, newer) = (Latest::default(), entry(1, key_at(1), 20, true));
            let at = newer.at;
            latest.insert(newer, BYTES_MAX);
            latest.remove(at, token);
            let older = entry(2, key_at(1), 10, true);
            assert!(latest.insert(older, BYTES_MAX).is_none());
        }
    }

    #[test]
    fn full_index_still_takes_new_keys() {
        let mut latest = Latest::default();
        let bytes_max = 3 * entry(0, key_at(0), 1, false).bytes();
        for token in [5, 1, 9, 3, 7, 11] {
            let mut insert = |version| {
                let entry = entry(2 * token + version, key_at(token), version, false);
                latest.insert(entry, bytes_max).is_some()
            };
            assert_eq!([insert(1), insert(2)], [false, true]);
        }
        assert_eq!((latest.entries.len(), latest.bytes), (3, bytes_max));
    }
}
