//! Keeps each tree's cursors into the journals of its peers, and the place of its audit.
//!
//! Invariants: a cursor is committed after the records that it covers, so a crash or a rolled-back disk never leaves it
//! ahead of them. Cursors and journals are durably deleted before their records are dropped, and when records may have
//! been lost.

use std::collections::BTreeMap;

use torc_ring::{NodeId, Token};

use super::LocalCx;
use super::journals::peers;
use crate::io::journal::{PeerCursor, Progress};
use crate::io::store::{CommitId, StateKey, Sync, Write};
use crate::mutant::Mutant;
use crate::shard::effects::Owner;
use crate::shard::topology::TreeId;
use crate::types::hlc::Hlc;
use crate::wire::journal::Position;

/// The repair state of a shard's trees.
#[derive(Debug, Default)]
pub(crate) struct TreeProgress {
    trees: BTreeMap<TreeId, Tracked>,
    /// The commits of [`Progress`] in flight.
    saves: BTreeMap<CommitId, (TreeId, Positions)>,
    /// The deletions of cursors and journals that are in flight, and those that have failed.
    discards: BTreeMap<CommitId, Vec<Write>>,
    failed_discards: Vec<Write>,
}

type Positions = Vec<(NodeId, Position)>;

#[derive(Debug)]
struct Tracked {
    progress: Progress,
    /// The cursors on disk, up to which the peers may trim.
    stored: Positions,
}

fn positions(progress: &Progress) -> Positions {
    let cursors = progress.cursors.iter();
    cursors.map(|(&peer, it)| (peer, it.position)).collect()
}

impl TreeProgress {
    pub(crate) fn restore(&mut self, tree: TreeId, progress: Progress) {
        let stored = positions(&progress);
        self.trees.insert(tree, Tracked { progress, stored });
    }

    pub(crate) fn of(&self, tree: TreeId) -> Option<&Progress> {
        self.trees.get(&tree).map(|it| &it.progress)
    }

    pub(crate) fn stored_cursor(&self, tree: TreeId, peer: NodeId) -> Option<Position> {
        let stored = &self.trees.get(&tree)?.stored;
        stored.iter().find(|it| it.0 == peer).map(|it| it.1)
    }

    /// Returns whether a deletion is not durable yet. The node must not report itself drained until then.
    pub(crate) fn has_discards(&self) -> bool {
        !self.discards.is_empty() || !self.failed_discards.is_empty()
    }

    pub(crate) fn on_committed(&mut self, id: CommitId, ok: bool) {
        if let Some(writes) = self.discards.remove(&id).filter(|_| !ok) {
            self.failed_discards.extend(writes);
        }
        if let Some((tree, stored)) = self.saves.remove(&id).filter(|_| ok)
            && let Some(tracked) = self.trees.get_mut(&tree)
        {
            tracked.stored = stored;
        }
    }
}

