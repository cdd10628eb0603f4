//! The Paxos rounds of one register, while requests wait for it.
//!
//! Invariant: a request is answered only from a state that a majority accepted or confirmed after the
//! request arrived. A ballot carries one proposal; after any failure the next round prepares again.

use bytes::Bytes;
use torc_ring::{Feature, NodeId};

use super::cache::{Cached, Chosen};
use super::leases::LeaseId;
use super::queue::{Holds, WAITER_BYTES, Waiter, resolve_delay};
use super::stragglers::Round;
use super::{mutants, prepare, replies};
use crate::conflict::dispute::Ruling;
use crate::conflict::register::{KeyedReceipt, RoundContext, State, first_ballot, next_ballot};
use crate::io::shard::Event;
use crate::mutant::Mutant;
use crate::shard::coordinator::context::OpCx;
use crate::shard::coordinator::quorum::fanout::RETRY_OLDER;
use crate::shard::effects::{Owner, RequestHeader};
use crate::types::hlc::Hlc;
use crate::types::quorum::{Need, PerReplica, Tally, Verdict};
use crate::types::record::Record;
use crate::types::rng::Rng;
use crate::types::time::{MS, Mono, SECOND};
use crate::types::version::Version;
use crate::wire::message::{OpId, RecordKey, Refusal, Reply, ReplyKind, RequestKind};
use crate::wire::register::{AcceptorRequest, RegisterReply};

/// Silent acceptors get the request again after this many microseconds.
const RESEND: u64 = 250 * MS;
/// The pause grows by [`RESEND`] for every so many bytes of the register.
const RESEND_BYTES: usize = 256 << 10;
/// Timeout of a request to an acceptor, in microseconds. One round serves clients with different deadlines.
const ACCEPTOR_TIMEOUT: u64 = 2 * SECOND;
/// Maximum number of times that the backoff after a conflict doubles, starting from one millisecond.
const BACKOFF_DOUBLINGS: u32 = 8;
/// A request counts as queued for this many microseconds after it was last passed over.
const QUEUED_FOR: u64 = 250 * MS;

#[derive(Debug)]
enum Phase {
    Idle,
    Backoff,
    /// All requests wait for an intent or a hold, or only holds remain.
    Parked,
    /// Waits for this replica's copy of the register, or for its turn. The proposer has yet to see to that while `is_new`.
    Deferred {
        is_new: bool,
    },
    /// Waits for a majority to grant this request.
    Asking(AcceptorRequest),
}

/// The reason that a round has not started.
pub(super) enum Deferral {
    Read,
    Turn,
}

#[derive(Debug)]
pub(super) struct Proposal {
    key: RecordKey,
    waiters: Vec<Waiter>,
    holds: Holds,
    queued_bytes: usize,
    chosen: Option<Chosen>,
    /// The ballot of a chosen state that has yet to be read from this replica.
    chosen_ballot: Option<Version>,
    /// The next ballot must be above this.
    highest_ballot: Hlc,
    /// The ballot of its last accept round.
    last_proposed: Option<Version>,
    /// A ballot that an acceptor has promised, learned after its round had a majority.
    outbid: Option<Version>,
    conflicts: u32,
    /// The last known size of the register; `None` if it must be read before the first round.
    register_bytes: Option<usize>,
    /// Whether the current round may run although it is large.
    has_turn: bool,
    /// The bytes that it holds in the proposer's turns.
    turn_bytes: usize,
    phase: Phase,
    /// Has a new operation id in each phase.
    header: RequestHeader,
    asked_at: Mono,
    acceptors: Need,
    tally: Tally,
    /// The acceptors that were asked to pass the last accept on within their regions.
    relays: Vec<NodeId>,
    promises: Vec<prepare::Promise>,
    /// While the archive is consulted: the state to continue from, and the receipts found so far.
    archiving: Option<(State, Vec<KeyedReceipt>)>,
    disk_full: bool,
    wake: Option<Mono>,
}

