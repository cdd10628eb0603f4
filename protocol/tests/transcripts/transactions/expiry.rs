//! Keys that one transaction writes with one TTL expire together.

use torc_protocol::client::ClientReply;
use torc_protocol::register::{Action, Expiry, Update};
use torc_protocol::shard_io::View;
use torc_protocol::time::{MS, SECOND};
use torc_protocol::transaction::{TxnAction, TxnOp, TxnOutcome};

use super::{Bed, get, incr, op, put, results, transact};

fn write(key: &str, action: Action, expiry: Expiry) -> TxnOp {
    let update = Update {
        value: "1".into(),
        expiry,
        ..Update::new(action)
    };
    op(key, TxnAction::Write(update))
}

#[test]
fn one_ttl_gives_one_expiry() {
    let mut bed = Bed::new();
    bed.commit(&[put("renewed", "1"), put("kept", "1")]);
    let mut config = bed.cluster.view(bed.coordinator).config.reissued();
    config.buckets[0].ttl_ms = Some(9_000);
    let view = View::new(config);
    for node in bed.cluster.ids() {
        bed.cluster.apply_view(node, &view);
    }
    bed.cluster.delay = 2 * MS;
    let ops = [
        write("primary", Action::Put, Expiry::After(9_000)),
        write("renewed", Action::Expire, Expiry::After(9_000)),
        write("window", Action::Increment(1), Expiry::Keep(Some(9_000))),
        put("default", "1"),
        incr("counter"),
        incr("kept"),
    ];
    let first = results(bed.run(transact(&ops, Some(1))));
    let expiries: Vec<_> = first.iter().map(|result| result.expiry).collect();
    let at = expiries[0];
    assert!(at > Some(bed.cluster.now.wall.0 + 8 * SECOND));
    assert_eq!(expiries, [at, at, at, at, at, None]);
    let replay = ClientReply::Transacted(TxnOutcome::Replayed(Some(first)));
    assert_eq!(bed.run(transact(&ops, Some(1))), Some(replay));
}

/// Returns a cluster in which a fast clock has expired `a`, while `b` and `c` have seconds left by all other clocks.
fn half_expired() -> Bed {
    let mut bed = Bed::new();
    let ops = ["a", "b", "c"].map(|key| write(key, Action::Put, Expiry::After(10_000)));
    bed.commit(&ops);
    bed.commit(&[write("other", Action::Put, Expiry::After(5_000))]);
    let fast = bed.replicas[0];
    bed.cluster.ahead = Some((fast, 20 * SECOND));
    let read = bed.cluster.client(fast, crate::nodes::get(b"a"));
    bed.cluster.advance(20 * MS);
    assert_eq!(bed.cluster.found(read), None);
    bed.cluster.isolate(fast);
    bed.cluster.believe_dead(bed.replicas[1], &[fast]);
    assert_eq!(bed.values(["a", "b", "c"]), ["", "1", "1"]);
    bed
}

#[test]
fn snapshot_sees_no_half_although_clocks_differ() {
    let mut bed = half_expired();
    for keys in [["b", "a", "other"], ["b", "c", "other"]] {
        let snapshot = results(bed.run(transact(&keys.map(get), None)));
        let existed: Vec<_> = snapshot.iter().map(|result| result.existed).collect();
        assert_eq!(existed, [false, false, true]);
    }
    assert_eq!(bed.values(["a", "b", "c"]), ["", "", ""]);
}

#[test]
fn writes_see_no_half_although_clocks_differ() {
    for keys in [&["a", "b"][..], &["b", "a"], &["new", "a", "b"]] {
        let mut bed = half_expired();
        let ops: Vec<_> = keys.iter().map(|key| incr(key)).collect();
        let sums = results(bed.run(transact(&ops, None)));
        assert!(sums.iter().all(|it| it.number == Some(1)), "{sums:?}");
    }
}
