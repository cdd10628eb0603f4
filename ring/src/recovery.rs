//! Forced recovery: the surviving members continue without a majority that is gone for good.

use serde::{Deserialize, Serialize};

use crate::config::{ConfigVersion, NodeId};
use crate::extensions::Section;
use crate::version::Feature;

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

    fn may_become(&self, next: &Self) -> bool {
        next.0.starts_with(&self.0)
    }
}
