//! The anti-entropy schedule. It runs continuously and picks the newest doubt first, then the pair that has
//! been unverified longest. Every few sessions, one goes to the latter or to the oldest doubt, so that new
//! doubts cannot starve them.
//!
//! A pair is a partition and another replica of it; a session compares all buckets that the two share
//! there. Pairs are spread over time so that a full round takes a fraction of the target age. A doubt is a
//! reason to suspect a difference (a returning node, a restart, a repair request), and is not paced.
//! A pair whose journal has grown is not paced either, but is no doubt.
//! Bounds: one entry per pair. Without journals, a slow scrub also rereads all leaves, one after another.

use std::collections::{BTreeMap, BTreeSet};

use torc_ring::{BucketId, Feature, NodeId, PartitionId, RingVersion};

use crate::io::shard::Event;
use crate::shard::budget::Budget;
use crate::shard::local::LocalCx;
use crate::shard::local::trees::{Ended, Refresher};
use crate::shard::settings::ShardSettings;
use crate::shard::topology::{TreeId, placement_groups, shard_partitions};
use crate::shard::unconfirmed::catch_up_request;
use crate::types::time::{MS, Mono, Now, SECOND};
use crate::wire::message::OpId;

/// Full rounds per target age, when nothing is in doubt.
const ROUNDS: u64 = 4;
/// Initial and maximum backoff after a failed session, in microseconds. It doubles with each failure.
const BACKOFF: u64 = SECOND / 2;
const BACKOFF_MAX: u64 = 30 * SECOND;
/// One session in this many goes to the pair that has waited longest.
const TURNS: u32 = 4;
/// How long a newly started node waits for its peers to start comparing, in microseconds.
const START_PATIENCE: u64 = 5 * SECOND;
/// The pause after a search that found no pair, in microseconds. A search may visit all doubts, and follows every input.
const SEARCH_PAUSE: u64 = 50 * MS;
/// Interval between reports of the agreement age, in microseconds.
const REPORT_EVERY: u64 = SECOND;
/// Maximum number of requests to awaited peers per report.
const AWAITED_ASKS_MAX: usize = 4_096;
/// Leaves that the scrub rereads per step.
const SCRUB_LEAVES: usize = 16;
/// Minimum duration of a scrub round, as a multiple of the target age, however little data there is.
const SCRUB_ROUND: u64 = 6;

/// A partition and another replica of it.
pub(crate) type PairId = (PartitionId, NodeId);

#[derive(Debug)]
pub(crate) struct Schedule {
    pairs: BTreeMap<PairId, Pair>,
    /// Doubts ordered by time, so that the newest is found quickly.
    doubts: BTreeSet<(Mono, PairId)>,
    /// The pairs that should have a session soon, so that their journals stay short.
    due: BTreeSet<PairId>,
    /// Each peer's partitions, ordered by [`Pair::compared`].
    by_age: BTreeMap<NodeId, BTreeSet<(Mono, PartitionId)>>,
    /// The oldest verification and the number of pairs without one, unless a pair has changed since the last report.
    summary: Option<(Option<Mono>, u64)>,
    last_start: Mono,
    /// The number of sessions started.
    turn: u32,
    /// No search before this time, unless a doubt arises or a session ends.
    next_search: Mono,
    reported: Mono,
    awaited: Option<Awaited>,
    scrub: Scrub,
}

#[derive(Clone, Copy, Debug)]
struct Pair {
    /// The start of the last comparison in both directions, or when the pair was created.
    compared: Mono,
    /// The last time at which this replica is known to have had all records of the other.
    verified: Option<Mono>,
    doubt: Option<Mono>,
    not_before: Mono,
    failures: u32,
}

/// The peers' part of a requested repair.
#[derive(Debug)]
struct Awaited {
    id: OpId,
    since: Mono,
    pairs: BTreeSet<PairId>,
}

#[derive(Debug)]
struct Scrub {
    budget: Budget,
    at: (TreeId, usize),
    round: Mono,
    reading: Option<(TreeId, u64)>,
}

impl Schedule {
    pub(crate) fn new(settings: &ShardSettings, now: Now) -> Self {
        let rate = settings.scrub_rate;
        Self {
            pairs: BTreeMap::new(),
            doubts: BTreeSet::new(),
            due: BTreeSet::new(),
            by_age: BTreeMap::new(),
            summary: None,
            last_start: now.mono,
            turn: 0,
            next_search: now.mono,
            reported: now.mono,
            awaited: None,
            scrub: Scrub {
                budget: Budget::new(rate),
                at: (FIRST_TREE, 0),
                round: now.mono,
                reading: None,
            },
        }
    }

