//! Vacant partitions and buckets cost no messages, reads or writes of their own, and never hide a record.

use std::collections::BTreeMap;

use torc_protocol::floor::Mark;
use torc_protocol::hlc::Hlc;
use torc_protocol::mutant::Mutant;
use torc_protocol::shard_io::{Event, View};
use torc_protocol::time::SECOND;
use torc_ring::{Bucket, BucketId, ClusterVersion, ConflictMode, NodeId};

use crate::nodes::{A, B, C, Cluster, D, Tune, put, stored};

const KEYS: u8 = 20;

/// Returns four nodes, of which A, B and C hold the buckets. Those after the first have this conflict mode.
fn cluster(bits: u8, buckets: (u32, ConflictMode), tune: Tune) -> Cluster {
    cluster_at(ClusterVersion::LATEST, bits, buckets, tune)
}

fn cluster_at(
    version: ClusterVersion,
    bits: u8,
    (buckets, conflict): (u32, ConflictMode),
    tune: Tune,
) -> Cluster {
    let mut cluster = Cluster::build(4, bits, tune);
    let bucket = |id| Bucket {
        conflict: if id == 1 { ConflictMode::Lww } else { conflict },
        ..Bucket::new(BucketId(id), &format!("b{id}"))
    };
    let config = cluster
        .next_rings(&[A, B, C], None)
        .config
        .finalized(version);
    let view =
        View::new(config.with_buckets((1..=buckets).map(bucket).collect(), BucketId(buckets + 1)));
    for id in cluster.ids() {
        cluster.apply_view(id, &view);
        cluster.restart_unconfigured(id);
        cluster.configure(id);
    }
    cluster.repair();
    cluster.advance(2 * SECOND);
    cluster
}

fn single_bucket(tune: Tune) -> Cluster {
    cluster(7, (1, ConflictMode::Lww), tune)
}

fn is_synced(cluster: &Cluster, nodes: &[NodeId]) -> bool {
    let is_known = |&id: &NodeId| {
        cluster
            .lag(id)
            .is_some_and(|it| it.of(nodes.iter().copied()).known)
    };
    nodes.iter().all(is_known)
}

/// Runs the joint phase in which D takes the place of A.
fn transfer(cluster: &mut Cluster) {
    cluster.rings(&[A, B, C], Some(&[B, C, D]));
    cluster.advance(2 * SECOND);
    for id in cluster.ids() {
        assert!(cluster.covered.contains(&(id, cluster.ring(id))), "{id}");
    }
}

/// Returns the bytes that all nodes send during `work`.
fn traffic(cluster: &mut Cluster, work: impl FnOnce(&mut Cluster)) -> usize {
    cluster.traffic = Some(BTreeMap::new());
    work(cluster);
    cluster.traffic.iter().flat_map(BTreeMap::values).sum()
}

/// Returns the traffic of a ring change, a restart, a recovery, and rounds of anti-entropy and floor checks.
fn costs(bits: u8, buckets: u32) -> [usize; 4] {
    let mut cluster = cluster(bits, (buckets, ConflictMode::Lww), |_, settings| {
        settings.antientropy_age_target = 40 * SECOND;
        settings.floor_interval = 5 * SECOND;
    });
    for bucket in 1..=4 {
        let request = cluster.client_of(BucketId(bucket), A, put(b"key", b"value"));
        cluster.settle();
        assert!(stored(cluster.reply(request)).is_some());
    }
    let change = traffic(&mut cluster, |cluster| {
        transfer(cluster);
        cluster.rings(&[B, C, D], None);
        cluster.advance(2 * SECOND);
    });
    assert_eq!(cluster.records(D).len(), 4);
    let restart = traffic(&mut cluster, |cluster| {
        cluster.restart(D);
        cluster.advance(2 * SECOND);
    });
    assert!(is_synced(&cluster, &[B, C, D]));
    let idle = traffic(&mut cluster, |cluster| cluster.advance(45 * SECOND));
    let age = cluster
        .events(B)
        .iter()
        .rev()
        .find_map(|event| match event {
            Event::Agreement {
                age_us,
                doubts: 0,
                unverified: 0,
                ..
            } => Some(*age_us),
            _ => None,
        });
    assert!(age.is_some_and(|it| it < 40 * SECOND), "{age:?}");
    assert!(cluster.marks(D) <= 4, "a vacant partition is not scanned");
    let recovery = traffic(&mut cluster, |cluster| {
        let view = View::new(cluster.view(D).config.with_recovering(D).expect("a member"));
        for id in cluster.ids() {
            cluster.apply_view(id, &view);
        }
        cluster.advance(2 * SECOND);
    });
    assert!(cluster.covered.contains(&(D, cluster.ring(D))));
    [change, restart, recovery, idle]
}

