//! Transactions of thousands of keys.

use torc_protocol::client::{ClientError, ClientOp, ClientReply, RequestId};
use torc_protocol::io::shard::{Event, Input};
use torc_protocol::register::TxnRequest;
use torc_protocol::time::{MS, SECOND};
use torc_protocol::transaction::{
    InvalidTransaction, NARROW_KEYS_MAX, TXN_KEY_BYTES_MAX, TXN_KEYS_MAX, TxnEvent, TxnOp,
    TxnOutcome,
};
use torc_ring::Feature;

use super::queues::is_lock;
use super::{
    Bed, before, collect_quickly, get, incr, increment, is_committed, results, step, transact,
};

fn on_keys(count: usize, op: impl Fn(&str) -> TxnOp) -> Vec<TxnOp> {
    (0..count).map(|number| op(&number.to_string())).collect()
}

#[test]
fn largest_transaction_commits_once() {
    let mut bed = Bed::new();
    let len = TXN_KEY_BYTES_MAX / TXN_KEYS_MAX;
    let long = |key: &str| format!("{key:>len$}");
    let too_many = ClientError::InvalidTransaction(InvalidTransaction::TooManyKeys);
    assert_eq!(
        bed.run(transact(&on_keys(TXN_KEYS_MAX + 1, incr), None)),
        Some(ClientReply::Failed(too_many))
    );
    let ops = on_keys(TXN_KEYS_MAX, |key| incr(&long(key)));
    assert!(is_committed(bed.run(transact(&ops, Some(1))).as_ref()));
    assert_eq!(
        bed.run(transact(&ops, Some(1))),
        Some(ClientReply::Transacted(TxnOutcome::Replayed(None)))
    );
    let read = results(bed.run(transact(
        &on_keys(TXN_KEYS_MAX, |key| get(&long(key))),
        None,
    )));
    assert!(
        read.iter()
            .all(|it| it.value.as_ref().unwrap().value_bytes() == "1")
    );
}

#[test]
fn reads_ask_only_once_whether_a_wide_attempt_has_committed() {
    let mut bed = Bed::new();
    bed.lose(|message| matches!(step(message), Some(TxnRequest::Resolve { .. })));
    bed.start(&on_keys(2 * NARROW_KEYS_MAX, incr));
    for key in ["1", "2"] {
        let request = bed
            .cluster
            .client(bed.coordinator, transact(&[get(key)], None));
        bed.cluster.advance(100 * MS);
        assert!(results(bed.cluster.reply(request))[0].existed);
        bed.lose(|message| step(message).is_some());
    }
}

#[test]
fn one_key_takes_all_operations() {
    let mut bed = Bed::new();
    let sums = results(bed.run(transact(&vec![incr("a"); 20_000], None)));
    assert!(sums.iter().map(|it| it.number.unwrap()).eq(1..=20_000));
}

#[test]
fn wide_transaction_waits_for_the_upgrade() {
    let mut bed = Bed::at(before(Feature::BusyKeys), collect_quickly);
    bed.commit(&on_keys(NARROW_KEYS_MAX, incr));
    let reply = bed.run(transact(&on_keys(NARROW_KEYS_MAX + 1, incr), None));
    assert!(
        matches!(
            reply,
            Some(ClientReply::Failed(ClientError::NotFinalized(_)))
        ),
        "{reply:?}"
    );
}

#[test]
fn wide_transaction_commits_beside_steady_writes() {
    let mut bed = Bed::new();
    let turn = std::cell::Cell::new(0);
    let single = || increment(&(turn.replace(turn.get() + 37) % 1_000).to_string());
    // It validates every other key.
    let wide = || {
        transact(
            &on_keys(1_000, |key| {
                if key.ends_with(['0', '2', '4', '6', '8']) {
                    get(key)
                } else {
                    incr(key)
                }
            }),
            None,
        )
    };
    let mut clients: Vec<(_, &dyn Fn() -> ClientOp)> =
        bed.replicas.map(|node| (node, &single as _)).into();
    clients.push((bed.coordinator, &wide));
    let counts = bed.repeat(&clients, 200 * MS);
    assert!(counts.iter().all(|&count| count >= 3), "{counts:?}");
}

