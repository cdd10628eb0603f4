//! The keys on which this shard's readers and writers have recently met others. Each is known by its group's lowest key.

use std::collections::BTreeMap;

use bytes::Bytes;
use torc_ring::BucketId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::types::time::{Mono, SECOND};

/// How long a snapshot's keys count as changing, in microseconds.
const CHANGING_FOR: u64 = SECOND;

/// How long a key counts as contended after a conflict or a wait for a hold, in microseconds.
const CONTENDED_FOR: u64 = 2 * SECOND;

const CONTENDED_SLOTS: usize = 1_024;

/// The snapshots that have recently needed holds, so that the next ones on their keys waste no passes. Each has the
/// duration of a pass in microseconds.
#[derive(Debug, Default)]
pub(super) struct ChangingKeys(BTreeMap<(BucketId, Bytes), (Mono, u64)>);

impl ChangingKeys {
    pub(super) fn mark(&mut self, bucket: BucketId, key: &[u8], pass_time: u64, now: Mono) {
        self.0.retain(|_, (at, _)| now.since(*at) < CHANGING_FOR);
        let place = (bucket, Bytes::copy_from_slice(key));
        self.0.insert(place, (now, pass_time));
    }

    pub(super) fn pass_time(&self, bucket: BucketId, key: &Bytes, now: Mono) -> Option<u64> {
        let &(at, pass_time) = self.0.get(&(bucket, key.clone()))?;
        (now.since(at) < CHANGING_FOR).then_some(pass_time)
    }
}

/// The transactions that have recently had a conflict, and until when they count. Keys share slots, because a mistake
/// only costs a round trip.
#[derive(Debug, Default)]
pub(super) struct ContendedKeys(BTreeMap<usize, Mono>);

impl ContendedKeys {
    pub(super) fn mark(&mut self, bucket: BucketId, key: &[u8], now: Mono) {
        self.0.insert(slot(bucket, key), now.plus(CONTENDED_FOR));
    }

    pub(super) fn contains(&self, bucket: BucketId, key: &[u8], now: Mono) -> bool {
        let until = self.0.get(&slot(bucket, key));
        until.is_some_and(|&until| now < until)
    }
}

fn slot(bucket: BucketId, key: &[u8]) -> usize {
    xxh3_64_with_seed(key, bucket.0.into()) as usize % CONTENDED_SLOTS
}
