//! The initiator side of a repair session: compares the local replica of a partition with a peer's, and
//! transfers the differences.
//!
//! It compares the roots, then the differing nodes level by level, then the keys and digests of the
//! differing leaves, and then exchanges records. Everything that either side held at the start is on this
//! side at the end, fsynced (for a transfer: once the whole transfer is complete), and for anti-entropy on
//! the peer too; concurrent writes only add comparisons. In a floor raise this holds for versions up to the
//! new floor; newer ones may be refused by a full disk. One request is in flight at a time, so both sides
//! need little memory. Any failure ends the session, and a later one finds the remaining differences.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use torc_ring::{BucketId, NodeId, PartitionId, RingVersion};

use super::bulk::Bulk;
use super::diff::{self, Diff, Direction};
use super::ranges::ranges;
use super::transfer::is_seed;
use super::{Continuation, Purpose, SessionCx};
use crate::conflict;
use crate::io::store::{DigestEntry, Found, StoreError};
use crate::mutant::Mutant;
use crate::shard::effects::{Owner, Step};
use crate::shard::local::floors::{DropSet, GcSessionPurpose};
use crate::shard::local::trees::Ended;
use crate::types::hlc::Hlc;
use crate::types::merkle::Span;
use crate::types::partition_set::PartitionSet;
use crate::types::time::{Mono, SECOND};
use crate::wire::message::{OpId, PeerBody};
use crate::wire::sync::{
    DIGEST_BYTES, Root, SyncAnswer, SyncAsk, SyncBody, SyncEntry, SyncMessage, SyncRefusal,
};

/// Request timeout, in microseconds. The peer may have to read a whole tree.
const ASK_DEADLINE: u64 = 15 * SECOND;
/// Timeout for refreshing the local trees, in microseconds. The refresh continues in the background afterwards.
const TREES_DEADLINE: u64 = 60 * SECOND;
/// Maximum number of consecutive `Busy` responses.
const PATIENCE: u32 = 100;
/// Tree levels descended per request.
const LEVELS: u8 = 5;

/// Failure reason: the peer has a higher floor, which this replica must adopt first.
pub(crate) const HIGHER_FLOOR: &str = "higher_floor";

/// Failure reason: the peer is a new replica that has not completed its own transfer.
pub(crate) const INCOMPLETE: &str = "incomplete";
/// Failure reason: the local disk is full.
pub(crate) const FULL: &str = "disk_full";

/// The state of a session after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flow {
    Going,
    Done,
    Failed(&'static str),
}

#[derive(Debug)]
pub(crate) struct Session {
    pub(super) id: OpId,
    pub(super) peer: NodeId,
    pub(super) partition: PartitionId,
    pub(super) ring: RingVersion,
    pub(super) purpose: Purpose,
    pub(super) started: Mono,
    pub(super) buckets: Vec<BucketId>,
    /// The buckets whose trees are compared first.
    compared: Vec<BucketId>,
    pub(super) stage: Stage,
    /// Buckets that differ, each with the peer's root; `None` for a bulk transfer.
    todo: VecDeque<(BucketId, Option<Root>)>,
    number: u32,
    /// The request that is in flight or waiting to be sent.
    open: Option<SyncAsk>,
    /// When it was last sent.
    pub(super) sent: Mono,
    /// The open request is delayed by the local or the peer's rate limit.
    waits: bool,
    patience: u32,
    /// Estimated size of the response, in bytes.
    reckoned: u64,
    timer: Option<Mono>,
    /// The records that a rebuild will drop.
    pub(super) doom: DropSet,
    /// The two sides have different floors in some bucket, so they may still differ at the end.
    uneven: bool,
    /// The peer's highest floor in each bucket during the session.
    heard: BTreeMap<BucketId, Hlc>,
    /// The peer's occupied partitions in this stripe, until the schedules have taken them.
    pub(super) stripe_inventory: Option<PartitionSet>,
}

#[derive(Debug)]
pub(super) enum Stage {
    Inventory,
    /// The local trees are being refreshed.
    Trees(BTreeMap<BucketId, u64>),
    Roots,
    Sums(Descent),
    Diff(Box<Diff>),
    Bulk(Bulk),
    Closing,
}

/// The position of a descent through a tree.
#[derive(Debug)]
pub(super) struct Descent {
    bucket: BucketId,
    /// The maximum depth that both trees have.
    deepest: u8,
    /// The level that is being compared, and its nodes.
    level: u8,
    nodes: Vec<u16>,
}

