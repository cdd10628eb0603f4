//! The quorums that an operation must have used, given that the bucket's settings may change meanwhile.

use torc_ring::{Bucket, BucketId, ConfigVersion, Quorum};

use super::Op;
use crate::check::order::Part;
use crate::place::{Placed, Set};
use crate::world::World;

impl World {
    /// Returns a bucket's settings in each config that the operation's shard has used since the operation began.
    pub(super) fn settings(
        &self,
        op: &Op,
        now: &Placed,
        bucket: BucketId,
    ) -> impl Iterator<Item = &Bucket> {
        let versions = (op.since.0..=now.view.config.version.0).map(ConfigVersion);
        let placed = versions.filter_map(|version| self.places.at(version));
        placed.filter_map(move |placed| placed.view.bucket(bucket))
    }

    /// Returns the minimum number of replicas of each set that an operation has asked. `quorum` selects its quorum from
    /// a bucket's settings.
    pub(super) fn asked(
        &self,
        op: &Op,
        now: &Placed,
        sets: &[Set<'_>],
        bucket: BucketId,
        quorum: impl Fn(&Bucket) -> Quorum,
    ) -> Vec<Part> {
        let home = self.plan.region_of(op.node);
        self.least(op, now, sets, bucket, |bucket, set| {
            set.required(quorum(bucket), home)
        })
    }

    /// Returns the number of replicas of each set that hold the result of a read with blocking repair.
    pub(super) fn written_back(
        &self,
        op: &Op,
        now: &Placed,
        sets: &[Set<'_>],
        bucket: BucketId,
        r: Option<Quorum>,
    ) -> Vec<Part> {
        let home = self.plan.region_of(op.node);
        self.least(op, now, sets, bucket, |bucket, set| {
            let r = r.unwrap_or(bucket.r);
            let is_regional = |quorum| matches!(quorum, Quorum::LOCAL | Quorum::EACH);
            set.share(r, home, |n, read| {
                // A write quorum that counts other groups than the read says nothing about this one.
                let written = match (is_regional(r), is_regional(bucket.w)) {
                    (true, true) => read,
                    (false, false) => bucket.w.required(n),
                    _ => 0,
                };
                read.min(written.max((n + 1).saturating_sub(read)))
            })
        })
    }

    /// Returns the minimum of `required` for each set, over the settings that the operation may have used.
    pub(super) fn least(
        &self,
        op: &Op,
        now: &Placed,
        sets: &[Set<'_>],
        bucket: BucketId,
        required: impl Fn(&Bucket, &Set<'_>) -> usize,
    ) -> Vec<Part> {
        let part = |set: &Set<'_>| {
            let settings = self.settings(op, now, bucket);
            let least = settings.map(|bucket| required(bucket, set)).min();
            Part {
                set: set.id,
                of: set.nodes.len(),
                count: least.unwrap_or(0),
            }
        };
        sets.iter().map(part).collect()
    }
}
