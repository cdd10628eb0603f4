//! Writes index entries in the batch of their records, so that a crash keeps both or neither.
//!
//! An overwrite needs no entry if the key is known to have one. Invariant: a key is known only after a commit of its entry
//! has succeeded, and only while no sweep can remove that entry and no scan can pass over it.

use std::collections::VecDeque;

use torc_ring::Token;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::conflict;
use crate::io::index::needs_entry;
use crate::io::store::{CommitId, Write};
use crate::mutant::Mutant;
use crate::shard::effects::Owner;
use crate::shard::settings::ShardSettings;
use crate::shard::topology::Topology;
use crate::types::record::{Kind, Record};
use crate::wire::message::RecordKey;

/// Number of slots that are allocated together.
const ROW: usize = 1 << 7;

#[derive(Clone, Copy, Debug)]
struct Slot {
    token: Token,
    /// A hash of the bucket and the key.
    hash: u64,
    /// The commit that wrote the entry.
    commit: CommitId,
}

const EMPTY: Slot = Slot {
    token: Token(0),
    hash: 0,
    commit: CommitId(0),
};

/// A direct-mapped cache of the keys that have an index entry.
#[derive(Debug)]
pub(crate) struct IndexedKeys {
    rows: Vec<Vec<Slot>>,
    seed: u64,
    /// The commits in flight that slots name, in order.
    open: VecDeque<CommitId>,
    /// The last commit that a slot has named.
    last: CommitId,
    /// Slots that name this commit or an earlier one are empty.
    cleared_at: CommitId,
}

/// Returns whether a key needs its entry for as long as it holds this record, at any time.
fn keeps_entry(record: &Record) -> bool {
    match record.kind() {
        Kind::Register => !record.is_deletion(),
        Kind::Value => conflict::last_expiry(record.as_bytes()).is_none(),
        Kind::Tombstone | Kind::Siblings => false,
    }
}

fn entry_key(write: &Write) -> Option<&[u8]> {
    match write {
        Write::IndexPut { key } | Write::IndexDelete { key } => Some(&key.key),
        _ => None,
    }
}

impl IndexedKeys {
    pub(crate) fn new(settings: &ShardSettings) -> Self {
        let rows = settings.indexed_keys_bytes / size_of::<[Slot; ROW]>();
        Self {
            rows: vec![Vec::new(); rows.max(1)],
            seed: settings.seed,
            open: VecDeque::new(),
            last: EMPTY.commit,
            cleared_at: EMPTY.commit,
        }
    }

    /// Forgets all keys. A config may drop partitions and indexes.
    pub(crate) fn clear(&mut self) {
        self.cleared_at = self.last;
    }

    pub(crate) fn on_committed(&mut self, id: CommitId, ok: bool) {
        if let Ok(at) = self.open.binary_search(&id) {
            self.open.remove(at);
            if !ok {
                self.clear();
            }
        }
    }

