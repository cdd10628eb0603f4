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
use crate::wire::journal::{Passed, Position};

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
                cursors: BTreeMap::new(),
            },
            stored: Vec::new(),
        });
        let progress = &mut tracked.progress;
        if std::mem::replace(&mut progress.clock_offset, clock_offset) != clock_offset {
            progress.cursors.clear();
        }
        progress
    }

    /// Returns the cursors that a peer may take over once it has merged from this replica.
    pub(crate) fn passed(&self, tree: TreeId) -> Vec<Passed> {
        let passed = peers(self.topo, tree).filter_map(|node| {
            let cursor = self.cursor(tree, node).filter(|it| it.walk.is_none())?;
            Some(Passed {
                node,
                position: cursor.position,
                floor: cursor.floor,
            })
        });
        passed.collect()
    }

    /// Returns whether this replica may rest on a single other one, and so may lack whatever that one has silently lost.
    pub(crate) fn is_copy(&self, tree: TreeId) -> bool {
        let is_merged = |&peer: &NodeId| {
            let cursor = self.cursor(tree, peer);
            cursor.is_some_and(|it| it.walk.is_none() && it.position != Position::NOWHERE)
        };
        let mut merged = peers(self.topo, tree).filter(is_merged);
        let first = merged.next();
        merged.all(|peer| Some(peer) == first) && !self.topo.has(Mutant::OneSourceSuffices)
    }

    /// Returns whether there is a replica into whose journal this one has no cursor.
    pub(crate) fn lacks_cursor(&self, tree: TreeId) -> bool {
        peers(self.topo, tree).any(|peer| self.cursor(tree, peer).is_none())
    }

    /// Makes this replica walk with every peer, because it no longer has all that it once merged.
    pub(crate) fn void_cursors(&mut self, tree: TreeId) {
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
        self.progress_mut(tree).cursors = peers(topo, tree).map(|peer| (peer, void)).collect();
        self.store_progress(tree);
    }

    /// Handles values that a rebuild is about to drop. Its peer may have lost them, so the others get their turn again.
    pub(crate) fn on_rebuild_drops(&mut self, tree: TreeId) {
        let is_void =
            |peer| self.cursor(tree, peer).map(|it| it.position) == Some(Position::NOWHERE);
        if !peers(self.topo, tree).all(is_void) && !self.topo.has(Mutant::RebuildKeepsCursors) {
            self.void_cursors(tree);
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
    /// after records may have been lost, it deletes all of them.
    pub(crate) fn discard_journals(&mut self, is_first_config: bool) {
        let topo = self.topo;
        let is_lost = is_first_config && topo.settings.lost && !topo.has(Mutant::LossKeepsJournals);
        let is_kept = |tree| !is_lost && topo.owns_both(tree, topo.node());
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
