//! Expired values free their space although their floor cannot rise.

use bytes::Bytes;
use torc_protocol::client::{ClientOp, ClientReply, ClientRequest, RequestId};
use torc_protocol::hlc::Hlc;
use torc_protocol::io::snapshot::{SnapshotOp, SnapshotResult};
use torc_protocol::mutant::Mutant;
use torc_protocol::record::Record;
use torc_protocol::shard::ShardSettings;
use torc_protocol::shard_io::{Event, Input, View};
use torc_protocol::siblings::Causal;
use torc_protocol::time::{MS, SECOND, Wall};
use torc_protocol::types::snapshot_id::SnapshotId;
use torc_ring::{BucketId, ClusterVersion, ConflictMode, Feature, NodeId, PartitionId};

use crate::nodes::{A, B, C, Cluster, D, Tune, delete, get, put, stored};

const STUBBED: [ConflictMode; 2] = [ConflictMode::Lww, ConflictMode::Siblings];
const MODES: [ConflictMode; 3] = [STUBBED[0], STUBBED[1], ConflictMode::Linearizable];
const VALUE_BYTES: usize = 50_000;
/// Covers a short TTL, the margin and the grace period, in seconds.
const OVERDUE: u64 = 25;

fn tune(_: NodeId, settings: &mut ShardSettings) {
    settings.floor_interval = 4 * SECOND;
    settings.floor_margin = 5 * SECOND;
    settings.antientropy_age_target = 20 * SECOND;
    settings.change_feed = true;
}

fn cluster(mode: ConflictMode) -> Cluster {
    cluster_with(mode, ClusterVersion::LATEST, tune)
}

/// Builds three replicas of one partition, in an ordered bucket with a change log.
fn cluster_with(mode: ConflictMode, version: ClusterVersion, tune: Tune) -> Cluster {
    let mut cluster = Cluster::build(3, 0, tune);
    cluster.repair();
    let mut config = cluster.view(A).config.finalized(version);
    config.buckets[0].conflict = mode;
    config.set_initial_layout(BucketId(1), None, 0);
    config.set_change_log(BucketId(1), 1 << 20);
    apply(&mut cluster, &View::new(config));
    cluster
}

fn apply(cluster: &mut Cluster, view: &std::sync::Arc<View>) {
    for node in view
        .config
        .all_members()
        .map(|it| it.id)
        .chain(cluster.ids())
    {
        cluster.apply(node, view);
    }
    cluster.settle();
}

/// Lets time pass, and reports it as the cluster machines do while a majority's clocks agree.
fn pass(cluster: &mut Cluster, seconds: u64) {
    for _ in 0..seconds {
        for node in cluster.ids() {
            cluster.input(node, Input::TimeReached(cluster.now.wall));
        }
        cluster.advance(SECOND);
    }
}

/// Cuts off the first replica, which leads floor raises and proposes. Returns it and the others.
fn lose_first(cluster: &mut Cluster) -> (NodeId, [NodeId; 2]) {
    let owners = cluster.view(A).ring.owners(3, PartitionId(0)).to_vec();
    let (dead, live) = (owners[0], [owners[1], owners[2]]);
    cluster.isolate(dead);
    cluster.believe_dead(dead, &live);
    for node in live {
        cluster.believe_dead(node, &[dead]);
    }
    (dead, live)
}

fn heal(cluster: &mut Cluster) {
    cluster.heal();
    for node in cluster.ids() {
        cluster.believe_dead(node, &[]);
    }
}

fn run(cluster: &mut Cluster, node: NodeId, op: ClientOp) -> ClientReply {
    let request = cluster.client(node, op);
    cluster.settle();
    while cluster.reply(request).is_none() {
        cluster.advance(10 * MS);
    }
    cluster.reply(request).expect("a reply")
}

fn write(cluster: &mut Cluster, node: NodeId, key: &[u8], ttl_seconds: Option<u64>) {
    let mut op = put(key, &vec![7; VALUE_BYTES]);
    if let ClientOp::Put { value, .. } = &mut op {
        value.as_mut().unwrap().ttl_ms = ttl_seconds.map(|it| it * 1_000);
    }
    if cluster.view(node).config.buckets[0].conflict == ConflictMode::Siblings {
        op = op.replacing(Causal::new());
    }
    stored(Some(run(cluster, node, op))).expect("written");
}

