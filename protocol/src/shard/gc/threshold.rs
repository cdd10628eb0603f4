//! Decides when a partition is scanned. Floors hide garbage, so a large partition waits until a scan is worth its reads.
//!
//! Invariant: garbage below a floor waits at most `collect_wait_max` for its scan to be queued, also across restarts.
//! Bound: [`PROBES_MAX`] short reads in flight.

use torc_ring::{BucketId, Feature};

use super::state::TombstoneGc;
use crate::io::gc::CollectProgress;
use crate::io::store::{Found, Query, StoreError};
use crate::shard::effects::Owner;
use crate::shard::local::LocalCx;
use crate::shard::local::floors::{Counts, Probed, Size};
use crate::shard::topology::TreeId;
use crate::types::hlc::Hlc;
use crate::types::time::{Mono, SECOND};

const PROBES_MAX: usize = 16;
/// A disk counts as full for this many microseconds after a report. The node repeats its report every ten seconds.
const FULL_FOR: u64 = 15 * SECOND;

/// Returns whether a scan may find a record that the floor hides.
fn may_have_dead(counts: &Counts, floor: Hlc) -> bool {
    counts.has_dead(floor) || (counts.is_incomplete && floor > Hlc(0))
}

impl TombstoneGc {
    /// Suspends the thresholds and the grace period of expired values, because a disk is full.
    pub(crate) fn on_disk_full(&mut self, now: Mono) {
        self.is_expiry_urgent = true;
        self.disk_full_until = now.plus(FULL_FOR);
    }

    /// Handles a floor that has risen.
    pub(super) fn collect_after_raise(&mut self, cx: &mut LocalCx<'_>, tree: TreeId) {
        // Merkle trees count dead records, so all their replicas must delete them together.
        if cx.topo.supports(Feature::LargeNodes) {
            self.collect_if_due(cx, tree);
        } else {
            self.want_collection(tree);
        }
    }

    /// Queues a scan of the partition if its dead records, or the lack of a count, call for one.
    pub(super) fn collect_if_due(&mut self, cx: &mut LocalCx<'_>, tree: TreeId) {
        if self.is_collecting(tree) {
            return;
        }
        let floor = cx.floors.floor(tree);
        let is_due = match cx.floors.estimate(tree) {
            Some(estimate) if estimate.recount.is_some() => true,
            Some(estimate) if estimate.is_known => {
                let counts = &estimate.counts;
                let (has_dead, garbage) = (counts.has_dead(floor), counts.dead.upto(floor));
                (has_dead && cx.now.mono < self.disk_full_until)
                    || ((has_dead || counts.is_incomplete) && self.is_scan_due(cx, tree, garbage))
            }
            _ => floor > Hlc(0),
        };
        if is_due || self.requested.contains(&tree) {
            self.want_collection(tree);
        }
    }

    /// Notes that a scan would free `garbage`, and returns whether it should run now.
    pub(super) fn is_scan_due(
        &mut self,
        cx: &mut LocalCx<'_>,
        tree: TreeId,
        garbage: Size,
    ) -> bool {
        let (settings, now) = (&cx.topo.settings, cx.now.wall.0);
        let small_bytes = settings.small_partition_bytes;
        let since = cx.floors.begin_waiting(tree, now);
        let Some(estimate) = cx.floors.estimate(tree) else {
            return true;
        };
        let is_due = !cx.topo.supports(Feature::LargeNodes)
            || estimate.counts.bytes() <= small_bytes
            || estimate.probed == Some(Probed::Small)
            || estimate.counts.is_worth_scanning(garbage, small_bytes)
            || now - since >= settings.collect_wait_max;
        if !is_due && estimate.probed.is_none() && estimate.counts.scanned.bytes <= small_bytes {
            self.probe(cx, tree);
        }
        is_due
    }

    /// Finds out whether the partition is still small. Its writes may have added keys, or overwritten a few.
    fn probe(&mut self, cx: &mut LocalCx<'_>, tree: TreeId) {
        if self.probes.len() >= PROBES_MAX
            || self.probes.values().any(|&other| other == tree)
            || self.budget.wait(cx.now.mono) > 0
        {
            return;
        }
        let (bits, bytes) = (
            cx.topo.partition_bits(),
            cx.topo.settings.small_partition_bytes,
        );
        let query = Query::Page {
            bucket: tree.0,
            first: tree.1.first_token(bits),
            last: tree.1.last_token(bits),
            after: None,
            bytes: bytes as usize,
        };
        self.budget.take(bytes, cx.now.mono);
        self.probes.insert(cx.fx.read(Owner::Gc, query), tree);
    }

    pub(super) fn on_probed(
        cx: &mut LocalCx<'_>,
        tree: TreeId,
        result: &Result<Found, StoreError>,
    ) {
        let probed = match result {
            Ok(Found::Records { reached: None, .. }) => Probed::Small,
            _ => Probed::Large,
        };
        if cx.floors.estimate(tree).is_some() {
            cx.floors.estimate_mut(tree).probed = Some(probed);
        }
    }

    /// Collects all that floors hide now, in one bucket or in all, before any other scan.
    pub(crate) fn collect_all(&mut self, cx: &mut LocalCx<'_>, only: Option<BucketId>) {
        let is_wanted = |bucket| only.is_none_or(|id| id == bucket);
        if let Some(tree) = self.collect.as_ref().map(|it| it.tree) {
            self.drop_collection(cx, tree);
        }
        for tree in cx.floors.occupancy.own(cx.topo, is_wanted).iter() {
            let floor = cx.floors.floor(tree);
            let known = cx.floors.estimate(tree).filter(|it| it.is_known);
            if !known.map_or(floor > Hlc(0), |it| may_have_dead(&it.counts, floor)) {
                continue;
            }
            // An interrupted scan may have passed records that are dead by now.
            let recount = &mut cx.floors.estimate_mut(tree).recount;
            recount.take_if(|it| may_have_dead(&it.counts, floor));
            self.requested.insert(tree);
        }
        self.uncollected.prefer(&self.requested);
    }

    pub(crate) fn collect_progress(&self) -> CollectProgress {
        CollectProgress {
            partitions_left: self.requested.len(),
            pages_read: self.requested_pages,
        }
    }
}