impl Proposal {
    pub(super) fn new(
        cx: &OpCx<'_>,
        key: RecordKey,
        trace: Bytes,
        cached: Option<Cached>,
        must_size: bool,
    ) -> Self {
        let (register_bytes, chosen, chosen_ballot) = match cached {
            Some(Cached::Chosen(chosen)) => (Some(chosen.record.len()), Some(chosen), None),
            Some(Cached::Ballot(ballot)) => (None, None, Some(ballot)),
            None => ((!must_size).then_some(0), None, None),
        };
        Self {
            register_bytes,
            has_turn: false,
            turn_bytes: 0,
            key,
            waiters: Vec::with_capacity(1),
            holds: Holds::default(),
            queued_bytes: 0,
            chosen,
            chosen_ballot,
            highest_ballot: Hlc(0),
            outbid: None,
            conflicts: 0,
            phase: Phase::Idle,
            header: RequestHeader {
                op: OpId(0),
                ring: cx.topo.ring_version(),
                deadline: cx.now.mono,
                trace,
            },
            asked_at: cx.now.mono,
            acceptors: Need::default(),
            tally: Tally::default(),
            relays: Vec::new(),
            promises: Vec::new(),
            archiving: None,
            last_proposed: None,
            disk_full: false,
            wake: None,
        }
    }

    pub(super) fn key(&self) -> &RecordKey {
        &self.key
    }

    /// Returns the id of the current phase, or `None` if no request is waiting.
    pub(super) fn current_op(&self) -> Option<OpId> {
        (!matches!(self.phase, Phase::Idle)).then_some(self.header.op)
    }

    pub(super) fn queued_bytes(&self) -> usize {
        let parked = self
            .chosen
            .as_ref()
            .filter(|_| matches!(self.phase, Phase::Parked));
        self.queued_bytes + self.holds.weight() + parked.map_or(0, |chosen| chosen.record.len())
    }

    pub(super) fn take_chosen(&mut self) -> Option<Chosen> {
        self.chosen
            .take()
            .filter(|chosen| Some(chosen.record.version()) > self.outbid)
    }

    pub(super) fn on_outbid(&mut self, rival: Version) {
        self.outbid = self.outbid.max(Some(rival));
    }

    /// Handles a probe or a repeated request. Returns `None` if the request is unknown, and otherwise whether it waits
    /// for an intent or a hold, and not for a round that may be stuck.
    ///
    /// An abandoned request is still answered if its round succeeds, but it neither competes with a rival nor takes a turn.
    pub(super) fn on_repeat(
        &mut self,
        (node, op): (NodeId, OpId),
        is_abandoned: bool,
        now: Mono,
    ) -> Option<bool> {
        let waiter = self
            .waiters
            .iter_mut()
            .find(|it| it.op == op && it.node == node)?;
        waiter.is_abandoned = is_abandoned;
        let is_current = |at| matches!(self.phase, Phase::Parked) || now.since(at) < QUEUED_FOR;
        Some(waiter.queued_at.is_some_and(is_current))
    }

    /// Ends the hold of a lease, if it has one.
    pub(super) fn release(&mut self, cx: &mut OpCx<'_>, lease: LeaseId) {
        if self.holds.remove(lease) && matches!(self.phase, Phase::Parked) {
            self.start_round(cx);
        }
    }

    pub(super) fn enqueue(&mut self, cx: &mut OpCx<'_>, waiter: Waiter) {
        self.queued_bytes += waiter.weight();
        self.holds.add(&waiter);
        self.waiters.push(waiter);
        if matches!(self.phase, Phase::Idle | Phase::Parked) {
            self.start_round(cx);
        }
    }

    /// Returns the bytes that a round sends to an acceptor, as far as they are known.
    fn round_bytes(&self) -> usize {
        let payload = self.queued_bytes - self.waiters.len() * WAITER_BYTES;
        self.register_bytes.unwrap_or(0) + payload
    }

    pub(super) fn is_deferred(&self) -> bool {
        matches!(self.phase, Phase::Deferred { .. })
    }

