//! The hash trees of a shard's partitions: marked by every write, read anew when they are next compared.
//!
//! Invariants: each commit of a record marks its leaf when it has ended, whatever way the record came; a
//! refresh reads each leaf that was dirty when it was asked for at least once after that. A leaf that is
//! written to while it is read keeps the sum of some moment of that reading and stays dirty.
//! Bounds: a page of [`DIGESTS_MAX`] keys for each reading, [`READS_MAX`] readings at a time, and
//! about `tree_bytes_max` for all trees: the more of them there are, the fewer leaves has each.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use torc_ring::{PartitionId, Token};

use crate::io::store::{Found, Query, ReadId, StoreError};
use crate::mutant::Mutant;
use crate::shard::budget::Budget;
use crate::shard::effects::Owner;
use crate::shard::local::LocalCx;
use crate::shard::topology::{Placement, TreeId};
use crate::types::hlc::Hlc;
use crate::types::merkle::{DEPTH_MAX, Span, Tree, TreeKey};
use crate::types::version::Digest;
use crate::wire::message::RecordKey;
use crate::wire::sync::{DIGESTS_MAX, Root};

/// Pages that may be read at a time where nothing limits the rate; one where something does.
const READS_MAX: usize = 4;
/// Least depth of trees where there is no room for more.
const DEPTH_CRAMPED: u8 = 2;
/// Depth of trees of partitions that are about to be filled: how many keys will come is not known.
const DEPTH_BLANK: u8 = 5;

/// The trees, as far as they are known.
#[derive(Debug, Default)]
pub(crate) struct Trees {
    slots: BTreeMap<TreeId, Slot>,
    weight: usize,
    /// Key of the hashes; known from the first config on.
    pub(crate) key: Option<TreeKey>,
}

#[derive(Debug)]
enum Slot {
    /// Read, and no key was there.
    Empty,
    /// Empty, and about to be filled by a transfer. The first record makes it a [`Tree::blank`].
    Blank,
    Full(Box<Tree>),
}

impl Slot {
    fn weight(&self) -> usize {
        match self {
            Self::Empty | Self::Blank => 0,
            Self::Full(tree) => tree.weight(),
        }
    }
}

impl Trees {
    /// A record of that key was, or may have been, stored.
    pub(crate) fn mark(&mut self, key: &RecordKey, bits: u8) {
        let partition = key.token.partition(bits);
        match self.slots.get_mut(&(key.bucket, partition)) {
            None => {}
            Some(Slot::Full(tree)) => {
                let span = Span { partition, bits };
                tree.mark(span.leaf(key.token, tree.depth()));
            }
            Some(slot @ (Slot::Empty | Slot::Blank)) => {
                let mut tree = Tree::empty();
                tree.mark(0);
                self.weight += tree.weight();
                *slot = Slot::Full(Box::new(tree));
            }
        }
    }

    /// Whoever filled the copy was interrupted: the same records may come again.
    pub(crate) fn stop_counting(&mut self, id: TreeId) {
        match self.slots.get_mut(&id) {
            Some(Slot::Full(tree)) => tree.stop_counting(),
            Some(slot) => *slot = Slot::Empty,
            None => {}
        }
    }

    /// Makes the next reading of the leaf a reading from disk, whether or not it was written to.
    pub(crate) fn distrust(&mut self, id: TreeId, leaf: usize) {
        if let Some(Slot::Full(tree)) = self.slots.get_mut(&id) {
            tree.mark(leaf);
        }
    }

