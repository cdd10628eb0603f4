//! The shard's view of the cluster and of its own node. Components read it; only the shard updates it.

use std::collections::BTreeSet;
use std::sync::Arc;

use torc_ring::layout::IndexOrigin;
use torc_ring::rates::Rate;
use torc_ring::spans::Span;
use torc_ring::{
    Bucket, BucketId, Config, ConfigVersion, ConflictMode, NodeId, Owners, PartitionId, Quorum,
    RingVersion,
};

use crate::conflict;
use crate::conflict::register::IDEMPOTENCY_WINDOW;
use crate::io::shard::View;
use crate::mutant::Mutant;
use crate::shard::settings::ShardSettings;
use crate::types::hlc::Hlc;
use crate::types::quorum::Need;
use crate::types::time::{SECOND, Wall};
use crate::wire::message::RecordKey;

mod mutants;
mod placement;
mod reached;
mod regions;
mod tree_set;

pub(crate) use self::placement::{Placement, placement_groups, placement_key, shard_partitions};
pub(crate) use self::reached::GRACE_INTERVALS;
pub(crate) use self::tree_set::TreeSet;

/// Maximum lead of an upper bound over the stored versions, in microseconds.
pub(crate) const FUTURE_MARGIN: u64 = 6 * SECOND;

/// Identifies one partition of one bucket, and its Merkle tree.
pub(crate) type TreeId = (BucketId, PartitionId);

/// Settings, ring, liveness and lifecycle state.
#[derive(Clone, Debug)]
pub(crate) struct Topology {
    /// With the rates that the config sets.
    pub(crate) settings: ShardSettings,
    /// The settings with which the node started.
    configured: Arc<ShardSettings>,
    pub(crate) view: Option<Arc<View>>,
    /// The view before `view`.
    previous: Option<Arc<View>>,
    /// This node's region, which a config no longer says once the node has left.
    region: Option<String>,
    /// Another member of that region, once this node has left.
    neighbor: Option<NodeId>,
    /// This shard's trees under `view`.
    pub(crate) own: Placement,
    /// Peers believed to be down.
    pub(crate) dead: BTreeSet<NodeId>,
    /// The clock may be used for everything, including expiry, ages, floors and proposals.
    pub(crate) clock_fit: bool,
    /// The clock may be used to mint versions and to admit new ones.
    pub(crate) clock_orders: bool,
    /// The physical time, for expiry. A context's `now` is ordering time.
    pub(crate) physical: Wall,
    reached: reached::TimesReached,
    /// The current input carries a value that exceeds the node's memory budget.
    pub(crate) over_budget: bool,
    pub(crate) serving: bool,
    /// The node is shutting down and writes nothing more.
    pub(crate) closing: bool,
    /// Ring version that this node has durably applied.
    pub(crate) applied: RingVersion,
    /// Ring version below which no write is in flight.
    pub(crate) drained: RingVersion,
}

impl Topology {
    pub(crate) fn new(settings: ShardSettings) -> Self {
        assert!(
            settings.count.is_power_of_two(),
            "the number of shards is a power of two"
        );
        assert!(
            settings.index < settings.count,
            "a shard's index is below their number"
        );
        Self {
            configured: Arc::new(settings.clone()),
            settings,
            view: None,
            previous: None,
            region: None,
            neighbor: None,
            own: Placement::default(),
            dead: BTreeSet::new(),
            clock_fit: true,
            clock_orders: true,
            physical: Wall(0),
            reached: reached::TimesReached::default(),
            over_budget: false,
            serving: false,
            closing: false,
            applied: RingVersion(0),
            drained: RingVersion(0),
        }
    }

    /// Whether the partition belongs to this shard rather than to another shard of the node.
    pub(crate) fn is_in_shard(&self, partition: PartitionId) -> bool {
        partition.0 % u16::from(self.settings.count) == u16::from(self.settings.index)
    }

    /// Whether a peer's config is newer than the one applied here.
    pub(crate) fn is_behind(&self, config: ConfigVersion) -> bool {
        self.view
            .as_ref()
            .is_none_or(|view| view.config.version < config)
    }

    #[cfg(feature = "mutants")]
    pub(crate) fn has(&self, mutant: Mutant) -> bool {
        self.settings.mutant == Some(mutant)
    }

