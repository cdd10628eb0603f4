//! Named counters for a run in progress.

use crate::Counts;

/// The counters. Frequent names move to the front. Names are compared by address, so one name may appear twice.
#[derive(Debug, Default)]
pub(crate) struct Tally(Vec<(&'static str, u64)>);

impl Tally {
    pub(crate) fn count(&mut self, name: &'static str) {
        match self
            .0
            .iter()
            .position(|(known, _)| std::ptr::eq(*known, name))
        {
            Some(at) => {
                self.0[at].1 += 1;
                self.0.swap(at, at / 2);
            }
            None => self.0.push((name, 1)),
        }
    }

    /// Returns the count for this name.
    pub(crate) fn of(&self, name: &str) -> u64 {
        let named = self.0.iter().filter(|(known, _)| *known == name);
        named.map(|(_, count)| count).sum()
    }

    /// Returns all counts by name.
    pub(crate) fn into_counts(self) -> Counts {
        let mut counts = Counts::new();
        for (name, count) in self.0 {
            *counts.entry(name).or_default() += count;
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_names_at_different_addresses_share_a_count() {
        let mut tally = Tally::default();
        let other: &'static str = &"xab"[1..];
        for name in ["c", "ab", "ab", "d", "c"] {
            tally.count(name);
        }
        tally.count(other);
        assert_eq!((tally.of("ab"), tally.of("c"), tally.of("e")), (3, 2, 0));
        let all = Counts::from([("ab", 3), ("c", 2), ("d", 1)]);
        assert_eq!(tally.into_counts(), all);
    }
}
