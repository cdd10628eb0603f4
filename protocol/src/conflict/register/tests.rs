use proptest::prelude::*;

use super::state::RECEIPTS_MAX;
use super::*;
use crate::types::time::SECOND;

const START: u64 = 1_000 * SECOND;
const SKEW: u64 = 10 * SECOND;

fn at(elapsed: u64) -> RoundContext {
    RoundContext {
        wall: START + elapsed,
        hlc: Hlc::from_micros(START + elapsed),
        skew_max: SKEW,
        revision_floor: 0,
        default_ttl_ms: None,
    }
}

fn id(node: u64, number: u64, oldest_open: u64) -> UpdateId {
    let version = Version {
        hlc: at(number).hlc,
        node: NodeId(node),
    };
    UpdateId {
        version,
        oldest_open: at(oldest_open).hlc,
    }
}

fn put(value: &'static str) -> Update {
    Update {
        value: value.into(),
        ..Update::new(Action::Put)
    }
}

fn incr(delta: i64, idempotency_key: Option<u64>) -> Update {
    Update {
        idempotency_key,
        ..Update::new(Action::Increment(delta))
    }
}

fn expire(expiry: Expiry) -> Update {
    Update {
        expiry,
        ..Update::new(Action::Expire)
    }
}

fn holding(update: &Update) -> State {
    let mut state = State::absent(Hlc(0));
    state.apply_keyed(update, &at(0));
    state
}

fn revision_of(state: &State) -> u64 {
    revision(state.current().unwrap().digest())
}

fn record_of(state: &State) -> Record {
    state.to_record(first_ballot(Hlc(1), NodeId(1)))
}

#[test]
fn no_rival_ballot_lies_between_consecutive_rounds() {
    let first = first_ballot(Hlc(7), NodeId(4));
    let rounds: Vec<_> = std::iter::successors(Some(first), |b| next_ballot(*b)).collect();
    assert!(rounds.is_sorted() && rounds.len() == 256);
    assert!(rounds[255] < first_ballot(Hlc(7), NodeId(5)));
}

#[test]
fn a_failed_increment_changes_nothing() {
    for (value, delta, outcome) in [
        ("", 1, Outcome::NotANumber),
        ("1.5", 1, Outcome::NotANumber),
        ("9223372036854775808", -1, Outcome::NotANumber),
        ("9223372036854775807\n", 1, Outcome::Overflow),
        ("-2", i64::MIN, Outcome::Overflow),
    ] {
        let mut state = holding(&put(value));
        assert_eq!(state.apply_keyed(&incr(delta, None), &at(1)), outcome);
        assert_eq!(state, holding(&put(value)));
    }
}

#[test]
fn an_increment_keeps_the_expiry_and_starts_again_after_it() {
    let mut state = holding(&Update {
        expiry: Expiry::After(1_000),
        ..put("5")
    });
    assert!(matches!(
        state.apply_keyed(&incr(1, None), &at(9)),
        Outcome::Counted(_, 6)
    ));
    state.expire(&at(SECOND));
    // A proposer with a slower clock does not bring the value back.
    assert!(matches!(
        state.apply_keyed(&incr(1, None), &at(9)),
        Outcome::Counted(_, 1)
    ));
}

#[test]
fn a_failed_condition_still_fails_when_its_duplicate_arrives_after_a_delete() {
    let mut state = holding(&put("taken"));
    let mut create = put("mine");
    create.condition.if_none_match = Some(Tags::Any);
    let failed = Some(Outcome::ConditionFailed(
        state.current().map(Record::digest),
    ));
    assert_eq!(state.apply(id(1, 1, 1), &create, &at(1)), failed);
    state.apply(id(2, 2, 2), &Update::new(Action::Delete), &at(2));
    assert_eq!(state.apply(id(1, 1, 1), &create, &at(3)), failed);
}

