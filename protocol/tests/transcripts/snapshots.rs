//! Snapshots: holds, lifetimes, lost nodes, folders and tracked changes. Also the write that restores a missing key.

use bytes::Bytes;
use torc_protocol::client::{ClientError, ClientOp, ClientReply, MultiStepOp, ScanItem, ScanOp};
use torc_protocol::io::snapshot::{SNAPSHOTS_MAX, SnapshotOp, SnapshotRead, SnapshotResult};
use torc_protocol::key_range::KeyRange;
use torc_protocol::message::{PeerBody, PeerMessage, RequestKind};
use torc_protocol::mutant::Mutant;
use torc_protocol::shard_io::{Input, View};
use torc_protocol::time::{MS, SECOND};
use torc_protocol::types::snapshot_id::SnapshotId;
use torc_protocol::wire::snapshot::{SnapshotError, SnapshotRequest, Tracking};
use torc_ring::{BucketId, ClusterVersion, NodeId};

use crate::nodes::{A, B, C, Cluster, Tune, delete, get, put, stored};
use crate::registers::run;

const GONE: ClientError = ClientError::Snapshot(SnapshotError::Gone);

fn cluster_with(tune: Tune) -> Cluster {
    let mut cluster = Cluster::build(3, 2, tune);
    let mut config = cluster.view(A).config.finalized(ClusterVersion::LATEST);
    config.set_initial_layout(BucketId(1), None, 0);
    let view = View::new(config);
    for node in cluster.ids() {
        cluster.apply_view(node, &view);
    }
    cluster.settle();
    cluster
}

fn cluster() -> Cluster {
    cluster_with(|_, _| {})
}

fn create(since: Option<SnapshotId>) -> ClientOp {
    let keep_us = 60 * SECOND;
    SnapshotOp::Create {
        buckets: vec![BucketId(1)],
        ttl_us: 30 * SECOND,
        is_partial: false,
        is_temporary: false,
        tracking: Some(Tracking { since, keep_us }),
    }
    .into()
}

/// Runs an operation for as long as a client waits.
fn finish(cluster: &mut Cluster, node: NodeId, op: ClientOp) -> Result<ClientReply, ClientError> {
    let request = cluster.client(node, op);
    cluster.settle();
    while cluster.reply(request).is_none() {
        cluster.advance(10 * MS);
    }
    match cluster.reply(request).expect("a reply") {
        ClientReply::Failed(error) => Err(error),
        reply => Ok(reply),
    }
}

fn result(cluster: &mut Cluster, op: ClientOp) -> Result<SnapshotResult, ClientError> {
    match finish(cluster, A, op)? {
        ClientReply::Snapshot(result) => Ok(*result),
        other => panic!("unexpected reply: {other:?}"),
    }
}

pub(crate) fn take(cluster: &mut Cluster, since: Option<SnapshotId>) -> SnapshotId {
    match result(cluster, create(since)) {
        Ok(SnapshotResult::Created(info, _)) => info.id,
        other => panic!("unexpected result: {other:?}"),
    }
}

fn read(
    cluster: &mut Cluster,
    node: NodeId,
    id: SnapshotId,
    key: &[u8],
) -> Result<Option<Bytes>, ClientError> {
    match finish(cluster, node, get(key).at(Some(id)))? {
        ClientReply::Found { record, .. } => Ok(record.map(|it| it.value_bytes())),
        other => panic!("unexpected reply: {other:?}"),
    }
}

fn is_release(message: &PeerMessage) -> bool {
    matches!(&message.body, PeerBody::Request(request)
        if matches!(&request.kind, RequestKind::Snapshot(it) if matches!(**it, SnapshotRequest::Release { .. })))
}

fn is_publication(message: &PeerMessage) -> bool {
    matches!(&message.body, PeerBody::Request(request)
        if matches!(&request.kind, RequestKind::Snapshot(it) if matches!(**it, SnapshotRequest::Publish(..))))
}

#[test]
fn snapshot_keeps_its_values_until_it_expires() {
    let mut cluster = cluster();
    cluster.write(A, b"k", b"old");
    let id = take(&mut cluster, None);
    cluster.write(B, b"k", b"new");
    cluster.write(B, b"later", b"new");
    assert_eq!(read(&mut cluster, C, id, b"k"), Ok(Some("old".into())));
    assert_eq!(read(&mut cluster, C, id, b"later"), Ok(None));

    cluster.advance(20 * SECOND);
    let renew = SnapshotOp::Renew(id, 30 * SECOND).into();
    assert_eq!(result(&mut cluster, renew), Ok(SnapshotResult::Done));
    cluster.advance(20 * SECOND);
    assert_eq!(read(&mut cluster, B, id, b"k"), Ok(Some("old".into())));
    cluster.advance(11 * SECOND);
    assert_eq!(read(&mut cluster, B, id, b"k"), Err(GONE));
}

