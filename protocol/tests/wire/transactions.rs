//! The messages of transactions, as the golden file names them.

use torc_protocol::hlc::Hlc;
use torc_protocol::message::{PeerBody, ReplyKind, RequestKind};
use torc_protocol::register::{
    Action, Attempt, Condition, Decide, Decision, FailureCause, ProposerRequest, RegisterReply,
    TxnAction, TxnFailure, TxnReply, TxnRequest, TxnResult, Update, UpdateId,
};

use crate::samples::{digest, key, reply, request, value};

pub(crate) fn samples() -> Vec<(&'static str, PeerBody)> {
    let id = UpdateId {
        version: digest().version,
        oldest_open: Hlc(1),
    };
    let attempt = || Attempt {
        id,
        priority: Hlc(2),
        primary: b"p".to_vec(),
    };
    let ops = vec![
        (0, TxnAction::Get(Condition::default())),
        (1, TxnAction::Check(Condition::default())),
        (3, TxnAction::Write(Update::new(Action::Delete))),
    ];
    let failure = TxnFailure {
        index: 3,
        cause: FailureCause::TooLarge,
    };
    let result = TxnResult {
        existed: true,
        digest: Some(digest()),
        expiry: Some(4),
        number: Some(-5),
        value: Some(value()),
    };
    let locked = vec![b"k".to_vec()];
    let decide = Decide {
        attempt: attempt(),
        ops: ops.clone(),
        locked: locked.clone(),
        writes: true,
        failure: Some(failure),
        idempotency: Some((6, 7)),
    };
    let ask = |inner| {
        request(RequestKind::Proposer {
            key: key(),
            request: ProposerRequest::Transaction(Box::new(inner)),
        })
    };
    let say = |inner| {
        reply(ReplyKind::Register(RegisterReply::Transaction(Box::new(
            inner,
        ))))
    };
    let (commit, results) = (true, Vec::new());
    vec![
        ("txn lock", ask(TxnRequest::Lock(attempt(), ops))),
        ("txn decide", ask(TxnRequest::Decide(decide))),
        ("txn abort", ask(TxnRequest::Abort(id))),
        ("txn status", ask(TxnRequest::Status(id))),
        ("txn resolve", ask(TxnRequest::Resolve { id, commit })),
        ("txn forget", ask(TxnRequest::Forget(id))),
        ("txn read stored", ask(TxnRequest::ReadStored)),
        ("txn locked", say(TxnReply::Locked(vec![result]))),
        ("txn lock failed", say(TxnReply::LockFailed(failure))),
        (
            "txn committed",
            say(TxnReply::Committed { locked, results }),
        ),
        ("txn ended", say(TxnReply::Ended(Some(Decision::ReadOnly)))),
        ("txn undecided", say(TxnReply::Undecided)),
        ("txn removed", say(TxnReply::Removed { found: true })),
        ("txn blocked", say(TxnReply::Blocked(attempt()))),
        ("txn staged", say(TxnReply::Staged(attempt(), value()))),
    ]
}
