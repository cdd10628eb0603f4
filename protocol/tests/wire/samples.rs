//! One message of every kind, as the golden file names them.

use bytes::Bytes;
use torc_protocol::agree::Ballot;
use torc_protocol::cluster_admin::Progress;
use torc_protocol::cluster_message::{ClusterMessage, JoinRefusal, Standing};
use torc_protocol::floor_message::{FloorAnswer, FloorAsk, FloorBody, FloorMessage, FloorRefusal};
use torc_protocol::hlc::Hlc;
use torc_protocol::message::{
    Cursor, ListEntry, Listed, OpId, PeerBody, PeerMessage, RecordKey, Refusal, Reply, ReplyKind,
    Request, RequestKind, WritePurpose,
};
use torc_protocol::record::{Parts, Record};
use torc_protocol::siblings::{Causal, Content, Dot, Sibling, Siblings};
use torc_protocol::sync_message::{
    Root, SyncAnswer, SyncAsk, SyncBody, SyncEntry, SyncMessage, SyncRefusal,
};
use torc_protocol::version::{Digest, Version};
use torc_protocol::wire::change_log::{LogEntry, LogPage, LogRequest, PageEnd};
use torc_protocol::wire::{self, Blob};
use torc_ring::{
    BucketId, ClusterId, Config, ConfigVersion, Member, NodeId, PartitionId, RingVersion, Secret,
    Token,
};

pub(crate) fn blob(bytes: &'static [u8]) -> Blob {
    Blob(Bytes::from_static(bytes))
}

fn version() -> Version {
    Version {
        hlc: Hlc(0x0102),
        node: NodeId(3),
    }
}

pub(crate) fn digest() -> Digest {
    Digest {
        version: version(),
        hash: 0x0a0b,
    }
}

pub(crate) fn key() -> RecordKey {
    RecordKey {
        bucket: BucketId(1),
        token: Token(0x10),
        key: Bytes::from_static(b"key"),
    }
}

pub(crate) fn value() -> Record {
    Record::value(Parts {
        version: version(),
        expiry: Some(9),
        content_type: b"t",
        value: b"v",
    })
}

pub(crate) fn siblings() -> Record {
    let mut set = Siblings::default();
    let content = Content {
        content_type: Bytes::new(),
        value: Bytes::from_static(b"v"),
    };
    let sibling = Sibling {
        write: 7,
        expiry: None,
        content: Some(content),
    };
    set.write(
        &Causal::new(),
        Dot {
            node: NodeId(3),
            epoch: 1,
            hlc: Hlc(5),
        },
        sibling,
    );
    set.to_record().expect("encodes")
}

pub(crate) fn member() -> Member {
    Member {
        id: NodeId(4),
        name: "n".into(),
        zone: "z".into(),
        weight: 100,
        peer: "h:1".into(),
        http: "h:2".into(),
        region: torc_ring::DEFAULT_REGION.to_owned(),
    }
}

pub(crate) fn config() -> Config {
    Config::bootstrap(ClusterId(1), (2, Secret([3; 32])), 4, member())
}

fn cursor() -> Cursor {
    Cursor {
        token: Token(0x20),
        key: blob(b"c"),
    }
}

fn ballot() -> Ballot {
    Ballot {
        hlc: Hlc(0x30),
        node: NodeId(3),
    }
}

fn standing() -> Standing {
    Standing {
        cluster: Some(ClusterId(1)),
        decided: ConfigVersion(3),
        applied: ConfigVersion(2),
        bound: Hlc(0x40),
    }
}

pub(crate) fn request(kind: RequestKind) -> PeerBody {
    let trace = blob(b"id");
    PeerBody::Request(Request {
        op: OpId(0x50),
        ring: RingVersion(2),
        remaining_us: 1_000,
        trace,
        kind,
    })
}

pub(crate) fn reply(kind: ReplyKind) -> PeerBody {
    PeerBody::Reply(Reply {
        op: OpId(0x50),
        ring: RingVersion(2),
        floor: Hlc(0x60),
        kind,
    })
}