impl Session {
    /// Creates a session for `buckets`. Those in `young` are transferred in bulk without comparing trees:
    /// the local replica started empty, and merges the incoming records with the client writes since then.
    pub(super) fn new(
        cx: &mut SessionCx<'_, '_>,
        purpose: Purpose,
        peer: NodeId,
        partition: PartitionId,
        buckets: Vec<BucketId>,
        young: &BTreeSet<BucketId>,
    ) -> Self {
        let id = cx.local.fx.new_op();
        Self {
            id,
            peer,
            partition,
            ring: cx.local.topo.ring_version(),
            purpose,
            started: cx.local.now.mono,
            compared: buckets
                .iter()
                .copied()
                .filter(|bucket| !young.contains(bucket))
                .collect(),
            buckets,
            stage: Stage::Inventory,
            todo: young.iter().map(|&bucket| (bucket, None)).collect(),
            number: 0,
            open: None,
            sent: cx.local.now.mono,
            waits: false,
            patience: 0,
            reckoned: 0,
            timer: None,
            doom: DropSet::default(),
            uneven: false,
            heard: BTreeMap::new(),
            stripe_inventory: None,
        }
    }

    /// Returns whether the session has kept sending for longer than a silent peer would have allowed.
    pub(super) fn is_long(&self) -> bool {
        self.sent.since(self.started) > ASK_DEADLINE
    }

    /// Starts the session, with a request for the peer's inventory if one is given.
    pub(super) fn begin(&mut self, cx: &mut SessionCx<'_, '_>, inventory: Option<SyncAsk>) -> Flow {
        match inventory {
            Some(request) => self.ask(cx, request),
            None => self.refresh_trees(cx),
        }
    }

    /// Leaves out the buckets that are vacant on both sides.
    fn on_inventory(&mut self, cx: &mut SessionCx<'_, '_>, theirs: Vec<BucketId>) -> Flow {
        let topo = cx.local.topo;
        let mut needed = cx.local.floors.occupancy.buckets_of(self.partition);
        needed.extend(theirs);
        // Only a root shows whether another new replica is complete.
        let groups = topo.own.groups.iter();
        needed.extend(groups.filter(|&&it| is_seed(topo, (it, self.partition), self.peer)));
        self.compared.retain(|bucket| needed.contains(bucket));
        self.todo.retain(|(bucket, _)| needed.contains(bucket));
        self.refresh_trees(cx)
    }

    fn refresh_trees(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        let mut missing = BTreeMap::new();
        for &bucket in &self.compared {
            if let Some(round) = cx
                .shared
                .refresher
                .refresh(cx.local, (bucket, self.partition))
            {
                missing.insert(bucket, round);
            }
        }
        self.stage = Stage::Trees(missing);
        self.arm(cx, Some(cx.local.now.mono.plus(TREES_DEADLINE)));
        self.compare_roots(cx)
    }

    /// Starts the comparison if all local trees are refreshed.
    fn compare_roots(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        match &self.stage {
            Stage::Trees(_) if self.compared.is_empty() => self.next_bucket(cx),
            Stage::Trees(missing) if missing.is_empty() => {
                self.stage = Stage::Roots;
                let buckets = self.compared.clone();
                self.ask(cx, SyncAsk::Roots { buckets })
            }
            _ => Flow::Going,
        }
    }

    /// Handles a finished refresh of a local tree.
    pub(super) fn on_tree(&mut self, cx: &mut SessionCx<'_, '_>, ended: &Ended) -> Flow {
        let Stage::Trees(missing) = &mut self.stage else {
            return Flow::Going;
        };
        let awaited = ended.id.1 == self.partition
            && missing
                .get(&ended.id.0)
                .is_some_and(|&round| round <= ended.round);
        if !awaited {
            return Flow::Going;
        }
        if !ended.ok {
            return Flow::Failed("storage");
        }
        missing.remove(&ended.id.0);
        self.compare_roots(cx)
    }

