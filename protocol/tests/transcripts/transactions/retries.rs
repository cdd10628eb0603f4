//! Retries under an idempotency key: their outcomes, and the results that they replay.

use torc_protocol::client::{ClientOp, ClientReply};
use torc_protocol::message::{PeerBody, ReplyKind};
use torc_protocol::register::{Action, RegisterReply, TxnReply, TxnRequest, Update};
use torc_protocol::time::{MS, SECOND};
use torc_protocol::transaction::{KEPT_VALUE_BYTES_MAX, TxnAction, TxnOutcome, TxnResult};
use torc_ring::{ClusterVersion, Feature};

use super::{Bed, asks_for, collect_quickly, get, incr, op, put, results, step, transact};

fn pay(name: u64) -> ClientOp {
    transact(&[incr("a"), incr("b"), get("b")], Some(name))
}

fn replay_of(results: Vec<TxnResult>) -> ClientReply {
    ClientReply::Transacted(TxnOutcome::Replayed(Some(results)))
}

/// Runs a request on the coordinator until its deadline.
fn finish(bed: &mut Bed, op: ClientOp) -> ClientReply {
    let request = bed.cluster.client(bed.coordinator, op);
    bed.cluster.advance(bed.cluster.timeout);
    bed.cluster.reply(request).expect("a reply")
}

#[track_caller]
fn assert_unknown(reply: &ClientReply) {
    assert!(
        matches!(reply, ClientReply::Failed(error) if !error.excludes_earlier_commit()),
        "{reply:?}"
    );
}

#[test]
fn retry_replays_while_another_key_is_unreachable() {
    let mut bed = Bed::new();
    let first = results(bed.run(pay(1)));
    bed.commit(&[incr("a"), incr("b")]);
    bed.lose(|message| asks_for(message, "b"));
    assert_eq!(finish(&mut bed, pay(1)), replay_of(first));
    let other = transact(&[incr("a"), incr("b")], Some(1));
    assert_eq!(
        finish(&mut bed, other),
        ClientReply::Transacted(TxnOutcome::KeyReused)
    );
}

#[test]
fn retry_is_unknown_without_the_primary() {
    let mut bed = Bed::new();
    results(bed.run(pay(1)));
    bed.cluster
        .believe_dead(bed.coordinator, &bed.replicas[1..]);
    assert_unknown(&finish(&mut bed, pay(1)));
}

#[test]
fn key_stays_usable_after_not_written() {
    for tune in [
        collect_quickly,
        |_, settings: &mut torc_protocol::shard::ShardSettings| settings.inline_receipts_max = 1,
    ] {
        let mut bed = Bed::with(tune);
        bed.lose(|message| asks_for(message, "b"));
        for name in [1, 1, 2, 3, 4] {
            let reply = finish(&mut bed, pay(name));
            assert!(
                matches!(reply, ClientReply::Transacted(TxnOutcome::NotWritten(_))),
                "{reply:?}"
            );
        }
        bed.cluster.lose = None;
        let firsts: Vec<_> = (1..8).map(|name| results(bed.run(pay(name)))).collect();
        for (name, first) in (1..).zip(firsts) {
            assert_eq!(bed.run(pay(name)), Some(replay_of(first)));
        }
        assert_eq!(bed.values(["a", "b"]), ["7", "7"]);
    }
}

#[test]
fn successful_requests_need_no_lookup() {
    let mut bed = Bed::new();
    bed.lose(|message| matches!(step(message), Some(TxnRequest::LookUp { .. })));
    let first = results(Some(finish(&mut bed, pay(1))));
    assert_eq!(finish(&mut bed, pay(1)), replay_of(first));
    assert_eq!(bed.cluster.lost_requests(bed.coordinator), []);
}

#[test]
fn lost_replay_is_not_reported_without_its_results() {
    let mut bed = Bed::new();
    results(bed.run(pay(1)));
    bed.lose(|message| {
        matches!(&message.body, PeerBody::Reply(reply) if matches!(&reply.kind,
            ReplyKind::Register(RegisterReply::Transaction(reply)) if matches!(**reply, TxnReply::Replayed(_))))
    });
    assert_unknown(&finish(&mut bed, pay(1)));
}

#[test]
fn replay_omits_only_values_beyond_the_limit() {
    let mut bed = Bed::new();
    let large = Update {
        value: vec![0; KEPT_VALUE_BYTES_MAX].into(),
        ..Update::new(Action::Put)
    };
    bed.commit(&[op("large", TxnAction::Write(large)), put("small", "s")]);
    let ops = [get("large"), incr("a"), get("small"), get("absent")];
    let mut first = results(bed.run(transact(&ops, Some(1))));
    assert!(first[0].value.take().is_some());
    assert_eq!(bed.run(transact(&ops, Some(1))), Some(replay_of(first)));
}

#[test]
fn large_results_are_archived_and_keep_the_register_small() {
    let mut bed = Bed::new();
    let ops = vec![incr("a"); 1_024];
    let mut firsts = Vec::new();
    for name in 0..12 {
        firsts.push(results(bed.run(transact(&ops, Some(name)))));
        assert!(bed.cluster.stored(bed.replicas[0], b"a").unwrap().len() < 64 << 10);
    }
    for node in bed.replicas {
        bed.cluster.restart(node);
    }
    bed.cluster.advance(3 * SECOND);
    for (name, first) in (0..).zip(firsts) {
        assert_eq!(bed.run(transact(&ops, Some(name))), Some(replay_of(first)));
    }
}

#[test]
fn older_cluster_keeps_no_results_and_claims_nothing() {
    let version = ClusterVersion(Feature::TransactionReplay.version().0 - 1);
    let mut bed = Bed::at(version, collect_quickly);
    // No request of the new version may be needed.
    bed.lose(|message| {
        matches!(
            step(message),
            Some(TxnRequest::DecideWith(..) | TxnRequest::LookUp { .. })
        )
    });
    results(Some(finish(&mut bed, pay(1))));
    let without_results = ClientReply::Transacted(TxnOutcome::Replayed(None));
    assert_eq!(finish(&mut bed, pay(1)), without_results);
    bed.cluster.timeout = 500 * MS;
    bed.lose(|message| asks_for(message, "b"));
    assert_unknown(&finish(&mut bed, pay(1)));

    let config = bed
        .cluster
        .view(bed.coordinator)
        .config
        .finalized(ClusterVersion::LATEST);
    let view = torc_protocol::shard_io::View::new(config);
    for node in bed.cluster.ids() {
        bed.cluster.apply_view(node, &view);
    }
    assert_eq!(finish(&mut bed, pay(1)), without_results);
}
