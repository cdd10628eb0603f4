//! Runs groups of transactions or programs, and the tasks that settle them. `docs/protocol.md`, section 9, has the rules.
//!
//! A task works through calls: register operations of this shard, on keys of any shard. They fail over, restart
//! under a new ring and wait for intents by themselves.
//!
//! Invariant: a task gets exactly one result for each call that it has not cancelled.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use torc_ring::{BucketId, NodeId, Token};

use self::calls::{Call, Calls};
use self::group::Group;
use self::holder::{ChangingKeys, ContendedKeys};
use self::line::Lines;
pub(super) use self::line::Member;
use self::recovery::Recoveries;
use self::settle::Settling;
pub(super) use self::work::Work;
use crate::io::client::{ClientError, ClientReply};
use crate::io::program::Evaluation;
use crate::io::shard::Event;
use crate::io::transaction::TxnEvent;
use crate::shard::coordinator::Coordinator;
use crate::shard::coordinator::context::{OpCx, OpHeader};
use crate::shard::coordinator::intent::{Abort, Settle, Verdict, backoff};
use crate::shard::coordinator::op::Op;
use crate::shard::coordinator::plan::ReadRecipient;
use crate::shard::coordinator::register::{RegisterOp, Response};
use crate::shard::effects::RequestHeader;
use crate::types::hlc::Hlc;
use crate::types::time::{Mono, SECOND};
use crate::wire::message::OpId;
use crate::wire::register::ProposerRequest;

mod calls;
mod group;
mod holder;
mod keys;
mod line;
mod plan;
mod reads;
mod recovery;
mod settle;
mod transact;
mod work;

/// Timeout of a call that no client waits for, in microseconds. Replicas settle whatever it leaves.
const SETTLE_TIMEOUT: u64 = 2 * SECOND;
/// This many settling tasks count as one request against the shard's limit.
const SETTLES_PER_REQUEST: usize = 4;

/// A register keeps the receipts of a space until its oldest attempt has ended. So slow attempts have their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum IdSpace {
    Narrow,
    Wide,
    /// The updates of the key with this token.
    Updates(Token),
}

/// What the tasks of a shard share.
#[derive(Debug, Default)]
pub(super) struct Transactions {
    /// The attempts whose coordinator may still send a Lock or a Decide.
    open_attempts: BTreeSet<(IdSpace, Hlc)>,
    settling: usize,
    recoveries: Recoveries,
    lines: Lines,
    changing: ChangingKeys,
    contended: ContendedKeys,
}

impl Transactions {
    /// Returns the number of requests that the work after the responses counts as.
    pub(super) fn load(&self) -> usize {
        self.settling / SETTLES_PER_REQUEST
    }

    /// Forgets an operation that has ended.
    pub(super) fn remove(&mut self, op: &Op) {
        match op {
            Op::Member(member) => self.lines.remove(member),
            Op::Task(task) => match &task.procedure {
                Procedure::Group(group) => {
                    if let Some(attempt) = group.open_attempt() {
                        self.open_attempts.remove(&attempt);
                    }
                }
                Procedure::Settle(_) => self.settling -= 1,
            },
            _ => {}
        }
    }
}

type CallResult = Result<Response, ClientError>;

#[derive(Debug)]
enum Procedure {
    Group(Box<Group>),
    Settle(Settling),
}

/// A group of clients' requests, or the settling of an attempt.
#[derive(Debug)]
pub(super) struct Task {
    pub(super) header: OpHeader,
    calls: Calls,
    /// The blocked operation that waits for this task's verdict.
    waiter: Option<OpId>,
    procedure: Procedure,
}

/// What a procedure asks for in one step, in this order.
#[derive(Debug, Default)]
struct Actions {
    cancels_calls: bool,
    settle: Option<Settle>,
    calls: Vec<Call>,
    #[allow(clippy::vec_box, reason = "each moves into a task")]
    groups: Vec<Box<Group>>,
    /// The outer `None` means that there is nothing to tell the waiter yet.
    #[allow(clippy::option_option, reason = "as documented")]
    verdict: Option<Option<Verdict>>,
    /// The members that are finished, each with its response, or with `None` if it is to run again alone.
    members: Vec<(OpId, Option<ClientReply>)>,
    /// The members whose snapshot has waited for its turn.
    resumed: Vec<OpId>,
    is_done: bool,
}

