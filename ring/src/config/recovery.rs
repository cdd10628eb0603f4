//! Forced recovery: the surviving members continue without a majority that is gone for good.
//!
//! The forced config is a joint one whose target is the survivors, so they exchange their records before
//! any of them drops a partition. Excluded members stay in its current ring only for placement: they do not
//! vote. The list of recoveries is the cluster's epoch, and no config of an older epoch can follow it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::config::change::{ChangeEnd, RingChange, StageError, stage};
use crate::config::extensions::Section;
use crate::config::version::{ClusterVersion, Feature};
use crate::config::{Config, ConfigVersion, Member, NodeId};

/// Maximum number of members that all recoveries together may exclude.
const EXCLUDED_MAX: usize = 10_000;

/// The record of one forced recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// The config version that it created.
    pub version: ConfigVersion,
    /// Its time, in microseconds since 1970.
    pub at_micros: u64,
    /// The members that it excluded, with their names.
    pub excluded: Vec<(NodeId, String)>,
}

/// A cluster's forced recoveries, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recoveries(pub Vec<Recovery>);

impl Section for Recoveries {
    const FEATURE: Feature = Feature::MembershipRepair;

    fn validate(&self, config: &Config) -> Result<(), String> {
        if config.excluded().count().max(self.0.len()) > EXCLUDED_MAX {
            return Err(format!("more than {EXCLUDED_MAX} members are excluded"));
        }
        Ok(())
    }

    fn may_become(&self, next: &Self) -> bool {
        next.0.starts_with(&self.0)
    }
}

impl Config {
    /// Returns the nodes that forced recoveries have excluded for good.
    pub fn excluded(&self) -> impl Iterator<Item = NodeId> {
        let recoveries = self.extensions.recoveries.0.iter();
        recoveries
            .flat_map(|recovery| &recovery.excluded)
            .map(|(id, _)| *id)
    }

    /// Returns whether a forced recovery has excluded `node`.
    #[must_use]
    pub fn is_excluded(&self, node: NodeId) -> bool {
        self.excluded().any(|id| id == node)
    }

    /// Returns the members that decide the next config.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.current.iter().filter(|m| !self.is_excluded(m.id))
    }

    /// Returns whether the running ring change is a forced recovery.
    #[must_use]
    pub fn is_forced(&self) -> bool {
        self.abandoned.iter().any(|&id| self.is_excluded(id))
    }

    /// Returns the next config, which excludes all members but `keep`, replaces a running ring change, and
    /// finalizes a pending upgrade.
    ///
    /// # Errors
    /// When `keep` is empty, excludes no voter, or names a node that is not a voter.
    pub fn force_recovery(
        &self,
        keep: &BTreeSet<NodeId>,
        now_micros: u64,
    ) -> Result<Self, StageError> {
        if let Some(&node) = keep.iter().find(|&&id| self.voters().all(|m| m.id != id)) {
            return Err(StageError::NoMember { node });
        }
        if keep.len() == self.voters().count() {
            return Err(StageError::Nothing);
        }
        let is_lost = |member: &&Member| !keep.contains(&member.id);
        let removals = self.current.iter().filter(is_lost);
        let removals: Vec<_> = removals
            .map(|m| RingChange::Remove { node: m.id })
            .collect();
        let mut next = stage(&self.without_change(), &removals, &BTreeMap::new())?;
        let excluded = self
            .all_members()
            .filter(is_lost)
            .filter(|m| !self.is_excluded(m.id));
        next.cluster_version = ClusterVersion::LATEST;
        next.keep_unrecorded_quorums(self);
        next.assume_hints_everywhere(self);
        next.freeze_lost_buckets(&[], &[]);
        next.extensions.recoveries.0.push(Recovery {
            version: next.version,
            at_micros: now_micros,
            excluded: excluded.map(|m| (m.id, m.name.clone())).collect(),
        });
        next.extensions
            .on_forced_recovery(now_micros.saturating_add(self.extensions.clock.offset()));
        next.validate()?;
        Ok(next)
    }

    /// Returns this config version as if its ring change had been aborted.
    fn without_change(&self) -> Self {
        if self.target.is_none() {
            return self.clone();
        }
        Self {
            version: self.version,
            ring_version: self.ring_version,
            ..self.ended(ChangeEnd::Aborted)
        }
    }
}

pub(crate) fn is_forced_recovery(decided: &Config, next: &Config) -> bool {
    let last = next.extensions.recoveries.0.last();
    if last.is_none_or(|recovery| recovery.version != next.version) {
        return false;
    }
    let base = Config {
        cluster_version: decided.cluster_version.max(next.cluster_version),
        ..decided.without_change()
    };
    crate::config::change::is_joint(&base, next) && next.target.iter().flatten().eq(next.voters())
}