    /// Returns, once, what a proposal that was deferred waits for.
    pub(super) fn take_deferral(&mut self) -> Option<Deferral> {
        let Phase::Deferred {
            is_new: is_new @ true,
        } = &mut self.phase
        else {
            return None;
        };
        *is_new = false;
        Some(
            self.register_bytes
                .map_or(Deferral::Read, |_| Deferral::Turn),
        )
    }

    /// Continues with this replica's register. It is the chosen state if it has that ballot, and otherwise an estimate of
    /// its size.
    pub(super) fn on_own_register(&mut self, cx: &mut OpCx<'_>, own: Option<&Record>) {
        self.register_bytes = Some(own.map_or(0, Record::len));
        if let Some((ballot, own)) = self.chosen_ballot.take().zip(own) {
            let own = mutants::under_ballot(cx.topo, own, ballot).unwrap_or_else(|| own.clone());
            self.chosen = (own.version() == ballot).then(|| Chosen {
                record: own,
                acceptors: cx.acceptors(&self.key),
            });
        }
        self.start_round(cx);
    }

    /// Starts a large round, and returns its size.
    pub(super) fn on_turn(&mut self, cx: &mut OpCx<'_>) -> usize {
        (self.has_turn, self.turn_bytes) = (true, self.round_bytes());
        self.start_round(cx);
        self.turn_bytes
    }

    /// Returns, once, the size of a large round that has ended, and whether it succeeded.
    pub(super) fn take_ended_turn(&mut self) -> Option<(usize, bool)> {
        let has_ended = !self.has_turn || matches!(self.phase, Phase::Idle);
        (has_ended && self.turn_bytes > 0)
            .then(|| (std::mem::take(&mut self.turn_bytes), !self.has_turn))
    }

    /// Drops the requests that are late or give way. Returns whether any are left, and goes idle if not.
    fn has_waiters(&mut self, cx: &mut OpCx<'_>) -> bool {
        let yields = self.conflicts > 0 || self.is_deferred();
        self.waiters
            .retain(|it| it.deadline > cx.now.mono && !(it.is_abandoned && yields));
        self.queued_bytes = self.waiters.iter().map(Waiter::weight).sum();
        if self.waiters.is_empty() && self.holds.is_empty() {
            self.phase = Phase::Idle;
            self.set_timer(cx, None);
        } else if self.waiters.is_empty() {
            self.park(cx, None);
        }
        !self.waiters.is_empty()
    }

    fn park(&mut self, cx: &mut OpCx<'_>, until: Option<Mono>) {
        if !matches!(self.phase, Phase::Parked) {
            self.set_timer(cx, None);
            (self.header.op, self.phase) = (cx.fx.new_op(), Phase::Parked);
        }
        self.has_turn = false;
        self.set_timer(cx, until);
    }

    /// Grants the holds whose turn has come. Returns whether any request needs a round, and parks if none does.
    fn needs_round(&mut self, cx: &mut OpCx<'_>, state: Option<&State>) -> bool {
        let count = self.waiters.len();
        let limit = self.holds.limit_snapshots(cx.now.mono, &self.waiters);
        let granted = self.holds.grant(cx, &mut self.waiters, state);
        let mut wake = limit.into_iter().chain(granted).min();
        if self.waiters.len() < count && !self.has_waiters(cx) {
            return false;
        }
        if let Some(until) = state.and(resolve_delay(cx.now.mono, &self.waiters)) {
            self.park(cx, Some(until));
            return false;
        }
        for waiter in &mut self.waiters {
            let Some(until) = self.holds.delay(cx, waiter, state) else {
                return true;
            };
            wake = Some(wake.map_or(until, |wake| wake.min(until)));
        }
        self.park(cx, wake);
        false
    }