/// Borrowed for one step by a procedure.
struct TaskCx<'a, 'cx> {
    cx: &'a mut OpCx<'cx>,
    header: &'a mut OpHeader,
    open_attempts: &'a mut BTreeSet<(IdSpace, Hlc)>,
    changing: &'a mut ChangingKeys,
    contended: &'a mut ContendedKeys,
    calls: &'a Calls,
    actions: Actions,
}

impl TaskCx<'_, '_> {
    fn call(
        &mut self,
        tag: usize,
        key: &Bytes,
        request: impl Into<ProposerRequest>,
        deadline: Mono,
    ) {
        self.actions.calls.push(Call {
            tag,
            key: key.clone(),
            request: request.into(),
            read_priority: None,
            deadline,
        });
    }

    /// Reads a key. With a priority, the read does not pass an undecided intent.
    fn read(&mut self, tag: usize, key: &Bytes, priority: Option<Hlc>, deadline: Mono) {
        self.actions.calls.push(Call {
            tag,
            key: key.clone(),
            request: ProposerRequest::Read,
            read_priority: priority,
            deadline,
        });
    }

    fn acceptors(&self, key: &Bytes) -> Vec<NodeId> {
        let key = self.cx.record_key(self.header.bucket, key.clone());
        self.cx.acceptors(&key).nodes().to_vec()
    }

    fn default_ttl_ms(&self) -> Option<u64> {
        self.cx
            .topo
            .view
            .as_ref()?
            .bucket(self.header.bucket)?
            .ttl_ms
    }

    fn mark_contended(&mut self, key: &[u8]) {
        self.contended
            .insert(self.header.bucket, key, self.cx.now.mono);
    }

    fn event(&mut self, event: TxnEvent) {
        self.cx.fx.event(Event::Transaction(event));
    }
}

impl Task {
    pub(super) fn on_failover(&mut self) {
        self.calls.has_failed_over = true;
    }

    /// Returns a request that the task serves, to which its slow replicas are attributed.
    pub(super) fn first_member(&self) -> Option<OpId> {
        match &self.procedure {
            Procedure::Group(group) => group.first_member(),
            Procedure::Settle(_) => None,
        }
    }

    fn settle(
        cx: &mut OpCx<'_>,
        bucket: BucketId,
        trace: Bytes,
        settle: Settle,
        waiter: Option<OpId>,
    ) -> Box<Self> {
        Self::new(
            cx,
            bucket,
            trace,
            waiter,
            Procedure::Settle(Settling::new(settle)),
        )
    }

    fn new(
        cx: &mut OpCx<'_>,
        bucket: BucketId,
        trace: Bytes,
        waiter: Option<OpId>,
        procedure: Procedure,
    ) -> Box<Self> {
        let request = RequestHeader {
            op: cx.fx.new_op(),
            ring: cx.topo.ring_version(),
            deadline: cx.now.mono,
            trace,
        };
        Box::new(Self {
            header: OpHeader::internal(request, bucket, cx.now.mono),
            calls: Calls::default(),
            waiter,
            procedure,
        })
    }
}

impl Coordinator {
    /// Returns whether any transaction is being settled.
    pub(crate) fn is_settling(&self) -> bool {
        self.transactions.settling > 0
    }

    pub(super) fn start_settle(
        &mut self,
        cx: &mut OpCx<'_>,
        bucket: BucketId,
        trace: Bytes,
        settle: Settle,
        waiter: Option<OpId>,
    ) {
        let task = Task::settle(cx, bucket, trace, settle, waiter);
        self.add_task(cx, task);
    }

    fn add_task(&mut self, cx: &mut OpCx<'_>, task: Box<Task>) {
        let id = task.header.request.op;
        self.transactions.settling += usize::from(matches!(task.procedure, Procedure::Settle(_)));
        self.ops.insert(id, Op::Task(task));
        self.update_task(cx, id, |procedure, task| match procedure {
            Procedure::Group(group) => group.start(task),
            Procedure::Settle(settle) => settle.start(task),
        });
    }

