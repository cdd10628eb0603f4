//! Rules for the sibling sets of `siblings` buckets: writes, limits, and the meaning of a floor.
//!
//! A replica with floor F has seen every dot up to F. So a value with such a dot that the replica does
//! not hold has been replaced, even if the record that said so was collected.

use bytes::Bytes;

use crate::types::context::CONTEXT_DOTS_MAX;
use crate::types::hlc::Hlc;
use crate::types::record::{Kind, Parts, Record};
use crate::types::siblings::{Causal, Content, Dot, Sibling, SiblingLimit, Siblings};
use crate::types::version::Version;

/// Number of recent entries in a client's context, in addition to those of the live values.
const RECENT_DOTS: usize = 16;

impl Record {
    /// Returns the live values of a sibling set as plain records, oldest first.
    #[must_use]
    pub fn sibling_values(&self, micros: u64) -> Vec<Self> {
        let set = set_of(Some(self));
        let plain = |(dot, sibling): (Dot, &Sibling)| {
            let Content {
                content_type,
                value,
            } = sibling.content.as_ref()?;
            Some(Self::value(Parts {
                version: dot.version(),
                expiry: sibling.expiry,
                content_type,
                value,
            }))
        };
        let mut values: Vec<Self> = set.visible(micros).filter_map(plain).collect();
        values.sort_by_key(Self::version);
        values
    }

    /// Returns whether a sibling set still stores a value that has expired.
    #[must_use]
    pub fn has_expired_sibling(&self, micros: u64) -> bool {
        set_of(Some(self))
            .siblings()
            .any(|(_, sibling)| sibling.expiry.is_some_and(|at| at <= micros))
    }

    /// Returns the context for a reader of a sibling set. To fit in a header, it omits old entries
    /// that cover no stored value; the set itself keeps them.
    #[must_use]
    pub fn sibling_context(&self) -> Causal {
        let set = set_of(Some(self));
        let mut entries: Vec<Dot> = set.context().dots().collect();
        entries.sort_by_key(|dot| std::cmp::Reverse(dot.hlc));
        let stored: Causal = set.siblings().map(|(dot, _)| dot).collect();
        let is_needed = |&(rank, entry): &(usize, Dot)| {
            rank < RECENT_DOTS
                || stored.covers(Dot {
                    hlc: Hlc(0),
                    ..entry
                })
        };
        entries
            .into_iter()
            .enumerate()
            .filter(is_needed)
            .map(|(_, entry)| entry)
            .take(CONTEXT_DOTS_MAX)
            .collect()
    }
}

/// Decodes a sibling set. Anything else counts as the empty set.
pub(crate) fn set_of(record: Option<&Record>) -> Siblings {
    record
        .and_then(|record| Siblings::read(record).ok())
        .unwrap_or_default()
}

/// Returns the sibling for a client's value or tombstone.
fn sibling_of(write: &Record) -> Sibling {
    let id = write.version();
    Sibling {
        write: (u128::from(id.hlc.0) << 64) | u128::from(id.node.0),
        expiry: write.expiry(),
        content: (write.kind() == Kind::Value).then(|| Content {
            content_type: Bytes::copy_from_slice(write.content_type()),
            value: write.value_bytes(),
        }),
    }
}

/// Returns one record that carries several values to their minter, or `None` if they do not fit. Its dots only keep
/// the values in order; the minter replaces them.
pub(crate) fn pack(values: &[Record]) -> Option<Record> {
    let mut set = Siblings::default();
    for value in values {
        let Version { hlc, node } = value.version();
        let epoch = 0;
        set.add(Dot { node, epoch, hlc }, sibling_of(value));
    }
    set.to_record().ok()
}

/// Returns the set after a client's value or tombstone, or after the values from [`pack`], which get consecutive dots
/// from `dot` on. Returns `None` if that would exceed a limit.
/// A merge may exceed the limits, so a write that does not grow the set is always allowed.
pub(crate) fn after_write(
    before: &Siblings,
    seen: &Causal,
    mut dot: Dot,
    write: &Record,
    limit: SiblingLimit,
) -> Option<Siblings> {
    let (first, more) = if write.kind() == Kind::Siblings {
        let packed = set_of(Some(write));
        let mut values = packed.siblings().map(|(_, sibling)| sibling.clone());
        (values.next()?, values.collect())
    } else {
        (sibling_of(write), Vec::new())
    };
    let mut after = before.clone();
    if !before.holds(first.write) {
        after.write(seen, dot, first);
        for sibling in more {
            dot.hlc = Hlc(dot.hlc.0.saturating_add(1));
            after.add(dot, sibling);
        }
    }
    // The context records a deletion.
    after.retain(|_, sibling| sibling.content.is_some());
    let (count_max, bytes_max) = limit.count_and_bytes();
    let fits = after.count() <= before.count().max(count_max)
        && after.value_bytes() <= before.value_bytes().max(bytes_max);
    fits.then_some(after)
}

/// Removes the values up to `floor` that are in none of `witnesses`, the states of replicas with that
/// floor. Returns a record of another kind unchanged.
pub(crate) fn without_collected<'a>(
    record: &Record,
    floor: Hlc,
    witnesses: impl IntoIterator<Item = &'a Record>,
) -> Record {
    let mut set = set_of(Some(record));
    let witnesses: Vec<Siblings> = witnesses
        .into_iter()
        .map(|witness| set_of(Some(witness)))
        .collect();
    let before = set.count();
    set.retain(|dot, _| dot.hlc > floor || witnesses.iter().any(|witness| witness.has_dot(dot)));
    if set.count() == before {
        return record.clone();
    }
    set.to_record()
        .expect("a subset of an encoded set can be encoded")
}

/// Returns the lowest floor at which a merge with this set could be dead. Two live sets can merge into
/// a dead one, but only if the newest write of one of them is a deletion or expires.
pub(crate) fn may_die_at(record: &Record) -> Option<Hlc> {
    let mut set = Siblings::read(record).ok()?;
    set.retain(|dot, sibling| dot.version() == record.version() && sibling.expiry.is_none());
    (set.count() == 0).then_some(record.version().hlc)
}
