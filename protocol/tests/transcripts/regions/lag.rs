//! Lag reports, and catching up without hints.

use torc_protocol::io::lag::{Lag, LagReport};

use super::*;

/// Returns the lag of `nodes` from the reports of `reporters`. The other members count as silent.
fn lag(cluster: &Cluster, reporters: &[NodeId], nodes: &[NodeId]) -> Lag {
    let view = cluster.view(reporters[0]);
    let members = view.config.all_members().map(|it| it.id);
    let reports = members.map(|id| cluster.lag(id).filter(|_| reporters.contains(&id)));
    LagReport::combine(&view.config, reports).of(nodes.iter().copied())
}

fn lag_of(cluster: &Cluster, nodes: &[NodeId]) -> Lag {
    lag(cluster, &cluster.ids(), nodes)
}

/// Returns a cluster that has finished the comparisons that follow its start.
fn synced(conflict: ConflictMode, replicas: &str) -> Cluster {
    let mut cluster = regions(6, replicas, conflict);
    cluster.repair();
    cluster.advance(20 * SECOND);
    assert_eq!(lag_of(&cluster, &cluster.ids()), Lag::NONE);
    cluster
}

fn has_value(cluster: &Cluster, nodes: &[NodeId], key: &[u8]) -> bool {
    nodes.iter().all(|&id| cluster.stored(id, key).is_some())
}

#[test]
fn cut_off_region_does_not_know_its_lag() {
    let mut cluster = synced(ConflictMode::Lww, "eu=3,us=3");
    cut_off(&mut cluster, &US);
    cluster.write(A, b"k", b"v");
    assert!(!lag(&cluster, &US, &US).known);
    for seconds in 1..=5 {
        cluster.advance(SECOND);
        assert_eq!(lag_of(&cluster, &US).age_us, seconds * SECOND);
        assert_eq!(lag_of(&cluster, &EU), Lag::NONE);
    }
}

#[test]
fn writes_of_a_crashed_coordinator_are_repaired_before_the_lag_is_known() {
    let mut cluster = synced(ConflictMode::Lww, "eu=3,us=3");
    cut_off(&mut cluster, &US);
    cluster.write(A, b"k", b"v");
    cluster.restart(A);
    cluster.advance(3 * SECOND);
    assert_eq!(cluster.hints_on_disk(A), 0);
    assert!(!lag_of(&cluster, &US).known);
    cluster.heal();
    for _ in 0..300 {
        cluster.advance(100 * MS);
        assert!(!lag_of(&cluster, &US).known || has_value(&cluster, &US, b"k"));
    }
    assert!(has_value(&cluster, &US, b"k"));
}

#[test]
fn writes_of_a_coordinator_that_stays_dead_are_repaired() {
    let mut cluster = synced(ConflictMode::Lww, "eu=3,us=3");
    cut_off(&mut cluster, &US);
    cluster.write(A, b"k", b"v");
    cluster.heal();
    cluster.isolate(A);
    for node in [B, C, D, E, F] {
        cluster.believe_dead(node, &[A]);
    }
    cluster.advance(4 * SECOND);
    assert!(has_value(&cluster, &US, b"k"));
}

#[test]
fn acceptor_that_misses_an_update_is_behind_until_it_catches_up() {
    let mut cluster = synced(ConflictMode::Linearizable, "eu=3,us=2");
    cut_off(&mut cluster, &US);
    assert!(stored(Some(run(&mut cluster, A, put(b"k", b"v")))).is_some());
    cluster.advance(5 * SECOND);
    assert!(lag_of(&cluster, &US).age_us >= 5 * SECOND);
    cluster.heal();
    cluster.advance(5 * SECOND);
    let has = |id: &&NodeId| cluster.stored(**id, b"k").is_some();
    assert_eq!(US.iter().filter(has).count(), 2);
    assert_eq!(lag_of(&cluster, &US), Lag::NONE);
}

