//! Connects the scheduler with the shard's inputs, and with the register operations that its tasks call and unblock.

use std::collections::BTreeSet;
use std::sync::Arc;

use torc_ring::NodeId;

use crate::io::client::RequestId;
use crate::io::program::{Decoder, Evaluation};
use crate::shard::coordinator::Coordinator;
use crate::shard::coordinator::context::OpCx;
use crate::shard::coordinator::op::Op;
use crate::shard::coordinator::register::RegisterOp;
use crate::shard::coordinator::scheduler::Paused;
use crate::shard::coordinator::transaction::calls::CallResult;
use crate::shard::effects::Leftover;
use crate::wire::message::{OpId, RecordKey, Request};

impl Coordinator {
    pub(crate) fn set_decoder(&mut self, decoder: Arc<dyn Decoder>) {
        self.scheduler.set_decoder(Some(decoder));
    }

    pub(crate) fn is_settling(&self) -> bool {
        self.scheduler.is_settling()
    }

    pub(crate) fn on_home_request(&mut self, cx: &mut OpCx<'_>, from: NodeId, request: Request) {
        self.scheduler
            .on_home_request(cx, &mut self.ops, from, request);
    }

    pub(crate) fn on_evaluated(&mut self, cx: &mut OpCx<'_>, evaluation: Box<Evaluation>) {
        self.scheduler.on_evaluated(cx, &mut self.ops, evaluation);
    }

    pub(crate) fn recover(&mut self, key: &RecordKey, leftover: &Leftover) {
        self.scheduler.recover(key, leftover);
    }

    pub(crate) fn start_recoveries(&mut self, cx: &mut OpCx<'_>) -> usize {
        self.scheduler.start_recoveries(cx, &mut self.ops)
    }

    pub(crate) fn on_abandoned(&mut self, cx: &mut OpCx<'_>, requests: &BTreeSet<RequestId>) {
        self.scheduler.on_abandoned(cx, &mut self.ops, requests);
    }

    /// Withdraws running updates, transactions and programs.
    pub(crate) fn withdraw(&mut self, cx: &mut OpCx<'_>, requests: &BTreeSet<RequestId>) {
        let is_named = |op: &Op| {
            let request = op.header().caller.request;
            matches!(op, Op::Register(_)) && request.is_some_and(|it| requests.contains(&it))
        };
        let updates = self.ops.iter().filter(|(_, op)| is_named(op));
        for id in updates.map(|(&id, _)| id).collect::<Vec<_>>() {
            self.update_register(cx, id, RegisterOp::withdraw_when_blocked);
        }
        self.scheduler.withdraw(cx, &mut self.ops, requests);
    }

    pub(super) fn on_call(
        &mut self,
        cx: &mut OpCx<'_>,
        task: OpId,
        call: OpId,
        result: CallResult,
    ) {
        let paused = self
            .scheduler
            .on_call(cx, &mut self.ops, task, call, result);
        self.pass_verdicts(cx, paused);
    }

    /// Gives a paused task's verdict to the operation that waits for it, and lets the task go on.
    pub(super) fn pass_verdicts(&mut self, cx: &mut OpCx<'_>, mut paused: Option<Paused>) {
        while let Some(Paused {
            waiter,
            verdict,
            rest,
        }) = paused
        {
            self.update_register(cx, waiter, |op, cx| op.on_verdict(cx, verdict));
            paused = self.scheduler.proceed(cx, &mut self.ops, rest);
        }
    }
}
