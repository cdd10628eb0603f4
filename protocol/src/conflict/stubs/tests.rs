use bytes::Bytes;
use proptest::prelude::*;
use torc_ring::NodeId;

use super::*;
use crate::conflict::lww::merge_picks_first;
use crate::types::hlc::Hlc;
use crate::types::record::Parts;
use crate::types::siblings::{Causal, Content, Dot, Sibling};
use crate::types::version::Version;

fn value(hlc: u64, expiry: Option<u64>, content: &[u8]) -> Record {
    Record::value(Parts {
        version: Version {
            hlc: Hlc(hlc),
            node: NodeId(1),
        },
        expiry,
        content_type: b"",
        value: content,
    })
}

/// Returns the merge of those of four writes whose bit is set. They expire at 1, 2, 3 and never, and the third replaces
/// the first.
fn set(writes: u8) -> Record {
    let dot = |node| Dot {
        node: NodeId(node),
        epoch: 1,
        hlc: Hlc(node),
    };
    let mut all = Siblings::default();
    for node in (1..=4).filter(|node| writes >> (node - 1) & 1 == 1) {
        let sibling = Sibling {
            write: node.into(),
            expiry: (node < 4).then_some(node),
            content: Some(Content {
                content_type: Bytes::new(),
                value: vec![node as u8; 100].into(),
            }),
        };
        let seen: Causal = (node == 3).then(|| dot(1)).into_iter().collect();
        let mut one = Siblings::default();
        one.write(&seen, dot(node), sibling);
        all.merge(one);
    }
    encode(&all)
}

fn merged(a: &Record, b: &Record) -> Record {
    a.clone().merge(b.clone()).expect("one conflict mode")
}

/// Stubs the records at a random time, and replaces the stubs that are early at another.
fn aged(records: impl Strategy<Value = Record>) -> impl Strategy<Value = Record> {
    (records, 0..4_u64, 0..8_u64).prop_map(|(record, horizon, now)| {
        let stubbed = record.with_stubs(horizon).unwrap_or(record);
        stubbed.comparable_at(now)
    })
}

/// Different values share a version, as after a fault.
fn values() -> impl Strategy<Value = Record> {
    aged(
        (0..2_u64, 0..4_u64, 0..3_u8).prop_map(|(hlc, expiry, byte)| match byte {
            0 => Record::tombstone(value(hlc, None, b"").version()),
            _ => value(hlc, Some(expiry), &[byte; 100]),
        }),
    )
}

fn sets() -> impl Strategy<Value = Record> {
    let pair = (
        aged((1..16_u8).prop_map(set)),
        aged((1..16_u8).prop_map(set)),
    );
    let merges = aged(pair.prop_map(|(a, b)| merged(&a, &b)));
    prop_oneof![aged((1..16_u8).prop_map(set)), merges]
}

fn triples() -> impl Strategy<Value = (Record, Record, Record)> {
    prop_oneof![(values(), values(), values()), (sets(), sets(), sets())]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn merge_with_stubs_is_a_semilattice((a, b, c) in triples()) {
        prop_assert_eq!(merged(&a, &b), merged(&b, &a));
        prop_assert_eq!(merged(&merged(&a, &b), &c), merged(&a, &merged(&b, &c)));
        prop_assert_eq!(&merged(&a, &a), &a);
        if let Some(picks_first) = merge_picks_first(a.as_bytes(), b.as_bytes()) {
            prop_assert_eq!(&merged(&a, &b), if picks_first { &a } else { &b });
        }
    }

    #[test]
    fn stub_differs_from_its_value_only_in_content((record, ..) in triples(), now in 1..4_u64) {
        let Some(stub) = record.with_stubs(now) else { return Ok(()) };
        prop_assert_eq!(&Record::parse(stub.as_bytes().clone()), &Ok(stub.clone()));
        prop_assert!(stub.len() < record.len());
        prop_assert_eq!(&merged(&record, &stub), &stub);
        prop_assert_eq!(stub.with_stubs(now), None);
        let seen = |it: &Record| {
            let collected = (it.dead_at(), it.dead_at_with(9));
            (it.digest(), it.digest_at(now), it.summary(now), it.sibling_values(now), collected)
        };
        prop_assert_eq!(seen(&stub), seen(&record));
        // A clock that is behind sees no more.
        prop_assert_eq!(stub.is_visible(0), record.is_visible(now));
        prop_assert_eq!(stub.sibling_values(0), record.sibling_values(now));
    }

    #[test]
    fn stub_wins_only_against_what_its_value_wins_against(a in values(), b in values()) {
        if let Some(stub) = a.with_stubs(9).filter(|_| a != b) {
            prop_assert_eq!(merged(&stub, &b) == b, merged(&a, &b) == b);
        }
    }

    #[test]
    fn early_stub_becomes_a_deletion_that_replicates((record, ..) in triples()) {
        let Some(stub) = record.with_stubs(3) else { return Ok(()) };
        let deleted = stub.without_early_stubs(0).expect("it is early");
        prop_assert_eq!(&Record::parse(deleted.as_bytes().clone()), &Ok(deleted.clone()));
        prop_assert_ne!(deleted.digest(), record.digest());
        prop_assert_ne!(deleted.digest_at(0), record.digest_at(0));
        prop_assert_eq!(&merged(&deleted, &record), &deleted);
        prop_assert_eq!(&merged(&deleted, &stub), &deleted);
        prop_assert_eq!(deleted.without_early_stubs(0), None);
        prop_assert_eq!(stub.without_early_stubs(3), None);
    }
}

#[test]
fn any_flipped_bit_of_a_stub_is_detected() {
    for record in [value(1, Some(1), &[7; 100]), set(0b1011)] {
        let stub = record.with_stubs(1).expect("expired");
        for bit in 0..8 * stub.len() {
            let mut bytes = stub.as_bytes().to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(Record::parse(bytes.into()).is_err(), "bit {bit}");
        }
    }
}

#[test]
fn only_a_value_that_is_larger_than_its_stub_gets_one() {
    let stub_len = |len| Some(value(1, Some(5), &vec![0; len]).with_stubs(5)?.len());
    assert_eq!([stub_len(8), stub_len(9)], [None, Some(44)]);
    assert_eq!(value(1, Some(5), &[0; 100]).with_stubs(4), None);
    assert_eq!(value(1, None, &[0; 100]).with_stubs(u64::MAX), None);
}

#[test]
fn set_is_a_deletion_once_all_its_values_are_stubs() {
    let is_deletion = |micros| set(0b0011).with_stubs(micros).map(|it| it.is_deletion());
    assert_eq!([is_deletion(1), is_deletion(2)], [Some(false), Some(true)]);
}
