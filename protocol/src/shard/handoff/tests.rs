use bytes::Bytes;

use super::recipients::recipients;
use super::*;
use crate::fixture::{START, config, key, node_two, tombstone};
use crate::io::shard::View;
use crate::shard::effects::RequestHeader;
use crate::types::hlc::Hlc;
use crate::wire::message::{Refusal, ReplyKind};

const TARGET: NodeId = NodeId(3);

fn store(hints: &mut Hints, cx: &mut Cx<'_>, partition: u64, counted: bool) -> CommitId {
    let fallback = counted.then(|| StandIn {
        node: NodeId(1),
        ask: RequestHeader {
            op: cx.fx.new_op(),
            ring: cx.topo.ring_version(),
            deadline: START.mono.plus(SECOND),
            trace: Bytes::new(),
        },
    });
    hints.store(cx, TARGET, key(partition), tombstone(1), fallback);
    *hints
        .commits
        .keys()
        .next_back()
        .expect("a commit in flight")
}

fn weight() -> u64 {
    let hint = Hint {
        key: key(0),
        record: tombstone(1),
        counted: false,
    };
    hint.weight()
}

#[test]
fn hints_are_stored_by_slot_in_arrival_order() {
    let (mut cx, mut hints) = (node_two(3), Hints::default());
    assert!(!hints.has_writes());
    for partition in [0, 1, 3, 3] {
        store(&mut hints, &mut cx, partition, false);
    }
    assert!(hints.has_writes());
    let places: Vec<HintKey> = hints.commits.values().map(Pending::at).collect();
    assert!(places.iter().map(|at| at.slot).eq([0, 1, 3, 3]));
    assert!(places.is_sorted_by(|a, b| a.seq < b.seq));
    assert_eq!(hints.targets_of(3), [TARGET]);
    assert_eq!(hints.targets_of(2), []);
}

#[test]
fn hints_fill_the_size_limit_exactly() {
    let (mut cx, mut hints) = (node_two(3), Hints::default());
    crate::fixture::edit(&mut cx.topo, |topo| {
        topo.settings.hint_bytes_max = 2 * weight();
    });
    for _ in 0..3 {
        store(&mut hints, &mut cx, 0, false);
    }
    let target = &hints.targets[&TARGET];
    assert_eq!((target.waiting, target.bytes), (2, 2 * weight()));
}

#[test]
fn counted_hints_are_tracked_separately() {
    let (mut cx, mut hints) = (node_two(3), Hints::default());
    for counted in [true, false, true, true] {
        store(&mut hints, &mut cx, 0, counted);
    }
    let at = HintKey {
        target: TARGET,
        slot: 0,
        seq: 0,
    };
    for (counted, left) in [(true, 2), (false, 2), (true, 1)] {
        let weight = weight();
        hints.forget(&mut cx, at, Size { weight, counted });
        assert_eq!(
            (hints.targets[&TARGET].counted, hints.counted),
            (left, left)
        );
    }
}

#[test]
fn failed_hint_is_forgotten_only_if_disk_full() {
    for (error, waiting, cause) in [
        (StoreError::Full, 0, "full"),
        (StoreError::Failed, 1, "storage"),
    ] {
        let (mut cx, mut hints) = (node_two(3), Hints::default());
        let id = store(&mut hints, &mut cx, 0, false);
        assert!(hints.on_committed(&mut cx, id, Err(error)));
        assert_eq!(hints.targets[&TARGET].waiting, waiting);
        let last = crate::fixture::events(cx.fx).pop();
        assert!(matches!(last, Some(Event::HintsDropped { reason, .. }) if reason == cause));
    }
}

#[test]
fn hints_on_disk_are_reported_once_after_a_start() {
    let total = |slot| HintTotal {
        target: TARGET,
        slot,
        count: 2,
        counted: 0,
        bytes: 100,
        last_seq: 2,
        oldest: 0,
    };
    let mut cx = node_two(3);
    let mut hints = Hints::new(&cx.topo.settings, &[total(0), total(1)]);
    hints.housekeeping(&mut cx);
    hints.housekeeping(&mut cx);
    let mut events = crate::fixture::events(cx.fx);
    events.retain(|event| matches!(event, Event::Hints { .. }));
    assert!(
        matches!(
            events[..],
            [Event::Hints {
                target: TARGET,
                waiting: 4,
                bytes: 200
            }]
        ),
        "{events:?}"
    );
}

/// Builds a target with `waiting` pending hints and the given count per slot.
fn waiting(waiting: u64, slots: &[(u8, u64)], delivery: Delivery) -> Hints {
    let slot = |&(index, count): &(u8, u64)| {
        (
            index,
            Slot {
                count,
                ..Slot::EMPTY
            },
        )
    };
    let target = TargetHints {
        waiting,
        slots: slots.iter().map(slot).collect(),
        delivery,
        ..TargetHints::default()
    };
    Hints {
        targets: BTreeMap::from([(TARGET, target)]),
        ..Hints::default()
    }
}

