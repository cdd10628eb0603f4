//! The Merkle trees of a shard's partitions. Writes mark leaves dirty, which are reread before the next comparison.
//!
//! Invariants: every finished commit of a record marks its leaf, whatever the write path; a refresh reads
//! each leaf that was dirty at the time of the request at least once afterwards. A leaf that is written
//! while it is being read keeps a sum from some point during that read, and stays dirty.
//! Bounds: [`DIGESTS_MAX`] keys per read, [`READS_MAX`] reads in flight, and about `tree_bytes_max` for all
//! trees: the more trees there are, the fewer leaves each has.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use torc_ring::{PartitionId, Token};

use crate::io::store::{Found, Query, ReadId, StoreError};
use crate::mutant::Mutant;
use crate::shard::budget::Budget;
use crate::shard::effects::Owner;
use crate::shard::local::LocalCx;
use crate::shard::topology::{Placement, TreeId, TreeSet};
use crate::types::hlc::Hlc;
use crate::types::merkle::{DEPTH_MAX, Span, Tree, TreeKey};
use crate::types::version::Digest;
use crate::wire::message::RecordKey;
use crate::wire::sync::{DIGESTS_MAX, Root};

/// Maximum number of page reads in flight. With a rate limit it is one, unless the pages are small.
const READS_MAX: usize = 4;
/// Minimum tree depth when memory is short.
const DEPTH_CRAMPED: u8 = 2;
/// Tree depth for a partition that is about to be transferred, whose key count is not known yet.
const DEPTH_BLANK: u8 = 5;

/// The Merkle trees that have been built or restored.
#[derive(Debug, Default)]
pub(crate) struct Trees {
    slots: BTreeMap<TreeId, Slot>,
    weight: usize,
    /// Trees that are empty, and about to be filled by a transfer. The first record gives one a [`Tree::blank`]. A slot
    /// takes precedence.
    pub(crate) blank: TreeSet,
    /// The hash key; set by the first config.
    pub(crate) key: Option<TreeKey>,
}

#[derive(Debug)]
enum Slot {
    /// The partition was read and has no keys.
    Empty,
    Full(Box<Tree>),
}

impl Slot {
    fn weight(&self) -> usize {
        match self {
            Self::Empty => 0,
            Self::Full(tree) => tree.weight(),
        }
    }
}

impl Trees {
    fn slot(&self, id: TreeId) -> Option<&Slot> {
        let blank = || self.blank.contains(id).then_some(&Slot::Empty);
        self.slots.get(&id).or_else(blank)
    }

    /// Turns a blank tree into an ordinary empty one.
    fn end_blank(&mut self, id: TreeId) {
        if self.blank.remove(id) {
            self.slots.entry(id).or_insert(Slot::Empty);
        }
    }

    /// Marks a key's leaf dirty after a record was, or may have been, stored.
    pub(crate) fn mark(&mut self, key: &RecordKey, bits: u8) {
        let partition = key.token.partition(bits);
        self.end_blank((key.bucket, partition));
        match self.slots.get_mut(&(key.bucket, partition)) {
            None => {}
            Some(Slot::Full(tree)) => {
                let span = Span { partition, bits };
                tree.mark(span.leaf(key.token, tree.depth()));
            }
            Some(slot @ Slot::Empty) => {
                let mut tree = Tree::empty();
                tree.mark(0);
                self.weight += tree.weight();
                *slot = Slot::Full(Box::new(tree));
            }
        }
    }

    /// Stops adding transferred records to the sums directly, since the same records may now arrive again.
    pub(crate) fn stop_counting(&mut self, id: TreeId) {
        self.end_blank(id);
        if let Some(tree) = self.full(id) {
            tree.stop_counting();
        }
    }

    /// Marks a leaf dirty, so that the next refresh rereads it from disk even if it was not written.
    pub(crate) fn distrust(&mut self, id: TreeId, leaf: usize) {
        if let Some(Slot::Full(tree)) = self.slots.get_mut(&id) {
            tree.mark(leaf);
        }
    }

