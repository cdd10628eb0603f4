//! The first step of a write to a `siblings` bucket: one replica, the minter, adds it to its sibling set. The new set
//! is then replicated like any other record.
//!
//! Invariant: the next replica is tried only after a definite refusal, so a write never gets two dots. Each `Mint` has
//! its own operation id, so no reply to a probe or to an earlier attempt passes for its refusal.
//!
//! A minter that stays silent therefore fails the write. So another node is chosen only once it has responded to a probe
//! of this write. Probes change nothing, and are hedged like reads.

use torc_ring::{Bucket, NodeId};

use crate::io::client::{ClientError, ClientReply};
use crate::mutant::Mutant;
use crate::shard::coordinator::context::{OpCx, OpHeader};
use crate::shard::coordinator::quorum::fanout::{Fanout, Query, RETRY_OLDER};
use crate::shard::coordinator::quorum::plan::PutOptions;
use crate::shard::coordinator::quorum::put::Put;
use crate::shard::effects::Step;
use crate::types::hlc::Hlc;
use crate::types::quorum::PerReplica;
use crate::types::record::Record;
use crate::types::time::MS;
use crate::wire::message::{RecordKey, Refusal, Reply, ReplyKind, RequestKind, SiblingWrite};
use crate::wire::register::ProposerRequest;

/// The hedge to a slow replica is delayed by that replica's write latency, up to this many microseconds.
const SLOW_HEDGE_DELAY_MAX: u64 = 250 * MS;

/// Asks whether a replica is ready to mint. It refuses with `Overloaded` while it starts or stops. Any other reply means
/// yes, even a refusal of the ring version, which is what nodes up to 0.4.0 always send.
#[derive(Debug)]
struct Probe(RecordKey);

impl Query for Probe {
    type Response = ();

    fn request(fanout: &Fanout<Self>, _: &OpCx<'_>, _: NodeId, _: bool) -> RequestKind {
        RequestKind::Proposer {
            key: fanout.query.0.clone(),
            request: ProposerRequest::Probe,
        }
    }
}

/// A replica that may mint the write.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    node: NodeId,
    /// Its write latency in microseconds, if that is far above the others'.
    slow_latency: Option<u64>,
}

/// A write that waits for its dot.
#[derive(Debug)]
pub(super) struct Forward {
    pub(super) header: OpHeader,
    pub(super) key: RecordKey,
    write: SiblingWrite,
    options: PutOptions,
    required: u8,
    /// The probes of the current attempt.
    probes: Fanout<Probe>,
    /// The replica that may have stored the write.
    minter: Option<NodeId>,
    refusals: Vec<(NodeId, Refusal)>,
}

/// The operation that continues a write, possibly under a new id.
pub(super) enum NextAttempt {
    Forward(Box<Forward>),
    Replicate(Box<Put>),
}

impl Forward {
    pub(super) fn start(
        cx: &mut OpCx<'_>,
        header: OpHeader,
        bucket: &Bucket,
        key: RecordKey,
        write: SiblingWrite,
        options: PutOptions,
    ) -> Result<Box<Self>, ClientError> {
        let plan = cx.put_plan(bucket, &key, options);
        cx.check_available(&plan.need, &plan.fallbacks)?;
        let required = plan.need.tally().required();
        let mut forward = Self {
            header,
            probes: Fanout::new(Probe(key.clone()), PerReplica::new()),
            key,
            write,
            options,
            required,
            minter: None,
            refusals: Vec::new(),
        };
        match forward.choose_minter(cx) {
            Step::Wait => Ok(Box::new(forward)),
            // Fallback replicas cannot mint dots.
            Step::Done => Err(ClientError::Unavailable { required, alive: 0 }),
        }
    }

