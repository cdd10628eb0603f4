//! I3: a deleted value never returns, even after its tombstone is collected, and the tombstone is eventually collected.
//!
//! The checker tracks the floor at which each state becomes dead, and the highest floor that any replica has reached.
//! Once the floor has passed a tombstone, an absent key is equivalent to that tombstone, but an older version is not.

use std::collections::{BTreeMap, BTreeSet};

use torc_protocol::hlc::Hlc;
use torc_protocol::record::Record;
use torc_protocol::version::Version;
use torc_ring::NodeId;

use super::order::{Floor, Part};
use super::{Invariant, Violation};
use crate::lookup::Lookup;

/// The versions that can be collected, and the progress of collection.
#[derive(Clone, Debug, Default)]
pub struct Deleted {
    dead_at: Lookup<Version, Hlc>,
    floors: BTreeMap<u16, Hlc>,
    /// By key: the highest version that a floor has passed.
    collected: BTreeMap<u64, Version>,
    /// By key: collectable versions that were on a disk until a newer version replaced them.
    superseded: BTreeMap<u64, BTreeSet<Version>>,
}

impl Deleted {
    /// Records the floor at which this record becomes dead, if any.
    pub fn saw(&mut self, record: &Record) {
        if let Some(at) = record.dead_at() {
            self.dead_at.insert(record.version(), at);
        }
    }

    /// Records that a replica has raised a partition's floor. Returns whether it is the first to reach that floor.
    pub fn raised(&mut self, partition: u16, floor: Hlc) -> bool {
        let known = self.floors.entry(partition).or_default();
        let first = floor > *known;
        *known = floor.max(*known);
        first
    }

    /// Returns whether the version is dead at that floor.
    #[must_use]
    pub fn is_dead(&self, version: Version, floor: Hlc) -> bool {
        self.dead_at.get(&version).is_some_and(|at| *at <= floor)
    }

    /// Records that a floor has passed this version of the key.
    pub fn bury(&mut self, key: u64, version: Version) {
        let known = self.collected.entry(key).or_insert(version);
        *known = version.max(*known);
    }

    /// Records that a newer version has replaced this one on a disk. A read in flight may still be based on the old
    /// version, and returns nothing once a floor has passed it.
    pub fn outdone(&mut self, key: u64, version: Version) {
        self.superseded.entry(key).or_default().insert(version);
    }

    /// Returns whether `version` or a newer one was on a disk and is dead at that floor.
    fn was_deleted(&self, key: u64, version: Version, floor: Hlc) -> bool {
        let since = self.superseded.get(&key).map(|all| all.range(version..));
        since.is_some_and(|mut since| since.any(|later| self.is_dead(*later, floor)))
    }

    /// Returns whether a key that was known at `version` needs no record at that floor, because that version or a later
    /// one is dead.
    #[must_use]
    pub fn is_gone(&self, key: u64, version: Version, floor: Hlc) -> bool {
        let later = self.collected.get(&key).filter(|later| **later >= version);
        self.is_dead(version, floor) || later.is_some_and(|later| self.is_dead(*later, floor))
    }

    /// Checks a replica with that floor that holds a value of this version, expired or not.
    ///
    /// # Errors
    /// When a floor has passed a newer version that is dead at this floor. The replica's value was then deleted, but
    /// looks live, or would after a rise of the clock offset.
    pub fn holds(
        &self,
        key: u64,
        node: NodeId,
        version: Version,
        floor: Hlc,
    ) -> Result<(), Violation> {
        let later = self.collected.get(&key);
        let dead = later.filter(|later| **later > version && self.is_dead(**later, floor));
        let Some(dead) = dead else { return Ok(()) };
        let what = format!(
            "{node} holds {version} of key {key} at the floor {floor:?}, which {dead} has deleted"
        );
        Err(Violation::new(Invariant::Deleted, what))
    }