    /// Returns the number of leaves; 0 if the tree is unknown or empty.
    pub(crate) fn leaves(&self, id: TreeId) -> usize {
        match self.slot(id) {
            Some(Slot::Full(tree)) => tree.leaves(),
            Some(Slot::Empty) | None => 0,
        }
    }

    /// The next tree in order that has leaves.
    pub(crate) fn after(&self, id: TreeId) -> Option<TreeId> {
        let next = (id.0, PartitionId(id.1.0.saturating_add(1)));
        let mut behind = self.slots.range(next..);
        let full = behind.find(|&(&at, slot)| at != id && matches!(slot, Slot::Full(_)));
        full.map(|(&at, _)| at)
    }

    pub(crate) fn is_fresh(&self, id: TreeId) -> bool {
        match self.slot(id) {
            None => false,
            Some(Slot::Empty) => true,
            Some(Slot::Full(tree)) => tree.dirty() == 0,
        }
    }

    fn contains(&self, id: TreeId) -> bool {
        self.slots.contains_key(&id)
    }

    /// Returns the root as of the last refresh; `None` if the tree was never read.
    pub(crate) fn root(&self, id: TreeId) -> Option<Root> {
        Some(match self.slot(id)? {
            Slot::Empty => Root {
                sum: 0,
                depth: 0,
                keys: 0,
                floor: Hlc(0),
                whole: true,
            },
            Slot::Full(tree) => Root {
                sum: tree.sum(0, 0)?,
                depth: tree.depth(),
                keys: tree.keys(),
                floor: Hlc(0),
                whole: true,
            },
        })
    }

    /// Returns the sum of a tree node; `None` if there is no such node.
    pub(crate) fn sum(&self, id: TreeId, depth: u8, at: usize) -> Option<u128> {
        match self.slot(id)? {
            Slot::Empty => (depth == 0 && at == 0).then_some(0),
            Slot::Full(tree) => tree.sum(depth, at),
        }
    }

    /// Drops all trees, because journals have replaced them.
    pub(crate) fn clear(&mut self) {
        *self = Self {
            key: self.key.take(),
            ..Self::default()
        };
    }

    /// Drops the trees that the latest config took from this node.
    pub(crate) fn retain(&mut self, placement: &Placement, keep: impl Fn(TreeId) -> bool) {
        for id in placement.changed_keys(&self.slots) {
            if !keep(id) {
                self.weight -= self.slots.remove(&id).map_or(0, |slot| slot.weight());
            }
        }
    }

    /// Encodes all trees for storage.
    pub(crate) fn encode(&self) -> impl Iterator<Item = (TreeId, Bytes)> {
        let blank = self.blank.iter().filter(|&id| !self.contains(id));
        let slots = self.slots.iter().map(|(&id, slot)| (id, slot));
        slots
            .chain(blank.map(|id| (id, &Slot::Empty)))
            .filter_map(|(id, slot)| match slot {
                Slot::Empty => Some((id, Bytes::new())),
                Slot::Full(tree) => Some((id, tree.encode()?)),
            })
    }

    /// Restores a tree saved at the last graceful shutdown. A malformed one is ignored.
    pub(crate) fn restore(&mut self, id: TreeId, bytes: Bytes) {
        if bytes.is_empty() {
            self.put(id, Slot::Empty);
        } else if let Some(tree) = Tree::decode(bytes) {
            self.put(id, Slot::Full(Box::new(tree)));
        }
    }

    fn put(&mut self, id: TreeId, slot: Slot) {
        self.weight += slot.weight();
        let old = self.slots.insert(id, slot);
        self.weight -= old.map_or(0, |old| old.weight());
    }

    fn full(&mut self, id: TreeId) -> Option<&mut Tree> {
        match self.slots.get_mut(&id) {
            Some(Slot::Full(tree)) => Some(tree),
            Some(Slot::Empty) | None => None,
        }
    }
}