fn read(cluster: &mut Cluster, node: NodeId, op: ClientOp) -> Option<Record> {
    match run(cluster, node, op) {
        ClientReply::Found { record, now_micros } => record.filter(|it| it.is_visible(now_micros)),
        other => panic!("{other:?}"),
    }
}

/// Returns the number of values whose bytes are on the node's disk.
fn values(cluster: &Cluster, node: NodeId) -> usize {
    let records = cluster.records(node).values();
    records.map(|it| it.len() / VALUE_BYTES).sum()
}

fn freed(cluster: &Cluster) -> u64 {
    let events = cluster.ids().into_iter().flat_map(|it| cluster.events(it));
    let counts = events.map(|event| match event {
        Event::ExpiredFreed { count } => *count,
        _ => 0,
    });
    counts.sum()
}

#[test]
fn expired_values_leave_the_live_replicas_and_are_collected_after_the_return() {
    for mode in MODES {
        let mut cluster = cluster(mode);
        for number in 0..40 {
            write(&mut cluster, A, &[b'k', number], Some(2));
        }
        write(&mut cluster, A, b"later", Some(3_600));
        write(&mut cluster, A, b"never", None);
        let (dead, live) = lose_first(&mut cluster);
        cluster.restart(live[1]);
        cluster.believe_dead(live[1], &[dead]);
        pass(&mut cluster, 6);
        assert_eq!(freed(&cluster), 0, "{mode:?}: within the margin");
        pass(&mut cluster, OVERDUE);
        for node in live {
            assert_eq!(values(&cluster, node), 2, "{mode:?}");
            assert_eq!(cluster.index_len(node), 2, "{mode:?}");
            assert_eq!(cluster.mark(node).floor, Hlc(0));
            assert_eq!(read(&mut cluster, node, get(b"k\0")), None);
        }
        if mode == ConflictMode::Linearizable {
            assert_eq!(freed(&cluster), 40, "one replica has deleted them");
        }

        heal(&mut cluster);
        pass(&mut cluster, 60);
        for node in cluster.ids() {
            // The stubs are too small beside the two values to be worth a scan.
            cluster.input(node, Input::Collect(None));
            pass(&mut cluster, 1);
            assert_eq!(cluster.records(node).len(), 2, "{mode:?}");
            assert!(read(&mut cluster, node, get(b"later")).is_some());
        }
    }
}

#[test]
fn nothing_is_written_twice_while_floors_rise() {
    for mode in MODES {
        let mut cluster = cluster(mode);
        for number in 0..60 {
            write(&mut cluster, A, &[b'k', number], Some(2));
            pass(&mut cluster, 1);
        }
        let written = cluster.record_bytes;
        pass(&mut cluster, OVERDUE);
        assert_eq!(values(&cluster, B), 0, "{mode:?}");
        assert_eq!((freed(&cluster), cluster.record_bytes), (0, written));
    }
}

#[test]
fn stub_causes_no_change_wake_up_or_repair() {
    for mode in STUBBED {
        let mut cluster = cluster(mode);
        write(&mut cluster, A, b"k", Some(2));
        let (dead, live) = lose_first(&mut cluster);
        // Only the missing floor keeps the stubs after the return.
        cluster.lose_floor_messages = true;
        cluster.advance(3 * SECOND);
        let value = cluster.stored(dead, b"k").expect("stored");
        let watch = RequestId(1_000);
        let request = ClientRequest {
            deadline: cluster.now.mono.plus(300 * SECOND),
            overtime: 0,
            trace: Bytes::new(),
            bucket: BucketId(1),
            op: ClientOp::Watch {
                key: "k".into(),
                r: None,
                known: Some(value.digest_at(cluster.now.wall.0)),
            },
        };
        cluster.input(live[0], Input::Client(watch, request));
        for _ in 0..OVERDUE {
            cluster.input(live[0], Input::TimeReached(cluster.now.wall));
            cluster.advance(SECOND);
        }
        let held = [live[0], live[1], dead].map(|node| values(&cluster, node));
        assert_eq!(held, [0, 1, 1], "{mode:?}");

        let (written, synced) = (cluster.record_bytes, cluster.sync_bytes);
        heal(&mut cluster);
        for node in cluster.ids() {
            assert_eq!(read(&mut cluster, node, get(b"k")), None);
            cluster.input(node, Input::Repair);
        }
        cluster.advance(60 * SECOND);
        assert_eq!(cluster.record_bytes, written, "{mode:?}");
        assert!(cluster.sync_bytes - synced < VALUE_BYTES);
        assert_eq!(cluster.reply(watch), None);
        assert_eq!(cluster.log_len(live[0]), 1);
    }
}

