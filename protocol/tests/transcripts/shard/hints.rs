//! Hinted handoff, and the fallback replicas of sloppy quorums.

use torc_protocol::client::{ClientError, ClientOp, ClientReply};
use torc_protocol::shard_io::{Event, Input};
use torc_protocol::store::{StoreError, Sync};
use torc_protocol::time::{MS, SECOND};
use torc_ring::{NodeId, Quorum};

use super::KEY;
use crate::nodes::{A, B, C, Cluster, D, put, put_with, stored};

#[test]
fn hint_is_delivered_and_deleted_after_ack() {
    let mut cluster = Cluster::new(3);
    for node in [A, B] {
        cluster.believe_dead(node, &[C]);
    }
    cluster.isolate(C);
    cluster.write(A, KEY, b"v");
    assert_eq!(cluster.hints_on_disk(A), 1);
    cluster.advance(3 * SECOND);
    assert_eq!(cluster.hints_on_disk(A), 1, "no delivery to a dead target");

    cluster.heal();
    cluster.hold_commits(&[C]);
    cluster.believe_dead(A, &[]);
    cluster.settle();
    cluster.advance(SECOND);
    assert_eq!(cluster.hints_on_disk(A), 1, "sent, but not acknowledged");
    cluster.commit(C, Ok(()));
    cluster.settle();
    cluster.advance(SECOND);
    assert_eq!(cluster.value(C, KEY).as_deref(), Some(&b"v"[..]));
    assert_eq!(cluster.hints_on_disk(A), 0);
    assert_eq!(cluster.books(A), (1, 0, 0), "delivered, dropped, waiting");
}

#[test]
fn hints_are_delivered_at_the_full_rate() {
    let mut cluster = Cluster::new(3);
    cluster.believe_dead(A, &[C]);
    cluster.isolate(C);
    for number in 0..1_000_u32 {
        cluster.write(A, &number.to_be_bytes(), b"v");
    }
    assert_eq!(cluster.hints_on_disk(A), 1_000);
    cluster.heal();
    cluster.believe_dead(A, &[]);
    // About 100 KB.
    cluster.advance(SECOND);
    assert_eq!(cluster.hints_on_disk(A), 0);
}

#[test]
fn failed_hint_deletion_is_counted_once() {
    let mut cluster = Cluster::new(3);
    cluster.believe_dead(A, &[C]);
    cluster.write(A, KEY, b"v");
    cluster.hold_commits(&[A]);
    cluster.believe_dead(A, &[]);
    cluster.settle();
    cluster.commit(A, Err(StoreError::Full));
    cluster.settle();
    assert_eq!(cluster.books(A), (0, 0, 1));
    cluster.release_commits(A);
    cluster.advance(3 * SECOND);
    assert_eq!(cluster.books(A), (1, 0, 0));
    assert_eq!(cluster.hints_on_disk(A), 0);
}

#[test]
fn hint_committed_during_a_read_is_delivered() {
    let mut cluster = Cluster::new(3);
    cluster.believe_dead(A, &[C]);
    cluster.cut(A, C);
    cluster.write(A, KEY, b"1");
    assert_eq!(cluster.hints_on_disk(A), 1);
    // The target comes back for a moment: the first hint is delivered, and its slot empties.
    cluster.heal();
    cluster.believe_dead(A, &[]);
    cluster.advance(SECOND);
    assert_eq!(cluster.hints_on_disk(A), 0);

    // The target returns while a second hint is being committed, so the read of the slot misses that hint.
    cluster.believe_dead(A, &[C]);
    cluster.write_holding_hint(A, KEY, b"2");
    cluster.hold_reads(A);
    cluster.believe_dead(A, &[]);
    cluster.settle();
    cluster.snapshot_reads(A);
    cluster.release_commits(A);
    cluster.settle();
    cluster.release_reads(A);
    cluster.advance(5 * SECOND);
    assert_eq!(
        cluster.hints_on_disk(A),
        0,
        "the second hint was delivered too"
    );
    assert_eq!(cluster.value(C, KEY).as_deref(), Some(&b"2"[..]));
}

