//! Reads and read repair.

use torc_protocol::client::{ClientError, ClientOp, ClientReply};
use torc_protocol::record::Kind;
use torc_protocol::shard_io::Event;
use torc_protocol::store::StoreError;
use torc_protocol::time::MS;
use torc_ring::ReadRepair;

use super::KEY;
use crate::nodes::{A, B, C, Cluster, delete, get, put};

#[test]
fn read_requests_one_value_and_digests() {
    let mut cluster = Cluster::new(3);
    cluster.write(A, KEY, b"v");
    let before = cluster.sent;
    let read = cluster.client(A, get(KEY));
    cluster.settle();
    assert_eq!(cluster.found(read).as_deref(), Some(&b"v"[..]));
    assert_eq!(
        cluster.sent - before,
        2,
        "one request to a peer and one response; the local replica needs no message"
    );
    let replica = cluster
        .events(B)
        .iter()
        .chain(cluster.events(C))
        .any(|event| {
            matches!(
                event,
                Event::Replica {
                    op: "digest",
                    outcome: "ok",
                    ..
                }
            )
        });
    assert!(replica, "the second replica was asked only for its digest");
}

#[test]
fn blocking_read_repair_precedes_the_reply() {
    let mut cluster = Cluster::new(3);
    cluster.write(A, KEY, b"old");
    cluster.advance(MS);
    let newer = cluster.record(9, b"new");
    cluster.plant(B, KEY, newer.clone());
    cluster.cut(A, C);
    cluster.hold_commits(&[A]);
    let read = cluster.client(A, get(KEY));
    cluster.settle();
    assert_eq!(
        cluster.reply(read),
        None,
        "only one replica has the new value, so it is written back first"
    );
    cluster.commit(A, Ok(()));
    cluster.settle();
    assert_eq!(cluster.found(read).as_deref(), Some(&b"new"[..]));
    assert_eq!(cluster.stored(A, KEY), Some(newer));
    let repairs = cluster.events(A).iter().filter(|e| {
        matches!(
            e,
            Event::ReadRepair {
                mode: ReadRepair::Blocking
            }
        )
    });
    assert_eq!(repairs.count(), 1);
}

#[test]
fn missing_key_reads_as_none() {
    let mut cluster = Cluster::new(3);
    let read = cluster.client(B, get(KEY));
    cluster.settle();
    assert!(matches!(
        cluster.reply(read),
        Some(ClientReply::Found { record: None, .. })
    ));
}

#[test]
fn a_deleted_key_is_found_as_a_tombstone() {
    let mut cluster = Cluster::new(3);
    cluster.write(A, KEY, b"v");
    cluster.client(B, delete(KEY));
    cluster.settle();
    let read = cluster.client(C, get(KEY));
    cluster.settle();
    let Some(ClientReply::Found {
        record: Some(record),
        now_micros,
    }) = cluster.reply(read)
    else {
        panic!("expected a tombstone")
    };
    assert_eq!(record.kind(), Kind::Tombstone);
    assert!(!record.is_visible(now_micros));
}

#[test]
fn read_hedges_past_a_slow_replica() {
    let mut cluster = Cluster::new(3);
    cluster.write(A, KEY, b"v");
    // B, the first remote replica that A asks, does not respond.
    cluster.cut(A, B);
    let read = cluster.client(A, get(KEY));
    cluster.settle();
    let waited = cluster.reply(read).is_none();
    cluster.advance(600 * MS);
    assert_eq!(cluster.found(read).as_deref(), Some(&b"v"[..]));
    let hedged = cluster.events(A).contains(&Event::Hedged);
    assert_eq!(
        waited, hedged,
        "the read hedges if and only if the first replica is slow"
    );
    assert!(waited, "B is asked before C: equal latency, lower id");
    let overdue = Event::Overdue(read, vec![B]);
    assert!(cluster.events(A).contains(&overdue));
}

#[test]
fn deferred_timers_let_a_late_reply_prevent_the_hedge() {
    for defers in [false, true] {
        let mut cluster = Cluster::new(3);
        cluster.write(A, KEY, b"v");
        let read = cluster.client(A, get(KEY));
        cluster.now.mono = cluster.now.mono.plus(600 * MS);
        cluster.now.wall.0 += 600 * MS;
        if defers {
            cluster.defer_timers(A);
        }
        // An unrelated input precedes the reply.
        cluster.client(A, get(b"other"));
        cluster.settle();
        cluster.advance(MS);
        assert_eq!(cluster.found(read).as_deref(), Some(&b"v"[..]));
        assert_eq!(cluster.events(A).contains(&Event::Hedged), !defers);
    }
}

