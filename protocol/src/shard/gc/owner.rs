//! The participant side of a floor raise: the steps that a replica, or any member, confirms.

use std::collections::BTreeSet;

use torc_ring::{NodeId, RingVersion};

use super::state::{Pending, TombstoneGc};
use crate::io::shard::Event;
use crate::io::store::{Found, HINT_SLOTS, Query, StoreError};
use crate::mutant::Mutant;
use crate::shard::effects::Owner;
use crate::shard::handoff::Hints;
use crate::shard::local::LocalCx;
use crate::shard::local::floors::{GcSessionPurpose, GcSessionRequest};
use crate::shard::topology::TreeId;
use crate::types::hlc::Hlc;
use crate::wire::floor::{FloorAnswer, FloorBody, FloorRefusal};
use crate::wire::message::OpId;

/// Maximum number of failed comparisons before a raise is aborted.
const TRIES: u32 = 6;
/// Maximum number of hints per read.
const HINTS_AT_ONCE: usize = 256;

/// The sender of a request, and the fields needed to respond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Requester {
    pub(super) node: NodeId,
    pub(super) op: OpId,
    pub(super) ring: RingVersion,
    pub(super) tree: TreeId,
}

impl Requester {
    pub(super) fn answer(self, cx: &mut LocalCx<'_>, answer: FloorAnswer) {
        TombstoneGc::send(cx, self.node, self.op, self.tree, FloorBody::Answer(answer));
    }

    pub(super) fn refuse(self, cx: &mut LocalCx<'_>, refusal: FloorRefusal) {
        self.answer(cx, FloorAnswer::Refused(refusal));
    }
}

/// The sessions of one raise: with all other replicas, or with those of higher ids if a session works both ways.
#[derive(Debug)]
pub(super) struct Compare {
    asker: Requester,
    to: Hlc,
    left: BTreeSet<NodeId>,
    /// Peers whose comparison failed and will be retried.
    again: BTreeSet<NodeId>,
    tries: u32,
}

/// A scan of a partition's hints, target by target.
#[derive(Debug)]
pub(super) struct Scan {
    asker: Requester,
    to: Hlc,
    slot: u8,
    target: NodeId,
    after: u64,
    targets: Vec<NodeId>,
}

/// Checks that this replica can take part in a raise that starts from `floor`.
fn fit(cx: &LocalCx<'_>, tree: TreeId, floor: Hlc) -> Result<(), FloorRefusal> {
    if cx.topo.steady_owners(tree).is_none() {
        Err(FloorRefusal::NotOwner)
    } else if cx.floors.is_rebuilding(tree) || !cx.topo.clock_fit {
        Err(FloorRefusal::NotReady)
    } else if cx.floors.floor(tree) != floor {
        Err(FloorRefusal::Uneven)
    } else {
        Ok(())
    }
}

impl TombstoneGc {
    pub(super) fn on_limit(cx: &mut LocalCx<'_>, asker: Requester) {
        // The leader detects unequal floors itself, since the response carries this replica's floor.
        let floor = cx.floors.floor(asker.tree);
        match fit(cx, asker.tree, floor) {
            Ok(()) => {
                let upto = cx.limit(asker.tree);
                asker.answer(cx, FloorAnswer::Limit { upto });
            }
            Err(refusal) => asker.refuse(cx, refusal),
        }
    }

    /// Durably promises to accept no counted hint up to `to`, then checks whether this node holds any.
    pub(super) fn on_confirm(&mut self, cx: &mut LocalCx<'_>, asker: Requester, to: Hlc) {
        if self.is_asked(asker) {
            return;
        }
        if self.is_rising(cx, asker.tree) {
            asker.refuse(cx, FloorRefusal::NotReady);
            return;
        }
        cx.floors.promise(asker.tree, to);
        let id = cx.store_mark(asker.tree);
        self.pending.insert(id, Pending::Promise(asker, to));
    }

    /// Whether the same request is already being processed.
    fn is_asked(&self, asker: Requester) -> bool {
        self.scans.values().any(|scan| scan.asker == asker)
            || self.pending.values().any(|pending| match pending {
                Pending::Promise(other, _) | Pending::Close(other) | Pending::Raise(other, _) => {
                    *other == asker
                }
                _ => false,
            })
    }

