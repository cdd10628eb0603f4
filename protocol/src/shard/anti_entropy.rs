//! Anti-entropy keeps a partition's replicas in sync in the background: its sessions with other replicas, the schedule
//! that starts them, and the transfers that a ring change requires. Read repair is in `coordinator/quorum/read_repair.rs`.
//!
//! Invariants: records received in a session are fsynced before the session counts, and those of a transfer before the
//! whole transfer counts; a session belongs to one ring version, and starts only after this node has durably applied it
//! and drained older ones; every record goes through the same merge as any other write.
//! Source: Dynamo (2007), section 4.7.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use torc_ring::{BucketId, NodeId, PartitionId, RingVersion};

use self::allowance::Allowance;
use self::audit::Audit;
use self::budgets::Budgets;
use self::catch_up::CatchUp;
use self::inventory::Inventories;
use self::live_merge::MovingBuckets;
use self::receive::is_key;
use self::serve::{Response, SyncRequest, Waiter};
use self::session::{Session, WALK_POSTPONED};
use self::survey::Survey;
use self::walk::Walks;
use self::window::Window;
use crate::io::shard::{Event, Output, View};
use crate::io::store::{CommitId, Found, ReadId, StoreError};
use crate::mutant::Mutant;
use crate::shard::anti_entropy::schedule::Schedule;
use crate::shard::anti_entropy::transfer::{Coverage, EmptyGains};
use crate::shard::effects::Timer;
use crate::shard::local::LocalCx;
use crate::shard::local::floors::{GcSessionRequest, GcSessionResult};
use crate::shard::local::trees::{self, Refresher};
use crate::shard::replica::Replica;
use crate::shard::settings::ShardSettings;
use crate::types::hlc::Hlc;
use crate::types::merkle::TreeKey;
use crate::types::partition_set::Stripe;
use crate::types::time::{Mono, Now};
use crate::types::version::Digest;
use crate::wire::message::{OpId, RecordKey};
use crate::wire::sync::{SyncAnswer, SyncAsk, SyncBody, SyncMessage, SyncRefusal};

mod allowance;
mod audit;
mod backlog;
mod budgets;
mod bulk;
mod catch_up;
mod descent;
mod diff;
mod follow;
mod inventory;
mod live_merge;
mod mutants;
mod purpose;
mod ranges;
mod receive;
mod reconcile;
mod save;
mod schedule;
mod serve;
mod session;
mod silence;
mod start;
mod survey;
mod task;
mod transfer;
mod vote;
mod walk;
mod window;

pub(crate) use self::allowance::NO_SPACE;
pub(crate) use self::purpose::Purpose;
pub(crate) use self::session::{FULL, Flow, HIGHER_FLOOR, INCOMPLETE};

/// The shard's side of anti-entropy and transfer.
#[derive(Debug)]
pub(crate) struct AntiEntropy {
    shared: Shared,
    sessions: BTreeMap<OpId, Session>,
    waiters: Vec<Waiter>,
    schedule: Schedule,
    catch_up: CatchUp,
    moving: MovingBuckets,
    coverage: Option<Coverage>,
    young: EmptyGains,
    survey: Survey,
    inventories: Inventories,
    /// Ring version for which the schedule and coverage were computed.
    ring: RingVersion,
    pumping: Option<Mono>,
    saving: Saving,
}

/// Progress of saving the Merkle trees at shutdown.
#[derive(Debug, Default)]
enum Saving {
    #[default]
    No,
    /// Waits until no write is in flight.
    Requested,
    Writing(BTreeSet<CommitId>),
    Done,
}

/// State shared by all sessions.
#[derive(Debug)]
pub(crate) struct Shared {
    refresher: Refresher,
    reads: BTreeMap<ReadId, Reader>,
    commits: BTreeMap<CommitId, Storing>,
    budgets: Budgets,
    allowance: Allowance,
    window: Window,
    walks: Walks,
    audit: Audit,
}

/// The consumer of a disk read.
#[derive(Debug)]
enum Reader {
    /// A session that needs local digests, records or journal entries.
    Ours(OpId),
    /// A session that needs records to push.
    Push(OpId),
    /// A peer's request.
    Answer(Requester, Response),
    /// Sibling sets that are compared with the local ones before they are stored.
    Reconcile(Box<reconcile::Reconcile>),
}

