//! Deletes dead records up to the floor from disk, page by page, and counts those that can be collected later.
//! `threshold.rs` decides when.
//! The same scan finds the expired values that the floor has left too long (`expire.rs`).
//!
//! Invariant: a key is deleted only if it has not been written since a barrier that precedes the read that
//! found it dead, so no newer version is deleted with it.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use torc_ring::Token;

use super::expire::{Expiring, ExpiryClock};
use super::state::{Pending, TombstoneGc};
use crate::conflict::stubs::ExpiryTimes;
use crate::io::shard::Event;
use crate::io::store::{Found, Query, ReadId, StoreError, Sync, Write};
use crate::shard::effects::Owner;
use crate::shard::local::LocalCx;
use crate::shard::local::floors::{Size, Touched, Watch};
use crate::shard::local::trees::{self};
use crate::shard::topology::TreeId;
use crate::wire::Blob;
use crate::wire::message::{Cursor, RecordKey};
use crate::wire::sync::DIGESTS_MAX;

/// Maximum number of partitions queued for collection.
const WAITING_MAX: usize = 4_096;
/// Fixed budget cost of scanning a partition, in bytes, on top of the bytes read. Each scan starts with a
/// durable write, however few records it finds.
const LOOK: u64 = 16 << 10;
/// The approximate size of what remains of a freed value, without its key, in bytes.
const STUB_BYTES: usize = 64;

/// The collection scan of one partition.
#[derive(Debug)]
pub(super) struct Collect {
    pub(super) tree: TreeId,
    reading: Option<ReadId>,
    first: Token,
    after: Option<(Token, Bytes)>,
    ended: bool,
    /// If set, it also frees the values that have expired by then, and that the floor does not hide.
    frees_upto: Option<u64>,
    pub(super) expiring: Expiring,
}

impl Collect {
    pub(super) fn reads(&self, id: ReadId) -> bool {
        self.reading == Some(id)
    }
}

/// Partitions that wait for collection, each once, oldest first.
#[derive(Debug, Default)]
pub(super) struct CollectQueue {
    order: VecDeque<TreeId>,
    members: BTreeSet<TreeId>,
}

impl CollectQueue {
    fn push(&mut self, tree: TreeId) {
        if self.order.len() < WAITING_MAX && self.members.insert(tree) {
            self.order.push_back(tree);
        }
    }

    /// Puts these partitions first, also beyond [`WAITING_MAX`].
    pub(super) fn prefer(&mut self, trees: &BTreeSet<TreeId>) {
        self.order.retain(|tree| !trees.contains(tree));
        for &tree in trees {
            self.members.insert(tree);
            self.order.push_front(tree);
        }
    }

    fn pop(&mut self) -> Option<TreeId> {
        let tree = self.order.pop_front()?;
        self.members.remove(&tree);
        Some(tree)
    }
}

impl TombstoneGc {
    pub(super) fn want_collection(&mut self, tree: TreeId) {
        self.uncollected.push(tree);
    }

    /// Whether the partition is being scanned.
    pub(super) fn is_collecting(&self, tree: TreeId) -> bool {
        self.collect.as_ref().is_some_and(|c| c.tree == tree)
    }

    /// Interrupts the partition's collection, and queues it again.
    pub(super) fn drop_collection(&mut self, cx: &mut LocalCx<'_>, tree: TreeId) {
        if self.is_collecting(tree) {
            self.collect = None;
            cx.floors.unwatch(tree);
            self.want_collection(tree);
        }
    }

    pub(super) fn begin_collection(&mut self, cx: &mut LocalCx<'_>) {
        if self.collect.is_some() {
            self.next_page(cx);
            return;
        }
        if self.budget.wait(cx.now.mono) > 0 {
            return;
        }
        let Some(tree) = self.next_uncollected(cx) else {
            return;
        };
        self.budget.take(LOOK, cx.now.mono);
        cx.floors
            .watch(tree, Watch::all(cx.topo.settings.watched_keys_max));
        let frees_upto = std::mem::take(cx.floors.expiry_mut(tree)).due_upto;
        let first = tree.1.first_token(cx.topo.partition_bits());
        self.collect = Some(Collect {
            tree,
            reading: None,
            first: cx.floors.estimate_mut(tree).begin_scan(first),
            after: None,
            ended: false,
            frees_upto,
            expiring: Expiring::default(),
        });
        // Write barrier: once the mark is on disk, so are all earlier writes.
        let id = cx.store_mark(tree);
        self.pending.insert(id, Pending::CollectBarrier(tree));
    }

    /// Returns the next queued partition that can be scanned now.
    fn next_uncollected(&mut self, cx: &LocalCx<'_>) -> Option<TreeId> {
        for _ in 0..self.uncollected.order.len() {
            let tree = self.uncollected.pop()?;
            let view = cx.topo.view.as_ref();
            let keeps = view.is_some_and(|view| view.keeps(cx.topo.node(), tree.0, tree.1));
            // A rebuild queues the partition again when it ends.
            if !keeps || cx.floors.is_rebuilding(tree) {
                continue;
            }
            if !self.is_rising(cx, tree) {
                return Some(tree);
            }
            self.uncollected.push(tree);
        }
        None
    }

    pub(super) fn collect_on(&mut self, cx: &mut LocalCx<'_>, tree: TreeId, ok: bool) {
        if self.collect.as_ref().is_none_or(|c| c.tree != tree) {
            return;
        }
        if ok {
            self.next_page(cx);
        } else {
            self.drop_collection(cx, tree);
        }
    }