    pub(super) fn on_answer(
        &mut self,
        cx: &mut SessionCx<'_, '_>,
        number: u32,
        floor: Hlc,
        answer: SyncAnswer,
    ) -> Flow {
        if number != self.number || self.waits || self.open.is_none() {
            return Flow::Going;
        }
        let left = self.timer.map_or(0, |due| due.since(cx.local.now.mono));
        self.observe(cx, ASK_DEADLINE.saturating_sub(left));
        let used: usize = match &answer {
            SyncAnswer::Records { entries, .. } => entries.iter().map(SyncEntry::weight).sum(),
            _ => 0,
        };
        let reckoned = std::mem::take(&mut self.reckoned);
        let (budget, now) = (cx.shared.budgets.of(self.purpose), cx.local.now.mono);
        budget.correct(reckoned, used as u64, now);
        if let SyncAnswer::Refused(refusal) = answer {
            return self.on_refusal(cx, refusal);
        }
        let bucket = self.open.take().and_then(|ask| ask.bucket());
        if let Some(bucket) = bucket {
            self.hear(bucket, floor);
        }
        self.patience = 0;
        self.arm(cx, None);
        match (answer, &mut self.stage) {
            (SyncAnswer::Inventory { buckets, stripe }, Stage::Inventory) => {
                self.stripe_inventory = stripe;
                self.on_inventory(cx, buckets)
            }
            (SyncAnswer::Roots(roots), Stage::Roots) => self.on_roots(cx, &roots),
            (SyncAnswer::Sums { depth, sums }, Stage::Sums(_)) => self.on_sums(cx, depth, &sums),
            // A rebuild can use only responses read at its target floor.
            (SyncAnswer::Digests { .. } | SyncAnswer::Records { .. }, _)
                if self.purpose.rebuilds().is_some_and(|at| at != floor) =>
            {
                Flow::Failed("floor")
            }
            (SyncAnswer::Digests { entries, reached }, Stage::Diff(diff)) => {
                diff.hear(floor);
                cx.shared
                    .budgets
                    .of(self.purpose)
                    .take(DIGEST_BYTES * entries.len() as u64, cx.local.now.mono);
                diff.on_theirs(entries, reached);
                self.go_on(cx)
            }
            (SyncAnswer::Records { entries, reached }, Stage::Diff(diff)) => {
                diff.on_records(reached.as_ref());
                if diff.reconciles() {
                    let (tree, then) = (
                        (diff.bucket, self.partition),
                        Continuation::Session(self.id),
                    );
                    cx.reconcile(tree, self.peer, floor, false, diff.pulled(entries), then);
                    return Flow::Going;
                }
                let entries = diff.keep_replacements(entries);
                self.store(cx, floor, entries)
            }
            (SyncAnswer::Stored, Stage::Diff(diff)) => {
                diff.on_stored(Direction::Push);
                self.go_on(cx)
            }
            (SyncAnswer::Records { entries, reached }, Stage::Bulk(_)) => {
                self.on_page(cx, floor, entries, reached)
            }
            (SyncAnswer::Noted, Stage::Closing) => Flow::Done,
            _ => Flow::Failed("peer"),
        }
    }

    fn on_refusal(&mut self, cx: &mut SessionCx<'_, '_>, refusal: SyncRefusal) -> Flow {
        match refusal {
            SyncRefusal::Busy { after_us } if self.patience < PATIENCE => {
                self.patience += 1;
                self.waits = true;
                let wait = u64::from(after_us).clamp(1_000, 5 * SECOND);
                let due = cx.local.now.mono.plus(wait);
                self.arm(cx, Some(due));
                Flow::Going
            }
            SyncRefusal::Busy { .. } => Flow::Failed("timeout"),
            SyncRefusal::RingVersion { .. } => Flow::Failed("ring_version"),
            SyncRefusal::NotDrained => Flow::Failed("not_drained"),
            SyncRefusal::NotOwner => Flow::Failed("not_owner"),
            SyncRefusal::Failed if self.goes_on_without() => {
                self.open = None;
                self.patience = 0;
                self.arm(cx, None);
                self.go_on(cx)
            }
            SyncRefusal::Failed => Flow::Failed("peer"),
        }
    }