#[test]
fn hints_beyond_their_bound_are_dropped_and_counted() {
    let mut cluster = Cluster::with(3, |_, settings| settings.hint_bytes_max = 150);
    cluster.believe_dead(A, &[C]);
    for at in 0..3_u8 {
        cluster.write(A, &[b'k', at], b"v");
    }
    assert_eq!(cluster.books(A), (0, 2, 1));
    let dropped = cluster.events(A).iter().filter(|e| {
        matches!(
            e,
            Event::HintsDropped {
                reason: "bytes",
                count: 1,
                target: C,
                ..
            }
        )
    });
    assert_eq!(dropped.count(), 2);
}

#[test]
fn corrupt_hint_is_dropped_without_blocking() {
    let mut cluster = Cluster::new(3);
    cluster.believe_dead(A, &[C]);
    // Use one key, so that all hints share a slot. After a restart, a hint replaces no earlier one.
    for value in [&b"1"[..], b"2", b"3"] {
        cluster.restart_unconfigured(A);
        cluster.believe_dead(A, &[C]);
        cluster.configure(A);
        cluster.advance(15 * SECOND);
        cluster.write(A, KEY, value);
    }
    cluster.damage_oldest_hint(A);
    cluster.believe_dead(A, &[]);
    cluster.advance(3 * SECOND);
    assert_eq!(cluster.books(A), (2, 1, 0));
    assert_eq!(cluster.hints_on_disk(A), 0);
    assert_eq!(cluster.stored(C, KEY), cluster.stored(A, KEY));
    let named = cluster.events(A).iter().any(|event| {
        matches!(
            event,
            Event::HintsDropped {
                reason: "corrupt",
                count: 1,
                target: C,
                ..
            }
        )
    });
    assert!(named, "a HintsDropped event is emitted");
}

#[test]
fn expired_hints_are_dropped_and_counted() {
    let mut cluster = Cluster::with(3, |_, settings| settings.hint_age_max = 10 * SECOND);
    cluster.believe_dead(A, &[C]);
    cluster.write(A, KEY, b"v");
    cluster.advance(11 * SECOND);
    cluster.believe_dead(A, &[]);
    cluster.advance(SECOND);
    assert_eq!(cluster.books(A), (0, 1, 0));
    assert_eq!(cluster.stored(C, KEY), None);
}

#[test]
fn dropping_expired_hints_is_not_throttled() {
    let mut cluster = Cluster::with(3, |_, settings| settings.hint_age_max = 10 * SECOND);
    cluster.believe_dead(A, &[C]);
    for number in 0..5_000_u32 {
        cluster.write(A, &number.to_be_bytes(), b"v");
    }
    cluster.advance(11 * SECOND);
    cluster.believe_dead(A, &[]);
    cluster.advance(500 * MS);
    assert_eq!(cluster.books(A), (0, 5_000, 0));
}

#[test]
fn hints_expire_while_their_target_is_down() {
    for restarts in [false, true] {
        let mut cluster = Cluster::with(3, |_, settings| settings.hint_age_max = 10 * SECOND);
        cluster.isolate(C);
        cluster.believe_dead(A, &[C]);
        for number in 0..600_u32 {
            cluster.write(A, &number.to_be_bytes(), b"old");
        }
        cluster.advance(5 * SECOND);
        cluster.write(A, KEY, b"new");
        if restarts {
            cluster.restart_unconfigured(A);
            cluster.believe_dead(A, &[C]);
            cluster.configure(A);
        }
        cluster.advance(5_500 * MS);
        assert_eq!(cluster.books(A), (0, 600, 1));
        cluster.advance(5 * SECOND);
        assert_eq!(
            (cluster.books(A), cluster.hints_on_disk(A)),
            ((0, 601, 0), 0)
        );
    }
}

#[test]
fn hints_expire_while_delivery_is_throttled() {
    let mut cluster = Cluster::with(3, |_, settings| {
        (settings.hint_age_max, settings.hint_rate) = (10 * SECOND, 1);
    });
    cluster.believe_dead(A, &[C]);
    for number in 0..100_u32 {
        cluster.write(A, &number.to_be_bytes(), b"v");
    }
    cluster.believe_dead(A, &[]);
    cluster.advance(11 * SECOND);
    assert_eq!(cluster.hints_on_disk(A), 0);
}

#[test]
fn overwritten_key_has_one_hint() {
    let mut cluster = Cluster::new(3);
    cluster.believe_dead(A, &[C]);
    for number in 0..100_u8 {
        cluster.write(A, KEY, &[number]);
        assert_eq!(cluster.hints_on_disk(A), 1);
    }
    cluster.believe_dead(A, &[]);
    cluster.advance(SECOND);
    assert_eq!(cluster.value(C, KEY).as_deref(), Some(&[99][..]));
    assert_eq!(cluster.books(A), (1, 0, 0));
}