#[test]
fn replica_that_missed_the_value_gets_only_its_stub_and_logs_it() {
    for mode in STUBBED {
        let mut cluster = cluster(mode);
        let (dead, live) = lose_first(&mut cluster);
        cluster.lose_floor_messages = true;
        write(&mut cluster, live[0], b"k", Some(2));
        pass(&mut cluster, OVERDUE);
        assert_eq!(cluster.hints_on_disk(live[0]), 1);
        let written = cluster.record_bytes;
        heal(&mut cluster);
        pass(&mut cluster, 30);
        assert_eq!(cluster.hints_on_disk(live[0]), 0);
        assert_eq!(cluster.stored(dead, b"k"), cluster.stored(live[0], b"k"));
        assert!(cluster.record_bytes - written < VALUE_BYTES, "{mode:?}");
        assert!(cluster.log_len(dead) > 0);
    }
}

#[test]
fn expired_sibling_is_freed_beside_a_live_one_with_the_same_etag() {
    let mut cluster = cluster(ConflictMode::Siblings);
    write(&mut cluster, A, b"k", Some(2));
    write(&mut cluster, B, b"k", None);
    pass(&mut cluster, 3);
    let before = read(&mut cluster, A, get(b"k")).expect("live");
    pass(&mut cluster, OVERDUE);
    let (after, now) = (read(&mut cluster, A, get(b"k")), cluster.now.wall.0);
    let seen = |it: &Record| {
        (
            it.digest_at(now),
            it.sibling_values(now),
            it.sibling_context(),
        )
    };
    assert_eq!(after.as_ref().map(seen), Some(seen(&before)));
    assert_eq!([A, B, C].map(|node| values(&cluster, node)), [1; 3]);
}

#[test]
fn nothing_is_freed_without_a_majoritys_time_a_trusted_clock_or_a_finalized_upgrade() {
    for mode in MODES {
        let expired = |version| {
            let mut cluster = cluster_with(mode, version, tune);
            write(&mut cluster, A, b"k", Some(2));
            let (_, live) = lose_first(&mut cluster);
            (cluster, live)
        };
        let (mut cluster, _) = expired(Feature::AbsentMembers.version());
        pass(&mut cluster, 2 * OVERDUE);
        assert_eq!(freed(&cluster), 0, "{mode:?}");

        let (mut cluster, live) = expired(ClusterVersion::LATEST);
        pass(&mut cluster, 1);
        cluster.advance(2 * OVERDUE * SECOND);
        assert_eq!(freed(&cluster), 0, "{mode:?}");
        for node in cluster.ids() {
            cluster.input(node, Input::ClockConfirmed(false));
        }
        pass(&mut cluster, OVERDUE);
        assert_eq!(freed(&cluster), 0, "{mode:?}");
        for node in live {
            cluster.input(node, Input::ClockConfirmed(true));
        }
        pass(&mut cluster, 5);
        assert_eq!(values(&cluster, live[0]), 0, "{mode:?}");
    }
}

