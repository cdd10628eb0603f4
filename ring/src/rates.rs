//! The limits of background work.

use serde::{Deserialize, Serialize};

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

/// The limits that an operator has set, in bytes per second for a whole node.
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