    /// Recomputes the pairs for the current config. Moving partitions are left to the ring change's transfer.
    pub(crate) fn rebuild(&mut self, cx: &LocalCx<'_>) {
        let Some(view) = cx.topo.view.as_ref() else {
            return;
        };
        let (node, now) = (cx.topo.node(), cx.now.mono);
        let mut before = std::mem::take(&mut self.pairs);
        let groups = placement_groups(&view.config);
        for partition in shard_partitions(&cx.topo.settings, view) {
            for bucket in groups.iter().map(|group| group[0]) {
                let owners = view.ring.owners_of(bucket, partition);
                if !owners.current.contains(&node) || owners.target.is_some() {
                    continue;
                }
                for &peer in owners.current.iter().filter(|&&peer| peer != node) {
                    let id = (partition, peer);
                    let fresh = Pair {
                        compared: now,
                        verified: None,
                        doubt: None,
                        not_before: now,
                        failures: 0,
                    };
                    let pair = before.remove(&id).unwrap_or(fresh);
                    self.pairs.entry(id).or_insert(pair);
                }
            }
        }
        let pairs = &self.pairs;
        self.doubts.retain(|(_, id)| pairs.contains_key(id));
        self.due.retain(|id| pairs.contains_key(id));
        let mut by_peer: BTreeMap<NodeId, Vec<_>> = BTreeMap::new();
        for (&(partition, peer), pair) in pairs {
            by_peer
                .entry(peer)
                .or_default()
                .push((pair.compared, partition));
        }
        let by_age = by_peer
            .into_iter()
            .map(|(peer, all)| (peer, BTreeSet::from_iter(all)));
        (self.by_age, self.summary) = (by_age.collect(), None);
    }

    pub(super) fn contains(&self, id: PairId) -> bool {
        self.pairs.contains_key(&id)
    }

    // ---- doubts

    pub(super) fn doubted(&self) -> impl Iterator<Item = PairId> {
        self.doubts.iter().map(|&(_, id)| id)
    }

    /// Returns whether the partition has all that one of its other replicas had at `since`.
    pub(super) fn has_merged_any(&self, partition: PartitionId, since: Mono) -> bool {
        let pairs = (partition, NodeId(0))..=(partition, NodeId(u64::MAX));
        let mut pairs = self.pairs.range(pairs);
        pairs.any(|(_, pair)| pair.verified >= Some(since))
    }

    /// Marks a pair as possibly different. The backoff of a recent failure still applies: otherwise a node
    /// that keeps missing writes and cannot store them would starve all others.
    pub(crate) fn doubt(&mut self, now: Now, id: PairId) {
        let Some(pair) = self.pairs.get_mut(&id) else {
            return;
        };
        if let Some(old) = pair.doubt.replace(now.mono) {
            self.doubts.remove(&(old, id));
        }
        self.doubts.insert((now.mono, id));
        self.next_search = now.mono;
    }

    /// Marks all pairs with `node` as in doubt, since it may have missed any write while it was down.
    pub(crate) fn doubt_node(&mut self, now: Now, node: NodeId) {
        self.doubt_where(now, |(_, peer)| peer == node);
    }

    pub(crate) fn doubt_all(&mut self, now: Now) {
        self.doubt_where(now, |_| true);
    }

    /// Marks all pairs as in doubt at startup: a crash loses writes in flight, and the hints that would
    /// have repaired them. Peers that saw this node down compare at once. If all nodes went down together,
    /// none saw another down, so after a delay one node of each pair starts. With journals, each side merges for itself.
    pub(crate) fn doubt_at_start(&mut self, cx: &LocalCx<'_>) {
        self.doubt_where(cx.now, |(_, peer)| is_doubted(cx, peer));
        if cx.topo.has_journals() {
            return;
        }
        for ((_, peer), pair) in &mut self.pairs {
            let patience = if cx.topo.node() < *peer { 1 } else { 2 };
            pair.not_before = cx.now.mono.plus(patience * START_PATIENCE);
        }
    }

    /// Counts each pair as in doubt until its peer has merged from this node too, which no local session achieves.
    pub(crate) fn await_peers(&mut self, cx: &mut LocalCx<'_>) {
        self.awaited = Some(Awaited {
            id: cx.fx.new_op(),
            since: cx.now.mono,
            pairs: self.pairs.keys().copied().collect(),
        });
    }

