//! Settings of a shard.

use torc_ring::NodeId;

#[cfg(feature = "mutants")]
use crate::mutant::Mutant;
use crate::types::hlc::Hlc;
use crate::types::time::SECOND;

/// What a shard is told once, when its node starts.
#[derive(Clone, Debug)]
pub struct ShardSettings {
    /// This node.
    pub node: NodeId,
    /// This node's zone: replicas in it are asked first.
    pub zone: String,
    /// Index of the shard, below `count`.
    pub index: u8,
    /// Number of shards of the node, a power of two below [`crate::types::hlc::SHARDS_MAX`], whose
    /// last index is the cluster machine's.
    pub count: u8,
    /// Highest clock bound that any earlier life of this node made durable.
    pub durable_bound: Hlc,
    /// The highest [`crate::io::store::StateKey::NewestBound`] that is on disk, if there is one.
    pub newest_bound: Option<Hlc>,
    /// The store holds no record as the shard starts, so that no write has to look for a newer version.
    pub store_empty: bool,
    /// This node may have lost records that it had stored: below its floors absence is no information.
    pub lost: bool,
    /// Random number, new at each start: exchanges and dots of an earlier life are not mistaken for present ones.
    pub seed: u64,
    /// Allowed clock drift, in microseconds.
    pub drift_max: u64,
    /// An owner that has not acked a write after this many microseconds gets a hint.
    pub hint_after: u64,
    /// Greatest sum of hint weights kept for one target by this shard, in bytes.
    pub hint_bytes_max: u64,
    /// Hints older than this many microseconds are dropped.
    pub hint_age_max: u64,
    /// Greatest rate at which this shard delivers hints to one target, in bytes per second.
    pub hint_rate: u64,
    /// Greatest number of clients' requests in work; further ones are refused.
    pub ops_max: usize,
    /// Greatest number of answered writes that still wait for slow owners; beyond, the oldest get hints.
    pub lingering_max: usize,
    /// Greatest number of watches that this shard keeps for coordinators.
    pub watchers_max: usize,
    /// Greatest rate at which this shard receives, and at which it hands out, partitions in a ring change, in
    /// bytes per second, less where clients notice it; 0 for no limit, whoever notices.
    pub transfer_rate: u64,
    /// Rate at which anti-entropy reads and sends, in bytes per second; 0 for no limit.
    pub repair_rate: u64,
    /// Rate of the scan that rereads everything, in bytes per second; 0 for none.
    pub scrub_rate: u64,
    /// Age of agreement that anti-entropy aims at, in microseconds.
    pub antientropy_age_target: u64,
    /// How often a partition's floor is raised at most, on average, in microseconds; 0 for never.
    pub floor_interval: u64,
    /// Only versions older than this by each owner's own clock, in microseconds, are collected: longer than
    /// any write of a client can be on its way ([`crate::shard::gc::margin`]).
    pub floor_margin: u64,
    /// Memory of all hash trees, in bytes; beyond it, new ones get few leaves.
    pub tree_bytes_max: usize,
    /// Adds a change feed entry to the batch of every record that this node stores as a current owner.
    pub change_feed: bool,
    /// The store fsyncs every record before it can be read (`durability = "fsync"`).
    pub always_fsyncs: bool,
    /// A deliberate bug.
    #[cfg(feature = "mutants")]
    pub mutant: Option<Mutant>,
}

impl ShardSettings {
    /// Defaults for that shard of that node; the shell overrides what its configuration says.
    #[must_use]
    pub fn new(node: NodeId, index: u8, count: u8) -> Self {
        Self {
            node,
            zone: String::new(),
            index,
            count,
            durable_bound: Hlc(0),
            newest_bound: None,
            store_empty: false,
            lost: false,
            seed: 0,
            drift_max: 60 * SECOND,
            hint_after: SECOND,
            hint_bytes_max: 256 << 20,
            hint_age_max: 3 * 3_600 * SECOND,
            hint_rate: 32 << 20,
            ops_max: 8_192,
            lingering_max: 8_192,
            watchers_max: 10_000,
            transfer_rate: 64 << 20,
            repair_rate: 16 << 20,
            scrub_rate: 1 << 20,
            antientropy_age_target: 600 * SECOND,
            floor_interval: 0,
            floor_margin: 180 * SECOND,
            tree_bytes_max: 64 << 20,
            change_feed: false,
            always_fsyncs: true,
            #[cfg(feature = "mutants")]
            mutant: None,
        }
    }
}
