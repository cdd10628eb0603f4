//! The Paxos proposer of consensus registers: queues each key's requests and decides them in batches.
//!
//! Any node may propose for any key. Coordinators prefer the same replica only to avoid conflicts, and so that it can
//! reuse its last ballot and skip the prepare phase. No ballot survives a ring version change.

use std::collections::BTreeMap;

use torc_ring::{BucketId, Feature, NodeId};

use self::cache::{BallotCache, Cached};
use self::leases::Leases;
use self::proposal::{Deferral, Proposal};
use self::queue::Waiter;
use self::stragglers::Stragglers;
use self::turns::Turns;
use crate::conflict::register::TxnRequest;
use crate::io::store::{Found, Query, ReadId, StoreError};
use crate::mutant::Mutant;
use crate::shard::coordinator::context::OpCx;
use crate::shard::effects::Owner;
use crate::shard::local::floors::Floors;
use crate::shard::settings::ShardSettings;
use crate::types::time::Mono;
use crate::types::version::Version;
use crate::wire::message::{OpId, RecordKey, Refusal, Reply, ReplyKind, Request, RequestKind};
use crate::wire::register::{Lease, ProposerRequest, RegisterReply};

mod cache;
mod leases;
mod mutants;
mod prepare;
mod proposal;
mod queue;
mod replies;
mod stragglers;
mod turns;

/// The proposer of all registers in a shard.
#[derive(Debug)]
pub(crate) struct Proposer {
    /// By the operation id of their current phase.
    proposals: BTreeMap<OpId, Box<Proposal>>,
    by_key: BTreeMap<RecordKey, OpId>,
    queued_bytes: usize,
    cache: BallotCache,
    stragglers: Stragglers,
    turns: Turns,
    leases: Leases,
    /// The proposals that wait for this replica's copy of their register.
    reads: BTreeMap<ReadId, OpId>,
}

impl Proposer {
    pub(crate) fn new(settings: &ShardSettings) -> Self {
        Self {
            proposals: BTreeMap::new(),
            by_key: BTreeMap::new(),
            queued_bytes: 0,
            cache: BallotCache::new(settings.ballot_cache_bytes),
            stragglers: Stragglers::default(),
            turns: Turns::default(),
            leases: Leases::default(),
            reads: BTreeMap::new(),
        }
    }

    /// Handles a request that a coordinator has forwarded.
    pub(crate) fn on_request(
        &mut self,
        cx: &mut OpCx<'_>,
        floors: &Floors,
        node: NodeId,
        request: Request,
    ) {
        let Request {
            op,
            ring,
            remaining_us,
            trace,
            kind: RequestKind::Proposer { key, request },
        } = request
        else {
            return;
        };
        let is_known = cx.topo.has_registers(key.bucket);
        let current = self.by_key.get(&key).copied();
        let proposal = current.and_then(|id| self.proposals.get_mut(&id));
        let serving = proposal.and_then(|proposal| {
            let is_queued = proposal.on_repeat((node, op), remaining_us == 0, cx.now.mono)?;
            Some((is_queued, proposal.is_deferred()))
        });
        let in_progress = serving.is_some();
        let reply = if ring != cx.topo.ring_version() || !cx.topo.serving || !is_known {
            ReplyKind::Refused(outdated(cx))
        } else if serving.is_some_and(|(is_queued, _)| is_queued) {
            ReplyKind::Register(RegisterReply::Queued)
        } else if serving.is_some_and(|(_, is_deferred)| is_deferred)
            && self.turns.is_moving(key.bucket, cx.now.mono)
            && cx.topo.supports(Feature::ProposerTurns)
        {
            ReplyKind::Register(RegisterReply::Waiting)
        } else if in_progress || request == ProposerRequest::Probe {
            ReplyKind::Register(RegisterReply::InProgress(in_progress))
        } else if let Some(reply) = mutants::drop_resolve(cx.topo, &request) {
            ReplyKind::Register(reply)
        } else if !cx.topo.clock_fit {
            ReplyKind::Refused(Refusal::ClockDrift)
        } else if !cx
            .topo
            .settings
            .admits_queued(self.queued_bytes, request.weight())
        {
            ReplyKind::Refused(Refusal::Overloaded)
        } else {
            let request = match request {
                ProposerRequest::AbortIfIdle(id, priority)
                    if self.leases.has_priority(priority) =>
                {
                    TxnRequest::Status(id).into()
                }
                ProposerRequest::AbortIfIdle(id, _) => TxnRequest::Abort(id).into(),
                ProposerRequest::Hold { lease, .. } => {
                    self.leases.renew(cx, node, lease, Some(&key));
                    request
                }
                request => request,
            };
            let deadline = cx.now.mono.plus(remaining_us.into());
            let waiter = Waiter::new(cx.now.mono, node, op, deadline, request);
            let running = current.and_then(|id| self.take(id));
            let mut proposal = running.unwrap_or_else(|| {
                let must_size = self.proposals.len() >= cx.topo.settings.unsized_rounds_max;
                let (key, cached) = match self.cache.take(&key) {
                    Some((key, cached)) => (key, Some(cached)),
                    None => (key.detached(), None),
                };
                // The acceptors would reject a ballot that they have closed.
                let close = floors.ballot_close(cx.topo.tree_of(&key));
                let cached = cached.filter(|it| it.ballot().hlc > close);
                Box::new(Proposal::new(cx, key, trace.0, cached, must_size))
            });
            proposal.enqueue(cx, waiter);
            self.put_back(cx, proposal);
            return self.end_leases(cx);
        };
        cx.fx.respond(node, op, ring, reply);
    }

