//! Operations during a ring change: each needs a quorum in both the current and the target ring.
//! The moves are large (ABC→ADE, ABC→DEF, ABC→A), so that overlap between the rings cannot hide a quorum bug.

use bytes::Bytes;
use torc_protocol::client::{ClientError, ClientOp, ClientReply};
use torc_protocol::record::Record;
use torc_protocol::shard_io::Input;
use torc_protocol::time::{MS, SECOND};
use torc_ring::{NodeId, PartitionId, Quorum};

use crate::nodes::{A, B, C, Cluster, D, E, F, delete, get, put, put_with, stored};

const KEY: &[u8] = b"k";

/// Builds six nodes in the joint phase of a change from `current` to `target`.
fn moving(current: &[NodeId], target: &[NodeId]) -> Cluster {
    let mut cluster = Cluster::ring_of(6, current);
    cluster.rings(current, Some(target));
    cluster
}

fn cut_off(cluster: &mut Cluster, nodes: &[NodeId]) {
    for node in nodes {
        cluster.isolate(*node);
    }
}

fn quorum(required: u8, received: u8, maybe_applied: bool) -> ClientReply {
    ClientReply::Failed(ClientError::Quorum {
        required,
        received,
        maybe_applied,
    })
}

#[test]
fn requests_wait_for_starting_target_replicas() {
    let mut cluster = moving(&[A, B, C], &[A, D, E]);
    cluster.write(A, KEY, b"v");
    for node in [D, E] {
        cluster.restart_unconfigured(node);
        let view = cluster.view(A);
        cluster.apply_view(node, &view);
    }
    let list = ClientOp::List {
        partition: PartitionId(0),
        after: None,
        prefix: Bytes::new(),
        limit: 4,
        r: None,
    };
    let asked = [
        cluster.client(A, put(KEY, b"w")),
        cluster.client(B, get(KEY)),
        cluster.client(B, list),
    ];
    cluster.settle();
    cluster.advance(300 * MS);
    for request in asked {
        assert_eq!(cluster.reply(request), None, "waits for D and E");
    }
    cluster.configure(D);
    cluster.advance(300 * MS);
    assert!(stored(cluster.reply(asked[0])).is_some(), "A and D acked");
    assert!(cluster.found(asked[1]).is_some());
    assert!(matches!(
        cluster.reply(asked[2]),
        Some(ClientReply::Listed { .. })
    ));
}

// ---- writes

#[test]
fn write_needs_a_majority_of_each_ring() {
    let mut cluster = moving(&[A, B, C], &[A, D, E]);
    cut_off(&mut cluster, &[D, E]);
    let write = cluster.client(A, put(KEY, b"v"));
    cluster.settle();
    assert_eq!(
        cluster.reply(write),
        None,
        "three of five replicas have it, but only one in the target ring"
    );
    cluster.advance(3 * SECOND);
    assert_eq!(cluster.reply(write), Some(quorum(2, 1, true)));
    cluster.heal();
    let again = cluster.client(A, put(KEY, b"w"));
    cluster.settle();
    assert!(stored(cluster.reply(again)).is_some());
    for node in [A, B, C, D, E] {
        assert_eq!(cluster.value(node, KEY).as_deref(), Some(&b"w"[..]));
    }
}

#[test]
fn target_quorum_alone_does_not_ack_a_write() {
    let mut cluster = moving(&[A, B, C], &[D, E, F]);
    cut_off(&mut cluster, &[A, B, C]);
    let write = cluster.client(D, put(KEY, b"v"));
    cluster.advance(3 * SECOND);
    assert_eq!(cluster.reply(write), Some(quorum(2, 0, true)));
}

#[test]
fn quorum_size_is_computed_per_ring() {
    let mut cluster = moving(&[A, B, C], &[A]);
    cut_off(&mut cluster, &[C]);
    cluster.write(B, KEY, b"two of three, and one of one");
    let all = cluster.client(B, put_with(KEY, b"v", Quorum::All));
    cluster.advance(3 * SECOND);
    assert_eq!(cluster.reply(all), Some(quorum(3, 2, true)));
    cluster.heal();
    cut_off(&mut cluster, &[A]);
    let write = cluster.client(B, put(KEY, b"w"));
    cluster.advance(3 * SECOND);
    assert_eq!(
        cluster.reply(write),
        Some(quorum(1, 0, true)),
        "the only target replica is unreachable"
    );
}

#[test]
fn fails_fast_without_a_live_target_quorum() {
    let mut cluster = moving(&[A, B, C], &[A, D, E]);
    cluster.believe_dead(B, &[D, E]);
    let write = cluster.client(B, put(KEY, b"v"));
    let read = cluster.client(B, get(KEY));
    let error = ClientReply::Failed(ClientError::Unavailable {
        required: 2,
        alive: 1,
    });
    assert_eq!(cluster.reply(write), Some(error.clone()));
    assert_eq!(cluster.reply(read), Some(error));
}

