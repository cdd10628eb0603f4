//! Tombstone GC transcripts: tombstones and expired values are collected, and deleted data never reappears.

use crate::nodes::{A, B, C, Cluster, delete, get, put, stored};
use bytes::Bytes;
use torc_protocol::client::{ClientError, ClientOp, ClientReply, Value};
use torc_protocol::floor::{FloorHeld, FloorStatus};
use torc_protocol::floor_message::FloorAsk;
use torc_protocol::hlc::Hlc;
use torc_protocol::message::{OpId, Refusal, ReplyKind, WritePurpose};
use torc_protocol::record::{Parts, Record};
use torc_protocol::shard_io::{Event, Input, View};
use torc_protocol::time::{MS, SECOND};
use torc_protocol::version::Version;
use torc_ring::NodeId;

/// Long enough for several raises.
const WHILE: u64 = 60 * SECOND;

/// Builds three replicas of one partition that collect dead records older than five seconds.
fn cluster() -> Cluster {
    let mut cluster = Cluster::build(3, 0, |_, settings| {
        settings.floor_interval = 4 * SECOND;
        settings.floor_margin = 5 * SECOND;
        settings.antientropy_age_target = 20 * SECOND;
    });
    cluster.repair();
    cluster
}

fn delete_at(cluster: &mut Cluster, node: NodeId, key: &[u8]) {
    let request = cluster.client(node, delete(key));
    cluster.settle();
    assert!(stored(cluster.reply(request)).is_some(), "delete acked");
}

fn read_at(cluster: &mut Cluster, node: NodeId, key: &[u8]) -> Option<Bytes> {
    let request = cluster.client(node, get(key));
    cluster.settle();
    cluster.found(request)
}

/// Builds a value older than any that the cluster mints.
fn old_value(value: &[u8]) -> Record {
    Record::value(Parts {
        version: Version {
            hlc: Hlc::from_micros(1_000),
            node: A,
        },
        expiry: None,
        content_type: b"",
        value,
    })
}

#[test]
fn tombstones_below_the_floor_are_collected() {
    let mut cluster = cluster();
    cluster.write(A, b"kept", b"v");
    cluster.write(A, b"gone", b"v");
    cluster.advance(SECOND);
    delete_at(&mut cluster, B, b"gone");
    assert!(cluster.stored(A, b"gone").is_some(), "a tombstone");
    cluster.advance(WHILE);
    for id in [A, B, C] {
        assert_eq!(cluster.stored(id, b"gone"), None, "node {id}");
        assert!(cluster.mark(id).floor > Hlc(0));
        assert_eq!(read_at(&mut cluster, id, b"gone"), None);
        assert_eq!(
            read_at(&mut cluster, id, b"kept").as_deref(),
            Some(&b"v"[..])
        );
    }
    cluster.write(C, b"gone", b"anew");
    cluster.advance(WHILE);
    assert_eq!(
        read_at(&mut cluster, A, b"gone").as_deref(),
        Some(&b"anew"[..])
    );
}

#[test]
fn gc_proceeds_while_buckets_are_created() {
    let mut cluster = cluster();
    delete_at(&mut cluster, A, b"gone");
    for number in 0..60 {
        cluster.advance(SECOND);
        let view = cluster.with_bucket(&format!("b{number}"));
        for id in [A, B, C] {
            cluster.apply_view(id, &view);
        }
    }
    for id in [A, B, C] {
        assert_eq!(cluster.stored(id, b"gone"), None, "node {id}");
    }
}

#[test]
fn gc_scan_stores_no_mark_for_deleted_bucket() {
    let mut cluster = cluster();
    delete_at(&mut cluster, A, b"gone");
    cluster.hold_reads(A);
    cluster.advance(WHILE);
    assert!(cluster.waiting_digests(A) > 0, "the GC scan is pending");
    assert!(cluster.marks(A) > 0);
    let config = &cluster.view(A).config;
    let view = View::new(config.with_buckets(Vec::new(), config.next_bucket));
    for id in [A, B, C] {
        cluster.apply_view(id, &view);
    }
    cluster.release_reads(A);
    cluster.advance(SECOND);
    assert_eq!(cluster.marks(A), 0);
}

