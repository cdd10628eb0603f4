//! Detects a ring that changes with members down have left uneven.

use std::collections::{BTreeMap, BTreeSet};

use crate::config::change::{RingChange, stage_around};
use crate::config::{Config, NodeId};
use crate::placement::plan::Plan;
use crate::placement::{NodeLoad, Ring};

/// A load is uneven if it differs from the fair share by more than both of these: a fraction, and a number of replicas.
const DEVIATION_MAX: (f64, f64) = (0.05, 2.0);

impl Config {
    /// Returns the member whose load is furthest from its fair share, if that is too far and a rebalance around the
    /// `absent` members would move data. `ring` is this config's. Computed placement is not judged.
    #[must_use]
    pub fn most_uneven(&self, ring: &Ring, absent: &BTreeSet<NodeId>) -> Option<NodeLoad> {
        let mut seen = BTreeSet::new();
        let is_stored = |region: &str, n| self.tables.iter().any(|it| it.key() == (region, n));
        let buckets = self.buckets.iter().filter(|bucket| {
            seen.insert((bucket.n, &bucket.replicas)) && {
                let placement = self.placement(bucket);
                placement.iter().any(|(region, n)| is_stored(region, n))
            }
        });
        let deviation = |load: &NodeLoad| (f64::from(load.replicas) - load.fair).abs();
        let worst = buckets
            .flat_map(|bucket| ring.loads_of(bucket))
            .filter(|load| !absent.contains(&load.node))
            .filter(|load| deviation(load) > (DEVIATION_MAX.0 * load.fair).max(DEVIATION_MAX.1))
            .max_by(|a, b| (deviation(a) / a.fair).total_cmp(&(deviation(b) / b.fair)))?;
        let joint = stage_around(self, &[RingChange::Rebalance], &BTreeMap::new(), absent).ok()?;
        (!Plan::running(&joint)?.is_empty()).then_some(*worst)
    }
}