#[test]
fn an_update_whose_receipt_is_gone_has_an_unknown_outcome() {
    let add = incr(1, None);
    let mut applied = State::absent(Hlc(0));
    applied.apply(id(1, 1, 1), &add, &at(1));

    let (mut crowded, mut aged, mut deleted) = (applied.clone(), applied.clone(), applied);
    for number in 0..RECEIPTS_MAX as u64 {
        crowded.apply(id(2, 2 + number, 2), &add, &at(2));
    }
    aged.expire(&at(IDEMPOTENCY_WINDOW + SKEW + 1));
    deleted.apply_keyed(&Update::new(Action::Delete), &at(0));
    let collected = State::absent(record_of(&deleted).dead_at().unwrap());
    for mut state in [crowded, aged, collected] {
        let before = state.clone();
        assert_eq!(state.apply(id(1, 1, 1), &add, &at(5)), None);
        assert_eq!(state, before);
    }
}

#[test]
fn idempotency_keys_outlast_their_window_even_when_the_register_is_full() {
    let mut state = State::absent(Hlc(0));
    let first = state.apply_keyed(&incr(1, Some(0)), &at(0));
    for key in 1..IDEMPOTENCY_KEYS_MAX as u64 {
        state.apply_keyed(&incr(1, Some(key)), &at(0));
    }
    state.apply_keyed(&Update::new(Action::Delete), &at(0));
    assert!(record_of(&state).dead_at() >= Some(at(IDEMPOTENCY_WINDOW).hlc));

    let mut state = State::decode(&record_of(&state)).unwrap();
    let (late, another) = (at(IDEMPOTENCY_WINDOW + SKEW), incr(1, Some(u64::MAX)));
    state.expire(&late);
    assert_eq!(state.apply_keyed(&another, &late), Outcome::TooManyKeys);
    assert_eq!(state.apply_keyed(&incr(1, Some(0)), &late), first);
    assert_eq!(
        state.apply_keyed(&incr(2, Some(0)), &late),
        Outcome::KeyReused
    );
    state.expire(&at(IDEMPOTENCY_WINDOW + SKEW + 1));
    assert!(matches!(
        state.apply_keyed(&another, &late),
        Outcome::Counted(_, 1)
    ));
}

#[test]
fn revisions_rise_above_the_floor_and_delay_collection() {
    let mut state = holding(&put("a"));
    let restored = RoundContext {
        revision_floor: 2 * START,
        ..at(0)
    };
    state.apply_keyed(&put("b"), &restored);
    assert_eq!(revision_of(&state), 2 * START + 1);
    assert_eq!(record_of(&state).dead_at(), None);
    state.apply_keyed(&Update::new(Action::Delete), &at(0));
    assert_eq!(revision_of(&state), 2 * START + 2);
    assert!(record_of(&state).dead_at().unwrap().micros() > revision_of(&state));
}

#[test]
fn expire_checks_existence_before_its_condition() {
    let mut renew = expire(Expiry::After(1_000));
    renew.condition.if_match = Some(Tags::OneOf(Vec::new()));
    let mut state = holding(&put("a"));
    let current = state.current().map(Record::digest);
    assert_eq!(
        state.apply_keyed(&renew, &at(1)),
        Outcome::ConditionFailed(current)
    );
    state.apply_keyed(&Update::new(Action::Delete), &at(2));
    assert_eq!(state.apply_keyed(&renew, &at(3)), Outcome::Absent);
}

#[test]
fn a_retried_expire_keeps_its_first_outcome() {
    let keyed = |key, ms| Update {
        idempotency_key: Some(key),
        ..expire(Expiry::After(ms))
    };
    let mut state = State::absent(Hlc(0));
    assert_eq!(state.apply_keyed(&keyed(1, 5), &at(0)), Outcome::Absent);
    state.apply_keyed(&put("a"), &at(1));
    let renewed = state.apply_keyed(&keyed(2, 5), &at(2));

    let mut state = State::decode(&record_of(&state)).unwrap();
    assert_eq!(state.apply_keyed(&keyed(1, 5), &at(3)), Outcome::Absent);
    assert_eq!(state.apply_keyed(&keyed(2, 5), &at(3)), renewed);
    assert_eq!(state.apply_keyed(&keyed(2, 6), &at(3)), Outcome::KeyReused);
    assert_eq!(state.current().unwrap().expiry(), Some(START + 5_002));
}