#[test]
fn replica_merges_from_a_live_majority_while_its_lag_cannot_end() {
    let mut cluster = synced(ConflictMode::Linearizable, "eu=3");
    let bucket = cluster.view(A).config.buckets[0].id;
    cluster.isolate(A);
    for node in [B, C] {
        cluster.believe_dead(node, &[A]);
    }
    assert!(stored(Some(run(&mut cluster, B, put(b"k", b"v")))).is_some());
    cluster.heal();
    cluster.isolate(C);
    let after = cluster.now.mono;
    let mut merges = |dead: &[NodeId], silent: &[NodeId]| {
        let merge = torc_protocol::shard_io::Merge {
            bucket,
            after,
            silent: silent.to_vec(),
            only: None,
        };
        cluster.believe_dead(A, dead);
        cluster.input(A, Input::MergeFromLive(merge.clone()));
        cluster.advance(SECOND);
        let has_merged = cluster.shard(A).merge_progress(&merge).left == 0;
        (has_merged, has_value(&cluster, &[A], b"k"))
    };
    assert_eq!(merges(&[B, C], &[]), (false, false));
    assert_eq!(merges(&[C], &[]), (true, true));
    assert_eq!(merges(&[C], &[B]), (false, true));
    assert_eq!(merges(&[], &[]), (false, true));
    assert_eq!(merges(&[], &[C]), (true, true));
}

#[test]
fn write_through_a_region_without_replicas_counts_as_lag() {
    let mut cluster = synced(ConflictMode::Lww, "eu=3");
    cluster.isolate(C);
    cluster.write(D, b"k", b"v");
    cluster.advance(5 * SECOND);
    assert_eq!(cluster.hints_on_disk(D), 0);
    assert_eq!(lag_of(&cluster, &[C]).age_us, 5 * SECOND);
    cluster.heal();
    cluster.advance(5 * SECOND);
    assert!(has_value(&cluster, &[C], b"k"));
    assert_eq!(lag_of(&cluster, &[C]), Lag::NONE);
}

#[test]
fn catching_up_fetches_a_value_about_once() {
    const VALUE: &[u8] = &[7; 100 << 10];
    for restarts in [false, true] {
        let mut cluster = in_regions(Cluster::with_bits(6, 7), "eu=3,us=3", ConflictMode::Lww);
        cluster.repair();
        cluster.advance(20 * SECOND);
        cut_off(&mut cluster, &US);
        if restarts {
            // Its requests wait for the end of the cut, long after the sessions within the region.
            cluster.restart(D);
        }
        for id in cluster.ids() {
            cluster.believe_dead(id, if EU.contains(&id) { &US } else { &EU });
        }
        let keys = || (0..120_u8).map(|number| [number]);
        keys().for_each(|key| cluster.write(A, &key, VALUE));
        cluster.advance(20 * SECOND);
        (cluster.delay, cluster.traffic) = (50 * MS, Some(BTreeMap::new()));
        cluster.heal();
        for id in cluster.ids() {
            cluster.believe_dead(id, &[]);
        }
        cluster.advance(30 * SECOND);
        assert!(keys().all(|key| has_value(&cluster, &US, &key)));
        let copies = crossed(&cluster) as f64 / (keys().len() * VALUE.len()) as f64;
        assert!(copies < 1.15, "{copies:.2} copies, restarts: {restarts}");
    }
}

#[test]
fn sessions_that_began_in_a_cut_do_not_wait_for_their_timeout() {
    let mut cluster = synced(ConflictMode::Lww, "eu=3,us=3");
    cut_off(&mut cluster, &US);
    cluster.write(A, b"k", b"v");
    cluster.restart(A);
    cluster.restart(D);
    cluster.advance(3 * SECOND);
    cluster.heal();
    cluster.advance(9 * SECOND);
    assert!(has_value(&cluster, &US, b"k"));
    assert_eq!(lag_of(&cluster, &cluster.ids()), Lag::NONE);
}