#[test]
fn unmoved_partition_needs_one_quorum() {
    let mut cluster = moving(&[A, B, C], &[A, B, C]);
    cluster.believe_dead(A, &[C]);
    let before = cluster.sent;
    cluster.write(A, KEY, b"v");
    assert_eq!(cluster.sent - before, 2, "to B and back");
}

// ---- reads

#[test]
fn read_sees_writes_from_before_the_change() {
    let mut cluster = Cluster::ring_of(6, &[A, B, C]);
    cluster.cut(A, C);
    cluster.write(A, KEY, b"old");
    cluster.heal();
    cluster.rings(&[A, B, C], Some(&[D, E, F]));
    for node in [A, C, D, F] {
        let read = cluster.client(node, get(KEY));
        cluster.settle();
        assert_eq!(cluster.found(read).as_deref(), Some(&b"old"[..]), "{node}");
    }
}

#[test]
fn read_prefers_retained_replicas() {
    let mut cluster = Cluster::ring_of(6, &[A, B, C]);
    cluster.write(A, KEY, b"v");
    cluster.rings(&[A, B, C], Some(&[A, B, D]));
    for node in [A, B, C, D, E] {
        let read = cluster.client(node, get(KEY));
        cluster.settle();
        assert_eq!(cluster.found(read).as_deref(), Some(&b"v"[..]), "{node}");
    }
    assert_eq!(cluster.value(D, KEY), None, "no read repair took place");
}

#[test]
fn reads_avoid_a_newly_dead_replica() {
    // D is in both rings, so reads prefer it, and it has not been marked dead yet.
    let mut cluster = Cluster::ring_of(4, &[A, B, D]);
    cluster.write(A, KEY, b"v");
    let view = cluster.next_rings(&[A, B, D], Some(&[B, C, D]));
    cluster.isolate(D);
    for node in [A, B, C] {
        cluster.apply_view(node, &view);
    }
    let mut waited = 0;
    for _ in 0..40 {
        let request = cluster.client(B, get(KEY));
        cluster.settle();
        while cluster.reply(request).is_none() {
            cluster.advance(MS);
            waited += 1;
        }
        assert!(cluster.found(request).is_some());
    }
    assert!(
        waited < 200,
        "40 reads waited {waited} ms for a dead replica"
    );
}

#[test]
fn blocking_read_repair_covers_both_rings() {
    let mut cluster = moving(&[A, B, C], &[D, E, F]);
    let newer = cluster.record(9, b"newer");
    cluster.plant(A, KEY, newer.clone());
    let read = cluster.client(A, get(KEY));
    cluster.settle();
    assert_eq!(cluster.found(read).as_deref(), Some(&b"newer"[..]));
    let has = |nodes: &[NodeId]| {
        let count = |node: &&NodeId| cluster.stored(**node, KEY).as_ref() == Some(&newer);
        nodes.iter().filter(count).count()
    };
    assert!(has(&[A, B, C]) >= 2, "so that a later read finds it");
    assert!(has(&[D, E, F]) >= 2, "even after the switch");
}

#[test]
fn read_repair_waits_for_the_target_quorum() {
    let mut cluster = moving(&[A, B, C], &[A, D, E]);
    let newer = cluster.record(9, b"newer");
    cluster.plant(B, KEY, newer);
    cluster.hold_commits(&[D, E]);
    let read = cluster.client(B, get(KEY));
    cluster.settle();
    assert_eq!(cluster.reply(read), None);
    cluster.release_commits(D);
    cluster.settle();
    assert_eq!(cluster.found(read).as_deref(), Some(&b"newer"[..]));
}

#[test]
fn a_read_needs_a_majority_of_each_ring() {
    let mut cluster = moving(&[A, B, C], &[A, D, E]);
    cut_off(&mut cluster, &[B, C]);
    let read = cluster.client(D, get(KEY));
    cluster.advance(3 * SECOND);
    assert_eq!(cluster.reply(read), Some(quorum(2, 1, false)));
}

#[test]
fn refusing_replica_is_replaced_in_each_ring() {
    let mut cluster = Cluster::ring_of(6, &[A, B, C]);
    cluster.rings(&[A, B, C], Some(&[A, D, E]));
    cluster.write(D, KEY, b"v");
    // A is not serving yet, so it refuses every request.
    cluster.restart_unconfigured(A);
    let view = cluster.view(A);
    cluster.apply_view(A, &view);
    let read = cluster.client(F, get(KEY));
    cluster.settle();
    assert_eq!(cluster.found(read).as_deref(), Some(&b"v"[..]));
}

