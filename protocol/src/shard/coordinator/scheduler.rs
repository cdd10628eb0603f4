//! Schedules a shard's transactions and programs, so that those on busy keys share work instead of aborting each other.
//!
//! A client's request is a *member*. It waits in the [`queues`] of its keys, or is sent to their home by [`delegation`]. A
//! *task* then runs a group of members. Its *calls* are register operations, which the coordinator runs like a client's.
//!
//! Invariant: scheduling only avoids conflicts. Safety comes from each group's commit.

mod delegation;
mod queues;
mod recovery;
mod withdrawal;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::{swap, take};
use std::sync::Arc;

use bytes::Bytes;
use torc_ring::{BucketId, Feature, NodeId};

use self::queues::Queues;
use self::recovery::Recoveries;
use crate::io::client::{ClientError, ClientReply};
use crate::io::program::{Decoder, Evaluation};
use crate::shard::coordinator::context::{OpCx, OpHeader, OpKind, ReadRecipient};
use crate::shard::coordinator::op::{Op, Ops};
use crate::shard::coordinator::procedure::Procedure;
use crate::shard::coordinator::register::RegisterOp;
use crate::shard::coordinator::register::intent::{Settle, Verdict};
use crate::shard::coordinator::transaction::calls::{Call, CallResult};
use crate::shard::coordinator::transaction::task::{Shared, Task, Wake};
use crate::shard::coordinator::transaction::work::{Batch, Member};
use crate::shard::coordinator::transaction::{run, settle};
use crate::shard::effects::RequestHeader;
use crate::types::time::Mono;
use crate::wire::message::OpId;
use crate::wire::register::ProposerRequest;

/// This many settling tasks count as one request against the shard's limit.
const SETTLES_PER_REQUEST: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Scheduler {
    members: BTreeMap<OpId, Box<Member>>,
    /// The members that other shards have delegated to this one, by their origins.
    origins: BTreeSet<(NodeId, OpId)>,
    queues: Queues,
    tasks: BTreeMap<OpId, Box<Procedure<Task>>>,
    /// The number of tasks that settle an attempt.
    settling: usize,
    recoveries: Recoveries,
    shared: Shared,
    /// Without it, delegated programs go back to their origins.
    decoder: Option<Arc<dyn Decoder>>,
}

/// A task has paused, so that the operation that waits for it gets its verdict first.
#[must_use]
pub(super) struct Paused {
    pub(super) waiter: OpId,
    pub(super) verdict: Option<Verdict>,
    /// For [`Scheduler::proceed`].
    pub(super) rest: Refusals,
}

/// The refused calls of a task that it has not learned of yet.
pub(super) struct Refusals {
    task: OpId,
    calls: VecDeque<(OpId, ClientError)>,
}

impl Scheduler {
    /// Returns the number of requests, including the delegated ones that are here.
    pub(super) fn requests(&self) -> usize {
        self.members.len()
    }

    /// Returns the number of this shard's own clients that wait for a response.
    pub(super) fn clients(&self) -> usize {
        self.members.len() - self.origins.len()
    }

    /// Returns the number of requests that the work after the responses counts as.
    pub(super) fn load(&self) -> usize {
        self.settling / SETTLES_PER_REQUEST
    }

    /// Returns whether any transaction is being settled.
    pub(super) fn is_settling(&self) -> bool {
        self.settling > 0
    }

    /// Returns the headers of all members and tasks.
    pub(super) fn headers(&self) -> impl Iterator<Item = &OpHeader> {
        let members = self.members.values().map(|it| &it.header);
        members.chain(self.tasks.values().map(|it| &it.header))
    }

    pub(super) fn header(&self, id: OpId) -> Option<&OpHeader> {
        let member = self.members.get(&id).map(|it| &it.header);
        member.or_else(|| Some(&self.tasks.get(&id)?.header))
    }

    /// Returns the header of a task's first member that has not ended.
    pub(super) fn first_member(&self, task: OpId) -> Option<&OpHeader> {
        let mut members = self.tasks.get(&task)?.members.iter();
        members.find_map(|id| Some(&self.members.get(id)?.header))
    }

    pub(super) fn housekeeping(&mut self, now: Mono) {
        self.shared.expire(now);
    }

    /// Ends a member or a task whose bucket was deleted.
    pub(super) fn abandon(&mut self, cx: &mut OpCx<'_>, id: OpId) {
        if let Some(mut member) = self.remove_member(cx, id) {
            let reply = ClientReply::Failed(ClientError::NoBucket);
            member.header.respond(cx, 0, reply);
        }
        self.remove_task(cx, id);
    }

