//! Tracks the transfers that a shard needs. Before a ring change may switch, the shard must merge from a
//! majority of the current replicas, for each moving partition that it gains or keeps in the target ring.
//! Before a recovering node counts again, it must merge from half of the replicas (rounded up, not counting
//! itself) of each partition in which it may lack records. If too few are healthy, because they are recovering too or are being
//! removed as dead, it merges from all that remain.
//!
//! Invariant: a source counts only after a complete session at this joint ring version, which both sides have durably
//! applied and drained; a node that is a current replica counts itself. A source counts only if its floor is no higher
//! than the local one. A higher floor is adopted first, by a rebuild, because below it a missing record means a deleted
//! one, which this replica would not know. A shard is complete when all its partitions are, the previous replicas'
//! closes are inherited, and one fsync has made all received data durable. Progress belongs to this ring version and is
//! not persisted: after a crash the trees show what is still missing.
//! Source: protocol, section 4, step 3. A single source may lack acknowledged writes, and so may a replica that stays.
//!
//! A replica that stays needs no source if the target ring has at least as many replicas: every majority of the target
//! replicas contains one that acknowledged a given write and stays, or a new one, which has the write. It merges from
//! sources anyway, unless they are down or its disk is full, since growing the ring is the way to free space there. With several regions, the
//! same must hold in each of them; `transfer/sources.rs` has their rules.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use torc_ring::{BucketId, ConflictMode, Feature, NodeId, PartitionId, RingVersion};

use self::sources::Item;
use self::volume::Volume;
use crate::io::admin::Obstacles;
use crate::io::shard::{Event, Output, View};
use crate::io::store::{CommitId, Sync};
use crate::mutant::Mutant;
use crate::shard::anti_entropy::schedule::PairId;
use crate::shard::anti_entropy::session::UNDECIDED;
use crate::shard::anti_entropy::{FULL, Flow, HIGHER_FLOOR, INCOMPLETE, NO_SPACE};
use crate::shard::effects::Owner;
use crate::shard::local::LocalCx;
use crate::shard::topology::{Topology, TreeId, TreeSet, placement_groups, shard_partitions};
use crate::types::partition_set::Stripe;
use crate::types::time::{Mono, SECOND};
use crate::wire::message::RecordKey;

mod sources;
mod volume;

/// Backoff for a source after a failed session, in microseconds.
const BACKOFF: u64 = SECOND / 2;
/// Number of sessions that fail in a row, without storing anything, before their source counts as unreachable.
const FAILURES_MAX: u32 = 3;
/// Interval between progress reports, in microseconds.
const REPORT_EVERY: u64 = SECOND;

#[derive(Debug)]
pub(crate) struct Coverage {
    ring: RingVersion,
    /// Buckets with the same replicas. They share their sessions, so they make progress together.
    groups: Vec<BTreeSet<BucketId>>,
    /// By partition and index into `groups`.
    items: BTreeMap<(PartitionId, usize), Item>,
    /// The keys of the urgent items.
    urgent: BTreeSet<(PartitionId, usize)>,
    /// Partitions of buckets that had to be transferred at the start.
    total: u64,
    backoff: BTreeMap<PairId, Mono>,
    /// The number of sessions that have failed since the last one that made progress.
    failures: BTreeMap<PairId, u32>,
    /// The backoff and the number of failures of sources that have not applied this ring version. They would refuse the
    /// other partitions of the stripe too.
    unready: BTreeMap<(Stripe, NodeId), (Mono, u32)>,
    /// The third replicas without which the last session with a source could not decide a key.
    awaited_voters: BTreeMap<PairId, Vec<NodeId>>,
    /// The obstacles that were last reported.
    obstacles: Obstacles,
    /// New replicas that are not copied from before the given time, because they were not complete.
    seed_pauses: BTreeMap<NodeId, Mono>,
    /// Partitions that start no session, with any source, before the given time.
    pauses: BTreeMap<PartitionId, Mono>,
    /// Bytes received so far.
    bytes: u64,
    volume: Volume,
    reported: Option<Mono>,
    end: End,
    /// The earliest retry of a failed final fsync.
    sync_at: Mono,
}

/// The completion state of a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// Not complete yet.
    Open,
    /// All data has arrived and is being fsynced. This includes records that a comparison found equal, which may have
    /// been written under `interval` or `os` durability. The former replicas are about to drop theirs.
    Syncing(CommitId),
    /// Completion has been reported.
    Announced,
}

