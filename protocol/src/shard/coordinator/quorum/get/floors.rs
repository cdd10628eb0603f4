//! Discards the values in a read's responses that were collected: by a replica with a higher floor, or by most replicas.

use torc_ring::NodeId;

use super::{Get, Outcome, Response};
use crate::conflict;
use crate::conflict::dispute::{self, Ruling, Witness};
use crate::mutant::Mutant;
use crate::shard::coordinator::context::OpCx;
use crate::shard::coordinator::quorum::fanout::no_quorum;
use crate::shard::effects::Step;
use crate::types::hlc::Hlc;
use crate::types::quorum::PerReplica;
use crate::types::record::Record;
use crate::types::version::Digest;

impl Get {
    /// Returns the highest floor among the responses. A digest that was discarded in order to fetch the
    /// value does not count, because the replica's state at that floor is no longer known.
    pub(super) fn floor(&self, cx: &OpCx<'_>) -> Hlc {
        if cx.topo.has(Mutant::ReadIgnoresFloor) {
            return Hlc(0);
        }
        let aside = cx.topo.has(Mutant::FloorOfNoAnswer);
        let counts = |node| aside || self.fanout.response(node).is_some();
        let floors = self.floors.iter().filter(|(node, _)| counts(*node));
        floors.map(|(_, floor)| *floor).max().unwrap_or_default()
    }

    /// Returns the floor of the replica's last response.
    pub(super) fn floor_of(&self, node: NodeId) -> Option<Hlc> {
        let known = self.floors.iter().find(|(of, _)| *of == node);
        known.map(|(_, floor)| *floor)
    }

    /// Returns each response's effective digest. A version at or below the highest floor counts as absent if only
    /// replicas with lower floors hold it, since below a floor a missing record means a deleted one.
    pub(super) fn judged(&self, cx: &OpCx<'_>) -> PerReplica<(NodeId, Option<Digest>)> {
        let highest = self.floor(cx);
        let floor = |node: &NodeId| self.floor_of(*node).unwrap_or_default();
        let responses = || {
            let responses = self.fanout.responses();
            responses.map(|(node, response)| (node, response.digest()))
        };
        let held = |digest: &Digest| {
            let mut highest_only = responses().filter(|(node, _)| floor(node) >= highest);
            highest_only.any(|(_, held)| held.as_ref() == Some(digest))
        };
        responses()
            .map(|(node, digest)| {
                let counts = |digest: &Digest| {
                    floor(&node) >= highest || digest.version.hlc > highest || held(digest)
                };
                (node, digest.filter(counts))
            })
            .collect()
    }

    /// Applies the rule of `judged` to each value of a sibling set.
    pub(super) fn without_collected(&self, cx: &OpCx<'_>, record: &Record) -> Record {
        let highest = self.floor(cx);
        let witnesses = self
            .fanout
            .responses()
            .filter_map(|(node, response)| match response {
                Response::Full(held) if self.floor_of(node) == Some(highest) => held.as_ref(),
                _ => None,
            });
        conflict::sibling_set::without_collected(record, highest, witnesses)
    }

    /// Returns the key's replicas in the current ring, in all regions.
    fn replicas(&self, cx: &OpCx<'_>) -> PerReplica<NodeId> {
        let tree = cx.topo.tree_of(&self.fanout.query.key);
        cx.topo.current_owners(tree).into()
    }

    /// Judges the merge of the responses. A replica that has sent only a digest does not lack the record.
    pub(super) fn ruling(&self, cx: &OpCx<'_>, merged: &Record) -> Ruling {
        // Only a proposer may delete a register.
        let tree = cx.topo.tree_of(&self.fanout.query.key);
        if cx.topo.has_registers(tree.0)
            || cx.topo.has(Mutant::ReadTrustsMinority)
            || cx.topo.has(Mutant::ReadIgnoresFloor)
        {
            return Ruling::Stands;
        }
        let replicas = self.replicas(cx);
        let witness = |&node: &NodeId| {
            let held = match self.fanout.response(node)? {
                Response::Full(held) => held.as_ref(),
                Response::Digest(digest) => digest.map(|_| merged),
                Response::Excerpt(_) => Some(merged),
            };
            Some((self.floor_of(node)?, held))
        };
        let witnesses: PerReplica<Witness<'_>> = replicas.iter().filter_map(witness).collect();
        dispute::judge(merged, &witnesses, replicas.len())
    }

    /// Asks the remaining replicas, and fails once none of them can respond.
    pub(super) fn await_ruling(&mut self, cx: &mut OpCx<'_>) -> (Step, Option<Outcome>) {
        if !std::mem::replace(&mut self.has_dispute, true) {
            self.fanout.query.wants_values = true;
            for node in self.replicas(cx) {
                if !matches!(self.fanout.response(node), Some(Response::Full(_))) {
                    self.fanout.ask(cx, &self.header.request, node);
                }
            }
            self.arm(cx);
        }
        if self.fanout.pending().all(|it| cx.topo.dead.contains(&it)) {
            return self.fail_undecided(cx);
        }
        (Step::Wait, None)
    }

    pub(super) fn fail_undecided(&mut self, cx: &mut OpCx<'_>) -> (Step, Option<Outcome>) {
        let (required, received) = (self.replicas(cx).len(), self.sent_value().count());
        self.finish(cx, Err(no_quorum(required as u8, received as u8)))
    }
}
