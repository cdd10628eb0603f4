//! Dispatches peer messages: requests to this replica, and responses to this shard's operations.

use torc_ring::NodeId;

use super::Shard;
use crate::io::shard::Output;
use crate::mutant::Mutant;
use crate::shard::effects::RequestHeader;
use crate::shard::handoff;
use crate::shard::handoff::StandIn;
use crate::shard::replica::{self};
use crate::types::record::KEY_LEN_MAX;
use crate::wire::message::{
    PeerBody, PeerMessage, Refusal, Reply, ReplyKind, Request, RequestKind,
};

impl Shard {
    pub(super) fn on_peer(&mut self, from: NodeId, message: PeerMessage) {
        self.fx.clock.observe(message.hlc, self.now.wall);
        match message.body {
            PeerBody::Request(request) => self.on_request(from, request),
            PeerBody::Reply(reply) => self.on_reply(from, reply),
            PeerBody::Cluster(_) => {}
            PeerBody::Sync(message) => {
                self.repair.on_message(local!(self), from, message);
            }
            PeerBody::Floor(message) => self.gc.on_message(local!(self), from, message),
        }
        self.route_notices();
    }

    /// Handles a message from this node. A scan reads keys of all shards, and only a key's own shard may serve it.
    pub(super) fn on_loopback(&mut self, message: PeerMessage) {
        let (own, count) = (self.topo.settings.index, self.topo.settings.count);
        let shard = match &message.body {
            PeerBody::Request(request) if request.kind.key().is_some() => {
                request
                    .shards(self.topo.partition_bits(), count.into())
                    .start as u8
            }
            PeerBody::Reply(reply) => reply.op.shard(),
            _ => own,
        };
        if shard == own {
            self.on_peer(self.topo.node(), message);
        } else {
            self.fx.emit(Output::ToShard(shard, message));
        }
    }

    fn on_reply(&mut self, from: NodeId, reply: Reply) {
        self.latency.heard(from);
        if let ReplyKind::Refused(Refusal::RingVersion { config }) = reply.kind
            && self.topo.is_behind(config)
        {
            self.fx.emit(Output::NewerConfig(from, config));
        }
        if self.proposer.awaits(reply.op) {
            self.proposer.on_reply(op!(self), from, reply);
        } else if !self.hints.on_reply(cx!(self), reply.op, from, &reply.kind) {
            self.coordinator.on_reply(op!(self), from, reply);
        }
    }

    pub(super) fn on_request(&mut self, from: NodeId, request: Request) {
        if request.ring > self.topo.ring_version() {
            let version = torc_ring::ConfigVersion(request.ring.0);
            self.fx.emit(Output::NewerConfig(from, version));
        }
        let key_len = request.kind.key().map_or(1, |key| key.key.len());
        if key_len == 0 || key_len > KEY_LEN_MAX {
            replica::refuse_request(local!(self), from, &request, Refusal::NotOwner);
            return;
        }
        let Some(request) = self.keep_early(from, request) else {
            return;
        };
        if !self.floors.inheriting.is_empty()
            && let Some(tree) = request.kind.key().map(|key| self.topo.tree_of(key))
            && self.floors.inheriting.contains(&tree)
        {
            self.gc.inherit_now(local!(self), tree);
        }
        if let RequestKind::StandIn { .. } = request.kind {
            self.on_stand_in(from, request);
        } else if let RequestKind::Proposer { .. } = request.kind {
            self.proposer.on_request(op!(self), from, request);
        } else {
            self.replica.on_request(local!(self), from, request);
        }
    }

    fn keep_early(&mut self, from: NodeId, request: Request) -> Option<Request> {
        if self.topo.has(Mutant::ServesAcrossRings) {
            return Some(request);
        }
        let place = (self.topo.ring_version(), self.topo.serving);
        self.early.keep(place, self.now.mono, (from, request))
    }

    /// Handles the deferred requests once a config has arrived or this node has started serving.
    pub(super) fn take_early(&mut self) {
        let (ring, now) = (self.topo.ring_version(), self.now.mono);
        for (from, request) in self.early.take(ring, now) {
            self.on_request(from, request);
        }
    }

    /// Stores a counted hint, if this node is one of the partition's n fallback replicas.
    pub(super) fn on_stand_in(&mut self, from: NodeId, request: Request) {
        let cx = local!(self);
        if let Some(refusal) = handoff::stand_in_refusal(cx, &request) {
            if let (RequestKind::StandIn { key, .. }, Refusal::Inheriting) =
                (&request.kind, refusal)
            {
                let tree = self.topo.tree_of(key);
                self.gc.inherit_now(local!(self), tree);
            }
            replica::refuse_request(local!(self), from, &request, refusal);
            return;
        }
        let deadline = self.now.mono.plus(u64::from(request.remaining_us));
        let ask = RequestHeader {
            op: request.op,
            ring: request.ring,
            deadline,
            trace: request.trace.0,
        };
        let RequestKind::StandIn {
            target,
            key,
            record,
        } = request.kind
        else {
            return;
        };
        self.hints.store(
            cx!(self),
            target,
            key,
            record,
            Some(StandIn { node: from, ask }),
        );
    }
}
