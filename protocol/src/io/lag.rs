//! Replication lag: which acknowledged writes a replica is known to have.
//!
//! Invariant: a lag is an upper bound. If it is known, the replica has every write that was acknowledged longer ago.
//! Lags are durations, so they need no synchronized clocks.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use torc_ring::{Config, Feature, NodeId, PartitionId, RingVersion};

/// How far a replica may be behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lag {
    /// The age of the oldest write that it has not confirmed, in microseconds.
    pub age_us: u64,
    /// If false, it may lack older writes too.
    pub known: bool,
}

impl Lag {
    /// The replica has every write.
    pub const NONE: Self = Self {
        age_us: 0,
        known: true,
    };
    /// The replica may lack any write.
    pub const UNKNOWN: Self = Self {
        age_us: 0,
        known: false,
    };

    /// Returns the lag that covers both.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self {
            age_us: self.age_us.max(other.age_us),
            known: self.known && other.known,
        }
    }
}

/// The lag of every replica, for the writes that one shard, one node or the whole cluster is accountable for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LagReport {
    /// The ring version for which it holds.
    pub ring: RingVersion,
    /// The lag of every node.
    pub all: Lag,
    /// The nodes that may be further behind.
    pub behind: Vec<(NodeId, Lag)>,
    /// Where they are behind. `None` outside a ring change, and before 0.6.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub places: Option<LagPlaces>,
}

/// Where nodes are behind during a ring change. The writes in flight at its start leave lag in a few partitions, and
/// that lasts until its end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LagPlaces {
    /// The partitions in which a node may have any lag.
    pub partitions: BTreeSet<PartitionId>,
    /// The highest lag in the other partitions.
    pub elsewhere: Lag,
}

impl LagReport {
    /// Returns a report without lag, except that it is unknown while `config` cannot bound it: before the upgrade is
    /// finalized, and while replicas are being filled.
    #[must_use]
    pub fn new(config: &Config) -> Self {
        let known = config.supports(Feature::CatchUp) && is_steady(config);
        Self {
            ring: config.ring_version,
            all: if known { Lag::NONE } else { Lag::UNKNOWN },
            behind: Vec::new(),
            places: config.target.as_ref().map(|_| LagPlaces {
                partitions: BTreeSet::new(),
                elsewhere: Lag::NONE,
            }),
        }
    }

    /// Combines the reports of all shards of a node, or of all members. A missing report, or one for another ring
    /// version, makes every lag unknown: its node may have acknowledged any write.
    #[must_use]
    pub fn combine(config: &Config, reports: impl IntoIterator<Item = Option<Self>>) -> Self {
        let mut sum = Self::new(config);
        for report in reports {
            sum.all.known &= report.as_ref().is_some_and(|it| it.ring == sum.ring);
            let mut places = None;
            if let Some(report) = report {
                sum.all = sum.all.max(report.all);
                for (node, lag) in report.behind {
                    sum.raise(node, lag);
                }
                places = report.places.filter(|_| report.ring == sum.ring);
            }
            sum.places = sum.places.zip(places).map(|(mut sum, places)| {
                sum.partitions.extend(places.partitions);
                sum.elsewhere = sum.elsewhere.max(places.elsewhere);
                sum
            });
        }
        sum
    }

    /// Raises a node's lag to at least `lag`.
    pub fn add(&mut self, node: NodeId, lag: Lag) {
        if let Some(places) = &mut self.places {
            places.elsewhere = places.elsewhere.max(lag);
        }
        self.raise(node, lag);
    }

    /// Like [`Self::add`], for writes of one partition.
    pub(crate) fn add_in(&mut self, partition: PartitionId, node: NodeId, lag: Lag) {
        if let Some(places) = &mut self.places {
            places.partitions.insert(partition);
        }
        self.raise(node, lag);
    }

    fn raise(&mut self, node: NodeId, lag: Lag) {
        match self.behind.iter_mut().find(|(id, _)| *id == node) {
            Some((_, known)) => *known = known.max(lag),
            None => self.behind.push((node, lag)),
        }
    }

    /// Returns the report as it holds `micros` later. It says nothing about the writes since.
    #[must_use]
    pub fn aged(mut self, micros: u64) -> Self {
        let lags = self.behind.iter_mut().map(|(_, lag)| lag);
        let elsewhere = self.places.as_mut().map(|it| &mut it.elsewhere);
        for lag in lags.chain([&mut self.all]).chain(elsewhere) {
            lag.age_us = lag.age_us.saturating_add(micros);
        }
        self
    }

    /// Returns the highest lag of these nodes.
    #[must_use]
    pub fn of(&self, nodes: impl IntoIterator<Item = NodeId>) -> Lag {
        let own = |node| self.behind.iter().find(|(id, _)| *id == node);
        let lags = nodes.into_iter().filter_map(own);
        lags.fold(self.all, |sum, &(_, lag)| sum.max(lag))
    }

    /// Returns the highest lag of a region's members.
    #[must_use]
    pub fn of_region(&self, config: &Config, region: &str) -> Lag {
        let members = config.all_members().filter(|it| it.region == region);
        self.of(members.map(|it| it.id))
    }
}

/// Returns whether no replica is being filled, by a ring change or a recovery.
pub(crate) fn is_steady(config: &Config) -> bool {
    config.target.is_none() && config.recovering.is_empty()
}

#[cfg(test)]
mod tests {
    use torc_ring::ClusterVersion;

    use super::*;
    use crate::fixture::{config, member};

    fn lag(age_us: u64) -> Lag {
        Lag {
            age_us,
            known: true,
        }
    }

    #[test]
    fn combined_lag_is_the_highest_and_includes_the_reports_age() {
        let config = config(3).finalized(ClusterVersion::LATEST);
        let report = |node, age_us| {
            let mut report = LagReport::new(&config);
            report.add(NodeId(node), lag(age_us));
            report
        };
        let reports = [report(1, 50), report(1, 20).aged(40), report(2, 10)];
        let sum = LagReport::combine(&config, reports.map(Some));
        let lags = [1, 2, 3].map(|node| sum.of([NodeId(node)]));
        assert_eq!(lags, [lag(60), lag(40), lag(40)]);
    }

    #[test]
    fn lag_is_unknown_without_a_current_report_or_a_steady_ring() {
        let old = config(3);
        let config = old.finalized(ClusterVersion::LATEST);
        let is_known = |config: &Config, report| LagReport::combine(config, [report]).all.known;
        assert!(is_known(&config, Some(LagReport::new(&config))));
        assert!(!is_known(&config, None));
        assert!(!is_known(&config.reissued(), Some(LagReport::new(&config))));
        let mut joint = config.clone();
        joint.target = Some((1..=4).map(member).collect());
        let recovering = config.with_recovering(NodeId(1)).expect("a member");
        for config in [old, joint, recovering] {
            assert!(!is_known(&config, Some(LagReport::new(&config))));
        }
    }
}