    /// Returns the highest floor that a replica of the partition has reached.
    #[must_use]
    pub fn floor(&self, partition: u16) -> Hlc {
        self.floors.get(&partition).copied().unwrap_or_default()
    }

    /// Re-examines a read that returned `found` and that the order check rejected with `violation`.
    ///
    /// # Errors
    /// When the read is wrong even though the expected version may have been collected.
    pub fn judge(
        &self,
        key: u64,
        partition: u16,
        floor: &Floor,
        asked: &[Part],
        found: Option<Version>,
        violation: Violation,
    ) -> Result<(), Violation> {
        let highest = self.floor(partition);
        let required = floor.seen_by(asked);
        let gone = required.filter(|required| self.is_gone(key, *required, highest));
        match (gone, found) {
            (None, None)
                if required.is_some_and(|required| self.was_deleted(key, required, highest)) =>
            {
                Ok(())
            }
            (None, _) => Err(violation),
            (Some(_), None) => Ok(()),
            (Some(required), Some(found)) => {
                let what = format!("{found} reappears, although {required} has deleted it");
                Err(Violation::new(Invariant::Deleted, what))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use torc_ring::ConfigVersion;

    use super::*;
    use crate::check::order::{self, SetId};

    fn version(at: u64) -> Version {
        Version {
            hlc: Hlc(at),
            node: NodeId(1),
        }
    }

    /// Returns a quorum of all three replicas, and the known versions once they all hold this version.
    fn on_all_owners(at: u64) -> ([Part; 1], Floor) {
        let set = SetId {
            since: ConfigVersion(1),
            target: false,
            scope: None,
        };
        let all = [Part {
            set,
            of: 3,
            count: 3,
        }];
        let mut floor = Floor::default();
        floor.raise(&all, version(at));
        (all, floor)
    }

    #[test]
    fn collected_tombstone_allows_absence_but_not_resurrection() {
        let (all, floor) = on_all_owners(5);
        let mut deleted = Deleted::default();
        deleted.saw(&Record::tombstone(version(5)));
        let judge = |deleted: &Deleted, found| {
            order::read(&floor, &all, found)
                .or_else(|violation| deleted.judge(7, 0, &floor, &all, found, violation))
        };
        assert!(judge(&deleted, None).is_err(), "not collected yet");
        assert!(deleted.raised(0, Hlc(5)));
        assert!(!deleted.raised(0, Hlc(5)));
        assert!(judge(&deleted, None).is_ok());
        assert!(!deleted.is_gone(7, version(4), Hlc(9)));
        deleted.bury(7, version(5));
        assert!(
            deleted.is_gone(7, version(4), Hlc(9)),
            "a later one is dead"
        );
        assert!(judge(&deleted, Some(version(6))).is_ok());
        let held = |at, floor| deleted.holds(7, NodeId(2), version(at), Hlc(floor));
        assert!(held(4, 5).is_err(), "the floor says that it was deleted");
        assert!(
            held(4, 4).is_ok(),
            "the floor has not passed the deletion yet"
        );
        assert!(held(5, 5).is_ok() && held(6, 5).is_ok());
        let resurrected = judge(&deleted, Some(version(4))).expect_err("it has reappeared");
        assert_eq!(resurrected.invariant, Invariant::Deleted);
    }

    #[test]
    fn read_may_reflect_a_just_superseded_deletion() {
        let (all, floor) = on_all_owners(5);
        let mut deleted = Deleted::default();
        deleted.saw(&Record::tombstone(version(6)));
        let judge = |deleted: &Deleted| {
            order::read(&floor, &all, None)
                .or_else(|violation| deleted.judge(7, 0, &floor, &all, None, violation))
        };
        deleted.outdone(7, version(6));
        assert!(judge(&deleted).is_err(), "no floor has passed it");
        deleted.raised(0, Hlc(6));
        assert!(judge(&deleted).is_ok());
        deleted.superseded.clear();
        assert!(judge(&deleted).is_err(), "it was on no disk");
    }
}
