//! Drives the procedures of transactions: starts their calls and tasks, and passes results back.

use std::collections::{BTreeSet, VecDeque};
use std::mem::{swap, take};
use std::sync::Arc;

use bytes::Bytes;
use torc_ring::{BucketId, Feature, NodeId};

use crate::io::client::ClientError;
use crate::io::program::{Decoder, Evaluation};
use crate::shard::coordinator::Coordinator;
use crate::shard::coordinator::context::{OpCx, OpHeader, OpKind, ReadRecipient};
use crate::shard::coordinator::lines::Lines;
use crate::shard::coordinator::op::Op;
use crate::shard::coordinator::procedure::Procedure;
use crate::shard::coordinator::recovery::Recoveries;
use crate::shard::coordinator::register::RegisterOp;
use crate::shard::coordinator::register::intent::Settle;
use crate::shard::coordinator::transaction::calls::{Call, CallResult};
use crate::shard::coordinator::transaction::task::{Shared, Task, Wake};
use crate::shard::coordinator::transaction::work::Batch;
use crate::shard::coordinator::transaction::{run, settle};
use crate::shard::effects::RequestHeader;
use crate::wire::message::OpId;
use crate::wire::register::ProposerRequest;

/// This many settling tasks count as one request against the shard's limit.
const SETTLES_PER_REQUEST: usize = 4;

/// The results of calls, by their operation ids.
type Results = VecDeque<(OpId, CallResult)>;

/// The transactions of a shard.
#[derive(Debug, Default)]
pub(super) struct Transactions {
    pub(super) shared: Shared,
    pub(super) decoder: Option<Arc<dyn Decoder>>,
    /// The origins of the delegated programs that are here.
    pub(super) origins: BTreeSet<(NodeId, OpId)>,
    settling: usize,
    pub(super) recoveries: Recoveries,
    pub(super) lines: Lines,
}

impl Transactions {
    /// Returns the number of requests that the work after the responses counts as.
    pub(super) fn load(&self) -> usize {
        self.settling / SETTLES_PER_REQUEST
    }

    /// Forgets an operation that has ended.
    pub(super) fn remove(&mut self, op: &Op) {
        match op {
            Op::Member(member) => {
                self.lines.remove(member);
                if let Some(origin) = member.origin {
                    self.origins.remove(&origin.address);
                }
            }
            Op::Task(task) if task.settling.is_some() => self.settling -= 1,
            Op::Task(task) => self.shared.forget(task),
            _ => {}
        }
    }
}

impl Coordinator {
    /// Returns whether any transaction is being settled.
    pub(crate) fn is_settling(&self) -> bool {
        self.transactions.settling > 0
    }

    /// Starts to settle an attempt. `waiter` is a blocked operation that gets the verdict.
    pub(super) fn start_settle(
        &mut self,
        cx: &mut OpCx<'_>,
        bucket: BucketId,
        trace: Bytes,
        settle: Settle,
        waiter: Option<OpId>,
    ) -> OpId {
        let mut task = Task::new(cx, bucket, trace);
        task.settling = Some(settle);
        self.transactions.settling += 1;
        self.add_task(cx, Procedure::new(cx, task, |it| settle::run(it, waiter)))
    }

    pub(super) fn start_batch(
        &mut self,
        cx: &mut OpCx<'_>,
        bucket: BucketId,
        trace: Bytes,
        batch: Batch,
    ) {
        let mut task = Task::new(cx, bucket, trace);
        task.members = batch.jobs.iter().map(|job| job.member).collect();
        self.add_task(cx, Procedure::new(cx, task, |it| run::run(it, batch)));
    }

    pub(super) fn add_task(&mut self, cx: &mut OpCx<'_>, task: Box<Procedure<Task>>) -> OpId {
        let id = task.header.request.op;
        self.ops.insert(id, Op::Task(task));
        self.resume_task(cx, id, None);
        id
    }

    pub(crate) fn on_evaluated(&mut self, cx: &mut OpCx<'_>, evaluation: Box<Evaluation>) {
        self.resume_task(cx, evaluation.task, Some(Wake::Evaluated(evaluation)));
    }

    pub(super) fn on_call(&mut self, cx: &mut OpCx<'_>, id: OpId, call: OpId, result: CallResult) {
        if let Some(event) = self.finish_call(id, call, result) {
            self.resume_task(cx, id, Some(event));
        }
    }

    /// Passes an event to a task, and then the results of the calls that are refused in turn.
    pub(super) fn resume_task(&mut self, cx: &mut OpCx<'_>, id: OpId, event: Option<Wake>) {
        let mut refused = self.step_task(cx, id, event);
        while let Some((call, result)) = refused.pop_front() {
            if let Some(event) = self.finish_call(id, call, result) {
                refused.extend(self.step_task(cx, id, Some(event)));
            }
        }
    }

    /// Returns the event for a call's result, unless the call was cancelled or its task has ended.
    fn finish_call(&mut self, id: OpId, call: OpId, result: CallResult) -> Option<Wake> {
        let Some(Op::Task(task)) = self.ops.get_mut(&id) else {
            return None;
        };
        Some(Wake::Call(task.calls.finish(call, &result)?, result))
    }

    /// Runs a task until it waits, and carries out what it asks for. Returns the calls that were refused.
    fn step_task(&mut self, cx: &mut OpCx<'_>, id: OpId, event: Option<Wake>) -> Results {
        let Some(Op::Task(task)) = self.ops.get_mut(&id) else {
            return Results::new();
        };
        swap(&mut task.shared, &mut self.transactions.shared);
        let is_done = task.resume(cx, event).is_ready();
        swap(&mut task.shared, &mut self.transactions.shared);
        assert!(!is_done || task.calls.is_empty(), "a task ends its calls");
        assert!(
            is_done || !task.calls.is_empty() || task.header.wake.is_some(),
            "every wait has a deadline"
        );

        let (bucket, trace) = (task.header.bucket, task.header.request.trace.clone());
        let (mut actions, calls) = (take(&mut task.actions), task.calls.start(cx, bucket));
        if let (Some(settle), Some(Op::Task(task))) = (&mut actions.settle, self.ops.get(&id))
            && cx.topo.supports(Feature::LargeClusters)
        {
            settle.awaited = self.awaited_keys(&task.members, &settle.keys);
        }
        for op in actions.cancelled.into_iter().chain(is_done.then_some(id)) {
            self.end_op(cx, op);
        }
        if let Some(settle) = actions.settle {
            self.start_settle(cx, bucket, trace.clone(), settle, None);
        }
        let (mut refused, mut holding) = (Results::new(), BTreeSet::<NodeId>::new());
        for (op, call) in calls {
            match start_call(cx, id, op, bucket, &trace, call) {
                Ok(started) => {
                    holding.extend(started.holding_nodes());
                    self.insert(cx, op, Op::Register(started));
                }
                Err(error) => refused.push_back((op, Err(error))),
            }
        }
        if !holding.is_empty()
            && let Some(Op::Task(task)) = self.ops.get_mut(&id)
        {
            task.calls.holding_nodes.extend(holding);
        }
        for batch in actions.groups {
            self.start_batch(cx, bucket, trace.clone(), batch);
        }
        self.report_resumed(cx, &actions.resumed);
        self.finish_members(cx, actions.members);
        if let Some((waiter, verdict)) = actions.verdict {
            self.update_register(cx, waiter, |op, cx| op.on_verdict(cx, verdict));
        }
        refused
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
