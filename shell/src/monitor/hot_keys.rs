//! The busiest keys and partitions of the last 10 seconds.
//!
//! At a low rate every operation is counted. At a higher one, a random sample of about [`SAMPLES_MAX`] operations per
//! slice is, so the cost per second has a bound. The others take no lock and write no shared memory.

use std::cmp::Reverse;
use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use torc_ring::{BucketId, PartitionId};

use super::ROWS_MAX;
pub(crate) use super::sketch::Counts;
use super::sketch::Sketch;

/// The interval at which to call [`HotKeys::rotate`].
pub(crate) const SLICE: Duration = Duration::from_secs(2);
const SLICES: usize = 5;
/// The samples in one slice at which the sampling rate is halved.
const SAMPLES_MAX: u64 = 1_024;
const WEIGHT_MAX: u64 = 1 << 20;

#[derive(Debug)]
pub(crate) struct HotKeys {
    /// One in this many operations is sampled. A power of two.
    weight: AtomicU32,
    /// Newest first; never empty.
    slices: Mutex<VecDeque<Slice>>,
}

#[derive(Debug)]
struct Slice {
    started: Instant,
    /// Estimated operations on all keys.
    operations: u64,
    keys: Sketch,
    partitions: Sketch,
}

impl Slice {
    fn new(started: Instant) -> Self {
        Self {
            started,
            operations: 0,
            keys: Sketch::default(),
            partitions: Sketch::default(),
        }
    }
}

/// The operations in a window, busiest first.
#[derive(Debug)]
pub(crate) struct Busiest {
    /// The window's length; at least one second.
    pub(crate) seconds: f64,
    pub(crate) operations: u64,
    pub(crate) keys: Vec<(BucketId, Vec<u8>, Counts)>,
    pub(crate) partitions: Vec<(BucketId, PartitionId, Counts)>,
}

impl Default for HotKeys {
    fn default() -> Self {
        Self {
            weight: AtomicU32::new(1),
            slices: Mutex::new([Slice::new(Instant::now())].into()),
        }
    }
}

impl HotKeys {
    /// Counts an operation. `partition` is called only for a sampled one.
    pub(crate) fn count(
        &self,
        bucket: BucketId,
        key: &[u8],
        is_write: bool,
        partition: impl FnOnce() -> Option<PartitionId>,
    ) {
        let weight = self.weight.load(Ordering::Relaxed);
        if rand::random::<u32>() & (weight - 1) != 0 {
            return;
        }
        let Some(partition) = partition() else { return };
        let weight = u64::from(weight);
        let (reads, writes) = if is_write { (0, weight) } else { (weight, 0) };
        let counts = Counts {
            reads,
            writes,
            samples: 1,
        };
        let mut slices = self.slices.lock();
        let slice = &mut slices[0];
        slice.operations += weight;
        slice.keys.add(bucket, key, counts);
        slice
            .partitions
            .add(bucket, &partition.0.to_be_bytes(), counts);
        let needed = weight_for(slice.operations);
        if u64::from(needed) > weight {
            self.weight.fetch_max(needed, Ordering::Relaxed);
        }
    }

    /// Starts a new slice, at the sampling rate that suited the last one, and forgets the oldest.
    pub(crate) fn rotate(&self, now: Instant) {
        let mut slices = self.slices.lock();
        let weight = weight_for(slices[0].operations);
        self.weight.store(weight, Ordering::Relaxed);
        slices.truncate(SLICES - 1);
        slices.push_front(Slice::new(now));
    }

    pub(crate) fn busiest(&self, now: Instant) -> Busiest {
        let slices = self.slices.lock();
        let started = slices.back().map_or(now, |slice| slice.started);
        let partitions = merged(slices.iter().map(|slice| &slice.partitions));
        let partitions = partitions.into_iter().filter_map(|(bucket, key, counts)| {
            let number = u16::from_be_bytes(key.try_into().ok()?);
            Some((bucket, PartitionId(number), counts))
        });
        Busiest {
            seconds: now.duration_since(started).as_secs_f64().max(1.0),
            operations: slices.iter().map(|slice| slice.operations).sum(),
            keys: merged(slices.iter().map(|slice| &slice.keys)),
            partitions: partitions.collect(),
        }
    }
}

fn weight_for(operations: u64) -> u32 {
    let weight = operations.div_ceil(SAMPLES_MAX).min(WEIGHT_MAX);
    weight.next_power_of_two() as u32
}

