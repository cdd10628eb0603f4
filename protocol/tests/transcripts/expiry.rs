//! Updates that keep or change a register's expiry, and watches of values that expire.

use bytes::Bytes;
use torc_protocol::client::{ClientError, ClientOp, ClientReply, ClientRequest, RequestId};
use torc_protocol::record::Record;
use torc_protocol::register::{Action, Expiry, Outcome, Update};
use torc_protocol::shard_io::{Input, View};
use torc_protocol::siblings::Causal;
use torc_protocol::time::{MS, SECOND};
use torc_protocol::version::Digest;
use torc_ring::{BucketId, ClusterVersion, ConflictMode, Feature, NodeId, PartitionId};

use crate::nodes::{A, B, C, Cluster, get, put, stored};

const MODES: [ConflictMode; 3] = [
    ConflictMode::Lww,
    ConflictMode::Siblings,
    ConflictMode::Linearizable,
];

fn cluster(mode: ConflictMode) -> Cluster {
    let mut cluster = Cluster::with_bits(3, 0);
    finalize(&mut cluster, mode, ClusterVersion::LATEST);
    cluster
}

fn finalize(cluster: &mut Cluster, mode: ConflictMode, version: ClusterVersion) {
    let mut config = cluster.view(A).config.finalized(version);
    config.buckets[0].conflict = mode;
    let view = View::new(config);
    for node in cluster.ids() {
        cluster.apply_view(node, &view);
    }
    cluster.settle();
}

fn update(action: Action, expiry: Expiry) -> ClientOp {
    ClientOp::Update {
        key: "k".into(),
        update: Box::new(Update {
            expiry,
            ..Update::new(action)
        }),
    }
}

/// Takes 250 ms.
fn run(cluster: &mut Cluster, node: NodeId, op: ClientOp) -> ClientReply {
    let request = cluster.client(node, op);
    cluster.advance(250 * MS);
    cluster.reply(request).expect("a reply")
}

fn read(cluster: &mut Cluster, node: NodeId) -> Record {
    match run(cluster, node, get(b"k")) {
        ClientReply::Found {
            record: Some(record),
            ..
        } => record,
        other => panic!("{other:?}"),
    }
}

fn write(cluster: &mut Cluster, mode: ConflictMode, bytes: &[u8], ttl_ms: u64) {
    let mut op = put(b"k", bytes);
    if let ClientOp::Put { value, .. } = &mut op {
        value.as_mut().unwrap().ttl_ms = Some(ttl_ms);
    }
    if mode == ConflictMode::Siblings {
        op = op.replacing(Causal::new());
    }
    stored(Some(run(cluster, A, op))).expect("written");
}

fn watch(cluster: &mut Cluster, number: u64, known: Digest) -> RequestId {
    let id = RequestId(1_000 + number);
    let request = ClientRequest {
        deadline: cluster.now.mono.plus(30 * SECOND),
        overtime: 0,
        trace: Bytes::new(),
        bucket: BucketId(1),
        op: ClientOp::Watch {
            key: "k".into(),
            r: None,
            known: Some(known),
        },
    };
    cluster.input(B, Input::Client(id, request));
    cluster.settle();
    id
}

/// Returns the digest that a watcher's ETag is made of.
fn seen(cluster: &Cluster, watch: RequestId) -> Digest {
    match cluster.reply(watch) {
        Some(ClientReply::Found {
            record: Some(record),
            now_micros,
        }) => record.digest_at(now_micros),
        other => panic!("{other:?}"),
    }
}

fn advance_to(cluster: &mut Cluster, wall: u64) {
    cluster.advance(wall - cluster.now.wall.0);
}

#[test]
fn keep_ttl_ends_a_counter_window_on_time() {
    let mut cluster = cluster(ConflictMode::Linearizable);
    let counts = [A, B, C, A, B, C, A].map(|node| {
        let incr = update(Action::Increment(1), Expiry::Keep(Some(700)));
        match run(&mut cluster, node, incr) {
            ClientReply::Updated(Outcome::Counted(_, count)) => count,
            other => panic!("{other:?}"),
        }
    });
    assert_eq!(counts, [1, 2, 3, 1, 2, 3, 1]);
}

