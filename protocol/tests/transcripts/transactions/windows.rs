//! A wide transaction moves only a window of its values at a time.

use std::collections::BTreeSet;

use torc_protocol::message::{PeerBody, PeerMessage, RequestKind};
use torc_protocol::register::{AcceptorRequest, Condition, Tags};
use torc_protocol::shard_io::Event;
use torc_protocol::time::{MS, SECOND};
use torc_protocol::transaction::{TxnAction, TxnOp};

use super::{Bed, get, is_committed, op, put, transact};

fn wide(op: impl Fn(&str) -> TxnOp) -> Vec<TxnOp> {
    (0..256).map(|number| op(&format!("k{number}"))).collect()
}

/// A write, and gets that must therefore lock their keys.
fn locking() -> Vec<TxnOp> {
    let mut ops = wide(get);
    ops[0] = put("k0", "v");
    ops
}

#[test]
fn only_a_window_of_keys_is_in_flight() {
    for ops in [wide(get), locking()] {
        let mut bed = Bed::new();
        bed.cluster.isolate(bed.coordinator);
        bed.start(&ops);
        let sent = bed.cluster.lost_requests(bed.coordinator);
        let keys = sent.iter().filter_map(|(_, request)| request.kind.key());
        assert_eq!(keys.collect::<BTreeSet<_>>().len(), 16);
    }
}

#[test]
fn window_widens_for_small_values() {
    let mut bed = Bed::new();
    // Sixteen rounds of locks would take 1.9 s.
    (bed.cluster.delay, bed.cluster.timeout) = (20 * MS, 2 * SECOND);
    let transaction = transact(&locking(), None);
    let request = bed.cluster.client(bed.coordinator, transaction);
    bed.cluster.advance(2 * SECOND);
    let reply = bed.cluster.reply(request);
    assert!(is_committed(reply.as_ref()), "{reply:?}");
}

#[test]
fn failed_transaction_leaves_later_keys_untouched() {
    let mut bed = Bed::new();
    let mut ops = locking();
    let must_exist = Condition {
        if_match: Some(Tags::Any),
        if_none_match: None,
    };
    ops[1] = op("absent", TxnAction::Check(must_exist));
    let request = bed.start(&ops);
    let reply = bed.cluster.reply(request);
    assert!(reply.is_some() && !is_committed(reply.as_ref()));
    assert_eq!(bed.cluster.stored(bed.replicas[0], b"k255"), None);
    assert_eq!(bed.unsettled(), 0);
}

fn is_prepare(message: &PeerMessage) -> bool {
    matches!(&message.body, PeerBody::Request(request) if matches!(
        request.kind,
        RequestKind::Acceptor { request: AcceptorRequest::QuickPrepare { .. }, .. }
    ))
}

#[test]
fn rounds_of_large_registers_take_turns() {
    let mut bed = Bed::with(|_, settings| {
        (settings.large_round_bytes, settings.large_rounds_bytes_max) = (1_000, 4_000);
        settings.ballot_cache_bytes = 0;
    });
    let large: &str = "v".repeat(2_000).leak();
    let keys: Vec<_> = (0..40).map(|number| format!("k{number}")).collect();
    bed.commit(&keys.iter().map(|key| put(key, large)).collect::<Vec<_>>());
    bed.cluster.advance(SECOND);

    let proposer = bed.replicas[0];
    bed.cluster.lose = Some((proposer, is_prepare));
    let mut ops: Vec<_> = keys.iter().map(|key| put(key, "small")).collect();
    ops.push(put("absent", "small"));
    let request = bed.start(&ops);
    let lost = bed.cluster.lost_requests(proposer);
    let prepared: BTreeSet<_> = lost.iter().filter_map(|(_, it)| it.kind.key()).collect();
    // Eight of unknown size, two with a turn, and the small one.
    assert_eq!(prepared.len(), 11);

    bed.cluster.lose = None;
    bed.cluster.advance(SECOND);
    let reply = bed.cluster.reply(request);
    assert!(is_committed(reply.as_ref()), "{reply:?}");
}

#[test]
fn coordinator_stays_with_a_proposer_whose_turns_advance() {
    let mut bed = Bed::with(|_, settings| {
        (settings.large_round_bytes, settings.large_rounds_bytes_max) = (1_000, 2_000);
    });
    let large: &str = "v".repeat(2_000).leak();
    (bed.cluster.delay, bed.cluster.timeout) = (10 * MS, 10 * SECOND);
    // One round at a time takes 1.6 s.
    let ops: Vec<_> = (0..40)
        .map(|number| put(&format!("k{number}"), large))
        .collect();
    let request = bed.start(&ops);
    bed.cluster.advance(2 * SECOND);
    let reply = bed.cluster.reply(request);
    assert!(is_committed(reply.as_ref()), "{reply:?}");
    let failover = Event::Consensus { step: "failover" };
    assert!(!bed.cluster.events(bed.coordinator).contains(&failover));
}
