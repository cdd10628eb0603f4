//! The Paxos rounds of one register, while requests wait for it.
//!
//! Invariant: a request is answered only from a state that a majority accepted or confirmed after the
//! request arrived. A ballot carries one proposal; after any failure the next round prepares again.

use bytes::Bytes;
use torc_ring::NodeId;

use super::cache::Chosen;
use super::mutants;
use crate::conflict::register::{Action, RoundContext, State, first_ballot, next_ballot};
use crate::io::shard::Event;
use crate::shard::coordinator::OpCx;
use crate::shard::coordinator::put::RETRY_OLDER;
use crate::shard::effects::{Owner, RequestHeader};
use crate::types::hlc::Hlc;
use crate::types::quorum::{Need, Tally, Verdict};
use crate::types::record::Record;
use crate::types::rng::Rng;
use crate::types::time::{MS, Mono, SECOND};
use crate::types::version::Version;
use crate::wire::message::{OpId, RecordKey, Refusal, Reply, ReplyKind, RequestKind};
use crate::wire::register::{AcceptorRequest, ProposerRequest, RegisterReply};

/// Silent acceptors get the request again after this many microseconds.
const RESEND: u64 = 250 * MS;
/// Timeout of a request to an acceptor, in microseconds. One round serves clients with different deadlines.
const ACCEPTOR_TIMEOUT: u64 = 2 * SECOND;
/// Maximum number of times that the backoff after a conflict doubles, starting from one millisecond.
const BACKOFF_DOUBLINGS: u32 = 8;
/// Memory of a waiting request besides its payload, in bytes.
const WAITER_BYTES: usize = 4 << 10;

/// A forwarded request.
#[derive(Debug)]
pub(super) struct Waiter {
    node: NodeId,
    op: OpId,
    deadline: Mono,
    request: ProposerRequest,
    /// The reply if the current round succeeds; `None` if the request came too late for it.
    reply: Option<RegisterReply>,
}

#[derive(Debug)]
enum Phase {
    Idle,
    Backoff,
    /// Waits for a majority to grant this request.
    Asking(AcceptorRequest),
}

#[derive(Debug)]
pub(super) struct Proposal {
    key: RecordKey,
    waiters: Vec<Waiter>,
    queued_bytes: usize,
    chosen: Option<Chosen>,
    /// The next ballot must be above this.
    highest_ballot: Hlc,
    conflicts: u32,
    phase: Phase,
    /// Has a new operation id in each phase.
    ask: RequestHeader,
    acceptors: Need,
    tally: Tally,
    /// The floor and the register of each acceptor that has promised.
    promises: Vec<(Hlc, Option<Record>)>,
    disk_full: bool,
    wake: Option<Mono>,
}

impl Waiter {
    pub(super) fn new(node: NodeId, op: OpId, deadline: Mono, request: ProposerRequest) -> Self {
        Self {
            node,
            op,
            deadline,
            request,
            reply: None,
        }
    }

    fn weight(&self) -> usize {
        WAITER_BYTES + self.request.weight()
    }

    fn action(&self) -> Option<Action> {
        match &self.request {
            ProposerRequest::Update(_, update) => Some(update.action),
            ProposerRequest::Read | ProposerRequest::Probe => None,
        }
    }
}

impl Proposal {
    pub(super) fn new(
        cx: &OpCx<'_>,
        key: &RecordKey,
        trace: Bytes,
        chosen: Option<Chosen>,
    ) -> Self {
        Self {
            key: key.detached(),
            waiters: Vec::new(),
            queued_bytes: 0,
            chosen,
            highest_ballot: Hlc(0),
            conflicts: 0,
            phase: Phase::Idle,
            ask: RequestHeader {
                op: OpId(0),
                ring: cx.topo.ring_version(),
                deadline: cx.now.mono,
                trace,
            },
            acceptors: Need::default(),
            tally: Tally::default(),
            promises: Vec::new(),
            disk_full: false,
            wake: None,
        }
    }

    pub(super) fn key(&self) -> &RecordKey {
        &self.key
    }

    /// Returns the id of the current phase, or `None` if no request is waiting.
    pub(super) fn current_op(&self) -> Option<OpId> {
        (!matches!(self.phase, Phase::Idle)).then_some(self.ask.op)
    }

    pub(super) fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    pub(super) fn take_chosen(&mut self) -> Option<Chosen> {
        self.chosen.take()
    }

    pub(super) fn serves(&self, node: NodeId, op: OpId) -> bool {
        self.waiters
            .iter()
            .any(|waiter| waiter.op == op && waiter.node == node)
    }

