//! A bounded histogram of the times at which records become collectable.

use std::collections::BTreeMap;

use crate::types::hlc::Hlc;
use crate::types::time::SECOND;

/// Maximum number of histogram buckets per partition. Beyond it, the two closest are merged.
const SLOTS_MAX: usize = 32;

/// Histogram resolution, in microseconds.
const SLOT: u64 = SECOND;

/// Approximate counts of records by the floor at which they are dead. Each key is its bucket's upper bound.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ages(BTreeMap<u64, u64>);

impl Ages {
    pub(crate) fn add(&mut self, dead_at: Hlc, count: u64) {
        let slot = dead_at.micros().div_ceil(SLOT).saturating_mul(SLOT);
        *self.0.entry(slot).or_default() += count;
        if self.0.len() > SLOTS_MAX {
            self.join_nearest();
        }
        assert!(self.0.len() <= SLOTS_MAX, "the histogram is bounded");
    }

    pub(crate) fn add_all(&mut self, other: &Self) {
        for (&at, &count) in &other.0 {
            self.add(Hlc::from_micros(at), count);
        }
    }

    pub(crate) fn join_nearest(&mut self) {
        let moments = self.0.keys().zip(self.0.keys().skip(1));
        let nearest = moments.min_by_key(|&(earlier, later)| later - earlier);
        let Some((&earlier, &later)) = nearest else {
            return;
        };
        let count = self.0.remove(&earlier).unwrap_or_default();
        *self.0.entry(later).or_default() += count;
    }

    /// Returns the number of records that are dead at `floor`.
    pub(crate) fn upto(&self, floor: Hlc) -> u64 {
        self.0
            .range(..=floor.micros())
            .map(|(_, count)| count)
            .sum()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn all(&self) -> u64 {
        self.0.values().sum()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn histogram_keeps_total_and_rounds_up(
            moments in prop::collection::vec(0_u64..1 << 40, 0..300),
            floor in 0_u64..1 << 40,
        ) {
            let mut ages = Ages::default();
            for &at in &moments {
                ages.add(Hlc::from_micros(at), 1);
            }
            prop_assert_eq!(ages.all(), moments.len() as u64);
            prop_assert!(ages.0.len() <= SLOTS_MAX);
            let old = moments.iter().filter(|&&at| at <= floor).count() as u64;
            prop_assert!(ages.upto(Hlc::from_micros(floor)) <= old);
            prop_assert_eq!(ages.upto(Hlc(u64::MAX)), ages.all());
        }
    }

    #[test]
    fn overflow_merges_the_two_closest_buckets() {
        let mut ages = Ages::default();
        // All times are far apart, except for one pair.
        let moments = (0..=SLOTS_MAX as u64).map(|at| if at == 7 { 6 * 100 + 1 } else { at * 100 });
        for at in moments {
            ages.add(Hlc::from_micros(at * SLOT), 1);
        }
        assert_eq!(ages.0.len(), SLOTS_MAX);
        assert_eq!(ages.0.get(&(601 * SLOT)), Some(&2));
    }
}