    fn remove_member(&mut self, cx: &mut OpCx<'_>, id: OpId) -> Option<Box<Member>> {
        let mut member = self.members.remove(&id)?;
        member.header.disarm(cx);
        self.queues.remove(&member);
        if let Some(origin) = member.origin {
            let was_known = self.origins.remove(&origin.address);
            assert!(was_known, "each delegated member has its own origin");
        }
        Some(member)
    }

    fn remove_task(&mut self, cx: &mut OpCx<'_>, id: OpId) {
        let Some(mut task) = self.tasks.remove(&id) else {
            return;
        };
        task.header.disarm(cx);
        if task.settling.is_some() {
            self.settling -= 1;
        } else {
            self.shared.forget(&task);
        }
    }

    /// Starts to settle an attempt, for an operation that is blocked by it.
    pub(super) fn settle_for(
        &mut self,
        cx: &mut OpCx<'_>,
        ops: &mut Ops,
        waiter: OpId,
        (bucket, trace): (BucketId, Bytes),
        settle: Settle,
    ) -> Option<Paused> {
        let id = self.add_settle(cx, bucket, trace, settle, Some(waiter));
        self.resume(cx, ops, id, None)
    }

    /// Starts to settle an attempt for which no operation waits.
    fn settle(
        &mut self,
        cx: &mut OpCx<'_>,
        ops: &mut Ops,
        bucket: BucketId,
        trace: Bytes,
        settle: Settle,
    ) -> OpId {
        let id = self.add_settle(cx, bucket, trace, settle, None);
        self.run(cx, ops, id, None);
        id
    }

    fn add_settle(
        &mut self,
        cx: &mut OpCx<'_>,
        bucket: BucketId,
        trace: Bytes,
        settle: Settle,
        waiter: Option<OpId>,
    ) -> OpId {
        let mut task = Task::new(cx, bucket, trace);
        task.settling = Some(settle);
        self.settling += 1;
        self.add_task(Procedure::new(cx, task, |it| settle::run(it, waiter)))
    }

    fn start_batch(
        &mut self,
        cx: &mut OpCx<'_>,
        ops: &mut Ops,
        bucket: BucketId,
        trace: Bytes,
        batch: Batch,
    ) {
        let mut task = Task::new(cx, bucket, trace);
        task.members = batch.jobs.iter().map(|job| job.member).collect();
        let id = self.add_task(Procedure::new(cx, task, |it| run::run(it, batch)));
        self.run(cx, ops, id, None);
    }

    fn add_task(&mut self, task: Box<Procedure<Task>>) -> OpId {
        let id = task.header.request.op;
        self.tasks.insert(id, task);
        id
    }

    pub(super) fn on_timer(
        &mut self,
        cx: &mut OpCx<'_>,
        ops: &mut Ops,
        id: OpId,
    ) -> Option<Paused> {
        let Some(task) = self.tasks.get_mut(&id) else {
            self.on_member_timer(cx, ops, id);
            return None;
        };
        task.header.wake = None;
        self.resume(cx, ops, id, Some(Wake::Timer))
    }

    pub(super) fn on_evaluated(
        &mut self,
        cx: &mut OpCx<'_>,
        ops: &mut Ops,
        evaluation: Box<Evaluation>,
    ) {
        self.run(cx, ops, evaluation.task, Some(Wake::Evaluated(evaluation)));
    }

    /// Notes that one of a task's calls has gone to another proposer.
    pub(super) fn on_failover(&mut self, task: OpId) {
        if let Some(task) = self.tasks.get_mut(&task) {
            task.calls.has_failed_over = true;
        }
    }

    pub(super) fn on_call(
        &mut self,
        cx: &mut OpCx<'_>,
        ops: &mut Ops,
        task: OpId,
        call: OpId,
        result: CallResult,
    ) -> Option<Paused> {
        let event = self.finish_call(task, call, result)?;
        self.resume(cx, ops, task, Some(event))
    }

    /// Like [`Self::resume`], for a task for which no operation waits.
    fn run(&mut self, cx: &mut OpCx<'_>, ops: &mut Ops, task: OpId, event: Option<Wake>) {
        let paused = self.resume(cx, ops, task, event);
        assert!(paused.is_none(), "only a task with a waiter has a verdict");
    }