#[test]
fn jump_of_all_clocks_frees_nothing_before_a_floor_could() {
    fn slow(node: NodeId, settings: &mut ShardSettings) {
        tune(node, settings);
        settings.floor_interval = 30 * SECOND;
    }
    let freed_after_jump = |tune: Tune| {
        let mut cluster = cluster_with(ConflictMode::Lww, ClusterVersion::LATEST, tune);
        write(&mut cluster, A, b"k", Some(3_600));
        lose_first(&mut cluster);
        pass(&mut cluster, 100);
        cluster.now.wall.0 += 86_400 * SECOND;
        [55, 30].map(|seconds| {
            pass(&mut cluster, seconds);
            freed(&cluster) > 0
        })
    };
    assert_eq!(freed_after_jump(slow), [false, true]);
    let hasty = freed_after_jump(|node, settings| {
        slow(node, settings);
        settings.mutant = Some(Mutant::StubWithoutGrace);
    });
    assert_eq!(hasty, [true, true]);
}

#[test]
fn full_disk_frees_expired_values_without_the_grace_period() {
    for mode in MODES {
        let mut cluster = cluster_with(mode, ClusterVersion::LATEST, |node, settings| {
            tune(node, settings);
            settings.floor_interval = 1_800 * SECOND;
        });
        write(&mut cluster, A, b"k", Some(2));
        if mode == ConflictMode::Siblings {
            // The disk refuses this set, which has a live value.
            write(&mut cluster, A, b"mixed", Some(2));
            write(&mut cluster, A, b"mixed", None);
        }
        let (_, live) = lose_first(&mut cluster);
        pass(&mut cluster, OVERDUE);
        let before = values(&cluster, live[0]);
        for node in live {
            cluster.fill_disk(node, true);
            cluster.input(node, Input::CheckFloors);
        }
        pass(&mut cluster, 3);
        let after = live.map(|node| values(&cluster, node));
        assert_eq!(after, [before - 1; 2], "{mode:?}");

        let scanned = cluster.scanned(live[0]);
        pass(&mut cluster, 10);
        assert!(
            cluster.scanned(live[0]) - scanned < 10,
            "a failure is not retried at once"
        );
    }
}

/// The floor cannot pass a write that the full disk has refused, and so not a later expiry either.
#[test]
fn full_disk_that_has_refused_a_write_frees_values_that_expire_later() {
    for mode in MODES {
        let mut cluster = cluster_with(mode, ClusterVersion::LATEST, |node, settings| {
            tune(node, settings);
            settings.floor_interval = 1_800 * SECOND;
        });
        write(&mut cluster, A, b"k", Some(2));
        cluster.fill_disk(C, true);
        write(&mut cluster, A, b"refused", None);
        pass(&mut cluster, OVERDUE);
        assert_eq!(values(&cluster, C), 1, "{mode:?}");
        for node in cluster.ids() {
            cluster.input(node, Input::CheckFloors);
        }
        pass(&mut cluster, 3);
        assert_eq!(values(&cluster, C), 0, "{mode:?}");
    }
}

#[test]
fn expired_values_are_freed_on_old_and_new_replicas_during_a_ring_change() {
    for mode in MODES {
        let mut cluster = cluster(mode);
        write(&mut cluster, A, b"k", Some(2));
        let (dead, live) = lose_first(&mut cluster);
        let joint = cluster.next_rings(&[A, B, C], Some(&[live[0], live[1], D]));
        apply(&mut cluster, &joint);
        cluster.isolate(dead);
        cluster.believe_dead(D, &[dead]);
        pass(&mut cluster, 3);
        assert_eq!(values(&cluster, D), 1, "{mode:?}");
        pass(&mut cluster, OVERDUE);
        let held = [live[0], live[1], D].map(|node| values(&cluster, node));
        assert_eq!(held, [0; 3], "{mode:?}");
    }
}

/// Takes a partition from a replica while it reads an expired value. Returns whether it writes the stub afterwards.
fn writes_stub_of_lost_partition(tune: Tune) -> bool {
    let mut cluster = cluster_with(ConflictMode::Lww, ClusterVersion::LATEST, tune);
    write(&mut cluster, A, b"k", Some(2));
    let (dead, [node, other]) = lose_first(&mut cluster);
    pass(&mut cluster, 3);
    cluster.hold_reads(node);
    while cluster.waiting_pulls(node) == 0 {
        if !cluster.answer_read(node) {
            pass(&mut cluster, 1);
        }
    }
    cluster.snapshot_reads(node);
    let view = cluster.next_rings(&[dead, other], None);
    cluster.apply_view(node, &view);
    cluster.lose(node, b"k");
    cluster.release_reads(node);
    cluster.advance(SECOND);
    cluster.stored(node, b"k").is_some()
}

