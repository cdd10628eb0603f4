//! What a shard must receive before a ring change may switch: for each partition that it gains or keeps in
//! the target ring and that moves, a majority of the current owners is covered. And what it must receive before
//! a node that may have lost records counts again: for each partition that it owns, half of the owners (rounded
//! up) and none of them itself. Where so many are not sound, because they recover themselves or were given up for
//! dead, it is all that are there.
//!
//! Invariant: a source counts only after a whole session with it, at this joint ring version, each side
//! having durably applied and drained it; a node that is a current owner itself counts itself. It counts only
//! for a copy whose floor is no higher than this one's: a higher one is taken over first, by a rebuild, since
//! below it absence is information that this copy would not have. A shard is complete when all its copies are,
//! the closes of the owners before are known, and one fsync has put everything that was received on disk.
//! Progress is of this ring version only and is not stored: after a crash the trees tell what is still missing.
//! Source: protocol, section 4, step 3. One source alone may lack acknowledged writes, and so may an owner
//! that stays.
//!
//! An owner that stays needs no source where the target ring has as many owners or more: of those that have
//! acknowledged a write, every majority of the target owners holds one that stays, or a new one, which has it. Such
//! an owner is covered all the same, except when its disk is full: a ring that grows is what makes room there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use torc_ring::{BucketId, Config, NodeId, Owners, PartitionId, RingVersion};

use crate::io::shard::{Event, Output, View};
use crate::io::store::{CommitId, Sync};
use crate::mutant::Mutant;
use crate::shard::effects::Owner;
use crate::shard::local::LocalCx;
use crate::shard::local::trees::{self};
use crate::shard::repair::antientropy::PairId;
use crate::shard::repair::{FULL, Flow, HIGHER_FLOOR};
use crate::shard::topology::{TreeId, placement_groups, shard_partitions};
use crate::types::time::{Mono, SECOND};

/// After a failed session its source waits so long, in microseconds.
const BACKOFF: u64 = SECOND / 2;
/// How often progress is told, in microseconds.
const REPORT_EVERY: u64 = SECOND;

#[derive(Debug)]
pub(crate) struct Coverage {
    ring: RingVersion,
    /// Buckets with the same replicas. They share their sessions, so they make progress together.
    groups: Vec<BTreeSet<BucketId>>,
    /// By partition and index into `groups`.
    items: BTreeMap<(PartitionId, usize), Item>,
    /// Partitions of buckets that had to be transferred at the start.
    total: u64,
    backoff: BTreeMap<PairId, Mono>,
    /// Partitions that no session is held about until then, whatever the source.
    pauses: BTreeMap<PartitionId, Mono>,
    /// Received so far.
    pub(crate) bytes: u64,
    reported: Option<Mono>,
    end: End,
    /// The disk refused to sync it: it is asked again then.
    sync_at: Mono,
}

/// How far the end of it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// Something is missing.
    Open,
    /// All is here; the disk is asked to sync it: what pages brought, and what a comparison found equal, which
    /// may have come as a write under `interval` or `os`. The former owners are about to drop theirs.
    Syncing(CommitId),
    /// It was said.
    Announced,
}

/// A partition that is not complete in a group of buckets.
#[derive(Debug)]
struct Item {
    /// Sources that are still missing.
    missing: usize,
    /// Current owners that are not covered yet, in the order in which they are tried.
    sources: Vec<NodeId>,
    /// It may stay as it is if there is no room for what is missing.
    may_lack: bool,
    /// Most target owners are new: each read of the partition asks one that may have nothing yet, and has to mend it.
    urgent: bool,
}

impl Coverage {
    /// What there is to do in the present config; `None` when it is not a joint one, and this node lacks
    /// nothing.
    pub(crate) fn new(cx: &mut LocalCx<'_>) -> Option<Self> {
        let view = cx.topo.view.clone()?;
        let node = cx.topo.node();
        let recovers = view.config.recovers(node);
        if view.config.target.is_none() && !recovers {
            return None;
        }
        let mut items = BTreeMap::new();
        let groups = placement_groups(&view.config);
        for partition in shard_partitions(&cx.topo.settings, &view) {
            for (group, buckets) in groups.iter().enumerate() {
                // There are target owners only where it moves.
                let owners = view.ring.owners_of(buckets[0], partition);
                let gains = owners.target.is_some_and(|target| target.contains(&node));
                let lacks = recovers && owners.current.contains(&node);
                if !(gains || lacks) {
                    continue;
                }

                if let Some(item) = Item::new(cx, owners, &view.config, usize::from(partition.0)) {
                    items.insert((partition, group), item);
                }
            }
        }
        let mut coverage = Self {
            ring: view.config.ring_version,
            total: 0,
            groups: groups
                .iter()
                .map(|buckets| buckets.iter().map(|bucket| bucket.id).collect())
                .collect(),
            items,
            backoff: BTreeMap::new(),
            pauses: BTreeMap::new(),
            bytes: 0,
            reported: None,
            end: End::Open,
            sync_at: cx.now.mono,
        };
        coverage.total = coverage.remaining();
        coverage.announce(cx);
        Some(coverage)
    }

