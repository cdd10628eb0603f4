//! The change stream: pages, waiting, gaps, and what ring changes replay.

use std::collections::BTreeMap;

use bytes::Bytes;
use torc_protocol::client::{ClientError, ClientOp, ClientReply, RequestId};
use torc_protocol::io::stream::{ChangeCursor, ChangePage, ChangesOp};
use torc_protocol::message::{PeerBody, Refusal, ReplyKind, WritePurpose};
use torc_protocol::mutant::Mutant;
use torc_protocol::shard_io::{Input, View};
use torc_protocol::time::{MS, SECOND};
use torc_ring::change::stage;
use torc_ring::{
    BucketId, ChangeEnd, ClusterVersion, Config, NodeId, Quorum, ReadRepair, RingChange,
};

use crate::nodes::{A, B, C, Cluster, D, E, F, Tune, delete, member, put_with};

const BUCKET: BucketId = BucketId(1);
const LARGE: u64 = 1 << 20;

fn apply(cluster: &mut Cluster, config: Config) {
    let view = View::new(config);
    for node in view
        .config
        .all_members()
        .map(|it| it.id)
        .chain(cluster.ids())
    {
        cluster.apply(node, &view);
    }
    cluster.advance(250 * MS);
}

fn resize(cluster: &mut Cluster, bytes_max: u64) {
    let mut config = cluster.view(A).config.finalized(ClusterVersion::LATEST);
    config.set_change_log(BUCKET, bytes_max);
    apply(cluster, config);
}

/// Switches the log on, and returns a cursor for the present.
fn follow(cluster: &mut Cluster, bytes_max: u64) -> ChangeCursor {
    cluster.repair();
    resize(cluster, bytes_max);
    let first = run(cluster, A, op(None)).expect("a cursor");
    assert!(first.items.is_empty() && !first.more);
    first.cursor
}

pub fn op(cursor: Option<&ChangeCursor>) -> ChangesOp {
    ChangesOp {
        cursor: cursor.cloned(),
        prefix: Bytes::new(),
        limit: 1_000,
        bytes: 1 << 20,
        values: true,
        wait_us: 0,
    }
}

fn start(cluster: &mut Cluster, node: NodeId, op: ChangesOp) -> RequestId {
    let request = cluster.client(node, ClientOp::Changes(Box::new(op)));
    cluster.settle();
    request
}

fn page(reply: Option<ClientReply>) -> Result<ChangePage, ClientError> {
    match reply {
        Some(ClientReply::Changes(page)) => Ok(*page),
        Some(ClientReply::Failed(error)) => Err(error),
        other => panic!("{other:?}"),
    }
}

pub fn run(cluster: &mut Cluster, node: NodeId, op: ChangesOp) -> Result<ChangePage, ClientError> {
    let request = start(cluster, node, op);
    if cluster.reply(request).is_none() {
        cluster.advance(2 * SECOND);
    }
    page(cluster.reply(request))
}

fn next(cluster: &mut Cluster, cursor: &ChangeCursor) -> Result<ChangePage, ClientError> {
    run(cluster, A, op(Some(cursor)))
}

/// Returns `key=value` for each put, and the key for each delete.
pub fn items(page: &ChangePage) -> Vec<String> {
    let items = page
        .items
        .iter()
        .map(|item| match (&item.record, item.live) {
            (Some(record), Some(_)) => [&item.key[..], b"=", &record.value_bytes()].concat(),
            _ => item.key.to_vec(),
        });
    items
        .map(|bytes| String::from_utf8(bytes).expect("text"))
        .collect()
}

fn write_many(cluster: &mut Cluster, prefix: &str, count: usize) {
    for number in 0..count {
        cluster.write(A, format!("{prefix}{number:03}").as_bytes(), b"v");
    }
}

fn begin_change(cluster: &mut Cluster, changes: &[RingChange]) {
    let waiting = BTreeMap::from([(D, member(4))]);
    let joint = stage(&cluster.view(A).config, changes, &waiting).expect("staged");
    apply(cluster, joint);
    cluster.advance(5 * SECOND);
}

fn switch(cluster: &mut Cluster) {
    let config = cluster.view(A).config.switched().expect("joint");
    apply(cluster, config);
}

