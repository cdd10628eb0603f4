//! The network. Every message passes through the real codec, and may then be lost, duplicated or delayed.

use bytes::Bytes;
use torc_protocol::cluster_io::ClusterInput;
use torc_protocol::message::{
    PeerBody, PeerMessage, Reply, ReplyKind, Request, RequestKind, Route, WritePurpose,
};
use torc_protocol::record::Record;
use torc_protocol::register::AcceptorRequest;
use torc_protocol::register::ProposerRequest;
use torc_protocol::shard_io::Input;
use torc_protocol::time::MS;
use torc_protocol::wire;
use torc_ring::{NodeId, RingVersion};

use super::node::{Place, Slot};
use super::stop::Stopping;
use super::{Ev, World, number_of_bytes};
use crate::absence::Absence;
use crate::check::{Invariant, Violation, exchanges};
use crate::client::write_of;

/// The typical message latency, in microseconds.
const MESSAGE_LATENCY: u64 = 300;

fn is_transaction_step(message: &PeerMessage) -> bool {
    let PeerBody::Request(Request { kind, .. }) = &message.body else {
        return false;
    };
    matches!(
        kind,
        RequestKind::Proposer {
            request: ProposerRequest::Transaction(_)
                | ProposerRequest::HeldUpdate(..)
                | ProposerRequest::Hold { .. },
            ..
        }
    )
}