    /// Handles a peer's confirmation that it has caught up.
    pub(crate) fn on_caught_up(&mut self, pair: PairId, id: OpId) {
        if let Some(awaited) = self.awaited.as_mut().filter(|it| it.id == id) {
            awaited.pairs.remove(&pair);
        }
    }

    /// Repeats the requests to the awaited peers. Returns the number of their pairs that are not in doubt anyway.
    fn ask_awaited(&mut self, cx: &mut LocalCx<'_>) -> usize {
        let (Some(awaited), Some(view)) = (&mut self.awaited, &cx.topo.view) else {
            return 0;
        };
        let is_trusted = |id: &&PairId| self.pairs[id].doubt.is_none();
        awaited.pairs.retain(|id| self.pairs.contains_key(id));
        let age_us = cx.now.mono.since(awaited.since);
        let live = awaited
            .pairs
            .iter()
            .filter(|it| !cx.topo.dead.contains(&it.1));
        for &(partition, peer) in live.take(AWAITED_ASKS_MAX) {
            let request = catch_up_request(view, awaited.id, partition, age_us);
            cx.fx.send(peer, request);
        }
        awaited.pairs.iter().filter(is_trusted).count()
    }

    fn doubt_where(&mut self, now: Now, which: impl Fn(PairId) -> bool) {
        let ids: Vec<PairId> = self.pairs.keys().copied().filter(|&id| which(id)).collect();
        for id in ids {
            self.doubt(now, id);
            if let Some(pair) = self.pairs.get_mut(&id) {
                (pair.failures, pair.not_before) = (0, now.mono);
            }
        }
    }

    /// Records a comparison that the peer has run.
    pub(crate) fn verified(&mut self, cx: &LocalCx<'_>, id: PairId, age_us: u64) {
        let since = Mono(cx.now.mono.0.saturating_sub(age_us));
        self.settle(id, since);
    }

    /// Records that this replica has all records that the other had at `since`.
    pub(crate) fn merged(&mut self, id: PairId, since: Mono) {
        if let Some(pair) = self.pairs.get_mut(&id) {
            pair.verified = pair.verified.max(Some(since));
            self.summary = None;
        }
    }

    fn settle(&mut self, id: PairId, since: Mono) {
        self.merged(id, since);
        let Some(pair) = self.pairs.get_mut(&id) else {
            return;
        };
        if since > pair.compared {
            let by_age = self.by_age.entry(id.1).or_default();
            by_age.remove(&(pair.compared, id.0));
            by_age.insert((since, id.0));
            pair.compared = since;
        }
        // A doubt raised after the session began remains.
        if let Some(doubt) = pair.doubt.filter(|&doubt| doubt <= since) {
            pair.doubt = None;
            self.doubts.remove(&(doubt, id));
        }
    }

    // ---- sessions

    /// Like [`Self::next`], but pauses after a search in vain.
    pub(crate) fn poll(
        &mut self,
        cx: &LocalCx<'_>,
        busy: &BTreeSet<PartitionId>,
    ) -> Option<PairId> {
        // During the survey, every session would name all buckets.
        let is_early = cx.topo.has_journals() && cx.floors.occupancy.unsurveyed().next().is_some();
        if cx.now.mono < self.next_search || is_early {
            return None;
        }
        let found = self.next(cx, busy);
        if found.is_none() {
            self.next_search = cx.now.mono.plus(SEARCH_PAUSE.min(self.pace(cx)));
        }
        found
    }

    /// Returns the next pair to compare whose partition has no running session.
    fn next(&mut self, cx: &LocalCx<'_>, busy: &BTreeSet<PartitionId>) -> Option<PairId> {
        let now = cx.now.mono;
        let may = |id: PairId| {
            !cx.topo.dead.contains(&id.1)
                && !busy.contains(&id.0)
                && self
                    .pairs
                    .get(&id)
                    .is_some_and(|pair| pair.not_before <= now)
        };
        let free = |&(_, id): &(Mono, PairId)| may(id).then_some(id);
        let id = if self.turn % TURNS == TURNS - 1 {
            let longest = self.longest_unverified(cx, 0, may);
            let oldest = longest.or_else(|| self.doubts.iter().find_map(free));
            oldest.or_else(|| self.due.iter().copied().rfind(|&id| may(id)))?
        } else {
            let newest = self.doubts.iter().rev().find_map(free);
            let due = newest.or_else(|| self.due.iter().copied().find(|&id| may(id)));
            due.or_else(|| self.longest_unverified(cx, self.pace(cx), may))?
        };
        self.due.remove(&id);
        self.turn = self.turn.wrapping_add(1);
        self.last_start = now;
        Some(id)
    }