#[test]
fn one_replica_catches_up_for_its_region() {
    let mut cluster = in_regions(Cluster::with_bits(6, 0), "eu=3,us=3", ConflictMode::Lww);
    cluster.repair();
    cluster.advance(20 * SECOND);
    cluster.traffic = Some(BTreeMap::new());
    cluster.restart(A);
    cluster.advance(10 * SECOND);
    assert_eq!(lag_of(&cluster, &cluster.ids()), Lag::NONE);
    // Without delegates, each of these six pairs would have two sessions.
    let links = cluster.traffic.iter().flat_map(BTreeMap::keys);
    let used = links.filter(|(from, to)| [B, C].contains(from) && US.contains(to));
    assert!(used.count() <= 4, "{:?}", cluster.traffic);
}

#[test]
fn replicas_catch_up_although_a_neighbour_is_full() {
    for stuck in US {
        let mut cluster = synced(ConflictMode::Lww, "eu=3,us=3");
        cut_off(&mut cluster, &US);
        cluster.write(A, b"k", b"v");
        cluster.restart(A);
        cluster.heal();
        cluster.fill_disk(stuck, true);
        cluster.advance(25 * SECOND);
        let others: Vec<_> = US.into_iter().filter(|&it| it != stuck).collect();
        assert!(has_value(&cluster, &others, b"k"), "{stuck}");
        assert!(!lag_of(&cluster, &US).known);
    }
}

#[test]
fn replicas_count_as_unverified_after_a_restart() {
    let unverified = |cluster: &Cluster| {
        cluster.events(A).iter().rev().find_map(|it| match it {
            Event::Agreement { unverified, .. } => Some(*unverified),
            _ => None,
        })
    };
    let mut cluster = synced(ConflictMode::Lww, "eu=3,us=3");
    assert_eq!(unverified(&cluster), Some(0));
    cluster.isolate(A);
    cluster.restart(A);
    cluster.advance(2 * SECOND);
    assert_eq!(unverified(&cluster), Some(16 * 5));
}

/// Returns whether a replica lacks a write once the lag is known, after the only node that knew of this has left.
fn is_lag_hidden_by_leaving(tune: crate::nodes::Tune) -> bool {
    let mut cluster = Cluster::with(4, tune);
    let config = cluster.view(A).config.finalized(ClusterVersion::LATEST);
    apply(&mut cluster, config);
    cluster.repair();
    cluster.advance(20 * SECOND);
    let mut keys = (0..).map(|number: u32| number.to_be_bytes());
    let key = keys.find(|key| cluster.placement(key).1 == D).unwrap();
    cluster.cut(D, C);
    cluster.write(D, &key, b"v");
    cluster.rings(&[A, B, C], None);
    cluster.advance(3 * SECOND);
    assert_eq!(lag(&cluster, &[A, B, C], &[C]), Lag::NONE);
    !has_value(&cluster, &[C], &key)
}

#[test]
fn replicas_catch_up_after_a_coordinator_leaves() {
    assert!(!is_lag_hidden_by_leaving(|_, _| {}));
    #[cfg(feature = "mutants")]
    assert!(is_lag_hidden_by_leaving(|_, settings| {
        settings.mutant = Some(torc_protocol::mutant::Mutant::RingChangeForgetsLag);
    }));
}

#[test]
fn replica_keeps_catching_up_while_another_is_dead() {
    let mut cluster = synced(ConflictMode::Lww, "eu=3");
    cluster.isolate(A);
    for node in [B, C, D, E, F] {
        cluster.believe_dead(node, &[A]);
    }
    let mut keys = (0..).map(|number: u32| number.to_be_bytes());
    let partition = |key: &[u8]| {
        let ring = &cluster.view(B).ring;
        ring.partition(ring.token(torc_ring::BucketId(1), key))
    };
    let first = keys.next().unwrap();
    let second = keys
        .find(|key| partition(key) == partition(&first))
        .unwrap();
    for key in [first, second] {
        cluster.cut(D, C);
        assert!(
            stored(Some(run(
                &mut cluster,
                D,
                put_with(&key, b"v", Quorum::One)
            )))
            .is_some()
        );
        cluster.heal();
        cluster.isolate(A);
        cluster.advance(10 * SECOND);
        assert!(has_value(&cluster, &[C], &key));
    }
}
