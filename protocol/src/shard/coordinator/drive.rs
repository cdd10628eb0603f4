//! Drives the operations that involve others: starts the reads and tasks that they ask for, and passes results back.
//!
//! The operations themselves do not know the coordinator. Transactions are driven in `transaction.rs`.

use torc_ring::{Bucket, Quorum};

use crate::io::client::{ClientReply, StepId};
use crate::io::shard::Event;
use crate::mutant::Mutant;
use crate::shard::coordinator::Coordinator;
use crate::shard::coordinator::changes::{self, Changes};
use crate::shard::coordinator::context::{OpCx, OpHeader};
use crate::shard::coordinator::forward::{Forward, NextAttempt};
use crate::shard::coordinator::get::{Get, Outcome};
use crate::shard::coordinator::multi_step::MultiStep;
use crate::shard::coordinator::op::Op;
use crate::shard::coordinator::plan::{ReadRecipient, has_registers};
use crate::shard::coordinator::quorums::QuorumCache;
use crate::shard::coordinator::range_watch::RangeWatch;
use crate::shard::coordinator::register::Response;
use crate::shard::coordinator::register::{Progress, RegisterOp};
use crate::shard::coordinator::scan::Scan;
use crate::shard::coordinator::watch::{RENEW, Watch};
use crate::shard::effects::{Notice, RequestHeader, Step};
use crate::types::record::Record;
use crate::wire::message::{OpId, RecordKey};