/// The sender of a sync request, and the fields needed to respond.
#[derive(Clone, Debug)]
struct Requester {
    node: NodeId,
    session: OpId,
    number: u32,
    ring: RingVersion,
    partition: PartitionId,
    /// The request's bucket, if it concerns exactly one.
    bucket: Option<BucketId>,
    deadline: Mono,
    /// Estimated cost of the response, in bytes.
    reckoned: u64,
    /// The local floor when the disk read was issued.
    floor: Hlc,
}

/// A commit of received records in flight.
#[derive(Debug)]
struct Storing {
    ring: RingVersion,
    from: NodeId,
    keys: Vec<(RecordKey, Digest)>,
    bytes: u64,
    transfer: bool,
    then: Continuation,
}

/// The continuation of a commit of received records.
#[derive(Debug)]
enum Continuation {
    Answer(Requester),
    Session(OpId),
    /// Like `Session`, for a bulk transfer in which no record arrives twice.
    Filling(OpId),
}

/// The context that a session borrows for one call.
pub(crate) struct SessionCx<'a, 'b> {
    local: &'a mut LocalCx<'b>,
    shared: &'a mut Shared,
    /// The transfer in progress.
    coverage: Option<&'a Coverage>,
}

/// The context, without borrowing the sessions.
macro_rules! cx {
    ($self:ident, $cx:ident) => {
        &mut SessionCx {
            local: $cx,
            shared: &mut $self.shared,
            coverage: $self.coverage.as_ref(),
        }
    };
}

impl AntiEntropy {
    pub(crate) fn new(settings: &ShardSettings, now: Now) -> Self {
        Self {
            shared: Shared {
                refresher: Refresher::default(),
                reads: BTreeMap::new(),
                commits: BTreeMap::new(),
                budgets: Budgets::new(settings),
                allowance: Allowance::default(),
                window: Window::new(settings.count),
                walks: Walks::default(),
                audit: Audit::default(),
            },
            sessions: BTreeMap::new(),
            waiters: Vec::new(),
            schedule: Schedule::new(settings, now),
            catch_up: CatchUp::default(),
            moving: MovingBuckets::default(),
            coverage: None,
            young: EmptyGains::default(),
            survey: Survey::default(),
            inventories: Inventories::default(),
            ring: RingVersion(0),
            pumping: None,
            saving: Saving::No,
        }
    }

    // ---- inputs

