//! Multi-step operations: live listings, deletes of siblings and of ranges, and change events.

use bytes::Bytes;
use torc_protocol::changes::Change;
use torc_protocol::client::{ClientError, ClientOp, ClientReply, MultiStepOp, ScanOp};
use torc_protocol::key_range::KeyRange;
use torc_protocol::record::Record;
use torc_protocol::shard_io::{Input, View};
use torc_protocol::siblings::Causal;
use torc_protocol::time::{MS, SECOND};
use torc_ring::{BucketId, ClusterVersion, ConflictMode, PartitionId};

use crate::nodes::{A, B, Cluster, get, put, stored};

const MODES: [ConflictMode; 3] = [
    ConflictMode::Lww,
    ConflictMode::Siblings,
    ConflictMode::Linearizable,
];

/// Returns a cluster whose ordered bucket has one partition, with these keys.
fn cluster(mode: ConflictMode, keys: &[&str]) -> Cluster {
    let mut cluster = Cluster::with_bits(3, 0);
    let mut config = cluster.view(A).config.finalized(ClusterVersion::LATEST);
    config.buckets[0].conflict = mode;
    config.set_initial_layout(BucketId(1), None, 0);
    let view = View::new(config);
    for node in cluster.ids() {
        cluster.apply_view(node, &view);
    }
    cluster.settle();
    for key in keys {
        let mut op = put(key.as_bytes(), b"v");
        if mode == ConflictMode::Siblings {
            op = op.replacing(Causal::new());
        }
        assert!(stored(run(&mut cluster, op)).is_some());
    }
    cluster
}

fn run(cluster: &mut Cluster, op: impl Into<ClientOp>) -> Option<ClientReply> {
    let request = cluster.client(A, op.into());
    cluster.advance(250 * MS);
    cluster.reply(request)
}

fn read(cluster: &mut Cluster) -> Record {
    match run(cluster, get(b"k")) {
        Some(ClientReply::Found {
            record: Some(record),
            ..
        }) => record,
        other => panic!("{other:?}"),
    }
}

fn live_keys(cluster: &mut Cluster) -> Vec<Bytes> {
    let list = MultiStepOp::ListLive {
        partition: PartitionId(0),
        after: None,
        prefix: Bytes::new(),
        // A register's promise record counts towards the replicas' limit too.
        limit: 1_000,
        r: None,
    };
    let reply = run(cluster, list);
    let Some(ClientReply::Listed { keys, next: None }) = reply else {
        panic!("no complete listing: {reply:?}");
    };
    let mut keys: Vec<Bytes> = keys.into_iter().map(|listed| listed.key).collect();
    keys.sort();
    keys
}

fn delete_range(limit: usize) -> ClientOp {
    let scan = ScanOp {
        range: KeyRange::prefixed("a".into()),
        limit,
        bytes: None,
        values: false,
        r: None,
    };
    MultiStepOp::DeleteRange { scan, w: None }.into()
}

fn delete_siblings() -> ClientOp {
    MultiStepOp::DeleteSiblings {
        key: "k".into(),
        w: None,
        sloppy: None,
        fsync: false,
    }
    .into()
}

fn resolve(cluster: &mut Cluster, record: &Record) -> Change {
    let key = cluster
        .records(A)
        .keys()
        .find(|key| key.key == "k")
        .expect("stored");
    let op = MultiStepOp::ResolveChange(Change::of(key, record, 1));
    match run(cluster, op) {
        Some(ClientReply::Resolved(change)) => *change,
        other => panic!("{other:?}"),
    }
}

#[test]
fn range_delete_pages_through_every_mode() {
    let keys: Vec<String> = (0..70).map(|number| format!("a{number:02}")).collect();
    let keys: Vec<&str> = keys.iter().map(String::as_str).chain(["b"]).collect();
    for mode in MODES {
        let mut cluster = cluster(mode, &keys);
        assert_eq!(live_keys(&mut cluster), keys, "{mode:?}");
        let first = run(&mut cluster, delete_range(66));
        assert!(
            matches!(
                first,
                Some(ClientReply::Deleted {
                    count: 66,
                    next: Some(_)
                })
            ),
            "{first:?}"
        );
        let rest = run(&mut cluster, delete_range(66));
        assert_eq!(
            rest,
            Some(ClientReply::Deleted {
                count: 4,
                next: None
            })
        );
        assert_eq!(live_keys(&mut cluster), ["b"], "{mode:?}");
        assert_eq!(cluster.open(A), 0);
    }
}

