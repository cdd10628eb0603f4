//! Ranges of records, in the order in which a node stores them: by bucket, and then by token.

use serde::{Deserialize, Serialize};

use crate::config::BucketId;
use crate::placement::token::{PartitionId, Token};

/// The most ranges in a [`Spans`], which bounds a config's size.
pub const SPANS_MAX: usize = 1_024;
/// The encoded size of one end of a range: bucket u32, token u64.
const PLACE_LEN: usize = 12;

/// A position among a node's records.
pub type Place = (BucketId, Token);

/// A range of records, with both ends included. It may cross buckets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[allow(missing_docs)] // the two ends
pub struct Span {
    pub first: Place,
    pub last: Place,
}

impl Span {
    /// Returns the range of a bucket's records.
    #[must_use]
    pub fn of_bucket(bucket: BucketId) -> Self {
        Self {
            first: (bucket, Token(0)),
            last: (bucket, Token(u64::MAX)),
        }
    }

    /// Returns the range of one partition of a bucket.
    #[must_use]
    pub fn of_partition(bucket: BucketId, partition: PartitionId, bits: u8) -> Self {
        Self {
            first: (bucket, partition.first_token(bits)),
            last: (bucket, partition.last_token(bits)),
        }
    }

    fn intersection(self, other: Self) -> Option<Self> {
        let (first, last) = (self.first.max(other.first), self.last.min(other.last));
        (first <= last).then_some(Self { first, last })
    }
}

fn number((bucket, token): Place) -> u128 {
    u128::from(bucket.0) << 64 | u128::from(token.0)
}

/// A set of records, as sorted and disjoint ranges. Beyond [`SPANS_MAX`], it grows to join the two closest ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spans(Vec<Span>);

impl Spans {
    /// Returns the ranges, in order.
    pub fn iter(&self) -> impl Iterator<Item = Span> {
        self.0.iter().copied()
    }

    /// Returns whether it has no range.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the ranges are in order, disjoint and few enough. A decoded set must be checked.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.0.len() <= SPANS_MAX
            && self.0.iter().all(|it| it.first <= it.last)
            && self.0.windows(2).all(|it| it[0].last < it[1].first)
    }

    /// Adds a range.
    pub fn insert(&mut self, mut span: Span) {
        self.0.retain(|other| {
            let is_apart = number(other.last) + 1 < number(span.first)
                || number(span.last) + 1 < number(other.first);
            if !is_apart {
                (span.first, span.last) = (span.first.min(other.first), span.last.max(other.last));
            }
            is_apart
        });
        self.0.insert(self.0.partition_point(|it| *it < span), span);
        let distance = |&at: &usize| number(self.0[at].first) - number(self.0[at - 1].last);
        if self.0.len() > SPANS_MAX
            && let Some(at) = (1..self.0.len()).min_by_key(distance)
        {
            self.0[at - 1].last = self.0.remove(at).last;
        }
    }

    /// Returns the parts of the ranges that lie inside `bounds`.
    pub fn within(&self, bounds: Span) -> impl Iterator<Item = Span> {
        let start = self.0.partition_point(|it| it.last < bounds.first);
        let rest = self.0[start..].iter();
        rest.map_while(move |it| it.intersection(bounds))
    }

    /// Returns whether any range has a part inside `bounds`.
    #[must_use]
    pub fn touches(&self, bounds: Span) -> bool {
        self.within(bounds).next().is_some()
    }

    /// Returns whether any range has this place.
    #[must_use]
    pub fn contains(&self, place: Place) -> bool {
        let (first, last) = (place, place);
        self.touches(Span { first, last })
    }

    /// Returns whether every record of `other` is in this set.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        other.iter().all(|it| self.within(it).next() == Some(it))
    }

    /// Returns the partitions of a bucket that have a part of any range, as runs from a first to a last one.
    #[must_use]
    pub fn partitions(&self, bucket: BucketId, bits: u8) -> Vec<(PartitionId, PartitionId)> {
        let mut runs: Vec<(PartitionId, PartitionId)> = Vec::new();
        for span in self.within(Span::of_bucket(bucket)) {
            let (first, last) = (span.first.1.partition(bits), span.last.1.partition(bits));
            match runs.last_mut() {
                Some(run) if first.0 - run.1.0 <= 1 => run.1 = last,
                _ => runs.push((first, last)),
            }
        }
        runs
    }

    /// Encodes the set for storage: the bucket and token of each end, big endian.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let places = self.iter().flat_map(|it| [it.first, it.last]);
        let bytes = |place| number(place).to_be_bytes().into_iter().skip(16 - PLACE_LEN);
        places.flat_map(bytes).collect()
    }

    /// Decodes the output of [`Self::encode`]; returns `None` for anything else.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let place = |bytes: &[u8]| {
            let (bucket, token) = bytes.split_first_chunk()?;
            let token = u64::from_be_bytes(token.try_into().ok()?);
            Some((BucketId(u32::from_be_bytes(*bucket)), Token(token)))
        };
        let span = |bytes: &[u8]| {
            let (first, last) = bytes.split_at_checked(PLACE_LEN)?;
            let (first, last) = (place(first)?, place(last)?);
            Some(Span { first, last })
        };
        let spans: Option<_> = bytes.chunks(2 * PLACE_LEN).map(span).collect();
        spans.map(Self).filter(Self::is_valid)
    }
}