#[test]
fn page_has_the_latest_state_of_each_key_once_and_resumes_anywhere() {
    let mut cluster = Cluster::new(5);
    cluster.write(A, b"before", b"0");
    assert_eq!(cluster.log_len(A), 0);
    let cursor = follow(&mut cluster, LARGE);
    cluster.write(A, b"a", b"1");
    cluster.write(B, b"b", b"1");
    cluster.write(C, b"a", b"2");
    cluster.client(A, delete(b"b"));
    cluster.settle();
    let first = run(&mut cluster, D, op(Some(&cursor))).expect("a page");
    let mut delivered = items(&first);
    delivered.sort();
    assert_eq!(delivered, ["a=2", "b"]);
    assert!(!first.more);
    let second = run(&mut cluster, E, op(Some(&first.cursor))).expect("a page");
    assert_eq!((second.items, second.cursor), (Vec::new(), first.cursor));
}

#[test]
fn backlog_is_delivered_once_in_pages_bounded_by_count_and_bytes() {
    let mut cluster = Cluster::new(3);
    let start = follow(&mut cluster, LARGE);
    write_many(&mut cluster, "k", 600);
    for (limit, bytes, size) in [(7, 1 << 20, 7), (1_000, 400, 10), (1_000, 1 << 20, 600)] {
        let (mut cursor, mut delivered) = (start.clone(), 0);
        while delivered < 600 {
            let page = run(
                &mut cluster,
                A,
                ChangesOp {
                    limit,
                    bytes,
                    ..op(Some(&cursor))
                },
            )
            .expect("a page");
            assert_eq!(page.items.len(), size.min(600 - delivered));
            delivered += page.items.len();
            assert_eq!(page.more, delivered < 600);
            cursor = page.cursor;
        }
    }
}

#[test]
fn reads_of_a_page_run_in_parallel() {
    let mut cluster = Cluster::new(3);
    let cursor = follow(&mut cluster, LARGE);
    write_many(&mut cluster, "k", 500);
    cluster.delay = MS / 2;
    let request = start(&mut cluster, A, op(Some(&cursor)));
    // One round trip for the logs, and one for each window of reads.
    cluster.advance(3 * MS);
    assert_eq!(
        page(cluster.reply(request)).expect("a page").items.len(),
        500
    );
}

#[test]
fn waiting_consumer_is_silent_until_a_matching_write() {
    let mut cluster = Cluster::new(3);
    let cursor = follow(&mut cluster, LARGE);
    let waiting = ChangesOp {
        prefix: "a/".into(),
        wait_us: SECOND,
        ..op(Some(&cursor))
    };
    let request = start(&mut cluster, A, waiting.clone());
    cluster.write(B, b"b/1", b"v");
    let requests = cluster.sent_rings.len();
    cluster.advance(900 * MS);
    assert_eq!(
        (cluster.reply(request), cluster.sent_rings.len()),
        (None, requests)
    );
    cluster.write(B, b"a/1", b"v");
    let woken = page(cluster.reply(request)).expect("a page without any delay");
    assert_eq!(items(&woken), ["a/1=v"]);

    let cursor = next(&mut cluster, &woken.cursor).expect("a page").cursor;
    let waiting = ChangesOp {
        cursor: Some(cursor),
        ..waiting
    };
    let [timed_out, cancelled] = [(); 2].map(|()| start(&mut cluster, A, waiting.clone()));
    let stopped = start(&mut cluster, B, waiting);
    cluster.input(A, Input::Cancel(cancelled));
    cluster.input(B, Input::Stop);
    assert_eq!((cluster.open(A), cluster.open(B)), (1, 0));
    cluster.advance(SECOND);
    for request in [timed_out, stopped] {
        assert_eq!(page(cluster.reply(request)).expect("a page").items, []);
    }
    assert_eq!((cluster.reply(cancelled), cluster.open(A)), (None, 0));
}

#[test]
fn waiting_consumer_keeps_ahead_of_trimming_by_other_keys() {
    let mut cluster = Cluster::new(3);
    let cursor = follow(&mut cluster, 4_096);
    let waiting = ChangesOp {
        prefix: "a/".into(),
        wait_us: SECOND,
        ..op(Some(&cursor))
    };
    let request = start(&mut cluster, A, waiting);
    write_many(&mut cluster, "b/", 300);
    cluster.write(B, b"a/1", b"v");
    assert_eq!(
        items(&page(cluster.reply(request)).expect("no gap")),
        ["a/1=v"]
    );
    assert_eq!(next(&mut cluster, &cursor), Err(ClientError::CursorGap));
}