/// Returns whether a transfer from `peer` only copies from another new replica, and so counts as no source.
pub(super) fn is_seed(topo: &Topology, (bucket, partition): TreeId, peer: NodeId) -> bool {
    let view = topo.view.as_ref().filter(|view| view.ring.has_regions());
    view.is_some_and(|view| {
        view.bucket(bucket).is_some_and(|bucket| {
            !view
                .ring
                .owners_of(bucket, partition)
                .current
                .contains(&peer)
        })
    })
}

/// Returns whether this node's counted hints delay its completion. Such a hint may be an acknowledged write's only
/// record, so a leaving node must deliver it. One that stays can do so later, once the config lists it as a holder.
fn awaits_hints(topo: &Topology) -> bool {
    (topo.is_leaving() || !topo.supports(Feature::AbsentMembers))
        && !topo.has(Mutant::CountedHintsLeft)
}

impl Coverage {
    /// Plans the transfers for the current config. Returns `None` unless the config is joint or this node
    /// is recovering.
    pub(crate) fn new(cx: &mut LocalCx<'_>) -> Option<Self> {
        let view = cx.topo.view.clone()?;
        let node = cx.topo.node();
        if view.config.target.is_none() && !view.config.recovers(node) {
            return None;
        }
        let (mut items, mut volume) = (BTreeMap::new(), Volume::default());
        let groups = placement_groups(&view.config);
        // A register is always on a majority of all replicas.
        let by_region: Vec<bool> = groups
            .iter()
            .map(|group| {
                group
                    .iter()
                    .any(|it| it.conflict != ConflictMode::Linearizable)
            })
            .collect();
        for partition in shard_partitions(&cx.topo.settings, &view) {
            for (group, buckets) in groups.iter().enumerate() {
                // Only a moving partition has target replicas.
                let owners = view.ring.owners_of(buckets[0], partition);
                let gains = owners.target.is_some_and(|target| target.contains(&node));
                let lacks = |node| {
                    view.config.recovers(node)
                        && buckets
                            .iter()
                            .any(|it| cx.topo.lacks(node, (it.id, partition)))
                };
                if !(gains || (owners.current.contains(&node) && lacks(node))) {
                    continue;
                }
                if let Some(item) =
                    Item::new(cx.topo, &view, owners, by_region[group], partition, lacks)
                {
                    items.insert((partition, group), item);
                    if !owners.current.contains(&node) {
                        volume.expect((partition, group));
                    }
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
            urgent: items
                .iter()
                .filter(|it| it.1.urgent)
                .map(|it| *it.0)
                .collect(),
            items,
            unready: BTreeMap::new(),
            backoff: BTreeMap::new(),
            failures: BTreeMap::new(),
            awaited_voters: BTreeMap::new(),
            obstacles: Obstacles::default(),
            pauses: BTreeMap::new(),
            seed_pauses: BTreeMap::new(),
            bytes: 0,
            volume,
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

    /// Returns the sources that this partition of the bucket still needs.
    pub(super) fn sources(&self, (bucket, partition): TreeId) -> impl Iterator<Item = NodeId> {
        self.items_of(partition)
            .filter(move |(buckets, _)| buckets.contains(&bucket))
            .flat_map(|(_, item)| item.wanted())
    }

    /// Puts a partition ahead of those that are not urgent.
    pub(super) fn hurry(&mut self, partition: PartitionId) {
        let items = self
            .items
            .range_mut((partition, 0)..=(partition, usize::MAX));
        for (&at, item) in items {
            item.urgent = true;
            self.urgent.insert(at);
        }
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

    /// Drops deleted buckets after a config with the same ring version. New buckets need no transfer, since
    /// they have used joint quorums from their first write.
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

    /// Returns the next session: an idle partition, one of its sources, and the buckets that need that source.
    pub(crate) fn next(
        &self,
        cx: &LocalCx<'_>,
        busy: &BTreeSet<PartitionId>,
    ) -> Option<(PairId, Vec<BucketId>)> {
        let now = cx.now.mono;
        let may = |pair: PairId| {
            let unready = self.unready.get(&(Stripe::of(pair.0), pair.1));
            !cx.topo.dead.contains(&pair.1)
                && unready.is_none_or(|it| it.0 <= now)
                && self.backoff.get(&pair).is_none_or(|&at| at <= now)
        };
        let waits = |partition: PartitionId| {
            let mut buckets = self.items_of(partition).flat_map(|(buckets, _)| buckets);
            buckets.any(|&bucket| {
                let tree = (bucket, partition);
                cx.floors.is_rebuilding(tree) || cx.awaits_floors(tree)
            })
        };
        let pauses = |partition| self.pauses.get(&partition).is_some_and(|&at| at > now);
        let urgent = self
            .urgent
            .iter()
            .filter_map(|at| self.items.get_key_value(at));
        let others = self.items.iter().filter(|(_, item)| !item.urgent);
        let (partition, source, seeds) =
            urgent.chain(others).find_map(|(&(partition, _), item)| {
                if busy.contains(&partition) || pauses(partition) {
                    return None;
                }
                let (source, seeds) = match item.seed {
                    Some(seed) if self.seed_pauses.get(&seed).is_some_and(|&at| at > now) => {
                        return None;
                    }
                    Some(seed) if !cx.topo.dead.contains(&seed) => (seed, true),
                    _ => (
                        item.wanted().find(|&source| may((partition, source)))?,
                        false,
                    ),
                };
                (!waits(partition)).then_some((partition, source, seeds))
            })?;
        let mut buckets: Vec<BucketId> = self
            .items_of(partition)
            .filter(|(_, item)| {
                if seeds {
                    item.seed == Some(source)
                } else {
                    item.wanted().any(|it| it == source)
                }
            })
            .flat_map(|(buckets, _)| buckets.iter().copied())
            .collect();
        buckets.sort_unstable();
        Some(((partition, source), buckets))
    }

    /// Counts records that a session has stored.
    pub(crate) fn on_stored(&mut self, pair: PairId, bytes: u64) {
        self.bytes += bytes;
        self.unready.remove(&(Stripe::of(pair.0), pair.1));
        self.failures.remove(&pair);
    }

    /// Notes how far a stored batch that ends with `last` has come, to estimate the transfer's size.
    pub(super) fn on_reached(&mut self, topo: &Topology, last: &RecordKey, bytes: u64) {
        let part = (last.token.0 << topo.partition_bits()) as f64 / u64::MAX as f64;
        if let Some(group) = self.groups.iter().position(|it| it.contains(&last.bucket)) {
            let item = (topo.partition(last), group);
            self.volume.on_received(item, (last.bucket, part), bytes);
        }
    }

    /// Notes the buckets in which a source has anything of the partition, likewise.
    pub(super) fn on_inventory(&mut self, (partition, source): PairId, occupied: &[BucketId]) {
        let items = self.items.range((partition, 0)..=(partition, usize::MAX));
        for (&(_, group), _) in items.filter(|it| it.1.wanted().any(|it| it == source)) {
            let buckets = self.groups[group].iter().copied();
            self.volume
                .on_empty(buckets.filter(|it| !occupied.contains(it)));
        }
    }

    /// Notes whom a session with a source lacked for a vote, so that the transfer names those and not the source.
    pub(super) fn await_voters(&mut self, pair: PairId, voters: Vec<NodeId>) {
        if voters.is_empty() {
            self.awaited_voters.remove(&pair);
        } else {
            self.awaited_voters.insert(pair, voters);
        }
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
        for &group in groups.iter().filter(|_| flow == Flow::Done) {
            self.volume
                .on_copied((partition, group), &self.groups[group]);
        }
        if buckets
            .iter()
            .any(|&bucket| is_seed(cx.topo, (bucket, partition), source))
        {
            return self.seeded(cx, pair, &groups, flow);
        }
        if flow == Flow::Failed(FULL) {
            self.items.retain(|&(of, group), item| {
                of != partition || !item.may_lack || !groups.contains(&group)
            });
            self.announce(cx);
        }
        let stripe = (Stripe::of(partition), source);
        if let Flow::Failed("not_drained" | "ring_version") = flow {
            let (again, failures) = self.unready.entry(stripe).or_default();
            *failures += u32::from(*again <= cx.now.mono);
            *again = cx.now.mono.plus(BACKOFF);
            return;
        }
        self.unready.remove(&stripe);
        if let Flow::Failed(reason) = flow {
            let again = cx.now.mono.plus(BACKOFF);
            self.backoff.insert(pair, again);
            if ![FULL, HIGHER_FLOOR, NO_SPACE, UNDECIDED].contains(&reason) {
                *self.failures.entry(pair).or_default() += 1;
            }
            if reason == HIGHER_FLOOR {
                // A rebuild must come first, and it starts only while no transfer into this partition is running.
                self.pauses.insert(partition, again);
            }
            return;
        }
        self.merged(pair, groups);
        self.announce(cx);
    }

    /// Counts a source that has neither a record nor a floor in any bucket of the partition.
    pub(super) fn on_vacant(&mut self, pair: PairId) {
        self.merged(pair, 0..self.groups.len());
    }

    fn merged(&mut self, (partition, source): PairId, groups: impl IntoIterator<Item = usize>) {
        self.failures.remove(&(partition, source));
        for group in groups {
            let at = (partition, group);
            let Some(item) = self.items.get_mut(&at) else {
                continue;
            };
            item.merged(source);
            if item.wanted().next().is_none() {
                self.items.remove(&at);
                self.urgent.remove(&at);
            }
        }
    }

    /// A copy from another new replica ended. It is repeated only if that replica was not ready.
    fn seeded(
        &mut self,
        cx: &LocalCx<'_>,
        (partition, seed): PairId,
        groups: &[usize],
        flow: Flow,
    ) {
        if let Flow::Failed(INCOMPLETE | "not_drained" | "ring_version") = flow {
            self.seed_pauses.insert(seed, cx.now.mono.plus(BACKOFF));
            return;
        }
        for &group in groups {
            if let Some(item) = self.items.get_mut(&(partition, group)) {
                item.seed = None;
            }
        }
    }

    /// Reports completion, once, when all data has arrived and is durable.
    pub(crate) fn announce(&mut self, cx: &mut LocalCx<'_>) {
        if self.end != End::Open || cx.now.mono < self.sync_at {
            return;
        }
        let owes = cx.counted_hints > 0 && awaits_hints(cx.topo);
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
        // No report follows, and the node's other shards may take much longer.
        self.set_obstacles(cx, Obstacles::default());
        self.tell(cx);
        cx.fx.emit(Output::Covered(self.ring));
    }

    /// Handles a commit's result. Returns whether it was the transfer's final fsync.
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

    /// Reports progress. `hinted` are the targets of counted hints, and `is_paused` tells that disk space is short.
    pub(crate) fn report(&mut self, cx: &mut LocalCx<'_>, hinted: &[NodeId], is_paused: bool) {
        self.announce(cx);
        let now = cx.now.mono;
        if self.end != End::Announced
            && self.reported.is_none_or(|at| now.since(at) >= REPORT_EVERY)
        {
            self.reported = Some(now);
            let mut obstacles = Obstacles {
                nodes: self.missing_sources(cx.topo),
                disk_space: is_paused && !self.items.is_empty(),
            };
            let is_open = |pair: &PairId| self.items_of(pair.0).next().is_some();
            let awaited = self.awaited_voters.iter().filter(|it| is_open(it.0));
            obstacles.nodes.extend(awaited.flat_map(|it| it.1));
            if awaits_hints(cx.topo) {
                let down = hinted.iter().filter(|node| cx.topo.dead.contains(node));
                obstacles.nodes.extend(down);
            }
            self.set_obstacles(cx, obstacles);
            self.tell(cx);
        }
    }

    fn set_obstacles(&mut self, cx: &mut LocalCx<'_>, obstacles: Obstacles) {
        if obstacles != self.obstacles {
            self.obstacles.clone_from(&obstacles);
            cx.fx.emit(Output::Obstacles(self.ring, obstacles));
        }
    }

    /// Returns the sources that are needed but down or failing. Optional transfers are skipped instead.
    fn missing_sources(&mut self, topo: &Topology) -> BTreeSet<NodeId> {
        let mut all = BTreeSet::new();
        if topo.dead.is_empty() && self.failures.is_empty() && self.unready.is_empty() {
            return all;
        }
        let may_skip = topo.supports(Feature::AbsentMembers);
        self.items.retain(|&(partition, _), item| {
            let missing = item.missing_sources(|source| {
                let unready = self.unready.get(&(Stripe::of(partition), source));
                let failures = self
                    .failures
                    .get(&(partition, source))
                    .max(unready.map(|it| &it.1));
                topo.dead.contains(&source) || failures.is_some_and(|&it| it >= FAILURES_MAX)
            });
            let is_skipped = !missing.is_empty() && item.may_lack && may_skip;
            if !is_skipped {
                all.extend(missing);
            }
            !is_skipped
        });
        all
    }

    fn tell(&self, cx: &mut LocalCx<'_>) {
        cx.fx.event(Event::Progress {
            ring: self.ring,
            done: self.total - self.remaining(),
            total: self.total,
            bytes: self.bytes,
            bytes_left: self
                .volume
                .left(&self.groups, |it| self.items.contains_key(it)),
        });
    }
}

/// Partitions that were gained empty during this run, and whose bulk transfer has not started yet.
#[derive(Debug, Default)]
pub(crate) struct EmptyGains {
    trees: TreeSet,
    /// The previous run may have served under the next config without persisting that it had applied it, so
    /// the partitions gained by that config may already hold records.
    begun: bool,
}

impl EmptyGains {
    /// Applies a new config; `before` is the previous one. Gained partitions are empty, because the node
    /// dropped all data that it did not own before applying it.
    pub(crate) fn on_config(
        &mut self,
        cx: &mut LocalCx<'_>,
        view: &View,
        before: Option<&Arc<View>>,
    ) {
        let node = cx.topo.node();
        let found = before.is_none() && !cx.topo.settings.store_empty;
        let begun =
            std::mem::replace(&mut self.begun, found) && !cx.topo.has(Mutant::BlankAfterCrash);
        if view.config.target.is_none() {
            // The trees that needed no transfer are left over.
            (self.trees, cx.trees.blank) = (TreeSet::default(), TreeSet::default());
            return;
        }
        self.trees.retain_own(cx.topo);
        cx.trees.blank.retain_own(cx.topo);
        if found || begun {
            return;
        }
        let gained = TreeSet::gained(
            cx.topo,
            before.map(Arc::as_ref),
            |view, bucket, partition| view.ring.owners_of(bucket, partition).contains(node),
        );
        for (bucket, partitions) in gained.buckets() {
            self.trees.insert_all(bucket, partitions);
            cx.trees.blank.insert_all(bucket, partitions);
        }
    }

    /// Returns those of `buckets` that the next session transfers in bulk. Each is returned only once, so
    /// that records from a failed session are not sent again.
    pub(crate) fn take(
        &mut self,
        partition: PartitionId,
        buckets: &[BucketId],
    ) -> BTreeSet<BucketId> {
        let take = |&bucket: &BucketId| self.trees.remove((bucket, partition));
        buckets.iter().copied().filter(take).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{START, events, local_cx, outputs};

    /// Builds a coverage from tuples of partition, bucket, source node and urgency.
    fn coverage(items: &[(u16, u32, u64, bool)]) -> Coverage {
        let item = |&(partition, bucket, source, urgent): &(u16, u32, u64, bool)| {
            let item = Item::single(NodeId(source), urgent);
            ((PartitionId(partition), bucket as usize), item)
        };
        let items: BTreeMap<_, _> = items.iter().map(item).collect();
        Coverage {
            ring: RingVersion(1),
            total: items.len() as u64 + 2,
            groups: (0..3).map(|id| [BucketId(id)].into()).collect(),
            urgent: items
                .iter()
                .filter(|it| it.1.urgent)
                .map(|it| *it.0)
                .collect(),
            items,
            unready: BTreeMap::new(),
            backoff: BTreeMap::new(),
            failures: BTreeMap::new(),
            awaited_voters: BTreeMap::new(),
            obstacles: Obstacles::default(),
            pauses: BTreeMap::new(),
            seed_pauses: BTreeMap::new(),
            bytes: 0,
            volume: Volume::default(),
            reported: None,
            end: End::Open,
            sync_at: START.mono,
        }
    }

    #[test]
    fn urgent_first_and_busy_or_paused_skipped() {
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
    fn a_complete_transfer_withdraws_its_obstacles() {
        let mut cx = local_cx(3);
        let mut coverage = coverage(&[]);
        coverage.obstacles.nodes.insert(NodeId(1));
        coverage.say(&mut cx);
        let is_withdrawal =
            |it: &Output| matches!(it, Output::Obstacles(_, left) if left.nodes.is_empty());
        assert!(outputs(cx.fx).iter().any(is_withdrawal));
    }

    #[test]
    fn progress_is_reported_periodically() {
        let mut cx = local_cx(3);
        let mut coverage = coverage(&[(0, 1, 1, false)]);
        let mut told = |after: u64| {
            cx.now.mono = cx.now.mono.plus(after);
            coverage.report(&mut cx, &[], false);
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