impl Coordinator {
    /// Starts a read on behalf of another operation.
    fn start_read(
        &mut self,
        cx: &mut OpCx<'_>,
        request: RequestHeader,
        key: RecordKey,
        destination: ReadRecipient,
        bucket: &Bucket,
        r: Option<Quorum>,
    ) {
        let read = request.op;
        let header = OpHeader::internal(request, key.bucket, cx.now.mono);
        match cx.start_get(header, key, destination, bucket, r) {
            Ok(get) => self.insert(cx, read, get),
            Err(error) => self.on_read_outcome(cx, read, destination, Err(error)),
        }
    }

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
            ReadRecipient::Scan(op) => {
                self.update_scan(cx, op, |scan, _, _| scan.on_read(read, outcome));
            }
            ReadRecipient::Task(op) => {
                self.on_call(cx, op, read, outcome.map(|it| Response::Value(it, None)));
            }
            ReadRecipient::Changes(op) => {
                self.update_changes(cx, op, |changes, cx| changes.on_read(cx, read, outcome));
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
            self.remove(cx, id);
        }
    }

    fn read_for_watch(&mut self, cx: &mut OpCx<'_>, op: OpId) {
        let Some(Op::Watch(watch)) = self.ops.get(&op) else {
            return;
        };
        let (key, r, ring) = (watch.key.clone(), watch.r, cx.topo.ring_version());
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
        self.start_read(cx, request, key, ReadRecipient::Watch(op), &bucket, r);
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
            watch.header.answer(cx, 0, reply);
            self.remove(cx, id);
        }
    }

    /// Applies `change` to a scan, starts the reads that it needs, and removes it once it is answered.
    pub(super) fn update_scan(
        &mut self,
        cx: &mut OpCx<'_>,
        id: OpId,
        change: impl FnOnce(&mut Scan, &mut OpCx<'_>, &mut QuorumCache),
    ) {
        let Some(Op::Scan(scan)) = self.ops.get_mut(&id) else {
            return;
        };
        change(scan, cx, &mut self.quorums);
        let reads = scan.advance(cx);
        if !scan.header.has_client() {
            return self.after(cx, id, true, Step::Done);
        }
        if reads.is_empty() {
            return;
        }
        let (parent, bucket, r) = (scan.header.request.clone(), scan.bucket.clone(), scan.op.r);
        let destination = ReadRecipient::Scan(id);
        for read in reads {
            let (op, key) = (read.op, cx.record_key(bucket.id, read.key));
            let request = RequestHeader {
                op,
                ..parent.clone()
            };
            if read.needs_consensus {
                match RegisterOp::read_by_consensus(cx, request, key, destination) {
                    Ok(read) => self.insert(cx, op, Op::Register(read)),
                    Err(error) => self.on_read_outcome(cx, op, destination, Err(error)),
                }
            } else {
                self.start_read(cx, request, key, destination, &bucket, r);
            }
        }
    }

    /// Applies `change` to a page, starts the reads that it needs, and removes it once it has no client.
    pub(super) fn update_changes(
        &mut self,
        cx: &mut OpCx<'_>,
        id: OpId,
        change: impl FnOnce(&mut Changes, &mut OpCx<'_>),
    ) {
        let Some(Op::Changes(changes)) = self.ops.get_mut(&id) else {
            return;
        };
        change(changes, cx);
        let reads = changes.advance(cx, &mut self.quorums);
        let reads = reads.unwrap_or_else(|error| {
            changes.fail(cx, error);
            Vec::new()
        });
        if !changes.header.has_client() {
            self.streams.remove(&id);
            return self.remove(cx, id);
        }
        if reads.is_empty() {
            return;
        }
        let (parent, bucket) = (changes.header.request.clone(), changes.bucket.clone());
        for (op, key) in reads {
            // A read that fails at once may have ended the page.
            if !self.streams.contains(&id) {
                return;
            }
            let request = RequestHeader {
                op,
                ..parent.clone()
            };
            let destination = ReadRecipient::Changes(id);
            let r = Some(Quorum::One);
            // A joint quorum would ask a second replica for a digest, which is a different bug.
            if cx.topo.has(Mutant::UnchosenDelivered)
                && has_registers(&bucket)
                && let plan = cx.get_plan(&bucket, &key, r, ReadRecipient::Client)
                && !plan.need.is_joint()
            {
                let header = OpHeader::internal(request, bucket.id, cx.now.mono);
                let get = Get::start(cx, header, key, destination, plan, r);
                self.insert(cx, op, Op::Get(Box::new(get)));
            } else {
                self.start_read(
                    cx,
                    request,
                    key,
                    destination,
                    &bucket,
                    Some(changes::quorum(&bucket)),
                );
            }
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
            let (bucket, trace) = (op.key.bucket, op.header.request.trace.clone());
            return self.start_settle(cx, bucket, trace, *settle, Some(id));
        }
        let (destination, result, absence) = (op.destination, op.result.take(), op.absence);
        if let ReadRecipient::Task(task) = destination
            && op.has_failed_over()
            && let Some(Op::Task(task)) = self.ops.get_mut(&task)
        {
            task.on_failover();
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
        self.update_multi_step(cx, step.op, |op, cx| op.on_step(cx, step.number, reply));
    }

    /// Applies `change` to a multi-step operation, and removes it once it has no step in flight.
    pub(super) fn update_multi_step(
        &mut self,
        cx: &mut OpCx<'_>,
        id: OpId,
        change: impl FnOnce(&mut MultiStep, &mut OpCx<'_>),
    ) {
        let Some(Op::MultiStep(op)) = self.ops.get_mut(&id) else {
            return;
        };
        change(op, cx);
        if !op.arm(cx) {
            self.multi_steps -= 1;
            self.remove(cx, id);
        }
    }

    /// Reports which replicas a client's request still waits for when one of its timers fires. No decision depends on it.
    pub(super) fn report_overdue(&self, cx: &mut OpCx<'_>, id: OpId) {
        let (recipient, replicas) = match self.ops.get(&id) {
            Some(Op::Put(put)) => (ReadRecipient::Client, put.awaited()),
            Some(Op::Get(get)) => (get.destination, get.awaited()),
            Some(Op::Register(op)) => (op.destination, op.awaited(cx.topo.node())),
            Some(Op::Forward(forward)) => (ReadRecipient::Client, forward.awaited()),
            Some(Op::List(list)) => (ReadRecipient::Client, list.awaited()),
            Some(Op::Scan(scan)) => (ReadRecipient::Client, scan.awaited()),
            _ => return,
        };
        let owner = match recipient {
            ReadRecipient::Client => id,
            ReadRecipient::Scan(owner) | ReadRecipient::Task(owner) => owner,
            ReadRecipient::Watch(_) | ReadRecipient::Changes(_) | ReadRecipient::Gc => return,
        };
        let owner = match self.ops.get(&owner) {
            Some(Op::Task(task)) => task.first_member().and_then(|it| self.ops.get(&it)),
            owner => owner,
        };
        if let Some(request) = owner.and_then(|op| op.header().caller.request)
            && !replicas.is_empty()
        {
            cx.fx.event(Event::Overdue(request, replicas));
        }
    }
}