fn requests() -> Vec<(&'static str, PeerBody)> {
    let write = |record, purpose| RequestKind::Write {
        key: key(),
        record,
        purpose,
        fsync: true,
        floor: Hlc(0x60),
    };
    let after = Some(cursor());
    let (bucket, partition) = (BucketId(1), PartitionId(6));
    vec![
        ("write", request(write(value(), WritePurpose::Client))),
        (
            "write hint",
            request(write(Record::tombstone(version()), WritePurpose::Hint)),
        ),
        (
            "write repair",
            request(write(siblings(), WritePurpose::Repair)),
        ),
        (
            "stand in",
            request(RequestKind::StandIn {
                target: NodeId(8),
                key: key(),
                record: value(),
            }),
        ),
        (
            "read",
            request(RequestKind::Read {
                key: key(),
                digest_only: true,
            }),
        ),
        (
            "list",
            request(RequestKind::List {
                bucket,
                partition,
                after,
                prefix: blob(b"p"),
                limit: 5,
            }),
        ),
        (
            "watch",
            request(RequestKind::Watch {
                key: key(),
                known: Some(digest()),
            }),
        ),
    ]
}

fn replies() -> Vec<(&'static str, PeerBody)> {
    let entry = ListEntry {
        at: cursor(),
        digest: digest(),
        live: true,
        expiry: 0,
        value_len: 3,
    };
    let listed = Listed {
        entries: vec![entry],
        reached: Some(cursor()),
    };
    let refused = |refusal| reply(ReplyKind::Refused(refusal));
    vec![
        ("written", reply(ReplyKind::Written { stored: version() })),
        ("stood in", reply(ReplyKind::StoodIn)),
        (
            "full",
            reply(ReplyKind::Full {
                record: Some(value()),
            }),
        ),
        ("full nothing", reply(ReplyKind::Full { record: None })),
        (
            "digest",
            reply(ReplyKind::Digest {
                digest: Some(digest()),
            }),
        ),
        ("listed", reply(ReplyKind::Listed(listed))),
        ("changed", reply(ReplyKind::Changed)),
        (
            "refused ring version",
            refused(Refusal::RingVersion {
                config: ConfigVersion(3),
            }),
        ),
        ("refused not owner", refused(Refusal::NotOwner)),
        ("refused expired", refused(Refusal::Expired)),
        ("refused disk full", refused(Refusal::DiskFull)),
        ("refused overloaded", refused(Refusal::Overloaded)),
        ("refused clock drift", refused(Refusal::ClockDrift)),
        ("refused storage", refused(Refusal::Storage)),
        ("refused closed", refused(Refusal::Closed)),
        ("refused inheriting", refused(Refusal::Inheriting)),
    ]
}

