//! Collects the responses of all shards of several nodes to one request.

use std::collections::{BTreeMap, BTreeSet};

use torc_ring::NodeId;

use crate::io::client::ClientReply;
use crate::io::snapshot::SnapshotResult;
use crate::shard::coordinator::request::RequestCx;
use crate::types::time::Mono;
use crate::wire::message::{ReplyKind, RequestKind};
use crate::wire::snapshot::{ShardAck, SnapshotError, SnapshotReply, SnapshotRequest};

pub(super) fn send(request: &RequestCx, node: NodeId, message: SnapshotRequest) {
    let kind = RequestKind::Snapshot(Box::new(message));
    request.with(|cx, own| cx.fx.request(cx.now, node, &own.header.request, kind));
}

pub(super) fn is_dead(request: &RequestCx, node: NodeId) -> bool {
    request.with(|cx, _| cx.topo.dead.contains(&node))
}

/// Returns the time after `wait` microseconds and a round trip to the farthest of `nodes`.
pub(super) fn after(request: &RequestCx, wait: u64, nodes: &BTreeSet<NodeId>) -> Mono {
    let round_trip = request.with(|cx, _| cx.latency.farthest(nodes.iter().copied()));
    request.now().plus(wait + round_trip)
}

pub(super) fn reply_with(result: SnapshotResult) -> ClientReply {
    ClientReply::Snapshot(Box::new(result))
}

#[derive(Debug, Default)]
pub(super) struct Poll {
    /// The nodes whose response is incomplete.
    pub(super) pending: BTreeSet<NodeId>,
    /// The nodes all of whose shards have confirmed.
    pub(super) confirmed: BTreeSet<NodeId>,
    /// The nodes of which a shard has refused; `None` for a reason that passes.
    pub(super) refused: BTreeMap<NodeId, Option<SnapshotError>>,
    /// By node, number of shards and shard. The number may change in a restart.
    acks: BTreeMap<(NodeId, u8, u8), ShardAck>,
}

impl Poll {
    pub(super) fn new(nodes: impl IntoIterator<Item = NodeId>) -> Self {
        Self {
            pending: nodes.into_iter().collect(),
            ..Self::default()
        }
    }

    pub(super) fn on_reply(&mut self, from: NodeId, kind: ReplyKind) {
        if !self.pending.contains(&from) {
            return;
        }
        let ReplyKind::Snapshot(reply) = kind else {
            return self.refuse(from, None);
        };
        match *reply {
            SnapshotReply::Shard {
                ack: ShardAck::Refused(error),
                ..
            } => self.refuse(from, Some(error)),
            SnapshotReply::Shard { shard, shards, ack } => {
                self.acks.insert((from, shards, shard), ack);
                if (0..shards).all(|shard| self.acks.contains_key(&(from, shards, shard))) {
                    self.confirm(from);
                }
            }
            _ => self.refuse(from, None),
        }
    }

    pub(super) fn confirm(&mut self, node: NodeId) {
        if self.pending.remove(&node) {
            self.confirmed.insert(node);
        }
    }

    fn refuse(&mut self, node: NodeId, error: Option<SnapshotError>) {
        self.pending.remove(&node);
        self.refused.insert(node, error);
    }

    pub(super) fn has_answered(&self, node: NodeId) -> bool {
        self.confirmed.contains(&node) || self.refused.contains_key(&node)
    }

    /// Returns the responses of the confirmed nodes' shards.
    pub(super) fn acks(&self) -> impl Iterator<Item = (NodeId, &ShardAck)> {
        let acks = self.acks.iter().map(|(&(node, ..), ack)| (node, ack));
        acks.filter(|(node, _)| self.confirmed.contains(node))
    }
}
