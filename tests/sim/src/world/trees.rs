//! When hash trees are held against the disk: as a node stops, and as a shard begins to take over partitions.

use bytes::Bytes;
use torc_protocol::merkle::{Span, Tree, TreeKey};
use torc_protocol::store::StateKey;
use torc_ring::{BucketId, PartitionId};

use super::World;
use super::node::{Place, SECRET};
use crate::check::{Violation, trees};

impl World {
    /// What a node has written down of its copies is what it holds.
    pub(super) fn check_saved_trees(&mut self, node: usize) {
        let states = self.nodes[node].disk.visible.states.iter();
        let saved = states.filter_map(|(at, bytes)| match *at {
            StateKey::Tree(bucket, partition) => Some(((bucket, partition), bytes.clone())),
            _ => None,
        });
        self.check(self.holds_trees(node, saved));
    }

    /// A shard has taken a joint config, and made trees for what it gains without reading the disk. Later on, a
    /// mistake in these would be hidden by the next write to the same leaf.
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
        // A second value under an equal version is found by reading everything again.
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
