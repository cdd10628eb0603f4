//! Versions of stored values, and the digest by which replicas compare them.
//!
//! Source: Dynamo (2007), section 4.4, with hybrid logical clocks in place of vector clocks for `lww`;
//! dots and causal contexts for `siblings` after Preguiça, Baquero et al., "Dotted Version Vectors" (2010).

use std::fmt;

use torc_ring::NodeId;

use crate::codec::{Decode, Encode};
use crate::types::hlc::Hlc;

/// Version of a write: ordered by time, then by the node that minted it. Never minted twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Version {
    /// The timestamp.
    pub hlc: Hlc,
    /// The node that minted it.
    #[bincode(with_serde)]
    pub node: NodeId,
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.hlc, self.node)
    }
}

/// A record's version and content hash, which replicas compare instead of values. Two records are
/// equal if and only if their digests are, barring a 64-bit hash collision within one version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Digest {
    /// The version; for a sibling set, that of its highest dot.
    pub version: Version,
    /// Hash of the content, expiry and content type included.
    pub hash: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_displays_timestamp_and_node() {
        let version = Version {
            hlc: Hlc::from_micros(7),
            node: NodeId(0xab),
        };
        assert_eq!(version.to_string(), format!("7.0-{}", NodeId(0xab)));
    }
}