fn cluster() -> Vec<(&'static str, ClusterMessage)> {
    let encoded = Blob(wire::encode_config(&config()).expect("encodes"));
    let (version, ring) = (ConfigVersion(2), RingVersion(2));
    let refused = |refusal| ClusterMessage::JoinRefused { refusal };
    let join = ClusterMessage::Join {
        protocol: 1,
        version,
        cluster: ClusterId(1),
        member: member(),
        replaces: Some("node-9".into()),
    };
    let progress = Progress {
        covered: true,
        done: 3,
        total: 5,
        bytes: 7,
    };
    let configs = vec![encoded.clone(), blob(b"any bytes")];
    vec![
        (
            "ping",
            ClusterMessage::Ping {
                seq: 1,
                standing: standing(),
            },
        ),
        (
            "pong",
            ClusterMessage::Pong {
                seq: 1,
                wall: 9,
                standing: Standing {
                    cluster: None,
                    ..standing()
                },
            },
        ),
        (
            "start check",
            ClusterMessage::StartCheck {
                bound: Hlc(1),
                cluster: ClusterId(1),
            },
        ),
        (
            "start checked",
            ClusterMessage::StartChecked {
                bound: Hlc(1),
                remembered: Hlc(2),
            },
        ),
        (
            "foreign",
            ClusterMessage::Foreign {
                cluster: ClusterId(1),
            },
        ),
        (
            "fetch",
            ClusterMessage::Fetch {
                after: Some(version),
            },
        ),
        (
            "configs",
            ClusterMessage::Configs {
                oldest: ConfigVersion(1),
                latest: version,
                configs,
            },
        ),
        ("join", join),
        ("join busy", ClusterMessage::JoinBusy),
        (
            "join refused protocol",
            refused(JoinRefusal::Protocol {
                cluster: 2,
                joiner: 1,
            }),
        ),
        (
            "join refused other cluster",
            refused(JoinRefusal::OtherCluster {
                theirs: ClusterId(1),
                ours: ClusterId(2),
            }),
        ),
        (
            "join refused name taken",
            refused(JoinRefusal::NameTaken { name: "n".into() }),
        ),
        (
            "join refused address taken",
            refused(JoinRefusal::AddressTaken {
                address: "h:1".into(),
            }),
        ),
        ("join refused bad member", refused(JoinRefusal::BadMember)),
        (
            "join refused too many members",
            refused(JoinRefusal::TooManyMembers { count: 1_000 }),
        ),
        (
            "join refused no such member",
            refused(JoinRefusal::NoSuchMember { name: "n".into() }),
        ),
        (
            "join refused alive",
            refused(JoinRefusal::Alive { name: "n".into() }),
        ),
        ("join refused aborted", refused(JoinRefusal::Aborted)),
        (
            "join refused unreachable",
            refused(JoinRefusal::Unreachable {
                address: "h:1".into(),
                reached: 1,
                members: 3,
            }),
        ),
        (
            "probe",
            ClusterMessage::Probe {
                change: 5,
                joiners: vec![member()],
            },
        ),
        (
            "probed",
            ClusterMessage::Probed {
                change: 5,
                reached: vec![NodeId(4)],
            },
        ),
        ("lost", ClusterMessage::Lost { above: ring }),
        ("recovered", ClusterMessage::Recovered { ring }),
        (
            "prepare",
            ClusterMessage::Prepare {
                version,
                ballot: ballot(),
            },
        ),
        (
            "promise",
            ClusterMessage::Promise {
                version,
                ballot: ballot(),
                accepted: Some((ballot(), encoded.clone())),
            },
        ),
        (
            "accept",
            ClusterMessage::Accept {
                ballot: ballot(),
                config: encoded.clone(),
            },
        ),
        (
            "accepted",
            ClusterMessage::Accepted {
                version,
                ballot: ballot(),
            },
        ),
        (
            "rejected",
            ClusterMessage::Rejected {
                version,
                ballot: ballot(),
                promised: ballot(),
            },
        ),
        ("learn", ClusterMessage::Learn { config: encoded }),
        ("learned", ClusterMessage::Learned { version }),
        ("ask", ClusterMessage::Ask { ring, drives: true }),
        ("progress", ClusterMessage::Progress { ring, progress }),
    ]
}

pub(crate) fn sync(body: SyncBody) -> PeerBody {
    PeerBody::Sync(SyncMessage {
        session: OpId(0x70),
        number: 3,
        ring: RingVersion(2),
        partition: PartitionId(6),
        floor: Hlc(0x60),
        body,
    })
}

fn floors() -> Vec<(&'static str, PeerBody)> {
    let floor = |body| {
        PeerBody::Floor(FloorMessage {
            op: OpId(0x80),
            ring: RingVersion(2),
            bucket: BucketId(1),
            partition: PartitionId(6),
            floor: Hlc(0x60),
            body,
        })
    };
    let ask = |ask| floor(FloorBody::Ask(ask));
    let answer = |answer| floor(FloorBody::Answer(answer));
    let refused = |refusal| answer(FloorAnswer::Refused(refusal));
    let (to, upto) = (Hlc(0x61), Hlc(0x62));
    vec![
        ("floor limit", ask(FloorAsk::Limit)),
        ("floor confirm", ask(FloorAsk::Confirm { to })),
        ("floor close", ask(FloorAsk::Close { to })),
        ("floor compare", ask(FloorAsk::Compare { to })),
        ("floor raise", ask(FloorAsk::Raise { to })),
        ("floor inherit", ask(FloorAsk::Inherit)),
        ("floor limited", answer(FloorAnswer::Limit { upto })),
        ("floor done", answer(FloorAnswer::Done)),
        ("floor closed", answer(FloorAnswer::Closed { upto })),
        (
            "floor refused ring version",
            refused(FloorRefusal::RingVersion),
        ),
        ("floor refused not owner", refused(FloorRefusal::NotOwner)),
        ("floor refused not ready", refused(FloorRefusal::NotReady)),
        ("floor refused uneven", refused(FloorRefusal::Uneven)),
        ("floor refused too young", refused(FloorRefusal::TooYoung)),
        ("floor refused hints", refused(FloorRefusal::Hints)),
        ("floor refused failed", refused(FloorRefusal::Failed)),
    ]
}

