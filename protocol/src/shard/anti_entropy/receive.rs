//! A session's access to the local replica: reading its records, and storing a peer's.

use bytes::Bytes;
use torc_ring::{BucketId, ConflictMode, NodeId, PartitionId};

use super::{Continuation, SessionCx, Storing, diff};
use crate::conflict;
use crate::io::store::{Sync, Write};
use crate::mutant::Mutant;
use crate::shard::effects::{Owner, Step};
use crate::shard::topology::TreeId;
use crate::types::hlc::Hlc;
use crate::types::record::{KEY_LEN_MAX, Record};
use crate::wire::journal::Entry;
use crate::wire::message::RecordKey;
use crate::wire::sync::{Root, SyncEntry};

impl SessionCx<'_, '_> {
    pub(super) fn mode(&self, bucket: BucketId) -> Option<ConflictMode> {
        let view = self.local.topo.view.as_ref()?;
        view.bucket(bucket).map(|bucket| bucket.conflict)
    }

    /// Whether this node is a replica of the bucket's partition, in either ring.
    pub(super) fn owns(&self, bucket: BucketId, partition: PartitionId) -> bool {
        let view = self.local.topo.view.as_ref();
        view.is_some_and(|view| view.keeps(self.local.topo.node(), bucket, partition))
    }

    /// Returns a tree's root, with the local floor and whether the replica is complete.
    pub(super) fn root(&self, tree: TreeId) -> Option<Root> {
        let mut root = self.local.trees.root(tree)?;
        (root.floor, root.whole) = (self.local.floors.floor(tree), self.is_whole(tree));
        Some(root)
    }

    /// Returns whether the replica is neither receiving the partition in a transfer nor rebuilding it.
    pub(super) fn is_whole(&self, tree: TreeId) -> bool {
        let in_transfer = self.coverage.is_some_and(|coverage| coverage.is_open(tree));
        !in_transfer && !self.local.floors.is_rebuilding(tree)
    }

    /// Converts records to sync entries, leaving out those collected at the current floor.
    pub(super) fn entries(&self, tree: TreeId, found: Vec<(RecordKey, Record)>) -> Vec<SyncEntry> {
        let alive = |(_, record): &(RecordKey, Record)| {
            !self
                .local
                .floors
                .is_dead(tree, self.local.floors.dead_at(record))
        };
        found.into_iter().filter(alive).map(entry).collect()
    }

    pub(super) fn may_store(&self) -> bool {
        !self.local.topo.closing
    }

    /// Merges a peer's records. They are fsynced, except in a transfer, which fsyncs once at its end so
    /// that client writes do not wait behind one fsync per page. Returns [`Step::Done`] and stores nothing
    /// if a record is invalid for this partition, the node is shutting down, or a gained partition lacks space.
    pub(super) fn store(
        &mut self,
        tree: TreeId,
        from: NodeId,
        floor: Hlc,
        transfer: bool,
        entries: Vec<SyncEntry>,
        then: Continuation,
    ) -> Step {
        let bits = self.local.topo.partition_bits();
        let (bucket, partition) = tree;
        let mode = self.mode(bucket).unwrap_or(ConflictMode::Lww);
        let sound = entries.iter().all(|entry| {
            entry.at.token.partition(bits) == partition
                && is_key(&entry.at.key.0)
                && conflict::accepts(mode, &entry.record)
        });
        if !sound || !self.may_store() {
            return Step::Done;
        }
        let bytes: usize = entries.iter().map(SyncEntry::weight).sum();
        if !self
            .shared
            .allowance
            .take(self.local.topo, tree, bytes as u64)
        {
            return Step::Done;
        }
        let taken = entries
            .into_iter()
            .filter(|entry| self.local.takes(tree, entry.record.version(), floor))
            .map(|entry| (diff::record_key(bucket, &entry.at), entry.record));
        // The peer may have collected a set that this replica still has. The journal must name the merge with that one.
        let may_differ = floor > Hlc(0) && !transfer && self.local.topo.has_journals();
        if conflict::needs_both_states(mode) && (may_differ || floor < self.local.intake(tree)) {
            let states = taken.map(|(key, record)| (key, Some(record))).collect();
            self.reconcile(tree, from, floor, transfer, states, then);
        } else {
            let records = taken.collect();
            self.commit(tree, from, floor, transfer, records, bytes, then);
        }
        Step::Wait
    }

    #[allow(clippy::too_many_arguments)] // as `store`, plus the size
    pub(super) fn commit(
        &mut self,
        tree: TreeId,
        from: NodeId,
        floor: Hlc,
        transfer: bool,
        records: Vec<(RecordKey, Record)>,
        bytes: usize,
        then: Continuation,
    ) {
        let mut keys = Vec::with_capacity(records.len());
        let mut writes = Vec::with_capacity(records.len());
        for (key, record) in records {
            let newest = if transfer {
                self.local.floors.touch_transferred(tree, &key, &record)
                    || self.local.topo.has(Mutant::TransferOverwrites)
            } else {
                self.local.floors.touch(tree, &key, &record);
                false
            };
            keys.push((key.clone(), record.digest()));
            writes.push(Write::Merge {
                key,
                record,
                newest,
            });
        }
        if matches!(then, Continuation::Filling(_)) && self.local.topo.has_journals() {
            // Peers compare so many records faster in a walk.
            writes.push(self.local.known.journals.append(tree, Entry::Gap));
        }
        let sync = if transfer { Sync::Policy } else { Sync::Fsync };
        let mutant = if transfer {
            Mutant::TransferNotLogged
        } else {
            Mutant::RepairNotLogged
        };
        let floor = if self.local.topo.has(mutant) {
            Hlc(u64::MAX)
        } else {
            self.local.floors.logged_up_to(tree, floor)
        };
        let id = self
            .local
            .commit_with_floor(Owner::Repair, writes, sync, floor);
        self.shared.commits.insert(
            id,
            Storing {
                ring: self.local.topo.ring_version(),
                from,
                keys,
                bytes: bytes as u64,
                transfer,
                then,
            },
        );
    }
}

pub(super) fn is_key(key: &Bytes) -> bool {
    !key.is_empty() && key.len() <= KEY_LEN_MAX
}

pub(super) fn entry((key, record): (RecordKey, Record)) -> SyncEntry {
    SyncEntry {
        at: diff::cursor(key.token, key.key),
        record,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_length_must_be_within_bounds() {
        let of = |len: usize| is_key(&vec![0; len].into());
        assert_eq!(
            [0, 1, KEY_LEN_MAX, KEY_LEN_MAX + 1].map(of),
            [false, true, true, false]
        );
    }
}
