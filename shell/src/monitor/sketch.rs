//! Finds the most frequent keys of a stream in a fixed amount of memory.
//!
//! Invariant: a key with more than 1/[`CAPACITY`] of the total weight is present, and no count is too high.
//! Source: Metwally, Agrawal and El Abbadi, "Efficient Computation of Frequent and Top-k Elements in Data Streams"
//! (2005): Space-Saving.

use torc_ring::BucketId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const CAPACITY: usize = 128;

/// Estimated operations on one key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) reads: u64,
    pub(crate) writes: u64,
    /// The number of samples behind the estimate.
    pub(super) samples: u64,
}

impl Counts {
    pub(crate) fn total(self) -> u64 {
        self.reads + self.writes
    }

    pub(super) fn add(&mut self, other: Self) {
        self.reads += other.reads;
        self.writes += other.writes;
        self.samples += other.samples;
    }
}

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) bucket: BucketId,
    /// A copy, because a shared buffer would keep its whole request in memory.
    pub(super) key: Vec<u8>,
    /// Since the key took this entry.
    pub(super) counts: Counts,
}

/// The three vectors are parallel, so that a search scans adjacent integers.
#[derive(Debug, Default)]
pub(super) struct Sketch {
    hashes: Vec<u64>,
    /// Upper bounds: they include the weight of the entry's earlier keys.
    weights: Vec<u64>,
    entries: Vec<Entry>,
}

impl Sketch {
    pub(super) fn add(&mut self, bucket: BucketId, key: &[u8], counts: Counts) {
        let hash = xxh3_64_with_seed(key, bucket.0.into());
        let is_key = |(known, entry): (&u64, &Entry)| {
            *known == hash && entry.bucket == bucket && entry.key == key
        };
        let found = self.hashes.iter().zip(&self.entries).position(is_key);
        let at = found.unwrap_or_else(|| self.admit(bucket, key, hash));
        self.weights[at] += counts.total();
        self.entries[at].counts.add(counts);
    }

    /// Gives a key a free entry, or else the lightest one.
    fn admit(&mut self, bucket: BucketId, key: &[u8], hash: u64) -> usize {
        if self.entries.len() < CAPACITY {
            self.hashes.push(hash);
            self.weights.push(0);
            self.entries.push(Entry {
                bucket,
                key: key.to_vec(),
                counts: Counts::default(),
            });
            return self.entries.len() - 1;
        }
        let lightest = self.weights.iter().enumerate().min_by_key(|(_, it)| **it);
        let at = lightest.map_or(0, |(at, _)| at);
        self.hashes[at] = hash;
        let entry = &mut self.entries[at];
        (entry.bucket, entry.counts) = (bucket, Counts::default());
        entry.key.clear();
        entry.key.reserve_exact(key.len().next_multiple_of(32));
        entry.key.extend_from_slice(key);
        at
    }

    pub(super) fn entries(&self) -> &[Entry] {
        &self.entries
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn frequent_keys_are_kept_and_never_overcounted(
            stream in prop::collection::vec((prop_oneof![0..4_u16, any::<u16>()], 1..9_u64), 0..1_000),
        ) {
            let (mut sketch, mut exact) = (Sketch::default(), BTreeMap::<u16, u64>::new());
            for &(key, reads) in &stream {
                let counts = Counts { reads, writes: 0, samples: 1 };
                sketch.add(BucketId(1), &key.to_be_bytes(), counts);
                *exact.entry(key).or_default() += reads;
            }
            prop_assert!(sketch.entries().len() <= CAPACITY);
            let error_max = exact.values().sum::<u64>() / CAPACITY as u64;
            for (key, count) in exact {
                let entry = sketch.entries().iter().find(|it| it.key == key.to_be_bytes());
                let estimate = entry.map_or(0, |it| it.counts.reads);
                prop_assert!(estimate <= count && count - estimate <= error_max);
            }
        }
    }
}