    fn bucket<'a>(&self, cx: &OpCx<'a>) -> Option<&'a Bucket> {
        cx.topo.view.as_ref()?.bucket(self.key.bucket)
    }

    /// Returns the live replicas that have not refused the write, in the order of reads, but with the slow ones of this
    /// region after its others.
    fn candidates(&self, cx: &OpCx<'_>) -> PerReplica<Candidate> {
        let Some(bucket) = self.bucket(cx) else {
            return PerReplica::new();
        };
        let need = cx.put_plan(bucket, &self.key, self.options).need;
        let mut nodes = cx.best_first(&need);
        nodes.retain(|node| {
            need.counts(*node)
                && !cx.topo.dead.contains(node)
                && self.refusals.iter().all(|(by, _)| by != node)
        });
        let candidate = |&node: &NodeId| {
            let is_comparable =
                |other: &NodeId| cx.topo.is_remote(*other) == cx.topo.is_remote(node);
            let others = nodes.iter().copied().filter(is_comparable);
            let latency = cx.latency.writes.slow_latency(node, others, cx.now.mono);
            Candidate {
                node,
                slow_latency: latency.filter(|_| !cx.topo.has(Mutant::SlowMinterChosen)),
            }
        };
        let mut candidates: PerReplica<_> = nodes.iter().map(candidate).collect();
        candidates.sort_by_key(|it| (cx.topo.is_remote(it.node), it.slow_latency.is_some()));
        candidates
    }

    /// Turns to the next candidate, or waits for those that were probed. Returns `Done` if none is left.
    fn choose_minter(&mut self, cx: &mut OpCx<'_>) -> Step {
        let candidates = self.candidates(cx);
        let mut untried = candidates
            .iter()
            .filter(|it| !self.probes.has_asked(it.node));
        match (untried.next(), untried.next()) {
            (Some(next), _)
                if next.node == cx.topo.node() || cx.topo.has(Mutant::MintWithoutProbe) =>
            {
                self.mint_on(cx, next.node);
            }
            (Some(next), after) => {
                self.probes.ask(cx, &self.header.request, next.node);
                let slow_latency = after.and_then(|it| it.slow_latency).unwrap_or(0);
                let delay =
                    cx.latency.hedge_after(next.node) + slow_latency.min(SLOW_HEDGE_DELAY_MAX);
                let left = self.header.request.deadline.since(cx.now.mono);
                self.probes.hedge_at = cx.now.mono.plus(delay.min(left / 2));
            }
            _ if candidates.iter().any(|it| self.probes.is_pending(it.node)) => {}
            // All of them are starting or stopping, and may still take the write.
            _ if !candidates.is_empty() => self.mint_on(cx, candidates[0].node),
            _ => {
                let before = self.refusals.len();
                self.refusals.retain(|(_, refusal)| {
                    !matches!(refusal, Refusal::RingVersion { .. } | Refusal::Inheriting)
                });
                if self.refusals.len() == before {
                    return Step::Done;
                }
                self.probes.hedge_at = cx.now.mono.plus(RETRY_OLDER);
            }
        }
        self.arm(cx);
        Step::Wait
    }

    fn mint_on(&mut self, cx: &mut OpCx<'_>, node: NodeId) {
        assert!(self.minter.is_none(), "a write has one minter at a time");
        if !self.probes.is_empty() && !cx.topo.has(Mutant::MintSharesProbeId) {
            self.header.renew_id(cx);
        }
        let request = &mut self.header.request;
        request.ring = cx.topo.ring_version();
        self.probes.reset(PerReplica::new());
        self.minter = Some(node);
        let kind = RequestKind::Mint {
            key: self.key.clone(),
            write: self.write.clone(),
        };
        cx.fx.request(cx.now, node, request, kind);
        cx.latency.writes.on_sent(node, request.op, cx.now.mono);
    }

    fn arm(&mut self, cx: &mut OpCx<'_>) {
        let deadline = self.header.request.deadline;
        let at = match self.minter {
            Some(_) => deadline,
            None => self.probes.wake_at(cx.now.mono, deadline),
        };
        self.header.arm(cx, at);
    }

    /// Returns the nodes whose response is outstanding.
    pub(super) fn awaited(&self) -> Vec<NodeId> {
        self.probes.pending().chain(self.minter).collect()
    }

    pub(super) fn fail(&mut self, cx: &mut OpCx<'_>) {
        let (required, received, maybe_applied) = (self.required, 0, self.minter.is_some());
        let got = |wanted| self.refusals.iter().any(|(_, refusal)| *refusal == wanted);
        let error = if got(Refusal::TooManySiblings) {
            ClientError::TooManySiblings
        } else {
            ClientError::shortfall(required, received, maybe_applied, got(Refusal::DiskFull))
        };
        self.header
            .respond(cx, required, ClientReply::Failed(error));
    }

    /// Returns `None` if the write has failed.
    pub(super) fn on_reply(
        mut self: Box<Self>,
        cx: &mut OpCx<'_>,
        from: NodeId,
        reply: Reply,
    ) -> Option<NextAttempt> {
        if self.minter.is_none() {
            return self.on_probe_reply(cx, from, &reply.kind);
        }
        match reply.kind {
            ReplyKind::Full {
                record: Some(record),
            } => return self.replicate(cx, from, record, reply.floor),
            ReplyKind::Refused(refusal) if refusal != Refusal::Storage => {
                self.minter = None;
                self.refusals.push((from, refusal));
                if refusal != Refusal::TooManySiblings {
                    self.header.renew_id(cx);
                    return self.advance(cx);
                }
            }
            _ => {}
        }
        self.fail(cx);
        None
    }

    fn on_probe_reply(
        mut self: Box<Self>,
        cx: &mut OpCx<'_>,
        from: NodeId,
        kind: &ReplyKind,
    ) -> Option<NextAttempt> {
        self.probes.observe_latency(cx, from);
        let is_ready = *kind != ReplyKind::Refused(Refusal::Overloaded)
            && cx.now.mono < self.header.request.deadline
            && self.candidates(cx).iter().any(|it| it.node == from);
        if is_ready {
            self.mint_on(cx, from);
        } else if self.probes.on_refusal(from) {
            return self.advance(cx);
        }
        self.arm(cx);
        Some(NextAttempt::Forward(self))
    }

    /// Returns `None` if the write has failed.
    pub(super) fn on_timer(mut self: Box<Self>, cx: &mut OpCx<'_>) -> Option<NextAttempt> {
        for (node, since) in self.probes.pending_since() {
            let waited = cx.now.mono.since(since);
            if waited >= cx.latency.hedge_after(node) && !cx.latency.is_silent(node) {
                cx.latency.waited(node, waited);
            }
        }
        let candidates = self.candidates(cx);
        if cx.now.mono < self.header.request.deadline
            && candidates.iter().all(|it| self.probes.has_asked(it.node))
        {
            for candidate in candidates {
                self.probes.ask(cx, &self.header.request, candidate.node);
            }
            self.probes.back_off(cx, 1);
        }
        self.advance(cx)
    }

    fn advance(mut self: Box<Self>, cx: &mut OpCx<'_>) -> Option<NextAttempt> {
        if cx.now.mono < self.header.request.deadline && self.choose_minter(cx) == Step::Wait {
            return Some(NextAttempt::Forward(self));
        }
        self.fail(cx);
        None
    }

    /// Replicates the set that `minter` has stored, and has read at `floor`.
    fn replicate(
        mut self,
        cx: &mut OpCx<'_>,
        minter: NodeId,
        record: Record,
        floor: Hlc,
    ) -> Option<NextAttempt> {
        let Some(bucket) = self.bucket(cx) else {
            self.fail(cx);
            return None;
        };
        let (request, ring) = (&mut self.header.request, cx.topo.ring_version());
        let acked = (request.ring == ring).then_some(minter);
        request.ring = ring;
        self.header.renew_id(cx);
        let plan = cx.put_plan(bucket, &self.key, self.options);
        let mut put = Put::new(cx, self.header, self.key, record, &plan, self.options);
        put.replicate(cx, plan, acked, floor);
        for node in put.awaited() {
            let op = put.header.request.op;
            cx.latency.writes.on_sent(node, op, cx.now.mono);
        }
        Some(NextAttempt::Replicate(Box::new(put)))
    }
}
