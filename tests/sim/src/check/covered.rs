//! I1 and I3 across ring changes: every replica of a new ring has the acknowledged writes at the switch, and no node
//! keeps data that it does not own.
//!
//! A quorum read would hide one incomplete replica, so each replica is checked individually.

use torc_protocol::message::RecordKey;
use torc_protocol::version::Version;
use torc_ring::NodeId;

use super::{Invariant, Violation};

/// Checks a replica once the new ring is decided, or once it has finished recovering. `required` was on a majority of
/// the former replicas before that began, and `stored` is on this replica's disk.
///
/// # Errors
/// When the replica lacks the required version.
pub fn complete(
    owner: NodeId,
    key: u64,
    required: Option<Version>,
    stored: Option<Version>,
) -> Result<(), Violation> {
    if stored >= required {
        return Ok(());
    }
    let what = format!(
        "{owner} has {stored:?} of key {key} at the end of a change, and {required:?} was acknowledged before it"
    );
    Err(Violation::new(Invariant::Covered, what))
}

/// Checks a node at a ring switch. `hints` is the number of its hints for moved partitions that counted towards a write
/// quorum. Their writes may be on no replica.
///
/// # Errors
/// When the node has such a hint.
pub fn delivered(node: NodeId, hints: usize) -> Result<(), Violation> {
    if hints == 0 {
        return Ok(());
    }
    let what = format!("{node} keeps {hints} counted hints for partitions that have moved");
    Err(Violation::new(Invariant::Covered, what))
}

/// Checks a record of `key` on a node that has applied a config. `owns` is whether the config assigns the key to that
/// node.
///
/// # Errors
/// When the node does not own the key.
pub fn kept(node: NodeId, key: &RecordKey, owns: bool) -> Result<(), Violation> {
    if owns {
        return Ok(());
    }
    let what =
        format!("{node} has applied a config and keeps {key:?}, which it does not own in it");
    Err(Violation::new(Invariant::Cleaned, what))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use torc_protocol::hlc::Hlc;
    use torc_ring::{BucketId, Token};

    use super::*;

    #[test]
    fn replica_without_an_acknowledged_write_is_found() {
        let version = |at| {
            Some(Version {
                hlc: Hlc(at),
                node: NodeId(1),
            })
        };
        let owner = (NodeId(4), 7);
        assert!(complete(owner.0, owner.1, None, None).is_ok());
        assert!(complete(owner.0, owner.1, version(1), version(1)).is_ok());
        assert!(complete(owner.0, owner.1, version(1), version(2)).is_ok());
        assert!(complete(owner.0, owner.1, version(2), version(1)).is_err());
        assert!(complete(owner.0, owner.1, version(1), None).is_err());
    }

    #[test]
    fn undelivered_counted_hints_are_found() {
        assert!(delivered(NodeId(1), 0).is_ok());
        assert!(delivered(NodeId(1), 1).is_err());
    }

    #[test]
    fn leftover_record_is_found() {
        let key = RecordKey {
            bucket: BucketId(1),
            token: Token(3),
            key: Bytes::from_static(b"k"),
        };
        assert!(kept(NodeId(1), &key, true).is_ok());
        assert!(kept(NodeId(1), &key, false).is_err());
    }
}