    pub(super) fn enqueue(&mut self, cx: &mut OpCx<'_>, waiter: Waiter) {
        self.queued_bytes += waiter.weight();
        self.waiters.push(waiter);
        if matches!(self.phase, Phase::Idle) {
            self.start_round(cx);
        }
    }

    /// Drops the requests whose deadline has passed. Returns whether any are left, and goes idle if not.
    fn has_waiters(&mut self, cx: &mut OpCx<'_>) -> bool {
        self.waiters.retain(|waiter| waiter.deadline > cx.now.mono);
        self.queued_bytes = self.waiters.iter().map(Waiter::weight).sum();
        if self.waiters.is_empty() {
            self.phase = Phase::Idle;
            self.set_timer(cx, None);
        }
        !self.waiters.is_empty()
    }

    fn start_round(&mut self, cx: &mut OpCx<'_>) {
        if !self.has_waiters(cx) {
            return;
        }
        if let Some(chosen) = self.chosen.take()
            && let Some(state) = State::decode(&chosen.record)
        {
            let ballot = chosen.record.version();
            self.acceptors = chosen.acceptors.clone();
            if self.waiters.iter().all(|waiter| waiter.action().is_none())
                && !state.has_expired(cx.topo.physical.0)
            {
                self.chosen = Some(chosen);
                self.stage_reads(&state);
                return self.broadcast(cx, "confirm", AcceptorRequest::Confirm(ballot));
            }
            if let Some(next) = next_ballot(ballot) {
                return self.propose(cx, next, state);
            }
        }
        // The clock may have jumped while the requests waited, and a ballot would keep its time.
        if !cx.topo.clock_fit {
            return self.abort(cx, &ReplyKind::Refused(Refusal::ClockDrift));
        }
        self.acceptors = cx.acceptors(&self.key);
        self.promises.clear();
        let clock = cx.fx.clock.peek(cx.now.wall);
        self.highest_ballot = clock.max(Hlc(self.highest_ballot.0.saturating_add(1)));
        let ballot = first_ballot(self.highest_ballot, cx.topo.node());
        // A read gets here when the value has expired, or when an existing promise blocks it.
        let for_deletion = self
            .waiters
            .iter()
            .all(|waiter| matches!(waiter.action(), None | Some(Action::Delete)));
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

    /// Applies all waiting updates to `state`, and asks the acceptors to accept the result.
    fn propose(&mut self, cx: &mut OpCx<'_>, ballot: Version, mut state: State) {
        let Some(view) = cx.topo.view.as_ref().filter(|_| cx.topo.clock_fit) else {
            return self.abort(cx, &ReplyKind::Refused(Refusal::ClockDrift));
        };
        let clock = cx.fx.clock.peek(cx.now.wall);
        let skew = cx.topo.settings.drift_max.saturating_mul(2);
        let context = RoundContext {
            wall: cx.topo.physical.0,
            hlc: clock,
            skew_max: skew.saturating_add(cx.topo.recent_leap(cx.now.wall)),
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
        state.expire(&context);
        for waiter in &mut self.waiters {
            if let ProposerRequest::Update(id, update) = &waiter.request {
                let outcome = mutants::apply_again(cx.topo, &mut state, update, &context)
                    .or_else(|| state.apply(*id, update, &context));
                waiter.reply = Some(RegisterReply::Outcome(outcome));
            }
        }
        self.stage_reads(&state);
        let record = state.to_record(ballot);
        self.broadcast(cx, "accept", AcceptorRequest::Accept { record, clock });
    }

    fn stage_reads(&mut self, state: &State) {
        for waiter in self
            .waiters
            .iter_mut()
            .filter(|waiter| waiter.action().is_none())
        {
            waiter.reply = Some(RegisterReply::Value(state.current().cloned()));
        }
    }

    fn broadcast(&mut self, cx: &mut OpCx<'_>, step: &'static str, request: AcceptorRequest) {
        cx.fx.event(Event::Consensus { step });
        self.set_timer(cx, None);
        self.ask.op = cx.fx.new_op();
        self.phase = Phase::Asking(request);
        self.tally = self.acceptors.tally();
        self.disk_full = false;
        self.send(cx);
    }

    /// Sends the current request to the acceptors that have not replied.
    fn send(&mut self, cx: &mut OpCx<'_>) {
        let Phase::Asking(request) = &self.phase else {
            return;
        };
        for &node in &cx.topo.dead {
            self.tally.fail(node);
        }
        // Without acceptors the bucket is gone.
        if self.tally.verdict() == Verdict::Unreachable || self.tally.nodes().is_empty() {
            return self.give_up(cx);
        }
        self.ask.deadline = cx.now.mono.plus(ACCEPTOR_TIMEOUT);
        for node in self.tally.silent() {
            let kind = RequestKind::Acceptor {
                key: self.key.clone(),
                request: request.clone(),
            };
            cx.fx.request(cx.now, node, &self.ask, kind);
        }
        self.set_timer(cx, Some(cx.now.mono.plus(RESEND)));
    }

    pub(super) fn on_reply(&mut self, cx: &mut OpCx<'_>, from: NodeId, reply: Reply) {
        let Phase::Asking(request) = &self.phase else {
            return;
        };
        if reply.ring != self.ask.ring || !self.tally.missing().any(|node| node == from) {
            return;
        }
        match (
            reply.kind,
            matches!(request, AcceptorRequest::Prepare { .. }),
        ) {
            (ReplyKind::Register(RegisterReply::Promised(record)), true) => {
                self.promises.push((reply.floor, record));
                self.tally.ack(from);
            }
            (ReplyKind::Register(RegisterReply::Accepted), false) => _ = self.tally.ack(from),
            (ReplyKind::Register(RegisterReply::Rejected(ballot)), _) => {
                return self.on_conflict(cx, ballot.hlc);
            }
            (ReplyKind::Refused(Refusal::RingVersion { .. } | Refusal::Inheriting), _) => {
                self.set_timer(cx, self.wake.min(Some(cx.now.mono.plus(RETRY_OLDER))));
            }
            (kind, _) => {
                self.disk_full |= kind == ReplyKind::Refused(Refusal::DiskFull);
                self.tally.fail(from);
            }
        }
        match self.tally.verdict() {
            Verdict::Met => self.on_majority(cx),
            Verdict::Unreachable => self.give_up(cx),
            Verdict::Pending => {}
        }
    }

    fn on_majority(&mut self, cx: &mut OpCx<'_>) {
        match std::mem::replace(&mut self.phase, Phase::Idle) {
            Phase::Asking(AcceptorRequest::Prepare { ballot, .. }) => {
                return match latest_state(&std::mem::take(&mut self.promises)) {
                    Some(state) => self.propose(cx, ballot, state),
                    None => self.give_up(cx),
                };
            }
            Phase::Asking(AcceptorRequest::Accept { record, .. }) => {
                if let Some(tombstone) = record.client_digest().filter(|_| record.is_deletion()) {
                    cx.announce_deletion(&self.key, tombstone);
                }
                self.chosen = Some(Chosen {
                    record,
                    acceptors: self.acceptors.clone(),
                });
            }
            _ => {}
        }
        self.conflicts = 0;
        self.waiters.retain_mut(|waiter| {
            let Some(reply) = waiter.reply.take() else {
                return true;
            };
            cx.fx.answer(
                waiter.node,
                waiter.op,
                self.ask.ring,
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
        let pause = Rng::new(self.ask.op.0).between(1, MS << self.conflicts.min(BACKOFF_DOUBLINGS));
        self.set_timer(cx, Some(cx.now.mono.plus(pause)));
    }

    pub(super) fn on_timer(&mut self, cx: &mut OpCx<'_>) {
        self.wake = None;
        if matches!(self.phase, Phase::Backoff) {
            self.start_round(cx);
        } else if self.has_waiters(cx) {
            self.send(cx);
        }
    }

    fn give_up(&mut self, cx: &mut OpCx<'_>) {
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
                .answer(waiter.node, waiter.op, self.ask.ring, reply.clone());
        }
        self.chosen = None;
        self.has_waiters(cx);
    }

    fn set_timer(&mut self, cx: &mut OpCx<'_>, at: Option<Mono>) {
        cx.fx.set_timer(
            Owner::Proposer,
            self.ask.op,
            std::mem::replace(&mut self.wake, at),
            at,
        );
    }
}

/// Returns the state with the highest ballot, or `None` if that cannot be decoded. At or below the highest
/// floor, only acceptors with that floor count: the others' records there may have been deleted.
fn latest_state(promises: &[(Hlc, Option<Record>)]) -> Option<State> {
    let highest = promises.iter().map(|(floor, _)| *floor).max()?;
    let valid = promises.iter().filter_map(|(floor, record)| {
        record
            .as_ref()
            .filter(|record| *floor == highest || record.version().hlc > highest)
    });
    match valid.max_by_key(|record| record.version()) {
        Some(record) => State::decode(record),
        None => Some(State::absent(highest)),
    }
}
