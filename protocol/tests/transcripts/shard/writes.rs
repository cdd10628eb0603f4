//! Writes: when they are sent, acknowledged, refused and sent again.

use bytes::Bytes;
use torc_protocol::client::{ClientError, ClientOp, ClientReply};
use torc_protocol::hlc::Hlc;
use torc_protocol::record::{Parts, Record};
use torc_protocol::store::{StoreError, Sync, Write};
use torc_protocol::time::{MS, SECOND};
use torc_protocol::version::Version;
use torc_ring::{NodeId, Quorum};

use super::KEY;
use crate::nodes::{A, B, C, Cluster, put, put_with, stored};

#[test]
fn write_is_acked_only_after_w_commits() {
    let mut cluster = Cluster::new(3);
    cluster.hold_commits(&[A, B, C]);
    let write = cluster.client(A, put(KEY, b"v"));
    cluster.settle();
    assert_eq!(cluster.reply(write), None, "no replica has committed");
    cluster.commit(A, Ok(()));
    cluster.settle();
    assert_eq!(
        cluster.reply(write),
        None,
        "the coordinator's own replica is one of two"
    );
    cluster.commit(C, Ok(()));
    cluster.settle();
    assert!(matches!(
        cluster.reply(write),
        Some(ClientReply::Stored {
            superseded: false,
            ..
        })
    ));
    assert_eq!(cluster.stored(B, KEY), None, "the third may come later");
    cluster.commit(B, Ok(()));
    cluster.settle();
    assert_eq!(cluster.value(B, KEY).as_deref(), Some(&b"v"[..]));
    assert_eq!(cluster.hints_waiting(A), 0, "no replica missed the write");
}

#[test]
fn retransmitted_write_is_committed_once() {
    let mut cluster = Cluster::new(3);
    cluster.hold_commits(&[B, C]);
    let write = cluster.client(A, put(KEY, b"v"));
    cluster.settle();
    cluster.advance(SECOND);
    let writes = cluster.waiting_writes(B);
    let merges = writes.iter().filter(|it| matches!(it, Write::Merge { .. }));
    assert_eq!(merges.count(), 1);
    cluster.release_commits(B);
    cluster.settle();
    assert!(stored(cluster.reply(write)).is_some());
}

#[test]
fn hint_for_an_open_commit_is_not_written_again() {
    let mut cluster = Cluster::new(3);
    cluster.hold_commits(&[C]);
    cluster.client(A, put(KEY, b"v"));
    cluster.advance(10 * SECOND);
    assert_eq!(cluster.hints_waiting(A), 1);
    let writes = cluster.waiting_writes(C);
    let merges = writes.iter().filter(|it| matches!(it, Write::Merge { .. }));
    assert_eq!(merges.count(), 1);
    cluster.release_commits(C);
    cluster.advance(30 * SECOND);
    assert_eq!(cluster.hints_waiting(A), 0);
}

#[test]
fn fails_fast_with_too_few_live_replicas() {
    let mut cluster = Cluster::new(3);
    cluster.believe_dead(A, &[C]);
    let write = cluster.client(A, put_with(KEY, b"v", Quorum::All));
    let read = cluster.client(
        A,
        ClientOp::Get {
            key: Bytes::from_static(KEY),
            r: Some(Quorum::All),
        },
    );
    let error = ClientError::Unavailable {
        required: 3,
        alive: 2,
    };
    assert_eq!(cluster.reply(write), Some(ClientReply::Failed(error)));
    assert_eq!(cluster.reply(read), Some(ClientReply::Failed(error)));
    cluster.settle();
    assert_eq!(cluster.sent, 0);
    assert_eq!(cluster.stored(A, KEY), None);
}

#[test]
fn write_timeout_reports_acks_and_maybe_applied() {
    let mut cluster = Cluster::new(3);
    cluster.cut(A, B);
    cluster.cut(A, C);
    let write = cluster.client(A, put(KEY, b"v"));
    cluster.settle();
    cluster.advance(1_900 * MS);
    assert_eq!(cluster.reply(write), None);
    cluster.advance(200 * MS);
    let error = ClientError::Quorum {
        required: 2,
        received: 1,
        maybe_applied: true,
    };
    assert_eq!(cluster.reply(write), Some(ClientReply::Failed(error)));
    assert_eq!(
        cluster.hints_waiting(A),
        2,
        "one replica has the write, so the others get hints"
    );
}