#[test]
fn expired_value_below_floor_is_collected() {
    let mut cluster = cluster();
    let mut op = put(b"short", b"v");
    if let ClientOp::Put { value, .. } = &mut op {
        *value = Some(Value {
            bytes: Bytes::from_static(b"v"),
            content_type: Bytes::new(),
            expires_ms: None,
            ttl_ms: Some(30_000),
        });
    }
    let request = cluster.client(A, op);
    cluster.settle();
    assert!(stored(cluster.reply(request)).is_some());
    cluster.advance(25 * SECOND);
    assert!(cluster.stored(B, b"short").is_some(), "still alive");
    cluster.advance(WHILE);
    for id in [A, B, C] {
        assert_eq!(cluster.stored(id, b"short"), None, "node {id}");
    }
}

#[test]
fn dead_replica_blocks_the_floor() {
    let mut cluster = cluster();
    cluster.write(A, b"k", b"v");
    cluster.advance(WHILE);
    cluster.isolate(C);
    for id in [A, B] {
        cluster.believe_dead(id, &[C]);
    }
    delete_at(&mut cluster, A, b"k");
    cluster.advance(600 * SECOND);
    assert!(cluster.stored(A, b"k").is_some(), "the tombstone is kept");
    assert_eq!(cluster.mark(A).floor, Hlc(0));
    assert_eq!(cluster.value(C, b"k").as_deref(), Some(&b"v"[..]));
    cluster.heal();
    for id in [A, B] {
        cluster.believe_dead(id, &[]);
    }
    cluster.advance(3 * WHILE);
    for id in [A, B, C] {
        assert_eq!(cluster.stored(id, b"k"), None, "node {id}");
    }
}

#[test]
fn status_reports_gc_backlog_and_blocker() {
    let mut cluster = cluster();
    delete_at(&mut cluster, A, b"k");
    cluster.advance(2 * SECOND);
    let young = cluster.floor_status(B);
    assert_eq!((young.young, young.due), (1, 0));
    assert_eq!(young.uncounted, 0, "the partition was vacant at startup");
    assert_eq!(young.lag_us, 0);
    cluster.isolate(C);
    for id in [A, B] {
        cluster.believe_dead(id, &[C]);
    }
    cluster.advance(600 * SECOND);
    let leads: Vec<FloorStatus> = [A, B].map(|id| cluster.floor_status(id)).into();
    for status in &leads {
        assert_eq!((status.young, status.due, status.collecting), (0, 1, 0));
        assert_eq!(status.partitions_due, 1);
        assert!(status.lag_us > 590 * SECOND, "{status:?}");
    }
    let held: Vec<&FloorHeld> = leads.iter().flat_map(|status| &status.held).collect();
    assert_eq!(held.len(), 1, "only the first replica leads");
    assert_eq!((held[0].step, held[0].reason), ("begin", "dead"));
    assert_eq!((held[0].node, held[0].partitions), (C, 1));
    assert!(held[0].since_us > 580 * SECOND);
    cluster.heal();
    for id in [A, B] {
        cluster.believe_dead(id, &[]);
    }
    cluster.advance(3 * WHILE);
    for id in [A, B, C] {
        let after = cluster.floor_status(id);
        let left = (after.young, after.due, after.collecting);
        assert_eq!(left, (0, 0, 0), "node {id}");
        assert!(after.held.is_empty() && after.lag_us == 0, "{after:?}");
    }
}

/// Leaves records from before startup, which only a scan can count, in most of 1,024 partitions.
fn occupy_partitions(cluster: &mut Cluster) {
    for key in 0..1_000_u16 {
        cluster.plant(A, &key.to_be_bytes(), cluster.record(1, b"v"));
    }
}

#[test]
fn gc_scans_partitions_back_to_back() {
    let mut cluster = Cluster::build(1, 10, |_, settings| {
        settings.floor_interval = 4 * SECOND;
        settings.floor_margin = 5 * SECOND;
    });
    occupy_partitions(&mut cluster);
    cluster.repair();
    cluster.advance(2 * SECOND);
    assert!(cluster.floor_status(A).uncounted > 0);
    cluster.advance(58 * SECOND);
    assert_eq!(
        cluster.floor_status(A).uncounted,
        0,
        "of about 640 partitions"
    );
}

