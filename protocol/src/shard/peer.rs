//! Dispatches peer messages: requests to this replica, and responses to this shard's operations.

use torc_ring::config::REPLICAS_MAX;
use torc_ring::{BucketId, NodeId};

use super::Shard;
use crate::io::shard::Output;
use crate::mutant::Mutant;
use crate::shard::effects::RequestHeader;
use crate::shard::handoff;
use crate::shard::handoff::StandIn;
use crate::shard::replica::{self};
use crate::shard::snapshots::Sender;
use crate::types::record::KEY_LEN_MAX;
use crate::wire::message::{
    PeerBody, PeerMessage, Refusal, Relay, Reply, ReplyKind, Request, RequestKind, Route,
};
use crate::wire::register::ProposerRequest;
use crate::wire::sync::{SyncAnswer, SyncBody};

/// Returns whether a request that a shard sends to its own node goes to the other shards too.
fn is_broadcast(kind: &RequestKind) -> bool {
    match kind {
        RequestKind::Quiesce(_) | RequestKind::AwaitLog(_) | RequestKind::Renew(_) => true,
        RequestKind::Snapshot(request) => request.is_for_all_shards(),
        _ => false,
    }
}

impl Shard {
    pub(super) fn on_peer(&mut self, from: NodeId, message: PeerMessage) {
        self.fx.clock.observe(message.hlc, self.now.wall);
        match message.body {
            PeerBody::Request(request) => self.on_request(from, request),
            PeerBody::Reply(reply) => self.on_reply(from, reply),
            PeerBody::Relay(relay) => self.on_relay(from, *relay),
            PeerBody::Cluster(_) => {}
            PeerBody::Sync(message) => {
                if let SyncBody::Answer(SyncAnswer::CaughtUp { .. }) = message.body {
                    self.unconfirmed
                        .on_confirmed(message.partition, message.session);
                }
                self.anti_entropy.on_message(local!(self), from, message);
            }
            PeerBody::Floor(message) => self.gc.on_message(local!(self), from, message),
        }
        self.route_notices();
    }

    /// Serves a relayed request for its coordinator, after passing it on to the other replicas of this region.
    fn on_relay(&mut self, from: NodeId, Relay { route, request }: Relay) {
        let own = self.topo.node();
        match route {
            Route::From(coordinator) if coordinator == own => {}
            Route::From(coordinator) => self.on_request(coordinator, request),
            Route::Onward(mut nodes) => {
                let config = self.topo.view.as_ref().map(|view| &view.config);
                let is_member = |node| config.is_some_and(|config| config.member(node).is_some());
                nodes.truncate(2 * usize::from(REPLICAS_MAX));
                nodes.retain(|&node| node != own && is_member(node) && !self.topo.is_remote(node));
                for node in nodes {
                    let relay = Relay {
                        route: Route::From(from),
                        request: request.clone(),
                    };
                    self.fx.send(node, PeerBody::Relay(Box::new(relay)));
                }
                self.on_request(from, request);
            }
        }
    }

    /// Handles a message from this node. A scan reads keys of all shards, and only a key's own shard may serve it.
    pub(super) fn on_loopback(&mut self, message: PeerMessage) {
        let (own, count) = (self.topo.settings.index, self.topo.settings.count);
        let shard = match &message.body {
            PeerBody::Request(request)
                if request.kind.key().is_some() || matches!(request.kind, RequestKind::Home(_)) =>
            {
                request
                    .shards(self.topo.partition_bits(), count.into())
                    .start as u8
            }
            PeerBody::Request(request) if is_broadcast(&request.kind) => {
                for other in (0..count).filter(|&other| other != own) {
                    self.fx.emit(Output::ToShard(other, message.clone()));
                }
                own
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
        if self.fx.tracer.is_active() {
            self.fx.tracer.on_response(from, &reply);
        }
        self.latency.heard(from);
        self.latency.writes.on_reply(from, &reply, self.now.mono);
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
            && self.floors.inheriting.contains(tree)
        {
            self.gc.inherit_now(local!(self), tree);
        }
        if let RequestKind::StandIn { .. } = request.kind {
            self.on_fallback(from, request);
        } else if let RequestKind::Proposer {
            key,
            request: ProposerRequest::Probe,
        } = &request.kind
            && self.topo.has_siblings(key.bucket)
        {
            let crossing = self.latency.crossing([from], 0);
            let minter = &mut self.replica.minter;
            minter.on_probe(local!(self), from, &request, crossing);
        } else if let RequestKind::Proposer { .. } = request.kind {
            self.proposer
                .on_request(op!(self), &self.floors, from, request);
        } else if let RequestKind::Home(_) = request.kind {
            self.coordinator.on_home_request(op!(self), from, request);
        } else if let RequestKind::Renew(lease) = request.kind {
            self.proposer.on_renew(op!(self), from, lease);
        } else if let RequestKind::Quiesce(bucket) = request.kind {
            self.on_quiesce(from, &request, bucket);
        } else if let RequestKind::Snapshot(snapshot) = request.kind {
            let sender = Sender {
                node: from,
                op: request.op,
                ring: request.ring,
                deadline: self.now.mono.plus(request.remaining_us.into()),
            };
            self.holder.on_request(local!(self), sender, *snapshot);
        } else {
            self.replica.on_request(local!(self), from, request);
        }
    }

    /// Confirms a bucket's `read_only` setting if it has taken effect here. Otherwise the sender asks again.
    fn on_quiesce(&mut self, from: NodeId, request: &Request, bucket: BucketId) {
        if request.ring != self.topo.ring_version() {
            let cx = local!(self);
            let refusal = replica::stale(cx);
            return replica::refuse_request(cx, from, request, refusal);
        }
        let is_busy = self.topo.is_read_only(bucket)
            && (self.coordinator.has_writes(bucket) || self.unsettled.has_bucket(bucket))
            && !self.topo.has(Mutant::QuiesceIgnoresWrites);
        if self.topo.serving && self.topo.is_settled() && !is_busy {
            let (shard, shards) = (self.topo.settings.index, self.topo.settings.count);
            let reply = ReplyKind::Quiesced { shard, shards };
            self.fx.respond(from, request.op, request.ring, reply);
        }
    }

    fn keep_early(&mut self, from: NodeId, request: Request) -> Option<Request> {
        if self.topo.has(Mutant::ServesAcrossRings) {
            return Some(request);
        }
        self.early.keep(
            self.topo.ring_version(),
            self.topo.serving,
            self.now.mono,
            from,
            request,
        )
    }

    /// Handles the deferred requests once a config has arrived or this node has started serving.
    pub(super) fn take_early(&mut self) {
        let (ring, now) = (self.topo.ring_version(), self.now.mono);
        for (from, request) in self.early.take(ring, now) {
            self.on_request(from, request);
        }
    }

    /// Stores a counted hint, if this node is one of the partition's n fallback replicas.
    pub(super) fn on_fallback(&mut self, from: NodeId, request: Request) {
        let cx = local!(self);
        if let Some(refusal) = handoff::fallback_refusal(cx, &request) {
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
        self.unconfirmed
            .on_hint(target, self.now.mono, record.version().hlc, true);
        self.hints.store(
            cx!(self),
            target,
            key,
            record,
            Some(StandIn { node: from, ask }),
        );
    }
}