#[test]
fn write_refused_by_all_reports_not_applied() {
    let mut cluster = Cluster::new(3);
    cluster.hold_commits(&[A, B, C]);
    let write = cluster.client(A, put_with(KEY, b"v", Quorum::One));
    for node in [A, B, C] {
        cluster.settle();
        cluster.commit(node, Err(StoreError::Full));
    }
    cluster.settle();
    let error = ClientError::DiskFull {
        required: 1,
        received: 0,
        maybe_applied: false,
    };
    assert_eq!(cluster.reply(write), Some(ClientReply::Failed(error)));
    assert_eq!(cluster.hints_waiting(A), 0);
}

#[test]
fn disk_failure_reports_maybe_applied() {
    let mut cluster = Cluster::new(1);
    cluster.hold_commits(&[A]);
    let write = cluster.client(A, put(KEY, b"v"));
    cluster.settle();
    cluster.commit(A, Err(StoreError::Failed));
    cluster.settle();
    let error = ClientError::Quorum {
        required: 1,
        received: 0,
        maybe_applied: true,
    };
    assert_eq!(cluster.reply(write), Some(ClientReply::Failed(error)));
}

#[test]
fn losing_write_is_reported_as_superseded() {
    let mut cluster = Cluster::new(3);
    let far = Version {
        hlc: Hlc::from_micros(cluster.now.wall.0 + 30 * SECOND),
        node: NodeId(99),
    };
    let newer = Record::value(Parts {
        version: far,
        expiry: None,
        content_type: b"",
        value: b"newer",
    });
    for node in [A, B, C] {
        cluster.plant(node, KEY, newer.clone());
    }
    let write = cluster.client(A, put(KEY, b"older"));
    cluster.settle();
    assert!(matches!(
        cluster.reply(write),
        Some(ClientReply::Stored {
            superseded: true,
            ..
        })
    ));
    assert_eq!(cluster.stored(B, KEY), Some(newer));
}

#[test]
fn superseded_write_still_waits_for_fsync() {
    let mut cluster = Cluster::new(1);
    let far = Version {
        hlc: Hlc::from_micros(cluster.now.wall.0 + 30 * SECOND),
        node: NodeId(99),
    };
    cluster.plant(A, KEY, Record::tombstone(far));
    cluster.hold_commits(&[A]);
    let mut op = put(KEY, b"older");
    if let ClientOp::Put { fsync, .. } = &mut op {
        *fsync = true;
    }
    let write = cluster.client(A, op);
    cluster.settle();
    assert_eq!(cluster.reply(write), None);
    assert_eq!(cluster.commit(A, Ok(())), Some(Sync::Fsync));
    cluster.settle();
    assert!(matches!(
        cluster.reply(write),
        Some(ClientReply::Stored {
            superseded: true,
            ..
        })
    ));
}

#[test]
fn a_write_with_a_context_orders_after_what_its_author_saw() {
    let mut cluster = Cluster::new(3);
    let seen = Version {
        hlc: Hlc::from_micros(cluster.now.wall.0 + 7 * SECOND),
        node: NodeId(99),
    };
    let mut op = put(KEY, b"after");
    if let ClientOp::Put { context, .. } = &mut op {
        *context = Some(seen);
    }
    let write = cluster.client(A, op.clone());
    cluster.settle();
    assert!(stored(cluster.reply(write)).is_some_and(|digest| digest.version > seen));
    if let ClientOp::Put { context, .. } = &mut op {
        *context = Some(Version {
            hlc: Hlc::from_micros(cluster.now.wall.0 + 61 * SECOND),
            node: A,
        });
    }
    let write = cluster.client(A, op);
    assert_eq!(
        cluster.reply(write),
        Some(ClientReply::Failed(ClientError::ContextFromFuture))
    );
}

#[test]
fn duplicate_ack_counts_once() {
    let mut cluster = Cluster::new(3);
    cluster.cut(A, C);
    cluster.hold_commits(&[A]);
    let write = cluster.client(A, put(KEY, b"v"));
    cluster.duplicate = true;
    cluster.settle();
    assert_eq!(
        cluster.reply(write),
        None,
        "B's ack came twice, which makes one of two"
    );
}

#[test]
fn lost_write_is_resent_before_the_deadline() {
    let mut cluster = Cluster::new(3);
    cluster.write(A, b"another", b"v");
    cluster.cut(A, B);
    cluster.cut(A, C);
    let write = cluster.client(A, put(KEY, b"v"));
    cluster.settle();
    assert_eq!(cluster.lost_requests(A).len(), 2);
    cluster.heal();
    cluster.advance(200 * MS);
    assert_eq!(cluster.reply(write), None, "not resent yet");
    cluster.advance(100 * MS);
    let version = stored(cluster.reply(write)).map(|digest| digest.version);
    for node in [A, B, C] {
        let there = cluster.stored(node, KEY).map(|record| record.version());
        assert_eq!(there, version, "the same write, not another one");
    }
    assert_eq!(cluster.hints_waiting(A), 0);
}
