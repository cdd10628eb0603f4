//! Requests that wait in line and share a commit.

use std::sync::Arc;

use bytes::Bytes;
use torc_protocol::client::{ClientError, ClientOp, ClientReply, RequestId};
use torc_protocol::io::program::{
    COMMIT_WEIGHT_MAX, Draft, KeyUse, Need, PageRead, Program, ProgramLimits, ProgramOutput,
    commit_weight,
};
use torc_protocol::register::{Action, Condition, Expiry, Tags, Update};
use torc_protocol::time::{MS, SECOND};
use torc_protocol::transaction::{FailureCause, InvalidTransaction, TxnAction, TxnOutcome};
use torc_ring::{ClusterVersion, Feature};

use super::{
    Bed, asks_for, before, collect_quickly, get, incr, increment, is_committed, op, results,
    transact,
};

fn program(
    keys: &[&'static str],
    function: impl Fn(&mut Draft) -> Result<usize, ()> + Send + Sync + 'static,
) -> ClientOp {
    let key_use = KeyUse {
        need: Need::Value,
        writes: true,
    };
    let output = |number: usize| ProgramOutput::new(number);
    ClientOp::Execute(Arc::new(Program {
        keys: keys.iter().map(|&key| (key.into(), key_use)).collect(),
        steps: keys.len(),
        bytes: 0,
        value_bytes_max: 4 << 20,
        limits: ProgramLimits::SHARED,
        is_long: false,
        encode: None,
        function: Box::new(move |draft| function(draft).map(output).map_err(|()| output(0))),
    }))
}

fn append_to(draft: &mut Draft, key: &'static str, suffix: &str) -> usize {
    let old = draft
        .get(key.as_bytes())
        .map_or(&[][..], |entry| &entry.value);
    let new = Bytes::from([old, suffix.as_bytes()].concat());
    draft
        .put(&key.into(), new.clone(), Expiry::Default)
        .unwrap();
    new.len()
}

pub(super) fn append(suffix: &'static str) -> ClientOp {
    program(&["a"], move |draft| Ok(append_to(draft, "a", suffix)))
}

pub(super) fn append_to_two(suffix: &'static str) -> ClientOp {
    program(&["a", "b"], move |draft| {
        Ok(append_to(draft, "a", suffix).min(append_to(draft, "b", suffix)))
    })
}

/// Starts requests on the coordinator at once, and lets them finish.
fn run_together<const N: usize>(bed: &mut Bed, ops: [ClientOp; N]) -> [ClientReply; N] {
    bed.cluster.delay = MS;
    let requests: [RequestId; N] = ops.map(|op| bed.cluster.client(bed.coordinator, op));
    bed.cluster.advance(2 * SECOND);
    bed.cluster.delay = 0;
    requests.map(|request| bed.cluster.reply(request).unwrap())
}

#[track_caller]
fn output(reply: &ClientReply) -> usize {
    match reply {
        ClientReply::Executed(output) => *output.get().unwrap(),
        other => panic!("not executed: {other:?}"),
    }
}

#[test]
fn programs_run_in_order_and_share_one_round() {
    for version in [Feature::Transactions.version(), ClusterVersion::LATEST] {
        let mut bed = Bed::at(version, collect_quickly);
        let failing = program(&["a"], |draft| {
            append_to(draft, "a", "!");
            Err(())
        });
        let replies = run_together(
            &mut bed,
            [append("1"), append("2"), failing, append("3"), append("4")],
        );
        assert_eq!(replies.each_ref().map(output), [1, 2, 0, 3, 4]);
        assert_eq!(bed.accepts(), 2);
        assert_eq!(bed.values(["a"]), ["1234"]);
    }
}

/// Appends to the key that the value of `a` names, and moves `a` on to the next.
fn append_indirectly() -> ClientOp {
    program(&["a"], |draft| {
        let key = ["b", "c", "c"][append_to(draft, "a", ".") - 1];
        let (need, writes) = (Need::Value, true);
        draft.require(&key.into(), KeyUse { need, writes });
        Ok(append_to(draft, key, "+"))
    })
}

#[test]
fn required_keys_are_read_and_committed_together() {
    let mut bed = Bed::new();
    run_together(
        &mut bed,
        [program(&["c"], |it| Ok(append_to(it, "c", "old")))],
    );
    let replies = run_together(&mut bed, [(); 3].map(|()| append_indirectly()));
    assert_eq!(replies.each_ref().map(output), [1, 4, 5]);
    assert_eq!(bed.values(["a", "b", "c"]), ["...", "+", "old++"]);
}

#[test]
fn pages_are_read_without_a_check() {
    let mut bed = Bed::new();
    let write = program(&["a"], |draft| {
        draft.put_page(&"b".into(), Some("page".into()));
        Ok(append_to(draft, "a", "1"))
    });
    run_together(&mut bed, [write]);
    let read = program(&["a"], |draft| match draft.page(&"b".into()) {
        PageRead::Done(Some(page)) => Ok(append_to(draft, "a", str::from_utf8(&page).unwrap())),
        _ => Ok(append_to(draft, "a", "?")),
    });
    let before = bed.accepts();
    assert_eq!(output(&run_together(&mut bed, [read])[0]), 5);
    assert_eq!(bed.accepts() - before, 1);
    assert_eq!(bed.values(["a"]), ["1page"]);
}

#[test]
fn program_that_requires_too_many_keys_fails_alone() {
    let mut bed = Bed::new();
    let greedy = program(&["a"], |draft| {
        for number in 0..10_000 {
            draft.require(&format!("k{number}").into(), KeyUse::default());
        }
        Ok(append_to(draft, "a", "!"))
    });
    let [_, greedy, last] = run_together(&mut bed, [append("1"), greedy, append("2")]);
    assert_eq!(
        greedy,
        ClientReply::Failed(InvalidTransaction::TooManyKeys.into())
    );
    assert_eq!(output(&last), 2);
}

#[test]
fn long_program_writes_as_many_keys_as_its_commit_record_holds() {
    // Short keys that follow long ones take the most of the decoder's limit.
    let long = (0..1_900).map(|number| format!("b{number:01023}"));
    let short = (0..).map(|number| format!("c{number}"));
    let mut weight = commit_weight(b"a");
    let fitting = long.chain(short).map(Bytes::from).take_while(|key| {
        weight += commit_weight(key);
        weight <= COMMIT_WEIGHT_MAX
    });
    let fitting: Vec<_> = fitting.collect();
    let write = |keys: Vec<Bytes>| {
        let mut op = program(&["a"], move |draft| {
            for key in &keys {
                draft.require(key, KeyUse::default());
                draft.put(key, "v".into(), Expiry::Default).unwrap();
            }
            Ok(append_to(draft, "a", "!"))
        });
        if let ClientOp::Execute(program) = &mut op {
            let program = Arc::get_mut(program).unwrap();
            (program.is_long, program.limits.key_bytes) = (true, usize::MAX);
        }
        op
    };
    let mut bed = Bed::new();
    assert_eq!(
        bed.run(write([&fitting[..], &["d".into()]].concat())),
        Some(ClientReply::Failed(InvalidTransaction::KeysTooLarge.into()))
    );
    assert_eq!(output(&bed.run(write(fitting)).unwrap()), 1);
    assert_eq!(bed.values(["a", "c0"]), ["!", "v"]);
}

#[test]
fn oversized_program_fails_alone() {
    let mut bed = Bed::new();
    let fill = |bytes: usize| {
        program(&["a", "b"], move |draft| {
            for key in ["a", "b"] {
                draft
                    .put(&key.into(), vec![b'v'; bytes].into(), Expiry::Default)
                    .unwrap();
            }
            Ok(bytes)
        })
    };
    let [_, fits, exceeds, last] =
        run_together(&mut bed, [append("1"), fill(1), fill(3 << 20), append("2")]);
    assert_eq!(
        exceeds,
        ClientReply::Failed(ClientError::InvalidTransaction(
            InvalidTransaction::ValuesTooLarge
        ))
    );
    assert_eq!([&fits, &last].map(output), [1, 2]);
    assert_eq!(bed.values(["a", "b"]), ["v2", "v"]);
}

#[test]
fn unreachable_key_fails_only_its_own_member() {
    let mut bed = Bed::new();
    bed.lose(|message| asks_for(message, "far"));
    let stuck = program(&["a", "far"], |draft| Ok(append_to(draft, "a", "!")));
    let [_, stuck, last] = run_together(&mut bed, [append("1"), stuck, append("2")]);
    assert!(
        matches!(stuck, ClientReply::Failed(error) if !error.may_have_applied()),
        "{stuck:?}"
    );
    assert_eq!(output(&last), 2);
}

#[test]
fn grouped_transactions_get_their_own_results() {
    let mut bed = Bed::new();
    let create = || {
        let condition = Condition {
            if_match: None,
            if_none_match: Some(Tags::Any),
        };
        let update = Update {
            condition,
            ..Update::new(Action::Put)
        };
        transact(&[incr("a"), op("b", TxnAction::Write(update))], None)
    };
    let count = || transact(&[incr("a"), get("c")], None);
    let [_, winner, loser, last] = run_together(&mut bed, [count(), create(), create(), count()]);
    let (winner, last) = (results(Some(winner)), results(Some(last)));
    assert_eq!((winner[0].number, last[0].number), (Some(2), Some(3)));
    assert_ne!(winner[0].digest, last[0].digest);
    let ClientReply::Transacted(TxnOutcome::Failed { failure, .. }) = loser else {
        panic!("{loser:?}");
    };
    assert_eq!(
        (failure.index, failure.cause),
        (1, FailureCause::ConditionFailed(winner[1].digest))
    );
}

#[test]
fn programs_and_single_writes_take_turns() {
    let mut bed = Bed::new();
    let add = || {
        program(&["a"], |draft| {
            let old = draft
                .get(b"a")
                .map_or(0, |it| str::from_utf8(&it.value).unwrap().parse().unwrap());
            draft
                .put(&"a".into(), (old + 1).to_string().into(), Expiry::Default)
                .unwrap();
            Ok(old)
        })
    };
    let kinds: [&dyn Fn() -> ClientOp; 2] = [&add, &|| increment("a")];
    let nodes = bed.cluster.ids();
    let clients: Vec<_> = (0..32)
        .map(|client| (nodes[client / 2 % 4], kinds[client % 2]))
        .collect();
    let counts = bed.repeat(&clients, SECOND);
    assert!(counts.iter().all(|&count| count >= 20), "{counts:?}");
    assert_eq!(
        bed.values(["a"]),
        [counts.iter().sum::<usize>().to_string()]
    );
}

#[test]
fn busy_keys_work_until_the_upgrade_is_finalized() {
    let mut bed = Bed::at(before(Feature::BusyKeys), collect_quickly);
    // An older node could not decode these.
    bed.lose(|message| {
        let text = format!("{message:?}");
        assert!(
            !["Hold", "Held", "Renew", "AbortIfIdle"]
                .iter()
                .any(|it| text.contains(it)),
            "{text}"
        );
        false
    });
    let write = || transact(&[incr("a"), incr("b"), get("c")], None);
    let read = || transact(&[get("a"), get("b")], None);
    let (node, other) = (bed.coordinator, bed.replicas[1]);
    let counts = bed.repeat(
        &[
            (node, &write),
            (node, &write),
            (other, &write),
            (node, &read),
        ],
        SECOND,
    );
    assert!(counts.iter().all(|&count| count > 0), "{counts:?}");
    let total = counts[..3].iter().sum::<usize>().to_string();
    assert_eq!(bed.values(["a", "b"]), [total.clone(), total]);
    assert!(is_committed(bed.run(read()).as_ref()));
}