#[test]
fn traffic_does_not_grow_with_vacant_partitions_and_buckets() {
    let (small, large) = (costs(6, 6), costs(11, 200));
    let is_flat = small
        .iter()
        .zip(&large)
        .all(|(small, large)| *large < 2 * small);
    assert!(is_flat, "{small:?} and {large:?} bytes");
}

#[test]
fn quick_promises_are_stored_once_for_all_buckets() {
    let mut cluster = cluster(6, (20, ConflictMode::Linearizable), |_, _| {});
    transfer(&mut cluster);
    assert_eq!(cluster.marks(D), 64);
}

#[test]
fn transfer_finds_the_records_of_earlier_runs() {
    let tunes: [(Tune, bool); 3] = [
        (|_, _| {}, false),
        (|_, it| it.mutant = Some(Mutant::SurveySkipped), true),
        (
            |_, it| it.mutant = Some(Mutant::OccupiedPartitionSkipped),
            true,
        ),
    ];
    for (tune, is_broken) in tunes {
        // Journals would show which partitions are occupied.
        let version = torc_ring::Feature::LargeClusters.version();
        let mut cluster = cluster_at(version, 7, (1, ConflictMode::Lww), tune);
        for key in 0..KEYS {
            cluster.write(A, &[b'k', key], b"value");
        }
        let view = View::new(cluster.view(A).config.finalized(ClusterVersion::LATEST));
        for id in cluster.ids() {
            cluster.apply_view(id, &view);
        }
        for id in [A, B, C] {
            cluster.restart_unconfigured(id);
            cluster.configure(id);
        }
        cluster.advance(SECOND);
        transfer(&mut cluster);
        assert_eq!(cluster.records(D) != cluster.records(A), is_broken);
    }
}

#[test]
fn source_reports_nothing_as_vacant_before_its_survey() {
    let mut cluster = single_bucket(|_, _| {});
    cluster.plant(A, b"key", cluster.record(1, b"value"));
    cluster.restart_unconfigured(A);
    cluster.hold_reads(A);
    cluster.configure(A);
    cluster.rings(&[A, B, C], Some(&[B, C, D]));
    cluster.advance(2 * SECOND);
    assert!(!cluster.covered.contains(&(D, cluster.ring(D))));
    cluster.release_reads(A);
    cluster.advance(2 * SECOND);
    assert!(cluster.covered.contains(&(D, cluster.ring(D))));
    assert!(cluster.value(D, b"key").is_some());
}

#[test]
fn marks_of_a_partition_without_records_are_inherited() {
    let tunes: [(Tune, bool); 2] = [
        (|_, _| {}, false),
        (|_, it| it.mutant = Some(Mutant::StripeMarksIgnored), true),
    ];
    let mark = Mark {
        floor: Hlc(5),
        close: Hlc(7),
        promise: Hlc(9),
    };
    for (tune, is_broken) in tunes {
        let mut cluster = single_bucket(tune);
        for id in [A, B, C] {
            cluster.set_mark(id, mark);
        }
        transfer(&mut cluster);
        assert_eq!(cluster.mark(D).floor, mark.floor);
        assert_eq!(cluster.mark(D) != mark, is_broken);
    }
}

#[test]
fn stripe_is_confirmed_only_after_its_missed_writes() {
    let tunes: [(Tune, bool); 2] = [
        (|_, _| {}, false),
        (|_, it| it.mutant = Some(Mutant::StripeConfirmedEarly), true),
    ];
    for (tune, is_broken) in tunes {
        let mut cluster = single_bucket(tune);
        for key in 0..KEYS {
            cluster.plant_behind_the_back(B, &[b'k', key], cluster.record(1, b"value"));
        }
        cluster.restart(A);
        cluster.advance(2 * SECOND);
        assert!(is_synced(&cluster, &[A, B, C]));
        assert_eq!(cluster.records(C) != cluster.records(B), is_broken);
    }
}
