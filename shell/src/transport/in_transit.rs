//! Drops a large message while an earlier copy of it is still on its way to the same peer.
//!
//! The protocol resends what has had no response for a while, because it cannot tell a slow message from a lost one. The
//! transport can, until the peer has acknowledged the last byte. More copies would only slow the first one further.

use std::collections::HashSet;
use std::mem::{Discriminant, discriminant};
use std::sync::Arc;

use parking_lot::Mutex;
use torc_protocol::message::{OpId, PeerBody, PeerMessage, ReplyKind, Request, RequestKind, Route};
use torc_protocol::record::Record;
use torc_protocol::register::{
    AcceptorRequest, ProposerRequest, RegisterReply, TxnReply, TxnRequest,
};
use torc_protocol::version::{Digest, Version};
use torc_ring::{NodeId, RingVersion, Token};

/// What the copies of a message with values have in common. They differ in their clocks and their remaining time.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct MessageId(OpId, RingVersion, Option<Route>, Content);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Content {
    Request(Discriminant<RequestKind>, Digest),
    StandIn(NodeId, Digest),
    Update(Discriminant<ProposerRequest>, Version),
    Transaction(Discriminant<TxnRequest>, Token, Version),
    Reply(Discriminant<ReplyKind>, Digest),
    Results(Discriminant<TxnReply>, Vec<Digest>),
}

impl MessageId {
    fn of(message: &PeerMessage) -> Option<Self> {
        let of_request = |it: &Request, route: Option<&Route>| {
            Some(Self(it.op, it.ring, route.cloned(), requested(&it.kind)?))
        };
        match &message.body {
            PeerBody::Request(it) => of_request(it, None),
            PeerBody::Relay(it) => of_request(&it.request, Some(&it.route)),
            PeerBody::Reply(it) => Some(Self(it.op, it.ring, None, replied(&it.kind)?)),
            _ => None,
        }
    }
}

fn requested(kind: &RequestKind) -> Option<Content> {
    let record = match kind {
        RequestKind::Write { record, .. }
        | RequestKind::Acceptor {
            request:
                AcceptorRequest::Accept { record, .. } | AcceptorRequest::AcceptInReserve { record, .. },
            ..
        } => record,
        RequestKind::Mint { write, .. } => &write.record,
        RequestKind::StandIn { target, record, .. } => {
            return Some(Content::StandIn(*target, record.digest()));
        }
        RequestKind::Proposer { key, request } => return proposed(key.token, request),
        _ => return None,
    };
    Some(Content::Request(discriminant(kind), record.digest()))
}

fn proposed(key: Token, request: &ProposerRequest) -> Option<Content> {
    match request {
        ProposerRequest::Update(id, _) | ProposerRequest::HeldUpdate(_, id, _) => {
            Some(Content::Update(discriminant(request), id.version))
        }
        ProposerRequest::Transaction(step) => {
            let attempt = match &**step {
                TxnRequest::Lock(attempt, _) => attempt,
                other => &other.decide()?.attempt,
            };
            let kind = discriminant(&**step);
            Some(Content::Transaction(kind, key, attempt.id.version))
        }
        _ => None,
    }
}

fn replied(kind: &ReplyKind) -> Option<Content> {
    let ReplyKind::Register(RegisterReply::Transaction(reply)) = kind else {
        return Some(Content::Reply(discriminant(kind), kind.value()?.digest()));
    };
    let digests = match &**reply {
        TxnReply::Locked(results)
        | TxnReply::LockedWith(results, _)
        | TxnReply::Committed { results, .. } => {
            let values = results.iter().filter_map(|it| it.value.as_ref());
            values.map(Record::digest).collect()
        }
        TxnReply::Staged(_, record) => vec![record.digest()],
        _ => return None,
    };
    Some(Content::Results(discriminant(&**reply), digests))
}

/// The large messages to one peer that are queued or being sent.
#[derive(Clone, Debug, Default)]
pub(super) struct InTransit(Arc<Mutex<HashSet<MessageId>>>);