    fn read_page(&mut self, cx: &mut LocalCx<'_>) {
        let Some(collect) = self.collect.as_mut() else {
            return;
        };
        let bits = cx.topo.partition_bits();
        let (bucket, partition) = collect.tree;
        let id = cx.fx.read(
            Owner::Gc,
            Query::Digests {
                bucket,
                first: collect.first,
                last: partition.last_token(bits),
                after: collect.after.clone(),
                limit: DIGESTS_MAX,
            },
        );
        collect.reading = Some(id);
    }

    pub(super) fn on_collected(&mut self, cx: &mut LocalCx<'_>, result: Result<Found, StoreError>) {
        let clock = ExpiryClock::read(cx);
        // During shutdown, Merkle trees that are already saved would miss these deletions.
        let Some(collect) = self.collect.as_mut().filter(|_| !cx.topo.closing) else {
            return;
        };
        collect.reading = None;
        let tree = collect.tree;
        let Ok(Found::Digests {
            entries,
            reached,
            bytes,
        }) = result
        else {
            self.drop_collection(cx, tree);
            return;
        };
        let Some(watch) = cx.floors.watched(tree).filter(|it| !it.has_overflowed()) else {
            self.watch_anew(cx, tree);
            return;
        };
        self.budget.take(bytes, cx.now.mono);
        self.requested_pages += u64::from(self.requested.contains(&tree));
        let clock = clock
            .zip(collect.frees_upto)
            .map(|(it, upto)| it.upto(upto));
        let (mut keys, mut left) = (Vec::new(), Vec::new());
        collect.expiring = Expiring::default();
        for mut entry in entries {
            let key = RecordKey {
                bucket: tree.0,
                token: entry.token,
                key: entry.key.clone(),
            };
            if cx.floors.is_dead(tree, entry.dead_at) {
                let at = Cursor {
                    token: entry.token,
                    key: Blob(entry.key.clone()),
                };
                if watch.touched(&at) == Touched::No {
                    keys.push(key);
                    continue;
                }
                entry.expiry_times = ExpiryTimes::default();
            } else if collect.expiring.add(tree, clock, &entry) {
                if entry.dead_at.is_some() {
                    entry.len = entry.len.min(STUB_BYTES);
                }
                entry.expiry_times = ExpiryTimes::default();
            }
            left.push((key, entry));
        }
        collect.ended = reached.is_none();
        collect.after = reached;
        for (key, entry) in left {
            cx.floors.track_expiry(tree, &key, entry.expiry_times);
            if let Some(recount) = &mut cx.floors.estimate_mut(tree).recount {
                let (counts, size) = (
                    &mut recount.counts,
                    Size::of_record(key.key.len() + entry.len),
                );
                counts.scanned.add(size);
                counts.add_garbage(size, entry.dead_at, entry.expiry_times);
            }
        }
        self.charge_deletions(cx);
        if keys.is_empty() {
            self.next_page(cx);
            return;
        }
        let writes = keys.iter().cloned().map(|key| Write::Remove { key });
        let id = cx.commit(Owner::Gc, writes.collect(), Sync::Policy);
        self.pending.insert(id, Pending::Remove(tree, keys));
    }

    /// Rereads the last page after a new barrier, because too many keys were written to track them.
    fn watch_anew(&mut self, cx: &mut LocalCx<'_>, tree: TreeId) {
        if self.is_rising(cx, tree) {
            self.drop_collection(cx, tree);
            return;
        }
        cx.floors
            .watch(tree, Watch::all(cx.topo.settings.watched_keys_max));
        let id = cx.store_mark(tree);
        self.pending.insert(id, Pending::CollectBarrier(tree));
    }

    pub(super) fn on_removed(
        &mut self,
        cx: &mut LocalCx<'_>,
        tree: TreeId,
        keys: &[RecordKey],
        ok: bool,
    ) {
        for key in keys {
            trees::wrote(cx, key);
        }
        if ok {
            cx.fx.event(Event::Collected {
                count: keys.len() as u64,
            });
        }
        if self.collect.as_ref().is_none_or(|c| c.tree != tree) {
            return;
        }
        if ok {
            self.next_page(cx);
        } else {
            self.drop_collection(cx, tree);
        }
    }

    /// Goes on with the scan, unless it waits for the disk or the budget.
    pub(super) fn next_page(&mut self, cx: &mut LocalCx<'_>) {
        let Some(collect) = self.collect.as_ref().filter(|_| !cx.topo.closing) else {
            return;
        };
        let is_own = |pending: &Pending| {
            matches!(
                pending,
                Pending::CollectBarrier(_) | Pending::Remove(..) | Pending::Stubs(_)
            )
        };
        if collect.reading.is_some() || self.pending.values().any(is_own) {
            return;
        }
        if !collect.expiring.is_done() {
            self.expire_next(cx);
        } else if collect.ended {
            self.end_collection(cx);
        } else {
            if let Some((token, _)) = collect.after
                && let Some(recount) = &mut cx.floors.estimate_mut(collect.tree).recount
            {
                recount.next = token;
            }
            if self.budget.wait(cx.now.mono) == 0 {
                self.read_page(cx);
            }
        }
    }

    fn end_collection(&mut self, cx: &mut LocalCx<'_>) {
        let Some(Collect { tree, .. }) = self.collect.take() else {
            return;
        };
        cx.floors.unwatch(tree);
        let small_bytes = cx.topo.settings.small_partition_bytes;
        cx.floors.estimate_mut(tree).end_scan(small_bytes);
        self.requested.remove(&tree);
        match self.scans_until_walk.remove(&tree) {
            Some(1) => cx.void_cursors(tree, None),
            Some(scans) => {
                self.scans_until_walk.insert(tree, scans - 1);
                self.want_collection(tree);
            }
            None => {}
        }
        // Continue at once: with many buckets, one partition per housekeeping tick would be too slow.
        if cx.topo.may_tend() {
            self.begin_collection(cx);
        }
    }
}