    /// Extends or ends a coordinator's lease.
    pub(crate) fn on_renew(&mut self, cx: &mut OpCx<'_>, node: NodeId, lease: Lease) {
        self.leases.renew(cx, node, lease, None);
        self.end_leases(cx);
    }

    /// Releases the holds of the leases that have ended.
    fn end_leases(&mut self, cx: &mut OpCx<'_>) {
        while let Some((lease, keys)) = self.leases.pop_ended(cx) {
            for key in keys {
                if let Some(mut proposal) =
                    self.by_key.get(&key).copied().and_then(|op| self.take(op))
                {
                    proposal.release(cx, lease);
                    self.put_back(cx, proposal);
                }
            }
        }
    }

    /// Returns whether replies to this operation belong here.
    pub(crate) fn awaits(&self, op: OpId) -> bool {
        self.proposals.contains_key(&op) || self.stragglers.key(op).is_some()
    }

    pub(crate) fn bucket_of(&self, op: OpId) -> Option<BucketId> {
        Some(self.proposals.get(&op)?.key().bucket)
    }

    pub(crate) fn on_reply(&mut self, cx: &mut OpCx<'_>, from: NodeId, reply: Reply) {
        let op = reply.op;
        if let Some(mut proposal) = self.take(op) {
            if let Some(round) = proposal.on_reply(cx, from, reply) {
                self.stragglers.add(cx, round);
            }
            return self.put_back(cx, proposal);
        }
        // An acceptor that has promised a higher ballot rejects every update until the next prepare.
        if let ReplyKind::Register(RegisterReply::Rejected(rival)) = reply.kind
            && let Some(key) = self.stragglers.key(op).cloned()
        {
            self.on_outbid(&key, rival);
        }
        let is_accepted = reply.kind == ReplyKind::Register(RegisterReply::Accepted);
        self.stragglers.on_reply(cx, op, from, is_accepted);
    }

    /// Handles this replica's copy of a register.
    pub(crate) fn on_read(
        &mut self,
        cx: &mut OpCx<'_>,
        id: ReadId,
        result: &Result<Found, StoreError>,
    ) {
        if let Some(mut proposal) = self.reads.remove(&id).and_then(|op| self.take(op)) {
            proposal.on_own_register(cx, result.as_ref().ok().and_then(Found::record));
            self.put_back(cx, proposal);
        }
    }