#[test]
fn log_shrinks_and_goes_with_its_setting() {
    let mut cluster = Cluster::new(3);
    let cursor = follow(&mut cluster, LARGE);
    write_many(&mut cluster, "k", 200);
    let end = next(&mut cluster, &cursor).expect("a page").cursor;
    resize(&mut cluster, 4_096);
    assert!(cluster.log_len(B) < 100);
    assert_eq!(next(&mut cluster, &cursor), Err(ClientError::CursorGap));
    assert!(next(&mut cluster, &end).is_ok());

    cluster.write(A, b"k", b"v");
    resize(&mut cluster, 0);
    cluster.write(A, b"k", b"unlogged");
    assert_eq!(cluster.log_len(B), 0);
    assert_eq!(next(&mut cluster, &end), Err(ClientError::NoChangeLog));
    resize(&mut cluster, LARGE);
    assert_eq!(next(&mut cluster, &end), Err(ClientError::CursorGap));
}

#[test]
fn cursor_of_another_bucket_or_a_newer_config_is_refused() {
    let mut cluster = Cluster::new(3);
    let cursor = follow(&mut cluster, LARGE);
    let mut config = cluster.with_bucket("other").config.clone();
    config.set_initial_change_log(BucketId(2), LARGE);
    apply(&mut cluster, config);
    let foreign = ClientOp::Changes(Box::new(op(Some(&cursor))));
    let request = cluster.client_of(BucketId(2), A, foreign);
    assert_eq!(
        page(cluster.reply(request)),
        Err(ClientError::ForeignCursor)
    );

    cluster.isolate(C);
    cluster.raise_ring(A);
    cluster.raise_ring(B);
    let newer = next(&mut cluster, &cursor).expect("a page").cursor;
    assert_eq!(
        run(&mut cluster, C, op(Some(&newer))),
        Err(ClientError::NotReady)
    );
}

#[test]
fn isolated_node_fails_instead_of_reporting_no_changes() {
    let mut cluster = Cluster::new(3);
    let cursor = follow(&mut cluster, LARGE);
    cluster.isolate(C);
    cluster.write(A, b"k", b"v");
    let isolated = run(&mut cluster, C, op(Some(&cursor)));
    assert!(
        matches!(isolated, Err(ClientError::Quorum { .. })),
        "{isolated:?}"
    );
    let first = next(&mut cluster, &cursor).expect("a majority");
    assert_eq!(items(&first), ["k=v"]);
    // The silent member delays only the first poll.
    let request = start(&mut cluster, A, op(Some(&first.cursor)));
    assert!(page(cluster.reply(request)).is_ok());
}

#[test]
fn delivered_state_is_on_a_majority_without_read_repair() {
    let mut cluster = Cluster::new(3);
    let cursor = follow(&mut cluster, LARGE);
    let mut config = cluster.view(A).config.reissued();
    config.buckets[0].read_repair = ReadRepair::Off;
    apply(&mut cluster, config);
    cluster.isolate(A);
    cluster.client(A, put_with(b"k", b"v", Quorum::One));
    cluster.settle();
    cluster.heal();
    assert_eq!(
        items(&next(&mut cluster, &cursor).expect("a page")),
        ["k=v"]
    );
    assert!(
        [B, C]
            .iter()
            .any(|&node| cluster.value(node, b"k").is_some())
    );
}

#[test]
fn join_replays_only_changes_above_the_floor() {
    let mut cluster = Cluster::build(3, 1, |_, settings| {
        (settings.floor_interval, settings.floor_margin) = (SECOND, SECOND);
    });
    let cursor = follow(&mut cluster, LARGE);
    write_many(&mut cluster, "old", 50);
    // The floor rises although there is no tombstone.
    cluster.advance(20 * SECOND);
    write_many(&mut cluster, "new", 5);
    let cursor = next(&mut cluster, &cursor).expect("a page").cursor;
    begin_change(
        &mut cluster,
        &[RingChange::Join { node: D }, RingChange::Leave { node: C }],
    );
    switch(&mut cluster);
    assert_eq!(cluster.records(D).len(), 55);
    let replayed = items(&next(&mut cluster, &cursor).expect("no gap"));
    assert!(
        replayed.len() == 5 && replayed.iter().all(|it| it.starts_with("new")),
        "{replayed:?}"
    );
}