    /// Returns whether this partition of the bucket is still incomplete.
    pub(crate) fn is_open(&self, (bucket, partition): TreeId) -> bool {
        self.items_of(partition)
            .any(|(buckets, _)| buckets.contains(&bucket))
    }

    fn items_of(
        &self,
        partition: PartitionId,
    ) -> impl Iterator<Item = (&BTreeSet<BucketId>, &Item)> {
        let items = self.items.range((partition, 0)..=(partition, usize::MAX));
        items.map(|(&(_, group), item)| (&self.groups[group], item))
    }

    /// Returns the number of incomplete partitions of buckets.
    fn remaining(&self) -> u64 {
        let groups = self.items.keys().map(|&(_, group)| &self.groups[group]);
        groups.map(|buckets| buckets.len() as u64).sum()
    }

    /// A config of the same ring version holds: nothing has to come of buckets that are gone. (One that is new
    /// has had joint quorums from its first write on.)
    pub(crate) fn forget_buckets(&mut self, cx: &mut LocalCx<'_>) {
        let Some(view) = cx.topo.view.clone() else {
            return;
        };
        for buckets in &mut self.groups {
            buckets.retain(|&bucket| view.bucket(bucket).is_some());
        }
        self.items
            .retain(|&(_, group), _| !self.groups[group].is_empty());
        self.announce(cx);
    }

    /// The next session: a partition that none is held about, one of its sources, and the buckets that need
    /// it.
    pub(crate) fn next(
        &self,
        cx: &LocalCx<'_>,
        busy: &BTreeSet<PartitionId>,
    ) -> Option<(PairId, Vec<BucketId>)> {
        let urgent = self.next_of(cx, busy, true);
        urgent.or_else(|| self.next_of(cx, busy, false))
    }

    fn next_of(
        &self,
        cx: &LocalCx<'_>,
        busy: &BTreeSet<PartitionId>,
        urgent: bool,
    ) -> Option<(PairId, Vec<BucketId>)> {
        let now = cx.now.mono;
        let may = |pair: PairId| {
            !cx.topo.dead.contains(&pair.1) && self.backoff.get(&pair).is_none_or(|&at| at <= now)
        };
        let rebuilding = |partition: PartitionId| {
            let mut buckets = self.items_of(partition).flat_map(|(buckets, _)| buckets);
            buckets.any(|&bucket| cx.floors.is_rebuilding((bucket, partition)))
        };
        let pauses = |partition| self.pauses.get(&partition).is_some_and(|&at| at > now);
        let (partition, source) = self.items.iter().find_map(|(&(partition, _), item)| {
            if item.urgent != urgent || busy.contains(&partition) || pauses(partition) {
                return None;
            }
            let mut pairs = item.sources.iter().map(|&source| (partition, source));
            pairs
                .find(|&pair| may(pair))
                .filter(|_| !rebuilding(partition))
        })?;
        let mut buckets: Vec<BucketId> = self
            .items_of(partition)
            .filter(|(_, item)| item.sources.contains(&source))
            .flat_map(|(buckets, _)| buckets.iter().copied())
            .collect();
        buckets.sort_unstable();
        Some(((partition, source), buckets))
    }

    /// A session with a source ended.
    pub(crate) fn ended(
        &mut self,
        cx: &mut LocalCx<'_>,
        pair: PairId,
        buckets: &[BucketId],
        flow: Flow,
    ) {
        let (partition, source) = pair;
        let in_session = |&group: &usize| {
            let first = self.groups[group].first();
            first.is_some_and(|bucket| buckets.contains(bucket))
        };
        let groups: Vec<usize> = (0..self.groups.len()).filter(in_session).collect();
        if flow == Flow::Failed(FULL) {
            self.items.retain(|&(of, group), item| {
                of != partition || !item.may_lack || !groups.contains(&group)
            });
            self.announce(cx);
        }
        if let Flow::Failed(reason) = flow {
            let again = cx.now.mono.plus(BACKOFF);
            self.backoff.insert(pair, again);
            if reason == HIGHER_FLOOR {
                // A rebuild comes first, and begins only when nobody brings anything to this copy.
                self.pauses.insert(partition, again);
            }
            return;
        }
        for group in groups {
            let at = (partition, group);
            let Some(item) = self.items.get_mut(&at) else {
                continue;
            };
            let before = item.sources.len();
            item.sources.retain(|&other| other != source);
            item.missing = item.missing.saturating_sub(before - item.sources.len());
            if item.missing == 0 {
                self.items.remove(&at);
            }
        }
        self.announce(cx);
    }

