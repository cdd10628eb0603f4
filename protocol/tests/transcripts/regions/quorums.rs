//! `local` and `each`, relays, fallback replicas and lag.

use bytes::Bytes;
use torc_protocol::client::{ClientError, ScanOp};
use torc_protocol::io::stream::ChangesOp;
use torc_protocol::message::RequestKind;
use torc_protocol::register::AcceptorRequest;
use torc_protocol::siblings::Causal;
use torc_protocol::types::excerpt::{ByteRange, ValuePart};
use torc_protocol::types::key_range::KeyRange;
use torc_ring::PartitionId;

use super::*;

fn get_with(r: Quorum) -> ClientOp {
    ClientOp::Get {
        key: Bytes::from_static(b"k"),
        r: Some(r),
    }
}

fn read(cluster: &mut Cluster, node: NodeId, r: Quorum) -> Result<Option<Bytes>, ClientError> {
    match run(cluster, node, get_with(r)) {
        ClientReply::Found { record, .. } => Ok(record.map(|it| it.value_bytes())),
        ClientReply::Failed(error) => Err(error),
        other => panic!("{other:?}"),
    }
}

fn writes(cluster: &mut Cluster, node: NodeId, op: ClientOp) -> bool {
    stored(Some(run(cluster, node, op))).is_some()
}

fn lag(cluster: &Cluster, node: NodeId) -> Vec<u64> {
    let last = cluster
        .events(node)
        .iter()
        .rev()
        .find_map(|event| match event {
            Event::RegionLag(lags) => Some(lags.iter().map(|it| it.1).collect()),
            _ => None,
        });
    last.unwrap()
}

#[test]
fn local_requests_continue_on_both_sides_of_a_cut() {
    let mut cluster = three_and_three();
    cluster.repair();
    cluster.advance(2 * SECOND);
    cut_off(&mut cluster, &US);
    let start = cluster.now;
    for (writer, reader, value) in [(A, C, "eu"), (D, F, "us")] {
        cluster.write(writer, b"k", value.as_bytes());
        assert_eq!(
            read(&mut cluster, reader, Quorum::LOCAL),
            Ok(Some(value.into()))
        );
    }
    assert_eq!(
        cluster.now.mono, start.mono,
        "nothing waits for the other region"
    );
    for quorum in [Quorum::EACH, Quorum::Quorum] {
        assert!(!writes(&mut cluster, A, put_with(b"other", b"v", quorum)));
        assert!(read(&mut cluster, A, quorum).is_err());
    }
    cluster.advance(10 * SECOND);
    assert!(
        matches!(lag(&cluster, A)[..], [0, us] if us > 15 * SECOND),
        "{:?}",
        lag(&cluster, A)
    );

    cluster.heal();
    cluster.advance(30 * SECOND);
    for node in cluster.ids() {
        assert_eq!(cluster.value(node, b"k"), Some("us".into()), "{node}");
    }
    assert_eq!(lag(&cluster, A), [0, 0]);
}

#[test]
fn scans_and_the_change_stream_continue_during_a_cut() {
    let mut cluster = three_and_three();
    cluster.repair();
    let changes = |cursor| {
        ClientOp::Changes(Box::new(ChangesOp {
            cursor,
            prefix: Bytes::new(),
            limit: 10,
            bytes: 1 << 20,
            values: true,
            wait_us: 0,
        }))
    };
    let ClientReply::Changes(first) = run(&mut cluster, D, changes(None)) else {
        panic!("no page")
    };
    cut_off(&mut cluster, &US);
    cluster.write(E, b"k", b"v");
    let page = run(&mut cluster, D, changes(Some(first.cursor)));
    assert!(
        matches!(&page, ClientReply::Changes(page) if page.items.len() == 1),
        "{page:?}"
    );
    let scan = ScanOp {
        range: KeyRange::prefixed(Bytes::new()),
        limit: 10,
        bytes: None,
        values: true,
        r: None,
    };
    let page = run(&mut cluster, F, ClientOp::Scan(Box::new(scan)));
    assert!(
        matches!(&page, ClientReply::Scanned { items, .. } if items.len() == 1),
        "{page:?}"
    );
}

