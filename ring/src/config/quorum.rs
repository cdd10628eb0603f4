//! Quorum settings.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::ConfigError;

/// The number of replicas that must respond.
///
/// Programs match this enum exhaustively, so [`Quorum::LOCAL`] and [`Quorum::EACH`] are constants. They use two counts
/// that no bucket can have; match them before [`Quorum::Count`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Quorum {
    /// One.
    One,
    /// A majority of the owners.
    Quorum,
    /// All owners.
    All,
    /// This many, 1..=n.
    Count(u8),
}

impl Quorum {
    /// A majority of the replicas in the coordinator's region, or of all replicas if that region has none.
    pub const LOCAL: Self = Self::Count(254);
    /// A majority of the replicas in every region.
    pub const EACH: Self = Self::Count(255);

    /// Returns whether this is counted by region.
    #[must_use]
    pub fn is_regional(self) -> bool {
        matches!(self, Self::LOCAL | Self::EACH)
    }

    /// Returns the number of responses required from a key's `owners` replicas, at most `owners`.
    ///
    /// A cluster with fewer than n members has fewer replicas. `Count` is capped so that a single node still works.
    /// For a regional quorum, `owners` are those of one region.
    #[must_use]
    pub fn required(self, owners: usize) -> usize {
        match self {
            Self::One => 1.min(owners),
            Self::Quorum | Self::LOCAL | Self::EACH => owners / 2 + 1,
            Self::All => owners,
            Self::Count(count) => usize::from(count).min(owners),
        }
    }

    /// Returns whether this asks for more than half of `n` replicas, wherever they are.
    #[must_use]
    pub fn is_majority(self, n: u8) -> bool {
        self != Self::LOCAL && 2 * self.required(n.into()) > usize::from(n)
    }

    /// Whether this is valid for a bucket of `n` replicas.
    #[must_use]
    pub fn fits(self, n: u8) -> bool {
        match self {
            Self::One | Self::Quorum | Self::All | Self::LOCAL | Self::EACH => true,
            Self::Count(count) => count >= 1 && count <= n,
        }
    }
}

impl fmt::Display for Quorum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::One => f.write_str("one"),
            Self::Quorum => f.write_str("quorum"),
            Self::All => f.write_str("all"),
            Self::LOCAL => f.write_str("local"),
            Self::EACH => f.write_str("each"),
            Self::Count(count) => write!(f, "{count}"),
        }
    }
}

impl std::str::FromStr for Quorum {
    type Err = ConfigError;

    fn from_str(s: &str) -> Result<Self, Self::Err> {
        match s {
            "one" => Ok(Self::One),
            "quorum" => Ok(Self::Quorum),
            "all" => Ok(Self::All),
            "local" => Ok(Self::LOCAL),
            "each" => Ok(Self::EACH),
            _ => match s.parse::<u8>() {
                Ok(count)
                    if count >= 1 && !Self::Count(count).is_regional() && !s.starts_with('+') =>
                {
                    Ok(Self::Count(count))
                }
                _ => Err(ConfigError::BadQuorum {
                    given: s.chars().take(32).collect(),
                }),
            },
        }
    }
}
