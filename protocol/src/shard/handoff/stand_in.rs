//! Who asks this node to stand in for an owner, and what it is told.

use torc_ring::NodeId;

use crate::io::shard::Event;
use crate::shard::core::{Ask, Core};
use crate::shard::replica;
use crate::wire::message::{Refusal, ReplyKind};

/// A coordinator that waits for this node to stand in.
#[derive(Debug)]
pub(crate) struct StandIn {
    pub(crate) node: NodeId,
    pub(crate) ask: Ask,
}

impl StandIn {
    pub(super) fn refuse(&self, core: &mut Core, refusal: Refusal) {
        self.tell(core, replica::outcome_of(refusal));
        let kind = ReplyKind::Refused(refusal);
        core.answer(self.node, self.ask.op, self.ask.ring, kind);
    }

    pub(super) fn tell(&self, core: &mut Core, outcome: &'static str) {
        let trace = self.ask.trace.clone();
        core.event(Event::Replica {
            op: "stand_in",
            outcome,
            from: self.node,
            trace,
        });
    }
}
