//! What a transaction does, and what other requests see of it.

use torc_protocol::client::{ClientError, ClientOp, ClientReply, ScanItem, ScanOp};
use torc_protocol::key_range::KeyRange;
use torc_protocol::register::{Action, Condition, Expiry, Tags, TxnRequest, Update};
use torc_protocol::shard_io::Event;
use torc_protocol::time::{MS, SECOND};
use torc_protocol::transaction::{
    FailureCause, TxnAction, TxnEvent, TxnFailure, TxnOp, TxnOutcome,
};

use super::{
    Bed, delete, get, incr, is_committed, is_decide, is_forget, op, put, results, step, transact,
};

fn must_be_absent(key: &str) -> TxnOp {
    let condition = Condition {
        if_match: None,
        if_none_match: Some(Tags::Any),
    };
    op(key, TxnAction::Check(condition))
}

fn scan(bed: &mut Bed) -> Vec<bytes::Bytes> {
    let scan = ScanOp {
        range: KeyRange::prefixed(bytes::Bytes::new()),
        limit: 10,
        bytes: None,
        values: true,
        r: None,
    };
    match bed.run(ClientOp::Scan(Box::new(scan))) {
        Some(ClientReply::Scanned { items, .. }) => {
            items.iter().map(ScanItem::key).cloned().collect()
        }
        other => panic!("unexpected reply: {other:?}"),
    }
}

#[test]
fn operations_see_earlier_ones_and_report_in_order() {
    let mut bed = Bed::new();
    let ops = [
        incr("a"),
        put("b", "5"),
        incr("a"),
        incr("b"),
        get("a"),
        delete("c"),
        get("c"),
    ];
    let Some(ClientReply::Transacted(TxnOutcome::Committed(results))) =
        bed.run(transact(&ops, None))
    else {
        panic!("not committed");
    };
    let numbers: Vec<_> = results.iter().map(|it| it.number).collect();
    assert_eq!(numbers, [Some(1), None, Some(2), Some(6), None, None, None]);
    let existed: Vec<_> = results.iter().map(|it| it.existed).collect();
    assert_eq!(existed, [false, false, true, true, true, false, false]);
    assert_eq!(results[4].digest, results[2].digest);
    assert_eq!(results[4].value.as_ref().unwrap().value_bytes(), "2");
    assert_eq!(bed.values(["a", "b", "c"]), ["2", "6", ""]);
    assert_eq!(bed.unsettled(), 0);
}

#[test]
fn failed_operation_is_named_and_nothing_is_written() {
    let mut bed = Bed::new();
    bed.commit(&[put("text", "x")]);
    for (ops, index) in [
        ([incr("a"), incr("text")], 1),
        ([incr("text"), incr("a")], 0),
    ] {
        let (cause, replayed) = (FailureCause::NotANumber, false);
        let failure = TxnFailure { index, cause };
        let expected = ClientReply::Transacted(TxnOutcome::Failed { failure, replayed });
        assert_eq!(bed.run(transact(&ops, None)), Some(expected));
    }
    assert_eq!((bed.values(["a"]), bed.unsettled()), ([String::new()], 0));
}

#[test]
fn retry_replays_although_its_condition_no_longer_holds() {
    let mut bed = Bed::new();
    let ops = [incr("count"), must_be_absent("mail"), put("mail", "7")];
    let first = results(bed.run(transact(&ops, Some(1))));
    let outcome = |outcome| Some(ClientReply::Transacted(outcome));
    assert_eq!(
        bed.run(transact(&ops, Some(1))),
        outcome(TxnOutcome::Replayed(Some(first)))
    );
    assert_eq!(
        bed.run(transact(&ops[..1], Some(1))),
        outcome(TxnOutcome::KeyReused)
    );
    assert_eq!(bed.values(["count", "mail"]), ["1", "7"]);
}

#[test]
fn snapshot_of_quiet_keys_writes_nothing() {
    let mut bed = Bed::new();
    bed.commit(&[incr("a"), incr("b")]);
    let before = bed.cluster.record_bytes;
    let request = bed.start(&[get("a"), get("b"), must_be_absent("c")]);
    assert!(is_committed(bed.cluster.reply(request).as_ref()));
    assert_eq!(bed.cluster.record_bytes, before);
    assert_eq!(
        bed.count(bed.coordinator, TxnEvent::Snapshot { locked: false }),
        1
    );
}

