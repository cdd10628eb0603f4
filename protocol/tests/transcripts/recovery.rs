//! Recovery of a node that may have lost records (power loss without fsync): which quorums it counts in, and
//! which replicas it must merge from before it counts again. Transcripts first, then a property test.

use crate::nodes::{A, B, C, Cluster, D, E, get, put, put_with, stored};
use proptest::prelude::*;
use torc_protocol::client::{ClientError, ClientOp, ClientReply};
use torc_protocol::floor::Mark;
use torc_protocol::hlc::Hlc;
use torc_protocol::record::{Parts, Record};
use torc_protocol::shard_io::{Input, View};
use torc_protocol::time::{MS, SECOND};
use torc_protocol::version::Version;
use torc_ring::{NodeId, Quorum, RingVersion};

const KEY: &[u8] = b"k";

fn record(hlc: u64, value: &[u8]) -> Record {
    Record::value(Parts {
        version: Version {
            hlc: Hlc(hlc),
            node: A,
        },
        expiry: None,
        content_type: b"",
        value,
    })
}

/// Applies the same ring under a new ring version on every node, with `nodes` listed as recovering.
fn recover(cluster: &mut Cluster, nodes: &[NodeId]) -> RingVersion {
    let mut config = cluster.view(A).config.reissued();
    config.recovering = nodes.to_vec();
    config.validate().expect("members, in order");
    let ring = config.ring_version;
    let view = View::new(config);
    for id in cluster.ids() {
        cluster.apply_view(id, &view);
    }
    cluster.settle();
    ring
}

fn has_covered(cluster: &Cluster, id: NodeId, ring: RingVersion) -> bool {
    cluster.covered.contains(&(id, ring))
}

fn get_with(r: Quorum) -> ClientOp {
    let mut op = get(KEY);
    if let ClientOp::Get { r: asked, .. } = &mut op {
        *asked = Some(r);
    }
    op
}

#[test]
fn reads_skip_a_recovering_replica() {
    let mut cluster = Cluster::new(3);
    cluster.write(A, KEY, b"v");
    // A majority has it, and one of the two loses it.
    cluster.lose(C, KEY);
    cluster.lose(B, KEY);
    recover(&mut cluster, &[B]);
    for id in [A, B, C] {
        let read = cluster.client(id, get(KEY));
        cluster.settle();
        let found = cluster.found(read);
        assert_eq!(found.as_deref(), Some(&b"v"[..]), "through {id}");
    }
    let all = cluster.client(A, get_with(Quorum::All));
    cluster.settle();
    let few = ClientReply::Failed(ClientError::Unavailable {
        required: 3,
        alive: 2,
    });
    assert_eq!(cluster.reply(all), Some(few));
    // Without one of the others there is no quorum.
    cluster.isolate(C);
    let read = cluster.client(A, get(KEY));
    cluster.advance(3 * SECOND);
    assert!(matches!(
        cluster.reply(read),
        Some(ClientReply::Failed(ClientError::Quorum {
            required: 2,
            received: 1,
            ..
        }))
    ));
}

#[test]
fn recovering_replica_counts_for_writes() {
    let mut cluster = Cluster::new(3);
    recover(&mut cluster, &[B]);
    cluster.isolate(C);
    let write = cluster.client(A, put(KEY, b"v"));
    cluster.settle();
    assert!(stored(cluster.reply(write)).is_some(), "by A and B");
    cluster.heal();
    let read = cluster.client(C, get(KEY));
    cluster.settle();
    assert_eq!(cluster.found(read).as_deref(), Some(&b"v"[..]), "on A");
}

