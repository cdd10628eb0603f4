//! Collection in large partitions: when they are scanned, what survives a restart, and rebuilds in several attempts.

use std::ops::Range;

use torc_protocol::client::ClientOp;
use torc_protocol::hlc::Hlc;
use torc_protocol::mutant::Mutant;
use torc_protocol::shard::ShardSettings;
use torc_protocol::shard_io::{Event, Input, View};
use torc_protocol::sync_message::DIGESTS_MAX;
use torc_protocol::time::{MS, SECOND};
use torc_ring::{BucketId, ClusterVersion, Feature, NodeId, PartitionId};

use crate::nodes::{A, B, C, Cluster, D, Tune, delete, put, stored};

const KEYS: usize = 200;
/// Long enough for several raises, in seconds.
const WHILE: u64 = 30;
/// Stands for the week that garbage may wait, in seconds.
const WAIT_MAX: u64 = 300;

fn tune(_: NodeId, settings: &mut ShardSettings) {
    settings.floor_interval = 4 * SECOND;
    settings.floor_margin = 5 * SECOND;
    settings.collect_wait_max = WAIT_MAX * SECOND;
    settings.scrub_rate = 0;
}

/// Builds replicas of one partition. A single node compares nothing, so that only collection reads its records.
fn build(nodes: u64, version: ClusterVersion, tune: Tune) -> Cluster {
    let mut cluster = Cluster::build(nodes, 0, tune);
    cluster.repair();
    let view = View::new(cluster.view(A).config.finalized(version));
    for node in cluster.ids() {
        cluster.apply(node, &view);
    }
    pass(&mut cluster, 1);
    cluster
}

fn loaded(nodes: u64, tune: Tune) -> Cluster {
    let mut cluster = build(nodes, ClusterVersion::LATEST, tune);
    write(&mut cluster, 0..KEYS, None);
    cluster
}

fn pass(cluster: &mut Cluster, seconds: u64) {
    for _ in 0..seconds {
        for node in cluster.ids() {
            cluster.input(node, Input::TimeReached(cluster.now.wall));
        }
        cluster.advance(SECOND);
    }
}

fn key(number: usize) -> Vec<u8> {
    format!("key-{number}").into_bytes()
}

fn run(cluster: &mut Cluster, op: ClientOp) {
    let owners = cluster.view(A).ring.owners(3, PartitionId(0)).to_vec();
    // Tests cut off only the last replica.
    let request = cluster.client(owners[0], op);
    cluster.settle();
    while cluster.reply(request).is_none() {
        cluster.advance(10 * MS);
    }
    let reply = cluster.reply(request);
    assert!(stored(reply.clone()).is_some(), "{reply:?}");
}

fn write(cluster: &mut Cluster, numbers: Range<usize>, ttl_seconds: Option<u64>) {
    for number in numbers {
        let mut op = put(&key(number), &[7; 1_000]);
        if let ClientOp::Put { value, .. } = &mut op {
            value.as_mut().expect("a value").ttl_ms = ttl_seconds.map(|it| it * 1_000);
        }
        run(cluster, op);
    }
}

fn delete_all(cluster: &mut Cluster, numbers: Range<usize>) {
    for number in numbers {
        run(cluster, delete(&key(number)));
    }
}

fn count_events(cluster: &Cluster, node: NodeId, is_wanted: fn(&Event) -> bool) -> usize {
    let events = cluster.events(node).iter();
    events.filter(|event| is_wanted(event)).count()
}

fn raises(cluster: &Cluster) -> usize {
    count_events(cluster, A, |it| matches!(it, Event::FloorRaised { .. }))
}

/// Returns a single node with five tombstones below its floor.
fn with_hidden_tombstones() -> Cluster {
    let mut cluster = loaded(1, tune);
    delete_all(&mut cluster, 0..5);
    pass(&mut cluster, WHILE);
    assert_eq!(cluster.floor_status(A).collecting, 5);
    assert_eq!((cluster.records(A).len(), cluster.scanned(A)), (KEYS, 0));
    cluster
}

