//! A wide transaction reads a window of its values at a time.

use std::collections::BTreeSet;

use torc_protocol::register::{Condition, Tags};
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