#[test]
fn range_delete_stops_at_first_failed_key() {
    let mut cluster = cluster(ConflictMode::Lww, &["a1", "a2", "a3"]);
    cluster.hold_steps = true;
    let request = cluster.client(A, delete_range(10));
    cluster.start_step();
    cluster.settle();
    let (_, second, _) = cluster.steps.remove(1).expect("three deletes");
    cluster.input(
        A,
        Input::StepDone(second, ClientReply::Failed(ClientError::Overloaded)),
    );
    cluster.hold_steps = false;
    cluster.settle();
    let next = Some("a2".into());
    assert_eq!(
        cluster.reply(request),
        Some(ClientReply::Deleted { count: 2, next })
    );
}

#[test]
fn cancelled_range_delete_starts_no_further_batch() {
    let keys: Vec<String> = (0..70).map(|number| format!("a{number:02}")).collect();
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    for mode in MODES {
        let mut cluster = cluster(mode, &keys);
        cluster.hold_steps = true;
        let request = cluster.client(A, delete_range(100));
        let is_deleting = |cluster: &Cluster| cluster.steps.len() > 1;
        while !is_deleting(&cluster) {
            cluster.start_step().expect("a scan");
            cluster.settle();
        }
        cluster.input(A, Input::Cancel(request));
        cluster.hold_steps = false;
        cluster.advance(250 * MS);
        assert_eq!(live_keys(&mut cluster), keys[64..], "{mode:?}");
        assert_eq!((cluster.reply(request), cluster.open(A)), (None, 0));
    }
}

#[test]
fn lost_step_is_ambiguous_only_if_it_writes() {
    for scanned in [false, true] {
        let mut cluster = cluster(ConflictMode::Lww, &["a1"]);
        cluster.hold_steps = true;
        let request = cluster.client(A, delete_range(10));
        if scanned {
            cluster.start_step();
        }
        cluster.advance(3 * SECOND);
        let Some(ClientReply::Failed(error)) = cluster.reply(request) else {
            panic!("no failure");
        };
        assert_eq!((error.may_have_applied(), cluster.open(A)), (scanned, 0));
    }
}

#[test]
fn sibling_delete_keeps_concurrent_write() {
    let mut cluster = cluster(ConflictMode::Siblings, &["k", "k"]);
    cluster.hold_steps = true;
    let request = cluster.client(A, delete_siblings());
    assert_eq!(cluster.start_step(), Some(get(b"k")));
    cluster.settle();
    cluster.client(B, put(b"k", b"concurrent").replacing(Causal::new()));
    cluster.settle();
    cluster.hold_steps = false;
    cluster.settle();
    let deletion = stored(cluster.reply(request)).expect("deleted");
    let values = read(&mut cluster).sibling_values(0);
    assert_eq!(
        values.iter().map(Record::value_bytes).collect::<Vec<_>>(),
        ["concurrent"]
    );
    let event = resolve(&mut cluster, &Record::tombstone(deletion.version));
    assert!(!event.deleted, "the merged set has a value");
}

#[test]
fn sibling_delete_needs_its_mode() {
    let reply = run(&mut cluster(ConflictMode::Lww, &[]), delete_siblings());
    assert_eq!(reply, Some(ClientReply::Failed(ClientError::Mode)));
}

#[test]
fn unchosen_change_resolves_to_chosen_state() {
    let mut cluster = cluster(ConflictMode::Linearizable, &["k"]);
    let chosen = read(&mut cluster);
    assert_eq!(resolve(&mut cluster, &chosen).digest, chosen.digest());
    let unchosen = cluster.record(2, b"never chosen");
    assert_eq!(resolve(&mut cluster, &unchosen).digest, chosen.digest());
}