#[test]
fn next_batch_waits_for_previous_and_rate() {
    let reads = |waits, slots: &[(u8, u64)], delivery| {
        let mut hints = waiting(waits, slots, delivery);
        hints.deliver(&mut node_two(3), TARGET);
        hints.reads.values().next().map(|question| question.settled)
    };
    let (now, later) = (START.mono, START.mono.plus(1));
    let flying = |left, resume| Delivery::Flying {
        left,
        failed: false,
        resume,
    };
    let yes = Some(Some(5));
    for (delivery, expected) in [
        (Delivery::Idle, yes),
        (Delivery::Backoff(now), yes),
        (Delivery::Backoff(later), None),
        (Delivery::Reading, None),
        (flying(1, now), None),
        (flying(0, later), None),
        (flying(0, now), yes),
    ] {
        assert_eq!(reads(5, &[(7, 5)], delivery), expected, "{delivery:?}");
    }
    assert_eq!(
        reads(0, &[(7, 5)], Delivery::Idle),
        yes,
        "slot counts take precedence over the total"
    );
    assert_eq!(reads(0, &[], Delivery::Idle), None);
}

#[test]
fn read_during_commit_allows_no_recount() {
    let (mut cx, mut hints) = (node_two(3), Hints::default());
    store(&mut hints, &mut cx, 0, false);
    hints.deliver(&mut cx, TARGET);
    assert!(
        hints
            .reads
            .values()
            .all(|question| question.settled.is_none())
    );
    assert_eq!(hints.reads.len(), 1);
}

#[test]
fn empty_slot_corrects_the_totals() {
    let mut cx = node_two(3);
    let mut hints = waiting(7, &[(1, 4), (2, 3)], Delivery::Idle);
    // Another hint was stored in the second slot after the read was issued.
    for (slot, settled, left, slots) in [(1, 4, 3, 1), (2, 2, 1, 1), (2, 1, 0, 0)] {
        let question = BatchRead {
            target: TARGET,
            slot,
            settled: Some(settled),
        };
        hints.reads.insert(ReadId(u64::from(slot)), question);
        hints.targets.entry(TARGET).or_default().delivery = Delivery::Reading;
        let nothing = Ok(Found::Hints(Vec::new()));
        assert!(hints.on_read(&mut cx, ReadId(u64::from(slot)), &nothing));
        let target = &hints.targets[&TARGET];
        assert_eq!((target.waiting, target.slots.len()), (left, slots));
    }
}

#[test]
fn failed_read_is_retried_after_backoff() {
    let mut cx = node_two(3);
    let mut hints = waiting(1, &[(1, 1)], Delivery::Idle);
    hints.deliver(&mut cx, TARGET);
    let id = *hints.reads.keys().next().expect("a read");
    hints.on_read(&mut cx, id, &Err(StoreError::Failed));
    hints.deliver(&mut cx, TARGET);
    assert!(hints.reads.is_empty());
    cx.now.mono = cx.now.mono.plus(BACKOFF);
    hints.deliver(&mut cx, TARGET);
    assert_eq!(hints.reads.len(), 1);
}

#[test]
fn departed_target_without_hints_is_removed() {
    let mut cx = node_two(3);
    crate::fixture::edit(&mut cx.topo, |topo| {
        topo.dead.insert(TARGET);
    });
    let is_kept = |cx: &mut Cx<'_>, node: u64, waits, slots: &[(u8, u64)], delivery| {
        let mut hints = waiting(waits, slots, delivery);
        let target = hints.targets.remove(&TARGET).expect("a target");
        hints.targets.insert(NodeId(node), target);
        hints.housekeeping(cx);
        !hints.targets.is_empty()
    };
    let later = Delivery::Backoff(START.mono.plus(1));
    assert!(is_kept(&mut cx, 3, 0, &[], Delivery::Idle), "a member");
    assert!(!is_kept(&mut cx, 9, 0, &[], Delivery::Idle));
    assert!(is_kept(&mut cx, 9, 1, &[], Delivery::Idle));
    assert!(is_kept(&mut cx, 9, 0, &[(1, 1)], Delivery::Idle));
    assert!(is_kept(&mut cx, 9, 0, &[], later), "not idle");
}

/// Sends hints with the given versions and counted flags, as if they had been read from disk.
fn sent(cx: &mut Cx<'_>, found: &[(u64, bool)]) -> Hints {
    let mut hints = waiting(
        found.len() as u64,
        &[(0, found.len() as u64)],
        Delivery::Reading,
    );
    let found: Vec<_> = (1..)
        .zip(found)
        .map(|(seq, &(hlc, counted))| {
            let at = HintKey {
                target: TARGET,
                slot: 0,
                seq,
            };
            let hint = Hint {
                key: key(0),
                record: tombstone(hlc),
                counted,
            };
            (at, Some(hint))
        })
        .collect();
    hints.send(cx, TARGET, &found);
    hints
}

