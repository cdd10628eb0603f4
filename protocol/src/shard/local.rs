//! In-memory metadata of the records on this node's disk, and the one path by which records are committed.
//!
//! The replica, repair and garbage collection all write records, and each write must update this metadata
//! in the same step. It therefore lies below the three, which borrow it through [`LocalCx`].

use bytes::Bytes;

use crate::io::store::{Batch, CommitId, StateKey, Sync, Write};
use crate::mutant::Mutant;
use crate::shard::effects::{Effects, Notice, Owner};
use crate::shard::local::copies::Copies;
use crate::shard::local::floors::Floors;
use crate::shard::local::index::IndexedKeys;
use crate::shard::local::journals::Journals;
use crate::shard::local::newest::Newest;
use crate::shard::local::progress::TreeProgress;
use crate::shard::local::promises::Promises;
use crate::shard::local::trees::Trees;
use crate::shard::local::unsettled::Unsettled;
use crate::shard::topology::Topology;
use crate::types::hlc::Hlc;
use crate::types::record::Kind;
use crate::types::time::Now;
use crate::wire::register::PROMISE_KEY;

mod change_log;
pub(crate) mod copies;
mod feed;
mod fingerprints;
pub(crate) mod floors;
mod index;
mod journals;
pub(crate) mod newest;
mod progress;
pub(crate) mod promises;
pub(crate) mod trees;
pub(crate) mod unsettled;

/// What is known about the stored records, and saves reads and writes.
#[derive(Debug)]
pub(crate) struct Known {
    pub(crate) newest: Newest,
    pub(crate) promises: Promises,
    pub(crate) copies: Copies,
    pub(crate) indexed: IndexedKeys,
    pub(crate) journals: Journals,
    pub(crate) progress: TreeProgress,
}

impl Known {
    pub(crate) fn new(topo: &Topology, newest: Newest) -> Self {
        Self {
            promises: Promises::new(topo, newest.earlier()),
            copies: Copies::default(),
            indexed: IndexedKeys::new(&topo.settings),
            journals: Journals::new(&topo.settings),
            progress: TreeProgress::default(),
            newest,
        }
    }

    pub(crate) fn on_committed(&mut self, id: CommitId, ok: bool) {
        self.newest.on_committed(id, ok);
        self.copies.on_committed(id);
        self.indexed.on_committed(id, ok);
        self.journals.on_committed(id, ok);
    }
}

/// Borrowed for one call by a component that reads or writes stored records.
pub(crate) struct LocalCx<'a> {
    pub(crate) now: Now,
    pub(crate) fx: &'a mut Effects,
    pub(crate) topo: &'a Topology,
    pub(crate) known: &'a mut Known,
    pub(crate) trees: &'a mut Trees,
    pub(crate) floors: &'a mut Floors,
    pub(crate) unsettled: &'a mut Unsettled,
    /// Undelivered hints in this shard that counted towards a write quorum.
    pub(crate) counted_hints: u64,
}

impl LocalCx<'_> {
    /// Commits a batch. All records go through here, which keeps version bounds, index, journals, change feed
    /// and change logs complete.
    pub(crate) fn commit(&mut self, owner: Owner, writes: Vec<Write>, sync: Sync) -> CommitId {
        self.commit_with_floor(owner, writes, sync, Hlc(0))
    }

    /// Commits records that may come from other replicas. Those up to `floor`, which a replica has reached, get no
    /// change log entry.
    pub(crate) fn commit_with_floor(
        &mut self,
        owner: Owner,
        mut writes: Vec<Write>,
        sync: Sync,
        floor: Hlc,
    ) -> CommitId {
        feed::append_entries(self.topo, self.topo.physical, &mut writes);
        let first_entry = writes.len();
        change_log::append_entries(self.topo, floor, &mut writes);
        if self.topo.has(Mutant::EntryInLaterBatch) && writes.len() > first_entry {
            let entries = writes.split_off(first_entry);
            let id = self.commit_without_feed(owner, writes, sync);
            self.commit_without_feed(Owner::ChangeLog, entries, sync);
            return id;
        }
        self.commit_without_feed(owner, writes, sync)
    }

    /// Commits records that change nothing for clients.
    pub(crate) fn commit_without_feed(
        &mut self,
        owner: Owner,
        mut writes: Vec<Write>,
        sync: Sync,
    ) -> CommitId {
        let (mut greatest, mut has_register) = (Hlc(0), false);
        for write in &mut writes {
            if let Write::Merge {
                key,
                record,
                newest,
            } = write
            {
                debug_assert!(
                    !self.floors.occupancy.is_vacant(self.topo.tree_of(key)),
                    "a tree is occupied before it is written"
                );
                // The acceptor may know more than the bounds do.
                *newest |= self.known.newest.is_above(key, record);
                if key.key == PROMISE_KEY {
                    self.known.promises.on_write(key, record.version());
                }
                let (slot, version) = (self.known.newest.of(key), record.version().hlc);
                *slot = version.max(*slot);
                greatest = greatest.max(version);
                has_register |= record.kind() == Kind::Register;
            }
        }
        let id = self.fx.new_commit(owner);
        self.journal((owner, id), &mut writes);
        let maybe_deleted =
            (self.known.indexed).append_entries(self.topo, (owner, id), &mut writes);
        if !maybe_deleted.is_empty() {
            self.fx.notify(Notice::DeletionsMerged(id, maybe_deleted));
        }
        if has_register {
            self.unsettled
                .append_markers(id, self.now.mono, &mut writes);
        }
        if has_register && owner != Owner::Acceptor {
            self.known.copies.on_submitted(id);
            if !self.topo.settings.always_fsyncs {
                self.fx.notify(Notice::UnsyncedCopy(id));
            }
        }
        if let Some(bound) = self.known.newest.bound(id, greatest) {
            let key = StateKey::NewestBound(self.topo.settings.index);
            let value = Bytes::copy_from_slice(&bound.0.to_be_bytes());
            writes.push(Write::StatePut { key, value });
        }

        self.fx.submit(id, Batch { writes, sync });
        id
    }
}
