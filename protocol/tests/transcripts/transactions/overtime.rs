//! Requests whose clients wait beyond the deadline for their outcome.

use std::collections::BTreeSet;

use torc_protocol::client::{ClientOp, ClientReply, RequestId};
use torc_protocol::time::{MS, SECOND};

use super::groups::{append, append_to_two};
use super::{Bed, increment};

const OVERTIME: u64 = 30 * SECOND;
/// Each sets the absent key `a` to 1.
const WRITES: [fn() -> ClientOp; 3] = [|| increment("a"), || append("1"), || append_to_two("1")];

/// Starts a write, and cuts its coordinator off after this many message delays.
fn cut_off(write: ClientOp, delays: u64) -> (Bed, RequestId) {
    let mut bed = Bed::with(|_, _| {});
    (bed.cluster.delay, bed.cluster.overtime) = (MS, OVERTIME);
    let request = bed.cluster.client(bed.coordinator, write);
    bed.cluster.advance(delays * MS);
    bed.cluster.isolate(bed.coordinator);
    (bed, request)
}

#[test]
fn cut_at_any_step_ends_with_the_true_outcome() {
    for (number, write) in WRITES.iter().enumerate() {
        let mut late_outcomes = BTreeSet::new();
        for (delays, is_noticed) in (0..30).flat_map(|it| [(it, false), (it, true)]) {
            let (mut bed, request) = cut_off(write(), delays);
            if is_noticed {
                bed.cluster.believe_dead(bed.coordinator, &bed.replicas);
            }
            // The replicas settle the transaction meanwhile, and remove its commit record.
            bed.cluster.advance(15 * SECOND);
            let is_late = bed.cluster.reply(request).is_none();
            bed.cluster.heal();
            bed.cluster.believe_dead(bed.coordinator, &[]);
            bed.cluster.advance(SECOND);
            let case = format!("write {number}, cut after {delays}, noticed: {is_noticed}");
            let expected = match bed.cluster.reply(request).expect(&case) {
                ClientReply::Failed(error) => {
                    assert!(!error.may_have_applied(), "{case}");
                    ""
                }
                _ => "1",
            };
            bed.cluster.deliver_lost(|_| true);
            bed.cluster.advance(5 * SECOND);
            bed.cluster.delay = 0;
            assert_eq!(bed.values(["a"]), [expected], "{case}");
            late_outcomes.extend(is_late.then_some(expected));
        }
        assert!(late_outcomes.contains("1"), "write {number}");
    }
}

#[test]
fn update_that_never_arrived_is_aborted_instead_of_applied_late() {
    let mut bed = Bed::with(|_, _| {});
    bed.cluster.overtime = OVERTIME;
    bed.cluster.isolate(bed.coordinator);
    let request = bed.cluster.client(bed.coordinator, increment("a"));
    bed.cluster.advance(10 * SECOND);
    bed.cluster.heal();
    bed.cluster.advance(SECOND);
    let reply = bed.cluster.reply(request);
    assert!(matches!(reply, Some(ClientReply::Failed(it)) if !it.may_have_applied()));
    bed.cluster.deliver_lost(|_| true);
    bed.cluster.advance(SECOND);
    assert_eq!(bed.values(["a"]), [""]);
}

#[test]
fn overtime_ends() {
    for write in WRITES {
        let is_unknown = |&delays: &u64| {
            let (mut bed, request) = cut_off(write(), delays);
            bed.cluster.advance(OVERTIME + 3 * SECOND);
            let reply = bed.cluster.reply(request).expect("a reply");
            matches!(reply, ClientReply::Failed(it) if it.may_have_applied())
        };
        assert!((0..30).filter(is_unknown).count() > 0);
    }
}
