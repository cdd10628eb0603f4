//! A read whose newest value cannot be written back, because too many replicas have full disks.
//!
//! Such a value was never acknowledged, since an acknowledged write is on w replicas. Every state that was acknowledged
//! (r + w > n) or returned by a read (2r > n) is on at least n−r+1 replicas, or has been superseded there. So the
//! highest state that n−r+1 replicas have reached is at least as new, and no later read finds an older one. It is
//! returned only if it meets the usual repair quorum, which it does not when half of an even n holds the newer state.

use torc_ring::NodeId;

use super::{Get, Outcome, Phase, Response};
use crate::conflict;
use crate::shard::coordinator::context::OpCx;
use crate::shard::coordinator::quorum::fanout::no_quorum;
use crate::shard::effects::Step;
use crate::types::record::Record;
use crate::types::version::Digest;

impl Get {
    /// Whether reading all replicas is valid: the quorum is one count, and no replica may have lost records.
    pub(super) fn may_ask_all(&self, merged: &Record) -> bool {
        let (need, all) = (&self.plan.need, self.plan.repair_need.nodes());
        need.is_single_count() && need.nodes().len() == all.len() && conflict::greatest_wins(merged)
    }

    /// Requests the full record from every replica.
    pub(super) fn ask_all(&mut self, cx: &mut OpCx<'_>) -> (Step, Option<Outcome>) {
        self.phase = Phase::All;
        self.fanout.query.wants_values = true;
        for &node in self.plan.need.nodes() {
            if !matches!(self.fanout.response(node), Some(Response::Full(_))) {
                self.fanout.ask(cx, &self.header.request, node);
            }
        }
        self.arm(cx);
        self.settle_all(cx)
    }

    pub(super) fn settle_all(&mut self, cx: &mut OpCx<'_>) -> (Step, Option<Outcome>) {
        let owners = self.plan.need.nodes().len();
        let is_dead = |node| cx.topo.dead.contains(&node);
        if self.fanout.has_refusals() || self.fanout.pending().any(is_dead) {
            let error = no_quorum(owners as u8, self.responded().received());
            return self.finish(cx, Err(error));
        }
        let judged = self.judged(cx);
        if judged.len() < owners {
            return (Step::Wait, None);
        }
        let mut states: Vec<Option<Digest>> = judged.iter().map(|(_, digest)| *digest).collect();
        states.sort_unstable_by(|one, other| other.cmp(one));
        let required = usize::from(self.plan.need.tally().required());
        let state = states
            .get(owners.saturating_sub(required))
            .copied()
            .flatten();
        let held = states.iter().filter(|&&held| held >= state).count();
        let enough = self.plan.repair_need.tally().required();
        if held < usize::from(enough) {
            let error = no_quorum(enough, held as u8);
            return self.finish(cx, Err(error));
        }
        if self.may_hide_a_live_value(cx, &judged, state) {
            return self.finish(cx, Err(no_quorum(enough, 0)));
        }
        let record = self
            .fulls(&judged)
            .find(|record| Some(record.digest()) == state);
        self.finish(cx, Ok(record))
    }

    /// Whether the floor hides a version newer than `state` without proof of its deletion. The proof is a replica that
    /// has the floor and lacks the key. One that has overwritten the key no longer shows what it held before.
    fn may_hide_a_live_value(
        &self,
        cx: &OpCx<'_>,
        judged: &[(NodeId, Option<Digest>)],
        state: Option<Digest>,
    ) -> bool {
        let floor = self.floor(cx);
        let digests = || {
            self.fanout
                .responses()
                .map(|(node, it)| (node, it.digest()))
        };
        let is_hidden = |(node, digest)| digest > state && judged.contains(&(node, None));
        let is_proof = |(node, digest): (NodeId, Option<Digest>)| {
            digest.is_none() && self.floor_of(node) == Some(floor)
        };
        digests().any(is_hidden) && !digests().any(is_proof)
    }
}