fn syncs() -> Vec<(&'static str, PeerBody)> {
    let ask = |ask| {
        sync(SyncBody::Ask {
            remaining_us: 1_000,
            ask,
        })
    };
    let answer = |answer| sync(SyncBody::Answer(answer));
    let refused = |refusal| answer(SyncAnswer::Refused(refusal));
    let bucket = BucketId(1);
    let entry = SyncEntry {
        at: cursor(),
        record: value(),
    };
    let root = Root {
        sum: 5,
        depth: 2,
        keys: 9,
        floor: Hlc(0x60),
        whole: true,
    };
    vec![
        (
            "sync roots",
            ask(SyncAsk::Roots {
                buckets: vec![bucket],
            }),
        ),
        (
            "sync sums",
            ask(SyncAsk::Sums {
                bucket,
                depth: 2,
                nodes: vec![1, 3],
            }),
        ),
        (
            "sync digests",
            ask(SyncAsk::Digests {
                bucket,
                range: (Token(1), Token(9)),
                after: Some(cursor()),
            }),
        ),
        (
            "sync pull",
            ask(SyncAsk::Pull {
                bucket,
                keys: vec![cursor()],
            }),
        ),
        (
            "sync push",
            ask(SyncAsk::Push {
                bucket,
                entries: vec![entry.clone()],
            }),
        ),
        (
            "sync page",
            ask(SyncAsk::Page {
                bucket,
                after: None,
            }),
        ),
        ("sync verified", ask(SyncAsk::Verified { age_us: 7 })),
        ("sync doubt", ask(SyncAsk::Doubt { node: NodeId(8) })),
        ("sync roots answered", answer(SyncAnswer::Roots(vec![root]))),
        (
            "sync sums answered",
            answer(SyncAnswer::Sums {
                depth: 2,
                sums: vec![6, 7],
            }),
        ),
        (
            "sync digests answered",
            answer(SyncAnswer::Digests {
                entries: vec![(cursor(), digest())],
                reached: None,
            }),
        ),
        (
            "sync records answered",
            answer(SyncAnswer::Records {
                entries: vec![entry],
                reached: Some(cursor()),
            }),
        ),
        ("sync stored", answer(SyncAnswer::Stored)),
        ("sync noted", answer(SyncAnswer::Noted)),
        (
            "sync refused ring version",
            refused(SyncRefusal::RingVersion {
                config: ConfigVersion(3),
            }),
        ),
        ("sync refused not drained", refused(SyncRefusal::NotDrained)),
        ("sync refused not owner", refused(SyncRefusal::NotOwner)),
        (
            "sync refused busy",
            refused(SyncRefusal::Busy { after_us: 5 }),
        ),
        ("sync refused failed", refused(SyncRefusal::Failed)),
    ]
}

fn sibling_writes() -> Vec<(&'static str, PeerBody)> {
    let write = torc_protocol::message::SiblingWrite {
        record: Record::tombstone(siblings().version()),
        seen: siblings().sibling_context().dots().collect(),
        fsync: true,
        limit: torc_protocol::siblings::SiblingLimit::Write,
    };
    let copy = torc_protocol::message::SiblingWrite {
        limit: torc_protocol::siblings::SiblingLimit::Copy,
        ..write.clone()
    };
    let mint = |write| request(RequestKind::Mint { key: key(), write });
    vec![
        ("mint", mint(write)),
        ("mint a copy", mint(copy)),
        (
            "refused too many siblings",
            reply(ReplyKind::Refused(Refusal::TooManySiblings)),
        ),
    ]
}

