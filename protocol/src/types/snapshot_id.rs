//! The identity of a snapshot.

use std::fmt;
use std::str::FromStr;

use crate::codec::{Decode, Encode};

/// Hexadecimal digits of the time and of the random part.
const TIME_DIGITS: usize = 14;
const NONCE_DIGITS: usize = 8;

/// Identifies a snapshot. Ids sort by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct SnapshotId {
    /// The physical time at which it was taken, in microseconds since 1970. Expiry is judged at this time.
    pub micros: u64,
    /// A random number, whose lowest bit marks a temporary snapshot.
    pub nonce: u32,
}

impl SnapshotId {
    /// Returns whether a reader took it, rather than an administrator.
    #[must_use]
    pub fn is_temporary(self) -> bool {
        self.nonce & 1 == 1
    }
}

/// A text that is no snapshot id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a snapshot id has {} hexadecimal digits", TIME_DIGITS + NONCE_DIGITS)]
pub struct InvalidSnapshotId;

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:0TIME_DIGITS$x}{:0NONCE_DIGITS$x}",
            self.micros, self.nonce
        )
    }
}

impl FromStr for SnapshotId {
    type Err = InvalidSnapshotId;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_hex = text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_hex || text.len() != TIME_DIGITS + NONCE_DIGITS {
            return Err(InvalidSnapshotId);
        }
        let number = u128::from_str_radix(text, 16).map_err(|_| InvalidSnapshotId)?;
        Ok(Self {
            micros: (number >> u32::BITS) as u64,
            nonce: number as u32,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn id_round_trips(micros in 0..1_u64 << 56, nonce: u32) {
            let id = SnapshotId { micros, nonce };
            prop_assert_eq!(id.to_string().parse(), Ok(id));
        }

        #[test]
        fn only_the_printed_form_parses(text in "[0-9a-fA-F+é-]{20,24}") {
            if let Ok(id) = text.parse::<SnapshotId>() {
                prop_assert_eq!(id.to_string(), text.to_lowercase());
            }
        }
    }
}
