//! Drops a large message while an earlier copy of it is still on its way to the same peer.
//!
//! The protocol resends what has had no response for a while, because it cannot tell a slow message from a lost one. The
//! transport can, until the peer has acknowledged the last byte. More copies would only slow the first one further.

use std::collections::HashSet;
use std::mem::{Discriminant, discriminant};
use std::sync::Arc;

use parking_lot::Mutex;
use torc_protocol::message::{OpId, PeerBody, PeerMessage, ReplyKind, RequestKind};
use torc_protocol::version::{Digest, Version};
use torc_protocol::wire::register::{AcceptorRequest, ProposerRequest};
use torc_ring::RingVersion;

/// What the copies of a message with one value have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct MessageId(OpId, RingVersion, Content);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Content {
    Request(Discriminant<RequestKind>, Digest),
    Update(Version),
    Reply(Discriminant<ReplyKind>, Digest),
}

impl MessageId {
    fn of(message: &PeerMessage) -> Option<Self> {
        match &message.body {
            PeerBody::Request(it) => Some(Self(it.op, it.ring, content_of(&it.kind)?)),
            PeerBody::Reply(it) => {
                let content = Content::Reply(discriminant(&it.kind), it.kind.value()?.digest());
                Some(Self(it.op, it.ring, content))
            }
            _ => None,
        }
    }
}

fn content_of(kind: &RequestKind) -> Option<Content> {
    match kind {
        RequestKind::Write { record, .. }
        | RequestKind::Acceptor {
            request:
                AcceptorRequest::Accept { record, .. } | AcceptorRequest::AcceptInReserve { record, .. },
            ..
        } => Some(Content::Request(discriminant(kind), record.digest())),
        RequestKind::Proposer {
            request: ProposerRequest::Update(id, _),
            ..
        } => Some(Content::Update(id.version)),
        _ => None,
    }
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
        let is_first = self.0.lock().insert(id);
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