    /// Number of leaves; 0 where nothing is known or nothing is stored.
    pub(crate) fn leaves(&self, id: TreeId) -> usize {
        match self.slots.get(&id) {
            Some(Slot::Full(tree)) => tree.leaves(),
            Some(Slot::Empty | Slot::Blank) | None => 0,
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
        match self.slots.get(&id) {
            None => false,
            Some(Slot::Empty | Slot::Blank) => true,
            Some(Slot::Full(tree)) => tree.dirty() == 0,
        }
    }

    fn contains(&self, id: TreeId) -> bool {
        self.slots.contains_key(&id)
    }

    /// As it was last read; `None` when it never was.
    pub(crate) fn root(&self, id: TreeId) -> Option<Root> {
        Some(match self.slots.get(&id)? {
            Slot::Empty | Slot::Blank => Root {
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

    /// The sum of a node; `None` where there is none such.
    pub(crate) fn sum(&self, id: TreeId, depth: u8, at: usize) -> Option<u128> {
        match self.slots.get(&id)? {
            Slot::Empty | Slot::Blank => (depth == 0 && at == 0).then_some(0),
            Slot::Full(tree) => tree.sum(depth, at),
        }
    }

    /// Drops the trees that the latest config took from this node.
    pub(crate) fn retain(&mut self, placement: &Placement, keep: impl Fn(TreeId) -> bool) {
        for id in placement.changed_keys(&self.slots) {
            if !keep(id) {
                self.weight -= self.slots.remove(&id).map_or(0, |slot| slot.weight());
            }
        }
    }

    /// All trees for the disk.
    pub(crate) fn encode(&self) -> impl Iterator<Item = (TreeId, Bytes)> {
        self.slots.iter().filter_map(|(&id, slot)| match slot {
            Slot::Empty | Slot::Blank => Some((id, Bytes::new())),
            Slot::Full(tree) => Some((id, tree.encode()?)),
        })
    }

    /// Takes over a tree that an earlier life wrote down when it stopped; one that is malformed is not there.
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
            Some(Slot::Empty | Slot::Blank) | None => None,
        }
    }
}

/// Brings trees up to date.
#[derive(Debug, Default)]
pub(crate) struct Refresher {
    jobs: BTreeMap<TreeId, Job>,
    /// Jobs whose next page waits to be read.
    queue: VecDeque<TreeId>,
    /// Which tree each read is for, and in which round.
    reads: BTreeMap<ReadId, (TreeId, u64)>,
    rounds: u64,
    ended: Vec<Ended>,
}

/// One round of bringing a tree up to date is over.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ended {
    pub(crate) id: TreeId,
    pub(crate) round: u64,
    pub(crate) ok: bool,
    /// Bytes that were read for it.
    pub(crate) bytes: u64,
}

#[derive(Debug)]
struct Job {
    round: u64,
    /// Somebody asked while it was running: another round follows.
    next: Option<u64>,
    started: bool,
    /// The leaf that is being read, and the last one of its row.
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

    /// The leaf that is being read has come to its end; those between it and `end` are empty.
    fn finish_until(&mut self, tree: &mut Tree, end: usize) {
        if self.leaf < end {
            tree.set(self.leaf, self.sum, self.keys);
            tree.set_empty(self.leaf + 1, end);
            (self.sum, self.keys, self.leaf) = (0, 0, end);
        }
    }
}

impl Refresher {
    /// Asks for a tree without dirty leaves; `None` when it is so already, else the round to wait for.
    pub(crate) fn refresh(&mut self, cx: &mut LocalCx<'_>, id: TreeId) -> Option<u64> {
        if cx.trees.is_fresh(id) && !self.jobs.contains_key(&id) {
            return None;
        }
        if !cx.trees.contains(id) {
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

    /// Reads the next pages, as far as the budget allows; answers how long it has to wait otherwise.
    pub(crate) fn pump(&mut self, cx: &mut LocalCx<'_>, budget: &Budget) -> Option<u64> {
        let reads_max = if budget.is_limited() { 1 } else { READS_MAX };
        while self.reads.len() < reads_max {
            if self.queue.is_empty() {
                return None;
            }
            // As pages of a transfer do, which would always be before it otherwise.
            if !budget.is_free(cx.now.mono) {
                return Some(budget.wait(cx.now.mono));
            }
            if let Some(id) = self.queue.pop_front() {
                self.read(cx, id);
            }
        }
        None
    }

    /// Gives up what is being read for trees that are gone. The node may own the partition again before the disk
    /// answers, and would take what it had once for what it has.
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

    /// What has come to an end since it was last asked.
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
        // A leaf of which a part has been read goes on being watched since its beginning.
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

    /// The disk answered; answers how many bytes it read, or `None` when it was no question of ours.
    pub(crate) fn on_read(
        &mut self,
        cx: &mut LocalCx<'_>,
        read: ReadId,
        result: &Result<Found, StoreError>,
    ) -> Option<u64> {
        let (id, round) = self.reads.remove(&read)?;
        if self.jobs.get(&id).is_none_or(|job| job.round != round) {
            // Of a copy that was dropped meanwhile.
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

    /// All dirty leaves have been read: gives the tree the leaves that its keys need.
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

/// Half of the memory is for those that come first, so that few large partitions have all the leaves that they need.
/// All others have an equal share of the other half.
fn depth_max(cx: &LocalCx<'_>) -> u8 {
    let half = cx.topo.settings.tree_bytes_max / 2;
    if cx.trees.weight < half {
        DEPTH_MAX
    } else {
        fair_depth(half, cx.topo.own.len())
    }
}

/// Greatest depth at which that many trees fit into `bytes`; at least [`DEPTH_CRAMPED`].
fn fair_depth(bytes: usize, trees: usize) -> u8 {
    let fits = |&depth: &u8| Tree::weight_at(depth).saturating_mul(trees) <= bytes;
    (DEPTH_CRAMPED..=DEPTH_MAX)
        .rev()
        .find(fits)
        .unwrap_or(DEPTH_CRAMPED)
}

/// This copy holds nothing, and is about to be filled.
pub(crate) fn expect(cx: &mut LocalCx<'_>, id: TreeId) {
    cx.trees.slots.entry(id).or_insert(Slot::Blank);
}

/// Gives a blank tree its leaves. Most partitions of small buckets never need them.
fn allocate_blank(cx: &mut LocalCx<'_>, key: &RecordKey) {
    let id = cx.topo.tree_of(key);
    if matches!(cx.trees.slots.get(&id), Some(Slot::Blank)) {
        let blank = Tree::blank(DEPTH_BLANK.min(depth_max(cx)));
        cx.trees.put(id, Slot::Full(Box::new(blank)));
    }
}

/// A write has ended: every way of writing records comes by here, but for [`filled`].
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

/// A record has come with all others of its partition, each once, from the copy of another owner.
pub(crate) fn filled(cx: &mut LocalCx<'_>, key: &RecordKey, digest: &Digest) {
    let bits = cx.topo.partition_bits();
    let partition = key.token.partition(bits);
    if cx.topo.has(Mutant::LeafForgotten) {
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
