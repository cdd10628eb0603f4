//! An early check of I2: the Merkle trees that replicas compare match their disks. Otherwise, replicas that differ look
//! equal until the next full disk scan.

use torc_protocol::hlc::Hlc;
use torc_protocol::merkle::{Span, Tree, TreeKey};
use torc_protocol::message::RecordKey;
use torc_protocol::record::Record;
use torc_ring::NodeId;

use super::{Invariant, Violation};

/// Checks the tree of a partition's replica on `node` against its records. A leaf may or may not include a record that
/// is dead at `floor`, until that record is removed from disk.
///
/// # Errors
/// When the sum of a leaf that is marked as up to date differs from that of its records.
pub fn holds<'a>(
    node: NodeId,
    span: Span,
    floor: Hlc,
    tree: &Tree,
    key: &TreeKey,
    records: impl Iterator<Item = (&'a RecordKey, &'a Record)>,
) -> Result<(), Violation> {
    let mut sums = vec![Some(0_u128); tree.leaves()];
    for (at, record) in records {
        let sum = &mut sums[span.leaf(at.token, tree.depth())];
        let is_dead = record.dead_at().is_some_and(|at| at <= floor);
        let hash = key.hash(&at.key, &record.digest());
        *sum = sum.filter(|_| !is_dead).map(|sum| sum.wrapping_add(hash));
    }
    let mut next = 0;
    while next < sums.len() {
        let (dirty, last) = tree.dirty_run(next).unwrap_or((sums.len(), sums.len()));
        let is_wrong = |&leaf: &usize| {
            let held = sums[leaf];
            held.is_some() && tree.sum(tree.depth(), leaf) != held
        };
        let wrong = (next..dirty).find(is_wrong);
        if let Some(leaf) = wrong {
            let partition = span.partition.0;
            let what = format!(
                "leaf {leaf} of the tree of partition {partition} at {node} does not match its disk"
            );
            return Err(Violation::new(Invariant::Converge, what));
        }
        next = last + 1;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use torc_protocol::version::Version;
    use torc_ring::{BucketId, PartitionId, Secret, Token};

    use super::*;

    #[test]
    fn stale_leaf_is_found_unless_marked_dirty() {
        let (partition, bits) = (PartitionId(0), 0);
        let span = Span { partition, bits };
        let at = RecordKey {
            bucket: BucketId(1),
            token: Token(1 << 63),
            key: Bytes::from_static(b"k"),
        };
        let record = Record::tombstone(Version {
            hlc: Hlc(1),
            node: NodeId(1),
        });
        let key = TreeKey::new(&Secret([0; 32]));
        let mut tree = Tree::blank(1);
        let check = |tree: &Tree, held: bool| {
            let records = held.then_some((&at, &record));
            holds(NodeId(1), span, Hlc(0), tree, &key, records.into_iter())
        };
        assert!(check(&tree, false).is_ok());
        assert!(check(&tree, true).is_err());
        tree.count(1, key.hash(&at.key, &record.digest()));
        assert!(check(&tree, true).is_ok());
        assert!(check(&tree, false).is_err());
        tree.mark(1);
        assert!(check(&tree, false).is_ok());
    }
}
