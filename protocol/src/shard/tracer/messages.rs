//! Describes peer messages in the terms of a trace.

use crate::conflict::register::Outcome;
use crate::io::trace::CallResult::{self, Done, Failed, State};
use crate::io::trace::{Action, ReplicaState};
use crate::types::record::Record;
use crate::types::version::Digest;
use crate::wire::message::{Refusal, ReplyKind, RequestKind, WritePurpose};
use crate::wire::register::{AcceptorRequest, ProposerRequest, RegisterReply};

/// Returns `None` for requests that traces leave out.
pub(super) fn action(kind: &RequestKind) -> Option<Action> {
    Some(match kind {
        RequestKind::Read {
            digest_only: true, ..
        } => Action::Digest,
        RequestKind::Read { .. } | RequestKind::ReadPart { .. } => Action::Read,
        RequestKind::Write {
            purpose: WritePurpose::Repair,
            ..
        } => Action::Repair,
        RequestKind::Write { .. } | RequestKind::Mint { .. } => Action::Write,
        RequestKind::StandIn { .. } => Action::Hint,
        RequestKind::Proposer {
            request: ProposerRequest::Probe,
            ..
        } => Action::Probe,
        RequestKind::Proposer { .. } => Action::Forward,
        RequestKind::Acceptor { request, .. } => match request {
            AcceptorRequest::Read { with_value: true } | AcceptorRequest::ReadPart(_) => {
                Action::Read
            }
            AcceptorRequest::Read { with_value: false } => Action::Digest,
            AcceptorRequest::Prepare { .. } | AcceptorRequest::QuickPrepare { .. } => {
                Action::Prepare
            }
            AcceptorRequest::Accept { .. }
            | AcceptorRequest::AcceptInReserve { .. }
            | AcceptorRequest::Confirm(_) => Action::Accept,
            AcceptorRequest::Deleted(_) | AcceptorRequest::Archive { .. } => return None,
        },
        RequestKind::List { .. } | RequestKind::Scan(_) | RequestKind::ScanShare(_) => Action::Scan,
        _ => return None,
    })
}

/// Returns `None` if `reply` does not respond to such an action.
pub(super) fn result(action: Action, reply: &ReplyKind) -> Option<CallResult> {
    Some(match (action, reply) {
        (_, ReplyKind::Refused(refusal)) => Failed(reason(*refusal)),
        (_, ReplyKind::Register(reply)) => return register_result(action, reply),
        (Action::Read, ReplyKind::Full { record }) => State(
            record
                .as_ref()
                .map(|it| state(it.digest(), it.is_deletion())),
        ),
        (Action::Read, ReplyKind::Excerpt(excerpt)) => State(Some(state(excerpt.digest, false))),
        (Action::Digest, ReplyKind::Digest { digest }) => State(digest.map(|it| state(it, false))),
        (Action::Write, ReplyKind::Full { record }) => {
            Done("stored", record.as_ref().map(Record::version))
        }
        (Action::Write | Action::Repair, ReplyKind::Written { stored }) => {
            Done("stored", Some(*stored))
        }
        (Action::Hint, ReplyKind::StoodIn) => Done("stored", None),
        (
            Action::Scan,
            ReplyKind::Listed(_) | ReplyKind::Scanned(_) | ReplyKind::ScannedShare(_),
        ) => Done("listed", None),
        (Action::Scan, ReplyKind::Indexing { .. }) => Failed("building its index"),
        _ => return None,
    })
}

fn register_result(action: Action, reply: &RegisterReply) -> Option<CallResult> {
    Some(match (action, reply) {
        (
            Action::Read | Action::Digest,
            RegisterReply::Vote {
                ballot,
                with_value,
                value,
            },
        ) => {
            let is_deletion = *with_value && value.as_ref().is_none_or(Record::is_deletion);
            State(ballot.map(|version| ReplicaState {
                version,
                value_version: value.as_ref().map(Record::version),
                hash: 0,
                is_deletion,
            }))
        }
        (Action::Read, RegisterReply::ExcerptVote(ballot, excerpt)) => State(Some(ReplicaState {
            version: *ballot,
            value_version: Some(excerpt.digest.version),
            hash: 0,
            is_deletion: false,
        })),
        (Action::Read | Action::Digest, RegisterReply::Rejected(_)) => {
            Done("write in progress", None)
        }
        (Action::Read | Action::Digest | Action::Forward, RegisterReply::Transaction(_)) => {
            Done("locked by a transaction", None)
        }
        (Action::Probe, RegisterReply::InProgress(_)) => Done("alive", None),
        (Action::Probe, RegisterReply::Waiting | RegisterReply::Queued) => Done("queued", None),
        (Action::Prepare, RegisterReply::Promised(_)) => Done("promised", None),
        (Action::Prepare, RegisterReply::NotQuickly) => Done("needs a durable promise", None),
        (Action::Accept, RegisterReply::Accepted) => Done("accepted", None),
        (Action::Prepare | Action::Accept, RegisterReply::Rejected(_)) => {
            Failed("has a higher ballot")
        }
        (Action::Forward, RegisterReply::Value(value)) => {
            Done("decided", value.as_ref().map(Record::version))
        }
        (Action::Forward, RegisterReply::Outcome(outcome)) => match outcome {
            Some(Outcome::Written(it) | Outcome::Counted(it, _)) => {
                Done("decided", Some(it.version))
            }
            Some(_) => Done("not applied", None),
            None => Failed("outcome unknown"),
        },
        (Action::Forward, RegisterReply::NoQuorum { .. }) => Failed("no quorum"),
        _ => return None,
    })
}

pub(super) fn hint_result(dropped: Option<&str>) -> CallResult {
    match dropped {
        None => Done("stored", None),
        Some("region" | "residency") => Done("left to anti-entropy", None),
        Some("bytes") => Failed("dropped: too many hints"),
        Some("full") => Failed("dropped: disk full"),
        Some(_) => Failed("dropped: storage error"),
    }
}

fn state(Digest { version, hash }: Digest, is_deletion: bool) -> ReplicaState {
    ReplicaState {
        version,
        value_version: Some(version),
        hash,
        is_deletion,
    }
}

fn reason(refusal: Refusal) -> &'static str {
    match refusal {
        Refusal::RingVersion { .. } | Refusal::Inheriting => "starting, or changing rings",
        Refusal::NotOwner => "not a replica",
        Refusal::Expired => "deadline passed",
        Refusal::DiskFull => "disk full",
        Refusal::Overloaded => "overloaded or stopping",
        Refusal::ClockDrift => "clock drift",
        Refusal::Storage => "storage error",
        Refusal::Closed => "version too old",
        Refusal::TooManySiblings => "too many siblings",
    }
}