    pub(super) fn on_task_timer(&mut self, cx: &mut OpCx<'_>, id: OpId) {
        self.update_task(cx, id, |procedure, task| {
            task.header.wake = None;
            if let Procedure::Group(group) = procedure {
                group.on_timer(task);
            }
        });
    }

    pub(crate) fn on_evaluated(&mut self, cx: &mut OpCx<'_>, evaluation: Evaluation) {
        self.update_task(cx, evaluation.task, |procedure, task| {
            if let Procedure::Group(group) = procedure {
                group.on_evaluated(task, evaluation);
            }
        });
    }

    pub(super) fn withdraw_members(
        &mut self,
        cx: &mut OpCx<'_>,
        id: OpId,
        members: &BTreeSet<OpId>,
    ) {
        self.update_task(cx, id, |procedure, task| {
            if let Procedure::Group(group) = procedure {
                group.withdraw(task, members);
            }
        });
    }

    pub(super) fn on_call(&mut self, cx: &mut OpCx<'_>, id: OpId, call: OpId, result: CallResult) {
        self.end_calls(cx, id, VecDeque::from([(call, result)]));
    }

    /// Passes results to a task, and then those of the calls that are refused in turn.
    fn end_calls(
        &mut self,
        cx: &mut OpCx<'_>,
        id: OpId,
        mut results: VecDeque<(OpId, CallResult)>,
    ) {
        while let Some((call, result)) = results.pop_front()
            && let Some(Op::Task(task)) = self.ops.get_mut(&id)
        {
            if let Some(tag) = task.calls.finish(call, &result) {
                results.extend(self.step_task(cx, id, |procedure, task| match procedure {
                    Procedure::Group(group) => group.on_result(task, tag, result),
                    Procedure::Settle(settle) => settle.on_result(task, result),
                }));
            }
        }
    }

    fn update_task(
        &mut self,
        cx: &mut OpCx<'_>,
        id: OpId,
        step: impl FnOnce(&mut Procedure, &mut TaskCx<'_, '_>),
    ) {
        let refused = self.step_task(cx, id, step);
        self.end_calls(cx, id, refused);
    }

    /// Runs one step of a task, and carries out what it asks for. Returns the calls that were refused.
    fn step_task(
        &mut self,
        cx: &mut OpCx<'_>,
        id: OpId,
        step: impl FnOnce(&mut Procedure, &mut TaskCx<'_, '_>),
    ) -> VecDeque<(OpId, CallResult)> {
        let Some(Op::Task(task)) = self.ops.get_mut(&id) else {
            return VecDeque::new();
        };
        let mut borrowed = TaskCx {
            cx,
            header: &mut task.header,
            open_attempts: &mut self.transactions.open_attempts,
            changing: &mut self.transactions.changing,
            contended: &mut self.transactions.contended,
            calls: &task.calls,
            actions: Actions::default(),
        };
        step(&mut task.procedure, &mut borrowed);
        let actions = borrowed.actions;
        let mut cancelled = Vec::new();
        if actions.cancels_calls || actions.is_done {
            cancelled = task.calls.cancel();
        }
        let calls = task.calls.start(cx, task.header.bucket, actions.calls);
        let verdict = actions
            .verdict
            .and_then(|it| Some((task.waiter.take()?, it)));
        let (bucket, trace) = (task.header.bucket, task.header.request.trace.clone());

        for call in cancelled {
            self.remove(cx, call);
        }
        if actions.is_done {
            self.remove(cx, id);
        }
        if let Some(settle) = actions.settle {
            self.start_settle(cx, bucket, trace.clone(), settle, None);
        }
        let (mut refused, mut holding) = (VecDeque::new(), BTreeSet::<NodeId>::new());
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
        for group in actions.groups {
            let task = Task::new(cx, bucket, trace.clone(), None, Procedure::Group(group));
            self.add_task(cx, task);
        }
        self.report_resumed(cx, &actions.resumed);
        self.finish_members(cx, actions.members);
        if let Some((waiter, verdict)) = verdict {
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
        header.caller.op = "transact";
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