fn merged<'a>(sketches: impl Iterator<Item = &'a Sketch>) -> Vec<(BucketId, Vec<u8>, Counts)> {
    let mut sums: HashMap<(BucketId, &[u8]), Counts> = HashMap::new();
    for entry in sketches.flat_map(Sketch::entries) {
        let sum = sums
            .entry((entry.bucket, entry.key.as_slice()))
            .or_default();
        sum.add(entry.counts);
    }
    // A single sample that stands for many operations says nothing about its key.
    let mut sums: Vec<_> = sums
        .into_iter()
        .filter(|(_, sum)| sum.samples > 1 || sum.total() == 1)
        .collect();
    sums.sort_unstable_by_key(|&(key, sum)| (Reverse(sum.total()), key));
    let busiest = sums.into_iter().take(ROWS_MAX);
    busiest
        .map(|((bucket, key), sum)| (bucket, key.to_vec(), sum))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use torc_protocol::record::KEY_LEN_MAX;

    use super::*;

    const BUCKET: BucketId = BucketId(1);

    fn read(hot: &HotKeys, key: &[u8]) {
        hot.count(BUCKET, key, false, || Some(PartitionId(key[0].into())));
    }

    /// One slice in which `key` gets a tenth of 20,000 reads, and no other key gets two.
    fn skewed_slice(hot: &HotKeys, key: &[u8], slice: u32) {
        for number in slice * 20_000..(slice + 1) * 20_000 {
            let other = number.to_le_bytes();
            read(hot, if number % 10 == 0 { key } else { &other });
        }
    }

    #[test]
    fn low_rates_are_counted_exactly() {
        let hot = HotKeys::default();
        for key in [b"a", b"b", b"b"] {
            read(&hot, key);
        }
        hot.count(BUCKET, b"b", true, || Some(PartitionId(b'b'.into())));
        hot.count(BucketId(2), b"b", true, || Some(PartitionId(0)));
        let busiest = hot.busiest(Instant::now());
        let rows = busiest.keys.iter();
        let rows: Vec<_> = rows
            .map(|(bucket, key, it)| (bucket.0, key[0], it.reads, it.writes))
            .collect();
        assert_eq!(rows, [(1, b'b', 2, 1), (1, b'a', 1, 0), (2, b'b', 0, 1)]);
        assert_eq!(busiest.partitions[0].1, PartitionId(b'b'.into()));
        assert_eq!(busiest.operations, 5);
    }

    #[test]
    fn new_hottest_key_leads_within_ten_seconds() {
        let (hot, start) = (HotKeys::default(), Instant::now());
        for slice in 0..9 {
            hot.rotate(start + SLICE * slice);
            skewed_slice(&hot, if slice < 5 { b"old" } else { b"new" }, slice);
        }
        // Eight seconds after the change.
        let busiest = hot.busiest(start + SLICE * 9);
        let (_, key, counts) = &busiest.keys[0];
        assert_eq!(key, b"new");
        assert!((5_000..11_000).contains(&counts.reads), "{counts:?}");
        assert!((85_000..115_000).contains(&busiest.operations));
        assert!((busiest.seconds - 10.0).abs() < 0.001);
    }

    #[test]
    fn idle_node_forgets_and_counts_exactly_again() {
        let hot = HotKeys::default();
        skewed_slice(&hot, b"hot", 0);
        for _ in 0..SLICES {
            hot.rotate(Instant::now());
        }
        read(&hot, b"once");
        let busiest = hot.busiest(Instant::now());
        assert_eq!((busiest.operations, busiest.keys.len()), (1, 1));
    }

    #[test]
    fn memory_and_samples_are_bounded_for_any_number_of_keys() {
        let (hot, samples) = (HotKeys::default(), Cell::new(0));
        let mut key = [0; KEY_LEN_MAX];
        for number in 0..1_000_000_u32 {
            if number % 100_000 == 0 {
                hot.rotate(Instant::now());
            }
            key[..4].copy_from_slice(&number.to_le_bytes());
            let len = KEY_LEN_MAX - number as usize % 500;
            hot.count(BUCKET, &key[..len], true, || {
                samples.set(samples.get() + 1);
                Some(PartitionId(number as u16))
            });
        }
        let slices = hot.slices.lock();
        let sketches = slices.iter().flat_map(|it| [&it.keys, &it.partitions]);
        let entries = sketches.flat_map(Sketch::entries);
        let bytes: usize = entries.map(|it| size_of_val(it) + it.key.capacity()).sum();
        assert!(bytes < 768 << 10, "{bytes} bytes");
        assert!(samples.get() < 20_000, "{} samples", samples.get());
    }
}