    /// Returns the interval between sessions that spreads a round evenly, in microseconds.
    fn pace(&self, cx: &LocalCx<'_>) -> u64 {
        cx.topo.settings.antientropy_age_target / ROUNDS / (self.pairs.len() as u64 + 1)
    }

    fn longest_unverified(
        &self,
        cx: &LocalCx<'_>,
        pace: u64,
        may: impl Fn(PairId) -> bool,
    ) -> Option<PairId> {
        let target = cx.topo.settings.antientropy_age_target;
        let now = cx.now.mono;
        if now.since(self.last_start) < pace {
            return None;
        }
        let live = self.by_age.iter().filter(|it| !cx.topo.dead.contains(it.0));
        let oldest = live.filter_map(|(&peer, by_age)| {
            // The node with the higher id waits longer, so it starts only if the other has not.
            let is_first = cx.topo.node() < peer || cx.topo.has_journals();
            let patience = if is_first { 4 } else { 2 };
            let due = by_age
                .iter()
                .take_while(|it| now.since(it.0) >= target / patience);
            due.map(|&(compared, partition)| (compared, (partition, peer)))
                .find(|it| may(it.1))
        });
        oldest.min().map(|(_, id)| id)
    }

    /// Records the end of a session. `started` is its start time if it succeeded, and `None` if it failed.
    pub(crate) fn ended(&mut self, cx: &LocalCx<'_>, id: PairId, started: Option<Mono>) {
        self.next_search = cx.now.mono;
        if let Some(pair) = self.pairs.get_mut(&id) {
            if started.is_some() {
                pair.failures = 0;
            } else {
                pair.not_before = cx.now.mono.plus(backoff(pair.failures));
                pair.failures += 1;
            }
        }
        if let Some(started) = started {
            self.settle(id, started);
        }
    }

    // ---- periodic work

    pub(crate) fn housekeeping(&mut self, cx: &mut LocalCx<'_>) {
        let everywhere = std::mem::take(&mut cx.known.journals.due_everywhere);
        for &partition in std::mem::take(&mut cx.known.journals.due).union(&everywhere) {
            let pairs = (partition, NodeId(0))..=(partition, NodeId(u64::MAX));
            let pairs = self.pairs.range(pairs).map(|(&id, _)| id);
            let is_due = |id: &PairId| everywhere.contains(&id.0) || is_doubted(cx, id.1);
            self.due.extend(pairs.filter(is_due));
        }
        let now = cx.now.mono;
        if now.since(self.reported) < REPORT_EVERY || cx.topo.view.is_none() {
            return;
        }
        self.reported = now;
        let (oldest, unverified) = *self.summary.get_or_insert_with(|| {
            let pairs = self.pairs.values();
            let times = pairs
                .clone()
                .map(|pair| pair.verified.unwrap_or(pair.compared));
            (
                times.min(),
                pairs.filter(|pair| pair.verified.is_none()).count() as u64,
            )
        });
        let awaited = self.ask_awaited(cx);
        cx.fx.event(Event::Agreement {
            age_us: oldest.map_or(0, |verified| now.since(verified)),
            pairs: self.pairs.len() as u64,
            doubts: (self.doubts.len() + awaited) as u64,
            unverified,
        });
    }

    // ---- scrub

    /// Rereads the next leaves from disk even if they are clean, so that lost or corrupt data shows up as a
    /// different sum or a read error.
    pub(crate) fn scrub(&mut self, cx: &mut LocalCx<'_>, refresher: &mut Refresher) {
        let scrub = &mut self.scrub;
        scrub.budget.set_rate(cx.topo.settings.scrub_rate);
        if !scrub.budget.is_limited()
            || cx.topo.ring_version() == RingVersion(0)
            || scrub.reading.is_some()
            || scrub.budget.wait(cx.now.mono) > 0
        {
            return;
        }
        let (id, first) = scrub.at;
        let leaves = cx.trees.leaves(id);
        if first >= leaves {
            if let Some(next) = cx.trees.after(id) {
                scrub.at = (next, 0);
                return;
            }
            let least = cx.topo.settings.antientropy_age_target * SCRUB_ROUND;
            if cx.now.mono.since(scrub.round) >= least {
                (scrub.at, scrub.round) = ((FIRST_TREE, 0), cx.now.mono);
            }
            return;
        }
        let end = (first + SCRUB_LEAVES).min(leaves);
        for leaf in first..end {
            cx.trees.distrust(id, leaf);
        }
        scrub.at.1 = end;
        scrub.reading = refresher.refresh(cx, id).map(|round| (id, round));
    }

