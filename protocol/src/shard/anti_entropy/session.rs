//! The initiator side of a repair session, in which this replica of a partition merges from a peer's.
//!
//! Everything that the peer held at the start is on this side at the end, fsynced (for a transfer: once the whole transfer
//! is complete). In a floor raise this holds for versions up to the new floor; newer ones may be refused by a full disk.
//! Journals tell what is missing (`task.rs`). A cluster without them compares Merkle trees (`descent.rs`), and there
//! anti-entropy and raises also push what the peer lacks. One request is in flight at a time, so both sides need little
//! memory. Only a request times out, never the session. Any failure ends it, and a later one continues.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use torc_ring::{BucketId, NodeId, PartitionId, RingVersion};

use super::bulk::Bulk;
use super::descent::Descent;
use super::diff::{self, Diff, Direction, KeySpan};
use super::follow::Follow;
use super::task::Task;
use super::transfer::is_seed;
use super::vote::Vote;
use super::walk::Ranges;
use super::{Continuation, Purpose, Reader, SessionCx};
use crate::conflict;
use crate::io::store::{DigestEntry, Found, Query, StoreError};
use crate::mutant::Mutant;
use crate::shard::effects::{Owner, Step};
use crate::shard::local::floors::{DropSet, GcSessionPurpose};
use crate::types::hlc::Hlc;
use crate::types::partition_set::PartitionSet;
use crate::types::time::{Mono, SECOND};
use crate::wire::journal::Head;
use crate::wire::message::{OpId, PeerBody};
use crate::wire::sync::{
    DIGEST_BYTES, Root, SyncAnswer, SyncAsk, SyncBody, SyncEntry, SyncMessage, SyncRefusal,
};

/// Request timeout, in microseconds.
const ASK_DEADLINE: u64 = 15 * SECOND;
/// Maximum number of consecutive `Busy` responses.
const PATIENCE: u32 = 100;

/// Failure reason: the peer has a higher floor, which this replica must adopt first.
pub(crate) const HIGHER_FLOOR: &str = "higher_floor";

/// Failure reason: the peer is a new replica that has not completed its own transfer.
pub(crate) const INCOMPLETE: &str = "incomplete";
/// Failure reason: the session needs a walk, and too many are running.
pub(super) const WALK_POSTPONED: &str = "walk_postponed";
/// Failure reason: a vote needs a third replica that does not respond.
pub(super) const UNDECIDED: &str = "undecided";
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
    /// The buckets whose heads or roots are compared first.
    pub(super) compared: Vec<BucketId>,
    pub(super) stage: Stage,
    /// Buckets that differ, each with the peer's root; `None` for a bulk transfer.
    pub(super) todo: VecDeque<(BucketId, Option<Root>)>,
    /// The buckets that have yet to be merged from the peer's journals, and the current one.
    pub(super) heads: VecDeque<(BucketId, Head)>,
    pub(super) task: Option<Box<Task>>,
    /// The replicas for lack of which it has failed as [`UNDECIDED`].
    pub(super) awaited_voters: Vec<NodeId>,
    /// Whether it counts as a running walk.
    pub(super) is_walking: bool,
    /// The number of steps that its audit has begun; `None` if it is to take no further one.
    pub(super) audit: Option<u32>,
    /// A local read that waits for its budget.
    delayed: Option<Query>,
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
    pub(super) heard: BTreeMap<BucketId, Hlc>,
    /// The peer's occupied partitions in this stripe, until the schedules have taken them.
    pub(super) stripe_inventory: Option<PartitionSet>,
}

#[derive(Debug)]
pub(super) enum Stage {
    Inventory,
    Heads,
    Follow(Follow),
    Walk(Ranges),
    /// The local trees are being refreshed.
    Trees(BTreeMap<BucketId, u64>),
    Roots,
    Sums(Descent),
    Diff(Box<Diff>),
    Vote(Box<Vote>),
    Bulk(Bulk),
    Closing,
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
            heads: VecDeque::new(),
            task: None,
            awaited_voters: Vec::new(),
            is_walking: false,
            audit: (purpose == Purpose::Audit).then_some(0),
            delayed: None,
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

    /// Returns the node that gets the session's requests: the peer, except during a vote.
    pub(super) fn addressee(&self) -> NodeId {
        match &self.stage {
            Stage::Vote(vote) => vote.voters.last().copied().unwrap_or(self.peer),
            _ => self.peer,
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
            None => self.compare(cx),
        }
    }

