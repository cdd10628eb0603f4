//! Coordinates client operations across the replicas of a key, and tracks those in flight.

use std::collections::{BTreeMap, VecDeque};

use torc_ring::{BucketId, NodeId, RingVersion};

use crate::io::client::{ClientError, ClientReply, ClientRequest, RequestId};
use crate::io::shard::Event;
use crate::shard::coordinator::forward::Forward;
use crate::shard::coordinator::op::{Op, Ops};
use crate::shard::coordinator::register::RegisterOp;
use crate::shard::coordinator::request::{Class, Wake};
use crate::shard::coordinator::scheduler::Scheduler;
use crate::shard::coordinator::watch::Watch;
use crate::shard::effects::Step;
use crate::types::time::Mono;
use crate::wire::message::{OpId, RecordKey, Reply, ReplyKind};

pub(crate) mod context;
mod drive;
mod expired;
mod forward;
mod latency;
mod multi_step;
mod op;
pub(crate) mod procedure;
mod quiesce;
pub(crate) mod quorum;
pub(crate) mod range;
pub(crate) mod range_quorums;
mod register;
pub(crate) mod request;
mod resend;
mod scheduled;
mod scheduler;
mod start;
mod transaction;
mod verify;
mod watch;

pub(crate) use self::context::{OpCx, OpHeader};
pub(crate) use self::latency::Latencies;
pub(crate) use self::register::proposer::Proposer;

/// A request that waits for the clock's durable bound.
#[derive(Debug)]
pub(crate) struct Parked {
    id: RequestId,
    request: ClientRequest,
    started: Mono,
}

/// The client operations of one shard.
#[derive(Debug, Default)]
pub(crate) struct Coordinator {
    ops: Ops,
    /// Acknowledged writes that still wait for slow replicas, oldest first. May include finished ones.
    lingering: VecDeque<OpId>,
    lingering_max: usize,
    parked: VecDeque<Parked>,
    open_updates: register::OpenUpdates,
    /// Unanswered requests other than those counted below.
    open: usize,
    /// Multi-step operations in progress.
    multi_steps: usize,
    scheduler: Scheduler,
    /// Unanswered watches.
    watches: usize,
    /// The watch operations of each key.
    watched: BTreeMap<RecordKey, Vec<OpId>>,
    /// The range watch of each watcher.
    range_watches: BTreeMap<u64, OpId>,
    /// The unanswered pages of the change stream.
    streams: usize,
    /// Unanswered operations on snapshots.
    pub(crate) snapshots: usize,
    quorums: range_quorums::QuorumCache,
}

impl Coordinator {
    pub(crate) fn new(lingering_max: usize) -> Self {
        Self {
            lingering_max,
            ..Self::default()
        }
    }

    pub(crate) fn open_requests(&self) -> usize {
        self.open
            + self.multi_steps
            + self.watches
            + self.range_watches.len()
            + self.streams
            + self.snapshots
            + self.parked.len()
            + self.scheduler.requests()
    }

    /// Returns the replicas that have not acknowledged a write that has its response, each with the write's start.
    pub(crate) fn unreplicated(&self) -> impl Iterator<Item = (NodeId, Mono)> {
        let puts = self
            .lingering
            .iter()
            .filter_map(|id| match self.ops.get(id) {
                Some(Op::Put(put)) => Some(put),
                _ => None,
            });
        puts.flat_map(|put| {
            put.missed()
                .into_iter()
                .chain(put.replaced().iter().copied())
                .map(|node| (node, put.header.caller.started))
        })
    }

    /// Returns whether a write that was admitted while its bucket was writable is still in flight.
    pub(crate) fn has_writes(&self, bucket: BucketId) -> bool {
        let mut headers = self
            .ops
            .values()
            .map(Op::header)
            .chain(self.scheduler.headers());
        headers.any(|header| header.bucket == bucket && header.caller.may_write)
    }

    pub(crate) fn bucket_of(&self, op: OpId) -> Option<BucketId> {
        let header = self.ops.get(&op).map(Op::header);
        Some(header.or_else(|| self.scheduler.header(op))?.bucket)
    }