    pub(crate) fn housekeeping(&mut self, cx: &mut OpCx<'_>) {
        self.stragglers.housekeeping(cx);
    }

    /// Returns the acceptors that have not accepted a chosen state yet, each with the time when it was chosen.
    pub(crate) fn unreplicated(&self) -> impl Iterator<Item = (NodeId, Mono)> {
        self.stragglers.unreplicated()
    }

    /// Makes the key's next round prepare, unless its ballot is above `rival` by now.
    fn on_outbid(&mut self, key: &RecordKey, rival: Version) {
        if let Some(proposal) = self
            .by_key
            .get(key)
            .and_then(|op| self.proposals.get_mut(op))
        {
            proposal.on_outbid(rival);
        } else if let Some((key, cached)) = self.cache.take(key)
            && cached.ballot() > rival
        {
            self.cache.insert(key, cached);
        }
    }

    pub(crate) fn on_timer(&mut self, cx: &mut OpCx<'_>, op: OpId) {
        if self.leases.is_timer(op) {
            self.end_leases(cx);
        } else if let Some(mut proposal) = self.take(op) {
            proposal.on_timer(cx);
            self.put_back(cx, proposal);
        }
    }

    /// Drops all work and ballots. Coordinators forward their requests again under the new ring version.
    pub(crate) fn on_new_ring(&mut self, cx: &mut OpCx<'_>) {
        let refusal = ReplyKind::Refused(outdated(cx));
        for mut proposal in std::mem::take(&mut self.proposals).into_values() {
            proposal.abort(cx, &refusal);
        }
        self.by_key.clear();
        self.reads.clear();
        self.turns = Turns::default();
        self.queued_bytes = 0;
        if !cx.topo.has(Mutant::BallotSurvivesConfig) {
            self.cache.clear();
        }
    }

    fn take(&mut self, op: OpId) -> Option<Box<Proposal>> {
        let proposal = self.proposals.remove(&op)?;
        self.queued_bytes -= proposal.queued_bytes();
        Some(proposal)
    }

    /// Stores a proposal, and starts the large rounds whose turn has come.
    fn put_back(&mut self, cx: &mut OpCx<'_>, proposal: Box<Proposal>) {
        let (bucket, bytes_max) = (
            proposal.key().bucket,
            cx.topo.settings.large_rounds_bytes_max,
        );
        self.store(cx, proposal);
        while let Some(op) = self.turns.next(bucket, bytes_max) {
            if let Some(mut next) = self.take(op) {
                self.turns.begin(bucket, next.on_turn(cx));
                self.store(cx, next);
            }
        }
        assert_eq!(
            self.proposals.len(),
            self.by_key.len(),
            "a register has one proposal"
        );
        assert!(
            self.queued_bytes == 0 || !self.proposals.is_empty(),
            "only waiting requests count"
        );
    }

    fn store(&mut self, cx: &mut OpCx<'_>, mut proposal: Box<Proposal>) {
        let key = proposal.key().clone();
        if let Some((bytes, has_succeeded)) = proposal.take_ended_turn() {
            self.turns
                .end(key.bucket, bytes, has_succeeded.then_some(cx.now.mono));
        }
        if let Some(op) = proposal.current_op() {
            match proposal.take_deferral() {
                Some(Deferral::Read) => {
                    let read = cx.fx.read(Owner::Proposer, Query::Record(key.clone()));
                    self.reads.insert(read, op);
                }
                Some(Deferral::Turn) => self.turns.wait(key.bucket, op, cx.now.mono),
                None => {}
            }
            self.queued_bytes += proposal.queued_bytes();
            self.by_key.insert(key, op);
            self.proposals.insert(op, proposal);
        } else {
            self.by_key.remove(&key);
            if let Some(chosen) = proposal.take_chosen() {
                self.cache.insert(key, Cached::Chosen(chosen));
            }
        }
    }
}

fn outdated(cx: &OpCx<'_>) -> Refusal {
    let config = cx
        .topo
        .view
        .as_ref()
        .map(|view| view.config.version)
        .unwrap_or_default();
    Refusal::RingVersion { config }
}
