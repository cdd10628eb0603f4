//! Runs transactions, and the tasks that settle them. `docs/protocol.md`, section 9, has the rules.
//!
//! A task works through calls: register operations of this shard, on keys of any shard. They fail over, restart
//! under a new ring and wait for intents by themselves.
//!
//! Invariant: a task gets exactly one result for each call that it has not cancelled.

use std::collections::BTreeSet;

use bytes::Bytes;
use torc_ring::BucketId;

use self::calls::{Call, Calls};
use self::recovery::Recoveries;
pub(super) use self::settle::{Settle, Verdict};
use self::transact::Transact;
use crate::conflict::register::{TxnReply, TxnRequest};
use crate::io::client::ClientError;
use crate::io::shard::Event;
use crate::io::transaction::{Transaction, TxnEvent};
use crate::shard::coordinator::get::ReadRecipient;
use crate::shard::coordinator::op::Op;
use crate::shard::coordinator::register::{Absence, RegisterOp};
use crate::shard::coordinator::{Coordinator, OpCx, OpHeader};
use crate::shard::effects::RequestHeader;
use crate::types::hlc::Hlc;
use crate::types::record::Record;
use crate::types::rng::Rng;
use crate::types::time::{MS, Mono, SECOND};
use crate::wire::message::OpId;

mod calls;
mod keys;
mod recovery;
mod settle;
mod snapshot;
mod transact;

/// Timeout of a call that no client waits for, in microseconds. Replicas settle whatever it leaves.
const SETTLE_TIMEOUT: u64 = 2 * SECOND;
/// This many settling tasks count as one request against the shard's limit.
const SETTLES_PER_REQUEST: usize = 4;

/// Returns a random pause in microseconds, which doubles with each round from 1 to 128 ms on average.
pub(super) fn backoff(op: OpId, round: u32) -> u64 {
    let mean = MS << round.min(7);
    Rng::new(op.0 ^ (u64::from(round) << 32)).between(mean / 2, mean * 3 / 2)
}

/// What the tasks of a shard share.
#[derive(Debug, Default)]
pub(super) struct Transactions {
    /// The attempts whose coordinator may still send a Lock or a Decide.
    open_attempts: BTreeSet<Hlc>,
    settling: usize,
    recoveries: Recoveries,
}

impl Transactions {
    /// Returns the number of requests that the work after the responses counts as.
    pub(super) fn load(&self) -> usize {
        self.settling / SETTLES_PER_REQUEST
    }

    pub(super) fn remove(&mut self, task: &Task) {
        match &task.procedure {
            Procedure::Transact(transact) => {
                if let Some(hlc) = transact.open_attempt() {
                    self.open_attempts.remove(&hlc);
                }
            }
            Procedure::Settle(_) => self.settling -= 1,
        }
    }
}

/// The result of a successful call.
#[derive(Debug)]
pub(super) enum Response {
    /// A read's value or tombstone. Without either, what identifies the absence, if that is known.
    Value(Option<Record>, Option<Absence>),
    /// Also whether the call had to wait for an intent.
    Reply(TxnReply, bool),
}

impl Response {
    fn value_bytes(&self) -> usize {
        match self {
            Self::Value(record, _) => record.as_ref().map_or(0, Record::len),
            Self::Reply(reply, _) => reply.value_bytes(),
        }
    }
}

type CallResult = Result<Response, ClientError>;

#[derive(Debug)]
enum Procedure {
    Transact(Transact),
    Settle(Settle),
}

/// A client's transaction, or the settling of one.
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
    /// The outer `None` means that there is nothing to tell the waiter yet.
    #[allow(clippy::option_option, reason = "as documented")]
    verdict: Option<Option<Verdict>>,
    is_done: bool,
}

/// Borrowed for one step by a procedure.
struct TaskCx<'a, 'cx> {
    cx: &'a mut OpCx<'cx>,
    header: &'a mut OpHeader,
    open_attempts: &'a mut BTreeSet<Hlc>,
    calls: &'a Calls,
    actions: Actions,
}

