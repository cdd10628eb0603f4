//! Messages that arrive long after their time. Random faults rarely produce these histories, so each is also run
//! with the mutant that it must expose.

use torc_protocol::client::ClientReply;
use torc_protocol::message::{PeerBody, ReplyKind};
use torc_protocol::register::{RegisterReply, TxnReply};
use torc_protocol::time::{MS, SECOND};
use torc_protocol::transaction::{TxnEvent, TxnOutcome};

use super::queues::{hold_of_a_dead_coordinator_expires, read_waits_for_a_validated_transaction};
use super::{Bed, asks_for, delete, get, incr, is_committed, is_decide, put, step, transact};

/// Waits until no replica has a record of the key.
fn collect(bed: &mut Bed, key: &[u8]) {
    bed.cluster.repair();
    bed.cluster.advance(40 * SECOND);
    assert_eq!(
        bed.replicas.map(|node| bed.cluster.stored(node, key)),
        [None, None, None]
    );
}

fn late_decide_is_refused(mut bed: Bed) -> bool {
    bed.lose(is_decide);
    bed.start(&[incr("a"), incr("b")]);
    collect(&mut bed, b"a");
    // Without its last ballot, the proposer has to start from the floor.
    for node in bed.replicas {
        bed.cluster.restart(node);
    }
    bed.cluster.advance(3 * SECOND);
    bed.cluster.deliver_lost(is_decide);
    bed.cluster.advance(SECOND);
    bed.values(["a", "b"]) == ["", ""]
}

fn forgotten_commit_is_not_repeated(mut bed: Bed) -> bool {
    bed.cluster.timeout = 100 * SECOND;
    bed.lose(|message| {
        matches!(&message.body, PeerBody::Reply(reply) if matches!(&reply.kind,
            ReplyKind::Register(RegisterReply::Transaction(reply)) if matches!(**reply, TxnReply::Committed { .. })))
    });
    let request = bed.start(&[delete("a"), incr("b")]);
    bed.lose(|message| step(message).is_some());
    collect(&mut bed, b"a");
    for node in bed.replicas {
        bed.cluster.restart(node);
    }
    bed.cluster.advance(3 * SECOND);
    bed.cluster.lose = None;
    bed.cluster.advance(3 * SECOND);
    let reply = bed.cluster.reply(request);
    matches!(reply, Some(ClientReply::Failed(error)) if error.may_have_applied())
        && bed.values(["b"]) == ["1"]
}

/// The first request's Decide arrives after a retry was told that nothing was written.
fn not_written_stops_an_earlier_decide(mut bed: Bed) -> bool {
    bed.cluster.timeout = 500 * MS;
    let once = || transact(&[incr("a"), incr("b")], Some(1));
    bed.lose(|message| asks_for(message, "a"));
    bed.cluster.client(bed.coordinator, once());
    bed.cluster.advance(20 * MS);
    bed.cluster.restart(bed.coordinator);
    bed.lose(|message| asks_for(message, "b"));
    let retry = bed.cluster.client(bed.coordinator, once());
    bed.cluster.advance(500 * MS);
    let reply = bed.cluster.reply(retry);
    assert!(
        matches!(
            reply,
            Some(ClientReply::Transacted(TxnOutcome::NotWritten(_)))
        ),
        "{reply:?}"
    );
    bed.cluster.lose = None;
    bed.cluster.deliver_lost(is_decide);
    bed.cluster.advance(5 * SECOND);
    bed.values(["a", "b"]) == ["", ""]
}

/// Both reads of `b` find no record, but it existed whenever `a` was 1.
fn snapshot_notices_a_collected_write(mut bed: Bed) -> bool {
    bed.cluster.timeout = 100 * SECOND;
    bed.lose(|message| asks_for(message, "a"));
    let request = bed.start(&[get("a"), get("b")]);
    bed.commit(&[put("a", "1"), put("b", "1")]);
    bed.lose(|message| asks_for(message, "b"));
    bed.cluster.advance(SECOND);
    bed.commit(&[put("a", "2"), delete("b")]);
    collect(&mut bed, b"b");
    bed.cluster.lose = None;
    bed.cluster.advance(3 * SECOND);
    let Some(ClientReply::Transacted(TxnOutcome::Committed(results))) = bed.cluster.reply(request)
    else {
        panic!("the snapshot has not succeeded");
    };
    results[0].value.as_ref().unwrap().value_bytes() == "2" && results[1].value.is_none()
}

fn older_transaction_keeps_its_locks(mut bed: Bed) -> bool {
    bed.lose(is_decide);
    let older = bed.start(&[incr("a"), incr("b")]);
    let younger = bed
        .cluster
        .client(bed.replicas[1], transact(&[incr("b"), incr("a")], None));
    bed.cluster.advance(200 * MS);
    bed.cluster.lose = None;
    bed.cluster.advance(SECOND);
    assert!(
        [older, younger]
            .iter()
            .all(|&it| is_committed(bed.cluster.reply(it).as_ref()))
    );
    bed.count(bed.coordinator, TxnEvent::Aborted { cause: "conflict" }) == 0
}

/// Declares a test in which the history holds, and breaks with the mutant.
macro_rules! exposes {
    ($($history:ident: $mutant:ident,)*) => {$(
        mod $history {
            #[test]
            fn holds() {
                assert!(super::$history(super::Bed::new()));
            }

            #[cfg(feature = "mutants")]
            #[test]
            fn exposes_its_mutant() {
                assert!(!super::$history(super::Bed::with(|node, settings| {
                    crate::transactions::collect_quickly(node, settings);
                    settings.mutant = Some(torc_protocol::mutant::Mutant::$mutant);
                })));
            }
        }
    )*};
}

exposes! {
    late_decide_is_refused: CollectionForgetsIds,
    forgotten_commit_is_not_repeated: RetryWhenTooOld,
    snapshot_notices_a_collected_write: AbsentIgnoresFloor,
    older_transaction_keeps_its_locks: EverybodyAborts,
    not_written_stops_an_earlier_decide: FenceIgnored,
    read_waits_for_a_validated_transaction: ReadPassesValidation,
    hold_of_a_dead_coordinator_expires: LeaseNeverExpires,
}