    fn on_roots(&mut self, cx: &mut SessionCx<'_, '_>, roots: &[Root]) -> Flow {
        if roots.len() != self.compared.len() {
            return Flow::Failed("peer");
        }
        for (bucket, theirs) in self.compared.clone().into_iter().zip(roots) {
            let Some(ours) = cx.root((bucket, self.partition)) else {
                return Flow::Failed("tree");
            };
            if self.purpose == Purpose::Cover
                && !theirs.whole
                && is_seed(cx.local.topo, (bucket, self.partition), self.peer)
            {
                return Flow::Failed(INCOMPLETE);
            }
            if theirs.floor > ours.floor {
                let tree = (bucket, self.partition);
                cx.local.floors.hear(tree, self.peer, theirs.floor);
            }
            self.hear(bucket, theirs.floor);
            self.uneven |= theirs.floor != ours.floor;
            let of_use = match self.purpose {
                Purpose::Floor(GcSessionPurpose::Raise(..)) => theirs.floor == ours.floor,
                Purpose::Floor(GcSessionPurpose::Rebuild(floor)) => {
                    theirs.whole && theirs.floor == floor
                }
                Purpose::Compare | Purpose::CatchUp | Purpose::Cover => true,
            };
            if !of_use {
                return Flow::Failed("floor");
            }
            if ours.sum != theirs.sum {
                self.todo.push_back((bucket, Some(*theirs)));
            }
        }
        self.next_bucket(cx)
    }

    fn hear(&mut self, bucket: BucketId, floor: Hlc) {
        if floor > self.heard.get(&bucket).copied().unwrap_or_default() {
            self.heard.insert(bucket, floor);
        }
    }

    /// Whether the peer has a higher floor in some bucket. Merging its records is then not enough: this replica may
    /// hold deleted values, received from another one, whose tombstones the peer has already collected.
    fn is_lower(&self, cx: &SessionCx<'_, '_>) -> bool {
        let lower = |(&bucket, &floor): (&BucketId, &Hlc)| {
            floor > cx.local.floors.floor((bucket, self.partition))
        };
        self.heard.iter().any(lower) && !cx.local.topo.has(Mutant::CoveredAtLowerFloor)
    }

    pub(super) fn next_bucket(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        let Some((bucket, theirs)) = self.todo.pop_front() else {
            self.stage = Stage::Closing;
            match self.purpose {
                Purpose::CatchUp | Purpose::Cover if self.is_lower(cx) => {
                    return Flow::Failed(HIGHER_FLOOR);
                }
                Purpose::CatchUp | Purpose::Cover | Purpose::Floor(_) => {
                    return Flow::Done;
                }
                // They agree only up to the lower floor; the side that has it will rebuild.
                Purpose::Compare if self.uneven => return Flow::Failed("floor"),
                Purpose::Compare => {}
            }
            let age_us = cx.local.now.mono.since(self.started);
            return self.ask(cx, SyncAsk::Verified { age_us });
        };
        let Some(theirs) = theirs else {
            return self.take_all(cx, bucket, true);
        };
        let Some(ours) = cx.local.trees.root((bucket, self.partition)) else {
            return Flow::Failed("tree");
        };
        if ours.keys == 0 && cx.local.trees.is_fresh((bucket, self.partition)) {
            return self.take_all(cx, bucket, false);
        }
        self.descend(
            cx,
            Descent {
                bucket,
                deepest: ours.depth.min(theirs.depth),
                level: 0,
                nodes: vec![0],
            },
        )
    }

    /// Requests the children of the differing nodes, or compares keys if those nodes are leaves.
    fn descend(&mut self, cx: &mut SessionCx<'_, '_>, differing: Descent) -> Flow {
        let Descent {
            bucket,
            deepest,
            level,
            nodes,
        } = differing;
        if nodes.is_empty() {
            return self.next_bucket(cx);
        }
        if level >= deepest {
            let span = Span {
                partition: self.partition,
                bits: cx.local.topo.partition_bits(),
            };
            let ranges = ranges(span, level, &nodes);
            let both = cx.mode(bucket).is_some_and(conflict::needs_both_states);
            let tree = (bucket, self.partition);
            let push_too = !matches!(self.purpose, Purpose::CatchUp | Purpose::Cover);
            let floors = diff::Floors {
                intake: cx.local.intake(tree),
                // Unknown until the peer reports it.
                theirs: Hlc(u64::MAX),
                ours: cx.local.floors.floor(tree),
                rebuild: self.purpose.rebuilds(),
                // A set's version is that of its newest write; it may hold older values.
                upto: if both {
                    Hlc(u64::MAX)
                } else {
                    self.purpose.upto()
                },
            };
            let doomed_max = cx.local.topo.settings.rebuild_drops_max;
            let diff = Diff::new(bucket, ranges, both, push_too, floors, doomed_max);
            self.stage = Stage::Diff(Box::new(diff));
            return self.go_on(cx);
        }
        let next = (level + LEVELS).min(deepest);
        let width = 1_u16 << (next - level);
        let children: Vec<u16> = nodes
            .iter()
            .flat_map(|&node| node * width..(node + 1) * width)
            .collect();
        self.stage = Stage::Sums(Descent {
            bucket,
            deepest,
            level: next,
            nodes: children.clone(),
        });
        self.ask(
            cx,
            SyncAsk::Sums {
                bucket,
                depth: next,
                nodes: children,
            },
        )
    }

