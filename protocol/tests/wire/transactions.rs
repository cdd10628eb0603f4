//! The messages of transactions, as the golden file names them.

use torc_protocol::hlc::Hlc;
use torc_protocol::message::{OpId, PeerBody, ReplyKind, RequestKind};
use torc_protocol::register::{
    Action, Addition, Attempt, Condition, Decide, DecideExtras, Decision, Expiry, FailureCause,
    KeptResults, Lease, Lifetime, ProposerRequest, RegisterReply, Tags, TxnAction, TxnFailure,
    TxnReply, TxnRequest, TxnResult, Update, UpdateId,
};

use crate::samples::{digest, key, reply, request, value};

fn ask(inner: TxnRequest) -> PeerBody {
    request(RequestKind::Proposer {
        key: key(),
        request: ProposerRequest::Transaction(Box::new(inner)),
    })
}

fn say(inner: TxnReply) -> PeerBody {
    reply(ReplyKind::Register(RegisterReply::Transaction(Box::new(
        inner,
    ))))
}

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

pub(crate) fn replay_samples() -> Vec<(&'static str, PeerBody)> {
    let mut results = KeptResults::default();
    let result = TxnResult {
        existed: true,
        digest: Some(digest()),
        expiry: Some(4),
        number: Some(-5),
        value: Some(value()),
    };
    results.add([(1, &result)]);
    let update = Update {
        expiry: Expiry::KeepOrAt(2),
        ..Update::new(Action::Put)
    };
    let decide = Decide {
        attempt: Attempt {
            id: UpdateId {
                version: digest().version,
                oldest_open: Hlc(1),
            },
            priority: Hlc(2),
            primary: b"p".to_vec(),
        },
        ops: vec![(0, TxnAction::Write(update))],
        locked: Vec::new(),
        writes: true,
        failure: None,
        idempotency: Some((6, 7)),
    };
    let extras = DecideExtras {
        results: results.clone(),
        fence: 8,
        lifetimes: vec![Lifetime::Expires(9)],
    };
    // The idempotency key 9, the fingerprint 8, the end of the window 7, `Decision::CommittedWithResults`, and 2 bytes.
    let stored = [9, 8, 7, 9, 7, 2, 5, 6];
    let (receipt, _) =
        bincode::decode_from_slice(&stored, bincode::config::standard()).expect("a receipt");
    let (key, fingerprint) = (6, 7);
    vec![
        (
            "txn decide with",
            ask(TxnRequest::DecideWith(decide, extras)),
        ),
        ("txn look up", ask(TxnRequest::LookUp { key, fingerprint })),
        ("txn expire", ask(TxnRequest::Expire(3))),
        (
            "txn locked with",
            say(TxnReply::LockedWith(Vec::new(), Lifetime::Expired(3))),
        ),
        ("txn replayed", say(TxnReply::Replayed(results))),
        (
            "txn fenced",
            say(TxnReply::Ended(Some(Decision::Fenced(3)))),
        ),
        (
            "txn partly expired",
            say(TxnReply::Ended(Some(Decision::PartlyExpired(3)))),
        ),
        (
            "archived results",
            reply(ReplyKind::Register(RegisterReply::Archived(vec![receipt]))),
        ),
        (
            "register waiting",
            reply(ReplyKind::Register(RegisterReply::Waiting)),
        ),
    ]
}

pub(crate) fn busy_key_samples() -> Vec<(&'static str, PeerBody)> {
    let propose = |inner| {
        request(RequestKind::Proposer {
            key: key(),
            request: inner,
        })
    };
    let id = UpdateId {
        version: digest().version,
        oldest_open: Hlc(1),
    };
    let lease = Lease {
        op: OpId(2),
        priority: Hlc(3),
        for_us: 4,
    };
    let addition = Addition {
        by: -5,
        min: Some(6),
        max: Some(7),
        is_strict: true,
    };
    let condition = Condition {
        if_match: Some(Tags::Equal(b"v".to_vec(), Some(vec![digest()]))),
        if_none_match: None,
    };
    let update = || {
        Box::new(Update {
            condition: condition.clone(),
            ..Update::new(Action::Add(addition))
        })
    };
    vec![
        (
            "value conditions",
            propose(ProposerRequest::Update(id, update())),
        ),
        (
            "hold",
            propose(ProposerRequest::Hold {
                lease,
                kind: torc_protocol::wire::register::HoldKind::Exclusive,
            }),
        ),
        (
            "held update",
            propose(ProposerRequest::HeldUpdate(Hlc(3), id, update())),
        ),
        (
            "abort if idle",
            propose(ProposerRequest::AbortIfIdle(id, Hlc(3))),
        ),
        ("renew", request(RequestKind::Renew(lease))),
        (
            "held",
            reply(ReplyKind::Register(RegisterReply::Held(
                Some(value()),
                true,
            ))),
        ),
        ("queued", reply(ReplyKind::Register(RegisterReply::Queued))),
        ("txn validating", say(TxnReply::Validating)),
    ]
}