    #[cfg(not(feature = "mutants"))]
    #[allow(clippy::unused_self)]
    pub(crate) const fn has(&self, _: Mutant) -> bool {
        false
    }

    /// Whether the member is being removed as dead, so that nothing waits for it.
    pub(crate) fn is_abandoned(&self, config: &Config, node: NodeId) -> bool {
        config.abandoned.contains(&node) && !self.has(Mutant::AbandonedAwaited)
    }

    /// Whether a member may lack acknowledged records of the partition.
    pub(crate) fn lacks(&self, node: NodeId, (bucket, partition): TreeId) -> bool {
        self.view.as_ref().is_some_and(|view| {
            view.config.lacks(node, bucket, partition)
                && (view.config.recovers_all(node) || !self.has(Mutant::HoleCounts))
        })
    }

    /// Whether this node started with a hole in the partition.
    pub(crate) fn started_with_hole(&self, (bucket, partition): TreeId) -> bool {
        let span = Span::of_partition(bucket, partition, self.partition_bits());
        self.settings.holes.touches(span)
    }

    /// Whether the running ring change takes this node out of the ring.
    pub(crate) fn is_leaving(&self) -> bool {
        let view = self.view.as_ref();
        view.is_some_and(|view| !view.may_stand_in(self.node()))
    }

    /// Returns whether this node is not among the partition's current replicas.
    pub(crate) fn is_gained(&self, (bucket, partition): TreeId) -> bool {
        let view = self.view.as_ref();
        let owners =
            view.and_then(|view| Some(view.ring.owners_of(view.bucket(bucket)?, partition)));
        owners.is_some_and(|it| !it.current.contains(&self.node()))
    }

    /// Ordering time minus physical time, in microseconds.
    pub(crate) fn clock_offset(&self) -> u64 {
        self.view
            .as_ref()
            .map_or(0, |view| view.config.extensions.clock.offset())
    }

    /// Returns how far ordering time may have leapt within the lifetime of an idempotency key, in microseconds.
    /// Such a key ages in ordering time, and must not age by a rise of the offset.
    pub(crate) fn recent_leap(&self, ordering: Wall) -> u64 {
        let Some(view) = &self.view else { return 0 };
        let clock = &view.config.extensions.clock;
        let lifetime = IDEMPOTENCY_WINDOW.saturating_add(self.settings.drift_max.saturating_mul(2));
        let then = ordering.0.saturating_sub(lifetime);
        let has_risen = clock.physical_time(then) != then.saturating_sub(clock.offset());
        if has_risen && !self.has(Mutant::OffsetAgesIdempotencyKeys) {
            clock.offset()
        } else {
            0
        }
    }

    /// Returns how long a receipt is kept after its window, in microseconds, because clocks differ.
    pub(crate) fn receipt_margin(&self, ordering: Wall) -> u64 {
        let skew = self.settings.drift_max.saturating_mul(2);
        skew.saturating_add(self.recent_leap(ordering))
    }

    /// Returns the ordering time before which a window must have ended for a round to drop its receipt. Returns `None`
    /// if no round should run only for that: it needs a trusted clock, and must be able to end on full disks.
    pub(crate) fn receipt_cutoff(&self, ordering: Wall) -> Option<u64> {
        (self.clock_fit && self.supports(torc_ring::Feature::CollectionUpkeep))
            .then(|| ordering.0.saturating_sub(self.receipt_margin(ordering)))
    }

    /// Returns whether a stored timestamp is further ahead of the ordering time than drift can explain.
    pub(crate) fn is_from_future(&self, stored: Hlc, ordering: Wall) -> bool {
        let drift = self.settings.drift_max.saturating_mul(2);
        stored.micros().saturating_sub(ordering.0) > drift.saturating_add(FUTURE_MARGIN)
            && !self.has(Mutant::StoredVersionsIgnored)
    }

    pub(crate) fn node(&self) -> NodeId {
        self.settings.node
    }

    /// Ring version that this shard has applied; 0 before it has one.
    pub(crate) fn ring_version(&self) -> RingVersion {
        self.view
            .as_ref()
            .map_or(RingVersion(0), |view| view.config.ring_version)
    }

    /// Whether the bucket is created by a config that this shard has not received yet.
    pub(crate) fn is_to_come(&self, bucket: BucketId) -> bool {
        let view = self.view.as_ref();
        view.is_some_and(|view| bucket >= view.config.next_bucket)
    }