    pub(crate) fn op_ids(&self) -> Vec<OpId> {
        let scheduled = self.scheduler.headers().map(|it| it.request.op);
        let mut ids: Vec<OpId> = self.ops.keys().copied().chain(scheduled).collect();
        ids.sort_unstable();
        ids
    }

    pub(crate) fn take_parked(&mut self) -> VecDeque<Parked> {
        std::mem::take(&mut self.parked)
    }

    /// Retries a parked request, or refuses it in the last quarter of its time: a write that starts so late would
    /// probably end with an unknown outcome.
    pub(crate) fn resume(&mut self, cx: &mut OpCx<'_>, parked: Parked) {
        let Parked {
            id,
            request,
            started,
        } = parked;
        let kept = request.deadline.since(started) / 4;
        if request.deadline.since(cx.now.mono) < kept.max(1) {
            cx.refuse(id, &request, started, ClientError::Overloaded);
        } else {
            self.on_client(cx, id, request, started);
        }
    }

    pub(crate) fn housekeeping(&mut self, now: Mono) {
        self.scheduler.housekeeping(now);
        while self
            .lingering
            .front()
            .is_some_and(|id| !self.ops.contains_key(id))
        {
            self.lingering.pop_front();
        }
    }

    pub(crate) fn on_reply(&mut self, cx: &mut OpCx<'_>, from: NodeId, mut reply: Reply) {
        if let ReplyKind::Delegation(message) = reply.kind {
            return self
                .scheduler
                .on_delegation(cx, &mut self.ops, from, reply.op, message);
        }
        if cx.topo.over_budget && reply.kind.value_mut().is_some() && self.shed_read(cx, reply.op) {
            return;
        }
        let Some(op) = self.ops.get_mut(&reply.op) else {
            return;
        };
        if matches!(op, Op::Request(op) if !op.class.follows_ring()) {
            return self.wake(cx, reply.op, Wake::Reply(from, reply));
        }
        // Ignore responses from another ring version.
        if op.header().request.ring != reply.ring {
            return;
        }
        let before = op.header().has_client();
        if let ReplyKind::Refused(refusal) = reply.kind
            && let Some(request) = op.header().caller.request
        {
            cx.fx.event(Event::ReplicaRefused(request, refusal));
        }
        let mut outcome = None;
        let step = match op {
            Op::Forward(_) => {
                return self.update_forward(cx, reply.op, |op, cx| op.on_reply(cx, from, reply));
            }
            Op::Request(_) => return self.wake(cx, reply.op, Wake::Reply(from, reply)),
            Op::RangeWatch(_) if reply.kind == ReplyKind::Changed => {
                return self.end_range_watch(cx, reply.op, ClientReply::Changed);
            }
            Op::RangeWatch(_) => return,
            Op::Put(put) => put.on_reply(cx, from, &reply.kind),
            Op::Get(get) => {
                let (step, result) = get.on_reply(cx, from, reply.floor, reply.kind);
                outcome = result.map(|result| (get.destination, result));
                step
            }
            Op::Register(_) => {
                return self.update_register(cx, reply.op, |op, cx| {
                    op.on_reply(cx, from, reply.floor, reply.kind)
                });
            }
            Op::List(list) => list.on_reply(cx, from, reply.floor, reply.kind),
            Op::Verify(verify) => verify.on_reply(cx, from, reply.floor, reply.kind),
            Op::Watch(_) => {
                return self.update_watch(cx, reply.op, |watch, cx| {
                    watch.on_reply(cx.now.mono, &reply.kind);
                });
            }
        };
        self.after(cx, reply.op, before, step);
        if let Some((destination, result)) = outcome {
            self.on_read_outcome(cx, reply.op, destination, result);
        }
    }

