//! Holds, queues at a key, and the validation of keys that are only read.

use torc_protocol::client::{ClientError, ClientOp, ClientReply};
use torc_protocol::message::PeerMessage;
use torc_protocol::register::{Condition, Tags, TxnRequest};
use torc_protocol::time::{MS, SECOND};
use torc_protocol::transaction::{TxnAction, TxnEvent, TxnOutcome};

use super::{Bed, asks_for, get, incr, increment, is_decide, op, put, results, step, transact};

pub(super) fn is_lock(message: &PeerMessage) -> bool {
    matches!(step(message), Some(TxnRequest::Lock(..)))
}

#[test]
fn keys_that_are_only_read_are_not_written() {
    let mut bed = Bed::new();
    bed.commit(&[put("flag", "on")]);
    let stored = |bed: &Bed| {
        ["flag", "absent"].map(|key| bed.cluster.stored(bed.replicas[0], key.as_bytes()))
    };
    let before = stored(&bed);
    let reply = bed.run(transact(
        &[get("flag"), incr("a"), get("absent"), incr("b")],
        None,
    ));
    assert_eq!(
        results(reply)[0].value.as_ref().unwrap().value_bytes(),
        "on"
    );
    assert_eq!(stored(&bed), before);
}

#[test]
fn stale_condition_fails_before_anything_is_locked() {
    let mut bed = Bed::new();
    bed.commit(&[put("a", "1"), put("b", "1")]);
    let before = bed.accepts();
    let absent = Condition {
        if_match: None,
        if_none_match: Some(Tags::Any),
    };
    let reply = bed.run(transact(
        &[op("a", TxnAction::Check(absent)), incr("a"), incr("b")],
        None,
    ));
    assert!(
        matches!(
            reply,
            Some(ClientReply::Transacted(TxnOutcome::Failed { .. }))
        ),
        "{reply:?}"
    );
    assert_eq!(bed.accepts(), before);
}

#[test]
fn blocked_transactions_queue_without_aborts() {
    let mut bed = Bed::new();
    // An idempotency key keeps them out of groups.
    let names = std::cell::Cell::new(0);
    let write = || {
        transact(
            &[incr("a"), incr("b")],
            Some(names.replace(names.get() + 1)),
        )
    };
    let nodes = bed.cluster.ids();
    let clients: Vec<(_, &dyn Fn() -> ClientOp)> = (0..8)
        .map(|client| (nodes[client % 4], &write as _))
        .collect();
    let commits: usize = bed.repeat(&clients, SECOND).iter().sum();
    let aborts = nodes
        .iter()
        .map(|&node| bed.count(node, TxnEvent::Aborted { cause: "conflict" }));
    assert!(aborts.sum::<usize>() <= commits / 10);
    assert!(
        bed.accepts() <= 4 * commits,
        "{} rounds for {commits} commits",
        bed.accepts()
    );
}

#[test]
fn transactions_in_opposite_orders_rarely_abort() {
    let mut bed = Bed::new();
    let names = std::cell::Cell::new(0_u64);
    let write = || {
        let name = names.replace(names.get() + 1);
        let keys = if name.is_multiple_of(3) {
            ["a", "b"]
        } else {
            ["b", "a"]
        };
        transact(&keys.map(incr), Some(name))
    };
    let nodes = bed.cluster.ids();
    let clients: Vec<(_, &dyn Fn() -> ClientOp)> = (0..16)
        .map(|client| (nodes[client % 4], &write as _))
        .collect();
    let commits: usize = bed.repeat(&clients, 3 * SECOND).iter().sum();
    let conflict = TxnEvent::Aborted { cause: "conflict" };
    let aborts: usize = nodes.iter().map(|&node| bed.count(node, conflict)).sum();
    assert!(
        aborts <= commits / 4,
        "{aborts} aborts for {commits} commits"
    );
}

#[test]
fn time_in_a_line_counts_for_priority() {
    let mut bed = Bed::new();
    bed.lose(|message| asks_for(message, "slow") && is_decide(message));
    bed.start(&[incr("slow"), incr("a")]);
    let older = bed.start(&[incr("a")]);
    let younger = bed.cluster.client(bed.replicas[1], increment("a"));
    bed.cluster.advance(270 * MS);
    bed.cluster.lose = None;
    bed.cluster.deliver_lost(is_decide);
    bed.cluster.advance(SECOND);
    assert_eq!(results(bed.cluster.reply(older))[0].number, Some(2));
    assert!(matches!(
        bed.cluster.reply(younger),
        Some(ClientReply::Updated(_))
    ));
}

#[test]
fn write_that_waits_too_long_is_not_written() {
    let (locking, holding) = ([incr("slow"), incr("a")], [get("a"), incr("slow")]);
    for (ops, expected) in [(locking, "1"), (holding, "")] {
        let mut bed = Bed::new();
        bed.lose(|message| asks_for(message, "slow") && step(message).is_some());
        let holder = bed.start(&ops);
        bed.cluster.timeout = 500 * MS;
        let write = bed.cluster.client(bed.replicas[1], increment("a"));
        bed.cluster.advance(450 * MS);
        let maybe_applied = false;
        let refused = ClientReply::Failed(ClientError::Contended { maybe_applied });
        assert_eq!(bed.cluster.reply(write), Some(refused));
        // The proposer still has the write, and serves it now.
        bed.cluster.lose = None;
        bed.cluster.deliver_lost(|_| true);
        bed.cluster.advance(SECOND);
        assert_eq!(results(bed.cluster.reply(holder)).len(), 2);
        assert_eq!(bed.values(["a"]), [expected]);
    }
}

