//! Combines the shards' reports about a ring change into one for the node.

use std::collections::{BTreeMap, BTreeSet};

use torc_protocol::cluster_admin::Progress;
use torc_ring::RingVersion;

/// The shards that have reported the same ring version.
#[derive(Default)]
pub(super) struct Gather {
    ring: RingVersion,
    shards: BTreeSet<usize>,
}

impl Gather {
    /// Records a shard's report. Returns true when it is the last of the `of` shards to report.
    pub(super) fn add(&mut self, shard: usize, ring: RingVersion, of: usize) -> bool {
        if ring > self.ring {
            self.ring = ring;
            self.shards.clear();
        }
        ring == self.ring && self.shards.insert(shard) && self.shards.len() == of
    }
}

/// Each shard's transfer progress in a joint phase.
#[derive(Default)]
pub(super) struct Shares {
    ring: RingVersion,
    shards: BTreeMap<usize, Progress>,
}

impl Shares {
    /// Records a shard's progress, and returns the sum over all shards.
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