#[test]
fn gc_scan_of_small_partitions_is_throttled() {
    let mut cluster = Cluster::build(1, 10, |_, settings| {
        settings.floor_interval = 4 * SECOND;
        settings.floor_margin = 5 * SECOND;
        settings.repair_rate = 64 << 10;
    });
    occupy_partitions(&mut cluster);
    cluster.repair();
    // The survey rules out the vacant partitions first.
    cluster.advance(2 * SECOND);
    let before = cluster.floor_status(A).uncounted;
    cluster.advance(20 * SECOND);
    let seen = before - cluster.floor_status(A).uncounted;
    assert!((20..200).contains(&seen), "{seen} of {before}");
}

#[test]
fn timed_out_raise_is_aborted_and_retried() {
    let mut cluster = cluster();
    delete_at(&mut cluster, A, b"k");
    cluster.lose_floor_messages = true;
    cluster.advance(WHILE);
    let given_up = |event: &Event| {
        matches!(
            event,
            Event::FloorGivenUp {
                reason: "timeout",
                ..
            }
        )
    };
    let said = |id: &NodeId| cluster.events(*id).iter().any(given_up);
    assert!([A, B, C].iter().any(said), "the leader reports the timeout");
    cluster.lose_floor_messages = false;
    cluster.advance(WHILE);
    for id in [A, B, C] {
        assert_eq!(cluster.stored(id, b"k"), None, "node {id}");
    }
}

#[test]
fn untrusted_clock_blocks_the_floor() {
    let mut cluster = cluster();
    delete_at(&mut cluster, A, b"k");
    cluster.input(C, Input::ClockTrusted(false));
    cluster.advance(WHILE);
    for id in [A, B, C] {
        assert!(cluster.stored(id, b"k").is_some(), "node {id}");
        assert_eq!(cluster.mark(id).floor, Hlc(0), "node {id}");
    }
    cluster.input(C, Input::ClockTrusted(true));
    cluster.advance(WHILE);
    for id in [A, B, C] {
        assert_eq!(cluster.stored(id, b"k"), None, "node {id}");
    }
}

#[test]
fn compare_step_waits_for_all_records() {
    let mut cluster = Cluster::build(3, 0, |_, settings| {
        settings.floor_interval = 0;
        settings.floor_margin = 0;
    });
    for number in 0..400 {
        let key = format!("key-{number:03}").into_bytes();
        cluster.plant([A, B][number % 2], &key, old_value(&[7; 4_000]));
    }
    cluster.repair();
    cluster.lose_floor_messages = true;
    let to = Hlc::from_micros(2_000);
    let [close, compare] = [1, 2].map(|number| OpId::new(0, number));
    cluster.ask_floor(A, C, close, FloorAsk::Close { to });
    cluster.ask_floor(A, C, compare, FloorAsk::Compare { to });
    for _ in 0..10_000 {
        if cluster.has_done_floor(A, compare) {
            break;
        }
        cluster.advance(MS);
    }
    assert!(cluster.has_done_floor(A, compare));
    for id in [A, B] {
        assert_eq!(cluster.records(id).len(), 400, "node {id}");
    }
}

