//! Finds the clients' values in a message, so that the transport can compress each by itself.
//!
//! Invariant: a value includes no key, no metadata and no other value. Otherwise the length of a compressed message would
//! tell one client what another has stored. Delegated programs and their outputs mix these, and are left out.

use bytes::Bytes;

use crate::conflict::register::TxnReply;
use crate::types::record::Record;
use crate::wire::message::{PeerBody, PeerMessage, ReplyKind, RequestKind};
use crate::wire::register::{AcceptorRequest, ProposerRequest, RegisterReply};
use crate::wire::scan::PackedPage;
use crate::wire::sync::{SyncAnswer, SyncAsk, SyncBody};

type Visit<'a> = &'a mut dyn FnMut(Bytes);

impl PeerMessage {
    /// Passes the values in the message to `visit`, in the order of their encoding.
    pub fn for_each_value(&self, visit: Visit<'_>) {
        match &self.body {
            PeerBody::Request(request) => of_request(&request.kind, visit),
            PeerBody::Relay(relay) => of_request(&relay.request.kind, visit),
            PeerBody::Reply(reply) => of_reply(&reply.kind, visit),
            PeerBody::Sync(message) => {
                if let SyncBody::Ask {
                    ask: SyncAsk::Push { entries, .. },
                    ..
                }
                | SyncBody::Answer(
                    SyncAnswer::Records { entries, .. } | SyncAnswer::Vote { entries, .. },
                ) = &message.body
                {
                    of_records(entries.iter().map(|it| &it.record), visit);
                }
            }
            PeerBody::Cluster(_) | PeerBody::Floor(_) => {}
        }
    }
}

fn of_records<'a>(records: impl Iterator<Item = &'a Record>, visit: Visit<'_>) {
    records.for_each(|record| record.for_each_value(visit));
}

fn of_request(kind: &RequestKind, visit: Visit<'_>) {
    match kind {
        RequestKind::Write { record, .. }
        | RequestKind::StandIn { record, .. }
        | RequestKind::Acceptor {
            request:
                AcceptorRequest::Accept { record, .. } | AcceptorRequest::AcceptInReserve { record, .. },
            ..
        } => record.for_each_value(visit),
        RequestKind::Mint { write, .. } => write.record.for_each_value(visit),
        RequestKind::Proposer { request, .. } => match request {
            ProposerRequest::Update(_, update) | ProposerRequest::HeldUpdate(_, _, update) => {
                visit(update.value.clone());
            }
            ProposerRequest::Transaction(request) => {
                let updates = request.ops().iter().filter_map(|(_, it)| it.update());
                updates.for_each(|update| visit(update.value.clone()));
            }
            _ => {}
        },
        _ => {}
    }
}

fn of_reply(kind: &ReplyKind, visit: Visit<'_>) {
    match kind {
        ReplyKind::Scanned(page) | ReplyKind::ScannedShare(PackedPage(page)) => {
            let records = page.entries.iter().filter_map(|it| it.record.as_ref());
            of_records(records, visit);
        }
        ReplyKind::Register(RegisterReply::Transaction(reply)) => match &**reply {
            TxnReply::Locked(results)
            | TxnReply::LockedWith(results, _)
            | TxnReply::Committed { results, .. } => {
                of_records(results.iter().filter_map(|it| it.value.as_ref()), visit);
            }
            TxnReply::Staged(_, record) => record.for_each_value(visit),
            _ => {}
        },
        _ => of_records(kind.value().into_iter(), visit),
    }
}