#[test]
fn recovery_merges_from_half_of_the_replicas() {
    for holder in [A, C] {
        let mut cluster = Cluster::new(3);
        cluster.repairs = true;
        // A majority (B and `holder`) acknowledged this write, and B has lost it.
        cluster.plant_behind_the_back(holder, KEY, record(9, b"v"));
        for other in [A, C] {
            cluster.cut(B, other);
        }
        let ring = recover(&mut cluster, &[B]);
        cluster.heal();
        cluster.isolate(holder);
        cluster.advance(20 * SECOND);
        assert!(!has_covered(&cluster, B, ring), "one source is not enough");
        assert_eq!(cluster.value(B, KEY), None);
        cluster.heal();
        cluster.advance(20 * SECOND);
        assert!(has_covered(&cluster, B, ring));
        assert_eq!(cluster.value(B, KEY).as_deref(), Some(&b"v"[..]));
        assert!(
            cluster.covered.iter().all(|(id, _)| *id == B),
            "only B reports completion"
        );
    }
}

#[test]
fn five_replicas_need_three_healthy_sources() {
    let mut cluster = Cluster::build(5, 0, |_, settings| settings.antientropy_age_target = SECOND);
    let mut config = cluster.view(A).config.clone();
    config.buckets[0].n = 5;
    config.version.0 += 1;
    config.ring_version.0 = config.version.0;
    let view = View::new(config);
    for id in cluster.ids() {
        cluster.apply_view(id, &view);
    }
    cluster.repair();
    // D is recovering too, so it does not count as a source. E must fetch the record from C.
    cluster.plant_behind_the_back(C, KEY, record(9, b"v"));
    for other in [A, B, C, D] {
        cluster.cut(E, other);
    }
    let ring = recover(&mut cluster, &[D, E]);
    cluster.heal();
    cluster.cut(E, C);
    cluster.advance(20 * SECOND);
    assert!(!has_covered(&cluster, E, ring), "needs a third source");
    assert!(has_covered(&cluster, D, ring));
    cluster.heal();
    cluster.advance(20 * SECOND);
    assert!(has_covered(&cluster, E, ring));
    assert!(cluster.value(E, KEY).is_some());
    // With too few healthy replicas, a node merges from all the others.
    for other in [A, B, C, D] {
        cluster.cut(E, other);
    }
    let ring = recover(&mut cluster, &[A, B, C, D, E]);
    cluster.heal();
    cluster.cut(E, D);
    cluster.advance(20 * SECOND);
    assert!(!has_covered(&cluster, E, ring));
    cluster.heal();
    cluster.advance(20 * SECOND);
    assert!(has_covered(&cluster, E, ring));
}

#[test]
fn new_ring_version_restarts_recovery() {
    let mut cluster = Cluster::new(3);
    cluster.repair();
    let first = recover(&mut cluster, &[B]);
    cluster.advance(20 * SECOND);
    assert!(has_covered(&cluster, B, first));
    cluster.isolate(B);
    let second = recover(&mut cluster, &[B]);
    cluster.advance(20 * SECOND);
    assert!(!has_covered(&cluster, B, second));
    cluster.heal();
    cluster.advance(20 * SECOND);
    assert!(has_covered(&cluster, B, second));
}

#[test]
fn recovering_replica_is_no_transfer_source() {
    let mut cluster = Cluster::ring_of(6, &[A, B, C]);
    cluster.repair();
    // A majority (A and B) acknowledged this write, and B has lost it.
    cluster.plant_behind_the_back(A, KEY, record(9, b"v"));
    let mut config = cluster
        .next_rings(&[A, B, C], Some(&[B, D, E]))
        .config
        .clone();
    config.recovering = vec![B];
    let ring = config.ring_version;
    let view = View::new(config);
    for id in [B, D, E] {
        cluster.cut(id, A);
    }
    for id in cluster.ids() {
        cluster.apply_view(id, &view);
    }
    cluster.advance(20 * SECOND);
    for id in [B, D, E] {
        assert!(!has_covered(&cluster, id, ring), "{id}: too few sources");
    }
    cluster.heal();
    cluster.advance(20 * SECOND);
    for id in [B, D, E] {
        assert!(has_covered(&cluster, id, ring), "{id}");
        assert_eq!(cluster.value(id, KEY).as_deref(), Some(&b"v"[..]), "{id}");
    }
}

