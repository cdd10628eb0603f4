//! Coordinators that die, and what replicas do about it.

use torc_protocol::client::RequestId;
use torc_protocol::shard_io::Event;
use torc_protocol::time::{MS, SECOND};
use torc_protocol::transaction::{NARROW_KEYS_MAX, TxnEvent};

use super::{Bed, incr, is_committed, is_decide, transact};

/// Kills the coordinator after each message delay, and calls `then`. Both outcomes must occur.
fn kill_at_every_step(then: impl Fn(&mut Bed)) {
    let mut outcomes = std::collections::BTreeSet::new();
    for millis in 0..20 {
        let mut bed = Bed::new();
        bed.cluster.delay = MS;
        let ops = [incr("a"), incr("b"), incr("c")];
        bed.cluster.client(bed.coordinator, transact(&ops, None));
        bed.cluster.advance(millis * MS);
        bed.cluster.restart(bed.coordinator);
        then(&mut bed);
        assert_eq!(bed.unsettled(), 0, "killed after {millis} ms");
        outcomes.insert(bed.values(["a", "b", "c"]).concat());
    }
    assert!(outcomes.iter().eq(["", "111"]), "{outcomes:?}");
}

#[test]
fn dead_coordinator_leaves_nothing_after_five_seconds() {
    kill_at_every_step(|bed| bed.cluster.advance(5 * SECOND));
}

#[test]
fn restarted_replicas_rediscover_intents() {
    kill_at_every_step(|bed| {
        for node in bed.replicas {
            bed.cluster.restart(node);
        }
        bed.cluster.advance(5 * SECOND);
    });
}

/// Locks as many keys as one window has, and kills its coordinator. Also returns the messages that the locks took.
fn abandon_large_attempt() -> (Bed, usize) {
    let mut bed = Bed::new();
    bed.cluster.delay = MS;
    bed.lose(is_decide);
    let ops: Vec<_> = (0..NARROW_KEYS_MAX)
        .map(|at| incr(&at.to_string()))
        .collect();
    let before = bed.cluster.sent;
    bed.start(&ops);
    bed.cluster.restart(bed.coordinator);
    // A record and a marker on each replica.
    assert_eq!(bed.unsettled(), 2 * 3 * (NARROW_KEYS_MAX - 1));
    let locking = bed.cluster.sent - before;
    (bed, locking)
}

#[test]
fn large_attempt_is_recovered_once() {
    let (mut bed, locking) = abandon_large_attempt();
    let before = bed.cluster.sent;
    bed.cluster.advance(5 * SECOND);
    assert_eq!(bed.unsettled(), 0);
    let recoveries = bed.replicas.map(|it| bed.count(it, TxnEvent::Recovered));
    assert_eq!(recoveries, [1, 0, 0]);
    let cleanup = bed.cluster.sent - before;
    assert!(cleanup <= locking, "{cleanup} messages after {locking}");
}

#[test]
fn other_replicas_recover_without_the_first() {
    let (mut bed, _) = abandon_large_attempt();
    let [first, others @ ..] = bed.replicas;
    bed.cluster.isolate(first);
    for node in others {
        bed.cluster.believe_dead(node, &[first]);
    }
    bed.cluster.advance(5 * SECOND);
    assert_eq!(others.map(|it| bed.cluster.unsettled(it)), [0, 0]);
    assert_eq!(others.map(|it| bed.count(it, TxnEvent::Recovered)), [1, 1]);
}

#[test]
fn blocked_write_aborts_a_dead_coordinator_after_a_second() {
    let mut bed = Bed::new();
    bed.lose(is_decide);
    bed.start(&[incr("a"), incr("b")]);
    bed.cluster.restart(bed.coordinator);
    let write = bed
        .cluster
        .client(bed.replicas[1], crate::nodes::put(b"b", b"x"));
    bed.cluster.advance(900 * MS);
    assert_eq!(bed.cluster.reply(write), None);
    bed.cluster.advance(400 * MS);
    assert!(crate::nodes::stored(bed.cluster.reply(write)).is_some());
    bed.cluster.deliver_lost(is_decide);
    assert_eq!(bed.values(["a", "b"]), ["", "x"]);
}

/// Starts a transaction whose Decides are held back, and lets replicas abort its first attempt after five seconds.
fn retry_slowly(bed: &mut Bed) -> RequestId {
    bed.cluster.timeout = 60 * SECOND;
    bed.lose(is_decide);
    let request = bed.start(&[incr("a"), incr("b")]);
    bed.cluster.advance(5 * SECOND);
    bed.cluster.deliver_lost(is_decide);
    bed.cluster.advance(100 * MS);
    assert_eq!(bed.cluster.reply(request), None);
    assert!(bed.unsettled() > 0);
    request
}

#[test]
fn slow_transaction_gets_more_time_when_it_retries() {
    let mut bed = Bed::new();
    let request = retry_slowly(&mut bed);
    bed.cluster.advance(4500 * MS);
    bed.cluster.deliver_lost(is_decide);
    bed.cluster.advance(100 * MS);
    let reply = bed.cluster.reply(request);
    assert!(is_committed(reply.as_ref()), "{reply:?}");
    assert_eq!(bed.values(["a", "b"]), ["1", "1"]);
}

#[test]
fn dead_coordinator_of_a_slow_retry_leaves_nothing() {
    let mut bed = Bed::new();
    retry_slowly(&mut bed);
    bed.cluster.restart(bed.coordinator);
    bed.cluster.advance(10 * SECOND);
    assert_eq!(bed.unsettled(), 0);
    assert_eq!(bed.values(["a", "b"]), ["", ""]);
}

#[test]
fn slow_retry_does_not_block_a_write_for_longer() {
    let mut bed = Bed::new();
    retry_slowly(&mut bed);
    bed.cluster.restart(bed.coordinator);
    let write = crate::nodes::put(b"b", b"x");
    let write = bed.cluster.client(bed.replicas[1], write);
    bed.cluster.advance(2500 * MS);
    assert!(crate::nodes::stored(bed.cluster.reply(write)).is_some());
}

#[test]
fn intent_without_a_majority_is_reported_until_it_is_settled() {
    let mut bed = Bed::new();
    bed.lose(is_decide);
    bed.start(&[incr("a"), incr("b")]);
    let replica = bed.replicas[2];
    bed.cluster.isolate(replica);
    let last_status = |bed: &Bed| {
        let mut events = bed.cluster.events(replica).iter().rev();
        let status = events.find_map(|event| match event {
            Event::Intents(status) => Some(status.clone()),
            _ => None,
        });
        status.unwrap()
    };
    bed.cluster.advance(8 * SECOND);
    let status = last_status(&bed);
    let stuck = &status.oldest[0];
    assert_eq!(
        (status.stuck, &stuck.key[..], &stuck.primary[..]),
        (1, &b"b"[..], &b"a"[..])
    );

    bed.cluster.heal();
    bed.cluster.advance(5 * SECOND);
    assert_eq!((last_status(&bed).unsettled, bed.unsettled()), (0, 0));
}