#[test]
fn expire_changes_only_a_live_keys_expiry() {
    let mut cluster = cluster(ConflictMode::Linearizable);
    let expire = |expiry| update(Action::Expire, expiry);
    let absent = ClientReply::Updated(Outcome::Absent);
    assert_eq!(run(&mut cluster, B, expire(Expiry::At(0))), absent);

    write(&mut cluster, ConflictMode::Linearizable, b"v", 1_000);
    let kept = stored(Some(run(&mut cluster, C, expire(Expiry::At(0)))));
    cluster.advance(2 * SECOND);
    let record = read(&mut cluster, B);
    assert_eq!(
        (record.value_bytes(), record.expiry(), Some(record.digest())),
        ("v".into(), None, kept)
    );

    run(&mut cluster, A, expire(Expiry::After(100)));
    assert_eq!(run(&mut cluster, B, expire(Expiry::At(0))), absent);
    assert!(!read(&mut cluster, C).is_visible(0));
}

#[test]
fn an_expire_that_fails_over_extends_the_ttl_once() {
    let mut cluster = cluster(ConflictMode::Linearizable);
    let owners = cluster.view(A).ring.owners(3, PartitionId(0)).to_vec();
    let [first, second, third] = owners[..] else {
        panic!("three owners")
    };
    write(&mut cluster, ConflictMode::Linearizable, b"v", 5_000);
    cluster.cut(first, second);
    cluster.hold_commits(&[first]);
    let proposed_at = cluster.now.wall.0;
    let request = cluster.client(third, update(Action::Expire, Expiry::After(9_000)));
    cluster.settle();
    assert_eq!(cluster.reply(request), None);

    cluster.isolate(first);
    cluster.advance(150 * MS);
    let record = read(&mut cluster, second);
    assert_eq!(stored(cluster.reply(request)), Some(record.digest()));
    assert_eq!(record.expiry(), Some(proposed_at + 9 * SECOND));
}

#[test]
fn expiry_updates_need_a_finalized_upgrade() {
    let mode = ConflictMode::Linearizable;
    let mut cluster = Cluster::with_bits(3, 0);
    finalize(&mut cluster, mode, Feature::BlobFiles.version());
    write(&mut cluster, mode, b"1", 60_000);
    let updates = [
        update(Action::Expire, Expiry::After(9_000)),
        update(Action::Put, Expiry::Keep(None)),
    ];
    for op in updates.clone() {
        let sent = cluster.sent;
        let request = cluster.client(B, op);
        assert!(matches!(
            cluster.reply(request),
            Some(ClientReply::Failed(ClientError::NotFinalized(_)))
        ));
        assert_eq!(cluster.sent, sent);
    }
    finalize(&mut cluster, mode, Feature::ExpiryUpdates.version());
    for op in updates {
        stored(Some(run(&mut cluster, B, op))).expect("written");
    }
}

#[test]
fn a_watch_reports_an_expiry_once_and_on_time() {
    for mode in MODES {
        for size in [1, 100_000] {
            let mut cluster = cluster(mode);
            let expiry = cluster.now.wall.0 + 4 * SECOND;
            write(&mut cluster, mode, &vec![7; size], 4_000);
            let live = read(&mut cluster, A).digest();
            let waiting = watch(&mut cluster, 0, live);
            advance_to(&mut cluster, expiry - 10 * MS);
            assert_eq!(cluster.reply(waiting), None, "{mode:?}");
            cluster.advance(20 * MS);
            assert_eq!(cluster.found(waiting), None, "{mode:?}");

            // The value expired between two requests of this watcher.
            let late = watch(&mut cluster, 1, live);
            let gone = seen(&cluster, waiting);
            assert_eq!(seen(&cluster, late), gone, "{mode:?}");

            let informed = watch(&mut cluster, 2, gone);
            cluster.advance(7 * SECOND);
            assert_eq!(cluster.reply(informed), None, "{mode:?}");
            write(&mut cluster, mode, b"new", 60_000);
            assert_ne!(seen(&cluster, informed), gone, "{mode:?}");
        }
    }
}

#[test]
fn a_watch_reports_the_expiry_of_each_sibling() {
    let mut cluster = cluster(ConflictMode::Siblings);
    let expiries = [2, 4].map(|seconds| {
        let expiry = cluster.now.wall.0 + seconds * SECOND;
        write(&mut cluster, ConflictMode::Siblings, b"v", seconds * 1_000);
        expiry
    });
    let mut known = read(&mut cluster, A).digest();
    for (number, expiry) in (0..).zip(expiries) {
        let waiting = watch(&mut cluster, number, known);
        advance_to(&mut cluster, expiry - 10 * MS);
        assert_eq!(cluster.reply(waiting), None);
        cluster.advance(20 * MS);
        assert_ne!(seen(&cluster, waiting), known);
        known = seen(&cluster, waiting);
    }
}
