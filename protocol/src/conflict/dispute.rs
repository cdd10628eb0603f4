//! Decides a difference between replicas at or below their floor.
//!
//! Replicas with one floor hold the same values up to it. If one has a value that another lacks, then either the first has
//! lost a deletion, or the second has lost the value. The deletion may be collected by now, so only a majority can tell.
//!
//! Invariant: a value is deleted only if more than half of all replicas lack it, each at a floor that covers it.

use torc_ring::NodeId;

use super::register::State;
use super::sibling_set::set_of;
use crate::types::hlc::Hlc;
use crate::types::record::{Kind, Record};
use crate::types::siblings::{Dot, Sibling};
use crate::types::version::Version;

/// A replica's floor, and the record that it shows at that floor.
pub(crate) type Witness<'a> = (Hlc, Option<&'a Record>);

/// The decision about a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Ruling {
    /// Nothing in it was deleted.
    Stands,
    /// The remaining replicas decide.
    Open,
    /// It holds a deleted value. Merging this record removes that value.
    Deleted(Record),
}

/// The replicas that lack a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lacking {
    Minority,
    Unknown,
    Majority,
}

/// Judges a record by the responses of some of a key's `replicas`.
///
/// An expired value is exempt: replicas may have collected it before a higher clock offset revealed it again.
pub(crate) fn judge(record: &Record, witnesses: &[Witness<'_>], replicas: usize) -> Ruling {
    let unheard = replicas.saturating_sub(witnesses.len());
    let weigh = |count: usize| match count {
        _ if 2 * count > replicas => Lacking::Majority,
        1.. if 2 * (count + unheard) > replicas => Lacking::Unknown,
        _ => Lacking::Minority,
    };
    if record.kind() == Kind::Siblings {
        return judge_siblings(record, witnesses, weigh);
    }
    let hlc = record.version().hlc;
    let lacks = |&&(floor, held): &&Witness<'_>| {
        held.is_none() && hlc <= floor && record.dead_at().is_none_or(|at| at > floor)
    };
    // It outranks the record, and the floor hides it at once.
    let node = NodeId(u64::MAX);
    match weigh(witnesses.iter().filter(lacks).count()) {
        Lacking::Minority => Ruling::Stands,
        Lacking::Unknown => Ruling::Open,
        Lacking::Majority if record.kind() == Kind::Register => {
            Ruling::Deleted(State::absent(hlc).to_record(Version { hlc, node }))
        }
        Lacking::Majority => Ruling::Deleted(Record::tombstone(Version { hlc, node })),
    }
}

fn judge_siblings(
    record: &Record,
    witnesses: &[Witness<'_>],
    weigh: impl Fn(usize) -> Lacking,
) -> Ruling {
    let mut set = set_of(Some(record));
    let held: Vec<_> = witnesses.iter().map(|it| (it.0, set_of(it.1))).collect();
    let lacking = |dot: Dot, sibling: &Sibling| {
        let is_expired = |floor: Hlc| sibling.expiry.is_some_and(|at| at <= floor.micros());
        let covering = held
            .iter()
            .filter(|it| dot.hlc <= it.0 && !is_expired(it.0));
        weigh(covering.filter(|it| !it.1.has_dot(dot)).count())
    };
    let has = |wanted| set.siblings().any(|(dot, it)| lacking(dot, it) == wanted);
    if has(Lacking::Unknown) {
        return Ruling::Open;
    }
    if !has(Lacking::Majority) {
        return Ruling::Stands;
    }
    set.retain(|dot, sibling| lacking(dot, sibling) == Lacking::Minority);
    let rest = set.to_record();
    Ruling::Deleted(rest.expect("a subset of an encoded set can be encoded"))
}

/// Returns whether two records hold the same values. Sets may still differ in which collected writes they remember.
pub(crate) fn has_same_values(one: &Record, other: &Record) -> bool {
    if one.kind() != Kind::Siblings {
        return one.digest() == other.digest();
    }
    let (one, other) = (set_of(Some(one)), set_of(Some(other)));
    one.count() == other.count() && one.siblings().all(|(dot, _)| other.has_dot(dot))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::conflict::sibling_set::pack;
    use crate::types::hlc::COUNTER_BITS;
    use crate::types::record::Parts;

    const WRITTEN: Hlc = Hlc(10 << COUNTER_BITS);
    const FLOOR: Hlc = Hlc(20 << COUNTER_BITS);

    /// Returns one value in each conflict mode.
    fn records(expiry: Option<u64>) -> [Record; 3] {
        let version = Version {
            hlc: WRITTEN,
            node: NodeId(7),
        };
        let value = Record::value(Parts {
            version,
            expiry,
            content_type: b"",
            value: b"v",
        });
        let register = Record::register(version, value.dead_at(), Some(&value), None, &[]);
        let set = pack(std::slice::from_ref(&value)).unwrap();
        [value, register, set]
    }

    #[test]
    fn three_replicas_need_two_that_lack_the_value() {
        for record in records(None) {
            let (has, lacks) = ((FLOOR, Some(&record)), (FLOOR, None));
            assert_eq!(judge(&record, &[has], 3), Ruling::Stands);
            assert_eq!(judge(&record, &[has, lacks], 3), Ruling::Open);
            assert_eq!(judge(&record, &[has, lacks], 2), Ruling::Stands);
            assert_eq!(judge(&record, &[has, lacks, has], 3), Ruling::Stands);
            let behind = (Hlc(0), None);
            assert_eq!(judge(&record, &[has, lacks, behind], 3), Ruling::Stands);
            let Ruling::Deleted(deletion) = judge(&record, &[has, lacks, lacks], 3) else {
                panic!("{record:?} stands");
            };
            let merged = record.clone().merge(deletion).unwrap();
            assert_eq!(merged.dead_at(), Some(WRITTEN));
        }
    }

    #[test]
    fn value_that_the_others_may_have_collected_as_expired_stands() {
        for (expiry, stands) in [(20, true), (21, false)] {
            for record in records(Some(expiry)) {
                let witnesses = [(FLOOR, Some(&record)), (FLOOR, None), (FLOOR, None)];
                assert_eq!(judge(&record, &witnesses, 3) == Ruling::Stands, stands);
            }
        }
    }

    proptest! {
        #[test]
        fn further_responses_never_reverse_a_ruling_on_a_dispute(
            replicas in prop::collection::vec((any::<bool>(), any::<bool>()), 1..8),
            mode in 0_usize..3,
        ) {
            let record = &records(None)[mode];
            let witness = |&(covers, has): &(bool, bool)| {
                (if covers { FLOOR } else { Hlc(0) }, has.then_some(record))
            };
            let all: Vec<_> = replicas.iter().map(witness).collect();
            let last = judge(record, &all, all.len());
            prop_assert_ne!(&last, &Ruling::Open);
            let first_lack = all.iter().position(|it| *it == (FLOOR, None));
            for heard in first_lack.map_or(0, |at| at + 1)..all.len() {
                let early = judge(record, &all[..heard], all.len());
                prop_assert!(early == Ruling::Open || early == last);
            }
        }
    }
}