#[test]
fn remote_replicas_do_not_count_for_local() {
    let mut cluster = three_and_three();
    cut_off(&mut cluster, &[B, C]);
    assert!(!writes(
        &mut cluster,
        A,
        put_with(b"k", b"v", Quorum::LOCAL)
    ));
    assert!(!writes(&mut cluster, D, put_with(b"k", b"v", Quorum::EACH)));
    assert!(writes(
        &mut cluster,
        A,
        put_with(b"k", b"v", Quorum::Quorum)
    ));
}

#[test]
fn local_means_quorum_in_a_region_without_replicas() {
    let mut cluster = regions(7, "eu=3,us=3", ConflictMode::Lww);
    let outside = NodeId(7);
    cut_off(&mut cluster, &[E, F]);
    assert!(writes(&mut cluster, outside, put(b"k", b"v")));
    cluster.advance(5 * SECOND);
    assert_eq!(
        cluster.hints_on_disk(outside),
        0,
        "the bucket stays out of that region"
    );
    cluster.isolate(D);
    assert!(!writes(&mut cluster, outside, put(b"k", b"w")));

    cluster.heal();
    cluster.repair();
    cluster.advance(10 * SECOND);
    assert_eq!(
        cluster.value(F, b"k"),
        Some("w".into()),
        "anti-entropy replaces the hint"
    );
}

#[test]
fn write_back_reaches_the_regions_that_were_read() {
    let mut cluster = three_and_three();
    let record = cluster.record(1, b"v");
    cluster.plant_behind_the_back(A, b"k", record);
    let holders = |cluster: &Cluster| {
        [EU, US].map(|nodes| {
            nodes
                .iter()
                .filter(|&&node| cluster.stored(node, b"k").is_some())
                .count()
        })
    };
    assert_eq!(read(&mut cluster, A, Quorum::LOCAL), Ok(Some("v".into())));
    assert_eq!(holders(&cluster), [2, 0]);
    assert_eq!(read(&mut cluster, D, Quorum::EACH), Ok(Some("v".into())));
    assert_eq!(holders(&cluster), [2, 2]);
}

#[test]
fn value_crosses_to_each_region_once() {
    let value = [7; 16 << 10];
    for conflict in [
        ConflictMode::Lww,
        ConflictMode::Siblings,
        ConflictMode::Linearizable,
    ] {
        let mut cluster = regions(9, "eu=3,us=3,ap=3", conflict);
        // Slower than the timers within a region.
        cluster.delay = 150 * MS;
        for node in cluster.ids() {
            let remote = cluster
                .ids()
                .into_iter()
                .filter(|&other| region(other) != region(node));
            cluster.input(
                node,
                Input::RoundTrips(remote.map(|other| (other, 300 * MS)).collect()),
            );
        }
        cluster.traffic = Some(BTreeMap::new());
        let mut op = put_with(b"k", &value, Quorum::EACH);
        if conflict == ConflictMode::Siblings {
            op = op.replacing(Causal::default());
        }
        assert!(writes(&mut cluster, A, op), "{conflict:?}");
        cluster.advance(10 * SECOND);
        let bytes = crossed(&cluster);
        assert!(bytes < 2 * value.len() * 12 / 10, "{conflict:?}: {bytes}");
        assert!(
            cluster
                .ids()
                .iter()
                .all(|&node| cluster.stored(node, b"k").is_some())
        );
    }
}

