//! Skips what a peer does not have. A session may begin by asking for the peer's inventory: the buckets in which its
//! partition is occupied, and the occupied partitions of its whole stripe.
//!
//! Invariant: the peer responds under the same conditions as to a request for roots, and a vacant tree has a zero
//! root and no floor. So the response proves what a session would for each vacant partition, from the same start time.

use std::collections::BTreeMap;

use torc_ring::{BucketId, Feature, NodeId};

use super::AntiEntropy;
use super::schedule::PairId;
use super::session::Session;
use crate::mutant::Mutant;
use crate::shard::local::LocalCx;
use crate::types::partition_set::{PartitionSet, Stripe};
use crate::types::time::Mono;
use crate::wire::sync::SyncAsk;

/// Comparing up to this many vacant buckets costs less than another round trip.
const VACANT_BUCKETS_MAX: usize = 4;

/// Each peer's latest inventory of each stripe under this ring version, and the start of the session that got it.
/// They only decide which requests are worthwhile.
#[derive(Debug, Default)]
pub(super) struct Inventories(BTreeMap<(Stripe, NodeId), (Mono, PartitionSet)>);

impl Inventories {
    /// Returns the start of the latest session that got an inventory of the pair's stripe.
    pub(super) fn time(&self, (partition, peer): PairId) -> Option<Mono> {
        self.0.get(&(Stripe::of(partition), peer)).map(|it| it.0)
    }

    /// Returns whether neither side is known to have anything in the partition.
    pub(super) fn may_be_vacant(&self, cx: &LocalCx<'_>, (partition, peer): PairId) -> bool {
        let latest = self.0.get(&(Stripe::of(partition), peer));
        cx.floors.occupancy.is_partition_vacant(partition)
            && latest.is_none_or(|(_, occupied)| !occupied.contains(partition))
    }

    /// Returns the request with which a session for these buckets should begin, if any.
    pub(super) fn request(
        &self,
        cx: &LocalCx<'_>,
        pair: PairId,
        buckets: &[BucketId],
    ) -> Option<SyncAsk> {
        let config = &cx.topo.view.as_ref()?.config;
        let with_stripe = self.may_be_vacant(cx, pair);
        let is_vacant = |bucket: &&BucketId| cx.floors.occupancy.is_vacant((**bucket, pair.0));
        let mut vacant = buckets.iter().filter(is_vacant);
        let is_useful = with_stripe || vacant.nth(VACANT_BUCKETS_MAX).is_some();
        (is_useful && config.supports(Feature::LargeClusters)).then_some(SyncAsk::Inventory {
            config: config.version,
            with_stripe,
        })
    }
}

impl AntiEntropy {
    /// Counts a successful session for each other partition of the stripe that is vacant on the peer.
    pub(super) fn on_stripe_inventory(
        &mut self,
        cx: &mut LocalCx<'_>,
        session: &Session,
        occupied: PartitionSet,
    ) {
        let (stripe, started) = (Stripe::of(session.partition), session.started);
        assert_eq!(
            session.ring, self.ring,
            "a session ends with its ring version"
        );
        for partition in stripe.partitions(cx.topo.partition_bits()) {
            let is_occupied =
                occupied.contains(partition) && !cx.topo.has(Mutant::OccupiedPartitionSkipped);
            if is_occupied || partition == session.partition {
                continue;
            }
            let pair = (partition, session.peer);
            if let Some(coverage) = &mut self.coverage
                && !cx.floors.covering.contains(&partition)
            {
                coverage.on_vacant(pair);
            }
            if !self.schedule.contains(pair) {
                continue;
            }
            for (pair, time) in self.catch_up.succeeded(cx, pair, started) {
                self.schedule.merged(pair, time);
            }
            if cx.floors.occupancy.is_partition_vacant(partition) {
                self.schedule.ended(cx, pair, Some(started));
            }
        }
        self.inventories
            .0
            .insert((stripe, session.peer), (started, occupied));
    }
}