#[test]
fn write_stays_unknown_without_a_chosen_abort() {
    let mut bed = Bed::new();
    bed.lose(|message| is_decide(message) || matches!(step(message), Some(TxnRequest::Abort(_))));
    bed.start(&[incr("slow"), incr("a")]);
    bed.cluster.timeout = 500 * MS;
    let write = bed.cluster.client(bed.coordinator, increment("a"));
    bed.cluster.advance(500 * MS);
    let maybe_applied = true;
    let unknown = ClientReply::Failed(ClientError::Contended { maybe_applied });
    assert_eq!(bed.cluster.reply(write), Some(unknown));
}

#[test]
fn snapshots_cause_no_rounds_and_leave_writers_half() {
    let mut bed = Bed::new();
    let keys: Vec<_> = (0..40).map(|number| number.to_string()).collect();
    bed.commit(&keys.iter().map(|key| incr(key)).collect::<Vec<_>>());
    let turn = std::cell::Cell::new(0);
    let write = || increment(&keys[turn.replace(turn.get() + 7) % keys.len()]);
    let read = || transact(&keys.iter().map(|key| get(key)).collect::<Vec<_>>(), None);
    let nodes = bed.cluster.ids();
    let mut clients: Vec<(_, &dyn Fn() -> ClientOp)> =
        nodes.iter().map(|&node| (node, &write as _)).collect();
    let alone: usize = bed.repeat(&clients, SECOND).iter().sum();
    clients.extend((0..32).map(|client| (nodes[client % 4], &read as _)));
    let before = bed.accepts();
    let counts = bed.repeat(&clients, SECOND);
    let writes: usize = counts[..4].iter().sum();
    assert!(2 * writes >= alone, "{writes} writes, and {alone} alone");
    assert!(
        counts[4..].iter().all(|&snapshots| snapshots >= 5),
        "{counts:?}"
    );
    assert!(bed.accepts() - before <= writes);
}

#[test]
fn snapshot_keeps_its_place_behind_a_long_queue() {
    let mut bed = Bed::new();
    let names = std::cell::Cell::new(0);
    let write = || {
        let name = names.replace(names.get() + 1);
        transact(&[incr("a"), incr("b")], Some(name))
    };
    let read = || transact(&[get("a"), get("b")], None);
    let nodes = bed.cluster.ids();
    let mut clients: Vec<(_, &dyn Fn() -> ClientOp)> = vec![(nodes[0], &read)];
    clients.extend((0..32).map(|client| (nodes[client % 4], &write as _)));
    let counts = bed.repeat(&clients, 5 * SECOND);
    let slowest_writer = counts[1..].iter().min().unwrap();
    assert!(2 * counts[0] >= *slowest_writer, "{counts:?}");
}

#[test]
fn snapshot_gets_its_turn_over_slow_links() {
    let mut bed = Bed::new();
    let keys = ["a", "b", "c", "d", "e", "f"];
    bed.commit(&keys.map(incr));
    (bed.cluster.delay, bed.cluster.timeout) = (40 * MS, 6 * SECOND);
    let turns = std::cell::Cell::new(0);
    let write = || {
        let turn = turns.replace(turns.get() + 1);
        transact(
            &[turn, turn + 1 + turn % 5].map(|at| incr(keys[at % 6])),
            None,
        )
    };
    let read = || transact(&keys.map(get), None);
    let nodes = bed.cluster.ids();
    let mut clients: Vec<(_, &dyn Fn() -> ClientOp)> = vec![(nodes[0], &read)];
    clients.extend(nodes.iter().map(|&node| (node, &write as _)));
    // It fails if any request does.
    let counts = bed.repeat(&clients, 120 * SECOND);
    assert!(
        counts[1..].iter().all(|&writes| writes >= counts[0]),
        "{counts:?}"
    );
}

/// Once a transaction has validated `a`, it precedes every later write of `a`. So nobody may see that write without its own.
pub(super) fn read_waits_for_a_validated_transaction(mut bed: Bed) -> bool {
    bed.lose(is_decide);
    let request = bed.start(&[get("a"), incr("b")]);
    // Its holds are lost with the proposer's memory.
    bed.cluster.restart(bed.replicas[0]);
    bed.cluster.advance(20 * MS);
    let write = bed.cluster.client(bed.replicas[1], increment("a"));
    bed.cluster.advance(20 * MS);
    assert!(matches!(
        bed.cluster.reply(write),
        Some(ClientReply::Updated(_))
    ));
    let read = bed.cluster.client(bed.replicas[1], crate::nodes::get(b"b"));
    bed.cluster.advance(30 * MS);
    bed.cluster.lose = None;
    bed.cluster.deliver_lost(is_decide);
    bed.cluster.advance(500 * MS);
    assert!(!results(bed.cluster.reply(request))[0].existed);
    bed.cluster.found(read) == Some("1".into())
}

/// A coordinator dies while it holds a key.
pub(super) fn hold_of_a_dead_coordinator_expires(mut bed: Bed) -> bool {
    bed.lose(is_lock);
    bed.start(&[get("a"), incr("b")]);
    bed.cluster.restart(bed.coordinator);
    let write = bed.cluster.client(bed.replicas[1], increment("a"));
    bed.cluster.advance(500 * MS);
    assert_eq!(bed.cluster.reply(write), None);
    bed.cluster.advance(600 * MS);
    matches!(bed.cluster.reply(write), Some(ClientReply::Updated(_)))
}
