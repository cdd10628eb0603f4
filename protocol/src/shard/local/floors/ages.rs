//! A bounded histogram of the times at which records become collectable.

use bytes::{Buf, BufMut};

use crate::types::hlc::Hlc;
use crate::types::time::SECOND;

/// Maximum number of histogram buckets per partition. Beyond it, the two closest are merged.
const SLOTS_MAX: usize = 32;

/// Histogram resolution, in microseconds.
const SLOT: u64 = SECOND;

/// A number of records, and the bytes of their keys and encodings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Size {
    pub(crate) records: u64,
    pub(crate) bytes: u64,
}

impl Size {
    pub(crate) fn add(&mut self, other: Self) {
        self.records += other.records;
        self.bytes += other.bytes;
    }

    pub(crate) fn of_record(bytes: usize) -> Self {
        let (records, bytes) = (1, bytes as u64);
        Self { records, bytes }
    }

    pub(super) fn encode(self, out: &mut impl BufMut) {
        out.put_u64(self.records);
        out.put_u64(self.bytes);
    }

    pub(super) fn decode(input: &mut &[u8]) -> Option<Self> {
        let (records, bytes) = (input.try_get_u64().ok()?, input.try_get_u64().ok()?);
        Some(Self { records, bytes })
    }
}

/// The records from one time to another. Both are times of counted records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Slot {
    first: Hlc,
    last: Hlc,
    size: Size,
}

/// Approximate sizes of records by time. The slots are in order, and do not overlap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ages(Vec<Slot>);

impl Ages {
    pub(crate) fn add(&mut self, at: Hlc, size: Size) {
        let second = |time: Hlc| time.micros() / SLOT;
        let index = self.0.partition_point(|it| second(it.last) < second(at));
        match self.0.get_mut(index) {
            Some(slot) if second(slot.first) <= second(at) => {
                (slot.first, slot.last) = (slot.first.min(at), slot.last.max(at));
                slot.size.add(size);
            }
            _ => {
                let (first, last) = (at, at);
                self.0.insert(index, Slot { first, last, size });
            }
        }
        if self.0.len() > SLOTS_MAX {
            let span = |&index: &usize| self.0[index].last.0 - self.0[index - 1].first.0;
            if let Some(index) = (1..self.0.len()).min_by_key(span) {
                self.join_with_previous(index);
            }
        }
        assert!(self.0.len() <= SLOTS_MAX, "the histogram is bounded");
    }

    fn join_with_previous(&mut self, index: usize) {
        let later = self.0.remove(index);
        let slot = &mut self.0[index - 1];
        slot.last = later.last;
        slot.size.add(later.size);
    }

    /// Merges the slots up to `floor`, which leaves the resolution to later times.
    pub(crate) fn join_upto(&mut self, floor: Hlc) {
        while self.0.get(1).is_some_and(|slot| slot.last <= floor) {
            self.join_with_previous(1);
        }
    }

    /// Returns the size of the records whose time is certainly at most `time`.
    pub(crate) fn upto(&self, time: Hlc) -> Size {
        let mut sum = Size::default();
        for slot in self.0.iter().take_while(|slot| slot.last <= time) {
            sum.add(slot.size);
        }
        sum
    }

    pub(crate) fn all(&self) -> Size {
        self.upto(Hlc(u64::MAX))
    }

    pub(crate) fn first(&self) -> Option<Hlc> {
        self.0.first().map(|slot| slot.first)
    }

    pub(crate) fn last(&self) -> Option<Hlc> {
        self.0.last().map(|slot| slot.last)
    }

    /// Returns the lowest time above `floor` that a record is known to have.
    pub(crate) fn first_above(&self, floor: Hlc) -> Option<Hlc> {
        let mut times = self.0.iter().flat_map(|slot| [slot.first, slot.last]);
        times.find(|&time| time > floor)
    }

    /// Returns whether a record may have a time above `floor` and up to `to`.
    pub(crate) fn may_have_between(&self, floor: Hlc, to: Hlc) -> bool {
        to > floor && self.0.iter().any(|it| it.last > floor && it.first <= to)
    }

    pub(super) fn encode(&self, out: &mut impl BufMut) {
        out.put_u8(self.0.len() as u8);
        for slot in &self.0 {
            out.put_u64(slot.first.0);
            out.put_u64(slot.last.0);
            slot.size.encode(out);
        }
    }

    pub(super) fn decode(input: &mut &[u8]) -> Option<Self> {
        let slots = (0..input.try_get_u8().ok()?).map(|_| {
            Some(Slot {
                first: Hlc(input.try_get_u64().ok()?),
                last: Hlc(input.try_get_u64().ok()?),
                size: Size::decode(input)?,
            })
        });
        let slots: Vec<Slot> = slots.collect::<Option<_>>()?;
        let times = slots.iter().flat_map(|slot| [slot.first, slot.last]);
        (slots.len() <= SLOTS_MAX && times.is_sorted()).then_some(Self(slots))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn histogram_keeps_total_and_forgets_no_time(
            moments in prop::collection::vec(0_u64..1 << 28, 0..300),
            floor in 0_u64..1 << 28,
        ) {
            let (mut ages, floor) = (Ages::default(), Hlc::from_micros(floor));
            let moments: Vec<Hlc> = moments.into_iter().map(Hlc::from_micros).collect();
            for &at in &moments {
                ages.add(at, Size::of_record(2));
            }
            ages.join_upto(floor);
            let records = moments.len() as u64;
            prop_assert_eq!(ages.all(), Size { records, bytes: 2 * records });
            prop_assert_eq!(ages.first(), moments.iter().copied().min());
            let (old, young): (Vec<Hlc>, Vec<Hlc>) = moments.iter().partition(|&&at| at <= floor);
            prop_assert!(ages.upto(floor).records <= old.len() as u64);
            prop_assert!(young.iter().all(|&at| ages.may_have_between(floor, at)));
            prop_assert_eq!(ages.may_have_between(floor, Hlc(u64::MAX)), !young.is_empty());
            prop_assert!(ages.first_above(floor).is_none_or(|at| young.contains(&at)));
            let mut encoded = Vec::new();
            ages.encode(&mut encoded);
            prop_assert_eq!(Ages::decode(&mut &encoded[..]), Some(ages));
        }
    }

    #[test]
    fn overflow_merges_the_two_closest_buckets() {
        let mut ages = Ages::default();
        // All times are far apart, except for one pair.
        let moments = (0..=SLOTS_MAX as u64).map(|at| if at == 7 { 6 * 100 + 1 } else { at * 100 });
        for at in moments {
            ages.add(Hlc::from_micros(at * SLOT), Size::of_record(1));
        }
        assert_eq!(ages.0.len(), SLOTS_MAX);
        let upto = |seconds| ages.upto(Hlc::from_micros(seconds * SLOT)).records;
        assert_eq!([600, 601].map(upto), [6, 8]);
    }
}