    fn start_round(&mut self, cx: &mut OpCx<'_>) {
        if !self.has_waiters(cx) {
            return;
        }
        self.chosen = self.take_chosen();
        let state = self
            .chosen
            .as_ref()
            .and_then(|it| State::decode(&it.record));
        if !self.needs_round(cx, state.as_ref()) {
            return;
        }
        let is_large = self.round_bytes() > cx.topo.settings.large_round_bytes;
        if self.register_bytes.is_none() || (is_large && !self.has_turn) {
            self.set_timer(cx, None);
            (self.header.op, self.phase) = (cx.fx.new_op(), Phase::Deferred { is_new: true });
            return;
        }
        if let Some((chosen, state)) = self.chosen.take().zip(state) {
            let ballot = chosen.record.version();
            self.acceptors = chosen.acceptors.clone();
            let changes_nothing = self.waiters.iter_mut().all(|waiter| {
                let waits = self.holds.delay(cx, waiter, Some(&state)).is_some();
                waiter.reply = replies::peek(cx.topo, &state, &waiter.request).filter(|_| !waits);
                waits || waiter.reply.is_some()
            });
            let cutoff = cx.topo.receipt_cutoff(cx.now.wall);
            if changes_nothing && !cutoff.is_some_and(|it| state.keeps_value_before(it)) {
                self.chosen = Some(chosen);
                return self.broadcast(cx, "confirm", AcceptorRequest::Confirm(ballot));
            }
            if let Some(next) = next_ballot(ballot) {
                return self.continue_from(cx, next, state, true);
            }
        }
        self.prepare(cx, prepare::can_be_quick(cx, &self.key));
    }

    fn prepare(&mut self, cx: &mut OpCx<'_>, is_quick: bool) {
        // The clock may have jumped while the requests waited, and a ballot would keep its time.
        if !cx.topo.clock_fit {
            return self.abort(cx, &ReplyKind::Refused(Refusal::ClockDrift));
        }
        self.acceptors = cx.acceptors(&self.key);
        self.promises.clear();
        let clock = cx.fx.clock.peek(cx.now.wall);
        self.highest_ballot = clock.max(Hlc(self.highest_ballot.0.saturating_add(1)));
        let ballot = first_ballot(self.highest_ballot, cx.topo.node());
        if is_quick {
            let request = AcceptorRequest::QuickPrepare { ballot, clock };
            return self.broadcast(cx, "quick_prepare", request);
        }
        // A read gets here when the value has expired, or when an existing promise blocks it.
        let for_deletion = self
            .waiters
            .iter()
            .all(|waiter| !replies::adds_data(cx.topo, &waiter.request));
        self.broadcast(
            cx,
            "prepare",
            AcceptorRequest::Prepare {
                ballot,
                for_deletion,
                clock,
            },
        );
    }

    /// Proposes a successor of `state`, after a visit to the archive if its idempotency keys need one.
    fn continue_from(&mut self, cx: &mut OpCx<'_>, ballot: Version, state: State, is_chosen: bool) {
        let keys = self.waiters.iter().filter_map(Waiter::idempotency_key);
        let request = replies::inline_receipts_max(cx)
            .and_then(|max| state.archive_request(keys, is_chosen, max));
        let Some(request) = request else {
            return self.propose(cx, ballot, state);
        };
        self.archiving = Some((state, Vec::new()));
        let request = AcceptorRequest::Archive {
            ballot,
            clock: cx.fx.clock.peek(cx.now.wall),
            request: Box::new(request),
        };
        self.broadcast(cx, "archive", request);
    }

