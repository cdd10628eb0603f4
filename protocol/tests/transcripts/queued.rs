//! Transcripts of writes that take effect later than they are accepted: minted at one node, stored at
//! another, perhaps more than once.

use bytes::Bytes;
use torc_protocol::client::{ClientError, ClientOp, ClientReply, Value};
use torc_protocol::hlc::Hlc;
use torc_protocol::record::{Kind, Record};
use torc_protocol::shard_io::Input;
use torc_protocol::store::{StateKey, Sync, Write};
use torc_protocol::time::SECOND;
use torc_protocol::version::Version;
use torc_ring::{NodeId, Quorum};

use crate::nodes::{A, B, C, Cluster, put, stored};

const KEY: &[u8] = b"k";

fn prepare(
    value: Option<&'static [u8]>,
    ttl_ms: Option<u64>,
    context: Option<Version>,
) -> ClientOp {
    ClientOp::Prepare {
        key: Bytes::from_static(KEY),
        value: value.map(|bytes| Value {
            bytes: Bytes::from_static(bytes),
            content_type: Bytes::new(),
            expires_ms: None,
            ttl_ms,
        }),
        context,
    }
}

fn store(record: &Record, w: Option<Quorum>) -> ClientOp {
    ClientOp::Store {
        key: Bytes::from_static(KEY),
        record: record.clone(),
        w,
    }
}

fn prepared(cluster: &mut Cluster, op: ClientOp) -> Record {
    let request = cluster.client(A, op);
    cluster.settle();
    match cluster.reply(request) {
        Some(ClientReply::Prepared { record }) => record,
        other => panic!("not prepared: {other:?}"),
    }
}

#[test]
fn prepare_stores_and_sends_nothing() {
    let mut cluster = Cluster::new(3);
    let record = prepared(&mut cluster, prepare(Some(b"v"), None, None));
    assert_eq!(record.version().node, A);
    assert_eq!(&record.value_bytes()[..], b"v");
    assert_eq!(cluster.sent, 0);
    for node in [A, B, C] {
        assert_eq!(cluster.stored(node, KEY), None);
    }
}

#[test]
fn stored_write_keeps_its_prepared_version() {
    let mut cluster = Cluster::new(3);
    let record = prepared(&mut cluster, prepare(Some(b"v"), None, None));
    cluster.advance(60 * SECOND);
    let write = cluster.client(B, store(&record, None));
    cluster.settle();
    assert_eq!(stored(cluster.reply(write)), Some(record.digest()));
    for node in [A, B, C] {
        assert_eq!(cluster.stored(node, KEY), Some(record.clone()));
    }
}

#[test]
fn redelivered_write_keeps_the_newer_value() {
    let mut cluster = Cluster::new(3);
    let record = prepared(&mut cluster, prepare(Some(b"queued"), None, None));
    cluster.client(B, store(&record, Some(Quorum::All)));
    cluster.settle();
    let newer = cluster.client(C, put(KEY, b"newer"));
    cluster.settle();
    let newer = stored(cluster.reply(newer)).expect("stored");
    let again = cluster.client(A, store(&record, Some(Quorum::All)));
    cluster.settle();
    assert!(
        matches!(
            cluster.reply(again),
            Some(ClientReply::Stored {
                superseded: true,
                ..
            })
        ),
        "the redelivery is reported as superseded"
    );
    for node in [A, B, C] {
        let state = cluster.stored(node, KEY).expect("stored");
        assert_eq!(state.digest(), newer);
    }
}

#[test]
fn writes_are_ordered_by_acceptance() {
    let mut cluster = Cluster::new(3);
    let first = prepared(&mut cluster, prepare(Some(b"1"), None, None));
    let second = prepared(&mut cluster, prepare(None, None, None));
    assert!(first.version() < second.version());
    for record in [&second, &first] {
        cluster.client(B, store(record, Some(Quorum::All)));
        cluster.settle();
    }
    for node in [A, B, C] {
        let state = cluster.stored(node, KEY).expect("stored");
        assert_eq!(
            (state.kind(), state.digest()),
            (Kind::Tombstone, second.digest())
        );
    }
}

#[test]
fn storing_a_queued_write_advances_the_clock() {
    let mut cluster = Cluster::new(3);
    let ahead = Version {
        hlc: Hlc::from_micros(cluster.now.wall.0 + 30 * SECOND),
        node: NodeId(77),
    };
    let record = prepared(&mut cluster, prepare(Some(b"v"), None, Some(ahead)));
    assert!(record.version() > ahead, "ordered after the context");
    cluster.client(B, store(&record, Some(Quorum::All)));
    cluster.settle();
    // The HLC is now ahead of its durable bound, which must be raised first.
    cluster.advance(SECOND);
    let own = cluster.client(B, put(KEY, b"own"));
    cluster.settle();
    cluster.advance(SECOND);
    let own = stored(cluster.reply(own)).expect("stored");
    assert!(own.version > record.version());
}

#[test]
fn ttl_counts_from_acceptance() {
    let mut cluster = Cluster::new(3);
    let record = prepared(&mut cluster, prepare(Some(b"v"), Some(5_000), None));
    assert_eq!(
        record.expiry(),
        Some(record.version().hlc.micros() + 5 * SECOND)
    );
    cluster.advance(10 * SECOND);
    let write = cluster.client(B, store(&record, None));
    cluster.settle();
    assert!(stored(cluster.reply(write)).is_some());
    let state = cluster.stored(C, KEY).expect("stored");
    assert!(
        !state.is_visible(cluster.now.wall.0),
        "it has expired in the queue"
    );
}

#[test]
fn prepare_waits_for_a_durable_clock_bound() {
    let mut cluster = Cluster::new(1);
    cluster.now.wall.0 += 2 * SECOND;
    cluster.restart_unconfigured(A);
    cluster.hold_commits(&[A]);
    cluster.configure(A);
    let request = cluster.client(A, prepare(Some(b"v"), None, None));
    cluster.settle();
    assert_eq!(
        cluster.reply(request),
        None,
        "a restart could mint it again"
    );
    assert!(matches!(
        cluster.waiting_writes(A)[..],
        [Write::StatePut {
            key: StateKey::HlcBound(0),
            ..
        }]
    ));
    assert_eq!(cluster.commit(A, Ok(())), Some(Sync::Fsync));
    cluster.settle();
    assert!(matches!(
        cluster.reply(request),
        Some(ClientReply::Prepared { .. })
    ));
}

#[test]
fn untrusted_clock_refuses_prepare() {
    let mut cluster = Cluster::new(3);
    cluster.input(A, Input::ClockTrusted(false));
    let request = cluster.client(A, prepare(None, None, None));
    cluster.settle();
    assert_eq!(
        cluster.reply(request),
        Some(ClientReply::Failed(ClientError::ClockDrift))
    );
}
