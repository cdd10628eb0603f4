//! What an amendment must know about the running ring change, beyond its target ring.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::config::extensions::Section;
use crate::config::version::Feature;
use crate::config::{Config, NodeId, RingVersion};

/// The origin and intent of the running ring change. It has its default value outside a joint phase.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningChange {
    /// The ring version of its first joint config.
    pub(crate) begun: Option<RingVersion>,
    /// The dead member that each of these joiners replaces.
    pub(crate) replacements: BTreeMap<NodeId, NodeId>,
    /// Whether it also evens out the members' loads.
    pub(crate) rebalances: bool,
    /// What was planned for these members before they got a replacement. It applies again if that is dropped.
    pub(crate) superseded: BTreeMap<NodeId, Intent>,
}

/// What a ring change does to one of the current members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Intent {
    Keep { weight: u32, zone: String },
    Decommission,
    Remove,
}

impl Section for RunningChange {
    const FEATURE: Feature = Feature::AbsentMembers;

    fn validate(&self, config: &Config) -> Result<(), String> {
        if config.target.is_none() {
            return Err("no ring change is running".to_owned());
        }
        let is_valid = |(&joiner, dead): (&NodeId, &NodeId)| {
            config.is_joining(joiner) && config.abandoned.contains(dead)
        };
        if !self.replacements.iter().all(is_valid) {
            return Err("a replacement needs a joiner and a dead member".to_owned());
        }
        let replaced: BTreeSet<&NodeId> = self.replacements.values().collect();
        if !self.superseded.keys().eq(replaced) {
            return Err("exactly the replaced members need an earlier plan".to_owned());
        }
        Ok(())
    }
}

impl Config {
    /// Returns the ring version under which the running change began, which amendments keep. `None` outside a
    /// joint phase.
    #[must_use]
    pub fn change_begun(&self) -> Option<RingVersion> {
        self.target.as_ref()?;
        let begun = self.extensions.running_change.begun;
        Some(begun.unwrap_or(self.ring_version))
    }

    /// Returns whether a ring change is running that joins and removals can amend.
    #[must_use]
    pub fn is_amendable(&self) -> bool {
        self.target.is_some() && self.supports(Feature::AbsentMembers) && !self.is_forced()
    }

    /// Returns whether the running change adds `node` to the ring.
    #[must_use]
    pub fn is_joining(&self, node: NodeId) -> bool {
        !self.is_current(node) && self.member(node).is_some()
    }

    /// Returns the joiner that replaces the dead member in the running change.
    #[must_use]
    pub fn replacement_of(&self, dead: NodeId) -> Option<NodeId> {
        let mut replacements = self.extensions.running_change.replacements.iter();
        replacements.find_map(|(&joiner, &old)| (old == dead).then_some(joiner))
    }
}