#[test]
fn earlier_compare_does_not_count_for_next_raise() {
    // The other replica may lack tombstones written since that comparison began, and the next raise collects them.
    let mut cluster = Cluster::build(3, 0, |_, settings| {
        settings.floor_interval = 0;
        settings.floor_margin = 0;
    });
    cluster.repair();
    cluster.write(A, b"k", b"v");
    cluster.advance(SECOND);
    cluster.lose_floor_messages = true;
    let to = Hlc::from_micros(2_000);
    let [close, first, old, later, new] = [1, 2, 3, 4, 5].map(|number| OpId::new(0, number));
    cluster.ask_floor(A, C, close, FloorAsk::Close { to });
    cluster.ask_floor(A, C, first, FloorAsk::Compare { to });
    assert!(cluster.has_done_floor(A, first), "all are equal");
    cluster.plant_behind_the_back(A, b"only here", cluster.record(1, b"v"));
    cluster.hold_reads(B);
    cluster.ask_floor(A, C, old, FloorAsk::Compare { to });
    cluster.advance(2 * SECOND);
    let to = Hlc::from_micros(cluster.now.wall.0);
    cluster.ask_floor(A, C, later, FloorAsk::Close { to });
    cluster.ask_floor(A, C, new, FloorAsk::Compare { to });
    cluster.advance(SECOND);
    assert_eq!(cluster.waiting_digests(B), 2, "one per comparison");
    cluster.answer_read(B);
    cluster.settle();
    assert!(!cluster.has_done_floor(A, new));
    cluster.release_reads(B);
    cluster.settle();
    assert_eq!(cluster.value(B, b"only here").as_deref(), Some(&b"v"[..]));
    assert!(cluster.has_done_floor(A, new));
}

#[test]
fn writes_below_the_close_are_refused() {
    let mut cluster = cluster();
    cluster.write(A, b"k", b"v");
    delete_at(&mut cluster, A, b"k");
    cluster.advance(WHILE);
    for purpose in [
        WritePurpose::Client,
        WritePurpose::Hint,
        WritePurpose::Repair,
    ] {
        let answer = cluster.ask_write(B, A, b"k", old_value(b"late"), purpose);
        assert_eq!(
            answer,
            Some(ReplyKind::Refused(Refusal::Closed)),
            "{purpose:?}"
        );
    }
    cluster.heal();
    assert_eq!(cluster.stored(B, b"k"), None);
}

#[test]
fn replica_that_lost_its_floor_is_rebuilt() {
    let mut cluster = cluster();
    cluster.write(A, b"k", b"v");
    cluster.advance(SECOND);
    delete_at(&mut cluster, A, b"k");
    cluster.advance(WHILE);
    let floor = cluster.mark(A).floor;
    // An old file reappears: the deleted value is back, and the node knows that it lost its floor.
    cluster.plant(C, b"k", old_value(b"back"));
    cluster.lose_floor(C);
    cluster.restart_unconfigured(C);
    cluster.configure(C);
    cluster.settle();
    for id in [A, B, C] {
        assert_eq!(read_at(&mut cluster, id, b"k"), None, "read at {id}");
    }
    cluster.repair();
    cluster.advance(3 * WHILE);
    for id in [A, B, C] {
        assert_eq!(cluster.stored(id, b"k"), None, "node {id}");
    }
    assert!(cluster.mark(C).floor >= floor);
    let rebuilt = |event: &Event| matches!(event, Event::Rebuilt { .. });
    assert!(cluster.events(C).iter().any(rebuilt));
}

#[test]
fn rebuild_drops_other_value_of_same_version() {
    let mut cluster = cluster();
    cluster.write(A, b"k", b"v");
    cluster.write(A, b"gone", b"v");
    delete_at(&mut cluster, A, b"gone");
    cluster.advance(WHILE);
    let floor = cluster.mark(A).floor;
    let stored = cluster.stored(A, b"k").expect("stored");
    assert!(stored.version().hlc <= floor);
    // Only a fault creates such a record. It wins merges, so the rebuild must drop it.
    let twin = (0..u8::MAX)
        .map(|byte| {
            Record::value(Parts {
                version: stored.version(),
                expiry: None,
                content_type: b"",
                value: &[byte],
            })
        })
        .find(|twin| twin.digest() > stored.digest())
        .expect("half of all values have a greater hash");
    cluster.plant(C, b"k", twin);
    cluster.lose_floor(C);
    cluster.restart_unconfigured(C);
    cluster.configure(C);
    cluster.repair();
    cluster.advance(WHILE);
    let rebuilt = |event: &Event| matches!(event, Event::Rebuilt { .. });
    assert!(cluster.events(C).iter().any(rebuilt));
    assert!(cluster.mark(C).floor >= floor);
    for id in [A, B, C] {
        assert_eq!(cluster.stored(id, b"k").as_ref(), Some(&stored), "{id}");
    }
}