impl Extend<Span> for Spans {
    fn extend<I: IntoIterator<Item = Span>>(&mut self, spans: I) {
        for span in spans {
            self.insert(span);
        }
    }
}

impl FromIterator<Span> for Spans {
    fn from_iter<I: IntoIterator<Item = Span>>(spans: I) -> Self {
        let mut all = Self::default();
        all.extend(spans);
        all
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn span(bucket: u32, first: u64, last: u64) -> Span {
        Span {
            first: (BucketId(bucket), Token(first)),
            last: (BucketId(bucket), Token(last)),
        }
    }

    proptest! {
        #[test]
        fn a_set_covers_its_ranges_and_grows_only_beyond_its_limit(
            ranges in prop::collection::vec((0..3_u32, 0..20_000_u64, 0..9_u64), 0..3 * SPANS_MAX / 2),
            probe in (0..3_u32, 0..20_010_u64),
        ) {
            let ranges: Vec<Span> = ranges.iter().map(|it| span(it.0, it.1, it.1 + it.2)).collect();
            let set: Spans = ranges.iter().copied().collect();
            prop_assert!(set.is_valid());
            prop_assert!(ranges.iter().all(|&it| set.covers(&Spans(vec![it]))));
            let probe = span(probe.0, probe.1, probe.1);
            if ranges.len() <= SPANS_MAX {
                prop_assert_eq!(set.touches(probe), ranges.iter().any(|it| it.intersection(probe).is_some()));
            }
            prop_assert_eq!(Spans::decode(&set.encode()), Some(set));
        }

        #[test]
        fn any_bytes_decode_to_nothing_or_to_themselves(bytes in prop::collection::vec(0..2_u8, 0..74)) {
            prop_assert!(Spans::decode(&bytes).is_none_or(|it| it.encode() == bytes));
        }
    }

    #[test]
    fn a_range_across_buckets_touches_the_partitions_between_its_ends() {
        let quarter = 1 << 62;
        let across = Span {
            first: (BucketId(1), Token(3 * quarter)),
            last: (BucketId(3), Token(quarter)),
        };
        let set: Spans = [span(1, 5, 6), span(1, 9, quarter), across]
            .into_iter()
            .collect();
        let runs = |bucket| {
            let runs = set.partitions(BucketId(bucket), 2).into_iter();
            runs.map(|it| (it.0.0, it.1.0)).collect::<Vec<_>>()
        };
        assert_eq!(runs(1), [(0, 1), (3, 3)]);
        assert_eq!(
            [runs(2), runs(3), runs(4)],
            [vec![(0, 3)], vec![(0, 1)], vec![]]
        );
    }
}