    pub(crate) fn on_message(&mut self, cx: &mut LocalCx<'_>, from: NodeId, message: SyncMessage) {
        let SyncMessage {
            session,
            number,
            ring,
            partition,
            floor,
            body,
        } = message;
        if !cx.topo.is_in_shard(partition) {
            return;
        }
        match body {
            SyncBody::Ask { remaining_us, ask } => {
                if ring > cx.topo.ring_version() {
                    let version = torc_ring::ConfigVersion(ring.0);
                    cx.fx.emit(Output::NewerConfig(from, version));
                }
                self.shared.budgets.on_request(cx.now.mono, &ask);
                let mut covered = None;
                match ask {
                    SyncAsk::Verified { age_us } if ring == cx.topo.ring_version() => {
                        self.schedule.verified(cx, (partition, from), age_us);
                    }
                    SyncAsk::Doubt { node } => self.schedule.doubt(cx.now, (partition, node)),
                    SyncAsk::CatchUp { age_us, config }
                    | SyncAsk::CatchUpStripe { age_us, config } => {
                        // The request's time in transit makes this later, which only asks for more.
                        let at = Mono(cx.now.mono.0.saturating_sub(age_us));
                        let is_current =
                            ring == cx.topo.ring_version() && !cx.topo.is_behind(config);
                        if is_current && matches!(ask, SyncAsk::CatchUpStripe { .. }) {
                            let stripe = Stripe::of(partition);
                            covered =
                                self.catch_up
                                    .request_stripe(cx, &self.inventories, stripe, at);
                        } else if is_current {
                            covered = self.catch_up.request(cx, partition, at);
                        }
                        if covered.is_none() {
                            return self.go_on(cx);
                        }
                    }
                    _ => {}
                }
                let question = SyncRequest {
                    from,
                    session,
                    number,
                    ring,
                    partition,
                    remaining_us,
                    floor,
                    ask,
                };
                if let Some(bucket) = question.ask.bucket()
                    && ring == cx.topo.ring_version()
                    && cx.topo.owns_both((bucket, partition), from)
                {
                    cx.floors.hear((bucket, partition), from, floor);
                }
                if let Some(covered) = covered {
                    serve::confirm(cx!(self, cx), &question, covered);
                } else if self.postpones(cx, &question) {
                    serve::postpone(cx, &question);
                } else {
                    serve::on_question(cx!(self, cx), &mut self.waiters, question);
                }
            }
            SyncBody::Answer(SyncAnswer::CaughtUp { age_us }) => {
                let pair = (partition, from);
                self.schedule.on_caught_up(pair, session);
                self.catch_up.on_caught_up(cx, pair, session, age_us);
            }
            SyncBody::Answer(answer) => {
                if let SyncAnswer::Inventory { buckets, .. } = &answer
                    && let Some(coverage) = &mut self.coverage
                {
                    coverage.on_inventory((partition, from), buckets);
                }
                if let SyncAnswer::Refused(SyncRefusal::RingVersion { config }) = &answer
                    && cx.topo.is_behind(*config)
                {
                    cx.fx.emit(Output::NewerConfig(from, *config));
                }
                if self
                    .sessions
                    .get(&session)
                    .is_some_and(|session| session.addressee() == from)
                {
                    self.drive(cx, session, |session, cx| {
                        session.on_answer(cx, number, floor, answer)
                    });
                }
            }
        }
        self.go_on(cx);
    }

    /// Handles the result of a read.
    pub(crate) fn on_read(
        &mut self,
        cx: &mut LocalCx<'_>,
        id: ReadId,
        result: Result<Found, StoreError>,
    ) {
        let bytes = result.as_ref().map_or(0, Found::bytes);
        cx.fx.event(Event::RepairRead { bytes });
        if let Some(reader) = self.shared.reads.remove(&id) {
            let push = matches!(reader, Reader::Push(_));
            match reader {
                Reader::Reconcile(page) => {
                    if let Err(then) = page.on_read(cx!(self, cx), result) {
                        self.report_stored(cx, then, Err(StoreError::Failed));
                    }
                }
                Reader::Answer(asker, response) => {
                    serve::on_read(cx!(self, cx), &asker, &response, result);
                }
                Reader::Ours(session) | Reader::Push(session) => {
                    self.drive(cx, session, |session, cx| session.on_read(cx, push, result));
                }
            }
            self.go_on(cx);
            return;
        }
        let surveyed = self.survey.on_read(cx, id, &result);
        let audited = surveyed.or_else(|| self.shared.audit.on_read(cx, id, &result));
        let Some(bytes) = audited.or_else(|| self.shared.refresher.on_read(cx, id, &result)) else {
            return;
        };
        let budget = self.shared.budgets.reading(cx);
        budget.take(bytes, cx.now.mono);
        self.go_on(cx);
    }

