//! I12: a replica serves only requests at its own ring version, and reports that it has drained only when no write of
//! an older version is in flight to disk. I8: its responses match its disk.

use std::collections::BTreeMap;

use torc_protocol::message::{OpId, RecordKey};
use torc_protocol::record::{Kind, Record};
use torc_protocol::store::CommitId;
use torc_protocol::version::{Digest, Version};
use torc_ring::{NodeId, RingVersion};

use super::{Invariant, Violation};
use crate::lookup::Lookup;

/// One request and its response: the replica, the coordinator, the coordinator's operation ID and the ring version.
pub type Exchange = (NodeId, NodeId, OpId, RingVersion);

/// The requests that replicas may serve, either now or once they have applied the request's ring version.
#[derive(Clone, Debug, Default)]
pub struct Exchanges(Lookup<Exchange, Option<RecordKey>>);

impl Exchanges {
    /// Records that a request has arrived at a shard that has applied `ring`.
    pub fn asked(&mut self, exchange: Exchange, ring: RingVersion, key: Option<&RecordKey>) {
        if exchange.3 >= ring {
            self.0.insert(exchange, key.cloned());
        }
    }

    /// Checks a response, other than a refusal, from a replica whose shard has now applied `present`. Returns the key
    /// of the request, if it has one.
    ///
    /// # Errors
    /// When the replica has not been at the request's ring version since the request arrived.
    pub fn answered(
        &self,
        exchange: Exchange,
        present: RingVersion,
    ) -> Result<Option<&RecordKey>, Violation> {
        let (replica, coordinator, op, ring) = exchange;
        if let Some(key) = self.0.get(&exchange).filter(|_| ring <= present) {
            return Ok(key.as_ref());
        }
        let what = format!(
            "{replica} serves {op:?} of {coordinator} at ring {}, which it had not applied",
            ring.0
        );
        Err(Violation::new(Invariant::OneRing, what))
    }
}

/// Checks the state that a replica reports to a coordinator against the state on its disk.
///
/// # Errors
/// When the disk lacks it.
pub fn served(reported: Digest, stored: Option<Digest>) -> Result<(), Violation> {
    if stored >= Some(reported) {
        return Ok(());
    }
    let what = format!("a replica returns {reported:?} while its disk holds {stored:?}");
    Err(Violation::new(Invariant::Durable, what))
}

/// Checks that a replica that acknowledges a write has that version or a later one on disk.
///
/// # Errors
/// When the disk lacks it.
pub fn acked(reported: Version, stored: Option<Version>) -> Result<(), Violation> {
    if stored >= Some(reported) {
        return Ok(());
    }
    let what = format!("a replica acknowledges {reported} while its disk holds {stored:?}");
    Err(Violation::new(Invariant::Durable, what))
}

/// Checks a value or tombstone that is written without a merge. Repair would soon hide the loss of the stored one.
///
/// # Errors
/// When the stored record is newer.
pub fn overwritten(record: &Record, stored: Option<&Record>) -> Result<(), Violation> {
    let (version, stored) = (record.version(), stored.map(Record::version));
    if stored <= Some(version) || !matches!(record.kind(), Kind::Value | Kind::Tombstone) {
        return Ok(());
    }
    let what = format!("a replica overwrites {stored:?} with the older {version}");
    Err(Violation::new(Invariant::Durable, what))
}

/// One shard's record commits that are in flight, with the ring version under which each was accepted.
#[derive(Clone, Debug, Default)]
pub struct Drain(BTreeMap<CommitId, RingVersion>);

impl Drain {
    /// Records that a commit has started.
    pub fn begins(&mut self, id: CommitId, ring: RingVersion) {
        self.0.insert(id, ring);
    }

    /// Records that a commit has finished.
    pub fn ends(&mut self, id: CommitId) {
        self.0.remove(&id);
    }

    /// Checks a shard's report that all work from ring versions below `ring` has finished.
    ///
    /// # Errors
    /// When such a commit is still in flight.
    pub fn drained(&self, ring: RingVersion) -> Result<(), Violation> {
        match self.0.values().find(|accepted| **accepted < ring) {
            None => Ok(()),
            Some(accepted) => {
                let what = format!(
                    "a shard reports that it has drained for ring {} with a write of ring {} in flight",
                    ring.0, accepted.0
                );
                Err(Violation::new(Invariant::OneRing, what))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use torc_protocol::hlc::Hlc;

    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    fn digest(at: u64, hash: u64) -> Digest {
        let version = Version {
            hlc: Hlc(at),
            node: A,
        };
        Digest { version, hash }
    }

    #[test]
    fn response_across_ring_versions_is_found() {
        let mut exchanges = Exchanges::default();
        let at = |ring| (A, B, OpId(7), RingVersion(ring));
        let (older, newer) = (RingVersion(2), RingVersion(3));
        exchanges.asked(at(2), older, None);
        exchanges.asked(at(3), older, None);
        assert!(exchanges.answered(at(2), older).is_ok());
        assert!(exchanges.answered(at(2), newer).is_ok(), "it took a while");
        assert!(exchanges.answered(at(3), older).is_err());
        assert!(exchanges.answered(at(3), newer).is_ok(), "it has waited");
        exchanges.asked(at(1), older, None);
        assert!(exchanges.answered(at(1), older).is_err());
    }

    #[test]
    fn response_ahead_of_the_disk_is_found() {
        assert!(served(digest(5, 1), Some(digest(5, 1))).is_ok());
        assert!(served(digest(5, 1), Some(digest(6, 0))).is_ok());
        assert!(served(digest(5, 2), Some(digest(5, 1))).is_err());
        assert!(served(digest(5, 1), None).is_err());
        let version = |at| digest(at, 0).version;
        assert!(acked(version(5), Some(version(5))).is_ok());
        assert!(acked(version(5), Some(version(4))).is_err());
    }

    #[test]
    fn a_drain_that_does_not_wait_is_found() {
        let mut drain = Drain::default();
        drain.begins(CommitId(1), RingVersion(2));
        assert!(drain.drained(RingVersion(2)).is_ok());
        assert!(drain.drained(RingVersion(3)).is_err());
        drain.ends(CommitId(1));
        assert!(drain.drained(RingVersion(3)).is_ok());
    }
}
