//! Estimates how many bytes a transfer has yet to copy. It decides nothing.
//!
//! Keys are hashed, so a bucket's partitions are about equally large, and a key's token tells how much of its partition
//! precedes it. A session copies buckets in the order of their ids, and each in the order of tokens.

use std::collections::{BTreeMap, BTreeSet};

use torc_ring::{BucketId, PartitionId};

/// Less than a whole partition is extrapolated only from this many batches.
const BATCHES_MIN: u64 = 4;

/// A partition, and the index of a group of buckets.
type ItemId = (PartitionId, usize);
/// A bucket, and the part of its partition that has arrived, from 0 to 1.
type Position = (BucketId, f64);

#[derive(Debug, Default)]
pub(super) struct Volume {
    /// The gained items that no session has copied completely.
    uncopied: BTreeMap<ItemId, Option<Position>>,
    /// By group, the number of copied items that brought any data. Others may have been copied before a restart.
    copied: BTreeMap<usize, u32>,
    received: BTreeMap<BucketId, Received>,
    /// The buckets of which some partition had nothing to copy.
    empty: BTreeSet<BucketId>,
}

#[derive(Debug, Default)]
struct Received {
    bytes: u64,
    batches: u64,
}

impl Volume {
    pub(super) fn expect(&mut self, item: ItemId) {
        self.uncopied.insert(item, None);
    }

    pub(super) fn on_received(&mut self, item: ItemId, position: Position, bytes: u64) {
        let Some(reached) = self.uncopied.get_mut(&item) else {
            return;
        };
        if *reached < Some(position) {
            *reached = Some(position);
        }
        let received = self.received.entry(position.0).or_default();
        received.bytes += bytes;
        received.batches += 1;
    }

    pub(super) fn on_empty(&mut self, buckets: impl IntoIterator<Item = BucketId>) {
        self.empty.extend(buckets);
    }

    pub(super) fn on_copied(&mut self, item: ItemId, buckets: &BTreeSet<BucketId>) {
        match self.uncopied.remove(&item) {
            Some(Some(_)) => *self.copied.entry(item.1).or_default() += 1,
            Some(None) => self.empty.extend(buckets),
            None => {}
        }
    }

    /// Returns the bytes that the open items lack; `None` while the size of one of their buckets is unknown.
    pub(super) fn left(
        &self,
        groups: &[BTreeSet<BucketId>],
        is_open: impl Fn(&ItemId) -> bool,
    ) -> Option<u64> {
        let mut open: BTreeMap<usize, (f64, Vec<Position>)> = BTreeMap::new();
        for (item, position) in self.uncopied.iter().filter(|it| is_open(it.0)) {
            let (count, positions) = open.entry(item.1).or_default();
            *count += 1.0;
            positions.extend(position);
        }
        if !open.is_empty() && self.received.is_empty() {
            return None;
        }
        let mut left = 0.0;
        for (group, (count, positions)) in open {
            let copied = f64::from(self.copied.get(&group).copied().unwrap_or(0));
            for &bucket in &groups[group] {
                let passed = positions.iter().filter(|it| it.0 >= bucket);
                let begun: f64 = passed
                    .map(|it| if it.0 == bucket { it.1 } else { 1.0 })
                    .sum();
                left += (count - begun) * self.partition_bytes(bucket, copied + begun)?;
            }
        }
        Some(left.ceil() as u64)
    }

    /// Returns the mean size of a bucket's partitions, of which this many have arrived.
    fn partition_bytes(&self, bucket: BucketId, arrived: f64) -> Option<f64> {
        let Some(received) = self.received.get(&bucket) else {
            return (arrived > 0.0 || self.empty.contains(&bucket)).then_some(0.0);
        };
        let is_enough = arrived >= 1.0 || (arrived > 0.0 && received.batches >= BATCHES_MIN);
        is_enough.then(|| received.bytes as f64 / arrived)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LARGE: BucketId = BucketId(1);
    const EMPTY: BucketId = BucketId(2);

    fn item(partition: u16, group: usize) -> ItemId {
        (PartitionId(partition), group)
    }

    /// Expects ten partitions of each group.
    fn volume(groups: usize) -> Volume {
        let mut volume = Volume::default();
        for group in 0..groups {
            (0..10).for_each(|partition| volume.expect(item(partition, group)));
        }
        volume
    }

    #[test]
    fn part_of_a_partition_tells_the_size_of_its_bucket() {
        let (mut volume, groups) = (volume(1), [BTreeSet::from([LARGE, EMPTY])]);
        volume.on_empty([EMPTY]);
        for batch in 1..=4 {
            assert_eq!(volume.left(&groups, |_| true), None);
            volume.on_received(item(0, 0), (LARGE, f64::from(batch) / 8.0), 100);
        }
        assert_eq!(volume.left(&groups, |_| true), Some(7_600));
        assert_eq!(volume.left(&groups, |it| it.0.0 < 2), Some(1_200));
        assert_eq!(volume.left(&groups, |_| false), Some(0));
    }

    #[test]
    fn bucket_that_has_not_been_seen_is_unknown() {
        let (mut volume, groups) = (volume(2), [[LARGE].into(), [EMPTY].into()]);
        volume.on_received(item(0, 0), (LARGE, 0.9), 1_000);
        volume.on_copied(item(0, 0), &groups[0]);
        assert_eq!(volume.left(&groups, |_| true), None);
        volume.on_copied(item(0, 1), &groups[1]);
        assert_eq!(volume.left(&groups, |_| true), Some(9_000));
    }

    #[test]
    fn partitions_from_before_a_restart_do_not_lower_the_mean() {
        let (mut volume, groups) = (volume(1), [BTreeSet::from([LARGE])]);
        (0..5).for_each(|partition| volume.on_copied(item(partition, 0), &groups[0]));
        assert_eq!(volume.left(&groups, |_| true), None);
        volume.on_received(item(5, 0), (LARGE, 0.9), 1_000);
        volume.on_copied(item(5, 0), &groups[0]);
        assert_eq!(volume.left(&groups, |_| true), Some(4_000));
    }
}
