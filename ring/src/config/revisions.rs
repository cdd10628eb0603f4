//! Lower bounds for the revisions of `linearizable` buckets, which keep fencing tokens increasing after a
//! restore or a forced recovery. Revisions follow the clock, in microseconds since 1970.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::config::extensions::Section;
use crate::config::version::Feature;
use crate::config::{BUCKETS_MAX, Bucket, BucketId, Config};

/// The highest revision floor. It leaves room below 2^52, the limit of a timestamp's microseconds.
pub const REVISION_FLOOR_MAX: u64 = 4_000_000_000_000_000;
/// The minimum that a forced recovery adds, to exceed the revisions that the lost nodes may have issued.
pub const RECOVERY_BUMP: u64 = 1_000_000_000;

/// The revision floors of all buckets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionFloors {
    all: u64,
    buckets: BTreeMap<BucketId, u64>,
}

impl RevisionFloors {
    /// Returns the number that every new revision in `bucket` exceeds.
    #[must_use]
    pub fn of(&self, bucket: BucketId) -> u64 {
        self.buckets
            .get(&bucket)
            .map_or(self.all, |floor| self.all.max(*floor))
    }

    /// Raises the floor of `bucket` to at least `floor`.
    pub fn raise(&mut self, bucket: BucketId, floor: u64) {
        if floor > self.of(bucket) {
            self.buckets.insert(bucket, floor);
        }
    }

    /// Returns the number that every new revision exceeds, in any bucket.
    #[must_use]
    pub fn of_all(&self) -> u64 {
        self.all
    }

    /// Adds `amount` to every floor, up to [`REVISION_FLOOR_MAX`].
    pub fn bump(&mut self, amount: u64) {
        for floor in self.buckets.values_mut().chain([&mut self.all]) {
            *floor = floor.saturating_add(amount).min(REVISION_FLOOR_MAX);
        }
    }

    fn highest(&self) -> u64 {
        self.buckets.values().copied().fold(self.all, u64::max)
    }
}

impl Section for RevisionFloors {
    const FEATURE: Feature = Feature::Linearizable;

    fn validate(&self, _config: &Config) -> Result<(), String> {
        if self.highest() > REVISION_FLOOR_MAX || self.buckets.len() > BUCKETS_MAX {
            return Err(format!(
                "each bucket has one revision floor of at most {REVISION_FLOOR_MAX}"
            ));
        }
        Ok(())
    }

    fn may_become(&self, next: &Self) -> bool {
        next.all >= self.all && next.buckets.keys().all(|&id| next.of(id) >= self.of(id))
    }

    fn retain_buckets(&mut self, buckets: &[Bucket]) {
        self.buckets
            .retain(|id, _| buckets.iter().any(|bucket| bucket.id == *id));
    }

    fn on_forced_recovery(&mut self, now_micros: u64) {
        self.all = self.all.max(now_micros);
        self.bump(RECOVERY_BUMP);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forced_recovery_raises_every_floor() {
        let (restored, other) = (BucketId(2), BucketId(3));
        let mut floors = RevisionFloors::default();
        floors.raise(restored, 900);
        floors.raise(restored, 5);
        assert_eq!((floors.of(restored), floors.of(other)), (900, 0));

        let before = floors.clone();
        floors.on_forced_recovery(100);
        assert_eq!(floors.of(restored), 900 + RECOVERY_BUMP);
        assert_eq!(floors.of(other), 100 + RECOVERY_BUMP);
        assert!(before.may_become(&floors) && !floors.may_become(&before));
    }
}
