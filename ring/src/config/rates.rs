//! The limits of background work.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::config::Config;
use crate::config::extensions::Section;
use crate::config::version::Feature;

/// A kind of background work whose rate is limited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rate {
    /// Comparing replicas, and catching up. 0 is no limit.
    AntiEntropy,
    /// Rereading all data. 0 disables it.
    Scan,
    /// Delivering hints to one node.
    Hints,
    /// Receiving and sending partitions in a ring change. 0 is no limit.
    Transfer,
}

impl Rate {
    /// All of them, in the order of their names.
    pub const ALL: [Self; 4] = [Self::AntiEntropy, Self::Scan, Self::Hints, Self::Transfer];

    /// Returns the name of its setting.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::AntiEntropy => "antientropy.rate",
            Self::Scan => "antientropy.scan_rate",
            Self::Hints => "hints.rate",
            Self::Transfer => "transfer_rate",
        }
    }

    /// Returns the valid limits, in bytes per second.
    #[must_use]
    pub const fn range(self) -> RangeInclusive<u64> {
        match self {
            Self::Hints => 1_024..=100 << 30,
            Self::AntiEntropy | Self::Scan | Self::Transfer => 0..=100 << 30,
        }
    }

    /// Returns a node's usual limit, in bytes per second, if the operator has set none.
    #[must_use]
    pub const fn default_limit(self) -> u64 {
        match self {
            Self::AntiEntropy | Self::Hints => 16 << 20,
            Self::Scan => 1 << 20,
            Self::Transfer => 64 << 20,
        }
    }

    /// Returns the multiple of the default that the limit may reach while a replica is behind.
    #[must_use]
    pub const fn raise_max(self) -> u32 {
        match self {
            Self::AntiEntropy | Self::Hints => 16,
            Self::Scan => 1,
            Self::Transfer => 4,
        }
    }
}

/// The limits that an operator has set, in bytes per second for a whole node. Those in the config override the
/// nodes' own settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rates([Option<u64>; 4]);

impl Rates {
    /// Returns a limit, if it is set.
    #[must_use]
    pub fn of(&self, rate: Rate) -> Option<u64> {
        self.0[rate as usize]
    }

    /// Sets or removes a limit.
    pub fn set(&mut self, rate: Rate, limit: Option<u64>) {
        self.0[rate as usize] = limit;
    }
}

impl Section for Rates {
    const FEATURE: Feature = Feature::LargeNodes;

    fn validate(&self, _: &Config) -> Result<(), String> {
        let is_invalid = |rate: &Rate| self.of(*rate).is_some_and(|it| !rate.range().contains(&it));
        let invalid = Rate::ALL.into_iter().find(is_invalid);
        invalid.map_or(Ok(()), |it| Err(format!("{} is out of range", it.name())))
    }
}
