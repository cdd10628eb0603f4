//! Keeps each tree's cursors into the journals of its peers, and the place of its audit.
//!
//! Invariants: a cursor is committed after the records that it covers, so a crash or a rolled-back disk never leaves it
//! ahead of them. Cursors and journals are durably deleted before their records are dropped, and when records may have
//! been lost.

use std::collections::{BTreeMap, BTreeSet};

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
                audits_owed: 0,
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

    pub(crate) fn audits_owed(&self, tree: TreeId) -> u8 {
        self.known.progress.of(tree).map_or(0, |it| it.audits_owed)
    }

    /// Notes that this replica is about to rely on one other, and so may copy a loss. Returns whether that is news.
    pub(crate) fn owe_audits(&mut self, tree: TreeId) -> bool {
        // The audit in progress does not count.
        let peers: BTreeSet<NodeId> = peers(self.topo, tree).collect();
        let owed = u8::try_from(peers.len() + 1).unwrap_or(u8::MAX);
        !self.topo.has(Mutant::CopyVotes)
            && std::mem::replace(&mut self.progress_mut(tree).audits_owed, owed) != owed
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
