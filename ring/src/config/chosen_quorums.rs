//! The buckets whose `r` or `w` is `quorum` by an operator's choice, and not by default.
//!
//! Invariant: only a `quorum` that is known to be a default becomes `local`. Older cluster versions record nothing,
//! so every `quorum` that dates from them counts as chosen.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::config::extensions::Section;
use crate::config::region::Replicas;
use crate::config::version::Feature;
use crate::config::{Bucket, BucketId, Config, Quorum};

/// The buckets that keep `quorum` when they begin to span regions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChosenQuorums {
    r: BTreeSet<BucketId>,
    w: BTreeSet<BucketId>,
}

impl ChosenQuorums {
    fn insert(&mut self, bucket: &Bucket, (r, w): (bool, bool)) {
        if r && bucket.r == Quorum::Quorum {
            self.r.insert(bucket.id);
        }
        if w && bucket.w == Quorum::Quorum {
            self.w.insert(bucket.id);
        }
    }
}

impl Section for ChosenQuorums {
    const FEATURE: Feature = Feature::ChosenQuorums;

    fn validate(&self, config: &Config) -> Result<(), String> {
        let mut ids = self.r.union(&self.w);
        match ids.find(|id| config.bucket_by_id(**id).is_none()) {
            Some(id) => Err(format!("bucket {} does not exist", id.0)),
            None => Ok(()),
        }
    }

    fn retain_buckets(&mut self, buckets: &[Bucket]) {
        let exists = |id: &BucketId| buckets.iter().any(|bucket| bucket.id == *id);
        self.r.retain(exists);
        self.w.retain(exists);
    }
}

impl Config {
    /// Returns the `r` and `w` of an existing bucket after a change to `replicas`. Those that were not chosen follow
    /// [`Bucket::quorums_with`].
    #[must_use]
    pub fn quorums_after(&self, bucket: &Bucket, replicas: &Replicas) -> (Quorum, Quorum) {
        if !self.supports(Feature::ChosenQuorums) {
            return (bucket.r, bucket.w);
        }
        let (chosen, (r, w)) = (
            &self.extensions.chosen_quorums,
            bucket.quorums_with(replicas),
        );
        let pick = |chosen: &BTreeSet<BucketId>, present, default| {
            if chosen.contains(&bucket.id) {
                present
            } else {
                default
            }
        };
        (pick(&chosen.r, bucket.r, r), pick(&chosen.w, bucket.w, w))
    }

    /// Records in this config whether an operator has just set the `r` and the `w` of a bucket.
    pub fn record_chosen_quorums(&mut self, name: &str, chosen: (bool, bool)) {
        let bucket = self.buckets.iter().find(|it| it.name == name);
        if let Some(bucket) = bucket.filter(|_| self.supports(Feature::ChosenQuorums)) {
            self.extensions.chosen_quorums.insert(bucket, chosen);
        }
    }

    /// Records all quorums as chosen if this config finalizes an upgrade, and `before` could not record them.
    pub fn keep_unrecorded_quorums(&mut self, before: &Self) {
        if self.supports(Feature::ChosenQuorums) && !before.supports(Feature::ChosenQuorums) {
            for bucket in &self.buckets {
                self.extensions.chosen_quorums.insert(bucket, (true, true));
            }
        }
    }
}