#[test]
fn stub_does_not_bring_back_a_record_of_a_dropped_partition() {
    assert!(!writes_stub_of_lost_partition(tune));
    assert!(writes_stub_of_lost_partition(|node, settings| {
        tune(node, settings);
        settings.mutant = Some(Mutant::StubAcrossRings);
    }));
}

fn take_snapshot(cluster: &mut Cluster, node: NodeId) -> SnapshotId {
    let create = SnapshotOp::Create {
        buckets: vec![BucketId(1)],
        ttl_us: 300 * SECOND,
        is_partial: false,
        is_temporary: false,
        tracking: None,
    };
    match run(cluster, node, create.into()) {
        ClientReply::Snapshot(result) => match *result {
            SnapshotResult::Created(info, _) => info.id,
            other => panic!("{other:?}"),
        },
        other => panic!("{other:?}"),
    }
}

#[test]
fn snapshot_from_before_the_expiry_keeps_the_value() {
    for mode in MODES {
        let mut cluster = cluster(mode);
        write(&mut cluster, A, b"k", Some(2));
        let (_, live) = lose_first(&mut cluster);
        let id = take_snapshot(&mut cluster, live[0]);
        pass(&mut cluster, OVERDUE);
        assert_eq!(values(&cluster, live[0]), 0, "{mode:?}");
        let found = read(&mut cluster, live[1], get(b"k").at(Some(id)));
        assert!(found.is_some_and(|it| it.len() > VALUE_BYTES), "{mode:?}");
    }
}

/// Returns a cluster in which one replica has made the stub of a value that expires in an hour.
fn with_early_stub(mode: ConflictMode, tune: Tune) -> Cluster {
    let mut cluster = cluster_with(mode, ClusterVersion::LATEST, tune);
    write(&mut cluster, A, b"k", Some(3_600));
    let value = cluster.stored(A, b"k").expect("stored");
    cluster.plant(A, b"k", value.with_stubs(u64::MAX).expect("it expires"));
    cluster
}

#[test]
fn early_stub_is_replicated_as_a_deletion() {
    for mode in STUBBED {
        let mut cluster = with_early_stub(mode, tune);
        cluster.lose_floor_messages = true;
        cluster.restart(A);
        // The offset has risen, as it does after clocks were ahead.
        let Wall(now) = cluster.now.wall;
        let config = cluster.view(A).config.with_ordering_time(now + SECOND, now);
        apply(&mut cluster, &View::new(config));
        pass(&mut cluster, 40);
        for node in [A, B, C] {
            assert_eq!(cluster.stored(node, b"k"), cluster.stored(A, b"k"));
            assert_eq!(read(&mut cluster, node, get(b"k")), None, "{mode:?}");
            assert!(cluster.log_len(node) > 1, "consumers learn of it");
        }
        assert!(
            !cluster
                .events(B)
                .iter()
                .any(|it| matches!(it, Event::VersionCollision { .. }))
        );
    }
}

#[test]
fn all_reads_of_a_snapshot_agree_despite_an_early_stub() {
    let agree = |mode, tune: Tune| {
        let mut cluster = with_early_stub(mode, tune);
        let id = take_snapshot(&mut cluster, B);
        let found = [A, B, C].map(|node| read(&mut cluster, node, get(b"k").at(Some(id))));
        found.iter().all(|it| *it == found[0])
    };
    for mode in STUBBED {
        assert!(agree(mode, tune));
        assert!(!agree(mode, |node, settings| {
            tune(node, settings);
            settings.mutant = Some(Mutant::SnapshotTrustsEarlyStub);
        }));
    }
}