#[test]
fn uncounted_hints_expire_and_batches_are_paced() {
    let mut cx = node_two(3);
    crate::fixture::edit(&mut cx.topo, |topo| {
        topo.settings.hint_rate = weight();
    });
    let recent = Hlc::from_micros(START.wall.0).0;
    let hints = sent(&mut cx, &[(1, false), (1, true), (recent, false)]);
    assert_eq!((hints.flights.len(), hints.commits.len()), (2, 1));
    let dropped = hints.commits.values().next();
    assert!(matches!(dropped, Some(Pending::Delete { at, .. }) if at.seq == 1));
    let delivery = hints.targets[&TARGET].delivery;
    let due = START.mono.plus(2 * SECOND);
    assert!(matches!(delivery, Delivery::Flying { left: 2, resume, .. } if resume == due));
    crate::fixture::edit(&mut cx.topo, |topo| {
        topo.clock_fit = false;
    });
    let hints = sent(&mut cx, &[(1, false)]);
    assert_eq!(
        hints.flights.len(),
        1,
        "an untrusted clock expires no hints"
    );
}

#[test]
fn only_a_close_drops_an_uncounted_hint() {
    let recent = Hlc::from_micros(START.wall.0).0;
    for (counted, refusal, dropped) in [
        (false, Refusal::Closed, true),
        (true, Refusal::Closed, false),
        (false, Refusal::Overloaded, false),
    ] {
        let mut cx = node_two(3);
        let mut hints = sent(&mut cx, &[(recent, counted)]);
        let op = *hints.flights.keys().next().expect("a delivery in flight");
        assert!(hints.on_reply(&mut cx, op, TARGET, &ReplyKind::Refused(refusal)));
        assert_eq!(hints.commits.len(), usize::from(dropped), "{refusal:?}");
        assert!(hints.flights.is_empty());
    }
}

#[test]
fn failed_batch_backs_off_after_its_last_hint() {
    let mut cx = node_two(3);
    let recent = Hlc::from_micros(START.wall.0).0;
    let mut hints = sent(&mut cx, &[(recent, false), (recent, false)]);
    let ops: Vec<OpId> = hints.flights.keys().copied().collect();
    assert!(hints.on_timer(&mut cx, ops[0]));
    assert!(!hints.on_timer(&mut cx, ops[0]), "already ended");
    let delivery = |hints: &Hints| hints.targets[&TARGET].delivery;
    assert!(matches!(delivery(&hints), Delivery::Flying { left: 1, .. }));
    // The other delivery times out at its deadline.
    cx.now.mono = START.mono.plus(DELIVERY_DEADLINE - 1);
    hints.housekeeping(&mut cx);
    assert_eq!(hints.flights.len(), 1);
    cx.now.mono = START.mono.plus(DELIVERY_DEADLINE);
    hints.housekeeping(&mut cx);
    assert_eq!(hints.flights.len(), 0);
    let until = cx.now.mono.plus(BACKOFF);
    assert!(matches!(delivery(&hints), Delivery::Backoff(at) if at == until));
}

#[test]
fn hint_is_kept_for_a_target_that_has_just_died() {
    let mut cx = node_two(3);
    crate::fixture::edit(&mut cx.topo, |topo| {
        let version = torc_ring::Feature::AbsentMembers.version();
        topo.view = Some(View::new(config(3).finalized(version)));
        topo.dead.insert(TARGET);
    });
    assert_eq!(recipients(cx.topo, TARGET, &key(0)), [TARGET]);
}

#[test]
fn hints_for_removed_node_go_to_other_replicas() {
    let mut cx = node_two(3);
    assert_eq!(recipients(cx.topo, TARGET, &key(0)), [TARGET]);
    let mut removal = config(3);
    removal.target = Some(removal.current[..2].to_vec());
    removal.abandoned = vec![TARGET];
    crate::fixture::edit(&mut cx.topo, |topo| {
        topo.view = Some(View::new(removal));
    });
    let mut found = recipients(cx.topo, TARGET, &key(0));
    found.sort_unstable();
    assert_eq!(found, [NodeId(1), NodeId(2)]);
}

#[test]
fn replacement_keeps_the_time_of_the_oldest_write() {
    let (mut cx, mut hints) = (node_two(3), Hints::default());
    crate::fixture::edit(&mut cx.topo, |topo| {
        topo.dead.insert(TARGET);
    });
    for earlier in [2, 3, 1] {
        let written = Hlc::from_micros(START.wall.0 - earlier * SECOND);
        hints.store(&mut cx, TARGET, key(0), tombstone(written.0), None);
        while let Some(&id) = hints.commits.keys().next() {
            hints.on_committed(&mut cx, id, Ok(()));
        }
    }
    assert_eq!(hints.targets[&TARGET].waiting, 1);
    assert!(hints.oldest().eq([(TARGET, START.wall.0 - 3 * SECOND)]));
}

#[test]
fn hint_is_not_sent_before_its_commit_is_reported() {
    let (mut cx, mut hints) = (node_two(3), Hints::default());
    let commit = store(&mut hints, &mut cx, 0, true);
    hints.deliver(&mut cx, TARGET);
    let hint = Hint {
        key: key(0),
        record: tombstone(1),
        counted: true,
    };
    let found = Found::Hints(vec![(hints.commits[&commit].at(), Some(hint))]);
    let read = *hints.reads.keys().next().expect("a read");
    hints.on_read(&mut cx, read, &Ok(found));
    assert!(hints.flights.is_empty());
}