#[test]
fn few_tombstones_wait_without_further_raises_or_lag() {
    let mut cluster = with_hidden_tombstones();
    pass(&mut cluster, WAIT_MAX / 2);
    let status = cluster.floor_status(A);
    assert_eq!((status.due, status.lag_us, raises(&cluster)), (0, 0, 1));
    delete_all(&mut cluster, 5..6);
    pass(&mut cluster, WHILE);
    assert_eq!((raises(&cluster), cluster.scanned(A)), (2, 0));
    // The wait continues across a restart.
    cluster.restart_cleanly(A);
    pass(&mut cluster, WAIT_MAX / 2);
    assert_eq!(cluster.records(A).len(), KEYS - 6);
    assert_eq!(cluster.floor_status(A).collecting, 0);
}

#[test]
fn tombstones_are_collected_once_they_are_a_quarter() {
    let mut cluster = with_hidden_tombstones();
    delete_all(&mut cluster, 5..KEYS / 4);
    pass(&mut cluster, WHILE);
    assert_eq!(cluster.records(A).len(), KEYS - KEYS / 4);
    assert_eq!(cluster.scanned(A), KEYS);
}

#[test]
fn steady_expiry_reads_at_most_twice_what_is_written() {
    let mut cluster = build(1, ClusterVersion::LATEST, tune);
    for second in 0..400 {
        write(&mut cluster, 5 * second..5 * (second + 1), Some(60));
        pass(&mut cluster, 1);
        assert!(cluster.records(A).len() < 800, "300 values are alive");
    }
    let scanned = cluster.scanned(A);
    assert!(scanned <= 2 * 2_000, "{scanned}");
}

#[test]
fn small_partition_is_collected_at_once_despite_many_overwrites() {
    let mut cluster = build(1, ClusterVersion::LATEST, tune);
    for _ in 0..KEYS {
        write(&mut cluster, 0..2, None);
    }
    delete_all(&mut cluster, 0..1);
    pass(&mut cluster, WHILE);
    assert_eq!(cluster.records(A).len(), 1);
}

#[test]
fn full_disk_collects_few_tombstones() {
    let mut cluster = with_hidden_tombstones();
    cluster.input(A, Input::CheckFloors);
    pass(&mut cluster, 2);
    assert_eq!(cluster.records(A).len(), KEYS - 5);
}

#[test]
fn compaction_collects_few_tombstones_of_its_bucket() {
    let mut cluster = with_hidden_tombstones();
    let left = |cluster: &Cluster| cluster.shard(A).collect_progress().partitions_left;
    for (bucket, partitions, records) in [(2, 0, KEYS), (1, 1, KEYS - 5), (1, 0, KEYS - 5)] {
        cluster.input(A, Input::Collect(Some(BucketId(bucket))));
        assert_eq!(left(&cluster), partitions);
        pass(&mut cluster, 1);
        assert_eq!((left(&cluster), cluster.records(A).len()), (0, records));
    }
}

#[test]
fn before_finalization_every_raise_collects_and_no_estimate_is_stored() {
    let before = ClusterVersion(Feature::LargeNodes.version().0 - 1);
    let mut cluster = build(1, before, tune);
    write(&mut cluster, 0..KEYS, None);
    delete_all(&mut cluster, 0..1);
    pass(&mut cluster, WHILE);
    assert_eq!(cluster.records(A).len(), KEYS - 1);
    assert_eq!(cluster.estimates(A), 0);
    let config = cluster.view(A).config.finalized(ClusterVersion::LATEST);
    cluster.apply(A, &View::new(config));
    pass(&mut cluster, 6);
    assert_eq!(cluster.estimates(A), 1);

    let config = &cluster.view(A).config;
    let view = View::new(config.with_buckets(Vec::new(), config.next_bucket));
    cluster.apply(A, &view);
    cluster.settle();
    assert_eq!(cluster.estimates(A), 0, "the bucket is deleted");
}

#[test]
fn graceful_restart_needs_no_scan() {
    let mut cluster = loaded(1, tune);
    write(&mut cluster, 0..1, Some(10 * WAIT_MAX));
    cluster.restart_cleanly(A);
    pass(&mut cluster, 2 * WAIT_MAX);
    let status = cluster.floor_status(A);
    assert_eq!((status.uncounted, status.young), (0, 1));
    assert_eq!((cluster.scanned(A), raises(&cluster)), (0, 0));
}