    /// Applies all waiting updates to `state`, and asks the acceptors to accept the result.
    fn propose(&mut self, cx: &mut OpCx<'_>, ballot: Version, mut state: State) {
        let Some(view) = cx.topo.view.as_ref().filter(|_| cx.topo.clock_fit) else {
            return self.abort(cx, &ReplyKind::Refused(Refusal::ClockDrift));
        };
        let clock = cx.fx.clock.peek(cx.now.wall);
        let context = RoundContext {
            wall: cx.topo.physical.0,
            hlc: clock,
            skew_max: cx.topo.receipt_margin(cx.now.wall),
            revision_floor: view
                .config
                .extensions
                .revision_floors
                .of(self.key.bucket)
                .max(ballot.hlc.micros()),
            default_ttl_ms: view
                .bucket(self.key.bucket)
                .and_then(|bucket| bucket.ttl_ms),
        };
        if cx.topo.has(Mutant::ExpiryIgnoresIntent) {
            state.delete_expired(&context);
        }
        state.expire(&context);
        if cx.topo.is_read_only(self.key.bucket) && !cx.topo.has(Mutant::ProposerIgnoresReadOnly) {
            state.refuse_writes();
        }
        replies::apply_all(cx, &mut state, &mut self.waiters, &mut self.holds, &context);
        let earlier = self.last_proposed.replace(ballot);
        assert_ne!(earlier, Some(ballot), "a ballot carries one proposal");
        let record = state.to_record_with(ballot, cx.topo.has(Mutant::CollectsUnsettled));
        self.broadcast(cx, "accept", AcceptorRequest::Accept { record, clock });
    }

    fn broadcast(&mut self, cx: &mut OpCx<'_>, step: &'static str, request: AcceptorRequest) {
        assert_eq!(
            self.header.ring,
            cx.topo.ring_version(),
            "no round outlives its ring version"
        );
        cx.fx.event(Event::Consensus { step });
        self.set_timer(cx, None);
        self.header.op = cx.fx.new_op();
        self.phase = Phase::Asking(request);
        self.tally = if self.is_preparing_quickly() {
            prepare::quick_tally(cx, &self.acceptors)
        } else {
            self.acceptors.tally()
        };
        (self.asked_at, self.disk_full) = (cx.now.mono, false);
        self.send(cx, true);
    }

    fn is_preparing_quickly(&self) -> bool {
        matches!(
            self.phase,
            Phase::Asking(AcceptorRequest::QuickPrepare { .. })
        )
    }

    /// Returns the state of the current request. A prepare needs more than a majority if the promises are in dispute.
    fn verdict(&self, cx: &OpCx<'_>) -> Verdict {
        let verdict = self.tally.verdict();
        let is_open = verdict == Verdict::Met
            && matches!(self.phase, Phase::Asking(AcceptorRequest::Prepare { .. }))
            && prepare::ruling(cx, &self.key, &self.promises) == Ruling::Open;
        if !is_open {
            return verdict;
        }
        let mut silent = self.tally.silent();
        silent
            .next()
            .map_or(Verdict::Unreachable, |_| Verdict::Pending)
    }

    /// Sends the current request to the acceptors that have not replied. A value is relayed only the first time.
    fn send(&mut self, cx: &mut OpCx<'_>, is_first: bool) {
        let Phase::Asking(request) = &self.phase else {
            return;
        };
        for &node in &cx.topo.dead {
            self.tally.fail(node);
        }
        // Without acceptors the bucket is gone.
        if self.verdict(cx) == Verdict::Unreachable || self.tally.nodes().is_empty() {
            return self.give_up(cx);
        }
        self.header.deadline = cx.now.mono.plus(ACCEPTOR_TIMEOUT);
        let kind = || RequestKind::Acceptor {
            key: self.key.clone(),
            request: request.clone(),
        };
        let relays = is_first && matches!(request, AcceptorRequest::Accept { .. });
        let mut remote = Vec::new();
        let mut nodes: PerReplica<NodeId> = self.tally.silent().collect();
        if !is_first {
            let mut resent = nodes.into_vec();
            cx.limit_resend(&mut resent, request.weight());
            nodes = resent.into();
        }
        for node in nodes {
            if relays && cx.topo.is_remote(node) {
                remote.push(node);
            } else {
                cx.fx.request(cx.now, node, &self.header, kind());
            }
        }
        if !remote.is_empty() {
            self.relays = cx.relay(remote, &self.header, &kind(), request.weight());
        }
        // A repeated message would only add to the backlog of a large register.
        let bytes = request.weight().max(self.register_bytes.unwrap_or(0));
        let pause = RESEND * (1 + (bytes / RESEND_BYTES).min(3) as u64)
            + cx.latency.crossing(self.tally.silent(), request.weight());
        self.set_timer(cx, Some(cx.now.mono.plus(pause)));
    }