#[test]
fn dead_coordinator_delays_writes_for_under_a_second() {
    let mut cluster = cluster();
    cluster.lose = Some((A, is_release));
    cluster.client(A, create(None));
    cluster.settle();
    cluster.isolate(A);
    let write = cluster.client(B, put(b"k", b"v"));
    cluster.advance(100 * MS);
    assert_eq!(cluster.reply(write), None);
    cluster.advance(800 * MS);
    assert!(stored(cluster.reply(write)).is_some());
}

/// Returns whether a snapshot is taken although its releases arrive after the holds have ended.
fn late_release_counts(tune: Tune) -> bool {
    let mut cluster = cluster_with(tune);
    cluster.lose = Some((A, is_release));
    let request = cluster.client(A, create(None));
    cluster.advance(900 * MS);
    cluster.deliver_lost(is_release);
    cluster.advance(MS);
    matches!(cluster.reply(request), Some(ClientReply::Snapshot(_)))
}

#[test]
fn hold_that_has_ended_does_not_count() {
    assert!(!late_release_counts(|_, _| {}));
    assert!(late_release_counts(
        |_, it| it.mutant = Some(Mutant::LapsedHoldCounts)
    ));
}

#[test]
fn snapshot_that_only_a_minority_has_published_is_not_taken() {
    let is_taken = |tune: Tune| {
        let mut cluster = cluster_with(tune);
        cluster.lose = Some((A, is_publication));
        result(&mut cluster, create(None)).is_ok()
    };
    assert!(!is_taken(|_, _| {}));
    assert!(is_taken(
        |_, it| it.mutant = Some(Mutant::SnapshotOfMinority)
    ));
}

#[test]
fn restarted_node_reads_through_the_others() {
    let mut cluster = cluster();
    cluster.write(A, b"agreed", b"v");
    cluster.write(A, b"split", b"old");
    cluster.cut(A, B);
    cluster.write(A, b"split", b"new");
    cluster.heal();
    let id = take(&mut cluster, None);
    assert_eq!(read(&mut cluster, B, id, b"split"), Ok(Some("new".into())));

    cluster.restart(C);
    assert_eq!(read(&mut cluster, C, id, b"agreed"), Ok(Some("v".into())));
    assert_eq!(read(&mut cluster, C, id, b"split"), Err(GONE));
    cluster.restart(B);
    assert_eq!(read(&mut cluster, A, id, b"agreed"), Err(GONE));
}

#[test]
fn renewal_fails_once_most_nodes_have_lost_the_snapshot() {
    let mut cluster = cluster();
    let id = take(&mut cluster, None);
    let renew = || SnapshotOp::Renew(id, 30 * SECOND).into();
    cluster.restart(C);
    for node in [A, C] {
        assert!(finish(&mut cluster, node, renew()).is_ok());
    }
    // A silent node may still hold it.
    cluster.isolate(B);
    assert!(finish(&mut cluster, A, renew()).is_ok());
    cluster.heal();

    cluster.restart(B);
    cluster.advance(20 * SECOND);
    for node in [A, B, C] {
        assert_eq!(finish(&mut cluster, node, renew()), Err(GONE));
    }
    assert_eq!(
        result(&mut cluster, SnapshotOp::List.into()),
        Ok(SnapshotResult::Listed(Vec::new()))
    );
    // The refused renewals have not extended the last part.
    cluster.advance(11 * SECOND);
    assert_eq!(
        result(&mut cluster, SnapshotOp::Delete(id).into()),
        Err(GONE)
    );
}

#[test]
fn silent_node_does_not_delay_writes() {
    let mut cluster = cluster();
    cluster.isolate(C);
    let request = cluster.client(A, create(None));
    for _ in 0..10 {
        cluster.advance(30 * MS);
        cluster.write(B, b"k", b"v");
    }
    assert!(matches!(
        cluster.reply(request),
        Some(ClientReply::Snapshot(_))
    ));
    cluster.isolate(B);
    assert!(matches!(
        result(&mut cluster, create(None)),
        Err(ClientError::Quorum { .. })
    ));
}

#[test]
fn snapshots_are_bounded_in_number_and_space() {
    let mut cluster = cluster();
    let set_spare = |cluster: &mut Cluster, mib: u64| {
        for node in cluster.ids() {
            cluster.input(node, Input::SpareSpace(mib << 20));
        }
    };
    set_spare(&mut cluster, 1_000);
    let ids: Vec<_> = (0..SNAPSHOTS_MAX)
        .map(|_| take(&mut cluster, None))
        .collect();
    let refusal = |error| Err(ClientError::Snapshot(error));
    assert_eq!(
        result(&mut cluster, create(None)),
        refusal(SnapshotError::TooMany)
    );
    assert_eq!(
        result(&mut cluster, SnapshotOp::Delete(ids[0]).into()),
        Ok(SnapshotResult::Done)
    );
    take(&mut cluster, None);

    set_spare(&mut cluster, 501);
    assert_eq!(read(&mut cluster, A, ids[1], b"k"), Ok(None));
    set_spare(&mut cluster, 499);
    assert_eq!(read(&mut cluster, A, ids[1], b"k"), Err(GONE));
    set_spare(&mut cluster, 1);
    assert_eq!(
        result(&mut cluster, create(None)),
        refusal(SnapshotError::NoSpace)
    );
}