fn scans() -> Vec<(&'static str, PeerBody)> {
    use torc_protocol::key_range::KeyRange;
    use torc_protocol::wire::scan::{ScanEntry, ScanPage, ScanRequest};

    let range = KeyRange {
        delimiter: "/".into(),
        reverse: true,
        ..KeyRange::prefixed("a/".into())
    };
    let (bucket, record) = (key().bucket, siblings());
    let scan = ScanRequest {
        bucket,
        range: range.clone(),
        limit: 7,
        values: true,
        now_micros: 9,
    };
    let entry = ScanEntry {
        key: blob(b"a/k"),
        digest: digest(),
        is_vote: true,
        live: record.summary(0),
        record: Some(record),
    };
    let page = ScanPage {
        entries: vec![entry],
        next: Some(blob(b"a/k")),
    };
    vec![
        ("scan", request(RequestKind::Scan(Box::new(scan)))),
        (
            "watch range",
            request(RequestKind::WatchRange {
                bucket,
                range: Box::new(range),
                watcher: 5,
            }),
        ),
        ("scanned", reply(ReplyKind::Scanned(page))),
        ("indexing", reply(ReplyKind::Indexing { permille: 250 })),
    ]
}

fn change_logs() -> Vec<(&'static str, PeerBody)> {
    let read = Box::new(LogRequest {
        bucket: BucketId(1),
        after: Some(7),
        prefix: blob(b"a/"),
        limit: 100,
    });
    let page = LogPage {
        after: Some(7),
        entries: vec![LogEntry {
            position: 8,
            version_micros: 9,
            record_len: 40,
            key: blob(b"a/k"),
        }],
        next: 10,
        end: PageEnd::LogEnd,
    };
    vec![
        ("read log", request(RequestKind::ReadLog(read.clone()))),
        ("await log", request(RequestKind::AwaitLog(read))),
        ("log", reply(ReplyKind::Log(Box::new(page)))),
    ]
}

fn registers() -> Vec<(&'static str, PeerBody)> {
    use torc_protocol::register::{
        AcceptorRequest as A, Action, Outcome, ProposerRequest as P, RegisterReply as R,
        RoundContext, State, Tags, Update, UpdateId,
    };

    let (ballot, clock) = (version(), version().hlc);
    let id = UpdateId {
        version: version(),
        oldest_open: Hlc(1),
    };
    let mut update = Update::new(Action::Increment(-2));
    update.condition.if_none_match = Some(Tags::OneOf(vec![digest()]));
    update.idempotency_key = Some(9);
    let mut state = State::absent(Hlc(0));
    state.apply(
        id,
        &update,
        &RoundContext {
            wall: 5,
            hlc: clock,
            skew_max: 0,
            revision_floor: 6,
            default_ttl_ms: Some(7),
        },
    );
    let record = state.to_record(ballot);
    let acceptor = |inner| {
        request(RequestKind::Acceptor {
            key: key(),
            request: inner,
        })
    };
    let proposer = |inner| {
        request(RequestKind::Proposer {
            key: key(),
            request: inner,
        })
    };
    let replied = |inner| reply(ReplyKind::Register(inner));
    vec![
        ("acceptor read", acceptor(A::Read { with_value: true })),
        (
            "acceptor prepare",
            acceptor(A::Prepare {
                ballot,
                for_deletion: true,
                clock,
            }),
        ),
        (
            "acceptor quick prepare",
            acceptor(A::QuickPrepare { ballot, clock }),
        ),
        ("register not quickly", replied(R::NotQuickly)),
        ("acceptor accept", acceptor(A::Accept { record, clock })),
        ("acceptor confirm", acceptor(A::Confirm(ballot))),
        ("acceptor deleted", acceptor(A::Deleted(digest()))),
        ("proposer read", proposer(P::Read)),
        ("proposer update", proposer(P::Update(id, Box::new(update)))),
        ("proposer probe", proposer(P::Probe)),
        (
            "register vote",
            replied(R::Vote {
                ballot: Some(ballot),
                with_value: false,
                value: None,
            }),
        ),
        ("register promised", replied(R::Promised(None))),
        ("register accepted", replied(R::Accepted)),
        ("register rejected", replied(R::Rejected(ballot))),
        ("register value", replied(R::Value(Some(value())))),
        (
            "register outcome",
            replied(R::Outcome(Some(Outcome::TooManyKeys))),
        ),
        ("register in progress", replied(R::InProgress(true))),
        (
            "register no quorum",
            replied(R::NoQuorum {
                received: 1,
                disk_full: true,
            }),
        ),
    ]
}

