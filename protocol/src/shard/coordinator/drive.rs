//! Drives the operations that involve others: starts the reads and tasks that they ask for, and passes results back.
//!
//! The operations themselves do not know the coordinator. The scheduler drives transactions.

use std::mem::{swap, take};
use std::task::Poll;

use crate::io::client::{ClientError, ClientReply, StepId};
use crate::io::shard::Event;
use crate::shard::coordinator::Coordinator;
use crate::shard::coordinator::context::{OpCx, OpHeader, ReadRecipient};
use crate::shard::coordinator::forward::{Forward, NextAttempt};
use crate::shard::coordinator::op::Op;
use crate::shard::coordinator::procedure::Procedure;
use crate::shard::coordinator::quorum::get::Outcome;
use crate::shard::coordinator::range::watch::RangeWatch;
use crate::shard::coordinator::register::Response;
use crate::shard::coordinator::register::{Progress, RegisterOp};
use crate::shard::coordinator::request::{Answer, Class, Request, Wake};
use crate::shard::coordinator::watch::{RENEW, Watch};
use crate::shard::effects::{Notice, RequestHeader};
use crate::types::record::Record;
use crate::wire::message::OpId;

impl Coordinator {
    /// Hands the result of a read to the operation that started it.
    pub(super) fn on_read_outcome(
        &mut self,
        cx: &mut OpCx<'_>,
        read: OpId,
        destination: ReadRecipient,
        outcome: Outcome,
    ) {
        match destination {
            ReadRecipient::Client => {}
            ReadRecipient::Watch(op) => {
                self.update_watch(cx, op, |watch, cx| watch.on_outcome(cx, outcome));
            }
            ReadRecipient::Scan(op) | ReadRecipient::Changes(op) => {
                self.wake(cx, op, Wake::Read(read, outcome));
            }
            ReadRecipient::Task(op) => {
                self.on_call(cx, op, read, outcome.map(|it| Response::Value(it, None)));
            }
            ReadRecipient::Gc => {
                let is_freed = outcome.is_ok_and(|it| it.as_ref().is_none_or(Record::is_deletion));
                cx.fx.notify(Notice::RegisterExpired(read, is_freed));
            }
        }
    }

    /// Adds the client of a new watch to an equal watch, or starts it.
    pub(super) fn add_watch(&mut self, cx: &mut OpCx<'_>, mut new: Box<Watch>) {
        self.watches += 1;
        let of_key = self.watched.entry(new.key.clone()).or_default();
        let shared = of_key
            .iter()
            .copied()
            .find(|id| match self.ops.get_mut(id) {
                Some(Op::Watch(watch)) => watch.absorb(cx.now.mono, &mut new),
                _ => false,
            });
        let id = shared.unwrap_or(new.header.request.op);
        if shared.is_none() {
            of_key.push(id);
            self.ops.insert(id, Op::Watch(new));
        }
        self.update_watch(cx, id, |_, _| {});
    }

