//! The in-memory network: partitions and injected requests.

use torc_protocol::floor_message::{FloorAnswer, FloorAsk, FloorBody, FloorMessage};
use torc_protocol::hlc::Hlc;
use torc_protocol::message::{
    OpId, PeerBody, PeerMessage, Reply, ReplyKind, Request, RequestKind, WritePurpose,
};
use torc_protocol::record::Record;
use torc_protocol::register::AcceptorRequest;
use torc_protocol::shard_io::Input;
use torc_protocol::wire::Blob;
use torc_ring::{BucketId, NodeId, PartitionId, RingVersion};

use super::{Cluster, record_key};

impl Cluster {
    pub fn cut(&mut self, a: NodeId, b: NodeId) {
        self.cuts.extend([(a, b), (b, a)]);
    }

    pub fn isolate(&mut self, id: NodeId) {
        for other in self.nodes.iter().map(|node| node.id).collect::<Vec<_>>() {
            self.cut(id, other);
        }
    }

    pub fn heal(&mut self) {
        self.cuts.clear();
    }

    /// Delivers the lost messages that match, late.
    pub fn deliver_lost(&mut self, filter: super::Filter) {
        let lost = self.lost.iter().filter(|(.., message)| filter(message));
        self.inbox.extend(lost.cloned());
        self.settle();
    }

    /// Returns the node's requests that a network partition dropped.
    pub fn lost_requests(&self, id: NodeId) -> Vec<(NodeId, Request)> {
        let of = |(from, to, message): &(NodeId, NodeId, PeerMessage)| match &message.body {
            PeerBody::Request(request) if *from == id => Some((*to, request.clone())),
            _ => None,
        };
        self.lost.iter().filter_map(of).collect()
    }

    /// Injects a request from `from` for one step of a floor raise.
    pub fn ask_floor(&mut self, to: NodeId, from: NodeId, op: OpId, ask: FloorAsk) {
        let message = FloorMessage {
            op,
            ring: self.ring(to),
            bucket: BucketId(1),
            partition: PartitionId(0),
            floor: Hlc(0),
            body: FloorBody::Ask(ask),
        };
        let body = PeerBody::Floor(message);
        self.input(to, Input::Peer(from, PeerMessage { hlc: Hlc(0), body }));
        self.settle();
    }

    /// Returns whether the node reported step `op` as done. Needs `lose_floor_messages`, which captures the response.
    pub fn has_done_floor(&self, id: NodeId, op: OpId) -> bool {
        self.lost.iter().any(|(from, _, message)| {
            matches!(&message.body, PeerBody::Floor(message)
                if *from == id && message.op == op && message.body == FloorBody::Answer(FloorAnswer::Done))
        })
    }

    /// Injects a write request into a replica and captures its response.
    pub fn ask_write(
        &mut self,
        to: NodeId,
        from: NodeId,
        key: &[u8],
        record: Record,
        purpose: WritePurpose,
    ) -> Option<ReplyKind> {
        let ring = self.ring(to);
        self.ask(to, from, ring, write_kind(key, record, purpose))
    }

    pub fn ask_write_at(
        &mut self,
        to: NodeId,
        from: NodeId,
        ring: RingVersion,
        key: &[u8],
        record: Record,
    ) -> Option<ReplyKind> {
        self.ask(
            to,
            from,
            ring,
            write_kind(key, record, WritePurpose::Client),
        )
    }

    /// Injects a request to act as the fallback replica for `target`.
    pub fn ask_stand_in(
        &mut self,
        to: NodeId,
        from: NodeId,
        target: NodeId,
        key: &[u8],
        record: Record,
    ) -> Option<ReplyKind> {
        let ring = self.ring(to);
        let kind = RequestKind::StandIn {
            target,
            key: record_key(key),
            record,
        };
        self.ask(to, from, ring, kind)
    }

    /// Injects a request into an acceptor and captures its response.
    pub fn ask_acceptor(
        &mut self,
        to: NodeId,
        from: NodeId,
        request: AcceptorRequest,
    ) -> Option<ReplyKind> {
        let key = record_key(b"k");
        self.ask(
            to,
            from,
            self.ring(to),
            RequestKind::Acceptor { key, request },
        )
    }

    fn ask(
        &mut self,
        to: NodeId,
        from: NodeId,
        ring: RingVersion,
        kind: RequestKind,
    ) -> Option<ReplyKind> {
        self.settle();
        self.cut(to, from);
        let before = self.lost.len();
        let op = OpId::new(0, 4_711);
        let message = request_message(op, ring, kind);
        self.input(to, Input::Peer(from, message));
        self.settle();
        self.heal();
        self.lost[before..]
            .iter()
            .find_map(|(_, _, message)| match &message.body {
                PeerBody::Reply(Reply {
                    op: answered, kind, ..
                }) if *answered == op => Some(kind.clone()),
                _ => None,
            })
    }
}

pub(super) fn write_kind(key: &[u8], record: Record, purpose: WritePurpose) -> RequestKind {
    RequestKind::Write {
        key: record_key(key),
        record,
        purpose,
        fsync: false,
        floor: Hlc(0),
    }
}

pub(super) fn request_message(op: OpId, ring: RingVersion, kind: RequestKind) -> PeerMessage {
    let request = Request {
        op,
        ring,
        remaining_us: 1_000_000,
        trace: Blob::default(),
        kind,
    };
    PeerMessage {
        hlc: Hlc(0),
        body: PeerBody::Request(request),
    }
}