/// Crashes just after a delete, in the run after a graceful restart.
fn crashed_after_delete(tune: Tune) -> Cluster {
    let mut cluster = loaded(1, tune);
    cluster.restart_cleanly(A);
    // The node accepts writes once its clock has passed the stored bound. The next save is still to come.
    pass(&mut cluster, 3);
    delete_all(&mut cluster, 0..1);
    cluster.restart(A);
    pass(&mut cluster, WHILE);
    let status = cluster.floor_status(A);
    assert_eq!((status.uncounted, status.collecting), (0, 0));
    assert_eq!(cluster.scanned(A), 0);
    cluster
}

#[test]
fn crash_needs_no_scan_at_once_and_forgets_no_tombstone() {
    let is_collected = |tune: Tune| {
        let mut cluster = crashed_after_delete(tune);
        cluster.restart_cleanly(A);
        pass(&mut cluster, WAIT_MAX);
        cluster.stored(A, &key(0)).is_none()
    };
    assert!(is_collected(tune));
    assert!(!is_collected(|node, settings| {
        tune(node, settings);
        settings.mutant = Some(Mutant::CrashedEstimateTrusted);
    }));
}

#[test]
fn compaction_collects_a_tombstone_that_a_crash_left_uncounted() {
    let mut cluster = crashed_after_delete(tune);
    cluster.input(A, Input::Collect(None));
    pass(&mut cluster, 1);
    assert_eq!(cluster.stored(A, &key(0)), None);
}

#[test]
fn scan_resumes_after_a_crash() {
    const MANY: usize = 3 * DIGESTS_MAX;
    let mut cluster = build(1, ClusterVersion::LATEST, |node, settings| {
        tune(node, settings);
        settings.repair_rate = 100 << 10;
    });
    write(&mut cluster, 0..MANY, None);
    delete_all(&mut cluster, 0..MANY / 4);
    while cluster.scanned(A) < 2 * DIGESTS_MAX {
        pass(&mut cluster, 1);
    }
    pass(&mut cluster, 6);
    assert!(cluster.records(A).len() > MANY - MANY / 4);
    cluster.restart(A);
    pass(&mut cluster, WHILE);
    assert_eq!(cluster.records(A).len(), MANY - MANY / 4);
    let scanned = cluster.scanned(A);
    assert!(scanned < DIGESTS_MAX + 10, "{scanned}");
}

#[test]
fn floor_passes_an_overwritten_value_that_only_other_replicas_still_count() {
    let mut cluster = loaded(3, tune);
    let leader = cluster.view(A).ring.owners(3, PartitionId(0))[0];
    write(&mut cluster, 0..1, Some(2 * WHILE));
    write(&mut cluster, 0..1, None);
    delete_all(&mut cluster, 1..2);
    pass(&mut cluster, WHILE);
    cluster.input(leader, Input::Collect(None));
    pass(&mut cluster, 1);
    assert_eq!(cluster.floor_status(leader).young, 0);
    pass(&mut cluster, 3 * WHILE);
    for node in [A, B, C] {
        assert_eq!(cluster.floor_status(node).lag_us, 0, "node {node}");
    }
}

#[test]
fn few_expired_values_wait_for_their_stubs_while_a_replica_is_down() {
    for (expiring, is_disk_full, waits) in [(5, false, true), (5, true, false), (80, false, false)]
    {
        let mut cluster = loaded(3, tune);
        let owners = cluster.view(A).ring.owners(3, PartitionId(0)).to_vec();
        write(&mut cluster, KEYS..KEYS + expiring, Some(2));
        cluster.isolate(owners[2]);
        for &node in &owners[..2] {
            cluster.believe_dead(node, &owners[2..]);
        }
        pass(&mut cluster, WHILE);
        if is_disk_full {
            cluster.input(owners[1], Input::CheckFloors);
            pass(&mut cluster, 2);
        }
        let stubs = |cluster: &Cluster| {
            let records = cluster.records(owners[1]).values();
            records.filter(|it| it.is_stub()).count()
        };
        assert_eq!(stubs(&cluster), if waits { 0 } else { expiring });
        pass(&mut cluster, WAIT_MAX);
        assert_eq!(stubs(&cluster), expiring);
    }
}