    fn compare(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        if cx.local.topo.has_journals() {
            self.ask_for_heads(cx)
        } else {
            self.refresh_trees(cx)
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
        self.compare(cx)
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
            SyncAnswer::Records { entries, .. } | SyncAnswer::Vote { entries, .. } => {
                entries.iter().map(SyncEntry::weight).sum()
            }
            _ => 0,
        };
        let reckoned = std::mem::take(&mut self.reckoned);
        let (budget, now) = (cx.shared.budgets.of(self.purpose), cx.local.now.mono);
        budget.correct(reckoned, used as u64, now);
        if let SyncAnswer::Refused(refusal) = answer {
            return self.on_refusal(cx, refusal);
        }
        let bucket = self.open.take().and_then(|ask| ask.bucket());
        if let Some(bucket) = bucket.filter(|_| self.addressee() == self.peer) {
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
            (SyncAnswer::Heads(heads), Stage::Heads) => self.on_heads(cx, heads),
            (SyncAnswer::Journal(Some(page)), Stage::Follow(_)) => self.on_entries(cx, page),
            (SyncAnswer::Journal(None), Stage::Follow(_)) => self.on_unusable_cursor(cx),
            (SyncAnswer::Names { entries, reached }, Stage::Follow(_)) => {
                self.on_names(cx, entries, reached)
            }
            // A rebuild can use only responses read at its target floor.
            (
                SyncAnswer::Digests { .. } | SyncAnswer::Records { .. } | SyncAnswer::Ranges(_),
                _,
            ) if self.purpose.rebuilds().is_some_and(|at| at != floor) => Flow::Failed("floor"),
            (SyncAnswer::Ranges(sums), Stage::Walk(_)) => self.on_ranges(cx, sums),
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
                let entries = diff.keep_replacements(entries);
                if diff.reconciles() {
                    let (tree, then) = (
                        (diff.bucket, self.partition),
                        Continuation::Session(self.id),
                    );
                    cx.reconcile(tree, self.peer, floor, false, diff.pulled(entries), then);
                    return Flow::Going;
                }
                let entries = diff.dispute_older(entries);
                let entries = diff.postpone_newer(entries);
                self.store(cx, floor, entries)
            }
            (
                SyncAnswer::Vote {
                    entries,
                    reached,
                    is_copy,
                },
                Stage::Vote(vote),
            ) => {
                vote.add(floor, is_copy, entries, reached.as_ref());
                vote.voters.pop();
                self.ask_next_voter(cx)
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
            SyncRefusal::Failed if self.addressee() != self.peer => self.skip_voter(cx),
            SyncRefusal::Failed => Flow::Failed("peer"),
        }
    }

    /// Checks that a peer with this floor is of use to the session. `is_whole` tells that its replica is complete.
    pub(super) fn check_source(
        &mut self,
        cx: &mut SessionCx<'_, '_>,
        bucket: BucketId,
        theirs: Hlc,
        is_whole: bool,
    ) -> Result<(), &'static str> {
        let tree = (bucket, self.partition);
        if self.purpose == Purpose::Cover && !is_whole && is_seed(cx.local.topo, tree, self.peer) {
            return Err(INCOMPLETE);
        }
        let ours = cx.local.floors.floor(tree);
        cx.local.floors.hear(tree, self.peer, theirs);
        self.hear(bucket, theirs);
        self.uneven |= theirs != ours;
        let is_of_use = match self.purpose {
            Purpose::Floor(GcSessionPurpose::Raise(..)) | Purpose::Audit => theirs == ours,
            Purpose::Floor(GcSessionPurpose::Rebuild(floor)) => is_whole && theirs == floor,
            Purpose::Compare | Purpose::CatchUp | Purpose::Cover => true,
        };
        is_of_use.then_some(()).ok_or("floor")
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

    /// Ends the session after its last bucket.
    pub(super) fn close(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        self.stage = Stage::Closing;
        match self.purpose {
            Purpose::CatchUp | Purpose::Cover if self.is_lower(cx) => Flow::Failed(HIGHER_FLOOR),
            // They agree only up to the lower floor; the side that has it will rebuild.
            Purpose::Compare if self.uneven => Flow::Failed("floor"),
            Purpose::Compare if !cx.local.topo.has_journals() => {
                let age_us = cx.local.now.mono.since(self.started);
                self.ask(cx, SyncAsk::Verified { age_us })
            }
            _ => Flow::Done,
        }
    }

