//! Settings of a shard.

use torc_ring::rates::{Rate, Rates};
use torc_ring::{BucketId, NodeId};

#[cfg(feature = "mutants")]
use crate::mutant::Mutant;
use crate::shard::ledger::Ledger;
use crate::types::hlc::Hlc;
use crate::types::time::SECOND;

/// A shard's settings, fixed when its node starts. Only the rates change, when the cluster's config sets them.
#[derive(Clone, Debug)]
pub struct ShardSettings {
    /// This node.
    pub node: NodeId,
    /// This node's zone. Reads prefer replicas in it.
    pub zone: String,
    /// Index of the shard, below `count`.
    pub index: u8,
    /// Number of shards of the node, a power of two below [`crate::types::hlc::SHARDS_MAX`], whose
    /// last index is the cluster machine's.
    pub count: u8,
    /// The highest clock bound that any previous run of this node made durable.
    pub durable_bound: Hlc,
    /// The highest [`crate::io::store::StateKey::NewestBound`] that is on disk, if there is one.
    pub newest_bound: Option<Hlc>,
    /// The store is empty at startup, so writes need not check for newer versions from a previous run.
    pub store_empty: bool,
    /// This node has never run before, so it has acknowledged no write.
    pub is_first_run: bool,
    /// This node may have lost stored records, so missing records below its floors do not count as deletions.
    pub lost: bool,
    /// The records that this node has lost to damaged files.
    pub holes: torc_ring::spans::Spans,
    /// A random number, new at each start, that separates this run's operation ids and dots from earlier ones.
    pub seed: u64,
    /// Allowed clock drift, in microseconds.
    pub drift_max: u64,
    /// A replica that has not acked a write after this many microseconds gets a hint.
    pub hint_after: u64,
    /// Maximum total size of this shard's hints for one target, in bytes.
    pub hint_bytes_max: u64,
    /// Hints older than this many microseconds are dropped.
    pub hint_age_max: u64,
    /// This shard's part of the rate at which hints are delivered to one target, in bytes per second.
    pub hint_rate: u64,
    /// Maximum number of client requests in flight. Further ones are refused.
    pub ops_max: usize,
    /// Maximum number of acknowledged writes that still wait for slow replicas. Beyond it, the oldest become hints.
    pub lingering_max: usize,
    /// Maximum number of watches that this shard keeps for coordinators.
    pub watchers_max: usize,
    /// This shard's part of the rate at which partitions are received in a ring change, and sent, in bytes per
    /// second. It is throttled when client latency rises; 0 disables both the limit and the throttling.
    pub transfer_rate: u64,
    /// This shard's part of the rate at which anti-entropy reads and sends, in bytes per second; 0 for no limit.
    pub repair_rate: u64,
    /// Rate of the scrub that rereads all data, in bytes per second; 0 disables it.
    pub scrub_rate: u64,
    /// The operator has set `scrub_rate`, so it does not rise with the amount of data.
    pub is_scrub_rate_set: bool,
    /// `repair_rate` is a default, which rises while a replica is behind.
    pub raises_repair_rate: bool,
    /// Likewise for `hint_rate`.
    pub raises_hint_rate: bool,
    /// Likewise for `transfer_rate`.
    pub raises_transfer_rate: bool,
    /// Pools the shards' parts of `hint_rate`, `transfer_rate` and `repair_rate`. All shards of a node need the same one.
    pub ledger: Ledger,
    /// Target for the time since two replicas were last verified to agree, in microseconds.
    pub antientropy_age_target: u64,
    /// Mean interval between attempts to raise a partition's floor, in microseconds; 0 for never.
    pub floor_interval: u64,
    /// Only versions older than this, in microseconds by each replica's own clock, are collected. It should
    /// exceed the time that a client write can be in flight ([`crate::shard::gc::margin`]).
    pub floor_margin: u64,
    /// Maximum number of keys that one attempt to rebuild a partition drops.
    pub rebuild_drops_max: usize,
    /// Maximum number of written keys that a collection or a rebuild tracks.
    pub watched_keys_max: usize,
    /// Maximum number of written slots that this shard tracks for one continuous backup.
    pub tracked_slots_max: usize,
    /// A partition of at most this many bytes is scanned for any garbage, and its estimate is not stored.
    pub small_partition_bytes: u64,
    /// Garbage that is not worth a scan gets one after this many microseconds.
    pub collect_wait_max: u64,
    /// Memory for remembering the registers whose receipts keep values, in bytes. Further ones are found by a scan.
    pub kept_queue_bytes: usize,
    /// Memory budget of the journals' fingerprints, or else of all Merkle trees, in bytes.
    pub tree_bytes_max: usize,
    /// Size in bytes up to which this shard's journals wait for a dead replica. A large node allows more.
    pub journal_bytes_max: u64,
    /// Memory for the requests that wait for the proposer, and likewise for the acceptor and for sibling writes, in bytes.
    pub queued_bytes_max: usize,
    /// Memory for the proposer's cache of chosen ballots and their registers, in bytes.
    pub ballot_cache_bytes: usize,
    /// Memory for remembering which keys have an index entry, in bytes.
    pub indexed_keys_bytes: usize,
    /// Adds a change feed entry to the batch of every record that this node stores as a current replica.
    pub change_feed: bool,
    /// The buckets whose change logs are on disk at startup.
    pub change_logs: Vec<BucketId>,
    /// The store fsyncs every record before it can be read (`durability = "fsync"`).
    pub always_fsyncs: bool,
    /// A register with more receipts of idempotency keys than this moves them to records of their own; 1 to 1,000.
    pub inline_receipts_max: usize,
    /// A transaction reads this many values at a time at first; at least 1.
    pub call_window_min: usize,
    /// A consensus round above this size in bytes is large, and takes turns with the other large rounds of its bucket.
    pub large_round_bytes: usize,
    /// No large round starts while those of its bucket have this many bytes.
    pub large_rounds_bytes_max: usize,
    /// While this many registers have requests, the proposer reads the size of another before its first round.
    pub unsized_rounds_max: usize,
    /// A deliberate bug.
    #[cfg(feature = "mutants")]
    pub mutant: Option<Mutant>,
}

