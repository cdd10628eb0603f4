//! Ring changes and recoveries keep every acknowledged `local` write.

use torc_ring::RingChange;
use torc_ring::change::stage;

use super::*;

fn begin(cluster: &mut Cluster, changes: &[RingChange]) {
    let joint = stage(&cluster.view(A).config, changes, &BTreeMap::new());
    apply(cluster, joint.unwrap());
}

fn spread(replicas: &str) -> RingChange {
    RingChange::Regions {
        bucket: "default".into(),
        replicas: replicas.parse().unwrap(),
        r: None,
        w: None,
    }
}

fn is_covered(cluster: &Cluster, node: NodeId) -> bool {
    cluster.covered.contains(&(node, cluster.ring(node)))
}

/// Stores a write on these replicas only, and makes them unreachable.
fn hide_write(cluster: &mut Cluster, holders: &[NodeId]) {
    cluster.repair();
    let record = cluster.record(1, b"v");
    for &node in holders {
        cluster.plant_behind_the_back(node, b"k", record.clone());
        cluster.isolate(node);
    }
    for node in cluster.ids() {
        cluster.believe_dead(node, holders);
    }
}

/// Checks that `node` completes only after the holders of the hidden write are back, and then has it.
#[track_caller]
fn assert_waits_for_write(cluster: &mut Cluster, node: NodeId) {
    cluster.advance(20 * SECOND);
    assert!(!is_covered(cluster, node));
    cluster.heal();
    for node in cluster.ids() {
        cluster.believe_dead(node, &[]);
    }
    cluster.advance(20 * SECOND);
    assert!(is_covered(cluster, node));
    assert_eq!(cluster.value(node, b"k"), Some("v".into()));
}

#[test]
fn transfer_needs_a_majority_of_its_own_region() {
    let mut cluster = three_and_three();
    hide_write(&mut cluster, &[B, C]);
    begin(
        &mut cluster,
        &[RingChange::Leave { node: B }, RingChange::Leave { node: C }],
    );
    assert_waits_for_write(&mut cluster, A);
}

#[test]
fn transfer_needs_a_majority_of_a_leaving_region() {
    let mut cluster = three_and_three();
    hide_write(&mut cluster, &[E, F]);
    begin(&mut cluster, &[spread("eu=3")]);
    assert_waits_for_write(&mut cluster, A);
}

#[test]
fn transfer_needs_a_majority_of_all_replicas() {
    let mut cluster = regions(9, "eu=3,us=3,ap=3", ConflictMode::Lww);
    hide_write(&mut cluster, &[D, E, F, NodeId(7), NodeId(8)]);
    begin(&mut cluster, &[RingChange::Leave { node: C }]);
    assert_waits_for_write(&mut cluster, A);
}

#[test]
fn recovery_needs_half_of_its_own_region() {
    let mut cluster = three_and_three();
    hide_write(&mut cluster, &[B]);
    let config = cluster.view(A).config.with_recovering(A).unwrap();
    apply(&mut cluster, config);
    assert_waits_for_write(&mut cluster, A);
}

#[test]
fn full_disk_is_not_excused_when_its_region_shrinks() {
    let mut cluster = regions(5, "eu=3", ConflictMode::Lww);
    cluster.repair();
    let record = cluster.record(1, b"v");
    for node in [B, C] {
        cluster.plant_behind_the_back(node, b"k", record.clone());
    }
    cluster.fill_disk(A, true);
    begin(
        &mut cluster,
        &[
            RingChange::Leave { node: B },
            RingChange::Leave { node: C },
            spread("eu=1,us=2"),
        ],
    );
    cluster.advance(20 * SECOND);
    assert!(is_covered(&cluster, D) && !is_covered(&cluster, A));
}

#[test]
fn removal_by_force_keeps_what_reached_any_survivor() {
    let mut cluster = regions(9, "eu=3,us=3,ap=3", ConflictMode::Lww);
    hide_write(&mut cluster, &[NodeId(9)]);
    begin(&mut cluster, &US.map(|node| RingChange::Remove { node }));
    assert_waits_for_write(&mut cluster, A);
    let switched = cluster.view(A).config.switched().unwrap();
    assert_eq!(switched.buckets[0].replicas.to_string(), "eu=3,ap=3");
}

#[test]
fn new_region_fills_quickly_and_data_crosses_once() {
    let mut cluster = in_regions(Cluster::with_bits(6, 10), "eu=3", ConflictMode::Lww);
    cluster.repair();
    let (keys, value) = (3_000_u32, [7; 15 << 10]);
    for number in 0..keys {
        cluster.write(A, &number.to_be_bytes(), &value);
    }
    (cluster.delay, cluster.traffic) = (40 * MS, Some(BTreeMap::new()));
    let start = cluster.now.mono;
    begin(&mut cluster, &[spread("eu=3,us=3")]);
    while !US.iter().all(|&node| is_covered(&cluster, node)) {
        cluster.advance(100 * MS);
        // 50 Mbit/s of data, in simulated time.
        assert!(cluster.now.mono.since(start) < u64::from(keys) * value.len() as u64 * 8 / 50);
    }
    for node in US {
        assert_eq!(cluster.records(node).len(), keys as usize);
    }

    let (bytes, data) = (crossed(&cluster), keys as usize * value.len());
    assert!(bytes < data * 11 / 10, "{bytes} bytes crossed for {data}");
}

#[test]
fn new_replica_takes_local_writes_while_its_region_is_cut_off() {
    let mut cluster = regions(6, "eu=1,us=3", ConflictMode::Lww);
    let view = cluster.view(A);
    let bucket = &view.config.buckets[0];
    let partition = view.ring.partition(view.ring.token(bucket.id, b"k"));
    let node = view.ring.owners_of(bucket, partition).current[0];
    cut_off(&mut cluster, &US);
    begin(&mut cluster, &[RingChange::Leave { node }]);
    assert!(stored(Some(run(&mut cluster, node, put(b"k", b"v")))).is_some());
}