    /// Starts the scan for counted hints. All hints accepted before the promise are on disk by now.
    pub(super) fn scan_hints(
        &mut self,
        cx: &mut LocalCx<'_>,
        hints: &Hints,
        asker: Requester,
        to: Hlc,
    ) {
        let slot = (asker.tree.1.0 % u16::from(HINT_SLOTS)) as u8;
        let mut targets = hints.targets_of(slot);
        if cx.topo.has(Mutant::FloorSkipsHints) {
            targets.clear();
        }
        let Some(target) = targets.pop() else {
            asker.answer(cx, FloorAnswer::Done);
            return;
        };
        let scan = Scan {
            asker,
            to,
            slot,
            target,
            after: 0,
            targets,
        };
        self.scan(cx, scan);
    }

    fn scan(&mut self, cx: &mut LocalCx<'_>, scan: Scan) {
        let id = cx.fx.read(
            Owner::Gc,
            Query::Hints {
                target: scan.target,
                slot: scan.slot,
                after: scan.after,
                limit: HINTS_AT_ONCE,
            },
        );
        self.scans.insert(id, scan);
    }

    pub(super) fn on_scanned(
        &mut self,
        cx: &mut LocalCx<'_>,
        mut scan: Scan,
        result: &Result<Found, StoreError>,
    ) {
        let Ok(Found::Hints(found)) = result else {
            scan.asker.refuse(cx, FloorRefusal::Failed);
            return;
        };
        // An unreadable hint could belong to any partition.
        let held = found.iter().any(|(_, hint)| {
            hint.as_ref().is_none_or(|hint| {
                hint.counted
                    && hint.record.version().hlc <= scan.to
                    && cx.topo.tree_of(&hint.key) == scan.asker.tree
            })
        });
        if held {
            scan.asker.refuse(cx, FloorRefusal::Hints);
            return;
        }
        match (found.last(), scan.targets.pop()) {
            (Some((at, _)), next) => {
                // The store may return a short page; only an empty one marks the end.
                scan.targets.extend(next);
                scan.after = at.seq;
                self.scan(cx, scan);
            }
            (None, Some(target)) => {
                (scan.target, scan.after) = (target, 0);
                self.scan(cx, scan);
            }
            (None, None) => scan.asker.answer(cx, FloorAnswer::Done),
        }
    }

    /// Closes the partition: from now on versions up to `to` are accepted only from other replicas. Writes admitted
    /// earlier precede the mark in commit order, so they are committed or refused by the time it is durable.
    pub(super) fn on_close(&mut self, cx: &mut LocalCx<'_>, asker: Requester, floor: Hlc, to: Hlc) {
        if self.is_asked(asker) {
            return;
        }
        let young = to > cx.limit(asker.tree);
        match fit(cx, asker.tree, floor) {
            Ok(()) if young => asker.refuse(cx, FloorRefusal::TooYoung),
            Ok(()) if self.is_rising(cx, asker.tree) => {
                asker.refuse(cx, FloorRefusal::NotReady);
            }
            Ok(()) => {
                cx.floors.close(asker.tree, to);
                let closed = self.closed.entry(asker.tree).or_default();
                *closed = to.max(*closed);
                let id = cx.store_mark(asker.tree);
                self.pending.insert(id, Pending::Close(asker));
            }
            Err(refusal) => asker.refuse(cx, refusal),
        }
    }

    pub(super) fn on_compare(
        &mut self,
        cx: &mut LocalCx<'_>,
        asker: Requester,
        floor: Hlc,
        to: Hlc,
    ) {
        if self
            .compares
            .get(&asker.tree)
            .is_some_and(|c| c.asker == asker)
        {
            if cx.topo.has_journals() {
                asker.answer(cx, FloorAnswer::Fetching);
            }
            return;
        }
        if let Err(refusal) = fit(cx, asker.tree, floor) {
            asker.refuse(cx, refusal);
            return;
        }
        let closed = cx.floors.mark(asker.tree).close >= to;
        if !closed && !cx.topo.has(Mutant::FloorBeforeCloses) {
            asker.refuse(cx, FloorRefusal::NotReady);
            return;
        }
        let node = cx.topo.node();
        let owners = cx.topo.steady_owners(asker.tree).unwrap_or_default();
        let is_one_way = cx.topo.has_journals() && !cx.topo.has(Mutant::RaiseFetchesOneWay);
        let is_source = |&other: &NodeId| other > node || (other < node && is_one_way);
        let left: BTreeSet<NodeId> = owners.iter().copied().filter(is_source).collect();
        for &peer in &left {
            let wanted = GcSessionRequest {
                why: GcSessionPurpose::Raise(asker.op, to),
                tree: asker.tree,
                peer,
            };
            cx.floors.wanted.push_back(wanted);
        }
        let compare = Compare {
            asker,
            to,
            left,
            again: BTreeSet::new(),
            tries: 0,
        };
        self.compares.insert(asker.tree, compare);
        self.end_compare(cx, asker.tree);
    }

