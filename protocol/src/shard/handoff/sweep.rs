//! Drops hints that are too old or take too much disk space, whether or not their target is reachable.
//!
//! A slot's hints are stored roughly in the order of their writes, so a sweep reads only up to the first one that stays.
//! Counted hints and corrupt ones are skipped.

use torc_ring::NodeId;

use super::{BACKOFF, Hints, Slot};
use crate::io::store::{Found, Query, StoreError};
use crate::shard::effects::{Cx, Owner};
use crate::shard::settings::ShardSettings;

/// Maximum number of hints per read.
const PAGE: usize = 256;
/// A sweep also drops the hints that would expire within this fraction of the maximum age, so that sweeps are rare.
const EARLY_ONE_IN: u64 = 16;
/// A value of [`Slot::sweep_due`] that is due whatever the clock says.
pub(super) const AT_ONCE: u64 = 0;
/// A value of [`Slot::sweep_due`] that is never due.
pub(super) const NEVER: u64 = u64::MAX;

/// Returns the time in microseconds up to which writes are too old for a hint. An untrusted clock cannot tell.
pub(super) fn expired_up_to(cx: &mut Cx<'_>) -> Option<u64> {
    let now = cx.fx.clock.peek(cx.now.wall).micros();
    now.checked_sub(cx.topo.settings.hint_age_max)
        .filter(|_| cx.topo.clock_fit)
}

impl Hints {
    /// Limits the node's hints to half of the `spare` bytes that its disk has beyond the reserve. A shard that exceeds
    /// its share drops all that it may, because a compaction frees their space only once many are deleted.
    pub(crate) fn on_spare_space(&mut self, settings: &ShardSettings, spare: u64) {
        self.space_max = Some(spare / 2 / u64::from(settings.count));
        if self.has_space_for(0) {
            return;
        }
        self.shed_up_to = self.last_seq;
        let targets = self.targets.values_mut();
        for target in targets.filter(|target| target.waiting > target.counted) {
            for slot in target.slots.values_mut() {
                slot.sweep_due = AT_ONCE;
            }
        }
    }

    pub(super) fn has_space_for(&self, weight: u64) -> bool {
        let kept: u64 = self.targets.values().map(|target| target.bytes).sum();
        self.space_max.is_none_or(|max| kept + weight <= max)
    }

    /// Reads a page of a slot that has hints to drop. Returns `false` if there is none.
    pub(super) fn start_sweep(&mut self, cx: &mut Cx<'_>, node: NodeId) -> bool {
        let target = self.targets.get_mut(&node);
        let Some(target) = target.filter(|target| target.sweep_from <= cx.now.mono) else {
            return false;
        };
        let expired = expired_up_to(cx).unwrap_or(AT_ONCE);
        let mut slots = target.slots.iter_mut();
        let Some((&index, slot)) = slots.find(|(_, slot)| slot.sweep_due <= expired) else {
            return false;
        };
        (slot.sweep_due, target.is_sweeping) = (NEVER, true);
        let query = Query::Hints {
            target: node,
            slot: index,
            after: slot.swept,
            limit: PAGE,
        };
        let id = cx.fx.read(Owner::Handoff, query);
        self.sweeps.insert(id, (node, index));
        true
    }

    pub(super) fn on_sweep_page(
        &mut self,
        cx: &mut Cx<'_>,
        (node, index): (NodeId, u8),
        result: &Result<Found, StoreError>,
    ) {
        let Some(target) = self.targets.get_mut(&node) else {
            return;
        };
        target.is_sweeping = false;
        let Ok(Found::Hints(found)) = result else {
            return self.retry_sweep(cx, node, index);
        };
        let early = cx.topo.settings.hint_age_max / EARLY_ONE_IN;
        let expired = expired_up_to(cx).map(|micros| micros + early);
        let uncommitted = self.uncommitted(node);
        let (mut swept, mut due, mut keeps_any) = (None, NEVER, false);
        for (at, hint) in found {
            if let Some(hint) = hint.as_ref().filter(|hint| !hint.counted) {
                let written = hint.record.version().hlc.micros();
                if uncommitted.contains(at) {
                    // Its commit schedules the next sweep.
                    keeps_any = true;
                } else if at.seq <= self.shed_up_to {
                    self.drop_hint(cx, *at, hint, "space");
                } else if expired.is_some_and(|expired| written <= expired) {
                    self.drop_hint(cx, *at, hint, "age");
                } else {
                    (due, keeps_any) = (due.min(written.max(AT_ONCE + 1)), true);
                }
            }
            if !keeps_any {
                swept = Some(at.seq);
            }
        }
        // The store may return a short page; only an empty one marks the end.
        if !keeps_any && !found.is_empty() {
            due = AT_ONCE;
        }
        if let Some(slot) = self.slot(node, index) {
            slot.swept = swept.unwrap_or(slot.swept);
            slot.sweep_due = slot.sweep_due.min(due);
        }
        self.deliver(cx, node);
    }

    /// Sweeps a slot again from its start, after a read or a deletion has failed.
    pub(super) fn retry_sweep(&mut self, cx: &Cx<'_>, node: NodeId, index: u8) {
        if let Some(slot) = self.slot(node, index) {
            (slot.swept, slot.sweep_due) = (0, AT_ONCE);
        }
        if let Some(target) = self.targets.get_mut(&node) {
            target.sweep_from = cx.now.mono.plus(BACKOFF);
        }
    }

    pub(super) fn slot(&mut self, node: NodeId, index: u8) -> Option<&mut Slot> {
        self.targets.get_mut(&node)?.slots.get_mut(&index)
    }
}