/// Starts the join of D to three replicas, which hold 50 keys below their floor and 5 above it. `damaged` has lost
/// its floor. Floor messages from and to D are lost.
fn join_with_damaged_replica(damaged: NodeId) -> Cluster {
    let mut cluster = Cluster::build(3, 0, |_, settings| {
        (settings.floor_interval, settings.floor_margin) = (SECOND, SECOND);
    });
    follow(&mut cluster, LARGE);
    write_many(&mut cluster, "old", 50);
    cluster.advance(20 * SECOND);
    write_many(&mut cluster, "new", 5);
    cluster.lose = Some((D, |message| matches!(message.body, PeerBody::Floor(_))));
    let joint = cluster.next_rings(&[A, B, C], Some(&[A, B, D]));
    for node in [A, B, C] {
        cluster.apply(node, &joint);
    }
    // This keeps it from rebuilding.
    for node in [A, B, C].into_iter().filter(|&node| node != damaged) {
        cluster.cut(damaged, node);
    }
    cluster.lose_floor(damaged);
    cluster.restart(damaged);
    cluster.apply(D, &joint);
    cluster
}

#[test]
fn join_replays_nothing_old_from_a_source_that_lost_its_floor() {
    for damaged in [A, B, C] {
        let mut cluster = join_with_damaged_replica(damaged);
        cluster.advance(SECOND);
        cluster.lose = None;
        cluster.advance(10 * SECOND);
        assert_eq!(cluster.records(D).len(), 55, "{damaged}");
        assert_eq!(cluster.log_len(D), 5, "{damaged}");
    }
}

#[test]
fn read_repair_replays_nothing_old_from_a_replica_that_lost_its_floor() {
    let mut cluster = join_with_damaged_replica(C);
    let repair = |cluster: &mut Cluster, key: &[u8]| {
        let record = cluster.stored(C, key).expect("stored");
        cluster.ask_write(D, C, key, record, WritePurpose::Repair)
    };
    let refused = Some(ReplyKind::Refused(Refusal::Inheriting));
    assert_eq!(repair(&mut cluster, b"old000"), refused);

    cluster.lose = Some((D, |message| matches!(message.body, PeerBody::Sync(_))));
    cluster.advance(SECOND);
    for (key, entries) in [(b"old000", 0), (b"new000", 1)] {
        repair(&mut cluster, key);
        assert!(cluster.stored(D, key).is_some());
        assert_eq!(cluster.log_len(D), entries);
    }
}

/// Two of five members leave. Returns the next page of a consumer that had read only one key of its backlog.
fn resume_after_departures(mut cluster: Cluster) -> Result<ChangePage, ClientError> {
    let paused = follow(&mut cluster, LARGE);
    write_many(&mut cluster, "k", 20);
    begin_change(&mut cluster, &[D, E].map(|node| RingChange::Leave { node }));
    // Members that are handing over can still be read.
    let caught_up = next(&mut cluster, &paused).expect("no gap yet").cursor;
    let behind = run(
        &mut cluster,
        A,
        ChangesOp {
            limit: 1,
            ..op(Some(&paused))
        },
    )
    .expect("a page");
    switch(&mut cluster);
    assert!(next(&mut cluster, &caught_up).is_ok());
    assert_eq!(next(&mut cluster, &paused), Err(ClientError::CursorGap));
    next(&mut cluster, &behind.cursor)
}

#[test]
fn majority_of_logs_lost_unread_is_a_gap() {
    let page = resume_after_departures(Cluster::new(5));
    assert_eq!(page, Err(ClientError::CursorGap));
}

#[cfg(feature = "mutants")]
#[test]
fn recounting_before_the_end_of_the_logs_hides_the_gap() {
    let cluster = Cluster::with(5, |_, settings| {
        settings.mutant = Some(Mutant::RecountedEarly);
    });
    assert!(resume_after_departures(cluster).is_ok());
}

#[test]
fn aborted_departures_and_repeated_recoveries_are_no_gap() {
    let mut cluster = Cluster::new(5);
    let cursor = follow(&mut cluster, LARGE);
    cluster.write(A, b"k", b"v");
    begin_change(&mut cluster, &[D, E].map(|node| RingChange::Leave { node }));
    let aborted = cluster.view(A).config.aborted(ChangeEnd::Aborted);
    apply(&mut cluster, aborted.expect("joint"));
    for _ in 0..2 {
        let recovering = cluster.view(A).config.with_recovering(B).expect("a member");
        apply(&mut cluster, recovering.clone());
        apply(&mut cluster, recovering.recovered(B).expect("recovering"));
    }
    let page = next(&mut cluster, &cursor).expect("one loss is no gap");
    assert_eq!(items(&page), ["k=v"]);
}