    /// Applies `change` to a watch, runs any work that is due, and removes the watch once it has no clients.
    pub(super) fn update_watch(
        &mut self,
        cx: &mut OpCx<'_>,
        id: OpId,
        change: impl FnOnce(&mut Watch, &mut OpCx<'_>),
    ) {
        let Some(Op::Watch(watch)) = self.ops.get_mut(&id) else {
            return;
        };
        let before = watch.clients();
        change(watch, cx);
        let starts_read = watch.advance(cx);
        self.watches -= before - watch.clients();
        if starts_read {
            self.read_for_watch(cx, id);
        } else if watch.clients() == 0 {
            if let Some(of_key) = self.watched.get_mut(&watch.key) {
                of_key.retain(|&other| other != id);
                if of_key.is_empty() {
                    self.watched.remove(&watch.key);
                }
            }
            self.end_op(cx, id);
        }
    }

    fn read_for_watch(&mut self, cx: &mut OpCx<'_>, op: OpId) {
        let Some(Op::Watch(watch)) = self.ops.get(&op) else {
            return;
        };
        let (key, r, ring) = (watch.key.clone(), watch.r, cx.topo.ring_version());
        let part = watch.needed_part();
        let (deadline, trace) = (cx.now.mono.plus(RENEW), watch.header.request.trace.clone());
        let Some(bucket) = cx
            .topo
            .view
            .as_ref()
            .and_then(|view| view.bucket(key.bucket))
            .cloned()
        else {
            return;
        };
        let request = RequestHeader {
            op: cx.fx.new_op(),
            ring,
            deadline,
            trace,
        };
        let (read, recipient) = (request.op, ReadRecipient::Watch(op));
        let header = OpHeader::internal(request, key.bucket, cx.now.mono);
        match cx.start_get_part(header, (key, part), recipient, &bucket, r) {
            Ok(get) => self.insert(cx, read, get.into()),
            Err(error) => self.on_read_outcome(cx, read, recipient, Err(error)),
        }
    }

    /// Tracks a range watch, which replaces the previous one of its watcher.
    pub(super) fn add_range_watch(&mut self, cx: &mut OpCx<'_>, watch: Box<RangeWatch>) {
        if let Some(&previous) = self.range_watches.get(&watch.watcher) {
            self.end_range_watch(cx, previous, ClientReply::Changed);
        }
        self.range_watches
            .insert(watch.watcher, watch.header.request.op);
        self.ops
            .insert(watch.header.request.op, Op::RangeWatch(watch));
    }

    pub(super) fn end_range_watch(&mut self, cx: &mut OpCx<'_>, id: OpId, reply: ClientReply) {
        if let Some(Op::RangeWatch(watch)) = self.ops.get_mut(&id) {
            self.range_watches.remove(&watch.watcher);
            watch.header.respond(cx, 0, reply);
            self.end_op(cx, id);
        }
    }

    /// Starts the procedure of a request.
    pub(crate) fn add_request(&mut self, cx: &mut OpCx<'_>, op: Box<Procedure<Request>>) {
        if let Some(count) = self.count_of(op.class) {
            *count += 1;
        }
        self.resume_request(cx, op, None);
    }

    /// Passes an event to the procedure of a request, unless that has ended.
    pub(super) fn wake(&mut self, cx: &mut OpCx<'_>, id: OpId, event: Wake) {
        if let Some(Op::Request(op)) = self.ops.remove(&id) {
            self.resume_request(cx, op, Some(event));
        }
    }

    fn resume_request(
        &mut self,
        cx: &mut OpCx<'_>,
        mut op: Box<Procedure<Request>>,
        event: Option<Wake>,
    ) {
        swap(&mut op.quorums, &mut self.quorums);
        let polled = op.resume(cx, event);
        swap(&mut op.quorums, &mut self.quorums);
        let (id, reads) = (op.header.request.op, take(&mut op.reads));
        match polled {
            Poll::Ready(answer) => self.end_request(cx, &mut op, answer),
            Poll::Pending => {
                assert!(op.header.wake.is_some(), "every wait has a deadline");
                self.ops.insert(id, Op::Request(op));
            }
        }
        for (read, started) in reads {
            match started {
                Ok(started) => self.insert(cx, read, started.into()),
                Err(error) => self.wake(cx, id, Wake::Read(read, Err(error))),
            }
        }
    }

    /// Passes on the result of a procedure that is no longer tracked.
    pub(super) fn end_request(&mut self, cx: &mut OpCx<'_>, op: &mut Request, answer: Answer) {
        op.header.disarm(cx);
        if let Some(count) = self.count_of(op.class) {
            *count -= 1;
        }
        if let Class::SnapshotKey { parent, read } = op.class {
            let outcome = answer.and_then(|reply| match reply {
                ClientReply::Found { record, .. } => Ok(record),
                _ => Err(ClientError::Mode),
            });
            self.wake(cx, parent, Wake::Read(read, outcome));
        } else {
            let reply = answer.unwrap_or_else(ClientReply::Failed);
            op.header.respond(cx, op.required, reply);
        }
    }

    pub(super) fn count_of(&mut self, class: Class) -> Option<&mut usize> {
        match class {
            Class::Plain => Some(&mut self.open),
            Class::MultiStep => Some(&mut self.multi_steps),
            Class::Changes => Some(&mut self.streams),
            Class::Snapshot => Some(&mut self.snapshots),
            Class::SnapshotKey { .. } => None,
        }
    }

    /// Applies `change` to a register operation, starts the task that it needs, and passes its result on.
    pub(super) fn update_register(
        &mut self,
        cx: &mut OpCx<'_>,
        id: OpId,
        change: impl FnOnce(&mut RegisterOp, &mut OpCx<'_>) -> Progress,
    ) {
        let Some(Op::Register(op)) = self.ops.get_mut(&id) else {
            return;
        };
        let waited = op.header.has_client();
        let (step, outcome) = change(op, cx);
        if let Some(settle) = op.settle.take() {
            let origin = (op.key.bucket, op.header.request.trace.clone());
            let paused = self
                .scheduler
                .settle_for(cx, &mut self.ops, id, origin, *settle);
            return self.pass_verdicts(cx, paused);
        }
        let (destination, result, absence) = (op.destination, op.result.take(), op.absence);
        if let ReadRecipient::Task(task) = destination
            && op.has_failed_over()
        {
            self.scheduler.on_failover(task);
        }
        self.after(cx, id, waited, step);
        match (destination, result, outcome) {
            (ReadRecipient::Task(task), Some(response), _) => {
                self.on_call(cx, task, id, Ok(response));
            }
            (ReadRecipient::Task(task), _, Some(Ok(value))) => {
                self.on_call(cx, task, id, Ok(Response::Value(value, absence)));
            }
            (_, _, Some(outcome)) => self.on_read_outcome(cx, id, destination, outcome),
            _ => {}
        }
    }

    /// Applies `change` to a forwarded write, and tracks the operation that continues it.
    pub(super) fn update_forward(
        &mut self,
        cx: &mut OpCx<'_>,
        id: OpId,
        change: impl FnOnce(Box<Forward>, &mut OpCx<'_>) -> Option<NextAttempt>,
    ) {
        self.open = self.open.saturating_sub(1);
        let Some(Op::Forward(mut forward)) = self.ops.remove(&id) else {
            return;
        };
        forward.header.disarm(cx);
        match change(forward, cx) {
            Some(NextAttempt::Forward(forward)) => {
                self.insert(cx, forward.header.request.op, Op::Forward(forward));
            }
            Some(NextAttempt::Replicate(mut put)) => {
                self.open += 1;
                let (id, step) = (put.header.request.op, put.settle(cx));
                self.ops.insert(id, Op::Put(put));
                self.after(cx, id, true, step);
            }
            None => {}
        }
    }

    pub(crate) fn on_step(&mut self, cx: &mut OpCx<'_>, step: StepId, reply: ClientReply) {
        self.wake(cx, step.op, Wake::Step(step.number, reply));
    }

    /// Reports which replicas a client's request still waits for when one of its timers fires. No decision depends on it.
    pub(super) fn report_overdue(&self, cx: &mut OpCx<'_>, id: OpId) {
        let (recipient, replicas) = match self.ops.get(&id) {
            Some(Op::Put(put)) => (ReadRecipient::Client, put.awaited()),
            Some(Op::Get(get)) => (get.destination, get.awaited()),
            Some(Op::Register(op)) => (op.destination, op.awaited(cx.topo.node())),
            Some(Op::Forward(forward)) => (ReadRecipient::Client, forward.awaited()),
            Some(Op::List(list)) => (ReadRecipient::Client, list.awaited()),
            Some(Op::Request(op)) => (ReadRecipient::Client, op.awaited.clone()),
            _ => return,
        };
        let owner = match recipient {
            ReadRecipient::Client => self.ops.get(&id).map(Op::header),
            ReadRecipient::Scan(scan) => self.ops.get(&scan).map(Op::header),
            ReadRecipient::Task(task) => self.scheduler.first_member(task),
            ReadRecipient::Watch(_) | ReadRecipient::Changes(_) | ReadRecipient::Gc => None,
        };
        if let Some(request) = owner.and_then(|header| header.caller.request)
            && !replicas.is_empty()
        {
            cx.fx.event(Event::Overdue(request, replicas));
        }
    }
}