impl World {
    /// Returns whether the link from one node to the other is cut.
    pub(crate) fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cuts.contains(&(from, to))
            || (from != to
                && [from, to]
                    .iter()
                    .any(|&it| self.is_absent(it, Absence::CutOff)))
            || self
                .wan
                .is_cut(self.plan.region_of(from), self.plan.region_of(to))
    }

    /// Sends a message to the node that has the ID `to` when the message arrives.
    pub(super) fn send(&mut self, node: usize, to: NodeId, message: &PeerMessage) {
        self.buffer.clear();
        if let Err(error) = wire::encode(message, &mut self.buffer) {
            self.fail(Violation::new(
                Invariant::Genuine,
                format!("a message cannot be encoded: {error}"),
            ));
            return;
        }
        let from = self.nodes[node].member.id;
        if from == to {
            let what = format!("{from} sends a message to itself");
            self.fail(Violation::new(Invariant::Genuine, what));
            return;
        }
        let Some(target) = self.index_of(to) else {
            return;
        };
        self.messages += 1;
        let cut = self.is_cut(node, target) || !self.are_connected(node, target);
        if cut || self.rng.chance(self.faults.loss) || self.loses(node, to, message) {
            self.count("fault: message lost");
            return;
        }
        let Some(transit) = self.cross_wan(node, target, message) else {
            self.count("fault: message lost between regions");
            return;
        };
        let is_late = self.faults.late_steps > 0
            && is_transaction_step(message)
            && self.rng.chance(self.faults.late_steps);
        let copies = if is_late || self.rng.chance(self.faults.duplicates) {
            2
        } else {
            1
        };
        let frame = self.buffer.split().freeze();
        for copy in 0..copies {
            let mut after = self.rng.between(MESSAGE_LATENCY / 4, MESSAGE_LATENCY);
            if self.rng.chance(self.faults.slow) {
                self.count("fault: message late");
                after = self.rng.tailed(20 * MS);
            }
            if is_late {
                let typical = self
                    .rng
                    .pick(&[10 * MS, 10 * MS, 100 * MS + copy * 2_000 * MS]);
                after = self.rng.tailed(typical);
            }
            if copy > 0 {
                self.count("fault: message duplicated");
            }
            if let Some(lag) = self.lags.get(&(node, target)) {
                after += lag;
            }
            let frame = frame.clone();
            self.schedule(after + transit, Ev::Deliver { from, to, frame });
        }
    }

    /// Ends a hold as soon as it is taken. Holds hide most races, but no safety rule may rely on them.
    fn maybe_lose_hold(&mut self, mut message: PeerMessage) -> PeerMessage {
        if let PeerBody::Request(Request { kind, .. }) = &mut message.body
            && let RequestKind::Proposer { request, .. } = kind
            && let ProposerRequest::Hold { lease, .. } = request
            && self.faults.late_steps > 0
            && self.rng.chance(2 * self.faults.late_steps)
        {
            self.count("fault: hold lost");
            lease.for_us = 1;
        }
        message
    }

    pub(super) fn deliver(&mut self, from: NodeId, to: NodeId, frame: &Bytes) {
        self.mix_bytes(frame);
        let message = match wire::decode(frame) {
            Ok(message) => self.maybe_lose_hold(message),
            Err(error) => {
                self.fail(Violation::new(
                    Invariant::Genuine,
                    format!("a message cannot be decoded: {error}"),
                ));
                return;
            }
        };
        let reached = |to: &usize| {
            let node = &self.nodes[*to];
            node.is_up() && node.stopping != Stopping::Saving
        };
        let Some(to) = self.index_of(to).filter(reached) else {
            return;
        };
        let machine = self.nodes[to].machine.as_ref();
        let handed = machine.and_then(|machine| self.agreed.at(machine.handed?.0));
        let is_known = handed.is_some_and(|config| config.member(from).is_some());
        if !is_known && !matches!(message.body, PeerBody::Cluster(_)) {
            // The node's transport drops key messages from nodes that are not members.
            self.count("rare: message of a stranger");
            return;
        }
        let shards = self.nodes[to].slots.len();
        let one = |shard: usize| shard..shard + 1;
        let receivers = match message.body {
            PeerBody::Cluster(body) => {
                self.note_remembered(to, &body);
                let input = ClusterInput::Peer {
                    from,
                    hlc: message.hlc,
                    message: body,
                };
                self.cluster_input(to, input);
                return;
            }
            PeerBody::Request(ref request) => request.shards(self.plan.bits, shards.max(1)),
            PeerBody::Relay(ref relay) => {
                if matches!(relay.route, Route::Onward(_)) && self.kills_relay(to) {
                    return;
                }
                relay.request.shards(self.plan.bits, shards.max(1))
            }
            PeerBody::Reply(ref reply) => one(usize::from(reply.op.shard())),
            PeerBody::Sync(ref sync) => one(usize::from(sync.partition.0) % shards),
            PeerBody::Floor(ref floor) => one(usize::from(floor.partition.0) % shards),
        };
        // Replies addressed to an earlier life with more shards are dropped.
        let copies = std::iter::repeat_n(message, receivers.len());
        for (shard, message) in receivers.filter(|&shard| shard < shards).zip(copies) {
            self.note_ack(to, from, &message);
            let life = self.nodes[to].life;
            let shard = shard as u8;
            let at = Place {
                node: to,
                life,
                shard,
            };
            self.note_request(at, from, &message);
            self.input(at, Input::Peer(from, message));
        }
    }

    /// Records the acks that reach a coordinator.
    fn note_ack(&mut self, to: usize, from: NodeId, message: &PeerMessage) {
        let life = self.nodes[to].life;
        if let PeerBody::Reply(reply) = &message.body
            && let ReplyKind::Written { .. } = reply.kind
            && let Some(&write) = self.clients.exchanges.get(&(to, life, reply.op))
        {
            self.rounds.ack(write, from, reply.ring);
        }
    }

    /// Returns the ring version that a shard has applied.
    fn applied_at(&self, at: Place) -> RingVersion {
        let slot = self.nodes[at.node].slots.get(usize::from(at.shard));
        slot.map_or(RingVersion(0), Slot::ring)
    }

    /// Records that a request has arrived at a shard.
    fn note_request(&mut self, at: Place, from: NodeId, message: &PeerMessage) {
        let (from, request) = match &message.body {
            PeerBody::Request(request) => (from, request),
            PeerBody::Relay(relay) => match relay.route {
                Route::Onward(_) => (from, &relay.request),
                Route::From(coordinator) => (coordinator, &relay.request),
            },
            _ => return,
        };
        let replica = self.nodes[at.node].member.id;
        let exchange = (replica, from, request.op, request.ring);
        if matches!(&request.kind, RequestKind::Snapshot(it) if !it.needs_ring()) {
            return self.snapshot_exchanges.insert(exchange, ());
        }
        let ring = self.applied_at(at);
        let key = match &request.kind {
            RequestKind::Write { key, .. }
            | RequestKind::Read { key, .. }
            | RequestKind::ReadPart { key, .. } => Some(key),
            _ => None,
        };
        self.exchanges.asked(exchange, ring, key);
        if let RequestKind::Acceptor { key, request } = &request.kind {
            let prepared = self.ballots.asked(exchange, key, request);
            self.check(prepared);
        }
    }

    /// Checks that a replica's response matches a request at its ring version, and matches its disk.
    fn observe_response(&mut self, at: Place, to: NodeId, reply: &Reply) {
        let node = at.node;
        // Origins and homes are coordinators. Their messages report nothing that a replica stores.
        if matches!(
            reply.kind,
            ReplyKind::Refused(_) | ReplyKind::Changed | ReplyKind::Delegation(_)
        ) {
            return;
        }
        let this = &self.nodes[node];
        let exchange = (this.member.id, to, reply.op, reply.ring);
        let result = self
            .exchanges
            .answered(exchange, self.applied_at(at))
            .and_then(|key| {
                let Some(key) = key else { return Ok(()) };
                let stored = this.disk.visible.records.get(key).map(Record::digest);
                let latest = self.agreed.latest();
                if latest.is_some_and(|config| config.bucket_by_id(key.bucket).is_none()) {
                    // The record may have been deleted with its bucket.
                    return Ok(());
                }
                match &reply.kind {
                    // The record may have been collected by now.
                    ReplyKind::Written { stored: reported }
                        if self.is_collected(node, key, *reported) =>
                    {
                        Ok(())
                    }
                    ReplyKind::Written { stored: reported } => {
                        exchanges::acked(*reported, stored.map(|digest| digest.version))
                    }
                    // Sibling sets are not ordered by their digests.
                    _ if self.has_siblings() => Ok(()),
                    ReplyKind::Full {
                        record: Some(record),
                    } => exchanges::served(record.digest(), stored),
                    ReplyKind::Digest {
                        digest: Some(digest),
                    } => exchanges::served(*digest, stored),
                    ReplyKind::Excerpt(excerpt) => exchanges::served(excerpt.digest, stored),
                    _ => Ok(()),
                }
            });
        self.check(result);
        if let ReplyKind::Register(reply) = &reply.kind {
            let (disk, bits) = (&self.nodes[node].disk.visible, self.plan.bits);
            let kept = self.ballots.replied(exchange, reply, |key| {
                disk.close(key.bucket, key.token.partition(bits))
            });
            self.check(kept);
        }
    }

    /// Records the version of each write that is sent, and the exchange that carries it.
    pub(super) fn observe_sent(&mut self, at: Place, to: NodeId, message: &PeerMessage) {
        if let PeerBody::Reply(reply) = &message.body
            && let exchange = (self.nodes[at.node].member.id, to, reply.op, reply.ring)
            && self.snapshot_exchanges.get(&exchange).is_none()
        {
            self.observe_response(at, to, reply);
            self.observe_votes(at, to, reply);
        }
        if matches!(&message.body, PeerBody::Relay(relay) if matches!(relay.route, Route::From(_)))
        {
            return;
        }
        let Some(Request { op, kind, .. }) = message.body.request() else {
            return;
        };
        let (key, record, purpose) = match kind {
            RequestKind::Acceptor {
                key,
                request: AcceptorRequest::Accept { record, .. },
            } => return self.check_proposal(at, key, record.version()),
            RequestKind::Write {
                key,
                record,
                purpose,
                ..
            } => (key, record, *purpose),
            RequestKind::StandIn { key, record, .. } => (key, record, WritePurpose::Client),
            _ => return,
        };
        if self.has_siblings() {
            // Different sets can share a version.
            return;
        }
        let write = write_of(record);
        self.saw(key, record);
        let seen = self
            .mint
            .seen(number_of_bytes(&key.key), record.written_digest(), write);
        self.check(seen);
        if purpose == WritePurpose::Client {
            self.clients
                .exchanges
                .insert((at.node, at.life, *op), record.version());
        }
    }
}