#[test]
fn starting_joiner_fails_no_request() {
    let mut cluster = Cluster::ring_of(2, &[A]);
    cluster.write(A, KEY, b"old");
    cluster.rings(&[A], Some(&[A, B]));
    // B already has the joint ring, but has not passed its start check.
    cluster.restart_unconfigured(B);
    let view = cluster.view(B);
    cluster.apply_view(B, &view);
    let list = ClientOp::List {
        partition: PartitionId(0),
        after: None,
        prefix: Bytes::new(),
        limit: 10,
        r: None,
    };
    let requests = [put(KEY, b"new"), get(KEY), list].map(|op| cluster.client(A, op));
    cluster.advance(200 * MS);
    for request in requests {
        assert_eq!(cluster.reply(request), None, "both replicas must respond");
    }
    cluster.input(B, Input::Serve);
    cluster.advance(200 * MS);
    for request in requests {
        let reply = cluster.reply(request);
        let is_ok = matches!(&reply, Some(reply) if !matches!(reply, ClientReply::Failed(_)));
        assert!(is_ok, "{reply:?}");
    }
    assert_eq!(cluster.value(B, KEY).as_deref(), Some(&b"new"[..]));
}

#[test]
fn list_needs_a_majority_of_each_ring() {
    let mut cluster = Cluster::ring_of(6, &[A, B, C]);
    cluster.write(A, KEY, b"v");
    cluster.rings(&[A, B, C], Some(&[D, E, F]));
    let op = |index| ClientOp::List {
        partition: PartitionId(index),
        after: None,
        prefix: Bytes::new(),
        limit: 10,
        r: None,
    };
    let listed = |cluster: &mut Cluster, node| {
        let pages: Vec<_> = (0..16).map(|p| cluster.client(node, op(p))).collect();
        cluster.advance(3 * SECOND);
        let page = |id| match cluster.reply(id) {
            Some(ClientReply::Listed { keys, .. }) => Some(keys.len()),
            _ => None,
        };
        pages.into_iter().map(page).collect::<Option<Vec<usize>>>()
    };
    assert_eq!(listed(&mut cluster, D).map(|n| n.iter().sum()), Some(1));
    cut_off(&mut cluster, &[E, F]);
    assert_eq!(listed(&mut cluster, D), None, "the target has no majority");
}

#[test]
fn watch_sees_a_write_through_either_ring() {
    let mut cluster = moving(&[A, B, C], &[D, E, F]);
    let watch = ClientOp::Watch {
        key: Bytes::from_static(KEY),
        r: None,
        known: None,
    };
    let watch = cluster.client(B, watch);
    cluster.settle();
    assert_eq!(cluster.reply(watch), None);
    cluster.write(E, KEY, b"v");
    assert_eq!(cluster.found(watch).as_deref(), Some(&b"v"[..]));
}

// ---- across versions

#[test]
fn pending_write_needs_both_rings_once_joint() {
    let mut cluster = Cluster::ring_of(6, &[A, B, C]);
    cluster.cut(A, B);
    cluster.cut(A, C);
    let write = cluster.client(A, put(KEY, b"v"));
    cluster.settle();
    cluster.heal();
    cut_off(&mut cluster, &[D, E]);
    cluster.rings(&[A, B, C], Some(&[A, D, E]));
    assert_eq!(cluster.reply(write), None, "A, B and C are not enough");
    cluster.heal();
    cluster.rings(&[A, B, C], None);
    assert!(
        stored(cluster.reply(write)).is_some(),
        "the change was aborted, and the write restarts"
    );
}

#[test]
fn pending_read_restarts_after_the_switch() {
    let mut cluster = moving(&[A, B, C], &[D, E, F]);
    cluster.write(A, KEY, b"v");
    for node in [D, E, F] {
        cluster.hold_reads(node);
    }
    let read = cluster.client(A, get(KEY));
    cluster.settle();
    assert_eq!(cluster.reply(read), None);
    cluster.rings(&[D, E, F], None);
    for node in [D, E, F] {
        cluster.release_reads(node);
    }
    cluster.settle();
    assert_eq!(cluster.found(read).as_deref(), Some(&b"v"[..]));
}

// ---- hints and fallback replicas