#[test]
fn floor_is_reset_then_restored_from_a_peer() {
    let mut cluster = Cluster::build(3, 0, |id, settings| settings.lost = id == B);
    let at = Hlc::from_micros(1_700_000_000 * SECOND);
    let mark = Mark {
        floor: at,
        close: at,
        promise: Hlc(7),
    };
    for id in [A, B, C] {
        cluster.set_mark(id, mark);
    }
    let fallen = Mark {
        floor: Hlc(0),
        ..mark
    };
    assert_eq!(cluster.mark(B), fallen, "closes and promises stay");
    assert_eq!((cluster.mark(A), cluster.mark(C)), (mark, mark));

    // A value below the floor that B lost must be restored. One that the others collected must stay deleted.
    cluster.plant(A, b"kept", record(9, b"v"));
    cluster.plant(C, b"kept", record(9, b"v"));
    cluster.plant(B, b"gone", record(9, b"old"));
    cluster.repair();
    let ring = recover(&mut cluster, &[B]);
    cluster.advance(60 * SECOND);
    assert!(has_covered(&cluster, B, ring));
    assert_eq!(cluster.mark(B).floor, at, "adopted from another replica");
    assert_eq!(cluster.value(B, b"kept").as_deref(), Some(&b"v"[..]));
    assert_eq!(cluster.value(B, b"gone"), None);
    for id in [A, C] {
        assert!(cluster.value(id, b"kept").is_some());
        assert_eq!(cluster.value(id, b"gone"), None, "not resurrected");
    }
}

/// A cluster in which B lacks 8 MiB; anti-entropy alone would take more than two minutes for it.
fn with_much_to_recover() -> Cluster {
    let mut cluster = Cluster::with(3, |_, settings| {
        settings.transfer_rate = 8 << 20;
        settings.repair_rate = 64 << 10;
    });
    for number in 0..512 {
        let key = format!("much-{number}").into_bytes();
        for id in [A, C] {
            cluster.plant(id, &key, record(9, &[7; 16 << 10]));
        }
    }
    cluster.repairs = true;
    cluster
}

/// Runs client writes through every node for `ms` milliseconds, with a latency of 10 ms each.
fn serve_slowly(cluster: &mut Cluster, ms: u64) {
    for _ in 0..ms / 10 {
        cluster.hold_commits(&[A, B, C]);
        for id in [A, A, B, B, C, C] {
            cluster.client(id, put(KEY, b"v"));
        }
        cluster.advance(10 * MS);
        for id in [A, B, C] {
            cluster.release_commits(id);
        }
        cluster.settle();
    }
}

#[test]
fn recovery_runs_at_the_transfer_rate() {
    let mut cluster = with_much_to_recover();
    let ring = recover(&mut cluster, &[B]);
    cluster.advance(10 * SECOND);
    assert!(has_covered(&cluster, B, ring));
    assert_eq!(cluster.records(B).len(), 512);
}

#[test]
fn recovery_is_throttled_by_client_latency() {
    let mut cluster = with_much_to_recover();
    for id in [A, B, C].repeat(300) {
        cluster.write(id, KEY, b"nobody waits");
    }
    let ring = recover(&mut cluster, &[B]);
    serve_slowly(&mut cluster, 4_000);
    let come = cluster.records(B).len();
    assert!((100..400).contains(&come), "{come} of 512 in four seconds");
    assert!(!has_covered(&cluster, B, ring));
    cluster.advance(10 * SECOND);
    assert!(has_covered(&cluster, B, ring), "the client load has ended");
}

