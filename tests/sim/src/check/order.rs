//! I1, I4, I5: once a completed operation has shown a version to be on some replicas, every later operation with an
//! overlapping quorum must see it.
//!
//! A write acknowledged by `w` replicas, and a read served from (or written back to) `s` replicas, put a version on
//! that many replicas. A later operation that asks `q` of the `n` replicas reaches one of them if `s + q > n`. A read
//! must then return that version or a newer one, and a write must be newer or be reported as superseded. If all quorums
//! are majorities, these rules make each key a linearizable register that is ordered by version.
//!
//! While a ring changes there are two replica sets, and an operation has a quorum in each. Counts cannot be compared
//! between different sets. There, the rule is that a value on a majority carries over to the next majority, whatever
//! its members.
//!
//! With regions, the same rules also hold for each region's share of the replicas. If a set has no replicas in a
//! region, all of its replicas form that region's share: `local` means `quorum` there.

use torc_protocol::version::Version;
use torc_ring::ConfigVersion;

use super::{Invariant, Violation};
use crate::plan::{REGIONS, Region};

/// The maximum number of replicas that the checker supports.
pub const OWNERS_MAX: usize = 12;

/// The replicas of a ring that are counted: those of one region, or all of them.
pub type Scope = Option<Region>;

/// Returns every scope.
pub fn scopes() -> impl Iterator<Item = Scope> {
    std::iter::once(None).chain((0..REGIONS.len()).map(Some))
}

fn index(scope: Scope) -> usize {
    scope.map_or(0, |region| region + 1)
}

/// Identifies a replica set of a key. Two sets with the same ID have the same replicas, which have owned the key
/// throughout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SetId {
    /// The config version since which these nodes are the replicas.
    pub since: ConfigVersion,
    /// Whether the set belongs to the target ring of a change.
    pub target: bool,
    /// The part of that ring's replicas that the set covers.
    pub scope: Scope,
}

/// A number of replicas within one set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    /// The set.
    pub set: SetId,
    /// The size of the set.
    pub of: usize,
    /// The number of its replicas that are counted.
    pub count: usize,
}

/// The highest version known to be on each number of replicas of a set.
#[derive(Clone, Debug)]
struct Known {
    set: SetId,
    of: usize,
    on: [Option<Version>; OWNERS_MAX + 1],
}

/// The highest versions known to be on at least a given number of replicas.
#[derive(Clone, Debug, Default)]
pub struct Floor {
    sets: Vec<Known>,
    /// By scope: the highest version on a majority of each set that existed at the time.
    majority: [Option<Version>; REGIONS.len() + 1],
}

impl Floor {
    /// Records that the version is on the given number of replicas of each set.
    pub fn raise(&mut self, on: &[Part], version: Version) {
        for part in on {
            let at = self.sets.iter().position(|known| known.set == part.set);
            let at = at.unwrap_or_else(|| {
                let (set, of) = (part.set, part.of);
                let on = [None; OWNERS_MAX + 1];
                self.sets.push(Known { set, of, on });
                self.sets.len() - 1
            });
            let slot = &mut self.sets[at].on[part.count.min(OWNERS_MAX)];
            *slot = (*slot).max(Some(version));
        }
        for scope in scopes().filter(|&scope| is_majority(on, scope)) {
            let known = &mut self.majority[index(scope)];
            *known = (*known).max(Some(version));
        }
    }

    /// Records that a replica has lost its data. A version on at most half of a set loses one copy. The replica
    /// recovers any version on a majority before it counts in quorums again.
    pub fn forget_one(&mut self) {
        for Known { of, on, .. } in &mut self.sets {
            for count in 1..=*of / 2 {
                on[count - 1] = on[count - 1].max(on[count].take());
            }
        }
    }

    /// Records that a replica has lost its copy without noticing, so it still counts in quorums.
    pub fn lose_copy(&mut self) {
        for Known { set, of, on } in &mut self.sets {
            on.rotate_left(1);
            on[OWNERS_MAX] = None;
            let on_majority = on.iter().skip(*of / 2 + 1).max().copied().flatten();
            let known = &mut self.majority[index(set.scope)];
            *known = (*known).min(on_majority);
        }
    }

    /// Records the destruction of a region with at most half of the replicas. Versions that only its own quorums held
    /// are lost.
    pub fn lose_region(&mut self, region: Region) {
        self.majority[index(Some(region))] = self.majority(None);
    }

    /// Returns the highest version known to be on a majority of each set that existed at the time.
    #[must_use]
    pub fn majority(&self, scope: Scope) -> Option<Version> {
        self.majority[index(scope)]
    }

    /// Returns the version that an operation must see if it asks the given number of replicas of each set.
    #[must_use]
    pub fn seen_by(&self, asked: &[Part]) -> Option<Version> {
        let counted = asked.iter().filter_map(|part| {
            let slots = self.sets.iter().find(|known| known.set == part.set)?.on;
            let overlapping =
                (1..=OWNERS_MAX).filter(|on| on + part.count > part.of && *on <= part.of);
            overlapping.filter_map(|on| slots[on]).max()
        });
        let majorities = scopes().filter(|&scope| is_majority(asked, scope));
        let carried = majorities.filter_map(|scope| self.majority(scope));
        counted.chain(carried).max()
    }
}

/// Returns whether `parts` has sets of that scope, and a majority of each.
#[must_use]
pub fn is_majority(parts: &[Part], scope: Scope) -> bool {
    let mut parts = parts
        .iter()
        .filter(|part| part.set.scope == scope)
        .peekable();
    parts.peek().is_some() && parts.all(|part| 2 * part.count > part.of)
}

