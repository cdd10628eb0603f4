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
fn a_write_is_acknowledged_only_after_enough_commits() {
    let mut cluster = Cluster::new(3);
    cluster.hold_commits(&[A, B, C]);
    let write = cluster.client(A, put(KEY, b"v"));
    cluster.settle();
    assert_eq!(cluster.reply(write), None, "nobody has committed");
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
    assert_eq!(cluster.hints_waiting(A), 0, "nobody missed it");
}

#[test]
fn a_slow_replica_commits_a_retransmitted_write_once() {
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
fn nothing_is_sent_when_too_few_owners_are_alive() {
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
fn a_write_that_misses_its_quorum_says_how_many_came_and_that_it_may_take_effect() {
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
        "one owner has it, so the others shall get it"
    );
}

#[test]
fn a_write_that_every_owner_refuses_says_that_it_has_no_effect() {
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
fn a_disk_that_fails_in_the_middle_of_a_write_leaves_its_outcome_open() {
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
fn a_write_that_lost_to_a_newer_one_is_told_so() {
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
fn a_superseded_write_that_asks_for_an_fsync_is_not_acknowledged_from_memory() {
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
fn a_duplicated_ack_is_one_ack() {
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
fn a_write_that_got_lost_is_sent_again_before_its_client_gives_up() {
    let mut cluster = Cluster::new(3);
    cluster.write(A, b"another", b"v");
    cluster.cut(A, B);
    cluster.cut(A, C);
    let write = cluster.client(A, put(KEY, b"v"));
    cluster.settle();
    assert_eq!(cluster.lost_requests(A).len(), 2);
    cluster.heal();
    cluster.advance(200 * MS);
    assert_eq!(cluster.reply(write), None, "nobody is hurried");
    cluster.advance(100 * MS);
    let version = stored(cluster.reply(write)).map(|digest| digest.version);
    for node in [A, B, C] {
        let there = cluster.stored(node, KEY).map(|record| record.version());
        assert_eq!(there, version, "the same write, not another one");
    }
    assert_eq!(cluster.hints_waiting(A), 0);
}
