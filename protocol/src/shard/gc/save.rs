//! Persists the garbage estimates of large partitions, so that a restart need not count them again.
//!
//! Invariant: only an estimate that was saved at shutdown is final, and the next run overwrites it before it writes a
//! record. So a crash leaves none that claims to be complete.

use torc_ring::Feature;

use super::state::TombstoneGc;
use crate::io::store::{StateKey, Sync, Write};
use crate::shard::effects::Owner;
use crate::shard::local::LocalCx;
use crate::shard::topology::TreeId;
use crate::types::time::SECOND;

/// The time between two saves of a changing estimate, in microseconds.
const SAVE_EVERY: u64 = 5 * SECOND;
/// Maximum number of estimates in a commit. Each has at most about 4 kB.
const BATCH_MAX: usize = 256;

impl TombstoneGc {
    /// Saves the changed estimates if their interval has passed, and the disk has kept up.
    pub(super) fn save_periodically(&mut self, cx: &mut LocalCx<'_>) {
        if cx.now.mono >= self.next_save && self.saving.is_empty() {
            self.next_save = cx.now.mono.plus(SAVE_EVERY);
            self.save_changed(cx);
        }
    }

    /// Saves what cannot wait for the interval. Called after every input.
    pub(super) fn save_urgent(&mut self, cx: &mut LocalCx<'_>) {
        if cx.topo.closing {
            self.save_changed(cx);
        } else if !cx.floors.newly_kept.is_empty() {
            let trees = std::mem::take(&mut cx.floors.newly_kept);
            self.save(cx, trees);
        }
    }

    pub(super) fn save_changed(&mut self, cx: &mut LocalCx<'_>) {
        if cx.topo.view.is_some() {
            let trees = cx.floors.take_changed();
            self.save(cx, trees);
        }
    }

    fn save(&mut self, cx: &mut LocalCx<'_>, trees: impl IntoIterator<Item = TreeId>) {
        let writes = trees
            .into_iter()
            .filter_map(|tree| Some((tree, self.write_of(cx, tree)?)));
        let writes: Vec<_> = writes.collect();
        for batch in writes.chunks(BATCH_MAX) {
            let (trees, writes) = batch.iter().cloned().unzip();
            let sync = if cx.topo.closing {
                Sync::Fsync
            } else {
                Sync::Lazy
            };
            let id = cx.commit(Owner::Gc, writes, sync);
            self.saving.insert(id, trees);
        }
    }

    /// Returns the write that brings the stored estimate up to date. A small partition is cheaper to count again.
    fn write_of(&self, cx: &mut LocalCx<'_>, tree: TreeId) -> Option<Write> {
        let key = StateKey::Estimate(tree.0, tree.1);
        let was_stored = cx.floors.is_estimate_stored(tree);
        let estimate = cx.floors.estimate(tree);
        let Some(estimate) = estimate.filter(|it| it.is_known || it.recount.is_some()) else {
            let is_deleted = was_stored || cx.floors.place(tree).is_none();
            return is_deleted.then_some(Write::StateDelete { key });
        };
        let recounted = estimate.recount.as_ref().map_or(0, |it| it.counts.bytes());
        let is_large =
            estimate.counts.bytes().max(recounted) > cx.topo.settings.small_partition_bytes;
        if !(was_stored || is_large && cx.topo.supports(Feature::LargeNodes)) {
            return None;
        }
        let has_kept = self.kept.has_registers_of(cx, tree);
        let value = estimate.encode(cx.topo.closing, has_kept.then_some(cx.now.wall.0));
        cx.floors.on_estimate_stored(tree, has_kept);
        Some(Write::StatePut { key, value })
    }

    /// Repeats a failed save at the next housekeeping. At shutdown, the older estimates remain, which are not final.
    pub(super) fn on_save_failed(&mut self, cx: &mut LocalCx<'_>, trees: Vec<TreeId>) {
        if !cx.topo.closing {
            self.next_save = cx.now.mono;
            for tree in trees {
                cx.floors.mark_changed(tree);
            }
        }
    }
}