    pub(crate) fn on_timer(&mut self, cx: &mut OpCx<'_>, id: OpId) {
        self.report_overdue(cx, id);
        let Some(op) = self.ops.get_mut(&id) else {
            let paused = self.scheduler.on_timer(cx, &mut self.ops, id);
            return self.pass_verdicts(cx, paused);
        };
        let before = op.header().has_client();
        let mut outcome = None;
        let step = match op {
            Op::Forward(_) => return self.update_forward(cx, id, Forward::on_timer),
            Op::Request(op) => {
                op.header.wake = None;
                return self.wake(cx, id, Wake::Timer);
            }
            Op::RangeWatch(_) => return self.end_range_watch(cx, id, ClientReply::Changed),
            Op::Put(put) => put.on_timer(cx),
            Op::Get(get) => {
                let (step, result) = get.on_timer(cx);
                outcome = result.map(|result| (get.destination, result));
                step
            }
            Op::Register(_) => return self.update_register(cx, id, RegisterOp::on_timer),
            Op::List(list) => list.on_timer(cx),
            Op::Verify(verify) => verify.on_timer(cx),
            Op::Watch(_) => return self.update_watch(cx, id, |_, _| {}),
        };
        self.after(cx, id, before, step);
        if let Some((destination, result)) = outcome {
            self.on_read_outcome(cx, id, destination, result);
        }
    }

    pub(crate) fn restart(&mut self, cx: &mut OpCx<'_>, id: OpId, ring: RingVersion) {
        if matches!(self.ops.get(&id), Some(Op::Request(op)) if !op.class.follows_ring()) {
            return;
        }
        let Some(bucket_id) = self.bucket_of(id) else {
            return;
        };
        let bucket = cx
            .topo
            .view
            .as_ref()
            .and_then(|view| view.bucket(bucket_id))
            .cloned();
        let Some(bucket) = bucket else {
            self.abandon(cx, id);
            return;
        };
        match self.ops.get_mut(&id) {
            // The client has its response. Replicas that lack the write get hints, which handle ring changes.
            Some(Op::Put(put)) if put.lingers() => self.end_op(cx, id),
            Some(Op::Put(put)) => {
                let plan = cx.put_plan(&bucket, &put.key, put.options);
                put.restart(cx, ring, plan);
            }
            Some(Op::Get(get)) => get.restart(cx, ring, &bucket),
            Some(Op::List(list)) => list.restart(cx, ring, &bucket),
            Some(Op::Verify(verify)) => verify.restart(cx, ring, &bucket),
            Some(Op::Register(op)) => op.restart(cx),
            Some(Op::Watch(_)) => self.update_watch(cx, id, |watch, cx| watch.restart(cx.now.mono)),
            Some(Op::RangeWatch(_)) => self.end_range_watch(cx, id, ClientReply::Changed),
            Some(Op::Request(op)) => {
                op.header.request.ring = ring;
                self.wake(cx, id, Wake::NewRing(Box::new(bucket)));
            }
            // A forwarded write keeps waiting for the replica that it was sent to.
            Some(Op::Forward(_)) | None => {}
        }
    }

    /// Cancels a request that its client has abandoned. A watch or a page of changes ends, and a multi-step operation
    /// starts no further step. Other operations end soon anyway.
    pub(crate) fn cancel(&mut self, cx: &mut OpCx<'_>, request: RequestId) {
        let found = self.ops.iter().find(|(_, op)| match op {
            Op::Watch(watch) => watch.serves(request),
            Op::Request(op) if matches!(op.class, Class::MultiStep | Class::Changes) => {
                op.header.caller.request == Some(request)
            }
            _ => false,
        });
        match found {
            Some((&id, Op::Request(op))) => {
                if let Some(count) = self.count_of(op.class) {
                    *count -= 1;
                }
                self.end_op(cx, id);
            }
            Some((&id, _)) => self.update_watch(cx, id, |watch, _| watch.cancel(request)),
            None => {}
        }
    }

    /// Begins graceful shutdown: watches return their last known state, and replicas that still lack an
    /// acknowledged write get their hints now.
    pub(crate) fn stop(&mut self, cx: &mut OpCx<'_>) {
        let watches: Vec<OpId> = self.watched.values().flatten().copied().collect();
        for id in watches {
            self.update_watch(cx, id, Watch::finish);
        }
        for id in std::mem::take(&mut self.range_watches).into_values() {
            self.end_range_watch(cx, id, ClientReply::Failed(ClientError::NotReady));
        }
        for id in self.op_ids() {
            if matches!(self.ops.get(&id), Some(Op::Request(op)) if op.class == Class::Changes) {
                self.wake(cx, id, Wake::Stop);
            }
        }
        // Delegated programs go back to their origins from now on.
        self.scheduler.set_decoder(None);
        // Writes acknowledged from now on do not wait for slow replicas either.
        self.lingering_max = 0;
        self.bound_lingering(cx);
    }

