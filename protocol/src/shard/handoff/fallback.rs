//! Admission checks and responses for writes that this node takes as a fallback replica.

use torc_ring::NodeId;

use crate::io::shard::Event;
use crate::mutant::Mutant;
use crate::shard::effects::{Cx, RequestHeader};
use crate::shard::local::LocalCx;
use crate::shard::replica;
use crate::types::hlc::Hlc;
use crate::wire::message::{Refusal, ReplyKind, Request, RequestKind, WritePurpose};

/// A coordinator that waits for this node to store a counted hint.
#[derive(Debug)]
pub(crate) struct StandIn {
    pub(crate) node: NodeId,
    pub(crate) ask: RequestHeader,
}

impl StandIn {
    pub(super) fn refuse(&self, cx: &mut Cx<'_>, refusal: Refusal) {
        self.tell(cx, replica::outcome_of(refusal));
        let kind = ReplyKind::Refused(refusal);
        cx.fx.respond(self.node, self.ask.op, self.ask.ring, kind);
    }

    pub(super) fn tell(&self, cx: &mut Cx<'_>, outcome: &'static str) {
        let trace = self.ask.trace.clone();
        cx.fx.event(Event::Replica {
            op: "stand_in",
            outcome,
            from: self.node,
            trace,
        });
    }
}

/// Returns why this node cannot keep a counted hint for the request, if it cannot.
pub(crate) fn fallback_refusal(cx: &LocalCx<'_>, request: &Request) -> Option<Refusal> {
    let RequestKind::StandIn {
        target,
        key,
        record,
    } = &request.kind
    else {
        return None;
    };
    if request.ring != cx.topo.ring_version() || cx.topo.is_to_come(key.bucket) {
        return Some(replica::stale(cx));
    }
    if !cx.topo.serving {
        return Some(Refusal::Overloaded);
    }
    if request.remaining_us == 0 {
        return Some(Refusal::Expired);
    }
    let allowed = cx.topo.view.as_ref().is_some_and(|view| {
        view.bucket(key.bucket).is_some_and(|bucket| {
            let partition = cx.topo.partition(key);
            let owners = view.ring.owners_of(bucket, partition);
            let fallbacks = view.ring.stand_ins_of(bucket, partition);
            let node = cx.topo.node();
            fallbacks.contains(&node) && cx.topo.may_replace(owners, node, *target)
        })
    });
    if !allowed {
        return Some(Refusal::NotOwner);
    }
    let tree = cx.topo.tree_of(key);
    if cx.floors.is_role_unasked(tree) && !cx.topo.has(Mutant::RoleWithoutCloses) {
        return Some(Refusal::Inheriting);
    }
    if !cx.may_promise(tree, record.version()) {
        return Some(Refusal::Closed);
    }

    // Closes apply to replicas; a fallback replica is bound only by its promise.
    match replica::admit_write(cx, tree, record.version(), WritePurpose::Client, Hlc(0)) {
        Err(Refusal::Closed | Refusal::Inheriting) | Ok(()) => None,
        Err(refusal) => Some(refusal),
    }
}