    /// Handles the result of a commit.
    pub(crate) fn on_committed(
        &mut self,
        cx: &mut LocalCx<'_>,
        replica: &mut Replica,
        id: CommitId,
        result: Result<(), StoreError>,
    ) {
        if let Saving::Writing(commits) = &mut self.saving
            && commits.remove(&id)
        {
            if commits.is_empty() {
                self.saving = Saving::Done;
            }
            return;
        }
        if let Some(coverage) = &mut self.coverage
            && coverage.on_committed(cx, id, result.is_ok())
        {
            return;
        }
        let Some(storing) = self.shared.commits.remove(&id) else {
            return;
        };
        for (key, digest) in &storing.keys {
            if matches!(storing.then, Continuation::Filling(_)) && result.is_ok() {
                trees::filled(cx, key, digest);
            } else {
                trees::wrote(cx, key);
            }
            replica.fire(cx, key, Some(*digest));
        }
        if result.is_ok() {
            if let Some(coverage) = &mut self.coverage
                && storing.transfer
                && let Some((key, _)) = storing.keys.last()
            {
                coverage.on_stored((cx.topo.partition(key), storing.from), storing.bytes);
                // What a journal adds to a partition that was copied before a restart does not tell its size.
                if matches!(storing.then, Continuation::Filling(_)) || !cx.topo.has_journals() {
                    coverage.on_reached(cx.topo, key, storing.bytes);
                }
            }
            cx.fx.event(Event::Synced {
                from: storing.from,
                keys: storing.keys.len() as u64,
                bytes: storing.bytes,
                transfer: storing.transfer,
            });
        }
        if result == Err(StoreError::Full) {
            for (key, digest) in &storing.keys {
                cx.note_full(cx.topo.tree_of(key), digest.version.hlc);
            }
        }
        if storing.ring == cx.topo.ring_version() {
            self.report_stored(cx, storing.then, result);
        }
        self.go_on(cx);
    }

    fn report_stored(
        &mut self,
        cx: &mut LocalCx<'_>,
        then: Continuation,
        result: Result<(), StoreError>,
    ) {
        match then {
            Continuation::Answer(asker) => {
                let answer = match result {
                    Ok(()) => SyncAnswer::Stored,
                    Err(_) => SyncAnswer::Refused(SyncRefusal::Failed),
                };
                asker.answer(cx, answer);
            }
            Continuation::Session(session) | Continuation::Filling(session) => {
                self.drive(cx, session, |session, cx| session.on_stored(cx, result));
            }
        }
    }

    /// Handles a session's timer.
    pub(crate) fn on_timer(&mut self, cx: &mut LocalCx<'_>, id: OpId) {
        if !self.sessions.contains_key(&id) {
            return;
        }
        self.drive(cx, id, Session::on_timer);
        self.go_on(cx);
    }

    /// Resumes tree refreshes that were throttled by their budget.
    pub(crate) fn on_pump(&mut self, cx: &mut LocalCx<'_>) {
        self.pumping = None;
        self.go_on(cx);
    }

    /// Applies a new config; `before` is the previous one. Aborts the sessions of older ring versions.
    pub(crate) fn on_config(&mut self, cx: &mut LocalCx<'_>, before: Option<&Arc<View>>) {
        let (ring, has_begun_journals) = (cx.topo.ring_version(), cx.topo.has_begun_journals());
        let stale: Vec<OpId> = self
            .sessions
            .iter()
            .filter(|(_, session)| session.ring < ring || has_begun_journals)
            .map(|(&id, _)| id)
            .collect();
        for id in stale {
            self.drive(cx, id, |_, _| Flow::Failed("ring_version"));
        }
        self.waiters
            .retain(|waiter| waiter.ring() == ring && !has_begun_journals);
        if ring > self.ring {
            self.coverage = None;
            self.inventories = Inventories::default();
            self.shared.window.reset();
            self.shared.allowance.resume();
        } else if let Some(coverage) = &mut self.coverage {
            coverage.forget_buckets(cx);
        }
        let Some(view) = cx.topo.view.clone() else {
            return;
        };
        cx.trees
            .key
            .get_or_insert_with(|| TreeKey::new(&view.config.secret));
        let node = cx.topo.node();
        cx.trees.retain(&cx.topo.own, |(bucket, partition)| {
            view.keeps(node, bucket, partition)
        });
        if cx.topo.has_journals() {
            cx.trees.clear();
            (self.shared.refresher, self.young) = Default::default();
        } else {
            self.shared.refresher.drop_others(cx.trees);
            self.young.on_config(cx, &view, before);
        }
        // The rate may have risen.
        self.pumping = None;
        self.schedule.rebuild(cx);
        self.catch_up.on_config(cx);
        self.moving.on_config(cx.topo);
        if before.is_none() {
            self.schedule.doubt_at_start(cx);
        }
        self.go_on(cx);
    }

