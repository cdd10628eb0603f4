//! Inherits the closes of gained partitions a stripe at a time, for all buckets together.
//!
//! A replica lists the trees of the stripe in which it has a mark. For every other tree, that equals a response to
//! [`FloorAsk::Inherit`] with nothing to inherit but quick promises, which are persisted once for each partition.
//! Invariant: a tree is finished here only if enough of its replicas have responded, and none has listed it. Listed trees
//! are inherited singly (`inherit.rs`).

use std::collections::{BTreeMap, BTreeSet};

use torc_ring::{BucketId, NodeId, PartitionId};

use super::inherit::{ASK_EVERY, has_enough};
use super::owner::Requester;
use super::state::{Pending, TombstoneGc};
use crate::io::store::Sync;
use crate::mutant::Mutant;
use crate::shard::effects::Owner;
use crate::shard::local::LocalCx;
use crate::shard::local::floors::ALL_BUCKETS;
use crate::shard::topology::{TreeSet, placement_groups};
use crate::types::hlc::Hlc;
use crate::types::partition_set::{PartitionSet, Stripe};
use crate::types::time::Mono;
use crate::wire::floor::{FloorAsk, FloorBody, MarkedPartitions, StripeMarks};
use crate::wire::message::OpId;

#[derive(Debug)]
pub(super) struct StripeInherit {
    op: OpId,
    /// The buckets, grouped by their replica settings.
    groups: Vec<Vec<BucketId>>,
    waiting: Vec<Gain>,
    /// The gains whose quick promises are being persisted.
    storing: Vec<Gain>,
    /// The replicas that have responded, each with the bound of its quick promises.
    responses: BTreeMap<NodeId, Hlc>,
    /// The trees that any of them has listed.
    marked: TreeSet,
    ask_at: Mono,
}

/// Gained partitions of one group of buckets that have the same current replicas.
#[derive(Debug)]
struct Gain {
    group: usize,
    /// Without those that are being removed as dead.
    replicas: Vec<NodeId>,
    need: usize,
    partitions: PartitionSet,
}

impl TombstoneGc {
    /// Sends the requests for all trees that wait for their closes.
    pub(super) fn begin_stripes(&mut self, cx: &mut LocalCx<'_>) {
        let Some(view) = cx.topo.view.as_ref() else {
            return;
        };
        let groups = placement_groups(&view.config);
        let mut gains: BTreeMap<_, PartitionSet> = BTreeMap::new();
        for (group, buckets) in groups.iter().enumerate() {
            let gained = cx.floors.inheriting.of(buckets[0].id);
            for partition in gained.into_iter().flat_map(PartitionSet::iter) {
                let current = view.ring.owners_of(buckets[0], partition).current;
                let gain = gains.entry((Stripe::of(partition), group, current));
                gain.or_default().insert(partition);
            }
        }
        for ((stripe, group, current), partitions) in gains {
            let inherit = self.stripes.entry(stripe).or_insert_with(|| StripeInherit {
                op: cx.fx.new_op(),
                groups: groups
                    .iter()
                    .map(|buckets| buckets.iter().map(|it| it.id).collect())
                    .collect(),
                waiting: Vec::new(),
                storing: Vec::new(),
                responses: BTreeMap::new(),
                marked: TreeSet::default(),
                ask_at: cx.now.mono,
            });
            let mut replicas = current.to_vec();
            replicas.retain(|&node| !cx.topo.is_abandoned(&view.config, node));
            inherit.waiting.push(Gain {
                group,
                need: replicas.len().min(current.len() / 2 + 1),
                replicas,
                partitions,
            });
        }
        self.ask_for_stripes(cx);
    }

    /// Sends the requests that are due, and retries failed commits.
    pub(super) fn ask_for_stripes(&mut self, cx: &mut LocalCx<'_>) {
        let (now, mut due) = (cx.now.mono, Vec::new());
        for (&stripe, inherit) in self.stripes.iter_mut().filter(|it| it.1.ask_at <= now) {
            inherit.ask_at = now.plus(ASK_EVERY);
            let replicas = inherit.waiting.iter().flat_map(|gain| &gain.replicas);
            let silent: BTreeSet<_> = replicas
                .filter(|it| !inherit.responses.contains_key(it))
                .collect();
            for &node in silent {
                let request = FloorBody::Ask(FloorAsk::InheritStripe);
                Self::send(cx, node, inherit.op, (ALL_BUCKETS, stripe.first()), request);
            }
            due.push(stripe);
        }
        for stripe in due {
            self.advance_stripe(cx, stripe);
        }
    }