    /// Returns a comparison of the keys in `ranges`.
    pub(super) fn new_diff(
        &mut self,
        cx: &SessionCx<'_, '_>,
        bucket: BucketId,
        ranges: VecDeque<KeySpan>,
    ) -> Box<Diff> {
        self.note_intake(cx);
        let (tree, topo) = ((bucket, self.partition), cx.local.topo);
        let both = cx.mode(bucket).is_some_and(conflict::needs_both_states);
        let exchange = match self.purpose {
            _ if topo.has_journals() => diff::Exchange::PullAll,
            Purpose::CatchUp | Purpose::Cover => diff::Exchange::Pull,
            _ => diff::Exchange::Both,
        };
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
        let doomed_max = topo.settings.rebuild_drops_max;
        // Each step of a walk has a comparison of its own, and all of them share the limit.
        let doomed_max = doomed_max.saturating_sub(self.doom.records.len());
        let mut diff = Diff::new(bucket, ranges, both, exchange, floors, doomed_max);
        let trusts_minority = topo.has(Mutant::WalkTrustsMinority)
            || (self.purpose == Purpose::Cover && topo.has(Mutant::TransferTrustsMinority));
        diff.has_votes = topo.has_journals() && floors.rebuild.is_none() && !trusts_minority;
        Box::new(diff)
    }

    /// Reads from the local disk, now or as soon as the budget allows.
    pub(super) fn read(&mut self, cx: &mut SessionCx<'_, '_>, query: Query) -> Flow {
        let (now, budget) = (cx.local.now.mono, cx.shared.budgets.reading(cx.local));
        if budget.admits(now, !matches!(query, Query::Digests { .. })) {
            let read = cx.local.fx.read(Owner::Repair, query);
            cx.shared.reads.insert(read, Reader::Ours(self.id));
        } else {
            let due = now.plus(budget.appoint(now));
            self.delayed = Some(query);
            self.arm(cx, Some(due));
        }
        Flow::Going
    }

    /// Runs the next step of a key comparison.
    pub(super) fn go_on(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        let Stage::Diff(diff) = &mut self.stage else {
            return Flow::Failed("peer");
        };
        let bucket = diff.bucket;
        match diff.next(cx, self.id) {
            diff::Next::Wait => Flow::Going,
            diff::Next::Ask(ask) => self.ask(cx, ask),
            diff::Next::Vote(keys) => self.begin_vote(cx, keys),
            diff::Next::Done => {
                self.doom.overflowed |= diff.doom.overflowed;
                self.doom.records.append(&mut diff.doom.records);
                debug_assert!(
                    self.open.is_none(),
                    "bucket {} has a request in flight",
                    bucket.0
                );
                match std::mem::replace(&mut self.stage, Stage::Closing) {
                    Stage::Diff(diff) if self.task.is_some() => self.on_compared(cx, &diff),
                    _ => self.next_bucket(cx),
                }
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
        if !push && let Ok(found) = &result {
            let now = cx.local.now.mono;
            let budget = cx.shared.budgets.reading(cx.local);
            budget.take(found.bytes(), now);
            if matches!(self.stage, Stage::Walk(_)) {
                budget.lend(now);
            }
        }
        let diff = match &mut self.stage {
            Stage::Diff(diff) => diff,
            Stage::Follow(_) => return self.on_follow_read(cx, result),
            Stage::Walk(_) => return self.on_walk_read(cx, result),
            Stage::Vote(_) => return self.on_own_vote(cx, result),
            _ => return Flow::Going,
        };
        match result {
            Ok(Found::Digests {
                entries, reached, ..
            }) if !push => {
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
        self.note_intake(cx);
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

    /// Continues a vote without a third replica that is hung or cut off.
    fn skip_voter(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        if let Stage::Vote(vote) = &mut self.stage {
            vote.silent.extend(vote.voters.pop());
        }
        (self.open, self.patience) = (None, 0);
        self.arm(cx, None);
        self.ask_next_voter(cx)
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
            Some(_) if self.addressee() != self.peer => self.skip_voter(cx),
            Some(_) => {
                self.observe(cx, ASK_DEADLINE);
                Flow::Failed("timeout")
            }
            None => match self.delayed.take() {
                Some(query) => self.read(cx, query),
                None => Flow::Failed("timeout"),
            },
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
        let costs = matches!(
            ask,
            SyncAsk::Page { .. } | SyncAsk::Pull { .. } | SyncAsk::Vote { .. }
        );
        let budget = cx.shared.budgets.of(self.purpose);
        if costs && !budget.admits(now, true) {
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
        cx.local.fx.send(self.addressee(), PeerBody::Sync(message));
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