/// Checks a read that returned `found`. `floor` is what was known when it began.
///
/// # Errors
/// When it went back in time.
pub fn read(floor: &Floor, asked: &[Part], found: Option<Version>) -> Result<(), Violation> {
    let required = floor.seen_by(asked);
    if found >= required {
        return Ok(());
    }
    let what =
        format!("a read of {asked:?} found {found:?}, but {required:?} was known before it began");
    Err(Violation::new(Invariant::Order, what))
}

/// Checks a write that was acknowledged as `version` and not reported as superseded. `floor` is what was known when it
/// began.
///
/// # Errors
/// When it is not newer than what was known before it began.
pub fn write(floor: &Floor, asked: &[Part], version: Version) -> Result<(), Violation> {
    let required = floor.seen_by(asked);
    if Some(version) > required {
        return Ok(());
    }
    let what = format!(
        "a write to {asked:?} as {version} lost to {required:?} from before it, but was not reported as superseded"
    );
    Err(Violation::new(Invariant::Order, what))
}

#[cfg(test)]
mod tests {
    use torc_protocol::hlc::Hlc;
    use torc_ring::NodeId;

    use super::*;

    fn version(at: u64) -> Version {
        Version {
            hlc: Hlc(at),
            node: NodeId(1),
        }
    }

    fn part(since: u64, count: usize, of: usize) -> Part {
        let set = SetId {
            since: ConfigVersion(since),
            target: false,
            scope: None,
        };
        Part { set, of, count }
    }

    #[test]
    fn a_read_that_misses_an_acknowledged_write_is_found() {
        let mut floor = Floor::default();
        floor.raise(&[part(1, 2, 3)], version(5));
        let two = [part(1, 2, 3)];
        assert!(read(&floor, &two, Some(version(5))).is_ok());
        assert!(read(&floor, &two, Some(version(6))).is_ok());
        assert!(read(&floor, &two, Some(version(4))).is_err());
        assert!(read(&floor, &two, None).is_err());
        assert!(
            read(&floor, &[part(1, 1, 3)], None).is_ok(),
            "quorums that do not overlap promise nothing"
        );
    }

    #[test]
    fn losing_one_replica_excuses_only_minority_versions() {
        let mut floor = Floor::default();
        floor.raise(&[part(1, 1, 3)], version(6));
        floor.raise(&[part(1, 2, 3)], version(5));
        let all = [part(1, 3, 3)];
        assert!(read(&floor, &all, Some(version(5))).is_err());
        floor.forget_one();
        assert!(read(&floor, &all, Some(version(5))).is_ok());
        assert!(read(&floor, &all, Some(version(4))).is_err());
    }

    #[test]
    fn each_lost_copy_needs_a_larger_read_quorum() {
        let mut floor = Floor::default();
        floor.raise(&[part(1, 3, 3)], version(5));
        for needed in [2, 3] {
            floor.lose_copy();
            assert!(read(&floor, &[part(1, needed, 3)], None).is_err());
            assert!(read(&floor, &[part(1, needed - 1, 3)], None).is_ok());
        }
    }

    /// Returns the given counts out of three replicas in each of two regions.
    fn regional(since: u64, counts: [usize; 2]) -> [Part; 3] {
        let share = |region: Region| {
            let mut part = part(since, counts[region], 3);
            part.set.scope = Some(region);
            part
        };
        [part(since, counts[0] + counts[1], 6), share(0), share(1)]
    }

    #[test]
    fn local_write_stays_visible_in_its_region_until_region_loss() {
        let mut floor = Floor::default();
        floor.raise(&regional(1, [2, 2]), version(4));
        floor.raise(&regional(1, [2, 0]), version(5));
        for since in [1, 7] {
            assert_eq!(floor.seen_by(&regional(since, [2, 0])), Some(version(5)));
            assert_eq!(floor.seen_by(&regional(since, [2, 2])), Some(version(5)));
            assert_eq!(floor.seen_by(&regional(since, [0, 2])), Some(version(4)));
            assert_eq!(floor.seen_by(&regional(since, [1, 3])), Some(version(4)));
        }
        floor.lose_region(0);
        assert_eq!(floor.seen_by(&regional(7, [2, 2])), Some(version(4)));
    }

    #[test]
    fn a_write_that_silently_loses_is_found() {
        let mut floor = Floor::default();
        floor.raise(&[part(1, 2, 3)], version(5));
        assert!(write(&floor, &[part(1, 2, 3)], version(6)).is_ok());
        assert!(write(&floor, &[part(1, 2, 3)], version(4)).is_err());
        assert!(write(&floor, &[part(1, 1, 3)], version(4)).is_ok());
    }

    #[test]
    fn only_majority_versions_carry_over_to_a_new_replica_set() {
        let mut floor = Floor::default();
        floor.raise(&[part(1, 2, 3)], version(5));
        floor.raise(&[part(1, 1, 3)], version(6));
        assert!(read(&floor, &[part(4, 2, 3)], Some(version(4))).is_err());
        assert!(read(&floor, &[part(4, 2, 3)], Some(version(5))).is_ok());
        assert!(read(&floor, &[part(4, 1, 3)], None).is_ok());
        let joint = [part(1, 3, 3), part(4, 1, 3)];
        assert!(
            read(&floor, &joint, Some(version(5))).is_err(),
            "the part that asks all of the old replicas sees what one of them has"
        );
    }
}