    /// Handles a finished tree refresh.
    pub(crate) fn on_tree(&mut self, cx: &LocalCx<'_>, ended: &Ended) {
        if self
            .scrub
            .reading
            .is_some_and(|(id, round)| id == ended.id && round <= ended.round)
        {
            self.scrub.reading = None;
            self.scrub.budget.take(ended.bytes, cx.now.mono);
        }
    }
}

const FIRST_TREE: TreeId = (BucketId(0), PartitionId(0));

/// Returns the pause after a failed session that follows this many others, in microseconds.
pub(super) fn backoff(failures: u32) -> u64 {
    (BACKOFF << failures.min(8)).min(BACKOFF_MAX)
}

/// Returns whether a restart or an outage raises a doubt about this peer. Another region catches up on request
/// instead, because these comparisons would send it each value once for every replica.
pub(super) fn is_doubted(cx: &LocalCx<'_>, peer: NodeId) -> bool {
    !(cx.topo.is_remote(peer) && cx.topo.supports(Feature::CatchUp))
}

/// The buckets of which both this node and the other one own the partition.
pub(super) fn shared_buckets(cx: &LocalCx<'_>, (partition, peer): PairId) -> Vec<BucketId> {
    let Some(view) = cx.topo.view.as_ref() else {
        return Vec::new();
    };
    let shared = view.config.buckets.iter().filter(|bucket| {
        let owners = view.ring.owners_of(bucket, partition);
        owners.target.is_none() && owners.contains(cx.topo.node()) && owners.contains(peer)
    });
    shared.map(|bucket| bucket.id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{START, events, local_cx};

    const TARGET: u64 = 600 * SECOND;
    const IDLE: &BTreeSet<PartitionId> = &BTreeSet::new();

    fn schedule(cx: &LocalCx<'_>) -> Schedule {
        let mut schedule = Schedule::new(&cx.topo.settings, cx.now);
        schedule.rebuild(cx);
        schedule
    }

    /// Takes the next pair, and ends its session successfully.
    fn compared(schedule: &mut Schedule, cx: &LocalCx<'_>) -> Option<PairId> {
        let id = schedule.next(cx, IDLE)?;
        schedule.ended(cx, id, Some(cx.now.mono));
        Some(id)
    }

    #[test]
    fn pairs_cover_the_shared_partitions() {
        assert_eq!(schedule(&local_cx(3)).pairs.len(), 4 * 2);
        let cx = local_cx(5);
        let mut schedule = schedule(&cx);
        let ring = &cx.topo.view.as_ref().expect("a config").ring;
        let owned = |index: &u32| {
            ring.owners(3, PartitionId(*index as u16))
                .contains(&NodeId(2))
        };
        assert_eq!(schedule.pairs.len(), (0..4).filter(owned).count() * 2);
        schedule.doubt_all(cx.now);
        while let Some(id) = schedule.next(&cx, IDLE) {
            let buckets = shared_buckets(&cx, id);
            assert_eq!(buckets, [BucketId(1)], "the other bucket has n = 1");
            schedule.ended(&cx, id, Some(cx.now.mono));
        }
    }

    #[test]
    fn newest_doubt_first_but_every_fourth_oldest() {
        let mut cx = local_cx(3);
        let mut schedule = schedule(&cx);
        assert_eq!(schedule.next(&cx, IDLE), None, "nothing is in doubt");
        let pairs: Vec<PairId> = schedule.pairs.keys().copied().collect();
        for &pair in &pairs {
            cx.now.mono = cx.now.mono.plus(1);
            schedule.doubt(cx.now, pair);
        }
        let order: Vec<usize> = std::iter::from_fn(|| compared(&mut schedule, &cx))
            .map(|id| pairs.iter().position(|pair| *pair == id).expect("a pair"))
            .collect();
        assert_eq!(order, [7, 6, 5, 0, 4, 3, 2, 1]);
    }

    #[test]
    fn round_is_paced_and_lower_id_starts() {
        let mut cx = local_cx(3);
        let mut schedule = schedule(&cx);
        let pace = TARGET / ROUNDS / 9;
        let mut found = Vec::new();
        for (due, peer) in [(TARGET / 4, NodeId(3)), (TARGET / 2, NodeId(1))] {
            cx.now.mono = START.mono.plus(due - 1);
            assert_eq!(schedule.next(&cx, IDLE), None);
            cx.now.mono = START.mono.plus(due);
            for _ in 0..4 {
                let id = compared(&mut schedule, &cx).expect("it is due");
                assert_eq!(id.1, peer);
                found.push(id);
                cx.now.mono = cx.now.mono.plus(pace - 1);
                // Every fourth session is not paced.
                if schedule.turn % TURNS != TURNS - 1 {
                    assert_eq!(schedule.next(&cx, IDLE), None, "not so soon");
                }
                cx.now.mono = cx.now.mono.plus(1);
            }
        }
        found.sort_unstable();
        assert!(found.iter().eq(schedule.pairs.keys()));
    }

    #[test]
    fn backoff_doubles_after_each_failure() {
        let mut cx = local_cx(3);
        let mut schedule = schedule(&cx);
        let pair = (PartitionId(0), NodeId(3));
        schedule.doubt(cx.now, pair);
        for wait in [1, 2, 4, 8, 16, 32, 60, 60].map(|halves| halves * SECOND / 2) {
            assert_eq!(schedule.next(&cx, IDLE).expect("in doubt"), pair);
            schedule.ended(&cx, pair, None);
            cx.now.mono = cx.now.mono.plus(wait - 1);
            assert_eq!(schedule.next(&cx, IDLE), None);
            cx.now.mono = cx.now.mono.plus(1);
        }
    }

    #[test]
    fn peer_comparison_clears_earlier_doubt() {
        let mut cx = local_cx(3);
        let mut schedule = schedule(&cx);
        let pair = (PartitionId(0), NodeId(3));
        schedule.doubt(cx.now, pair);
        cx.now.mono = cx.now.mono.plus(SECOND);
        schedule.verified(&cx, pair, SECOND + 1);
        assert_eq!(schedule.doubts.len(), 1, "it predates the doubt");
        schedule.verified(&cx, pair, SECOND);
        assert_eq!(schedule.next(&cx, IDLE), None);
    }

    #[test]
    fn startup_delay_is_longer_for_higher_id() {
        let mut cx = local_cx(3);
        let mut schedule = schedule(&cx);
        schedule.doubt_at_start(&cx);
        for (wait, peer) in [(START_PATIENCE, NodeId(3)), (2 * START_PATIENCE, NodeId(1))] {
            cx.now.mono = START.mono.plus(wait - 1);
            assert_eq!(schedule.next(&cx, IDLE), None);
            cx.now.mono = START.mono.plus(wait);
            for _ in 0..4 {
                assert_eq!(compared(&mut schedule, &cx).map(|id| id.1), Some(peer));
            }
        }
    }

    #[test]
    fn a_search_in_vain_pauses_until_a_doubt() {
        let mut cx = local_cx(3);
        let mut schedule = schedule(&cx);
        let pair = (PartitionId(0), NodeId(3));
        schedule.doubt(cx.now, pair);
        assert_eq!(schedule.poll(&cx, &BTreeSet::from([pair.0])), None);
        assert_eq!(schedule.poll(&cx, IDLE), None);
        cx.now.mono = cx.now.mono.plus(SEARCH_PAUSE);
        assert_eq!(compared(&mut schedule, &cx), Some(pair));
        assert_eq!(schedule.poll(&cx, IDLE), None);
        schedule.doubt(cx.now, pair);
        assert_eq!(schedule.poll(&cx, IDLE), Some(pair));
    }

    #[test]
    fn agreement_age_is_reported_every_second() {
        let mut cx = local_cx(3);
        let mut schedule = schedule(&cx);
        let mut told = Vec::new();
        for _ in 0..25 {
            cx.now.mono = cx.now.mono.plus(SECOND / 10);
            schedule.housekeeping(&mut cx);
            for event in events(cx.fx) {
                if let Event::Agreement { age_us, pairs, .. } = event {
                    told.push((age_us, pairs));
                }
            }
        }
        assert_eq!(told, [(SECOND, 8), (2 * SECOND, 8)]);
    }
}
