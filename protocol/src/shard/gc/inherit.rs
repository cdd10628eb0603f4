//! A new replica inherits the partition's close from the current replicas before it accepts its first
//! write. A new fallback replica does the same before its first counted hint.
//!
//! Otherwise a write that a majority of the current replicas refused as closed could be acknowledged by new
//! replicas that are unaware of the close, and be dropped when they adopt the floor. A fallback replica
//! that was not a member, or not a fallback, when a floor was raised has made no promise, and its own clock
//! says nothing about the clocks of the replicas that closed. Both also inherit the replicas' promise, because a
//! replica that has not closed yet may be the one that responds.
//! Invariant: every replica has closed before a floor rises, and every new replica inherits the close, so
//! any one of them knows it. A new replica still waits for a majority, of all replicas or of those in its
//! region, but nothing may depend on that. A fallback replica is needed when replicas are down, so it asks only one.

use std::collections::BTreeSet;

use torc_ring::{Feature, NodeId};

use super::owner::Requester;
use super::state::{Pending, TombstoneGc};
use crate::mutant::Mutant;
use crate::shard::local::LocalCx;
use crate::shard::local::floors::ALL_BUCKETS;
use crate::shard::topology::{TreeId, TreeSet};
use crate::types::hlc::Hlc;
use crate::types::time::{Mono, SECOND};
use crate::wire::floor::{FloorAnswer, FloorAsk, FloorBody};
use crate::wire::message::OpId;

/// Resend interval, in microseconds.
pub(super) const ASK_EVERY: u64 = SECOND / 4;
/// Maximum number of partitions that inherit at a time.
const INHERITS_MAX: usize = 4_096;
/// Maximum number of gained partitions whose first request is in flight. A ring change can bring a million.
const WINDOW: usize = 256;
/// Maximum number of requests held until this node applies their ring version. Senders retry the rest.
const EARLY_MAX: usize = 4_096;

#[derive(Debug)]
pub(super) struct Inherit {
    pub(super) op: OpId,
    owners: Vec<NodeId>,
    /// The number of responses required.
    need: usize,
    told: BTreeSet<NodeId>,
    close: Hlc,
    promise: Hlc,
    ask_at: Mono,
    storing: bool,
}

/// Whether `need` replicas have responded. A majority in this region suffices, so that `local` writes await no other.
pub(super) fn has_enough(
    cx: &LocalCx<'_>,
    replicas: &[NodeId],
    need: usize,
    has_responded: impl Fn(NodeId) -> bool,
) -> bool {
    let is_local = |node: &&NodeId| !cx.topo.is_remote(**node);
    let responded = || replicas.iter().filter(|&&node| has_responded(node));
    let local = replicas.iter().filter(is_local).count();
    responded().count() >= need
        || (local < replicas.len() && 2 * responded().filter(is_local).count() > local)
}

/// Progress through the partitions that a ring change brings.
#[derive(Debug, Default)]
pub(super) struct InheritWindow {
    /// The partitions that have not been started.
    pub(super) queue: TreeSet,
    /// Started, and neither finished nor resent yet, so that a partition with dead replicas blocks no other.
    in_flight: BTreeSet<TreeId>,
}

impl TombstoneGc {
    /// Starts inheriting the close of every partition that this node gains in a joint phase.
    pub(super) fn begin_inheriting(&mut self, cx: &mut LocalCx<'_>) {
        let topo = cx.topo;
        let joint = topo.view.as_ref().filter(|it| it.config.target.is_some());
        cx.floors.inheriting = joint.map_or_else(TreeSet::default, |view| {
            TreeSet::by_placement(topo, view, &view.config.buckets, |bucket, partition| {
                let owners = view.ring.owners_of(bucket, partition);
                owners.contains(topo.node()) && !owners.current.contains(&topo.node())
            })
        });
        if topo.supports(Feature::LargeClusters) {
            self.begin_stripes(cx);
        } else {
            self.inherit_window.queue = cx.floors.inheriting.clone();
            self.fill_window(cx);
        }
    }

    pub(super) fn fill_window(&mut self, cx: &mut LocalCx<'_>) {
        while self.inherit_window.in_flight.len() < WINDOW && self.inherits.len() < INHERITS_MAX {
            let Some(tree) = self.inherit_window.queue.pop_first() else {
                return;
            };
            if cx.floors.inheriting.contains(tree) && !self.inherits.contains_key(&tree) {
                self.inherit_window.in_flight.insert(tree);
                self.inherit_now(cx, tree);
            }
        }
    }

    /// Requests the close from `owners`, and waits for `need` of them, or all that are not being removed as dead.
    fn begin_inherit(
        &mut self,
        cx: &mut LocalCx<'_>,
        tree: TreeId,
        mut owners: Vec<NodeId>,
        need: usize,
    ) {
        if let Some(view) = &cx.topo.view {
            owners.retain(|&owner| !cx.topo.is_abandoned(&view.config, owner));
        }
        let need = need.min(owners.len());
        let inherit = Inherit {
            op: cx.fx.new_op(),
            owners,
            need,
            told: BTreeSet::new(),
            close: Hlc(0),
            promise: Hlc(0),
            ask_at: cx.now.mono,
            storing: false,
        };
        self.inherits.insert(tree, inherit);
        self.ask_owners(cx, tree);
    }

    /// Asks how far the replicas have closed: a majority for a gained partition, one for a fallback
    /// replica. Also called for a request that waits for the result, to skip the queue.
    pub(crate) fn inherit_now(&mut self, cx: &mut LocalCx<'_>, tree: TreeId) {
        if self.inherits.contains_key(&tree) || self.inherits.len() >= INHERITS_MAX {
            return;
        }
        let Some(view) = cx.topo.view.clone() else {
            return;
        };
        let Some(bucket) = view.bucket(tree.0) else {
            return;
        };
        let owners = view.ring.owners_of(bucket, tree.1).current.to_vec();
        let is_gained = cx.floors.inheriting.contains(tree);
        let need = if is_gained { owners.len() / 2 + 1 } else { 1 };
        self.begin_inherit(cx, tree, owners, need);
    }