#[test]
fn fewer_replicas_are_a_gap_once_a_missed_minority_can_be_all_that_is_left() {
    let mut cluster = Cluster::new(3);
    let cursor = follow(&mut cluster, LARGE);
    begin_change(&mut cluster, &[RingChange::Leave { node: C }]);
    switch(&mut cluster);
    let cursor = next(&mut cluster, &cursor).expect("no gap").cursor;
    // A state that only A had logged would now depend on B's log alone.
    let recovering = cluster.view(A).config.with_recovering(B).expect("a member");
    apply(&mut cluster, recovering);
    assert_eq!(next(&mut cluster, &cursor), Err(ClientError::CursorGap));
}

#[test]
fn member_that_was_unreachable_at_the_start_counts_as_lost_for_good() {
    let mut cluster = Cluster::new(3);
    let complete = follow(&mut cluster, LARGE);
    cluster.isolate(C);
    let partial = run(&mut cluster, A, op(None)).expect("a majority").cursor;
    assert_eq!(partial.position(C), None);
    cluster.heal();
    cluster.write(A, b"k", b"v");
    let partial = next(&mut cluster, &partial)
        .expect("one loss is no gap")
        .cursor;
    assert!(partial.position(C).is_some());
    let recovering = cluster.view(A).config.with_recovering(B).expect("a member");
    apply(&mut cluster, recovering);
    assert!(next(&mut cluster, &complete).is_ok());
    assert_eq!(next(&mut cluster, &partial), Err(ClientError::CursorGap));
}

/// Takes a cursor while the zone of C and F is unreachable, and uses it once C is back. F is back afterwards.
fn with_half_a_zone_skipped(tune: Tune, replicas: u8) -> (Cluster, ChangeCursor) {
    let mut cluster = Cluster::with(6, tune);
    let mut config = cluster.view(A).config.reissued();
    config.buckets[0].n = replicas;
    for member in &mut config.current {
        member.zone = format!("z{}", member.id.0 % 3);
    }
    apply(&mut cluster, config);
    follow(&mut cluster, LARGE);
    cluster.believe_dead(A, &[C, F]);
    let cursor = run(&mut cluster, A, op(None)).expect("a majority").cursor;
    cluster.believe_dead(A, &[F]);
    let cursor = next(&mut cluster, &cursor).expect("one loss").cursor;
    assert!(cursor.position(C).is_some() && cursor.position(F).is_none());
    cluster.believe_dead(A, &[]);
    let cursor = ChangeCursor::decode(&cursor.encode()).expect("a cursor");
    (cluster, cursor)
}

#[test]
fn zone_that_was_unreachable_at_the_start_is_one_loss_within_one_ring() {
    let (mut cluster, cursor) = with_half_a_zone_skipped(|_, _| {}, 3);
    cluster.write(A, b"k", b"v");
    let page = next(&mut cluster, &cursor).expect("one loss");
    assert_eq!(items(&page), ["k=v"]);
    assert!(page.cursor.position(F).is_some());

    let config = cluster.view(A).config.reissued();
    apply(&mut cluster, config);
    assert!(next(&mut cluster, &page.cursor).is_ok());
    assert_eq!(next(&mut cluster, &cursor), Err(ClientError::CursorGap));
}

#[test]
fn unreachable_zone_with_two_replicas_of_a_key_is_two_losses() {
    let survives_another_loss = |tune: Tune| {
        let (mut cluster, cursor) = with_half_a_zone_skipped(tune, 5);
        let cursor = next(&mut cluster, &cursor).expect("two losses").cursor;
        let recovering = cluster.view(A).config.with_recovering(B).expect("a member");
        apply(&mut cluster, recovering);
        next(&mut cluster, &cursor).is_ok()
    };
    assert!(!survives_another_loss(|_, _| {}));
    assert!(survives_another_loss(
        |_, it| it.mutant = Some(Mutant::CrowdedZoneSkippedOnce)
    ));
}

#[test]
fn log_that_lost_its_end_is_a_gap_unless_the_node_recovers() {
    let mut cluster = Cluster::new(3);
    let cursor = follow(&mut cluster, LARGE);
    cluster.write(A, b"a", b"v");
    let durable = cluster.logs(C).clone();
    cluster.write(A, b"b", b"v");
    let cursor = next(&mut cluster, &cursor).expect("a page").cursor;
    *cluster.logs(C) = durable;
    assert_eq!(next(&mut cluster, &cursor), Err(ClientError::CursorGap));

    let recovering = cluster.view(A).config.with_recovering(C).expect("a member");
    apply(&mut cluster, recovering);
    cluster.write(A, b"c", b"v");
    let page = next(&mut cluster, &cursor).expect("one loss is no gap");
    assert!(page.cursor.position(C) > cursor.position(C));
}