    /// Responds to a request that has this node's ring version.
    pub(super) fn send_stripe_marks(cx: &mut LocalCx<'_>, requester: Requester) {
        let stripe = Stripe::of(requester.tree.1);
        let partitions = stripe.partitions(cx.topo.partition_bits());
        let inherited = partitions.map(|it| cx.floors.inherited_promise(it));
        let mut quick_promises = inherited.fold(cx.known.promises.highest_quick(), Hlc::max);
        if cx.topo.has(Mutant::QuickPromisesNotInherited) {
            quick_promises = Hlc(0);
        }
        let marked = cx
            .floors
            .marked()
            .buckets()
            .map(|(bucket, all)| MarkedPartitions {
                bucket,
                partitions: all.in_stripe(stripe),
            });
        let marks = StripeMarks {
            marked: marked.filter(|it| !it.partitions.is_empty()).collect(),
            quick_promises,
        };
        let Requester { node, op, tree, .. } = requester;
        Self::send(cx, node, op, tree, FloorBody::Marks(marks));
    }

    pub(super) fn on_stripe_marks(
        &mut self,
        cx: &mut LocalCx<'_>,
        (from, op): (NodeId, OpId),
        partition: PartitionId,
        marks: &StripeMarks,
    ) {
        let stripe = Stripe::of(partition);
        let Some(inherit) = self.stripes.get_mut(&stripe).filter(|it| it.op == op) else {
            return;
        };
        inherit.responses.insert(from, marks.quick_promises);
        if !cx.topo.has(Mutant::StripeMarksIgnored) {
            for marked in &marks.marked {
                inherit.marked.insert_all(marked.bucket, &marked.partitions);
            }
        }
        self.advance_stripe(cx, stripe);
    }

    /// Persists the quick promises of the gains that have enough responses.
    fn advance_stripe(&mut self, cx: &mut LocalCx<'_>, stripe: Stripe) {
        let Some(inherit) = self
            .stripes
            .get_mut(&stripe)
            .filter(|it| it.storing.is_empty())
        else {
            return;
        };
        let responses = &inherit.responses;
        (inherit.storing, inherit.waiting) = std::mem::take(&mut inherit.waiting)
            .into_iter()
            .partition(|gain| {
                has_enough(cx, &gain.replicas, gain.need, |it| {
                    responses.contains_key(&it)
                })
            });
        if inherit.storing.is_empty() {
            return;
        }
        let mut writes = Vec::new();
        for gain in &inherit.storing {
            let bound = gain
                .replicas
                .iter()
                .filter_map(|it| responses.get(it))
                .max();
            if let Some(&bound) = bound.filter(|&&it| it > Hlc(0))
                && inherit.groups[gain.group]
                    .iter()
                    .any(|&it| cx.topo.has_registers(it))
            {
                let partitions = gain.partitions.iter();
                writes.extend(partitions.map(|it| cx.floors.inherit_promise(it, bound)));
            }
        }
        let op = inherit.op;
        if writes.is_empty() {
            self.on_stripe_stored(cx, stripe, op, true);
        } else {
            let id = cx.commit(Owner::Gc, writes, Sync::Fsync);
            self.pending.insert(id, Pending::Stripe(stripe, op));
        }
    }

    pub(super) fn on_stripe_stored(
        &mut self,
        cx: &mut LocalCx<'_>,
        stripe: Stripe,
        op: OpId,
        ok: bool,
    ) {
        let Some(inherit) = self.stripes.get_mut(&stripe).filter(|it| it.op == op) else {
            return;
        };
        if !ok {
            return inherit.waiting.append(&mut inherit.storing);
        }
        let mut by_group: BTreeMap<usize, PartitionSet> = BTreeMap::new();
        for gain in inherit.storing.drain(..) {
            by_group
                .entry(gain.group)
                .or_default()
                .insert_all(&gain.partitions);
        }
        for (group, partitions) in by_group {
            for &bucket in &inherit.groups[group] {
                let mut unmarked = partitions.clone();
                if let Some(marked) = inherit.marked.of(bucket) {
                    unmarked.remove_all(marked);
                    let queue = &mut self.inherit_window.queue;
                    queue.insert_all(bucket, &marked.intersection(&partitions));
                }
                cx.floors.inherited_all(bucket, &unmarked);
            }
        }
        if inherit.waiting.is_empty() {
            self.stripes.remove(&stripe);
        }
        self.advance_stripe(cx, stripe);
        self.fill_window(cx);
    }
}