    /// Queues anti-entropy with the peers that have come back.
    pub(crate) fn on_liveness(&mut self, cx: &mut LocalCx<'_>, before: &BTreeSet<NodeId>) {
        for &node in before.difference(&cx.topo.dead) {
            if schedule::is_doubted(cx, node) {
                self.schedule.doubt_node(cx.now, node);
            }
        }
        self.catch_up.on_liveness(cx, before);
    }

    pub(crate) fn on_client_latency(&mut self, now: Mono, micros: u64) {
        self.shared.budgets.pace.on_client_latency(now, micros);
    }

    /// Handles a manual repair request: queues all partitions for comparison.
    pub(crate) fn on_wish(&mut self, cx: &mut LocalCx<'_>) {
        self.schedule.doubt_all(cx.now);
        if cx.topo.has_journals() {
            self.schedule.await_peers(cx);
        }
        self.go_on(cx);
    }

    /// Sets the bytes that the node may store for partitions that it gains.
    pub(crate) fn on_allowance(&mut self, settings: &ShardSettings, bytes: u64) {
        self.shared.allowance.set(bytes / u64::from(settings.count));
    }

    /// `hinted` are the targets of this shard's counted hints.
    pub(crate) fn housekeeping(&mut self, cx: &mut LocalCx<'_>, hinted: &[NodeId]) {
        self.schedule.housekeeping(cx);
        self.catch_up.housekeeping(cx);
        self.check_silent_peers(cx);
        if let Some(coverage) = &mut self.coverage {
            coverage.report(cx, hinted, self.shared.allowance.is_paused());
        }
        if cx.topo.has_journals() {
            self.shared.audit.plan(cx);
        } else {
            self.schedule.scrub(cx, &mut self.shared.refresher);
        }
        self.go_on(cx);
    }

    /// Whether a commit of received records is in flight.
    pub(crate) fn has_writes(&self) -> bool {
        !self.shared.commits.is_empty()
    }

    pub(crate) fn has_commits_below(&self, ring: RingVersion) -> bool {
        self.shared
            .commits
            .values()
            .any(|storing| storing.ring < ring)
    }

    // ---- follow-up work

    /// Starts work that has become possible. Called after every input. `others_write` is true if another
    /// component has commits of records or floors in flight.
    pub(crate) fn settle(&mut self, cx: &mut LocalCx<'_>, replica: &Replica, others_write: bool) {
        if cx.topo.is_settled() && self.ring < cx.topo.ring_version() {
            self.ring = cx.topo.ring_version();
            self.coverage = Coverage::new(cx);
            cx.floors.cover_begun.clear();
            self.go_on(cx);
        }
        if !cx.floors.wanted.is_empty() {
            self.go_on(cx);
        }
        // The closes that the transfer waits for may have been inherited by now.
        if let Some(coverage) = &mut self.coverage {
            coverage.announce(cx);
        }
        let writes = others_write || replica.has_writes() || self.has_writes();
        let rests = !writes || cx.topo.has(Mutant::TreesSavedEarly);
        if matches!(self.saving, Saving::Requested) && rests {
            self.write_trees(cx);
        }
    }