#[test]
fn hedge_does_not_fetch_a_range_from_another_region_again() {
    const RANGE_LEN: usize = 16 << 10;
    for silent in [EU, US].concat() {
        let mut cluster = regions(7, "eu=3,us=3", ConflictMode::Lww);
        let write = put_with(b"k", &vec![7; 2 * RANGE_LEN], Quorum::All);
        assert!(writes(&mut cluster, A, write));
        cluster.isolate(silent);
        cluster.traffic = Some(BTreeMap::new());
        let part = Box::new(ValuePart {
            range: ByteRange::Suffix(RANGE_LEN as u64),
            known: None,
            slack: 0,
        });
        let (key, r) = (Bytes::from_static(b"k"), Some(Quorum::Quorum));
        let reply = run(&mut cluster, NodeId(7), ClientOp::GetPart { key, r, part });
        assert!(matches!(reply, ClientReply::FoundPart { .. }), "{reply:?}");
        let bytes = crossed(&cluster);
        assert!(bytes < RANGE_LEN * 12 / 10, "{silent}: {bytes}");
    }
}

#[test]
fn dead_relay_only_delays_its_region() {
    for dead in US {
        for w in [Quorum::LOCAL, Quorum::EACH] {
            let mut cluster = three_and_three();
            cluster.isolate(dead);
            assert!(writes(&mut cluster, A, put_with(b"k", b"1", w)));
            cluster.advance(3 * SECOND);
            let has = |cluster: &Cluster, value: &'static str| {
                US.iter()
                    .filter(|&&node| cluster.value(node, b"k") == Some(value.into()))
                    .count()
            };
            assert_eq!(has(&cluster, "1"), 2);
            cluster.write(A, b"k", b"2");
            assert_eq!(has(&cluster, "2"), 2, "the next write uses another relay");
        }
    }
}

#[test]
fn fallback_replica_is_in_the_same_region() {
    let mut cluster = regions(6, "eu=2,us=2", ConflictMode::Lww);
    let view = cluster.view(A);
    let bucket = &view.config.buckets[0];
    let partition: PartitionId = view.ring.partition(view.ring.token(bucket.id, b"k"));
    let owners = view.ring.owners_of(bucket, partition).current;
    let (coordinator, dead) = (owners[0], owners[1]);
    let &[local, remote] = view.ring.stand_ins_of(bucket, partition) else {
        panic!("one in each region")
    };
    let mut op = put(b"k", b"v");
    if let ClientOp::Put { sloppy, .. } = &mut op {
        *sloppy = Some(true);
    }
    cluster.isolate(dead);
    cluster.believe_dead(coordinator, &[dead, local]);
    let reply = run(&mut cluster, coordinator, op.clone());
    assert!(
        matches!(reply, ClientReply::Failed(ClientError::Unavailable { .. })),
        "{reply:?}"
    );
    cluster.believe_dead(coordinator, &[dead]);
    cluster.advance(MS);
    assert!(writes(&mut cluster, coordinator, op));
    assert_eq!(
        [local, remote].map(|node| cluster.hints_on_disk(node)),
        [1, 0]
    );
}

#[test]
fn hints_for_another_region_share_round_trips() {
    let mut cluster = three_and_three();
    cluster.believe_dead(A, &US);
    for number in 0..200_u32 {
        cluster.write(A, &number.to_be_bytes(), b"v");
    }
    assert_eq!(cluster.hints_on_disk(A), 600);
    cluster.delay = 100 * MS;
    cluster.believe_dead(A, &[]);
    cluster.advance(500 * MS);
    assert_eq!(
        (cluster.hints_on_disk(A), cluster.records(F).len()),
        (0, 200)
    );
}

#[test]
fn node_that_has_left_still_counts_its_own_region() {
    let mut cluster = three_and_three();
    let mut config = cluster.view(A).config.reissued();
    config.current.retain(|member| member.id != A);
    cut_off(&mut cluster, &[B, C]);
    let write = cluster.client(A, put_with(b"k", b"v", Quorum::LOCAL));
    cluster.settle();
    apply(&mut cluster, config);
    cluster.advance(10 * SECOND);
    // The three replicas of `us` are a majority of the five that remain.
    assert_eq!(US.map(|node| cluster.records(node).len()), [1; 3]);
    let reply = cluster.reply(write);
    assert!(matches!(reply, Some(ClientReply::Failed(_))), "{reply:?}");
}