#[test]
fn reads_scans_and_watches_see_an_intent_only_once_it_commits() {
    let mut bed = Bed::new();
    let (key, r, known) = ("b".into(), None, None);
    let watch = bed
        .cluster
        .client(bed.replicas[2], ClientOp::Watch { key, r, known });
    bed.lose(is_decide);
    let request = bed.start(&[put("a", "1"), put("b", "2")]);
    assert!(
        bed.cluster
            .stored(bed.replicas[0], b"b")
            .unwrap()
            .has_staged()
    );
    assert_eq!(bed.values(["a", "b"]), ["", ""]);
    assert_eq!((scan(&mut bed), bed.cluster.reply(watch)), (vec![], None));

    bed.lose(|message| matches!(step(message), Some(TxnRequest::Resolve { .. })));
    bed.cluster.advance(200 * MS);
    assert!(is_committed(bed.cluster.reply(request).as_ref()));
    assert!(
        bed.cluster
            .stored(bed.replicas[0], b"b")
            .unwrap()
            .has_staged()
    );
    assert_eq!(scan(&mut bed), ["a", "b"]);
    assert_eq!(bed.cluster.found(watch), Some("2".into()));
}

#[test]
fn locked_value_expires_only_after_its_transaction() {
    let mut bed = Bed::new();
    let lease = Update {
        expiry: Expiry::After(300),
        ..Update::new(Action::Increment(1))
    };
    bed.commit(&[op("lease", TxnAction::Write(lease))]);
    bed.lose(is_decide);
    let request = bed.start(&[incr("a"), incr("lease")]);
    bed.cluster.advance(300 * MS);
    let read = bed
        .cluster
        .client(bed.replicas[1], crate::nodes::get(b"lease"));
    bed.cluster.advance(100 * MS);
    assert_eq!(bed.cluster.reply(read), None);

    bed.cluster.lose = None;
    bed.cluster.advance(500 * MS);
    assert!(is_committed(bed.cluster.reply(request).as_ref()));
    assert_eq!(bed.cluster.found(read), None);
}

#[test]
fn transactions_commit_and_settle_on_a_slow_network() {
    for round_trip in [150 * MS, 500 * MS, 800 * MS] {
        let mut bed = Bed::with(|_, _| {});
        let nodes = bed.cluster.ids();
        for &node in &nodes {
            let others = nodes.iter().filter(|&&it| it != node);
            let round_trips = others.map(|&it| (it, round_trip)).collect();
            bed.cluster.input(
                node,
                torc_protocol::shard_io::Input::RoundTrips(round_trips),
            );
        }
        (bed.cluster.delay, bed.cluster.timeout) = (round_trip / 2, 20 * SECOND);
        for &node in nodes.iter().cycle().take(8) {
            let request = bed
                .cluster
                .client(node, transact(&[incr("a"), incr("b")], None));
            while bed.cluster.reply(request).is_none() {
                bed.cluster.advance(25 * MS);
            }
            let reply = bed.cluster.reply(request);
            assert!(is_committed(reply.as_ref()), "{round_trip} us: {reply:?}");
        }
        bed.cluster.advance(20 * SECOND);
        assert_eq!(bed.unsettled(), 0, "{round_trip} us");
        bed.cluster.delay = 0;
        assert_eq!(bed.values(["a", "b"]), ["8", "8"]);
    }
}

#[test]
fn sixteen_clients_in_opposite_orders_all_commit() {
    let mut bed = Bed::new();
    bed.cluster.delay = MS;
    let nodes = bed.cluster.ids();
    let send = |bed: &mut Bed, client: usize| {
        let mut ops = [incr("a"), incr("b")];
        ops.rotate_left(client % 2);
        bed.cluster
            .client(nodes[client / 2 % 4], transact(&ops, None))
    };
    let mut clients: Vec<_> = (0..16).map(|client| (send(&mut bed, client), 0)).collect();
    while clients.iter().any(|&(_, commits)| commits < 10) {
        bed.cluster.advance(MS);
        for (client, (request, commits)) in clients.iter_mut().enumerate() {
            if let Some(reply) = bed.cluster.reply(*request).filter(|_| *commits < 10) {
                assert!(is_committed(Some(&reply)), "{reply:?}");
                *commits += 1;
                if *commits < 10 {
                    *request = send(&mut bed, client);
                }
            }
        }
    }
    assert_eq!(bed.values(["a", "b"]), ["160", "160"]);
}

