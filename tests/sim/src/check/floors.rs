//! I1 and I3 for the floor marks on disk. A mark that is too high loses or resurrects a value only after several other
//! events, so the marks are checked directly.
//!
//! A mark consists of a floor, a close and a promise (protocol, section 7). The rules of a raise constrain it. All
//! replicas have closed and compared before any of them raises. A stored floor remains as long as its node owns the
//! partition. New replicas know the closes. A node that keeps a counted hint has promised the floor.

use std::collections::BTreeMap;

use torc_protocol::floor::Mark;
use torc_protocol::hlc::Hlc;
use torc_protocol::version::Version;
use torc_ring::NodeId;

use super::{Invariant, Violation};

/// Each node's stored mark for each partition, and the config version at which it was stored.
#[derive(Clone, Debug, Default)]
pub struct Marks(BTreeMap<(NodeId, u16), (Mark, u64)>);

impl Marks {
    /// Returns the last mark that this node stored for the partition.
    #[must_use]
    pub fn of(&self, place: (NodeId, u16)) -> Option<(Mark, u64)> {
        self.0.get(&place).copied()
    }

    /// Records a stored mark, and returns whether its floor is higher than the previous one. `was_dropped` means that
    /// the node has not owned the partition continuously since the previous mark.
    ///
    /// # Errors
    /// When any part of the mark has decreased. Only the floor of a dropped partition may do so.
    pub fn stored(
        &mut self,
        node: NodeId,
        partition: u16,
        mark: Mark,
        version: u64,
        was_dropped: bool,
    ) -> Result<bool, Violation> {
        let before = self.0.insert((node, partition), (mark, version));
        let (before, _) = before.unwrap_or_default();
        let floor_falls = mark.floor < before.floor && !(was_dropped && mark.floor == Hlc(0));
        if floor_falls || mark.close < before.close || mark.promise < before.promise {
            let what = format!(
                "the mark of partition {partition} on the disk of {node} falls from {before:?} to {mark:?}"
            );
            return Err(Violation::new(Invariant::Floors, what));
        }
        Ok(mark.floor > before.floor)
    }

    /// Resets a node's marks to those `found` on its disk, after a power cut lost marks that were neither synced nor
    /// reported.
    pub fn unsynced(&mut self, node: NodeId, found: &BTreeMap<u16, Mark>) {
        for ((of, partition), (mark, _)) in &mut self.0 {
            if *of == node {
                *mark = found.get(partition).copied().unwrap_or_default();
            }
        }
    }

    /// Forgets a node's marks, because its disk was replaced or has lost its floors.
    pub fn forget(&mut self, node: NodeId) {
        self.0.retain(|(of, _), _| *of != node);
    }
}

/// Checks a floor that is stored for the first time against the `close` on another replica's disk.
///
/// # Errors
/// When that replica has not closed up to the floor.
pub fn closed(owner: NodeId, partition: u16, floor: Hlc, close: Hlc) -> Result<(), Violation> {
    if close >= floor {
        return Ok(());
    }
    let what = format!(
        "a floor of partition {partition} rises to {floor:?}, and {owner} has closed {close:?} only"
    );
    Err(Violation::new(Invariant::Floors, what))
}

/// Checks a floor that is stored for the first time against another replica's data. The raising node holds `required`,
/// a version at or below the floor, and `stored` is on the other replica's disk.
///
/// # Errors
/// When that replica lacks the version, although the two should be equal.
pub fn compared(
    owner: NodeId,
    key: u64,
    required: Version,
    stored: Option<Version>,
) -> Result<(), Violation> {
    if stored >= Some(required) {
        return Ok(());
    }
    let what =
        format!("a floor rises over {required} of key {key}, of which {owner} has {stored:?}");
    Err(Violation::new(Invariant::Floors, what))
}