/// A message counts as on its way until this is dropped.
#[derive(Debug, Default)]
pub(super) struct Transit(Option<(InTransit, MessageId)>);

impl InTransit {
    /// Returns `None` if a copy of the message is on its way.
    pub(super) fn begin(&self, message: &PeerMessage) -> Option<Transit> {
        let Some(id) = MessageId::of(message) else {
            return Some(Transit::default());
        };
        let is_first = self.0.lock().insert(id.clone());
        is_first.then(|| Transit(Some((self.clone(), id))))
    }
}

impl Drop for Transit {
    fn drop(&mut self) {
        if let Some((all, id)) = &self.0 {
            all.0.lock().remove(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use torc_protocol::client::update_of;
    use torc_protocol::hlc::Hlc;
    use torc_protocol::message::{RecordKey, Relay, Reply, SiblingWrite};
    use torc_protocol::record::Parts;
    use torc_protocol::register::{Attempt, UpdateId};
    use torc_protocol::types::siblings::SiblingLimit;
    use torc_protocol::wire::Blob;
    use torc_ring::BucketId;

    use super::*;

    /// Returns one message of each kind. All have the same operation and ring version.
    fn messages(write: u64, time: u32) -> Vec<PeerMessage> {
        let (op, ring, hlc) = (OpId(1), RingVersion(1), Hlc(time.into()));
        let version = Version {
            hlc: Hlc(write),
            node: NodeId(1),
        };
        let record = Record::value(Parts {
            version,
            expiry: None,
            content_type: b"",
            value: b"value",
        });
        let key = || RecordKey {
            bucket: BucketId(1),
            token: Token(1),
            key: Bytes::from_static(b"key"),
        };
        let id = UpdateId {
            version,
            oldest_open: hlc,
        };
        let attempt = Attempt {
            id,
            priority: Hlc(1),
            primary: Vec::new(),
        };
        let stand_in = |target| RequestKind::StandIn {
            target: NodeId(target),
            key: key(),
            record: record.clone(),
        };
        let propose = |request| RequestKind::Proposer {
            key: key(),
            request,
        };
        let lock = TxnRequest::Lock(attempt.clone(), Vec::new());
        let write = SiblingWrite {
            record: record.clone(),
            seen: Vec::new(),
            fsync: false,
            limit: SiblingLimit::Write,
        };
        let kinds = [
            stand_in(1),
            stand_in(2),
            RequestKind::Mint { key: key(), write },
            propose(ProposerRequest::Update(id, update_of(None).into())),
            propose(ProposerRequest::HeldUpdate(hlc, id, update_of(None).into())),
            propose(ProposerRequest::Transaction(lock.into())),
        ];
        let request = |kind| Request {
            op,
            ring,
            remaining_us: time,
            trace: Blob(Bytes::new()),
            kind,
        };
        let relays = [1, 2].map(|coordinator| {
            let (route, request) = (Route::From(NodeId(coordinator)), request(stand_in(1)));
            PeerBody::Relay(Box::new(Relay { route, request }))
        });
        let staged = TxnReply::Staged(attempt, record.clone());
        let reply = PeerBody::Reply(Reply {
            op,
            ring,
            floor: hlc,
            kind: ReplyKind::Register(RegisterReply::Transaction(staged.into())),
        });
        let requests = kinds.map(|kind| PeerBody::Request(request(kind)));
        let bodies = requests.into_iter().chain(relays).chain([reply]);
        bodies.map(|body| PeerMessage { hlc, body }).collect()
    }

    #[test]
    fn only_copies_of_a_message_on_its_way_are_dropped() {
        let in_transit = InTransit::default();
        let begin = |write, time| -> Vec<_> {
            let messages = messages(write, time);
            messages.iter().map(|it| in_transit.begin(it)).collect()
        };
        let first = begin(1, 1);
        assert!(first.iter().all(Option::is_some));
        assert!(begin(1, 2).iter().all(Option::is_none));
        assert!(begin(2, 2).iter().all(Option::is_some));
        drop(first);
        assert!(begin(1, 3).iter().all(Option::is_some));
    }
}