    /// Updates the counters and queues after an operation has handled an event.
    fn after(&mut self, cx: &mut OpCx<'_>, id: OpId, waited: bool, step: Step) {
        let Some(op) = self.ops.get(&id) else { return };
        if waited && !op.header().has_client() {
            self.open = self.open.saturating_sub(1);
            if step == Step::Wait {
                self.lingering.push_back(id);
                self.bound_lingering(cx);
            }
        }
        if step == Step::Done {
            self.end_op(cx, id);
        }
    }

    /// Fails a read whose value does not fit into the memory budget. Returns false for other operations.
    fn shed_read(&mut self, cx: &mut OpCx<'_>, id: OpId) -> bool {
        let (destination, header) = match self.ops.get_mut(&id) {
            Some(Op::Get(get)) => (get.destination, &mut get.header),
            Some(Op::Register(op)) if op.header.caller.op == context::OpKind::Get => {
                (op.destination, &mut op.header)
            }
            _ => return false,
        };
        let waited = header.has_client();
        header.respond(cx, 0, ClientReply::Failed(ClientError::Overloaded));
        cx.fx.event(Event::Shed { reason: "bodies" });
        self.after(cx, id, waited, Step::Done);
        self.on_read_outcome(cx, id, destination, Err(ClientError::Overloaded));
        true
    }

    /// Ends an operation. A write leaves hints for the replicas that missed it.
    fn end_op(&mut self, cx: &mut OpCx<'_>, id: OpId) {
        let Some(mut op) = self.ops.remove(&id) else {
            return;
        };
        op.header_mut().disarm(cx);
        if let Op::Register(op) = &op {
            self.open_updates.close(op);
        }
        if let Op::Put(put) = op {
            put.leave_hints(cx);
        }
    }

    /// Bounds the writes that wait for slow replicas, by turning the oldest into hints early.
    fn bound_lingering(&mut self, cx: &mut OpCx<'_>) {
        while self.lingering.len() > self.lingering_max {
            let Some(id) = self.lingering.pop_front() else {
                return;
            };
            if matches!(self.ops.get(&id), Some(Op::Put(put)) if put.lingers()) {
                self.end_op(cx, id);
            }
        }
    }

    /// Fails an operation whose bucket was deleted.
    fn abandon(&mut self, cx: &mut OpCx<'_>, id: OpId) {
        self.update_watch(cx, id, |watch, cx| watch.fail(cx, ClientError::NoBucket));
        self.end_range_watch(cx, id, ClientReply::Failed(ClientError::NoBucket));
        let mut op = match self.ops.remove(&id) {
            None => return self.scheduler.abandon(cx, id),
            Some(Op::Request(mut op)) => {
                return self.end_request(cx, &mut op, Err(ClientError::NoBucket));
            }
            Some(op) => op,
        };
        if op.header().has_client() {
            self.open = self.open.saturating_sub(1);
        }
        op.header_mut().disarm(cx);
        match op {
            Op::Register(mut op) => {
                self.open_updates.close(&op);
                op.fail(cx);
            }
            Op::Forward(mut forward) => forward.fail(cx),
            Op::Put(mut put) => put.abandon(cx),
            mut op => op
                .header_mut()
                .respond(cx, 0, ClientReply::Failed(ClientError::NoBucket)),
        }
    }

    /// Tracks an operation that has started.
    fn insert(&mut self, cx: &mut OpCx<'_>, id: OpId, op: Op) {
        match op {
            Op::Watch(watch) => self.add_watch(cx, watch),
            Op::RangeWatch(watch) => self.add_range_watch(cx, watch),
            Op::Request(op) => self.add_request(cx, op),
            op => {
                self.open += usize::from(op.header().has_client());
                self.ops.insert(id, op);
            }
        }
    }
}
