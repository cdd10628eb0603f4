//! Combines the shards' reports about a ring change into one for the node.

use std::collections::{BTreeMap, BTreeSet};

use torc_protocol::cluster_admin::Progress;
use torc_protocol::cluster_io::ClusterInput;
use torc_ring::RingVersion;

use super::shard_task::ShardNotice;

/// The shards' latest reports.
#[derive(Default)]
pub(super) struct ShardTally {
    drained: Gather,
    covered: Gather,
    hints_cleared: Gather,
    progress: Shares,
}

impl ShardTally {
    /// Records a notice from one of `count` shards. Returns the input for the cluster machine, if there is one yet.
    pub(super) fn add(&mut self, notice: ShardNotice, count: usize) -> Option<ClusterInput> {
        match notice {
            ShardNotice::Drained(shard, ring) => self
                .drained
                .add(shard, ring, count)
                .then_some(ClusterInput::Drained(ring)),
            ShardNotice::Covered(shard, ring) => self
                .covered
                .add(shard, ring, count)
                .then_some(ClusterInput::Covered(ring)),
            ShardNotice::HintsCleared(shard, ring) => self
                .hints_cleared
                .add(shard, ring, count)
                .then_some(ClusterInput::HintsCleared(ring)),
            ShardNotice::Progress(shard, ring, share) => {
                let progress = self.progress.add(shard, ring, share);
                Some(ClusterInput::Progress { ring, progress })
            }
            ShardNotice::Obstacles(shard, ring, obstacles) => Some(ClusterInput::Obstacles {
                ring,
                shard: shard as u8,
                obstacles,
            }),
            ShardNotice::IssuedAhead(hlc) => Some(ClusterInput::IssuedAhead(hlc)),
            ShardNotice::NewerConfig(peer, version) => {
                Some(ClusterInput::NewerConfig(peer, version))
            }
        }
    }
}

/// The shards that have reported the same ring version.
#[derive(Default)]
struct Gather {
    ring: RingVersion,
    shards: BTreeSet<usize>,
}

impl Gather {
    /// Records a shard's report. Returns true when it is the last of the `of` shards to report.
    fn add(&mut self, shard: usize, ring: RingVersion, of: usize) -> bool {
        if ring > self.ring {
            self.ring = ring;
            self.shards.clear();
        }
        ring == self.ring && self.shards.insert(shard) && self.shards.len() == of
    }
}

/// Each shard's transfer progress in a joint phase.
#[derive(Default)]
struct Shares {
    ring: RingVersion,
    shards: BTreeMap<usize, Progress>,
}

impl Shares {
    /// Records a shard's progress, and returns the sum over all shards.
    fn add(&mut self, shard: usize, ring: RingVersion, share: Progress) -> Progress {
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