    /// Whether this node has durably applied its ring version, and no write from an older one is in flight.
    pub(crate) fn is_settled(&self) -> bool {
        let ring = self.ring_version();
        ring != RingVersion(0) && self.applied >= ring && self.drained >= ring
    }

    /// Whether background maintenance may run: comparison, rebuilds and collection.
    pub(crate) fn may_tend(&self) -> bool {
        self.serving && !self.closing && self.is_settled()
    }

    /// Whether the cluster is transferring partitions, for a ring change or to a recovering member.
    pub(crate) fn is_moving(&self) -> bool {
        let view = self.view.as_ref();
        view.is_some_and(|view| view.config.target.is_some() || !view.config.recovering.is_empty())
    }

    pub(crate) fn partition_bits(&self) -> u8 {
        self.view
            .as_ref()
            .map_or(0, |view| view.config.partition_bits)
    }

    pub(crate) fn partition(&self, key: &RecordKey) -> PartitionId {
        key.token.partition(self.partition_bits())
    }

    /// Returns a partition's replicas in each group of buckets with the same replica settings.
    pub(crate) fn all_owners(&self, partition: PartitionId) -> impl Iterator<Item = Owners<'_>> {
        self.own.groups.iter().filter_map(move |&id| {
            let view = self.view.as_ref()?;
            Some(view.ring.owners_of(view.bucket(id)?, partition))
        })
    }

    /// Returns all of a partition's replicas, and the quorum of a write.
    pub(crate) fn need_to_write(&self, bucket: &Bucket, partition: PartitionId, w: Quorum) -> Need {
        self.regional_need(bucket, partition, w)
            .unwrap_or_else(|| self.need(bucket, partition, |n| w.required(n)))
    }

    /// Returns a partition's replicas, and how many must respond in each ring.
    pub(crate) fn need(
        &self,
        bucket: &Bucket,
        partition: PartitionId,
        required: impl Fn(usize) -> usize,
    ) -> Need {
        let Some(view) = self.view.as_ref() else {
            return Need::default();
        };
        let owners = view.ring.owners_of(bucket, partition);
        mutants::union_quorum(self, owners, &required)
            .unwrap_or_else(|| Need::new(owners, required))
    }

    /// Returns the quorum for a read. Replicas that may lack records do not count, however few others remain. They do
    /// count for writes, since they keep everything stored since the loss.
    pub(crate) fn need_to_read(&self, bucket: &Bucket, partition: PartitionId, r: Quorum) -> Need {
        let need = self
            .regional_read_need(bucket, partition, r)
            .unwrap_or_else(|| self.counted_read_need(bucket, partition, |n| r.required(n)));
        match self.view.as_ref() {
            Some(view) if view.config.is_lost(bucket.id, partition) => need.only(|_| false),
            Some(view)
                if !view.config.recovering.is_empty() && !self.has(Mutant::RecoveringCounts) =>
            {
                need.only(|node| !self.lacks(node, (bucket.id, partition)))
            }
            _ => need,
        }
    }

    /// Returns the quorum for a read repair's write-back. Every later read with the same `r` meets it. A regional
    /// read waits for no more regions than it has read from.
    pub(crate) fn need_to_repair(
        &self,
        bucket: &Bucket,
        partition: PartitionId,
        (r, w): (Quorum, Quorum),
    ) -> Need {
        let is_widened = r == Quorum::LOCAL && self.has(Mutant::WriteBackAwaitsRemote);
        let regional =
            self.regional_read_need(bucket, partition, if is_widened { Quorum::EACH } else { r });
        regional.unwrap_or_else(|| {
            self.counted_read_need(bucket, partition, |n| {
                let rest = (n + 1).saturating_sub(r.required(n));
                w.required(n).max(rest).min(n)
            })
        })
    }

    fn counted_read_need(
        &self,
        bucket: &Bucket,
        partition: PartitionId,
        required: impl Fn(usize) -> usize,
    ) -> Need {
        mutants::target_reads_only(self, bucket, partition, &required)
            .unwrap_or_else(|| self.need(bucket, partition, required))
    }

    pub(crate) fn tree_of(&self, key: &RecordKey) -> TreeId {
        (key.bucket, self.partition(key))
    }

    /// Returns whether a write of this key needs an index entry. A removed index is maintained until the
    /// removal is durable, because a crash would bring the previous config back.
    pub(crate) fn is_indexed(&self, key: &RecordKey) -> bool {
        let has = |view: &Option<Arc<View>>| view.as_ref().is_some_and(|view| view.is_indexed(key));
        has(&self.view) || (self.applied < self.ring_version() && has(&self.previous))
    }

    pub(crate) fn supports(&self, feature: torc_ring::Feature) -> bool {
        let view = self.view.as_ref();
        view.is_some_and(|view| view.config.supports(feature))
    }

    /// Returns whether repair uses journals instead of Merkle trees.
    pub(crate) fn has_journals(&self) -> bool {
        self.supports(torc_ring::Feature::LargeNodes)
    }

    /// Returns whether the latest config has brought journals. It may have kept the ring version.
    pub(crate) fn has_begun_journals(&self) -> bool {
        let previous = self.previous.as_ref();
        self.has_journals()
            && previous.is_none_or(|it| !it.config.supports(torc_ring::Feature::LargeNodes))
    }

    pub(crate) fn is_read_only(&self, bucket: BucketId) -> bool {
        let view = self.view.as_ref();
        view.is_some_and(|view| view.config.is_read_only(bucket))
    }

    pub(crate) fn is_internal(&self, key: &RecordKey) -> bool {
        self.view.as_ref().is_some_and(|view| view.is_internal(key))
    }

    pub(crate) fn index_origin(&self, bucket: BucketId) -> Option<IndexOrigin> {
        self.view.as_ref()?.config.layout(bucket).index
    }

    pub(crate) fn has_change_log(&self, bucket: BucketId) -> bool {
        let view = self.view.as_ref();
        view.is_some_and(|view| view.config.change_log(bucket).is_some())
    }

    pub(crate) fn has_siblings(&self, bucket: BucketId) -> bool {
        let bucket = self.view.as_ref().and_then(|view| view.bucket(bucket));
        bucket.is_some_and(|bucket| conflict::needs_both_states(bucket.conflict))
    }

    pub(crate) fn has_registers(&self, bucket: BucketId) -> bool {
        let bucket = self.view.as_ref().and_then(|view| view.bucket(bucket));
        bucket.is_some_and(|bucket| bucket.conflict == ConflictMode::Linearizable)
    }

    /// Returns a partition's replicas in the current ring, in all regions. Only these decide a difference below the floor.
    pub(crate) fn current_owners(&self, (bucket, partition): TreeId) -> &[NodeId] {
        let view = self.view.as_ref();
        let owners = view.and_then(|it| Some(it.ring.owners_of(it.bucket(bucket)?, partition)));
        owners.map_or(&[], |it| it.current)
    }

    /// Returns a partition's replicas if it is not moving, this node is one of them, and none may lack records.
    pub(crate) fn steady_owners(&self, (bucket, partition): TreeId) -> Option<&[NodeId]> {
        let view = self.view.as_ref()?;
        let owners = view.ring.owners_of(view.bucket(bucket)?, partition);
        let steady = owners.target.is_none()
            && owners.current.contains(&self.node())
            && !owners
                .current
                .iter()
                .any(|&o| self.lacks(o, (bucket, partition)));
        steady.then_some(owners.current)
    }

    /// Installs a new config, and returns the previous one.
    pub(crate) fn set_view(&mut self, view: Arc<View>) -> Option<Arc<View>> {
        let rates = view.config.extensions.rates;
        let before = self.view.as_ref().map(|it| it.config.extensions.rates);
        if rates != before.unwrap_or_default() {
            self.settings = ShardSettings::clone(&self.configured);
            for rate in Rate::ALL.into_iter().filter(|&it| rates.of(it).is_some()) {
                self.settings.set_rate(rate, rates.of(rate));
            }
        }
        self.own = Placement::new(&self.settings, &view, self.view.as_deref());
        self.remember_region(&view.config);
        self.previous = self.view.replace(view);
        self.previous.clone()
    }

    /// Whether this node and `other` are both replicas of the partition, in either ring.
    pub(crate) fn owns_both(&self, tree: TreeId, other: NodeId) -> bool {
        let view = self.view.as_ref();
        view.is_some_and(|view| {
            view.keeps(self.node(), tree.0, tree.1) && view.keeps(other, tree.0, tree.1)
        })
    }
}