proptest! {
    #[test]
    fn expiry_updates_match_a_model(
        default_ttl_ms in prop::option::of(1..6_u64),
        steps in prop::collection::vec(
            (0..4_u8, prop::option::of(1..6_u64), any::<bool>(), 0..3_000_u64),
            1..60,
        ),
    ) {
        let (mut state, mut elapsed, mut last_revision) = (State::absent(Hlc(0)), 0, 0);
        // The key's number, content type and expiry.
        let mut model: Option<(i64, &str, Option<u64>)> = None;
        for (kind, ttl_ms, keep_ttl, pause) in steps {
            elapsed += pause;
            let context = RoundContext { default_ttl_ms, ..at(elapsed) };
            let after = |ms: u64| context.wall + ms * 1_000;
            let old = model.filter(|(.., expiry)| expiry.is_none_or(|at| at > context.wall));
            let keeps = keep_ttl || (kind == 1 && ttl_ms.is_none());
            let expiry = match old {
                Some((.., expiry)) if keeps => expiry,
                _ => ttl_ms.or(default_ttl_ms).map(after),
            };
            let with_ttl = |mut update: Update| {
                update.expiry = ttl_ms.map_or(Expiry::Default, Expiry::After);
                if keep_ttl { update.keeping_ttl().unwrap() } else { update }
            };
            let update;
            (update, model) = match kind {
                0 => (
                    with_ttl(Update { content_type: "a/b".into(), ..put("7") }),
                    Some((7, "a/b", expiry)),
                ),
                1 => {
                    let (number, media, _) = old.unwrap_or((0, "text/plain", None));
                    (with_ttl(incr(1, None)), Some((number + 1, media, expiry)))
                }
                2 => (
                    expire(ttl_ms.map_or(Expiry::At(0), Expiry::After)),
                    old.map(|(number, media, _)| (number, media, ttl_ms.map(after))),
                ),
                _ => (Update::new(Action::Delete), None),
            };
            state.expire(&context);
            match state.apply_keyed(&update, &context) {
                Outcome::Written(digest) | Outcome::Counted(digest, _) => {
                    prop_assert!(revision(digest) > last_revision && (kind != 2 || old.is_some()));
                    last_revision = revision(digest);
                }
                other => prop_assert_eq!((other, kind, old), (Outcome::Absent, 2, None)),
            }
            let value = state.current().filter(|record| record.is_visible(0));
            prop_assert_eq!(
                value.map(|it| (it.value_bytes(), it.content_type(), it.expiry())),
                model.map(|(number, media, expiry)| (number.to_string().into(), media.as_bytes(), expiry))
            );
        }
    }

    #[test]
    fn duplicates_in_any_order_are_applied_at_most_once(
        arrivals in prop::collection::vec((1..4_u64, 3..12_u64), 1..80),
    ) {
        let mut state = State::absent(Hlc(0));
        let mut outcomes = std::collections::BTreeMap::new();
        for (node, number) in arrivals {
            if let Some(outcome) = state.apply(id(node, number, number - node), &incr(1, None), &at(0)) {
                prop_assert_eq!(*outcomes.entry((node, number)).or_insert(outcome), outcome);
            }
            let stored = Record::parse(record_of(&state).as_bytes().clone()).unwrap();
            prop_assert_eq!(&State::decode(&stored).unwrap(), &state);
        }
        prop_assert_eq!(state.current().unwrap().value_bytes(), outcomes.len().to_string());
    }
}