#[test]
fn a_read_without_answers_fails_at_its_deadline_with_numbers() {
    let mut cluster = Cluster::new(3);
    cluster.cut(A, B);
    cluster.cut(A, C);
    let read = cluster.client(A, get(KEY));
    cluster.settle();
    cluster.advance(2_001 * MS);
    let error = ClientError::Quorum {
        required: 2,
        received: 1,
        maybe_applied: false,
    };
    assert_eq!(cluster.reply(read), Some(ClientReply::Failed(error)));
}

#[test]
fn value_is_invisible_after_its_ttl() {
    let mut cluster = Cluster::new(3);
    let mut op = put(KEY, b"v");
    if let ClientOp::Put {
        value: Some(value), ..
    } = &mut op
    {
        value.ttl_ms = Some(1_000);
    }
    cluster.client(A, op);
    cluster.settle();
    cluster.advance(900 * MS);
    let read = cluster.client(A, get(KEY));
    cluster.settle();
    assert_eq!(cluster.found(read).as_deref(), Some(&b"v"[..]));
    cluster.advance(200 * MS);
    let read = cluster.client(A, get(KEY));
    cluster.settle();
    assert_eq!(cluster.found(read), None);
}

#[test]
fn disk_full_write_keeps_old_value_readable() {
    let mut cluster = Cluster::new(3);
    cluster.write(A, KEY, b"old");
    for id in [B, C] {
        cluster.fill_disk(id, true);
    }
    let write = cluster.client(A, put(KEY, b"new"));
    cluster.settle();
    assert!(
        matches!(
            cluster.reply(write),
            Some(ClientReply::Failed(ClientError::DiskFull { .. }))
        ),
        "{:?}",
        cluster.reply(write)
    );
    assert_eq!(cluster.value(A, KEY).as_deref(), Some(&b"new"[..]));
    for id in [A, B, C] {
        let read = cluster.client(id, get(KEY));
        cluster.settle();
        cluster.advance(600 * MS);
        assert_eq!(cluster.found(read).as_deref(), Some(&b"old"[..]), "{id}");
    }
    // Two replicas alone cannot tell which value the third one has.
    cluster.isolate(C);
    let read = cluster.client(A, get(KEY));
    cluster.settle();
    cluster.advance(10_000 * MS);
    assert!(matches!(
        cluster.reply(read),
        Some(ClientReply::Failed(ClientError::Quorum { .. }))
    ));
    cluster.heal();
    cluster.fill_disk(B, false);
    let read = cluster.client(C, get(KEY));
    cluster.settle();
    cluster.advance(600 * MS);
    assert_eq!(cluster.found(read).as_deref(), Some(&b"new"[..]));
}

#[test]
fn late_refusal_does_not_imply_a_missing_value() {
    let mut cluster = Cluster::new(3);
    cluster.write(A, KEY, b"old");
    cluster.advance(MS);
    let newer = cluster.record(9, b"new");
    cluster.plant(A, KEY, newer);
    cluster.fill_disk(C, true);
    cluster.hold_commits(&[B]);
    let read = cluster.client(A, get(KEY));
    cluster.settle();
    cluster.advance(600 * MS);
    assert!(cluster.waiting_commits(B) >= 2, "read repair resent");
    cluster.hold_reads(B);
    while cluster.waiting_commits(B) > 0 {
        cluster.commit(B, Err(StoreError::Full));
        cluster.settle();
    }
    assert_eq!(cluster.reply(read), None);
    cluster.release_reads(B);
    cluster.settle();
    assert_eq!(cluster.found(read).as_deref(), Some(&b"old"[..]));
}

#[test]
fn completed_read_leaves_no_timer() {
    let mut cluster = Cluster::new(3);
    cluster.write(A, KEY, b"v");
    let before = cluster.wakes_at(A);
    let read = cluster.client(A, get(KEY));
    assert!(cluster.wakes_at(A) < before, "the hedge timer is set");
    cluster.settle();
    assert_eq!(cluster.found(read).as_deref(), Some(&b"v"[..]));
    assert_eq!(cluster.wakes_at(A), before);
}