    /// Handles an acceptor's reply. Returns the round if the reply makes a state chosen.
    pub(super) fn on_reply(
        &mut self,
        cx: &mut OpCx<'_>,
        from: NodeId,
        reply: Reply,
    ) -> Option<Round> {
        let Phase::Asking(request) = &self.phase else {
            return None;
        };
        if reply.ring != self.header.ring || !self.tally.missing().any(|node| node == from) {
            return None;
        }
        let is_accept = matches!(
            request,
            AcceptorRequest::Accept { .. } | AcceptorRequest::AcceptInReserve { .. }
        );
        match (
            reply.kind,
            matches!(
                request,
                AcceptorRequest::Prepare { .. } | AcceptorRequest::QuickPrepare { .. }
            ),
        ) {
            (ReplyKind::Register(RegisterReply::Promised(record)), true) => {
                self.register_bytes = self.register_bytes.max(record.as_ref().map(Record::len));
                self.promises.push(prepare::Promise {
                    node: from,
                    floor: reply.floor,
                    record,
                });
                self.tally.ack(from);
                if self.is_preparing_quickly() {
                    cx.latency.mark_punctual(from);
                    if self.promises.len() == self.acceptors.nodes().len() / 2 + 1 {
                        let at = prepare::straggler_deadline(self.asked_at, cx.now.mono);
                        self.set_timer(cx, self.wake.min(Some(at)));
                    }
                }
            }
            (ReplyKind::Register(RegisterReply::Accepted), false) => _ = self.tally.ack(from),
            (ReplyKind::Register(RegisterReply::Archived(receipts)), false) => {
                if let Some((_, found)) = &mut self.archiving {
                    if cx.topo.has(Mutant::ArchiveReadsLastReply) {
                        found.clear();
                    }
                    found.extend(receipts);
                }
                self.tally.ack(from);
            }
            (ReplyKind::Register(RegisterReply::Rejected(ballot)), _) => {
                self.on_conflict(cx, ballot.hlc);
                return None;
            }
            (ReplyKind::Refused(Refusal::RingVersion { .. } | Refusal::Inheriting), _) => {
                self.set_timer(cx, self.wake.min(Some(cx.now.mono.plus(RETRY_OLDER))));
            }
            (kind, _) => {
                self.disk_full |= kind == ReplyKind::Refused(Refusal::DiskFull);
                self.tally.fail(from);
            }
        }
        let verdict = self.verdict(cx);
        let round = (is_accept && verdict == Verdict::Met).then(|| Round {
            op: self.header.op,
            key: self.key.clone(),
            tally: self.tally.clone(),
            chosen_at: cx.now.mono,
        });
        match verdict {
            Verdict::Met => self.on_majority(cx),
            Verdict::Unreachable => self.give_up(cx),
            Verdict::Pending => {}
        }
        round
    }

    fn on_majority(&mut self, cx: &mut OpCx<'_>) {
        match std::mem::replace(&mut self.phase, Phase::Idle) {
            Phase::Asking(
                AcceptorRequest::Prepare { ballot, .. }
                | AcceptorRequest::QuickPrepare { ballot, .. },
            ) => {
                let promises = std::mem::take(&mut self.promises);
                return match prepare::latest_state(cx, &self.key, &promises) {
                    Some(state) => {
                        let is_chosen = cx.topo.has(Mutant::UnchosenReceiptsArchived);
                        self.continue_from(cx, ballot, state, is_chosen);
                    }
                    None => self.give_up(cx),
                };
            }
            Phase::Asking(AcceptorRequest::Archive {
                ballot, request, ..
            }) => {
                let (mut state, found) = self.archiving.take().expect("set with the request");
                state.on_archived(&request, &found);
                return self.propose(cx, ballot, state);
            }
            Phase::Asking(
                AcceptorRequest::Accept { record, .. }
                | AcceptorRequest::AcceptInReserve { record, .. },
            ) => {
                if let Some(tombstone) = record.client_digest().filter(|_| record.is_deletion()) {
                    cx.announce_deletion(&self.key, tombstone);
                }
                self.register_bytes = Some(record.len());
                self.chosen = Some(Chosen {
                    record,
                    acceptors: self.acceptors.clone(),
                });
            }
            _ => {}
        }
        (self.conflicts, self.has_turn) = (0, false);
        self.waiters.retain_mut(|waiter| {
            let Some(reply) = waiter.reply.take() else {
                return true;
            };
            cx.fx.respond(
                waiter.node,
                waiter.op,
                self.header.ring,
                ReplyKind::Register(reply),
            );
            false
        });
        self.start_round(cx);
    }