#[test]
fn transaction_that_makes_progress_is_not_aborted_for_its_age() {
    let mut bed = Bed::new();
    (bed.cluster.timeout, bed.cluster.delay) = (60 * SECOND, 40 * MS);
    let request = bed
        .cluster
        .client(bed.coordinator, transact(&on_keys(8_000, incr), None));
    bed.cluster.advance(SECOND);
    let waiting = bed.cluster.client(bed.replicas[1], increment("1"));
    bed.cluster.advance(5 * SECOND);
    assert_eq!(
        [request, waiting].map(|it| bed.cluster.reply(it)),
        [None, None]
    );
    bed.cluster.advance(5 * SECOND);
    assert!(is_committed(bed.cluster.reply(request).as_ref()));
    assert!(matches!(
        bed.cluster.reply(waiting),
        Some(ClientReply::Updated(_))
    ));
    assert_eq!(
        bed.count(bed.coordinator, TxnEvent::Aborted { cause: "conflict" }),
        0
    );
}

#[test]
fn abandoned_transaction_stops_if_it_is_wide_and_has_no_idempotency_key() {
    for (keys, idempotency_key, stops) in [
        (NARROW_KEYS_MAX + 1, None, true),
        (NARROW_KEYS_MAX + 1, Some(1), false),
        (NARROW_KEYS_MAX, None, false),
    ] {
        let mut bed = Bed::new();
        bed.lose(is_lock);
        let op = transact(&on_keys(keys, incr), idempotency_key);
        let request = bed.cluster.client(bed.coordinator, op);
        bed.cluster.advance(20 * MS);
        bed.cluster
            .input(bed.coordinator, Input::Abandoned([request].into()));
        bed.cluster.lose = None;
        bed.cluster.deliver_lost(is_lock);
        bed.cluster.advance(6 * SECOND);
        let reply = bed.cluster.reply(request);
        assert_eq!(is_committed(reply.as_ref()), !stops, "{reply:?}");
        assert!(!stops || matches!(reply, Some(ClientReply::Failed(it)) if !it.may_have_applied()));
        let expected = if stops { "" } else { "1" };
        assert_eq!(bed.values(["0", "99", "255"]), [expected; 3]);
    }
}

/// Starts a snapshot whose passes take 200 ms, and changes one of its keys until it holds them.
fn start_slow_snapshot(bed: &mut Bed) -> RequestId {
    let keys = NARROW_KEYS_MAX + 1;
    bed.commit(&on_keys(keys, incr));
    (bed.cluster.timeout, bed.cluster.delay) = (60 * SECOND, 20 * MS);
    let snapshot = bed
        .cluster
        .client(bed.coordinator, transact(&on_keys(keys, get), None));
    for _ in 0..500 {
        if bed
            .cluster
            .events(bed.coordinator)
            .contains(&Event::Resumed(snapshot))
        {
            return snapshot;
        }
        bed.cluster.client(bed.replicas[0], increment("0"));
        bed.cluster.advance(20 * MS);
    }
    panic!("the snapshot took no holds");
}

#[test]
fn snapshot_delays_a_write_for_at_most_half_its_time() {
    let mut bed = Bed::new();
    start_slow_snapshot(&mut bed);
    bed.cluster.advance(20 * MS);
    bed.cluster.isolate(bed.coordinator);
    (bed.cluster.timeout, bed.cluster.delay) = (300 * MS, 0);
    let write = bed.cluster.client(bed.replicas[1], increment("1"));
    bed.cluster.advance(140 * MS);
    assert_eq!(bed.cluster.reply(write), None);
    bed.cluster.advance(20 * MS);
    assert!(matches!(
        bed.cluster.reply(write),
        Some(ClientReply::Updated(_))
    ));
}

#[test]
fn abandoned_snapshot_releases_its_holds() {
    let mut bed = Bed::new();
    let snapshot = start_slow_snapshot(&mut bed);
    bed.cluster
        .input(bed.coordinator, Input::Abandoned([snapshot].into()));
    bed.cluster.advance(40 * MS);
    assert!(matches!(
        bed.cluster.reply(snapshot),
        Some(ClientReply::Failed(_))
    ));
    bed.cluster.delay = 0;
    assert!(matches!(
        bed.run(increment("1")),
        Some(ClientReply::Updated(_))
    ));
}
