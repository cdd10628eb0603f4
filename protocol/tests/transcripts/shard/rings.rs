//! Shard behaviour when the ring version changes.

use torc_protocol::client::{ClientError, ClientReply};
use torc_protocol::message::{Refusal, ReplyKind};
use torc_protocol::shard_io::Input;
use torc_protocol::store::StoreError;
use torc_protocol::time::{MS, SECOND};
use torc_ring::{Quorum, RingVersion};

use super::KEY;
use crate::nodes::{A, B, C, Cluster, get, put, put_with, stored};

#[test]
fn write_restarts_with_same_version_and_no_acks() {
    let mut cluster = Cluster::new(3);
    cluster.hold_commits(&[A, B, C]);
    let write = cluster.client(A, put(KEY, b"v"));
    cluster.settle();
    cluster.commit(A, Ok(()));
    cluster.settle();
    let version = cluster.stored(A, KEY).map(|record| record.version());
    for node in [A, B, C] {
        cluster.raise_ring(node);
    }
    cluster.settle();
    // B's ack is for the old ring version. If it counted, it would complete the quorum.
    cluster.commit(B, Ok(()));
    cluster.settle();
    assert_eq!(cluster.reply(write), None);
    for node in [A, B, C] {
        cluster.release_commits(node);
    }
    cluster.settle();
    assert_eq!(
        stored(cluster.reply(write)).map(|digest| digest.version),
        version
    );
}

#[test]
fn a_write_that_was_sent_under_an_earlier_ring_never_claims_to_have_no_effect() {
    let mut cluster = Cluster::new(1);
    cluster.hold_commits(&[A]);
    let write = cluster.client(A, put(KEY, b"v"));
    cluster.settle();
    cluster.raise_ring(A);
    cluster.settle();
    cluster.commit(A, Ok(()));
    cluster.settle();
    cluster.commit(A, Err(StoreError::Full));
    cluster.settle();
    let error = ClientError::DiskFull {
        required: 1,
        received: 0,
        maybe_applied: true,
    };
    assert_eq!(cluster.reply(write), Some(ClientReply::Failed(error)));
}

#[test]
fn lagging_replicas_respond_after_catching_up() {
    let mut cluster = Cluster::new(3);
    cluster.raise_ring(A);
    let write = cluster.client(A, put(KEY, b"v"));
    let read = cluster.client(A, get(KEY));
    cluster.settle();
    assert_eq!((cluster.reply(write), cluster.reply(read)), (None, None));
    for id in [B, C] {
        cluster.raise_ring(id);
    }
    cluster.settle();
    assert!(stored(cluster.reply(write)).is_some());
    assert!(cluster.reply(read).is_some());
}

#[test]
fn lagging_replica_delays_requests_only_briefly() {
    let mut cluster = Cluster::new(3);
    cluster.raise_ring(A);
    let write = cluster.client(A, put(KEY, b"v"));
    let read = cluster.client(A, get(KEY));
    cluster.settle();
    assert_eq!((cluster.reply(write), cluster.reply(read)), (None, None));
    cluster.raise_ring(B);
    cluster.advance(600 * MS);
    assert!(stored(cluster.reply(write)).is_some());
    assert!(cluster.reply(read).is_some());
}

#[test]
fn request_for_a_future_ring_expires() {
    let next = RingVersion(Cluster::new(2).ring(A).0 + 1);
    for (wait, is_stored) in [(3 * SECOND, false), (SECOND / 2, true)] {
        let mut cluster = Cluster::new(2);
        let record = cluster.record(1, b"v");
        assert_eq!(cluster.ask_write_at(A, B, next, KEY, record), None);
        cluster.advance(wait);
        cluster.raise_ring(A);
        cluster.settle();
        assert_eq!(cluster.stored(A, KEY).is_some(), is_stored, "{wait}");
    }
}

#[test]
fn write_is_resent_sooner_to_an_unheard_node() {
    // A joining node drops messages from members that it does not know yet.
    for (heard, wait) in [(false, 25 * MS), (true, 250 * MS)] {
        let mut cluster = Cluster::new(3);
        if heard {
            cluster.write(A, b"another", b"v");
        }
        cluster.isolate(A);
        let write = cluster.client(A, put(KEY, b"v"));
        cluster.settle();
        cluster.heal();
        cluster.advance(wait - 5 * MS);
        assert_eq!(cluster.reply(write), None);
        cluster.advance(10 * MS);
        assert!(stored(cluster.reply(write)).is_some(), "{heard}");
    }
}