    fn on_sums(&mut self, cx: &mut SessionCx<'_, '_>, depth: u8, sums: &[u128]) -> Flow {
        let Stage::Sums(descent) = &mut self.stage else {
            return Flow::Failed("peer");
        };
        let id = (descent.bucket, self.partition);
        if depth < descent.level || sums.len() != descent.nodes.len() {
            return Flow::Failed("tree");
        }
        let mut differing = Vec::new();
        for (&node, &theirs) in descent.nodes.iter().zip(sums) {
            match cx.local.trees.sum(id, descent.level, usize::from(node)) {
                None => return Flow::Failed("tree"),
                Some(ours) if ours != theirs => differing.push(node),
                Some(_) => {}
            }
        }
        let next = Descent {
            nodes: differing,
            ..*descent
        };
        self.descend(cx, next)
    }

    /// Runs the next step of a key comparison.
    fn go_on(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        let Stage::Diff(diff) = &mut self.stage else {
            return Flow::Failed("peer");
        };
        let bucket = diff.bucket;
        match diff.next(cx, self.id) {
            diff::Next::Wait => Flow::Going,
            diff::Next::Ask(ask) => self.ask(cx, ask),
            diff::Next::Done => {
                self.doom.overflowed |= diff.doom.overflowed;
                self.doom.records.append(&mut diff.doom.records);
                debug_assert!(
                    self.open.is_none(),
                    "bucket {} has a request in flight",
                    bucket.0
                );
                self.next_bucket(cx)
            }
        }
    }

    /// Handles the result of a local disk read.
    pub(super) fn on_read(
        &mut self,
        cx: &mut SessionCx<'_, '_>,
        push: bool,
        result: Result<Found, StoreError>,
    ) -> Flow {
        let Stage::Diff(diff) = &mut self.stage else {
            return Flow::Going;
        };
        match result {
            Ok(Found::Digests {
                entries,
                reached,
                bytes,
            }) if !push => {
                let now = cx.local.now.mono;
                cx.shared.budgets.reading(cx.local).take(bytes, now);
                let floor = cx.local.floors.floor((diff.bucket, self.partition));
                let alive = |entry: &DigestEntry| entry.dead_at.is_none_or(|at| at > floor);
                diff.on_ours(entries.into_iter().filter(alive).collect(), reached);
                if self.open.is_some() {
                    return Flow::Going;
                }
                self.go_on(cx)
            }
            Ok(Found::Records { entries, reached }) if push => {
                let bucket = diff.bucket;
                let reached = reached.map(|(token, key)| diff::cursor(token, key));
                diff.on_records(reached.as_ref());
                let entries = cx.entries((bucket, self.partition), entries);
                if entries.is_empty() {
                    diff.on_stored(Direction::Push);
                    return self.go_on(cx);
                }
                let bytes: usize = entries.iter().map(SyncEntry::weight).sum();
                let now = cx.local.now.mono;
                cx.shared.budgets.of(self.purpose).take(bytes as u64, now);
                self.ask(cx, SyncAsk::Push { bucket, entries })
            }
            Ok(_) | Err(_) => Flow::Failed("storage"),
        }
    }

    pub(super) fn store(
        &mut self,
        cx: &mut SessionCx<'_, '_>,
        floor: Hlc,
        entries: Vec<SyncEntry>,
    ) -> Flow {
        let bucket = match &self.stage {
            Stage::Diff(diff) => diff.bucket,
            Stage::Bulk(bulk) => bulk.bucket,
            _ => return Flow::Failed("peer"),
        };
        if entries.is_empty() {
            return self.on_stored(cx, Ok(()));
        }
        let tree = (bucket, self.partition);
        let transfer = self.purpose == Purpose::Cover;
        let early = self.counts_early(cx.local.topo);
        let then = match &self.stage {
            Stage::Bulk(bulk) if bulk.counts => Continuation::Filling(self.id),
            _ => Continuation::Session(self.id),
        };
        match cx.store(tree, self.peer, floor, transfer, entries, then) {
            Step::Wait if early => self.on_stored(cx, Ok(())),
            Step::Wait => Flow::Going,
            Step::Done if cx.shared.allowance.is_paused() => Flow::Failed(super::NO_SPACE),
            Step::Done => Flow::Failed("peer"),
        }
    }