/// Recomputes dirty leaves by reading them from disk.
#[derive(Debug, Default)]
pub(crate) struct Refresher {
    jobs: BTreeMap<TreeId, Job>,
    /// Jobs whose next page waits to be read.
    queue: VecDeque<TreeId>,
    /// The tree and round of each read in flight.
    reads: BTreeMap<ReadId, (TreeId, u64)>,
    rounds: u64,
    ended: Vec<Ended>,
    /// The size of the latest page, in bytes; `None` before the first.
    page_bytes: Option<u64>,
}

/// A finished refresh round of one tree.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ended {
    pub(crate) id: TreeId,
    pub(crate) round: u64,
    pub(crate) ok: bool,
    /// Bytes read from disk.
    pub(crate) bytes: u64,
}

#[derive(Debug)]
struct Job {
    round: u64,
    /// The round that follows, if a refresh was requested while this one was running.
    next: Option<u64>,
    started: bool,
    /// The leaf being read, and the last leaf of its run of dirty leaves.
    leaf: usize,
    last: Option<usize>,
    sum: u128,
    keys: u32,
    after: Option<(Token, Bytes)>,
    bytes: u64,
}

impl Job {
    fn new(round: u64) -> Self {
        Self {
            round,
            next: None,
            started: false,
            leaf: 0,
            last: None,
            sum: 0,
            keys: 0,
            after: None,
            bytes: 0,
        }
    }

    /// Stores the sum of the current leaf, and marks the leaves between it and `end` as empty.
    fn finish_until(&mut self, tree: &mut Tree, end: usize) {
        if self.leaf < end {
            tree.set(self.leaf, self.sum, self.keys);
            tree.set_empty(self.leaf + 1, end);
            (self.sum, self.keys, self.leaf) = (0, 0, end);
        }
    }
}

impl Refresher {
    /// Requests a refresh of all dirty leaves. Returns the round to wait for, or `None` if the tree is clean.
    pub(crate) fn refresh(&mut self, cx: &mut LocalCx<'_>, id: TreeId) -> Option<u64> {
        if cx.trees.is_fresh(id) && !self.jobs.contains_key(&id) {
            return None;
        }
        if !cx.trees.contains(id) {
            if cx.floors.occupancy.is_vacant(id) {
                cx.trees.put(id, Slot::Empty);
                return None;
            }
            let tree = Tree::unknown(depth_max(cx));
            cx.trees.put(id, Slot::Full(Box::new(tree)));
        }
        if let Some(job) = self.jobs.get_mut(&id) {
            if !job.started {
                return Some(job.round);
            }
            if job.next.is_none() {
                self.rounds += 1;
                job.next = Some(self.rounds);
            }
            return job.next;
        }
        self.rounds += 1;
        self.jobs.insert(id, Job::new(self.rounds));
        self.queue.push_back(id);
        Some(self.rounds)
    }

    /// Reads further pages while the budget allows. Returns the wait in microseconds if the budget is exhausted.
    pub(crate) fn pump(&mut self, cx: &mut LocalCx<'_>, budget: &Budget) -> Option<u64> {
        // A small read mostly waits for its thread, and on a busy node all sessions would queue behind it.
        let is_small = self.page_bytes.is_some_and(|bytes| bytes <= budget.piece());
        let may_overlap = is_small || !budget.is_limited();
        let reads_max = if may_overlap { READS_MAX } else { 1 };
        while self.reads.len() < reads_max {
            if self.queue.is_empty() {
                return None;
            }
            // Use the same check as transfer pages, which would otherwise starve these reads.
            if !budget.is_free(cx.now.mono) {
                return Some(budget.wait(cx.now.mono));
            }
            if let Some(id) = self.queue.pop_front() {
                self.read(cx, id);
            }
        }
        None
    }