    /// Reports this node's close, once it is at the sender's ring version: no raise from an older one can then close.
    pub(super) fn on_inherit(&mut self, cx: &mut LocalCx<'_>, asker: Requester) {
        if asker.ring > cx.topo.ring_version() && self.early.len() < EARLY_MAX {
            self.early.push(asker);
        } else if asker.ring == cx.topo.ring_version() {
            if asker.tree.0 == ALL_BUCKETS {
                return Self::send_stripe_marks(cx, asker);
            }
            let mut upto = cx.floors.mark(asker.tree).close;
            // Transfers copy only stored promises. With stripes, the asker has the quick ones already.
            if cx.topo.has_registers(asker.tree.0)
                && !cx.topo.supports(Feature::LargeClusters)
                && !cx.topo.has(Mutant::QuickPromisesNotInherited)
            {
                upto = cx
                    .floors
                    .ballot_close(asker.tree)
                    .max(cx.known.promises.highest_quick());
            }
            let has_promise = cx.topo.supports(Feature::AbsentMembers)
                && !cx.topo.has(Mutant::PromiseNotInherited);
            let answer = if has_promise {
                let promise = cx.floors.mark(asker.tree).promise;
                FloorAnswer::Promised {
                    close: upto,
                    promise,
                }
            } else {
                FloorAnswer::Closed { upto }
            };
            asker.answer(cx, answer);
        }
    }

    fn ask_owners(&mut self, cx: &mut LocalCx<'_>, tree: TreeId) {
        let Some(inherit) = self.inherits.get_mut(&tree) else {
            return;
        };
        inherit.ask_at = cx.now.mono.plus(ASK_EVERY);
        let op = inherit.op;
        let silent: Vec<NodeId> = inherit
            .owners
            .iter()
            .copied()
            .filter(|owner| !inherit.told.contains(owner))
            .collect();
        for owner in silent {
            Self::send(cx, owner, op, tree, FloorBody::Ask(FloorAsk::Inherit));
        }
    }

    pub(super) fn go_on_inheriting(&mut self, cx: &mut LocalCx<'_>) {
        let now = cx.now.mono;
        let due = |inherit: &Inherit| !inherit.storing && inherit.ask_at <= now;
        let trees: Vec<TreeId> = self
            .inherits
            .iter()
            .filter(|(_, inherit)| due(inherit))
            .map(|(&tree, _)| tree)
            .collect();
        let (inherits, in_flight) = (&self.inherits, &mut self.inherit_window.in_flight);
        in_flight.retain(|tree| inherits.get(tree).is_some_and(|inherit| !due(inherit)));
        for tree in trees {
            self.ask_owners(cx, tree);
            self.store_inherited(cx, tree);
        }
        self.fill_window(cx);
    }

    pub(super) fn on_inherited(
        &mut self,
        cx: &mut LocalCx<'_>,
        tree: TreeId,
        from: NodeId,
        answer: FloorAnswer,
    ) {
        let Some(inherit) = self.inherits.get_mut(&tree) else {
            return;
        };
        let (close, promise) = match answer {
            FloorAnswer::Closed { upto } => (upto, upto),
            FloorAnswer::Promised { close, promise } => (close, promise.max(close)),
            _ => return,
        };
        if inherit.owners.contains(&from) {
            inherit.told.insert(from);
            inherit.close = inherit.close.max(close);
            inherit.promise = inherit.promise.max(promise);
            self.store_inherited(cx, tree);
        }
    }

    fn store_inherited(&mut self, cx: &mut LocalCx<'_>, tree: TreeId) {
        if self.is_rising(cx, tree) {
            // Retried at the next resend.
            return;
        }
        let Some(inherit) = self.inherits.get_mut(&tree) else {
            return;
        };
        if inherit.storing {
            return;
        }
        if !has_enough(cx, &inherit.owners, inherit.need, |node| {
            inherit.told.contains(&node)
        }) {
            // A new replica can act as a fallback replica meanwhile, which needs only one response.
            let is_storing = |it: &Pending| matches!(it, Pending::Role(of) if *of == tree);
            if !inherit.told.is_empty()
                && cx.floors.is_role_unasked(tree)
                && cx.topo.supports(Feature::AbsentMembers)
                && !self.pending.values().any(is_storing)
            {
                cx.floors.promise(tree, inherit.promise);
                self.pending
                    .insert(cx.store_mark(tree), Pending::Role(tree));
            }
            return;
        }
        inherit.storing = true;
        let (close, promise) = (inherit.close, inherit.promise);
        if promise == Hlc(0) {
            // The partition never had a raise, so there is nothing to persist.
            return self.on_inherit_stored(cx, tree, true);
        }
        if !cx.topo.has(Mutant::CloseNotInherited) {
            cx.floors.close(tree, close);
            cx.floors.promise(tree, promise);
        }
        let id = cx.store_mark(tree);
        self.pending.insert(id, Pending::Inherit(tree));
    }

    pub(super) fn on_inherit_stored(&mut self, cx: &mut LocalCx<'_>, tree: TreeId, ok: bool) {
        let Some(inherit) = self.inherits.get_mut(&tree) else {
            return;
        };
        if ok {
            self.inherits.remove(&tree);
            self.inherit_window.in_flight.remove(&tree);
            cx.floors.inherited(tree);
            self.fill_window(cx);
        } else {
            inherit.storing = false;
        }
    }
}