#[test]
fn hint_is_replaced_while_its_delivery_is_in_flight() {
    for is_refused in [false, true] {
        let mut cluster = Cluster::new(3);
        cluster.believe_dead(A, &[C]);
        cluster.write(A, KEY, b"1");
        cluster.hold_commits(&[C]);
        cluster.believe_dead(A, &[]);
        cluster.settle();
        cluster.believe_dead(A, &[C]);
        cluster.write(A, KEY, b"2");
        cluster.fill_disk(C, is_refused);
        cluster.release_commits(C);
        cluster.advance(SECOND);
        assert_eq!((cluster.books(A), cluster.hints_on_disk(A)), ((0, 0, 1), 1));
        cluster.fill_disk(C, false);
        cluster.believe_dead(A, &[]);
        cluster.advance(2 * SECOND);
        assert_eq!(cluster.value(C, KEY).as_deref(), Some(&b"2"[..]));
        assert_eq!(cluster.books(A), (1, 0, 0));
    }
}

#[test]
fn hints_yield_when_space_is_short() {
    let mut cluster = Cluster::new(3);
    cluster.believe_dead(A, &[C]);
    // Half of it holds three hints.
    cluster.input(A, Input::SpareSpace(7_000));
    for key in 0..5 {
        cluster.write(A, &[key], &[7; 1_000]);
    }
    cluster.input(A, Input::SpareSpace(7_000));
    cluster.advance(SECOND);
    assert_eq!(cluster.books(A), (0, 2, 3));
    cluster.input(A, Input::SpareSpace(6_000));
    cluster.advance(SECOND);
    assert_eq!((cluster.books(A), cluster.hints_on_disk(A)), ((0, 5, 0), 0));
    cluster.write(A, KEY, b"v");
    cluster.advance(SECOND);
    assert_eq!(cluster.hints_on_disk(A), 1, "later hints are kept");
}

#[test]
fn hints_survive_a_restart() {
    let mut cluster = Cluster::new(3);
    cluster.believe_dead(A, &[C]);
    cluster.write(A, KEY, b"v");
    cluster.restart(A);
    cluster.advance(2 * SECOND);
    assert_eq!(cluster.value(C, KEY).as_deref(), Some(&b"v"[..]));
    assert_eq!(cluster.hints_on_disk(A), 0);
}

#[test]
fn slow_replica_gets_a_hint() {
    let mut cluster = Cluster::new(3);
    cluster.cut(A, C);
    let write = cluster.client(A, put(KEY, b"v"));
    cluster.settle();
    assert!(stored(cluster.reply(write)).is_some());
    assert_eq!(cluster.hints_waiting(A), 0, "C may still respond");
    cluster.advance(1_100 * MS);
    assert_eq!(cluster.hints_waiting(A), 1);
}

#[test]
fn hints_are_kept_while_there_is_no_config() {
    let mut cluster = Cluster::new(3);
    cluster.believe_dead(A, &[C]);
    cluster.write(A, KEY, b"v");
    cluster.restart_unconfigured(A);
    cluster.input(A, Input::Serve);
    cluster.advance(2 * SECOND);
    assert_eq!(cluster.hints_on_disk(A), 1);
}

fn sloppy(key: &[u8], value: &'static [u8], w: Quorum) -> ClientOp {
    let mut op = put_with(key, value, w);
    if let ClientOp::Put { sloppy, .. } = &mut op {
        *sloppy = Some(true);
    }
    op
}

/// Builds four nodes, with one replica isolated and marked dead. Returns `[coordinator, dead, fallback]`.
fn without_an_owner() -> (Cluster, [NodeId; 3]) {
    let mut cluster = Cluster::with(4, |_, settings| settings.hint_age_max = 10 * SECOND);
    let (owners, stand_in) = cluster.placement(KEY);
    let (coordinator, dead) = (owners[0], owners[2]);
    for node in [A, B, C, D] {
        cluster.believe_dead(node, &[dead]);
    }
    cluster.isolate(dead);
    (cluster, [coordinator, dead, stand_in])
}

