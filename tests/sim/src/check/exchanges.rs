//! I12: a replica serves only what it is asked at its own ring version, and says that it has drained only
//! when nothing of an older one is on its way to disk. I8: what it says, its disk holds.

use std::collections::BTreeMap;

use torc_protocol::message::{OpId, RecordKey};
use torc_protocol::store::CommitId;
use torc_protocol::version::{Digest, Version};
use torc_ring::{NodeId, RingVersion};

use super::{Invariant, Violation};
use crate::lookup::Lookup;

/// One exchange: replica, coordinator, and what the coordinator calls it.
pub type Exchange = (NodeId, NodeId, OpId, RingVersion);

/// Requests that replicas may serve: now, or once they have applied the ring version that they are of.
#[derive(Clone, Debug, Default)]
pub struct Exchanges(Lookup<Exchange, Option<RecordKey>>);

impl Exchanges {
    /// A request arrives at a shard that has applied `ring`.
    pub fn asked(&mut self, exchange: Exchange, ring: RingVersion, key: Option<&RecordKey>) {
        if exchange.3 >= ring {
            self.0.insert(exchange, key.cloned());
        }
    }

    /// A replica, whose shard has applied `present` by now, answers with something else than a refusal. Says which
    /// key it was asked about, if one.
    ///
    /// # Errors
    /// When it has not been at the ring version of the question since it was asked.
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

/// A replica tells a coordinator of a state while its disk holds another.
///
/// # Errors
/// When the disk lacks it.
pub fn served(told: Digest, stored: Option<Digest>) -> Result<(), Violation> {
    if stored >= Some(told) {
        return Ok(());
    }
    let what = format!("a replica answers {told:?} while its disk holds {stored:?}");
    Err(Violation::new(Invariant::Durable, what))
}

/// A replica acknowledges a write; its disk holds that version or a later one.
///
/// # Errors
/// When the disk lacks it.
pub fn acked(told: Version, stored: Option<Version>) -> Result<(), Violation> {
    if stored >= Some(told) {
        return Ok(());
    }
    let what = format!("a replica acknowledges {told} while its disk holds {stored:?}");
    Err(Violation::new(Invariant::Durable, what))
}

/// Records of one shard that are on their way to disk, and the ring version under which each was taken.
#[derive(Clone, Debug, Default)]
pub struct Drain(BTreeMap<CommitId, RingVersion>);

impl Drain {
    /// A commit of a record is asked for.
    pub fn begins(&mut self, id: CommitId, ring: RingVersion) {
        self.0.insert(id, ring);
    }

    /// Its outcome is known.
    pub fn ends(&mut self, id: CommitId) {
        self.0.remove(&id);
    }

    /// The shard says that everything of ring versions below `ring` is over.
    ///
    /// # Errors
    /// When it is not.
    pub fn drained(&self, ring: RingVersion) -> Result<(), Violation> {
        match self.0.values().find(|taken| **taken < ring) {
            None => Ok(()),
            Some(taken) => {
                let what = format!(
                    "a shard calls ring {} drained for with a write of ring {} on its way to disk",
                    ring.0, taken.0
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
    fn an_answer_across_ring_versions_is_found() {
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
    fn what_the_disk_does_not_hold_is_found() {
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