/// Gives `C` ten deleted values back, without its floor.
fn with_stale_replica(tune: Tune) -> Cluster {
    let mut cluster = build(3, ClusterVersion::LATEST, tune);
    write(&mut cluster, 0..10, None);
    let values = cluster.records(C).clone();
    delete_all(&mut cluster, 0..10);
    pass(&mut cluster, WHILE);
    assert!(cluster.records(C).is_empty());
    cluster.input(A, Input::Repair);
    pass(&mut cluster, 1);
    for (key, value) in values {
        cluster.plant(C, &key.key, value);
    }
    cluster.lose_floor(C);
    cluster.restart_unconfigured(C);
    cluster.configure(C);
    cluster
}

fn failed_rebuilds(cluster: &Cluster) -> usize {
    count_events(cluster, C, |it| matches!(it, Event::RebuildFailed { .. }))
}

#[test]
fn rebuild_drops_more_keys_than_one_attempt_can() {
    let mut cluster = with_stale_replica(|node, settings| {
        tune(node, settings);
        settings.rebuild_drops_max = 3;
    });
    cluster.repair();
    pass(&mut cluster, 2 * WHILE);
    assert_eq!(failed_rebuilds(&cluster), 3);
    assert_eq!(cluster.mark(C).floor, cluster.mark(A).floor);
    assert!(cluster.records(C).is_empty());
}

/// Rebuilds `C` while more keys are written than it can track. Returns whether it ever loses the new value of a key
/// that it had found deleted.
fn loses_write_in_busy_rebuild(tune: Tune) -> bool {
    let mut cluster = with_stale_replica(tune);
    for round in 0..4 {
        cluster.hold_reads(A);
        cluster.hold_reads(B);
        let scanned = cluster.scanned(C);
        cluster.repair();
        pass(&mut cluster, 4);
        while cluster.scanned(C) == scanned && (cluster.answer_read(A) | cluster.answer_read(B)) {
            cluster.settle();
        }
        // C has read its side of the comparison, and waits for the other.
        for number in (100..105).chain((round == 0).then_some(0)) {
            cluster.plant_behind_the_back(C, &key(number), cluster.record(1, b"new"));
        }
        cluster.release_reads(A);
        cluster.release_reads(B);
        cluster.settle();
        if cluster.stored(C, &key(0)).is_none() {
            return true;
        }
    }
    assert!(cluster.mark(C).floor > Hlc(0));
    assert_eq!(failed_rebuilds(&cluster), 1);
    assert!((1..10).all(|number| cluster.stored(C, &key(number)).is_none()));
    false
}

#[test]
fn rebuild_ends_although_more_keys_are_written_than_it_tracks() {
    fn busy(node: NodeId, settings: &mut ShardSettings) {
        tune(node, settings);
        settings.watched_keys_max = 2;
    }
    assert!(!loses_write_in_busy_rebuild(busy));
    assert!(loses_write_in_busy_rebuild(|node, settings| {
        busy(node, settings);
        settings.mutant = Some(Mutant::RebuildDropsUnwatched);
    }));
}

#[test]
fn new_replica_of_partitions_with_floors_receives_each_record_once() {
    let mut cluster = Cluster::build(4, 5, tune);
    cluster.rings(&[A, B, C], None);
    cluster.repair();
    let view = View::new(cluster.view(A).config.finalized(ClusterVersion::LATEST));
    for node in cluster.ids() {
        cluster.apply(node, &view);
    }
    write(&mut cluster, 0..600, None);
    delete_all(&mut cluster, 0..300);
    pass(&mut cluster, WHILE);
    cluster.rings(&[A, B, C], Some(&[A, B, D]));
    pass(&mut cluster, 30);
    assert!(cluster.covered.contains(&(D, cluster.ring(D))));
    assert!(count_events(&cluster, D, |it| matches!(it, Event::Rebuilt { .. })) > 0);
    let mut received = [0, 0];
    for event in cluster.events(D) {
        if let Event::Synced { keys, transfer, .. } = event {
            received[usize::from(*transfer)] += keys;
        }
    }
    assert_eq!(received, [0, 300]);
}