#[test]
fn dead_target_replica_gets_a_hint() {
    let mut cluster = moving(&[A, B, C], &[A, D, E]);
    cluster.believe_dead(A, &[E]);
    cut_off(&mut cluster, &[E]);
    cluster.write(A, KEY, b"v");
    cluster.advance(2 * SECOND);
    assert_eq!(cluster.hints_waiting(A), 1);
    cluster.heal();
    cluster.believe_dead(A, &[]);
    cluster.advance(2 * SECOND);
    assert_eq!(cluster.value(E, KEY).as_deref(), Some(&b"v"[..]));
    assert_eq!(cluster.hints_waiting(A), 0);
}

#[test]
fn abort_redirects_hints_to_current_replicas() {
    let mut cluster = moving(&[A, B, C], &[A, D, E]);
    cut_off(&mut cluster, &[E]);
    cluster.believe_dead(B, &[E]);
    cluster.hold_commits(&[C]);
    cluster.write(B, KEY, b"v");
    cluster.advance(2 * SECOND);
    cluster.rings(&[A, B, C], None);
    cluster.release_commits(C);
    cluster.advance(3 * SECOND);
    assert_eq!(cluster.hints_on_disk(B), 0, "delivered to A, B and C");
    assert_eq!(cluster.value(C, KEY).as_deref(), Some(&b"v"[..]));
    assert_eq!(cluster.stored(E, KEY), None);
}

/// A counted hint for a leaving replica may be the write's only record, and the target replicas may already have
/// finished their transfer, so they must get the hint too.
#[test]
fn hint_during_a_move_reaches_target_replicas() {
    let mut cluster = Cluster::ring_of(6, &[A, B, C]);
    cluster.isolate(C);
    cluster.believe_dead(A, &[C]);
    cluster.write(A, KEY, b"v");
    cluster.advance(2 * SECOND);
    assert_eq!(cluster.hints_on_disk(A), 1);
    cluster.heal();
    cluster.rings(&[A, B, C], Some(&[D, E, F]));
    cluster.believe_dead(A, &[]);
    cluster.advance(2 * SECOND);
    assert_eq!(cluster.hints_on_disk(A), 0);
    for node in [C, D, E, F] {
        assert_eq!(cluster.value(node, KEY).as_deref(), Some(&b"v"[..]));
    }
}

#[test]
fn moving_partition_has_no_sloppy_quorum_before_the_upgrade() {
    let mut cluster = Cluster::ring_of(6, &[A, B, C, D]);
    let (owners, stand_in) = cluster.placement(KEY);
    let rest: Vec<NodeId> = [E, F].into_iter().chain([owners[0], owners[1]]).collect();
    let mut sloppy = put(KEY, b"v");
    if let ClientOp::Put { sloppy, .. } = &mut sloppy {
        *sloppy = Some(true);
    }
    let dead = [owners[1], owners[2]];
    cut_off(&mut cluster, &dead);
    let coordinator = owners[0];
    cluster.believe_dead(coordinator, &dead);
    let write = cluster.client(coordinator, sloppy.clone());
    // The fallback replica first fetches the replicas' closes.
    cluster.advance(SECOND / 2);
    assert!(
        stored(cluster.reply(write)).is_some(),
        "{stand_in} is the fallback replica"
    );
    let mut target = rest;
    target.sort_unstable();
    cluster.rings(&[A, B, C, D], Some(&target));
    cluster.believe_dead(coordinator, &dead);
    let write = cluster.client(coordinator, sloppy);
    cluster.advance(3 * SECOND);
    assert!(
        matches!(cluster.reply(write), Some(ClientReply::Failed(_))),
        "a transfer would miss a write held by a fallback replica"
    );
}

#[test]
fn only_replicas_of_either_ring_keep_data() {
    let cluster = moving(&[A, B, C], &[A, D, E]);
    let view = cluster.view(A);
    let bucket = view.config.buckets[0].id;
    let keeps: Vec<NodeId> = [A, B, C, D, E, F]
        .into_iter()
        .filter(|node| view.keeps(*node, bucket, PartitionId(0)))
        .collect();
    assert_eq!(keeps, [A, B, C, D, E]);
    let gone = torc_ring::BucketId(77);
    assert!(!view.keeps(A, gone, PartitionId(0)), "deleted bucket");
}

#[test]
fn delete_survives_a_full_move() {
    let mut cluster = moving(&[A, B, C], &[D, E, F]);
    let mut old: Option<Record> = None;
    cluster.write(A, KEY, b"v");
    old.clone_from(&cluster.stored(A, KEY));
    let delete = cluster.client(B, delete(KEY));
    cluster.advance(10 * MS);
    assert!(stored(cluster.reply(delete)).is_some());
    // The old value reaches one of the new replicas late.
    cluster.plant(D, KEY, old.expect("written"));
    cluster.rings(&[D, E, F], None);
    let read = cluster.client(E, get(KEY));
    cluster.settle();
    assert_eq!(cluster.found(read), None);
}