impl ShardSettings {
    /// Returns the defaults for shard `index` of `count` on `node`. The server overrides them from its own settings.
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
            is_first_run: false,
            lost: false,
            holes: torc_ring::spans::Spans::default(),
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
            is_scrub_rate_set: false,
            raises_repair_rate: false,
            raises_hint_rate: false,
            raises_transfer_rate: false,
            ledger: Ledger::default(),
            antientropy_age_target: 600 * SECOND,
            floor_interval: 0,
            floor_margin: 180 * SECOND,
            rebuild_drops_max: 262_144,
            watched_keys_max: 65_536,
            tracked_slots_max: (1 << 19) / usize::from(count.max(1)),
            small_partition_bytes: 16 << 10,
            collect_wait_max: 7 * 86_400 * SECOND,
            kept_queue_bytes: (8 << 20) / usize::from(count.max(1)),
            tree_bytes_max: 64 << 20,
            journal_bytes_max: (256 << 20) / u64::from(count.max(1)),
            queued_bytes_max: 128 << 20,
            ballot_cache_bytes: (64 << 20) / usize::from(count.max(1)),
            indexed_keys_bytes: 64 << 10,
            change_feed: false,
            change_logs: Vec::new(),
            always_fsyncs: true,
            inline_receipts_max: 128,
            call_window_min: 16,
            large_round_bytes: 16 << 10,
            large_rounds_bytes_max: 4 << 20,
            unsized_rounds_max: 8,
            #[cfg(feature = "mutants")]
            mutant: None,
        }
    }

    /// Takes this shard's part of each of the node's limits: the one in `rates`, or else the default.
    pub fn set_rates(&mut self, rates: &Rates) {
        for rate in Rate::ALL {
            self.set_rate(rate, rates.of(rate));
        }
    }

    pub(crate) fn rate(&self, rate: Rate) -> u64 {
        match rate {
            Rate::AntiEntropy => self.repair_rate,
            Rate::Scan => self.scrub_rate,
            Rate::Hints => self.hint_rate,
            Rate::Transfer => self.transfer_rate,
        }
    }

    pub(crate) fn set_rate(&mut self, rate: Rate, limit: Option<u64>) {
        let (whole, count) = (limit.unwrap_or(rate.default_limit()), u64::from(self.count));
        let (part, is_default) = (whole.div_ceil(count), limit.is_none());
        match rate {
            Rate::AntiEntropy => (self.repair_rate, self.raises_repair_rate) = (part, is_default),
            Rate::Scan => (self.scrub_rate, self.is_scrub_rate_set) = (part, !is_default),
            Rate::Hints => (self.hint_rate, self.raises_hint_rate) = (part, is_default),
            Rate::Transfer => (self.transfer_rate, self.raises_transfer_rate) = (part, is_default),
        }
    }

    /// Returns whether a queue that holds `queued` bytes accepts a request with this payload. Small requests may exceed
    /// the limit by a quarter, so that one bucket's large values do not lock out the others.
    pub(crate) fn admits_queued(&self, queued: usize, payload: usize) -> bool {
        const SMALL_BYTES: usize = 16 << 10;
        let limit = self.queued_bytes_max;
        queued < limit || (payload <= SMALL_BYTES && queued < limit + limit / 4)
    }
}