    /// Handles a finished comparison. One that started for an earlier raise is ignored, as it may miss later writes.
    pub(super) fn on_compared(&mut self, cx: &mut LocalCx<'_>, wanted: GcSessionRequest, ok: bool) {
        let Some(compare) = self.compares.get_mut(&wanted.tree) else {
            return;
        };
        if wanted.why != GcSessionPurpose::Raise(compare.asker.op, compare.to) {
            return;
        }
        if ok {
            compare.left.remove(&wanted.peer);
        } else {
            compare.tries += 1;
            compare.again.insert(wanted.peer);
        }
        self.end_compare(cx, wanted.tree);
    }

    fn end_compare(&mut self, cx: &mut LocalCx<'_>, tree: TreeId) {
        let Some(compare) = self.compares.get(&tree) else {
            return;
        };
        let (asker, to) = (compare.asker, compare.to);
        if compare.left.is_empty() {
            self.compares.remove(&tree);
            cx.set_prepared(tree, to);
            asker.answer(cx, FloorAnswer::Done);
        } else if compare.tries >= TRIES {
            self.compares.remove(&tree);
            asker.refuse(cx, FloorRefusal::Failed);
        }
    }

    /// Retries failed comparisons.
    pub(super) fn compare_again(&mut self, cx: &mut LocalCx<'_>) {
        for (&tree, compare) in &mut self.compares {
            for peer in std::mem::take(&mut compare.again) {
                let why = GcSessionPurpose::Raise(compare.asker.op, compare.to);
                cx.floors
                    .wanted
                    .push_back(GcSessionRequest { why, tree, peer });
            }
        }
    }

    pub(super) fn on_raise(&mut self, cx: &mut LocalCx<'_>, asker: Requester, floor: Hlc, to: Hlc) {
        if cx.floors.floor(asker.tree) >= to {
            asker.answer(cx, FloorAnswer::Done);
            return;
        }
        if self.is_asked(asker) {
            return;
        }
        // The leader may have raised its own floor already.
        let from = if floor == to {
            cx.floors.floor(asker.tree)
        } else {
            floor
        };
        if let Err(refusal) = fit(cx, asker.tree, from) {
            asker.refuse(cx, refusal);
            return;
        }
        let mut mark = cx.floors.mark(asker.tree);
        let closed = self.closed.get(&asker.tree).is_some_and(|&at| at >= to)
            || cx.topo.has(Mutant::FloorBeforeCloses);
        if !closed || self.is_rising(cx, asker.tree) {
            asker.refuse(cx, FloorRefusal::NotReady);
            return;
        }
        mark.floor = to;
        mark.close = mark.close.max(to);
        let id = cx.store_mark_as(asker.tree, mark, Vec::new());
        self.pending.insert(id, Pending::Raise(asker, to));
    }

    /// Applies a floor once it is durable. From now on the dead records up to it are hidden.
    pub(super) fn on_raised(&mut self, cx: &mut LocalCx<'_>, asker: Requester, to: Hlc, ok: bool) {
        // If the node has lost the partition meanwhile, a later commit has already reset the floor.
        let view = cx.topo.view.as_ref();
        let owns = view.is_some_and(|view| view.keeps(cx.topo.node(), asker.tree.0, asker.tree.1));
        if !ok || !owns {
            asker.refuse(cx, FloorRefusal::Failed);
            return;
        }
        cx.floors.raise(asker.tree, to);
        cx.set_prepared(asker.tree, Hlc(0));
        if cx.topo.has_journals() {
            cx.known.journals.due_everywhere.insert(asker.tree.1);
        }
        if self.closed.get(&asker.tree).is_some_and(|&at| at <= to) {
            self.closed.remove(&asker.tree);
        }
        cx.fx.event(Event::FloorRaised {
            partition: asker.tree.1,
            floor_micros: to.micros(),
        });
        self.collect_after_raise(cx, asker.tree);
        asker.answer(cx, FloorAnswer::Done);
    }
}