#[test]
fn floor_is_restored_from_sole_peer_while_joint() {
    // A has no source, since the only other replica is recovering. B needs a complete replica to rebuild from.
    let mut cluster = Cluster::build(3, 0, |id, settings| settings.lost = id == B);
    cluster.rings(&[A, B], None);
    let at = Hlc::from_micros(1_000_000);
    for id in [A, B] {
        let mark = Mark {
            floor: at,
            close: at,
            promise: at,
        };
        cluster.set_mark(id, mark);
    }
    assert_eq!(cluster.mark(B).floor, Hlc(0), "reset by the data loss");
    cluster.plant(A, KEY, record(9, b"v"));
    cluster.repair();
    let joint = cluster.next_rings(&[A, B], Some(&[A, B, C]));
    let mut config = joint.config.clone();
    config.recovering = vec![B];
    let ring = config.ring_version;
    let view = View::new(config);
    for id in cluster.ids() {
        cluster.apply_view(id, &view);
    }
    cluster.advance(60 * SECOND);
    assert!(has_covered(&cluster, B, ring));
    assert_eq!(cluster.mark(B).floor, at);
    assert_eq!(cluster.value(B, KEY).as_deref(), Some(&b"v"[..]));
}

#[test]
fn pending_read_discards_pre_recovery_responses() {
    let mut cluster = Cluster::new(3);
    cluster.write(A, KEY, b"v");
    cluster.lose(B, KEY);
    cluster.hold_reads(A);
    cluster.hold_reads(C);
    let read = cluster.client(B, get(KEY));
    cluster.settle();
    recover(&mut cluster, &[B]);
    cluster.input(B, Input::Tick);
    cluster.release_reads(A);
    cluster.release_reads(C);
    cluster.settle();
    assert_eq!(cluster.found(read).as_deref(), Some(&b"v"[..]));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// For any write majority and any replica in it that loses the value: quorum reads return the value during
    /// recovery (if n >= 3), and the replica has it again afterwards (if n > 1).
    #[test]
    fn acknowledged_write_survives_recovery(
        n in 1_u8..=5,
        holders in prop::collection::vec(any::<prop::sample::Index>(), 5),
        loser in any::<prop::sample::Index>(),
        reader in any::<prop::sample::Index>(),
    ) {
        let mut cluster = Cluster::build(u64::from(n), 0, |_, _| {});
        let mut config = cluster.view(A).config.clone();
        config.buckets[0].n = n;
        config.version.0 += 1;
        config.ring_version.0 = config.version.0;
        let view = View::new(config);
        let all = cluster.ids();
        for &id in &all {
            cluster.apply_view(id, &view);
        }
        cluster.repair();
        let mut left = all.clone();
        let majority = all.len() / 2 + 1;
        let mut has: Vec<NodeId> = Vec::new();
        for index in &holders[..majority] {
            let at = index.index(left.len());
            has.push(left.swap_remove(at));
        }
        let loser = has.remove(loser.index(has.len()));
        for &id in &has {
            cluster.plant_behind_the_back(id, KEY, record(9, b"v"));
        }
        let ring = recover(&mut cluster, &[loser]);
        if n >= 3 {
            let reader = all[reader.index(all.len())];
            let read = cluster.client(reader, get(KEY));
            cluster.settle();
            let found = cluster.found(read);
            prop_assert_eq!(found.as_deref(), Some(&b"v"[..]));
        }
        cluster.advance(30 * SECOND);
        prop_assert!(has_covered(&cluster, loser, ring));
        prop_assert_eq!(cluster.value(loser, KEY).is_some(), n > 1);
        let config = cluster.view(A).config.recovered(loser).expect("listed as recovering");
        let view = View::new(config);
        for &id in &all {
            cluster.apply_view(id, &view);
        }
        cluster.settle();
        let write = cluster.client(loser, put_with(KEY, b"w", Quorum::All));
        cluster.settle();
        prop_assert!(stored(cluster.reply(write)).is_some());
        let read = cluster.client(loser, get_with(Quorum::All));
        cluster.settle();
        let found = cluster.found(read);
        prop_assert_eq!(found.as_deref(), Some(&b"w"[..]));
    }
}
