//! The bucket setting `read_only`: refusals, writes in flight, and the wait for all nodes.

use torc_protocol::client::{ClientError, ClientOp, ClientReply, RequestId};
use torc_protocol::register::{Action, Update};
use torc_protocol::shard_io::View;
use torc_protocol::time::{MS, SECOND};
use torc_ring::{BucketId, ClusterVersion, NodeId};

use crate::nodes::{A, B, C, Cluster, delete, get, put, stored};
use crate::registers::{cluster_with, read, run};

const REFUSED: Option<ClientReply> = Some(ClientReply::Failed(ClientError::ReadOnly));

/// Applies the setting on `nodes`, and starts to wait for it on the first.
pub(crate) fn set(cluster: &mut Cluster, nodes: &[NodeId], read_only: bool) -> RequestId {
    cluster.repair();
    let view = cluster.view(nodes[0]);
    let mut config = view.config.finalized(ClusterVersion::LATEST);
    config.set_read_only(BucketId(1), read_only);
    let (ring, view) = (config.ring_version, View::new(config));
    let request = cluster.client(nodes[0], ClientOp::Quiesce { ring });
    for &node in nodes {
        cluster.apply_view(node, &view);
    }
    cluster.advance(100 * MS);
    request
}

/// Returns the members that the finished wait has named.
pub(crate) fn pending(cluster: &Cluster, request: RequestId) -> Option<Vec<NodeId>> {
    match cluster.reply(request)? {
        ClientReply::Quiesced { pending, .. } => Some(pending),
        other => panic!("unexpected reply: {other:?}"),
    }
}

fn incr(idempotency_key: Option<u64>) -> ClientOp {
    let update = Box::new(Update {
        idempotency_key,
        ..Update::new(Action::Increment(1))
    });
    let key = "k".into();
    ClientOp::Update { key, update }
}

#[test]
fn writes_are_refused_until_the_setting_is_cleared() {
    let mut cluster = Cluster::new(3);
    cluster.write(A, b"k", b"v");
    let wait = set(&mut cluster, &[A, B, C], true);
    assert_eq!(pending(&cluster, wait), Some(vec![]));
    let prepare = ClientOp::Prepare {
        key: "k".into(),
        value: None,
        context: None,
    };
    let store = ClientOp::Store {
        key: "k".into(),
        record: cluster.record(1, b"queued"),
        w: None,
    };
    for op in [put(b"k", b"w"), delete(b"k"), prepare, store] {
        assert_eq!(run(&mut cluster, B, op), REFUSED);
    }
    let request = cluster.client(C, get(b"k"));
    cluster.settle();
    assert_eq!(cluster.found(request), Some("v".into()));

    let wait = set(&mut cluster, &[A, B, C], false);
    assert_eq!(pending(&cluster, wait), Some(vec![]));
    cluster.write(B, b"k", b"w");
}

#[test]
fn wait_outlasts_a_write_in_flight() {
    let mut cluster = Cluster::new(3);
    cluster.isolate(B);
    let write = cluster.client(B, put(b"k", b"v"));
    cluster.settle();
    cluster.heal();
    cluster.hold_commits(&[A, C]);
    let wait = set(&mut cluster, &[A, B, C], true);
    assert_eq!(
        (pending(&cluster, wait), cluster.reply(write)),
        (None, None)
    );

    cluster.release_commits(A);
    cluster.release_commits(C);
    cluster.advance(100 * MS);
    assert!(stored(cluster.reply(write)).is_some());
    assert_eq!(pending(&cluster, wait), Some(vec![]));
}

#[test]
fn dead_member_is_awaited_if_it_could_write_alone() {
    let mut cluster = Cluster::new(3);
    cluster.isolate(C);
    cluster.believe_dead(A, &[C]);
    let wait = set(&mut cluster, &[A, B], true);
    cluster.advance(2 * SECOND);
    assert_eq!(pending(&cluster, wait), Some(vec![C]));

    let wait = set(&mut cluster, &[A, B], false);
    assert_eq!(pending(&cluster, wait), Some(vec![]));
}

#[test]
fn majority_of_acceptors_fences_a_stale_coordinator() {
    let (mut cluster, [first, second, third]) = cluster_with(|_, _| {});
    run(&mut cluster, first, incr(None));
    cluster.isolate(third);
    cluster.believe_dead(second, &[third]);
    let wait = set(&mut cluster, &[second, first], true);
    assert_eq!(pending(&cluster, wait), Some(vec![]));

    cluster.heal();
    let late = cluster.client(third, incr(None));
    cluster.advance(100 * MS);
    assert_eq!(cluster.reply(late), None);
    let view = cluster.view(second);
    cluster.apply_view(third, &view);
    cluster.advance(250 * MS);
    assert_eq!(cluster.reply(late), REFUSED);
    assert_eq!(read(&mut cluster, third), Some("1".into()));
}

#[test]
fn retry_gets_its_first_outcome_and_a_refused_key_stays_unused() {
    let (mut cluster, owners @ [first, second, _]) = cluster_with(|_, _| {});
    let outcome = run(&mut cluster, first, incr(Some(1)));
    set(&mut cluster, &owners, true);
    assert_eq!(run(&mut cluster, second, incr(Some(1))), outcome);
    assert_eq!(run(&mut cluster, second, incr(Some(2))), REFUSED);
    assert_eq!(run(&mut cluster, second, incr(None)), REFUSED);

    set(&mut cluster, &owners, false);
    run(&mut cluster, second, incr(Some(2)));
    assert_eq!(read(&mut cluster, first), Some("2".into()));
}
