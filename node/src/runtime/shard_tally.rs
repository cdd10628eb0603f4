//! Combines the shards' reports about a ring change into one for the node.

use std::collections::{BTreeMap, BTreeSet};

use torc_protocol::cluster_admin::Progress;
use torc_ring::RingVersion;

/// Which shards have said the same thing.
#[derive(Default)]
pub(super) struct Gather {
    ring: RingVersion,
    shards: BTreeSet<usize>,
}

impl Gather {
    /// Counts a shard; answers whether all have said it now.
    pub(super) fn add(&mut self, shard: usize, ring: RingVersion, of: usize) -> bool {
        if ring > self.ring {
            self.ring = ring;
            self.shards.clear();
        }
        ring == self.ring && self.shards.insert(shard) && self.shards.len() == of
    }
}

/// How far each shard is with a joint phase.
#[derive(Default)]
pub(super) struct Shares {
    ring: RingVersion,
    shards: BTreeMap<usize, Progress>,
}

impl Shares {
    /// Takes a shard's share; answers the sum.
    pub(super) fn add(&mut self, shard: usize, ring: RingVersion, share: Progress) -> Progress {
        if ring > self.ring {
            self.ring = ring;
            self.shards.clear();
        }
        if ring == self.ring {
            self.shards.insert(shard, share);
        }
        let mut sum = Progress::default();
        for share in self.shards.values() {
            sum.done += share.done;
            sum.total += share.total;
            sum.bytes += share.bytes;
        }
        sum
    }
}
