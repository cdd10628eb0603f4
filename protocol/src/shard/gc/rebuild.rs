//! Rebuilds a replica that missed a raise. It compares the whole partition with a replica that has the
//! higher floor, merging everything and discarding nothing. Then, in one durable commit, it raises its
//! floor and drops every version up to it that the other replica lacks. A replica that has missed only the last step of
//! the raise adopts the floor without comparing.
//!
//! Until that commit it reports its old floor, and accepts versions up to the new one only from replicas
//! that have the new floor. Keys that are written meanwhile with later versions are kept.
//! An attempt that cannot drop everything keeps its floor, but drops what it can, so that the next has less to do.
//! Invariant: a key is dropped only if it is known not to have been written since the attempt began.
//! Bounds: an attempt drops `rebuild_drops_max` keys, and tracks `watched_keys_max` written keys. After more writes,
//! the next attempt tracks only the keys to drop.

use std::collections::BTreeSet;

use torc_ring::NodeId;

use super::state::{Pending, REBUILDS_MAX, TombstoneGc};
use crate::conflict;
use crate::io::shard::Event;
use crate::io::store::{Sync, Write};
use crate::mutant::Mutant;
use crate::shard::effects::Owner;
use crate::shard::local::LocalCx;
use crate::shard::local::floors::{DropSet, GcSessionPurpose, GcSessionRequest, Touched, Watch};
use crate::shard::local::trees::{self};
use crate::shard::topology::TreeId;
use crate::types::hlc::Hlc;
use crate::types::time::{Mono, SECOND};
use crate::wire::message::{Cursor, RecordKey};

/// Minimum delay before a failed rebuild is retried, in microseconds.
const PAUSE: u64 = SECOND;

#[derive(Debug)]
pub(super) struct Rebuild {
    floor: Hlc,
    peer: NodeId,
}

/// The wait after a failed attempt.
#[derive(Debug)]
pub(super) struct Pause {
    until: Mono,
    /// The keys to drop of which it did not know whether they were written.
    unwatched: BTreeSet<Cursor>,
}

impl TombstoneGc {
    pub(super) fn begin_rebuilds(&mut self, cx: &mut LocalCx<'_>) {
        let now = cx.now.mono;
        let behind = cx.floors.behind();
        let is_behind = |tree| behind.binary_search_by_key(&tree, |it| it.0).is_ok();
        self.pauses
            .retain(|&tree, pause| pause.until > now || is_behind(tree));
        // A pause with keys takes as much memory as a rebuild, so it counts as one.
        let has_keys = |pause: &Pause| !pause.unwatched.is_empty();
        let mut waiting = self.pauses.values().filter(|it| has_keys(it)).count();
        for (tree, (floor, peer)) in behind {
            if self.rebuilds.len() >= REBUILDS_MAX {
                return;
            }
            let is_waiting = self.pauses.get(&tree).is_some_and(has_keys);
            let busy = self.rebuilds.contains_key(&tree)
                || self.pauses.get(&tree).is_some_and(|it| it.until > now)
                || (!is_waiting && self.rebuilds.len() + waiting >= REBUILDS_MAX)
                || self.inherits.contains_key(&tree)
                || cx.floors.inheriting.contains(tree)
                || cx.floors.covering.contains(&tree.1)
                || (cx.topo.has_journals()
                    && cx.topo.is_gained(tree)
                    && !cx.floors.cover_begun.contains(&tree.1))
                || self.pending.values().any(|pending| pending.tree() == tree);
            let keeps = |node| {
                let view = cx.topo.view.as_ref();
                view.is_some_and(|view| view.keeps(node, tree.0, tree.1))
            };
            // A recovering replica's missing keys do not count as deletions.
            if !keeps(cx.topo.node()) || !keeps(peer) || cx.topo.lacks(peer, tree) {
                cx.floors.unhear(tree);
                continue;
            }
            if cx.topo.dead.contains(&peer) {
                self.pauses.remove(&tree);
                continue;
            }
            if busy {
                continue;
            }
            if cx.is_prepared(tree, floor) {
                self.commit_floor(cx, tree, floor, (Vec::new(), Vec::new()));
                continue;
            }
            waiting -= usize::from(is_waiting);
            self.begin_rebuild(cx, tree, floor, peer);
        }
    }

    fn begin_rebuild(&mut self, cx: &mut LocalCx<'_>, tree: TreeId, floor: Hlc, peer: NodeId) {
        self.drop_collection(cx, tree);
        let watch = match self.pauses.remove(&tree) {
            Some(pause) if !pause.unwatched.is_empty() => Watch::only(pause.unwatched),
            _ => Watch::all(cx.topo.settings.watched_keys_max),
        };
        cx.floors.begin_rebuild(tree, floor, watch);
        if cx.topo.has(Mutant::RebuildRaisesFirst) {
            cx.floors.raise(tree, floor);
        }
        self.rebuilds.insert(tree, Rebuild { floor, peer });
        let id = cx.store_mark(tree);
        self.pending.insert(id, Pending::Barrier(tree));
    }

    /// Starts the comparison, now that all writes accepted before the rebuild began are on disk.
    pub(super) fn on_barrier(&mut self, cx: &mut LocalCx<'_>, tree: TreeId, ok: bool) {
        let Some(&Rebuild { floor, peer }) = self.rebuilds.get(&tree) else {
            return;
        };
        if !ok {
            self.fail_rebuild(cx, tree, "storage");
            return;
        }
        let why = GcSessionPurpose::Rebuild(floor);
        cx.floors
            .wanted
            .push_back(GcSessionRequest { why, tree, peer });
    }