#[test]
fn slow_collection_scan_is_not_repeated() {
    let mut cluster = cluster(ConflictMode::Lww);
    write(&mut cluster, A, b"gone", Some(1));
    write(&mut cluster, A, b"kept", None);
    cluster.advance(30 * SECOND);
    assert!(cluster.mark(B).floor > Hlc(0));
    cluster.isolate(B);
    cluster.restart(B);
    cluster.hold_reads(B);
    for _ in 0..10 {
        cluster.advance(2 * SECOND);
        while cluster.answer_read(B) && cluster.floor_status(B).uncounted > 0 {}
    }
    assert_eq!(cluster.floor_status(B).uncounted, 0, "the scan has ended");
}

#[test]
fn only_a_long_outage_makes_replicas_scan_for_expired_values() {
    let mut cluster = cluster_with(ConflictMode::Lww, ClusterVersion::LATEST, |_, it| {
        it.floor_interval = 60 * SECOND;
    });
    write(&mut cluster, A, b"k", None);
    for node in cluster.ids() {
        cluster.restart(node);
    }
    let (_, [node, _]) = lose_first(&mut cluster);
    pass(&mut cluster, 25);
    assert_eq!(cluster.floor_status(node).uncounted, 1);
    pass(&mut cluster, 10);
    assert_eq!(cluster.floor_status(node).uncounted, 0);
}

/// Deletes keys with a TTL while the clocks are ahead, and gives `C` the old values back without its floor. The clocks
/// are corrected after the rebuild of `C`, but before its collection scan.
fn rebuild_and_correct_clocks(mode: ConflictMode, tune: Tune) -> (Cluster, Vec<[u8; 2]>) {
    const LEAD: u64 = 7_200 * SECOND;
    let mut cluster = cluster_with(mode, ClusterVersion::LATEST, tune);
    let keys: Vec<_> = (0..5).map(|number| [b'k', number]).collect();
    let mut values = Vec::new();
    for key in &keys {
        write(&mut cluster, A, key, Some(3_600));
        values.push(cluster.stored(C, key).expect("stored"));
        let mut op = delete(key);
        if mode == ConflictMode::Siblings {
            op = op.replacing(values[values.len() - 1].sibling_context());
        }
        stored(Some(run(&mut cluster, A, op))).expect("deleted");
    }
    cluster.now.wall.0 += LEAD;
    pass(&mut cluster, OVERDUE);
    for (key, value) in keys.iter().zip(values) {
        assert_eq!(cluster.stored(A, key), None, "{mode:?}: collected");
        cluster.plant(C, key, value);
    }
    cluster.lose_floor(C);
    cluster.restart_unconfigured(C);
    cluster.configure(C);
    cluster.hold_reads(C);
    cluster.repair();
    let end = cluster.now.mono.plus(120 * SECOND);
    while cluster.mark(C).floor == Hlc(0) {
        assert!(cluster.now.mono < end, "{mode:?}: no rebuild");
        if !cluster.answer_read(C) {
            cluster.advance(100 * MS);
        }
    }
    let Wall(ahead) = cluster.now.wall;
    cluster.now.wall.0 -= LEAD;
    let config = cluster.view(A).config.clone();
    let corrected = config.with_ordering_time(ahead + SECOND, ahead - LEAD);
    apply(&mut cluster, &View::new(corrected));
    cluster.release_reads(C);
    pass(&mut cluster, 60);
    (cluster, keys)
}

#[test]
fn deleted_value_with_a_ttl_stays_deleted_when_clocks_are_corrected() {
    fn with_several_attempts(node: NodeId, settings: &mut ShardSettings) {
        tune(node, settings);
        settings.rebuild_drops_max = 2;
    }
    for mode in MODES {
        for tune in [tune, with_several_attempts] {
            let (mut cluster, keys) = rebuild_and_correct_clocks(mode, tune);
            for key in &keys {
                for node in [A, B, C] {
                    assert!(read(&mut cluster, node, get(key)).is_none(), "{mode:?}");
                    assert_eq!(values(&cluster, node), 0, "{mode:?}");
                }
            }
        }
    }
}
