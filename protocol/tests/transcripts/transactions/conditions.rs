//! Conditions on values, and the bounds of increments.

use torc_protocol::client::{ClientError, ClientOp, ClientReply};
use torc_protocol::register::{Action, Addition, Condition, Outcome, Tags, Update};
use torc_protocol::transaction::{FailureCause, TxnAction, TxnOp, TxnOutcome};
use torc_ring::Feature;

use super::{Bed, before, collect_quickly, get, incr, op, put, results, transact};

fn debit(by: i64) -> Update {
    Update::new(Action::Add(Addition {
        by: -by,
        min: Some(0),
        ..Addition::default()
    }))
}

fn has_value(key: &str, value: &str) -> TxnOp {
    op(
        key,
        TxnAction::Check(Condition::default().and_value(value.as_bytes())),
    )
}

fn update(bed: &mut Bed, update: Update) -> Option<ClientReply> {
    bed.run(ClientOp::Update {
        key: "a".into(),
        update: Box::new(update),
    })
}

fn is_refused(reply: Option<&ClientReply>) -> bool {
    match reply {
        Some(ClientReply::Transacted(TxnOutcome::Failed { failure, .. })) => {
            matches!(failure.cause, FailureCause::ConditionFailed(_))
        }
        other => matches!(
            other,
            Some(ClientReply::Updated(Outcome::ConditionFailed(_)))
        ),
    }
}

#[test]
fn sum_stays_within_its_bounds() {
    let mut bed = Bed::new();
    assert!(is_refused(update(&mut bed, debit(1)).as_ref()));
    bed.commit(&[put("a", "30")]);
    assert!(is_refused(update(&mut bed, debit(31)).as_ref()));
    let transfer = |by| transact(&[incr("b"), op("a", TxnAction::Write(debit(by)))], None);
    assert!(is_refused(bed.run(transfer(31)).as_ref()));
    assert_eq!(results(bed.run(transfer(30)))[1].number, Some(0));
    bed.commit(&[incr("a")]);
    let overflow = Addition {
        by: i64::MAX,
        max: Some(i64::MAX),
        ..Addition::default()
    };
    assert!(is_refused(
        update(&mut bed, Update::new(overflow.into())).as_ref()
    ));
    assert_eq!(bed.values(["a", "b"]), ["1", "1"]);
}

#[test]
fn value_condition_needs_the_bytes_and_the_etag() {
    let mut bed = Bed::new();
    assert!(is_refused(
        bed.run(transact(&[has_value("a", "")], None)).as_ref()
    ));
    bed.commit(&[put("a", "x")]);
    let old = results(bed.run(transact(&[get("a")], None)))[0].digest;
    bed.commit(&[
        has_value("a", "x"),
        put("a", "x"),
        has_value("a", "x"),
        incr("b"),
    ]);
    assert!(is_refused(
        bed.run(transact(&[has_value("a", "y"), incr("b")], None))
            .as_ref()
    ));
    let if_match = Some(Tags::OneOf(old.into_iter().collect()));
    let condition = Condition {
        if_match,
        if_none_match: None,
    }
    .and_value(b"x");
    assert!(is_refused(
        update(
            &mut bed,
            Update {
                condition,
                ..Update::new(Action::Delete)
            }
        )
        .as_ref()
    ));
    assert_eq!(bed.values(["a", "b"]), ["x", "1"]);
}

#[test]
fn strict_increment_takes_only_canonical_numbers() {
    let mut bed = Bed::new();
    let strict = Addition {
        by: 1,
        is_strict: true,
        ..Addition::default()
    };
    for text in ["+5", "05", " 5", "5\n", "-0", ""] {
        bed.commit(&[put("a", text)]);
        let reply = update(&mut bed, Update::new(strict.into()));
        assert_eq!(
            reply,
            Some(ClientReply::Updated(Outcome::NotANumber)),
            "{text:?}"
        );
    }
}

#[test]
fn value_conditions_wait_for_the_upgrade() {
    let mut bed = Bed::at(before(Feature::ValueConditions), collect_quickly);
    for reply in [
        update(&mut bed, debit(0)),
        bed.run(transact(&[has_value("a", "x")], None)),
    ] {
        assert!(
            matches!(
                reply,
                Some(ClientReply::Failed(ClientError::NotFinalized(_)))
            ),
            "{reply:?}"
        );
    }
}