    /// Says once that everything is here, when it is on disk for good.
    pub(crate) fn announce(&mut self, cx: &mut LocalCx<'_>) {
        // A write that counted because of a hint may be at no owner: it is delivered, to the target owners
        // too, before any of them calls itself complete by what the others have, and before a leaver goes.
        if self.end != End::Open || cx.now.mono < self.sync_at {
            return;
        }
        let owes = cx.counted_hints > 0 && !cx.topo.has(Mutant::CountedHintsLeft);
        let inherits = !cx.floors.inheriting.is_empty() && !cx.topo.has(Mutant::ClosesNotAwaited);
        if !self.items.is_empty() || owes || inherits {
            return;
        }
        if self.total == 0 || cx.topo.has(Mutant::CoveredUnsynced) {
            self.say(cx);
        } else {
            self.end = End::Syncing(cx.commit(Owner::Repair, Vec::new(), Sync::Fsync));
        }
    }

    fn say(&mut self, cx: &mut LocalCx<'_>) {
        self.end = End::Announced;
        self.tell(cx);
        cx.fx.emit(Output::Covered(self.ring));
    }

    /// A commit ended; answers whether it was the one that ends this.
    pub(crate) fn on_committed(&mut self, cx: &mut LocalCx<'_>, id: CommitId, ok: bool) -> bool {
        if self.end != End::Syncing(id) {
            return false;
        }
        if ok {
            self.say(cx);
        } else {
            self.end = End::Open;
            self.sync_at = cx.now.mono.plus(BACKOFF);
        }
        true
    }

    pub(crate) fn report(&mut self, cx: &mut LocalCx<'_>) {
        self.announce(cx);
        let now = cx.now.mono;
        if self.end != End::Announced
            && self.reported.is_none_or(|at| now.since(at) >= REPORT_EVERY)
        {
            self.reported = Some(now);
            self.tell(cx);
        }
    }

    fn tell(&self, cx: &mut LocalCx<'_>) {
        cx.fx.event(Event::Progress {
            ring: self.ring,
            done: self.total - self.remaining(),
            total: self.total,
            bytes: self.bytes,
        });
    }
}

impl Item {
    /// `None` when nothing has to come.
    fn new(cx: &LocalCx<'_>, owners: Owners<'_>, config: &Config, rotation: usize) -> Option<Self> {
        let node = cx.topo.node();
        let (current, target) = (owners.current, owners.target.unwrap_or_default());
        let counts = |o: NodeId| !config.recovers(o) || cx.topo.has(Mutant::RecoveringCounts);
        let is_there = |o: NodeId| !cx.topo.is_abandoned(config, o);
        let others = || {
            current
                .iter()
                .filter(|&&other| other != node && is_there(other))
        };
        let retained = current.contains(&node);
        let mut missing = match (retained, counts(node)) {
            (false, _) => current.len() / 2 + 1,
            (true, true) => current.len() / 2,
            // Of what a majority has acknowledged, this node among them, every half of the owners holds a copy.
            (true, false) => current.len().div_ceil(2),
        };
        let mut sources: Vec<NodeId> = others().copied().filter(|&o| counts(o)).collect();
        if sources.len() < missing {
            // Too few are sound: whatever is left of an acknowledged write is at one of those that are there.
            sources = others().copied().collect();
            missing = sources.len();
        }
        if cx.topo.has(Mutant::SingleSource) {
            missing = missing.min(1);
        }
        if retained && cx.topo.has(Mutant::RetainedNotCovered) {
            missing = 0;
        }
        if !sources.is_empty() {
            let first = rotation % sources.len();
            sources.rotate_left(first);
        }
        let new = target.iter().filter(|owner| !current.contains(owner));
        (missing > 0).then_some(Self {
            missing,
            sources,
            may_lack: retained && !config.recovers(node) && target.len() >= current.len(),
            urgent: 2 * new.count() > target.len(),
        })
    }
}

/// Copies that began empty with a config of this life, and of which no other owner was asked for all records yet.
#[derive(Debug, Default)]
pub(crate) struct Young {
    trees: BTreeMap<BucketId, BTreeSet<PartitionId>>,
    /// An earlier life may have served under the next config already, and not have stored that it applied it: what
    /// is gained by it may hold records.
    begun: bool,
}

