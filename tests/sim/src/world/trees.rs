//! Checks Merkle trees against the disk, when a node stops and when a shard begins to take over partitions.

use bytes::Bytes;
use torc_protocol::merkle::{Span, Tree, TreeKey};
use torc_protocol::store::StateKey;
use torc_ring::{BucketId, PartitionId};

use super::World;
use super::node::{Place, SECRET};
use crate::check::{Violation, trees};

impl World {
    /// Checks that a node's saved trees match its data.
    pub(super) fn check_saved_trees(&mut self, node: usize) {
        let states = self.nodes[node].disk.visible.states.iter();
        let saved = states.filter_map(|(at, bytes)| match *at {
            StateKey::Tree(bucket, partition) => Some(((bucket, partition), bytes.clone())),
            _ => None,
        });
        self.check(self.holds_trees(node, saved));
    }

    /// Checks the trees that a shard created for gained partitions, without reading the disk, when it applied a joint
    /// config. Later, the next write to the same leaf would hide an error.
    pub(super) fn check_kept_trees(&mut self, at: Place) {
        let slot = &self.nodes[at.node].slots[usize::from(at.shard)];
        if slot.open_commits == 0 {
            self.check(self.holds_trees(at.node, slot.shard.trees()));
        }
    }

    fn holds_trees(
        &self,
        node: usize,
        mut encoded: impl Iterator<Item = ((BucketId, PartitionId), Bytes)>,
    ) -> Result<(), Violation> {
        // Only a full disk scan finds a second value under the same version.
        if self.plan.faults.twins > 0 {
            return Ok(());
        }
        let (this, bits) = (&self.nodes[node], self.plan.bits);
        let store = &this.disk.visible;
        let key = TreeKey::new(&SECRET);
        encoded.try_for_each(|((bucket, partition), bytes)| {
            // During a ring change, a deleted bucket's records may go before the shard hears of it.
            let latest = self.agreed.latest();
            if latest.is_some_and(|config| config.bucket_by_id(bucket).is_none()) {
                return Ok(());
            }
            let tree = Tree::decode(bytes).unwrap_or(Tree::blank(0));
            let (first, last) = (partition.first_token(bits), partition.last_token(bits));
            let floor = store.floor(bucket, partition);
            let records = store.between(bucket, first, last);
            let span = Span { partition, bits };
            trees::holds(this.member.id, span, floor, &tree, &key, records)
        })
    }
}