#[test]
fn fallback_acks_a_durable_hint_and_delivers_it() {
    let (mut cluster, [coordinator, dead, stand_in]) = without_an_owner();
    cluster.hold_commits(&[stand_in]);
    let write = cluster.client(coordinator, sloppy(KEY, b"v", Quorum::All));
    cluster.settle();
    assert_eq!(cluster.hints_on_disk(stand_in), 0);
    // The fallback replica first fetches the replicas' closes. There are none, so it has nothing to persist.
    cluster.advance(50 * MS);
    assert_eq!(cluster.reply(write), None);
    assert_eq!(cluster.commit(stand_in, Ok(())), Some(Sync::Fsync));
    cluster.settle();
    assert!(stored(cluster.reply(write)).is_some());
    assert_eq!(cluster.hints_on_disk(stand_in), 1);
    assert_eq!(cluster.hints_on_disk(coordinator), 0, "one hint is enough");
    cluster.release_commits(stand_in);
    cluster.heal();
    cluster.believe_dead(stand_in, &[]);
    cluster.advance(SECOND);
    assert_eq!(cluster.value(dead, KEY).as_deref(), Some(&b"v"[..]));
    assert_eq!(cluster.hints_on_disk(stand_in), 0);
}

#[test]
fn counted_hint_yields_only_to_a_durable_counted_one() {
    let (mut cluster, [coordinator, dead, stand_in]) = without_an_owner();
    for (value, is_full) in [(b"1", false), (b"2", false), (b"3", true)] {
        cluster.fill_disk(stand_in, is_full);
        let write = cluster.client(coordinator, sloppy(KEY, value, Quorum::All));
        cluster.advance(100 * MS);
        assert_eq!(stored(cluster.reply(write)).is_some(), !is_full);
        assert_eq!(cluster.hints_on_disk(stand_in), 1);
    }
    cluster.fill_disk(stand_in, false);
    cluster.write(stand_in, KEY, b"4");
    assert_eq!(cluster.hints_on_disk(stand_in), 2);
    cluster.advance(11 * SECOND);
    assert_eq!(cluster.hints_on_disk(stand_in), 1, "the other has expired");
    cluster.input(stand_in, Input::SpareSpace(0));
    cluster.heal();
    cluster.advance(SECOND);
    cluster.believe_dead(stand_in, &[]);
    cluster.advance(SECOND);
    assert_eq!(cluster.value(dead, KEY).as_deref(), Some(&b"2"[..]));
}

#[test]
fn full_fallback_replica_fails_the_write_fast() {
    let (mut cluster, [coordinator, _, stand_in]) = without_an_owner();
    cluster.fill_disk(stand_in, true);
    let write = cluster.client(coordinator, sloppy(KEY, b"v", Quorum::All));
    cluster.advance(100 * MS);
    let error = ClientError::DiskFull {
        required: 3,
        received: 2,
        maybe_applied: true,
    };
    assert_eq!(cluster.reply(write), Some(ClientReply::Failed(error)));
}

#[test]
fn fallback_with_older_ring_is_retried() {
    let mut cluster = Cluster::new(4);
    let (owners, stand_in) = cluster.placement(KEY);
    let (coordinator, dead) = (owners[0], owners[2]);
    for node in [A, B, C, D] {
        cluster.believe_dead(node, &[dead]);
    }
    for node in [coordinator, owners[1]] {
        cluster.raise_ring(node);
    }
    let write = cluster.client(coordinator, sloppy(KEY, b"v", Quorum::All));
    cluster.settle();
    assert_eq!(cluster.reply(write), None);
    cluster.raise_ring(stand_in);
    cluster.advance(100 * MS);
    assert!(stored(cluster.reply(write)).is_some());
}

#[test]
fn fallback_works_after_its_clock_is_corrected() {
    let mut cluster = Cluster::new(4);
    let (owners, stand_in) = cluster.placement(KEY);
    let (coordinator, dead) = (owners[0], owners[2]);
    let ahead = 7_200 * SECOND;
    cluster.now.wall.0 += ahead;
    cluster.restart(stand_in);
    cluster.now.wall.0 -= ahead;
    cluster.advance(15 * SECOND);
    for node in [A, B, C, D] {
        cluster.believe_dead(node, &[dead]);
    }
    cluster.isolate(dead);
    let write = cluster.client(coordinator, sloppy(KEY, b"v", Quorum::All));
    cluster.advance(SECOND);
    let reply = cluster.reply(write);
    assert!(stored(reply.clone()).is_some(), "{reply:?}");
}