    /// Runs one step of a session, and records the outcome if the session ends.
    fn drive(
        &mut self,
        cx: &mut LocalCx<'_>,
        id: OpId,
        step: impl FnOnce(&mut Session, &mut SessionCx<'_, '_>) -> Flow,
    ) {
        let Some(mut session) = self.sessions.remove(&id) else {
            return;
        };
        let flow = step(&mut session, cx!(self, cx));
        if let Some(occupied) = session.stripe_inventory.take() {
            self.on_stripe_inventory(cx, &session, occupied);
        }
        if flow == Flow::Going {
            self.sessions.insert(id, session);
            return;
        }
        session.disarm(cx!(self, cx));
        session.suspend(cx!(self, cx));
        self.shared
            .reads
            .retain(|_, reader| reader.session() != Some(id));
        let pair = (session.partition, session.peer);
        let ok = flow == Flow::Done;
        if let Some(bucket) = session.fills().filter(|_| !ok) {
            cx.trees.stop_counting((bucket, session.partition));
        }
        if session.purpose == Purpose::Cover {
            cx.floors.covering.remove(&session.partition);
        }
        match session.purpose {
            // It stays queued, without a backoff.
            Purpose::Compare | Purpose::CatchUp if flow == Flow::Failed(WALK_POSTPONED) => {}
            Purpose::Audit if ok => {}
            Purpose::Audit => self.shared.audit.on_failure(cx.now.mono),
            Purpose::Compare | Purpose::CatchUp => {
                let is_included = |bucket| session.buckets.contains(&bucket);
                if self.moving.of(pair).all(is_included) {
                    for (pair, time) in self.catch_up.ended(cx, pair, session.started, ok) {
                        self.schedule.merged(pair, time);
                    }
                }
                if session.purpose == Purpose::Compare {
                    self.schedule.ended(cx, pair, ok.then_some(session.started));
                }
            }
            Purpose::Floor(why) => {
                if let Some(&bucket) = session.buckets.first() {
                    let wanted = GcSessionRequest {
                        why,
                        tree: (bucket, session.partition),
                        peer: session.peer,
                    };
                    let found = ok.then_some(session.doom);
                    cx.floors.over.push_back(GcSessionResult { wanted, found });
                }
            }
            Purpose::Cover => {
                if let Some(coverage) = &mut self.coverage
                    && session.ring == self.ring
                {
                    coverage.await_voters(pair, session.awaited_voters);
                    coverage.ended(cx, pair, &session.buckets, flow);
                }
            }
        }
        if let Flow::Failed(reason) = flow
            && ![INCOMPLETE, WALK_POSTPONED].contains(&reason)
        {
            cx.fx.event(Event::SyncFailed {
                peer: session.peer,
                partition: session.partition,
                reason,
            });
        }
    }

    /// Starts sessions, continues tree refreshes, and notifies the waiters of finished ones.
    fn go_on(&mut self, cx: &mut LocalCx<'_>) {
        self.shared.budgets.keep_pace(cx);
        if self.shared.budgets.reading(cx).is_free(cx.now.mono) {
            self.survey.advance(cx);
        }
        loop {
            self.begin_sessions(cx);
            let budget = self.shared.budgets.reading(cx);
            let wait = self.shared.refresher.pump(cx, budget);
            if let Some(wait) = wait
                && self.pumping.is_none()
            {
                let at = cx.now.mono.plus(wait);
                self.pumping = Some(at);
                cx.fx.schedule(at, Timer::Trees);
            }
            let ended = self.shared.refresher.take_ended();
            if ended.is_empty() {
                return;
            }
            for ended in ended {
                self.schedule.on_tree(cx, &ended);
                serve::on_tree(cx!(self, cx), &mut self.waiters, &ended);
                let waiting: Vec<OpId> = self
                    .sessions
                    .iter()
                    .filter(|(_, session)| session.partition == ended.id.1)
                    .map(|(&id, _)| id)
                    .collect();
                for id in waiting {
                    self.drive(cx, id, |session, cx| session.on_tree(cx, &ended));
                }
            }
        }
    }
}

impl Reader {
    /// Returns the local session that the read belongs to, if any.
    fn session(&self) -> Option<OpId> {
        match self {
            Self::Ours(id) | Self::Push(id) => Some(*id),
            Self::Answer(..) => None,
            Self::Reconcile(page) => match page.then {
                Continuation::Session(id) | Continuation::Filling(id) => Some(id),
                Continuation::Answer(_) => None,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::local_cx;

    #[test]
    fn commits_in_flight_keep_their_ring_version() {
        let cx = local_cx(3);
        let mut repair = AntiEntropy::new(&cx.topo.settings, cx.now);
        assert!(!repair.has_writes() && !repair.has_commits_below(RingVersion(9)));
        let storing = Storing {
            ring: RingVersion(3),
            from: NodeId(1),
            keys: Vec::new(),
            bytes: 0,
            transfer: false,
            then: Continuation::Session(OpId::new(0, 1)),
        };
        repair.shared.commits.insert(CommitId(1), storing);
        assert!(repair.has_writes());
        let below = [2, 3, 4].map(|ring| repair.has_commits_below(RingVersion(ring)));
        assert_eq!(below, [false, false, true]);
        assert!(!repair.is_saving());
        repair.saving = Saving::Requested;
        assert!(repair.is_saving());
    }
}