/// Checks the stored `close` of a node that reports that it has all the data it gains in a ring change. Enough replicas
/// have closed up to `required` that every majority includes one.
///
/// # Errors
/// When the node has not inherited that close, so it would accept a write that the others refused.
pub fn inherited(node: NodeId, partition: u16, required: Hlc, close: Hlc) -> Result<(), Violation> {
    if close >= required {
        return Ok(());
    }
    let what = format!(
        "{node} is complete with partition {partition} closed up to {close:?}, and its replicas have closed {required:?}"
    );
    Err(Violation::new(Invariant::Floors, what))
}

/// Checks the stored `promise` of a node that is about to keep a counted hint, after a replica of the partition has
/// raised its floor to `floor`.
///
/// # Errors
/// When the promise is below the floor. The node would then accept a write that every replica's close rejects.
pub fn stands_in(node: NodeId, partition: u16, floor: Hlc, promise: Hlc) -> Result<(), Violation> {
    if promise >= floor {
        return Ok(());
    }
    let what = format!(
        "{node} is a fallback replica of partition {partition} with a promise of {promise:?}, below the floor {floor:?}"
    );
    Err(Violation::new(Invariant::Floors, what))
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: (NodeId, u16) = (NodeId(1), 3);

    fn store(marks: &mut Marks, stored: (Mark, u64), was_dropped: bool) -> Result<bool, Violation> {
        marks.stored(A.0, A.1, stored.0, stored.1, was_dropped)
    }

    fn mark(floor: u64, close: u64, promise: u64) -> (Mark, u64) {
        let mark = Mark {
            floor: Hlc(floor),
            close: Hlc(close),
            promise: Hlc(promise),
        };
        (mark, 1)
    }

    #[test]
    fn marks_only_rise_as_long_as_the_partition_is_owned() {
        let mut marks = Marks::default();
        assert_eq!(store(&mut marks, mark(0, 2, 2), false), Ok(false));
        assert_eq!(store(&mut marks, mark(2, 2, 2), false), Ok(true));
        assert_eq!(store(&mut marks, mark(2, 3, 4), false), Ok(false));
        for lower in [mark(0, 3, 4), mark(1, 3, 4), mark(2, 2, 4), mark(2, 3, 3)] {
            assert!(
                store(&mut marks.clone(), lower, false).is_err(),
                "{lower:?}"
            );
        }
        assert!(store(&mut marks.clone(), mark(1, 3, 4), true).is_err());
        assert_eq!(store(&mut marks, mark(0, 3, 4), true), Ok(false));
    }

    #[test]
    fn replaced_disk_resets_the_marks() {
        let mut marks = Marks::default();
        assert_eq!(store(&mut marks, mark(2, 2, 2), false), Ok(true));
        marks.forget(NodeId(2));
        assert!(store(&mut marks.clone(), mark(0, 2, 2), false).is_err());
        marks.forget(A.0);
        assert_eq!(store(&mut marks, mark(0, 1, 1), false), Ok(false));
    }

    #[test]
    fn floor_above_a_close_or_a_missing_version_is_found() {
        assert!(closed(A.0, A.1, Hlc(5), Hlc(5)).is_ok());
        assert!(closed(A.0, A.1, Hlc(5), Hlc(4)).is_err());
        let version = |at| Version {
            hlc: Hlc(at),
            node: NodeId(9),
        };
        assert!(compared(A.0, 7, version(3), Some(version(3))).is_ok());
        assert!(compared(A.0, 7, version(3), Some(version(4))).is_ok());
        assert!(compared(A.0, 7, version(3), Some(version(2))).is_err());
        assert!(compared(A.0, 7, version(3), None).is_err());
    }

    #[test]
    fn missing_close_or_promise_is_found() {
        for check in [inherited, stands_in] {
            assert!(check(A.0, A.1, Hlc(5), Hlc(5)).is_ok());
            assert!(check(A.0, A.1, Hlc(5), Hlc(4)).is_err());
            assert!(check(A.0, A.1, Hlc(0), Hlc(0)).is_ok());
        }
    }
}