#[test]
fn large_transactions_commit_while_commit_records_pile_up() {
    let mut bed = Bed::new();
    let keys: Vec<_> = (0..256).map(|number| format!("{number:0256}")).collect();
    let ops: Vec<_> = keys.iter().map(|key| incr(key)).collect();
    bed.lose(is_forget);
    for _ in 0..3 {
        let request = bed.start(&ops);
        assert!(is_committed(bed.cluster.reply(request).as_ref()));
    }
    bed.commit(&ops);
    assert_eq!(bed.count(bed.replicas[1], TxnEvent::Waited), 1);
    assert_eq!(bed.values([&keys[0], &keys[255]]), ["4", "4"]);
    bed.cluster.advance(5 * SECOND);
    assert_eq!(bed.unsettled(), 0);
}

#[test]
fn read_only_bucket_refuses_a_decide_in_flight() {
    let mut bed = Bed::new();
    bed.lose(is_decide);
    let request = bed.start(&[incr("a"), incr("b")]);
    let nodes = bed.cluster.ids();
    let wait = crate::read_only::set(&mut bed.cluster, &nodes, true);
    bed.cluster.lose = None;
    bed.cluster.advance(SECOND);
    let refused = Some(ClientReply::Failed(ClientError::ReadOnly));
    assert_eq!(bed.cluster.reply(request), refused);
    assert_eq!(crate::read_only::pending(&bed.cluster, wait), Some(vec![]));
    assert_eq!(bed.values(["a", "b"]), ["", ""]);
    bed.commit(&[get("a"), get("b")]);
}

#[test]
fn read_only_is_complete_only_once_intents_are_settled() {
    use crate::read_only::{pending, set};

    let mut bed = Bed::new();
    bed.lose(is_decide);
    bed.start(&[incr("a"), incr("b")]);
    bed.cluster.restart(bed.coordinator);
    let nodes = bed.cluster.ids();
    let wait = set(&mut bed.cluster, &nodes, true);
    bed.cluster.advance(500 * MS);
    assert!(bed.unsettled() > 0);
    assert_eq!(pending(&bed.cluster, wait), None);

    bed.cluster.advance(5 * SECOND);
    let wait = set(&mut bed.cluster, &nodes, true);
    assert_eq!(pending(&bed.cluster, wait), Some(vec![]));
    assert_eq!(bed.values(["a", "b"]), ["", ""]);
}

#[test]
fn archived_outcome_is_replayed_in_a_read_only_bucket_without_locks() {
    let mut bed = Bed::with(|_, settings| settings.inline_receipts_max = 1);
    let ops = [incr("a"), incr("b")];
    let first = results(bed.run(transact(&ops, Some(0))));
    for name in 1..10 {
        assert!(is_committed(bed.run(transact(&ops, Some(name))).as_ref()));
    }
    let nodes = bed.cluster.ids();
    crate::read_only::set(&mut bed.cluster, &nodes, true);
    let locked = bed.cluster.stored(bed.replicas[0], b"b");
    let replies = [(&ops[..], 0), (&ops[..1], 1), (&ops[..], 10)]
        .map(|(ops, name)| bed.run(transact(ops, Some(name))).expect("a reply"));
    let expected = [
        ClientReply::Transacted(TxnOutcome::Replayed(Some(first))),
        ClientReply::Transacted(TxnOutcome::KeyReused),
        ClientReply::Failed(ClientError::ReadOnly),
    ];
    assert_eq!(replies, expected);
    assert_eq!(bed.cluster.stored(bed.replicas[0], b"b"), locked);

    crate::read_only::set(&mut bed.cluster, &nodes, false);
    assert!(is_committed(bed.run(transact(&ops, Some(10))).as_ref()));
    assert_eq!(bed.values(["a", "b"]), ["11", "11"]);
}

#[test]
fn silent_proposer_is_reported_as_overdue() {
    let mut bed = Bed::new();
    bed.cluster.cut(bed.coordinator, bed.replicas[0]);
    let request = bed.start(&[put("a", "1"), put("b", "2")]);
    bed.cluster.advance(100 * MS);
    let overdue = Event::Overdue(request, vec![bed.replicas[0]]);
    assert!(bed.cluster.events(bed.coordinator).contains(&overdue));
}