#[test]
fn closes_and_floors_survive_a_crash() {
    let mut cluster = cluster();
    cluster.write(A, b"k", b"v");
    delete_at(&mut cluster, A, b"k");
    cluster.advance(WHILE);
    let before = cluster.mark(B);
    cluster.restart(B);
    cluster.advance(SECOND);
    let answer = cluster.ask_write(B, A, b"k", old_value(b"late"), WritePurpose::Client);
    assert_eq!(answer, Some(ReplyKind::Refused(Refusal::Closed)));
    assert!(cluster.mark(B).floor >= before.floor);
}

#[test]
fn stale_mark_does_not_overwrite_pending_floor() {
    let mut cluster = cluster();
    cluster.write(A, b"k", b"v");
    delete_at(&mut cluster, A, b"k");
    let raised = |event: &Event| matches!(event, Event::FloorRaised { .. });
    // B's disk is slow: B keeps handling other inputs, including ticks, while it commits a floor.
    let mut before = Hlc(0);
    for _ in 0..2_000 {
        cluster.hold_commits(&[B]);
        cluster.advance(SECOND / 4);
        while cluster.commit(B, Ok(())).is_some() {
            assert!(cluster.mark(B).floor >= before, "floor decreased");
            before = cluster.mark(B).floor;
            cluster.settle();
        }
        if cluster
            .events(B)
            .iter()
            .filter(|event| raised(event))
            .count()
            >= 3
        {
            return;
        }
        delete_at_held(&mut cluster, b"k");
    }
    panic!("the floor does not rise");
}

/// Deletes a key while one replica's commits are held. The other two form the quorum.
fn delete_at_held(cluster: &mut Cluster, key: &[u8]) {
    cluster.client(A, delete(key));
    cluster.settle();
}

#[test]
fn read_from_before_a_raise_is_discarded() {
    // A missed a delete, and its disk read is slow. Meanwhile a raise delivers the tombstone to it.
    let mut cluster = cluster();
    let floor = Hlc::from_micros(1_000_000);
    let tombstone = Record::tombstone(Version {
        hlc: Hlc::from_micros(2_000),
        node: B,
    });
    cluster.plant(A, b"k", old_value(b"v"));
    for id in [B, C] {
        cluster.plant(id, b"k", tombstone.clone());
    }
    cluster.hold_reads(A);
    let request = cluster.client(A, get(b"k"));
    cluster.settle();
    cluster.snapshot_reads(A);
    cluster.plant(A, b"k", tombstone);
    let op = OpId::new(0, 4_713);
    for ask in [FloorAsk::Close { to: floor }, FloorAsk::Raise { to: floor }] {
        cluster.ask_floor(A, C, op, ask);
    }
    assert_eq!(cluster.mark(A).floor, floor);
    cluster.release_reads(A);
    cluster.settle();
    assert_eq!(cluster.found(request), None);
}

/// Writes a value with a TTL, fills C's disk, and asserts that all replicas collect it while writes continue.
fn expires_though_a_disk_is_full(cluster: &mut Cluster) {
    let mut op = put(b"short", b"v");
    if let ClientOp::Put { value, .. } = &mut op {
        *value = Some(Value {
            bytes: Bytes::from_static(b"v"),
            content_type: Bytes::new(),
            expires_ms: None,
            ttl_ms: Some(1_000),
        });
    }
    let request = cluster.client(A, op);
    cluster.settle();
    assert!(stored(cluster.reply(request)).is_some());
    cluster.lose_floor_messages = true;
    cluster.advance(10 * SECOND);
    cluster.lose_floor_messages = false;
    cluster.fill_disk(C, true);
    for number in 0..WHILE / SECOND {
        cluster.write(A, format!("later-{number}").as_bytes(), b"v");
        cluster.write(B, b"hot", format!("v-{number}").as_bytes());
        cluster.advance(SECOND);
    }
    assert_eq!(cluster.value(C, b"later-9"), None, "C's disk is full");
    for id in [A, B, C] {
        assert_eq!(cluster.stored(id, b"short"), None, "node {id}");
    }
}

