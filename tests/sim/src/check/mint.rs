//! I7: no version is minted twice, and a write keeps its version.

use std::collections::BTreeSet;

use torc_protocol::version::{Digest, Version};

use super::{Invariant, Violation};
use crate::lookup::Lookup;

/// All versions of a run.
#[derive(Clone, Debug, Default)]
pub struct Mint {
    digests: Lookup<Version, (u64, u64)>,
    writes: Lookup<u64, Version>,
    /// The versions for which a fault has created a second record.
    twins: BTreeSet<Version>,
}

impl Mint {
    /// Records a digest that was seen for the key with this number. `write` is the client's operation, if the record
    /// identifies it.
    ///
    /// # Errors
    /// When the version already belongs to another record, or the operation had another version.
    pub fn seen(&mut self, key: u64, digest: Digest, write: Option<u64>) -> Result<(), Violation> {
        let this = (key, digest.hash);
        let known = *self.digests.or_insert_with(digest.version, || this);
        let twin = known.0 == key && self.twins.contains(&digest.version);
        if known != this && !twin {
            let what = format!(
                "version {} was minted twice: for key {} and key {key}",
                digest.version, known.0
            );
            return Err(Violation::new(Invariant::Mint, what));
        }
        if let Some(write) = write {
            let first = *self.writes.or_insert_with(write, || digest.version);
            if first != digest.version {
                let what = format!(
                    "operation {write} has two versions, {first} and {}",
                    digest.version
                );
                return Err(Violation::new(Invariant::Mint, what));
            }
        }
        Ok(())
    }

    /// Records that a fault has created a second record with this version.
    pub fn twin(&mut self, version: Version) {
        self.twins.insert(version);
    }

    /// Returns the key number and content hash of this version, if it was ever seen.
    #[must_use]
    pub fn of(&self, version: Version) -> Option<(u64, u64)> {
        self.digests.get(&version).copied()
    }
}

#[cfg(test)]
mod tests {
    use torc_protocol::hlc::Hlc;
    use torc_ring::NodeId;

    use super::*;

    #[test]
    fn duplicate_version_and_reminted_write_are_found() {
        let digest = |at, hash| Digest {
            version: Version {
                hlc: Hlc(at),
                node: NodeId(1),
            },
            hash,
        };
        let mut mint = Mint::default();
        assert!(mint.seen(1, digest(1, 1), Some(7)).is_ok());
        assert!(
            mint.seen(1, digest(1, 1), Some(7)).is_ok(),
            "a repeat is allowed"
        );
        assert!(mint.seen(1, digest(1, 2), None).is_err(), "another content");
        assert!(mint.seen(2, digest(1, 1), None).is_err(), "another key");
        assert!(
            mint.seen(1, digest(2, 1), Some(7)).is_err(),
            "another version of the same write"
        );
    }
}