    /// Aborts the refreshes of dropped trees. The node may regain the partition before a read completes,
    /// and would then mistake the old contents for the current ones.
    pub(crate) fn drop_others(&mut self, trees: &Trees) {
        let gone = |id: &TreeId| !trees.contains(*id);
        self.queue.retain(|id| !gone(id));
        let ended = &mut self.ended;
        self.jobs.retain(|&id, job| {
            if !gone(&id) {
                return true;
            }
            let (ok, bytes) = (false, job.bytes);
            let rounds = [Some(job.round), job.next].into_iter().flatten();
            ended.extend(rounds.map(|round| Ended {
                id,
                round,
                ok,
                bytes,
            }));
            false
        });
    }

    /// Returns the rounds that have finished since the last call.
    pub(crate) fn take_ended(&mut self) -> Vec<Ended> {
        std::mem::take(&mut self.ended)
    }

    fn read(&mut self, cx: &mut LocalCx<'_>, id: TreeId) {
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        job.started = true;
        let span = span(cx, id);
        let Some(tree) = cx.trees.full(id) else {
            self.end(cx, id, true);
            return;
        };
        if job.last.is_none() {
            let Some((first, last)) = tree.dirty_run(job.leaf) else {
                self.complete(cx, id);
                return;
            };
            (job.leaf, job.last) = (first, Some(last));
        }
        let last = job.last.unwrap_or(job.leaf);
        // A partly read leaf keeps tracking writes from the start of its first page.
        let unread = job.leaf + usize::from(job.after.is_some());
        tree.begin(unread, last);
        let (first, last) = span.tokens(tree.depth(), job.leaf, last);
        let query = Query::Digests {
            bucket: id.0,
            first,
            last,
            after: job.after.clone(),
            limit: DIGESTS_MAX,
        };
        let (read, round) = (cx.fx.read(Owner::Repair, query), job.round);
        self.reads.insert(read, (id, round));
    }

    /// Handles a read's result. Returns the bytes read, or `None` if the read is not the refresher's.
    pub(crate) fn on_read(
        &mut self,
        cx: &mut LocalCx<'_>,
        read: ReadId,
        result: &Result<Found, StoreError>,
    ) -> Option<u64> {
        let (id, round) = self.reads.remove(&read)?;
        if self.jobs.get(&id).is_none_or(|job| job.round != round) {
            // The partition was dropped during the read.
            return Some(0);
        }
        let Ok(Found::Digests {
            entries,
            reached,
            bytes,
        }) = result
        else {
            self.end(cx, id, false);
            return Some(0);
        };
        let span = span(cx, id);
        let key = cx.trees.key.clone();
        let (Some(job), Some(tree), Some(key)) = (self.jobs.get_mut(&id), cx.trees.full(id), key)
        else {
            self.end(cx, id, false);
            return Some(*bytes);
        };
        job.bytes += *bytes;
        self.page_bytes = Some(*bytes);
        let last = job.last.unwrap_or(job.leaf);
        let floor = cx.floors.floor(id);
        for entry in entries {
            if entry.dead_at.is_some_and(|at| at <= floor) {
                continue;
            }
            let leaf = span.leaf(entry.token, tree.depth());
            job.finish_until(tree, leaf.min(last));
            job.sum = job.sum.wrapping_add(key.hash(&entry.key, &entry.digest));
            job.keys = job.keys.saturating_add(1);
        }
        job.after.clone_from(reached);
        if reached.is_none() {
            job.finish_until(tree, last + 1);
            job.last = None;
        }
        self.queue.push_back(id);
        Some(*bytes)
    }

    /// Finishes a round once all dirty leaves are read, resizing the tree to fit its key count.
    fn complete(&mut self, cx: &mut LocalCx<'_>, id: TreeId) {
        let depth_max = depth_max(cx);
        let Some(tree) = cx.trees.full(id) else {
            self.end(cx, id, true);
            return;
        };
        if tree.is_outgrown(depth_max) {
            cx.trees
                .put(id, Slot::Full(Box::new(Tree::unknown(depth_max))));
            if let Some(job) = self.jobs.get_mut(&id) {
                let (round, next, bytes) = (job.round, job.next, job.bytes);
                *job = Job {
                    next,
                    started: true,
                    bytes,
                    ..Job::new(round)
                };
                self.queue.push_back(id);
            }
            return;
        }
        let keys = tree.keys();
        let fitting = Tree::fitting(keys.saturating_mul(2), DEPTH_MAX);
        if keys == 0 && tree.dirty() == 0 {
            cx.trees.put(id, Slot::Empty);
        } else if fitting < tree.depth() {
            let folded = tree.folded(fitting);
            cx.trees.put(id, Slot::Full(Box::new(folded)));
        }
        self.end(cx, id, true);
    }