#[test]
fn backlog_for_another_region_is_left_to_anti_entropy() {
    let mut cluster = three_and_three();
    let value = vec![7; 30 << 10];
    cluster.believe_dead(A, &US);
    for number in 0..50_u8 {
        cluster.write(A, &[number], &value);
    }
    assert_eq!(cluster.books(A), (0, 3 * 48, 3 * 2));
    cluster.believe_dead(A, &[]);
    cluster.repair();
    cluster.advance(20 * SECOND);
    assert_eq!(US.map(|node| cluster.records(node).len()), [50; 3]);
    assert_eq!(cluster.books(A), (3 * 2, 3 * 48, 0));
}

#[test]
fn register_survives_the_loss_of_any_region() {
    for lost in [&EU[..], &US, &[NodeId(7)]] {
        let mut cluster = regions(7, "eu=2,us=2,ap=1", ConflictMode::Linearizable);
        cluster.write(A, b"k", b"1");
        cut_off(&mut cluster, lost);
        let survivor = if lost == EU { D } else { A };
        assert_eq!(
            read(&mut cluster, survivor, Quorum::Quorum),
            Ok(Some("1".into()))
        );
        assert!(writes(&mut cluster, survivor, put(b"k", b"2")), "{lost:?}");
        assert!(!writes(&mut cluster, lost[0], put(b"k", b"3")));
        assert!(read(&mut cluster, lost[0], Quorum::Quorum).is_err());
        assert_eq!(
            read(&mut cluster, survivor, Quorum::LOCAL),
            Err(ClientError::Mode)
        );
    }
}

#[test]
fn acceptor_that_rejects_after_the_majority_gets_the_next_update() {
    let mut cluster = regions(7, "eu=2,us=2,ap=1", ConflictMode::Linearizable);
    let far = NodeId(7);
    cluster.write(A, b"k", b"1");
    cut_off(&mut cluster, &[far]);
    assert!(!writes(&mut cluster, far, put(b"k", b"promised")));
    cluster.advance(SECOND);
    cluster.write(A, b"k", b"2");
    cluster.heal();
    cluster.deliver_lost(|message| {
        let kind = message.body.request().map(|request| &request.kind);
        matches!(
            kind,
            Some(RequestKind::Acceptor {
                request: AcceptorRequest::Accept { .. },
                ..
            })
        )
    });
    let value = |cluster: &Cluster| {
        cluster
            .stored(far, b"k")?
            .client_view()
            .map(|it| it.value_bytes())
    };
    assert_eq!(
        value(&cluster),
        Some("1".into()),
        "it has promised a higher ballot"
    );
    // From now on its replies come after those of a majority.
    cluster.hold_reads(far);
    cluster.write(A, b"k", b"3");
    cluster.release_reads(far);
    cluster.advance(SECOND);
    assert_eq!(value(&cluster), Some("3".into()));
}

#[test]
fn former_member_stores_no_hint_outside_the_buckets_regions() {
    let mut cluster = regions(7, "eu=3,us=3", ConflictMode::Lww);
    let outside = NodeId(7);
    cluster.isolate(F);
    assert!(writes(&mut cluster, outside, put(b"k", b"v")));
    let config = cluster.view(A).config.clone();
    apply(
        &mut cluster,
        config.with_members(config.current[..6].to_vec()),
    );
    cluster.advance(10 * SECOND);
    assert_eq!(cluster.hints_on_disk(outside), 0);
}

#[test]
fn first_write_over_a_slow_link_crosses_once() {
    let mut cluster = three_and_three();
    let value = [7; 16 << 10];
    // The value takes much longer than a ping.
    cluster.input(A, Input::RoundTrips(US.map(|node| (node, 20 * MS)).into()));
    (cluster.delay, cluster.traffic) = (50 * MS, Some(BTreeMap::new()));
    assert!(writes(
        &mut cluster,
        A,
        put_with(b"k", &value, Quorum::EACH)
    ));
    cluster.advance(5 * SECOND);
    let bytes = crossed(&cluster);
    assert!(bytes < value.len() * 12 / 10, "{bytes}");
}