#[test]
fn full_disk_collects_expired_values() {
    let mut cluster = cluster();
    expires_though_a_disk_is_full(&mut cluster);
    cluster.fill_disk(C, false);
    cluster.advance(2 * WHILE);
    assert_eq!(cluster.value(C, b"later-9").as_deref(), Some(&b"v"[..]));
}

#[test]
fn full_disk_collects_despite_stale_versions() {
    let mut cluster = cluster();
    cluster.write(A, b"hot", b"v");
    expires_though_a_disk_is_full(&mut cluster);
    cluster.fill_disk(C, false);
    cluster.advance(2 * WHILE);
    assert_eq!(cluster.value(C, b"hot"), cluster.value(A, b"hot"));
}

#[test]
fn unacknowledged_write_above_the_floor_does_not_make_a_key_absent() {
    let mut cluster = Cluster::build(3, 0, |_, _| {});
    cluster.write(A, b"key", b"old");
    cluster.advance(SECOND);
    let mut mark = cluster.mark(A);
    mark.floor = cluster.stored(A, b"key").expect("written").version().hlc;
    (mark.close, mark.promise) = (mark.floor, mark.floor);
    cluster.set_mark(A, mark);
    for id in [B, C] {
        cluster.fill_disk(id, true);
    }
    cluster.advance(SECOND);
    let unacknowledged = cluster.record(9, b"new");
    cluster.plant(A, b"key", unacknowledged);
    // Only A could tell whether the old value was deleted, and it has overwritten the key.
    let read = cluster.client(A, get(b"key"));
    cluster.settle();
    cluster.advance(600 * MS);
    let reply = cluster.reply(read);
    let is_refused = matches!(reply, Some(ClientReply::Failed(ClientError::Quorum { .. })));
    assert!(is_refused, "{reply:?}");
    cluster.fill_disk(B, false);
    assert_eq!(
        read_at(&mut cluster, A, b"key").as_deref(),
        Some(&b"new"[..])
    );
}

#[test]
fn earlier_refused_write_does_not_block_gc() {
    let mut cluster = cluster();
    cluster.fill_disk(C, true);
    cluster.write(A, b"early", b"v");
    cluster.fill_disk(C, false);
    cluster.advance(2 * WHILE);
    assert_eq!(cluster.value(C, b"early").as_deref(), Some(&b"v"[..]));
    expires_though_a_disk_is_full(&mut cluster);
}

#[test]
fn repair_read_from_before_a_raise_is_not_sent() {
    let mut cluster = Cluster::build(2, 0, |_, settings| {
        settings.floor_interval = 0;
        settings.antientropy_age_target = 20 * SECOND;
    });
    let floor = Hlc::from_micros(1_000_000);
    cluster.plant(B, b"k", old_value(b"v"));
    cluster.hold_reads(B);
    cluster.repair();
    for _ in 0..60 {
        while cluster.waiting_pulls(B) == 0 && cluster.answer_read(B) {
            cluster.settle();
        }
        if cluster.waiting_pulls(B) == 0 {
            cluster.advance(SECOND);
        }
    }
    assert_eq!(cluster.waiting_pulls(B), 1);
    // B's disk has read the value for A. Before the read returns, a raise delivers a tombstone to B and completes.
    cluster.snapshot_reads(B);
    let version = Version {
        hlc: Hlc::from_micros(2_000),
        node: B,
    };
    cluster.plant(B, b"k", Record::tombstone(version));
    for (id, other) in [(A, B), (B, A)] {
        for (number, ask) in [
            (1, FloorAsk::Close { to: floor }),
            (2, FloorAsk::Raise { to: floor }),
        ] {
            cluster.ask_floor(id, other, OpId::new(0, number), ask);
        }
        assert_eq!(cluster.mark(id).floor, floor);
    }
    cluster.release_reads(B);
    cluster.advance(10 * SECOND);
    assert_eq!(cluster.value(A, b"k").unwrap_or_default(), Bytes::new());
}