#[test]
fn folder_survives_a_stale_first_key() {
    let mut cluster = cluster();
    for key in ["a/1", "a/2", "b/1", "c"] {
        cluster.write(A, key.as_bytes(), b"v");
    }
    cluster.cut(B, A);
    for key in ["a/1", "b/1"] {
        assert!(stored(run(&mut cluster, B, delete(key.as_bytes()))).is_some());
    }
    cluster.heal();
    let id = take(&mut cluster, None);
    let mut op = ScanOp {
        range: KeyRange::prefixed(Bytes::new()),
        limit: 10,
        bytes: None,
        values: true,
        r: None,
    };
    op.range.delimiter = "/".into();
    let mut found: Vec<Bytes> = Vec::new();
    loop {
        let scan = ClientOp::Scan(Box::new(op.clone())).at(Some(id));
        let Ok(ClientReply::Scanned { items, next }) = finish(&mut cluster, A, scan) else {
            panic!("the scan failed");
        };
        found.extend(items.iter().map(ScanItem::key).cloned());
        let Some(position) = next else { break };
        op.range.advance(&position);
    }
    assert_eq!(found, ["a/", "c"]);
}

fn changes(cluster: &mut Cluster, id: SnapshotId) -> Result<usize, ClientError> {
    let op = SnapshotOp::Read(id, SnapshotRead::Changes(0)).into();
    result(cluster, op).map(|result| match result {
        SnapshotResult::Changed(slots, None) => slots.len(),
        other => panic!("unexpected result: {other:?}"),
    })
}

#[test]
fn changes_are_known_up_to_the_limit() {
    let mut cluster = cluster_with(|_, settings| settings.tracked_slots_max = 1);
    let first = take(&mut cluster, None);
    cluster.write(A, b"one", b"v");
    let second = take(&mut cluster, Some(first));
    assert_eq!(changes(&mut cluster, second), Ok(1));
    cluster.write(A, b"two", b"v");
    cluster.write(A, b"three", b"v");
    let third = take(&mut cluster, Some(second));
    let unknown = Err(ClientError::Snapshot(SnapshotError::Untracked));
    assert_eq!(changes(&mut cluster, third), unknown);
}

#[test]
fn changes_are_known_until_a_node_restarts() {
    let mut cluster = cluster();
    cluster.write(A, b"before", b"v");
    let first = take(&mut cluster, None);
    cluster.write(A, b"one", b"v");
    let second = take(&mut cluster, Some(first));
    cluster.write(A, b"two", b"v");
    assert_eq!(changes(&mut cluster, second), Ok(1));
    // The backup of the second has failed.
    let third = take(&mut cluster, Some(first));
    assert_eq!(changes(&mut cluster, third), Ok(2));
    let fourth = take(&mut cluster, Some(third));
    assert_eq!(changes(&mut cluster, fourth), Ok(0));

    cluster.restart(C);
    let fifth = take(&mut cluster, Some(fourth));
    let unknown = Err(ClientError::Snapshot(SnapshotError::Untracked));
    assert_eq!(changes(&mut cluster, fifth), unknown);
}

fn put_if_missing(key: &'static [u8]) -> ClientOp {
    let ClientOp::Put {
        key,
        value: Some(value),
        ..
    } = put(key, b"restored")
    else {
        panic!("a put has a value");
    };
    MultiStepOp::PutIfMissing {
        key,
        value,
        w: None,
    }
    .into()
}

#[test]
fn put_if_missing_replaces_no_value() {
    let mut cluster = cluster();
    cluster.write(A, b"live", b"client");
    cluster.write(A, b"deleted", b"client");
    run(&mut cluster, A, delete(b"deleted"));
    for key in [&b"live"[..], b"deleted", b"absent"] {
        run(&mut cluster, B, put_if_missing(key));
    }
    // This write has its version, but reaches the others only after the read.
    cluster.isolate(C);
    let racing = cluster.client(C, put(b"racing", b"client"));
    cluster.advance(10 * MS);
    assert!(stored(run(&mut cluster, A, put_if_missing(b"racing"))).is_some());
    cluster.heal();
    cluster.advance(SECOND);
    assert!(stored(cluster.reply(racing)).is_some());
    let values = ["live", "deleted", "absent", "racing"].map(|key| {
        let request = cluster.client(A, get(key.as_bytes()));
        cluster.settle();
        cluster.found(request).expect("a value")
    });
    assert_eq!(values, ["client", "restored", "restored", "client"]);
}