    /// Passes an event to a task, and then the refusals of its calls.
    fn resume(
        &mut self,
        cx: &mut OpCx<'_>,
        ops: &mut Ops,
        task: OpId,
        event: Option<Wake>,
    ) -> Option<Paused> {
        let mut rest = Refusals {
            task,
            calls: VecDeque::new(),
        };
        match self.step(cx, ops, event, &mut rest) {
            Some((waiter, verdict)) => Some(Paused {
                waiter,
                verdict,
                rest,
            }),
            None => self.proceed(cx, ops, rest),
        }
    }

    /// Passes refusals to their task, and those that follow in turn.
    pub(super) fn proceed(
        &mut self,
        cx: &mut OpCx<'_>,
        ops: &mut Ops,
        mut rest: Refusals,
    ) -> Option<Paused> {
        loop {
            let (call, error) = rest.calls.pop_front()?;
            if let Some(event) = self.finish_call(rest.task, call, Err(error))
                && let Some((waiter, verdict)) = self.step(cx, ops, Some(event), &mut rest)
            {
                return Some(Paused {
                    waiter,
                    verdict,
                    rest,
                });
            }
        }
    }

    /// Returns the event for a call's result, unless the call was cancelled or its task has ended.
    fn finish_call(&mut self, task: OpId, call: OpId, result: CallResult) -> Option<Wake> {
        let tag = self.tasks.get_mut(&task)?.calls.finish(call, &result)?;
        Some(Wake::Call(tag, result))
    }

    /// Runs a task until it waits, and carries out what it asks for. Returns its waiter and its verdict, once it has one.
    fn step(
        &mut self,
        cx: &mut OpCx<'_>,
        ops: &mut Ops,
        event: Option<Wake>,
        refusals: &mut Refusals,
    ) -> Option<(OpId, Option<Verdict>)> {
        let id = refusals.task;
        let task = self.tasks.get_mut(&id)?;
        swap(&mut task.shared, &mut self.shared);
        let is_done = task.resume(cx, event).is_ready();
        swap(&mut task.shared, &mut self.shared);
        assert!(!is_done || task.calls.is_empty(), "a task ends its calls");
        assert!(
            is_done || !task.calls.is_empty() || task.header.wake.is_some(),
            "every wait has a deadline"
        );

        let (bucket, trace) = (task.header.bucket, task.header.request.trace.clone());
        let (mut actions, calls) = (take(&mut task.actions), task.calls.start(cx, bucket));
        if let Some(settle) = &mut actions.settle
            && cx.topo.supports(Feature::LargeClusters)
        {
            settle.awaited = self.awaited_keys(&self.tasks[&id].members, &settle.keys);
        }
        for call in actions.cancelled {
            if let Some(mut op) = ops.remove(&call) {
                op.header_mut().disarm(cx);
            }
        }
        if is_done {
            self.remove_task(cx, id);
        }
        if let Some(settle) = actions.settle {
            self.settle(cx, ops, bucket, trace.clone(), settle);
        }
        let mut holding = BTreeSet::<NodeId>::new();
        for (op, call) in calls {
            match start_call(cx, id, op, bucket, &trace, call) {
                Ok(started) => {
                    holding.extend(started.holding_nodes());
                    ops.insert(op, Op::Register(started));
                }
                Err(error) => refusals.calls.push_back((op, error)),
            }
        }
        if !holding.is_empty()
            && let Some(task) = self.tasks.get_mut(&id)
        {
            task.calls.holding_nodes.extend(holding);
        }
        for batch in actions.groups {
            self.start_batch(cx, ops, bucket, trace.clone(), batch);
        }
        self.report_resumed(cx, &actions.resumed);
        self.finish_members(cx, ops, actions.members);
        actions.verdict
    }
}

fn start_call(
    cx: &mut OpCx<'_>,
    task: OpId,
    op: OpId,
    bucket: BucketId,
    trace: &Bytes,
    call: Call,
) -> Result<Box<RegisterOp>, ClientError> {
    if cx
        .topo
        .view
        .as_ref()
        .and_then(|it| it.bucket(bucket))
        .is_none()
    {
        return Err(ClientError::NoBucket);
    }
    let request = RequestHeader {
        op,
        ring: cx.topo.ring_version(),
        deadline: call.deadline,
        trace: trace.clone(),
    };
    let mut header = OpHeader::internal(request, bucket, cx.now.mono);
    let (key, destination) = (cx.record_key(bucket, call.key), ReadRecipient::Task(task));
    // A hold returns a value too, and is shed like a read.
    if !matches!(
        call.request,
        ProposerRequest::Read | ProposerRequest::Hold { .. }
    ) {
        header.caller.op = OpKind::Transact;
    }
    RegisterOp::call(
        cx,
        header,
        key,
        destination,
        call.request,
        call.read_priority,
    )
}