    /// Handles the end of the comparison.
    pub(super) fn on_session(
        &mut self,
        cx: &mut LocalCx<'_>,
        tree: TreeId,
        floor: Hlc,
        found: Option<DropSet>,
    ) {
        let rebuild = self.rebuilds.get(&tree).filter(|it| it.floor == floor);
        let (Some(&Rebuild { peer, .. }), false) = (rebuild, cx.topo.closing) else {
            return;
        };
        let Some(doom) = found else {
            // The peer may have lost that floor since. Any replica that has it will report it again.
            cx.floors.unhear(tree);
            self.fail_rebuild(cx, tree, "session");
            return;
        };
        let (mut writes, mut keys) = (Vec::new(), Vec::new());
        let (mut unwatched, mut is_busy) = (BTreeSet::new(), false);
        let watch = cx.floors.watched(tree);
        let bucket = cx.topo.view.as_ref().and_then(|it| it.bucket(tree.0));
        let has_sets = bucket.is_some_and(|it| conflict::needs_both_states(it.conflict));
        for (at, doomed) in doom.records {
            match watch.map_or(Touched::Unknown, |it| it.touched(&at)) {
                // A newer version has replaced it. In a set, the old values would remain.
                Touched::Yes(version) if version > floor && !has_sets => continue,
                Touched::Yes(_) => {
                    is_busy = true;
                    continue;
                }
                Touched::Unknown if !cx.topo.has(Mutant::RebuildDropsUnwatched) => {
                    unwatched.insert(at);
                    continue;
                }
                Touched::Unknown | Touched::No => {}
            }
            let key = RecordKey {
                bucket: tree.0,
                token: at.token,
                key: at.key.0,
            };
            keys.push(key.clone());
            writes.push(Write::Remove { key: key.clone() });
            if let Some(record) = doomed.instead {
                writes.push(Write::merge(key, record));
            }
        }
        cx.on_rebuild_from(tree, peer);
        for write in &writes {
            if let Write::Merge { key, record, .. } = write {
                cx.floors.touch(tree, key, record);
            }
        }
        if doom.overflowed || is_busy || !unwatched.is_empty() {
            if !writes.is_empty() {
                let id = cx.commit_with_floor(Owner::Gc, writes, Sync::Policy, floor);
                self.pending.insert(id, Pending::Drop(tree, keys));
            }
            self.fail_rebuild(cx, tree, if doom.overflowed { "session" } else { "busy" });
            if let Some(pause) = self.pauses.get_mut(&tree) {
                pause.unwatched = unwatched;
            }
            return;
        }
        self.commit_floor(cx, tree, floor, (writes, keys));
    }

    /// Stores the floor in one commit with the writes that drop these keys.
    fn commit_floor(
        &mut self,
        cx: &mut LocalCx<'_>,
        tree: TreeId,
        floor: Hlc,
        (writes, keys): (Vec<Write>, Vec<RecordKey>),
    ) {
        let mut mark = cx.floors.mark(tree);
        mark.floor = mark.floor.max(floor);
        let id = cx.store_mark_as(tree, mark, writes);
        self.pending.insert(id, Pending::Rebuild(tree, floor, keys));
    }

    pub(super) fn on_rebuilt(
        &mut self,
        cx: &mut LocalCx<'_>,
        tree: TreeId,
        floor: Hlc,
        keys: &[RecordKey],
        ok: bool,
    ) {
        for key in keys {
            trees::wrote(cx, key);
        }
        let ours = self.rebuilds.get(&tree).is_some_and(|r| r.floor == floor);
        if !ok {
            if ours {
                self.fail_rebuild(cx, tree, "storage");
            }
            return;
        }
        // The records are deleted, so the floor that covers them must apply even if the ring has changed meanwhile.
        let view = cx.topo.view.as_ref();
        if view.is_some_and(|view| view.keeps(cx.topo.node(), tree.0, tree.1)) {
            cx.floors.raise(tree, floor);
            cx.set_prepared(tree, Hlc(0));
        }
        if ours {
            self.end_rebuild(cx, tree);
        }
        cx.fx.event(Event::Rebuilt {
            partition: tree.1,
            dropped: keys.len() as u64,
        });
        self.collect_after_raise(cx, tree);
        // Every partition gained in a ring change needs a rebuild. Start them in batches: that visits all partitions.
        if cx.topo.may_tend() && self.rebuilds.len() <= REBUILDS_MAX / 2 {
            self.begin_rebuilds(cx);
        }
    }

    fn fail_rebuild(&mut self, cx: &mut LocalCx<'_>, tree: TreeId, reason: &'static str) {
        self.end_rebuild(cx, tree);
        let wait = PAUSE + self.rng.between(0, PAUSE);
        let (until, unwatched) = (cx.now.mono.plus(wait), BTreeSet::new());
        self.pauses.insert(tree, Pause { until, unwatched });
        cx.fx.event(Event::RebuildFailed {
            partition: tree.1,
            reason,
        });
    }

    pub(super) fn end_rebuild(&mut self, cx: &mut LocalCx<'_>, tree: TreeId) {
        self.rebuilds.remove(&tree);
        cx.floors.end_rebuild(tree);
    }
}