    /// Appends an index write for each record of an ordered bucket that the commit `id` stores or removes.
    ///
    /// Returns the keys whose deletion is merged with an unknown record. They keep their entries for now.
    pub(super) fn append_entries(
        &mut self,
        topo: &Topology,
        (owner, id): (Owner, CommitId),
        writes: &mut Vec<Write>,
    ) -> Vec<RecordKey> {
        let mut maybe_deleted = Vec::new();
        if owner == Owner::Repair && topo.has(Mutant::RepairSkipsIndex) {
            return maybe_deleted;
        }
        let is_deleted = |record: &Record| {
            !needs_entry(record)
                || (topo.has(Mutant::UndecidedDeletionUnindexed) && record.is_deletion())
                || (topo.has(Mutant::ScanSkipsIntent)
                    && record.has_staged()
                    && record.client_digest().is_none())
        };
        let first_entry = writes.len();
        for at in 0..first_entry {
            let (key, record, is_newest) = match &writes[at] {
                Write::Merge {
                    key,
                    record,
                    newest,
                } if topo.is_indexed(key) => (key, Some(record), *newest),
                Write::Remove { key } if topo.is_indexed(key) => (key, None, true),
                _ => continue,
            };
            let live = record.filter(|record| !is_deleted(record));
            if live.is_some_and(keeps_entry) {
                // A transfer would evict the keys that clients write.
                if owner != Owner::Repair && self.has_entry(key, is_newest.then_some(id)) {
                    continue;
                }
            } else if !topo.has(Mutant::DeletedKeyKeepsEntry) {
                // A deleted register keeps the entry of its value until the deletion is chosen.
                let is_register = live.is_some_and(|it| it.kind() == Kind::Register);
                let has_entry = is_register && self.has_entry(key, None);
                self.forget(key);
                if has_entry {
                    continue;
                }
            }
            let key = key.clone();
            writes.push(match (live, is_newest) {
                (None, true) => Write::IndexDelete { key },
                (None, false) => {
                    maybe_deleted.push(key.clone());
                    Write::IndexPut { key }
                }
                (Some(_), _) => Write::IndexPut { key },
            });
        }
        if owner == Owner::Repair {
            // Pages arrive in token order, and the memtable takes sorted keys faster. One key's writes keep their order.
            writes[first_entry..].sort_by(|a, b| entry_key(a).cmp(&entry_key(b)));
        }
        maybe_deleted
    }

    /// Returns the row and the column of a key's slot.
    fn place(&self, key: &RecordKey) -> (usize, usize) {
        // The high bits of a token select the shard.
        let low = key.token.0 as u32 as usize;
        (low / ROW % self.rows.len(), low % ROW)
    }

    /// Returns whether the key is known to have its entry. If not, notes the commit that is about to write it, unless
    /// that merges with an unknown record.
    fn has_entry(&mut self, key: &RecordKey, commit: Option<CommitId>) -> bool {
        let hash = xxh3_64_with_seed(&key.key, self.seed ^ u64::from(key.bucket.0));
        let ((row, column), token) = (self.place(key), key.token);
        let row = &mut self.rows[row];
        row.resize(ROW, EMPTY);
        let slot = &mut row[column];
        if (slot.token, slot.hash) == (token, hash) && slot.commit > self.cleared_at {
            return self.open.binary_search(&slot.commit).is_err();
        }
        if let Some(commit) = commit {
            *slot = Slot {
                token,
                hash,
                commit,
            };
            if std::mem::replace(&mut self.last, commit) != commit {
                self.open.push_back(commit);
            }
        }
        false
    }

    fn forget(&mut self, key: &RecordKey) {
        let (row, column) = self.place(key);
        let slot = self.rows[row].get_mut(column);
        if let Some(slot) = slot.filter(|slot| slot.token == key.token) {
            *slot = EMPTY;
        }
    }
}

#[cfg(test)]
mod tests {
    use torc_ring::NodeId;

    use super::*;
    use crate::fixture::key_at;

    #[test]
    fn key_is_known_only_after_its_entry_is_committed() {
        let mut keys = IndexedKeys::new(&ShardSettings::new(NodeId(1), 0, 1));
        let key = key_at(1);
        assert!(!keys.has_entry(&key, None));
        assert!(!keys.has_entry(&key, Some(CommitId(1))));
        assert!(!keys.has_entry(&key, Some(CommitId(2))), "in flight");
        keys.on_committed(CommitId(1), false);
        assert!(!keys.has_entry(&key, Some(CommitId(3))), "failed");
        keys.on_committed(CommitId(3), true);
        assert!(keys.has_entry(&key, None));

        let mut other = key.clone();
        other.key = "another key with the same token".into();
        assert!(!keys.has_entry(&other, None));
        keys.forget(&key);
        assert!(!keys.has_entry(&key, Some(CommitId(4))));
        keys.clear();
        keys.on_committed(CommitId(4), true);
        assert!(!keys.has_entry(&key, None), "the config has changed");
    }
}