    fn end(&mut self, cx: &mut LocalCx<'_>, id: TreeId, ok: bool) {
        let Some(job) = self.jobs.remove(&id) else {
            return;
        };
        self.ended.push(Ended {
            id,
            round: job.round,
            ok,
            bytes: job.bytes,
        });
        if let Some(round) = job.next {
            if cx.trees.is_fresh(id) {
                self.ended.push(Ended {
                    id,
                    round,
                    ok: true,
                    bytes: 0,
                });
            } else {
                self.jobs.insert(id, Job::new(round));
                self.queue.push_back(id);
            }
        }
    }
}

fn span(cx: &LocalCx<'_>, id: TreeId) -> Span {
    Span {
        partition: id.1,
        bits: cx.topo.partition_bits(),
    }
}

/// Returns the maximum depth of a new tree. Half of the memory is first come, first served, so that a few
/// large partitions get all the leaves that they need. The remaining trees share the other half equally.
fn depth_max(cx: &LocalCx<'_>) -> u8 {
    let half = cx.topo.settings.tree_bytes_max / 2;
    if cx.trees.weight < half {
        DEPTH_MAX
    } else {
        fair_depth(half, cx.topo.own.len())
    }
}

/// Returns the maximum depth at which `trees` trees fit into `bytes`; at least [`DEPTH_CRAMPED`].
fn fair_depth(bytes: usize, trees: usize) -> u8 {
    let fits = |&depth: &u8| Tree::weight_at(depth).saturating_mul(trees) <= bytes;
    (DEPTH_CRAMPED..=DEPTH_MAX)
        .rev()
        .find(fits)
        .unwrap_or(DEPTH_CRAMPED)
}

/// Gives a blank tree its leaves. Most partitions of small buckets never need them.
fn allocate_blank(cx: &mut LocalCx<'_>, key: &RecordKey) {
    let id = cx.topo.tree_of(key);
    if cx.trees.blank.remove(id) && !cx.trees.contains(id) {
        let blank = Tree::blank(DEPTH_BLANK.min(depth_max(cx)));
        cx.trees.put(id, Slot::Full(Box::new(blank)));
    }
}

/// Marks a key's leaf dirty after a commit. Every write path must call this, or [`filled`].
pub(crate) fn wrote(cx: &mut LocalCx<'_>, key: &RecordKey) {
    if cx.topo.has(Mutant::LeafForgotten) {
        return;
    }
    if cx.topo.is_moving() {
        allocate_blank(cx, key);
    }
    let bits = cx.topo.partition_bits();
    cx.trees.mark(key, bits);
}

/// Adds a record to its leaf's sum during a bulk transfer, in which each record arrives exactly once.
pub(crate) fn filled(cx: &mut LocalCx<'_>, key: &RecordKey, digest: &Digest) {
    let bits = cx.topo.partition_bits();
    let partition = key.token.partition(bits);
    if cx.topo.has(Mutant::LeafForgotten) || cx.topo.has_journals() {
        return;
    }
    let Some(hash) = cx
        .trees
        .key
        .as_ref()
        .map(|tree| tree.hash(&key.key, digest))
    else {
        return wrote(cx, key);
    };
    allocate_blank(cx, key);
    match cx.trees.full((key.bucket, partition)) {
        Some(tree) => {
            let leaf = Span { partition, bits }.leaf(key.token, tree.depth());
            tree.count(leaf, hash);
        }
        None => wrote(cx, key),
    }
}

#[cfg(test)]
mod tests;