fn removals_on_full_disks() -> Vec<(&'static str, PeerBody)> {
    use torc_protocol::register::{
        AcceptorRequest, Action, ProposerRequest, State, Update, UpdateId,
    };

    let id = UpdateId {
        version: version(),
        oldest_open: Hlc(1),
    };
    let shrink = RequestKind::Proposer {
        key: key(),
        request: ProposerRequest::Update(id, Box::new(Update::new(Action::Shrink))),
    };
    let accept = RequestKind::Acceptor {
        key: key(),
        request: AcceptorRequest::AcceptInReserve {
            record: State::absent(Hlc(0)).to_record(version()),
            clock: version().hlc,
        },
    };
    vec![
        ("update shrink", request(shrink)),
        ("acceptor accept in reserve", request(accept)),
    ]
}

fn expiry_updates() -> Vec<(&'static str, PeerBody)> {
    use torc_protocol::register::{
        Action, Expiry, Outcome, ProposerRequest, RegisterReply, Update, UpdateId,
    };

    let id = UpdateId {
        version: version(),
        oldest_open: Hlc(1),
    };
    let update = |action, expiry| {
        let update = Update {
            expiry,
            ..Update::new(action)
        };
        request(RequestKind::Proposer {
            key: key(),
            request: ProposerRequest::Update(id, Box::new(update)),
        })
    };
    let absent = RegisterReply::Outcome(Some(Outcome::Absent));
    vec![
        (
            "update keep ttl",
            update(Action::Put, Expiry::Keep(Some(7))),
        ),
        ("update expire", update(Action::Expire, Expiry::At(0))),
        ("register absent", reply(ReplyKind::Register(absent))),
    ]
}

fn receipt_archive() -> Vec<(&'static str, PeerBody)> {
    use torc_protocol::register::{AcceptorRequest, ArchiveRequest, KeyedReceipt, RegisterReply};

    // The idempotency key 9, the fingerprint 8, the end of the window 7, and `Outcome::Overflow`.
    let decoded = bincode::decode_from_slice(&[9, 8, 7, 4], bincode::config::standard());
    let (receipt, _) = decoded.expect("a receipt");
    let archive = AcceptorRequest::Archive {
        ballot: version(),
        clock: Hlc(1),
        request: Box::new(ArchiveRequest {
            store: vec![KeyedReceipt::clone(&receipt)],
            find: vec![6],
        }),
    };
    let archived = RegisterReply::Archived(vec![receipt]);
    vec![
        (
            "acceptor archive",
            request(RequestKind::Acceptor {
                key: key(),
                request: archive,
            }),
        ),
        ("register archived", reply(ReplyKind::Register(archived))),
    ]
}

fn read_only() -> Vec<(&'static str, PeerBody)> {
    use torc_protocol::register::{Outcome, RegisterReply};

    let refused = RegisterReply::Outcome(Some(Outcome::ReadOnly));
    vec![
        ("quiesce", request(RequestKind::Quiesce(key().bucket))),
        (
            "quiesced",
            reply(ReplyKind::Quiesced {
                shard: 1,
                shards: 4,
            }),
        ),
        ("register read only", reply(ReplyKind::Register(refused))),
    ]
}

/// One of every kind of message.
pub(crate) fn samples() -> Vec<(&'static str, PeerMessage)> {
    let cluster = cluster()
        .into_iter()
        .map(|(name, message)| (name, PeerBody::Cluster(message)));
    let bodies = requests()
        .into_iter()
        .chain(replies())
        .chain(cluster)
        .chain(syncs())
        .chain(floors())
        .chain(registers())
        .chain(sibling_writes())
        .chain(scans())
        .chain(expiry_updates())
        .chain(receipt_archive())
        .chain(read_only())
        .chain(crate::transactions::samples())
        .chain(change_logs())
        .chain(crate::regions::samples(requests().remove(0).1, member()))
        .chain(crate::regions::catch_up())
        .chain(crate::transactions::replay_samples())
        .chain(crate::transactions::busy_key_samples())
        .chain(crate::delegation::samples())
        .chain(crate::stripes::samples())
        .chain(crate::snapshots::samples())
        .chain(crate::shares::samples())
        .chain(crate::absent::samples())
        .chain(removals_on_full_disks())
        .chain(crate::journals::samples())
        .chain(crate::parts::samples());
    bodies
        .map(|(name, body)| {
            (
                name,
                PeerMessage {
                    hlc: Hlc(0x60),
                    body,
                },
            )
        })
        .collect()
}