    fn on_conflict(&mut self, cx: &mut OpCx<'_>, rival: Hlc) {
        cx.fx.event(Event::Consensus { step: "conflict" });
        self.highest_ballot = self.highest_ballot.max(rival);
        self.chosen = None;
        if let Phase::Asking(AcceptorRequest::Accept { record, .. }) = &self.phase {
            self.chosen = mutants::skip_prepare(cx.topo, record, rival, &self.acceptors);
        }
        self.conflicts += 1;
        // The first conflict usually comes from an old ballot, not from an active rival.
        if self.conflicts == 1 {
            return self.start_round(cx);
        }
        self.phase = Phase::Backoff;
        // A rival in another region needs two round trips to finish.
        let crossing = cx
            .latency
            .crossing(self.acceptors.nodes().iter().copied(), 0);
        let longest = (MS << self.conflicts.min(BACKOFF_DOUBLINGS)) + crossing;
        let pause = Rng::new(self.header.op.0).between(1, longest);
        self.set_timer(cx, Some(cx.now.mono.plus(pause)));
    }

    pub(super) fn on_timer(&mut self, cx: &mut OpCx<'_>) {
        self.wake = None;
        if matches!(self.phase, Phase::Backoff | Phase::Parked) {
            self.start_round(cx);
        } else if self.has_waiters(cx) {
            if self.is_preparing_quickly() {
                for node in self.tally.silent() {
                    cx.latency.mark_late(node, cx.now.mono);
                }
                return self.prepare(cx, false);
            }
            for relay in self
                .tally
                .silent()
                .filter(|node| self.relays.contains(node))
            {
                cx.latency.mark_silent(relay);
            }
            self.send(cx, false);
        }
    }

    fn give_up(&mut self, cx: &mut OpCx<'_>) {
        if self.is_preparing_quickly() {
            return self.prepare(cx, false);
        }
        // The reserve is used only if there is no majority without it.
        let adds_data =
            |it: &Waiter| it.reply.is_some() && replies::adds_data(cx.topo, &it.request);
        if let Phase::Asking(AcceptorRequest::Accept { record, clock }) = &self.phase
            && self.disk_full
            && cx.topo.supports(Feature::CollectionUpkeep)
            && !self.waiters.iter().any(adds_data)
        {
            let (record, clock) = (record.clone(), *clock);
            return self.broadcast(
                cx,
                "accept",
                AcceptorRequest::AcceptInReserve { record, clock },
            );
        }
        let reply = RegisterReply::NoQuorum {
            received: self.tally.received(),
            disk_full: self.disk_full,
        };
        self.abort(cx, &ReplyKind::Register(reply));
    }

    /// Sends `reply` to all waiters, and goes idle.
    pub(super) fn abort(&mut self, cx: &mut OpCx<'_>, reply: &ReplyKind) {
        for waiter in self.waiters.drain(..) {
            cx.fx
                .respond(waiter.node, waiter.op, self.header.ring, reply.clone());
        }
        self.chosen = None;
        self.has_waiters(cx);
    }

    fn set_timer(&mut self, cx: &mut OpCx<'_>, at: Option<Mono>) {
        cx.fx.set_timer(
            Owner::Proposer,
            self.header.op,
            std::mem::replace(&mut self.wake, at),
            at,
        );
    }
}