impl Young {
    /// Another config holds than `before`. What this node gains by it holds nothing: it dropped everything that it did
    /// not own before it applied it.
    pub(crate) fn on_config(
        &mut self,
        cx: &mut LocalCx<'_>,
        view: &View,
        before: Option<&Arc<View>>,
    ) {
        let node = cx.topo.node();
        let keeps = |view: &View, (bucket, partition)| view.keeps(node, bucket, partition);
        let found = before.is_none() && !cx.topo.settings.store_empty;
        let begun =
            std::mem::replace(&mut self.begun, found) && !cx.topo.has(Mutant::BlankAfterCrash);
        if view.config.target.is_none() {
            // Of a bucket that was made while the ring changed nothing had to be copied.
            self.trees.clear();
            return;
        }
        for (&bucket, partitions) in &mut self.trees {
            if cx.topo.own.has_changed(bucket) {
                partitions.retain(|&partition| keeps(view, (bucket, partition)));
            }
        }
        if found || begun {
            return;
        }
        let had = |tree| before.is_some_and(|before| keeps(before, tree));
        for tree in cx.topo.own.moved_trees().filter(|&tree| !had(tree)) {
            self.trees.entry(tree.0).or_default().insert(tree.1);
            trees::expect(cx, tree);
        }
    }

    /// Those of the buckets of which the next session is to take all records. Only once: what a session that failed
    /// has brought need not come again.
    pub(crate) fn take(
        &mut self,
        partition: PartitionId,
        buckets: &[BucketId],
    ) -> BTreeSet<BucketId> {
        let take = |bucket: &BucketId| {
            let partitions = self.trees.get_mut(bucket);
            partitions.is_some_and(|partitions| partitions.remove(&partition))
        };
        buckets.iter().copied().filter(take).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::fixture::{START, events, local_cx};

    /// Partition, bucket, where it may come from, and whether it is urgent.
    fn coverage(items: &[(u16, u32, u64, bool)]) -> Coverage {
        let item = |&(partition, bucket, source, urgent): &(u16, u32, u64, bool)| {
            let item = Item {
                missing: 1,
                sources: vec![NodeId(source)],
                may_lack: false,
                urgent,
            };
            ((PartitionId(partition), bucket as usize), item)
        };
        let items: BTreeMap<_, _> = items.iter().map(item).collect();
        Coverage {
            ring: RingVersion(1),
            total: items.len() as u64 + 2,
            groups: (0..3).map(|id| [BucketId(id)].into()).collect(),
            items,
            backoff: BTreeMap::new(),
            pauses: BTreeMap::new(),
            bytes: 0,
            reported: None,
            end: End::Open,
            sync_at: START.mono,
        }
    }

    #[test]
    fn what_is_urgent_comes_first_and_partitions_that_are_busy_or_pause_do_not() {
        let cx = local_cx(3);
        let mut coverage = coverage(&[
            (0, 1, 1, false),
            (0, 2, 1, false),
            (1, 1, 3, true),
            (2, 1, 3, false),
        ]);
        let next = |coverage: &Coverage, busy: &[u16]| {
            let busy = busy
                .iter()
                .map(|&partition| PartitionId(partition))
                .collect();
            let (pair, buckets) = coverage.next(&cx, &busy)?;
            Some((pair.0.0, pair.1.0, buckets.len()))
        };
        assert_eq!(next(&coverage, &[]), Some((1, 3, 1)));
        assert_eq!(
            next(&coverage, &[1]),
            Some((0, 1, 2)),
            "both buckets at once"
        );
        assert_eq!(next(&coverage, &[0, 1]), Some((2, 3, 1)));
        assert_eq!(next(&coverage, &[0, 1, 2]), None);
        coverage.pauses.insert(PartitionId(1), START.mono.plus(1));
        assert_eq!(next(&coverage, &[]), Some((0, 1, 2)));
        coverage.pauses.insert(PartitionId(1), START.mono);
        assert_eq!(next(&coverage, &[]), Some((1, 3, 1)), "the pause is over");
    }

    #[test]
    fn progress_is_told_from_time_to_time() {
        let mut cx = local_cx(3);
        let mut coverage = coverage(&[(0, 1, 1, false)]);
        let mut told = |after: u64| {
            cx.now.mono = cx.now.mono.plus(after);
            coverage.report(&mut cx);
            let done = |event| match event {
                Event::Progress { done, total, .. } => Some((done, total)),
                _ => None,
            };
            events(cx.fx).into_iter().filter_map(done).last()
        };
        assert_eq!(told(0), Some((2, 3)));
        assert_eq!(told(REPORT_EVERY - 1), None);
        assert_eq!(told(1), Some((2, 3)));
    }
}