    /// Handles the commit of received records, which is fsynced except in a transfer.
    pub(super) fn on_stored(
        &mut self,
        cx: &mut SessionCx<'_, '_>,
        result: Result<(), StoreError>,
    ) -> Flow {
        match result {
            Ok(()) => {}
            Err(StoreError::Full) if self.goes_on_without() => return self.go_on(cx),
            Err(StoreError::Full) => return Flow::Failed(FULL),
            Err(StoreError::Corrupt | StoreError::Failed) => return Flow::Failed("storage"),
        }
        match &mut self.stage {
            Stage::Diff(diff) => {
                diff.on_stored(Direction::Pull);
                self.go_on(cx)
            }
            Stage::Bulk(_) => self.on_page_stored(cx),
            _ => Flow::Going,
        }
    }

    /// Skips a refused batch if the session can succeed without it. Returns whether it did.
    fn goes_on_without(&mut self) -> bool {
        match &mut self.stage {
            Stage::Diff(diff) => diff.on_refused(),
            _ => false,
        }
    }

    pub(super) fn on_timer(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        self.timer = None;
        match self.open.take() {
            Some(ask) if self.waits => {
                self.waits = false;
                self.ask(cx, ask)
            }
            Some(_) => {
                self.observe(cx, ASK_DEADLINE);
                Flow::Failed("timeout")
            }
            None => Flow::Failed("tree"),
        }
    }

    /// Sends a request, now or as soon as the budget allows.
    pub(super) fn ask(&mut self, cx: &mut SessionCx<'_, '_>, ask: SyncAsk) -> Flow {
        if let (SyncAsk::Push { .. }, Stage::Diff(diff)) = (&ask, &self.stage)
            && !diff.is_at(self.floor_of(cx, &ask))
        {
            // Records read at the old floor may be dead at the new one.
            return Flow::Failed("floor");
        }
        let now = cx.local.now.mono;
        let costs = matches!(ask, SyncAsk::Page { .. } | SyncAsk::Pull { .. });
        let budget = cx.shared.budgets.of(self.purpose);
        if costs && !budget.is_free(now) {
            let wait = budget.appoint(now);
            self.waits = true;
            self.open = Some(ask);
            self.arm(cx, Some(now.plus(wait)));
            return Flow::Going;
        }
        if costs {
            self.reckoned = budget.piece();
            budget.take(self.reckoned, now);
        }
        self.number = self.number.wrapping_add(1);
        self.open = Some(ask);
        self.arm(cx, Some(now.plus(ASK_DEADLINE)));
        self.send(cx);
        Flow::Going
    }

    /// Returns the request that awaits its response.
    pub(super) fn in_flight(&self) -> Option<&SyncAsk> {
        self.open.as_ref().filter(|_| !self.waits)
    }

    /// Sends the request in flight.
    pub(super) fn send(&mut self, cx: &mut SessionCx<'_, '_>) {
        self.sent = cx.local.now.mono;
        let (Some(ask), Some(due)) = (self.in_flight(), self.timer) else {
            return;
        };
        let message = SyncMessage {
            session: self.id,
            number: self.number,
            ring: self.ring,
            partition: self.partition,
            floor: self.floor_of(cx, ask),
            body: SyncBody::Ask {
                remaining_us: due.since(self.sent) as u32,
                ask: ask.clone(),
            },
        };
        cx.local.fx.send(self.peer, PeerBody::Sync(message));
    }

    /// Returns the local floor in the request's bucket.
    fn floor_of(&self, cx: &SessionCx<'_, '_>, ask: &SyncAsk) -> Hlc {
        let floor = |bucket: BucketId| cx.local.floors.floor((bucket, self.partition));
        ask.bucket().map_or(Hlc(0), floor)
    }

    fn arm(&mut self, cx: &mut SessionCx<'_, '_>, due: Option<Mono>) {
        cx.local
            .fx
            .set_timer(Owner::Repair, self.id, self.timer, due);
        self.timer = due;
    }

    /// Cancels the timer. Must be called when the session ends.
    pub(super) fn disarm(&mut self, cx: &mut SessionCx<'_, '_>) {
        self.arm(cx, None);
    }
}