#[test]
fn stale_coordinator_learns_of_newer_config() {
    let mut cluster = Cluster::new(3);
    cluster.raise_ring(B);
    let write = cluster.client(A, put_with(KEY, b"v", Quorum::All));
    cluster.settle();
    assert!(cluster.newer.contains(&(A, B)), "A must fetch from B");
    assert_eq!(cluster.reply(write), None);
    cluster.raise_ring(A);
    cluster.raise_ring(C);
    cluster.settle();
    assert!(stored(cluster.reply(write)).is_some());
}

#[test]
fn shard_drains_after_old_ring_writes_commit() {
    let mut cluster = Cluster::new(3);
    cluster.hold_commits(&[B]);
    cluster.client(A, put(KEY, b"v"));
    cluster.settle();
    cluster.raise_ring(B);
    cluster.settle();
    assert!(!cluster.drained.contains(&(B, cluster.ring(B))));
    cluster.commit(B, Ok(()));
    cluster.settle();
    assert!(cluster.drained.contains(&(B, cluster.ring(B))));
}

#[test]
fn late_old_config_does_not_revert_the_ring() {
    let mut cluster = Cluster::new(3);
    let old = cluster.view(A);
    cluster.raise_ring(A);
    let ring = cluster.ring(A);
    cluster.input(A, Input::Config(old));
    let write = cluster.client(A, put_with(KEY, b"v", Quorum::One));
    cluster.settle();
    assert!(
        cluster.sent_rings.iter().all(|&sent| sent == ring),
        "requests carry the newer ring version"
    );
    assert!(stored(cluster.reply(write)).is_some());
}

#[test]
fn hint_acked_under_old_ring_is_redelivered() {
    let mut cluster = Cluster::new(3);
    cluster.believe_dead(A, &[C]);
    cluster.write(A, KEY, b"v");
    cluster.hold_commits(&[C]);
    cluster.believe_dead(A, &[]);
    cluster.settle();
    for node in [A, B, C] {
        cluster.raise_ring(node);
    }
    cluster.commit(C, Ok(()));
    cluster.settle();
    assert_eq!(cluster.hints_on_disk(A), 1);
    cluster.release_commits(C);
    cluster.advance(3 * SECOND);
    assert_eq!(cluster.hints_on_disk(A), 0);
}

#[test]
fn shutdown_stores_hints_for_slow_replicas() {
    let mut cluster = Cluster::new(3);
    cluster.hold_commits(&[C]);
    let write = cluster.client(A, put(KEY, b"v"));
    cluster.settle();
    assert!(
        stored(cluster.reply(write)).is_some(),
        "two of three have it"
    );
    assert_eq!(cluster.hints_on_disk(A), 0, "the third may still respond");
    cluster.input(A, Input::Stop);
    cluster.settle();
    assert_eq!(cluster.hints_on_disk(A), 1);
}

#[test]
fn write_acked_during_shutdown_hints_at_once() {
    let mut cluster = Cluster::new(3);
    cluster.hold_commits(&[B, C]);
    let write = cluster.client(A, put(KEY, b"v"));
    cluster.settle();
    assert_eq!(cluster.reply(write), None);
    cluster.input(A, Input::Stop);
    cluster.commit(B, Ok(()));
    cluster.settle();
    assert!(stored(cluster.reply(write)).is_some());
    assert_eq!(cluster.hints_on_disk(A), 1, "a hint for C is stored");
}

#[test]
fn requests_of_other_ring_versions_are_not_served() {
    let mut cluster = Cluster::new(2);
    let old = cluster.ring(A);
    cluster.raise_ring(A);
    let record = cluster.record(1, b"v");
    let reply = cluster.ask_write_at(A, B, old, KEY, record.clone());
    assert!(matches!(
        reply,
        Some(ReplyKind::Refused(Refusal::RingVersion { .. }))
    ));
    let reply = cluster.ask_write_at(A, B, RingVersion(77), KEY, record);
    assert_eq!((reply, cluster.stored(A, KEY)), (None, None));
}

#[test]
fn requests_wait_for_replicas_to_learn_a_bucket() {
    for op in [put(KEY, b"v"), get(KEY)] {
        let mut cluster = Cluster::new(3);
        let view = cluster.with_bucket("new");
        let bucket = view.config.bucket("new").expect("created").id;
        cluster.apply_view(A, &view);
        let request = cluster.client_of(bucket, A, op);
        cluster.advance(100 * MS);
        assert_eq!(cluster.reply(request), None);
        for id in [B, C] {
            cluster.apply_view(id, &view);
        }
        cluster.advance(100 * MS);
        assert!(matches!(
            cluster.reply(request),
            Some(ClientReply::Stored { .. } | ClientReply::Found { .. })
        ));
    }
}