impl TaskCx<'_, '_> {
    fn call(&mut self, tag: usize, key: &Bytes, request: Option<TxnRequest>, deadline: Mono) {
        self.actions.calls.push(Call {
            tag,
            key: key.clone(),
            request,
            deadline,
        });
    }

    fn event(&mut self, event: TxnEvent) {
        self.cx.fx.event(Event::Transaction(event));
    }
}

impl Task {
    pub(super) fn transact(
        cx: &OpCx<'_>,
        header: OpHeader,
        transaction: &Transaction,
    ) -> Box<Self> {
        let transact = Transact::new(transaction, cx.now.mono, header.request.deadline);
        Self::new(header, None, Procedure::Transact(transact))
    }

    fn settle(
        cx: &mut OpCx<'_>,
        bucket: BucketId,
        trace: Bytes,
        settle: Settle,
        waiter: Option<OpId>,
    ) -> Box<Self> {
        let request = RequestHeader {
            op: cx.fx.new_op(),
            ring: cx.topo.ring_version(),
            deadline: cx.now.mono,
            trace,
        };
        let header = OpHeader::internal(request, bucket, cx.now.mono);
        Self::new(header, waiter, Procedure::Settle(settle))
    }

    fn new(header: OpHeader, waiter: Option<OpId>, procedure: Procedure) -> Box<Self> {
        Box::new(Self {
            header,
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

    pub(super) fn add_task(&mut self, cx: &mut OpCx<'_>, task: Box<Task>) {
        let id = task.header.request.op;
        match task.procedure {
            Procedure::Transact(_) => self.open += 1,
            Procedure::Settle(_) => self.transactions.settling += 1,
        }
        self.ops.insert(id, Op::Task(task));
        self.update_task(cx, id, |procedure, task| match procedure {
            Procedure::Transact(transact) => transact.start(task),
            Procedure::Settle(settle) => settle.start(task),
        });
    }

    pub(super) fn on_task_timer(&mut self, cx: &mut OpCx<'_>, id: OpId) {
        self.update_task(cx, id, |procedure, task| {
            task.header.wake = None;
            if let Procedure::Transact(transact) = procedure {
                transact.on_timer(task);
            }
        });
    }

    pub(super) fn on_call(&mut self, cx: &mut OpCx<'_>, id: OpId, call: OpId, result: CallResult) {
        let Some(Op::Task(task)) = self.ops.get_mut(&id) else {
            return;
        };
        if let Some(tag) = task
            .calls
            .finish(call, result.as_ref().map_or(0, Response::value_bytes))
        {
            self.update_task(cx, id, |procedure, task| match procedure {
                Procedure::Transact(transact) => transact.on_result(task, tag, result),
                Procedure::Settle(settle) => settle.on_result(task, result),
            });
        }
    }

    /// Runs one step of a task, and carries out what it asks for.
    fn update_task(
        &mut self,
        cx: &mut OpCx<'_>,
        id: OpId,
        step: impl FnOnce(&mut Procedure, &mut TaskCx<'_, '_>),
    ) {
        let Some(Op::Task(task)) = self.ops.get_mut(&id) else {
            return;
        };
        let had_client = task.header.has_client();
        let mut borrowed = TaskCx {
            cx,
            header: &mut task.header,
            open_attempts: &mut self.transactions.open_attempts,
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
            self.open -= usize::from(had_client);
            self.remove(cx, id);
        }
        if let Some(settle) = actions.settle {
            self.start_settle(cx, bucket, trace.clone(), settle, None);
        }
        let mut refused = Vec::new();
        for (op, call) in calls {
            match start_call(cx, id, op, bucket, &trace, call) {
                Ok(started) => self.insert(cx, op, Op::Register(started)),
                Err(error) => refused.push((op, error)),
            }
        }
        if let Some((waiter, verdict)) = verdict {
            self.update_register(cx, waiter, |op, cx| op.on_verdict(cx, verdict));
        }
        for (op, error) in refused {
            self.on_call(cx, id, op, Err(error));
        }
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
    let Some(request) = call.request else {
        return RegisterOp::read(cx, header, key, destination);
    };
    header.caller.op = "transact";
    RegisterOp::transaction(cx, header, key, destination, request)
}