impl LocalCx<'_> {
    /// Returns the cursor into a peer's journal.
    pub(crate) fn cursor(&self, tree: TreeId, peer: NodeId) -> Option<PeerCursor> {
        let progress = self.known.progress.of(tree)?;
        let cursor = progress.cursors.get(&peer).copied();
        cursor.filter(|_| progress.clock_offset == self.topo.clock_offset())
    }

    /// Returns a tree's state for a change, which [`Self::store_progress`] makes durable.
    pub(crate) fn progress_mut(&mut self, tree: TreeId) -> &mut Progress {
        let (clock_offset, audited_at) = (self.topo.clock_offset(), self.topo.physical.0);
        let tracked = self.known.progress.trees.entry(tree);
        let tracked = tracked.or_insert_with(|| Tracked {
            progress: Progress {
                clock_offset,
                audited_at,
                audit_token: Token(0),
                prepared_floor: Hlc(0),
                is_copy: true,
                cursors: BTreeMap::new(),
            },
            stored: Vec::new(),
        });
        let progress = &mut tracked.progress;
        if std::mem::replace(&mut progress.clock_offset, clock_offset) != clock_offset {
            progress.cursors.clear();
            progress.prepared_floor = Hlc(0);
        }
        progress
    }

    /// Stores the floor that [`Self::is_prepared`] accepts; 0 for none.
    pub(crate) fn set_prepared(&mut self, tree: TreeId, floor: Hlc) {
        let known = self.known.progress.of(tree).map(|it| it.prepared_floor);
        if self.topo.has_journals() && known.unwrap_or_default() != floor {
            self.progress_mut(tree).prepared_floor = floor;
            self.store_progress(tree);
        }
    }

    /// Returns whether this replica has done its part of the raise to `floor`, and has missed only the last step.
    pub(crate) fn is_prepared(&self, tree: TreeId, floor: Hlc) -> bool {
        self.known.progress.of(tree).is_some_and(|it| {
            (it.prepared_floor == floor || self.topo.has(Mutant::AnyFloorAdopted))
                && it.clock_offset == self.topo.clock_offset()
        })
    }

    /// Returns whether this replica is new, or may rest on a single other one and lack whatever that one has silently lost.
    pub(crate) fn is_copy(&self, tree: TreeId) -> bool {
        self.topo.is_gained(tree) || self.known.progress.of(tree).is_none_or(|it| it.is_copy)
    }

    /// Returns whether this replica has just stopped being a copy. That lasts even if one of its two sources leaves.
    pub(crate) fn end_copy_if_merged_twice(&mut self, tree: TreeId) -> bool {
        let needed = if self.topo.has(Mutant::OneSourceSuffices) {
            1
        } else {
            2
        };
        let (topo, progress) = (self.topo, self.progress_mut(tree));
        let is_merged = |&(&peer, it): &(&NodeId, &PeerCursor)| {
            it.walk.is_none() && it.position != Position::NOWHERE && topo.owns_both(tree, peer)
        };
        let ends = progress.is_copy && progress.cursors.iter().filter(is_merged).count() >= needed;
        progress.is_copy &= !ends;
        ends
    }

    /// Makes this replica walk with every peer but `kept`, because it no longer has all that it once merged.
    pub(crate) fn void_cursors(&mut self, tree: TreeId, kept: Option<NodeId>) {
        let topo = self.topo;
        if !topo.has_journals() || !topo.owns_both(tree, topo.node()) {
            return;
        }
        let void = PeerCursor {
            position: Position::NOWHERE,
            floor: Hlc(0),
            walk: None,
            matches_after: 0,
        };
        let progress = self.progress_mut(tree);
        let mut has_changed = !progress.is_copy || progress.prepared_floor > Hlc(0);
        (progress.is_copy, progress.prepared_floor) = (true, Hlc(0));
        for peer in peers(topo, tree).filter(|&it| Some(it) != kept) {
            has_changed |= progress.cursors.insert(peer, void) != Some(void);
        }
        if has_changed {
            self.store_progress(tree);
        }
    }

    /// Handles a rebuild, which makes this replica a copy of `peer`. What that one has lost must show against the others.
    pub(crate) fn on_rebuild_from(&mut self, tree: TreeId, peer: NodeId) {
        if !self.topo.has(Mutant::RebuildKeepsCursors) {
            self.void_cursors(tree, Some(peer));
        }
    }

    pub(crate) fn store_progress(&mut self, tree: TreeId) {
        let topo = self.topo;
        if topo.closing || !topo.owns_both(tree, topo.node()) {
            return;
        }
        let progress = self.progress_mut(tree);
        progress
            .cursors
            .retain(|&peer, _| topo.owns_both(tree, peer));
        let (value, stored) = (progress.encode(), positions(progress));
        let key = StateKey::Progress(tree.0, tree.1);
        let write = Write::StatePut { key, value };
        let id = self.fx.commit(Owner::Journal, write, Sync::Policy);
        self.known.progress.saves.insert(id, (tree, stored));
    }

    /// Deletes the journals and cursors of the trees that the latest config took from this node. At the first config
    /// it also deletes those of the trees that may have lost records.
    pub(crate) fn discard_journals(&mut self, is_first_config: bool) {
        let topo = self.topo;
        let is_lost = |tree| {
            (topo.settings.lost && !topo.has(Mutant::LossKeepsJournals))
                || (topo.started_with_hole(tree) && !topo.has(Mutant::HoleKeepsCursors))
        };
        let is_kept =
            |tree| !(is_first_config && is_lost(tree)) && topo.owns_both(tree, topo.node());
        let mut writes = self.known.journals.discard(topo, is_kept);
        let trees = &mut self.known.progress.trees;
        for tree in topo.own.changed_keys(trees) {
            if !is_kept(tree) && !topo.has(Mutant::DropKeepsCursors) {
                trees.remove(&tree);
                let key = StateKey::Progress(tree.0, tree.1);
                writes.push(Write::StateDelete { key });
            }
        }
        self.commit_discards(writes);
    }

    pub(crate) fn retry_discards(&mut self) {
        let writes = std::mem::take(&mut self.known.progress.failed_discards);
        self.commit_discards(writes);
    }

    fn commit_discards(&mut self, writes: Vec<Write>) {
        if !writes.is_empty() {
            let id = self.commit(Owner::Journal, writes.clone(), Sync::Fsync);
            self.known.progress.discards.insert(id, writes);
        }
    }
}
