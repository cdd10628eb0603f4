//! Runs operations that consist of other client operations.
//!
//! Each step leaves the shard as [`Output::Step`] and enters the node again as a client request, because only a
//! key's own shard may mint its versions and update ids. A step restarts on its own when the ring changes.
//!
//! Invariant: a procedure gets exactly one result for each step that it has started.

use std::collections::BTreeMap;
use std::fmt::Debug;

use torc_ring::{Bucket, ConflictMode};

use self::delete_range::DeleteRange;
use self::delete_siblings::DeleteSiblings;
use self::list_live::ListLive;
use self::put_if_missing::PutIfMissing;
use self::resolve_change::ResolveChange;
use crate::io::client::{ClientError, ClientOp, ClientReply, ClientRequest, MultiStepOp, StepId};
use crate::io::shard::Output;
use crate::shard::coordinator::context::{OpCx, OpHeader};
use crate::types::time::{MS, Mono};

mod delete_range;
mod delete_siblings;
mod list_live;
mod put_if_missing;
mod resolve_change;

/// How long after its deadline a step's result is still awaited, in microseconds. A step that times out responds
/// at its deadline, with a more precise error than its parent could give.
const GRACE: u64 = 100 * MS;

/// The logic of one multi-step operation. It ends when it has no step in flight, and must have responded by then.
/// It may respond earlier and go on, for example to clean up.
trait Procedure: Debug + Send + Sync {
    /// Handles the result of the step that was started with `tag`.
    fn on_step(&mut self, steps: &mut Steps<'_, '_>, tag: usize, reply: ClientReply);
}

/// A step in flight.
#[derive(Debug)]
struct PendingStep {
    tag: usize,
    timeout: Mono,
    may_write: bool,
}

/// The steps in flight, by their number.
#[derive(Debug, Default)]
struct PendingSteps {
    by_number: BTreeMap<u64, PendingStep>,
    started: u64,
}

/// Borrowed for one call by a procedure, to start steps and to respond.
struct Steps<'a, 'cx> {
    cx: &'a mut OpCx<'cx>,
    header: &'a mut OpHeader,
    pending: &'a mut PendingSteps,
}

impl Steps<'_, '_> {
    /// Starts a step with the client's deadline.
    fn run(&mut self, tag: usize, op: ClientOp) {
        self.run_until(self.header.request.deadline, tag, op);
    }

    fn run_until(&mut self, deadline: Mono, tag: usize, op: ClientOp) {
        let may_write = !matches!(
            op,
            ClientOp::Get { .. } | ClientOp::List { .. } | ClientOp::Scan(_)
        );
        let timeout = deadline.max(self.cx.now.mono).plus(GRACE);
        let number = self.pending.started;
        self.pending.started += 1;
        self.pending.by_number.insert(
            number,
            PendingStep {
                tag,
                timeout,
                may_write,
            },
        );
        let id = StepId {
            op: self.header.request.op,
            number,
        };
        let request = ClientRequest {
            deadline,
            trace: self.header.request.trace.clone(),
            bucket: self.header.bucket,
            op,
        };
        self.cx.fx.emit(Output::Step(id, Box::new(request)));
    }

    fn in_flight(&self) -> usize {
        self.pending.by_number.len()
    }

    /// Responds to the client. Later calls do nothing.
    fn answer(&mut self, reply: ClientReply) {
        self.header.answer(self.cx, 0, reply);
    }

    /// Responds with the error of a step that did not return what its procedure needs.
    fn fail(&mut self, step_reply: &ClientReply) {
        let error = match step_reply {
            ClientReply::Failed(error) => *error,
            _ => ClientError::Mode,
        };
        self.answer(ClientReply::Failed(error));
    }
}

/// One multi-step operation in flight.
#[derive(Debug)]
pub(super) struct MultiStep {
    pub(super) header: OpHeader,
    pending: PendingSteps,
    procedure: Box<dyn Procedure>,
}

impl MultiStep {
    /// Starts the first steps. Returns `None` if the operation needs none.
    pub(super) fn start(
        cx: &mut OpCx<'_>,
        mut header: OpHeader,
        bucket: &Bucket,
        op: &MultiStepOp,
    ) -> Result<Option<Box<Self>>, ClientError> {
        let (mode, mut pending) = (bucket.conflict, PendingSteps::default());
        let steps = &mut Steps {
            cx,
            header: &mut header,
            pending: &mut pending,
        };
        let procedure: Box<dyn Procedure> = match op.clone() {
            MultiStepOp::ListLive {
                partition,
                after,
                prefix,
                limit,
                r,
            } => {
                let list = ClientOp::List {
                    partition,
                    after,
                    prefix,
                    limit,
                    r,
                };
                Box::new(ListLive::start(steps, mode, list, r))
            }
            MultiStepOp::DeleteSiblings { .. } if mode != ConflictMode::Siblings => {
                return Err(ClientError::Mode);
            }
            MultiStepOp::DeleteSiblings {
                key,
                w,
                sloppy,
                fsync,
            } => Box::new(DeleteSiblings::start(steps, key, w, sloppy, fsync)),
            MultiStepOp::DeleteRange { scan, w } => {
                Box::new(DeleteRange::start(steps, mode, scan, w))
            }
            MultiStepOp::PutIfMissing { .. } if mode != ConflictMode::Lww => {
                return Err(ClientError::Mode);
            }
            MultiStepOp::PutIfMissing { key, value, w } => {
                Box::new(PutIfMissing::start(steps, key, value, w, bucket.ttl_ms))
            }
            MultiStepOp::ResolveChange(change) => {
                Box::new(ResolveChange::start(steps, mode, change))
            }
        };
        let mut op = Box::new(Self {
            header,
            pending,
            procedure,
        });
        Ok(op.arm(cx).then_some(op))
    }

    /// Sets the timer to the first timeout of a step. Returns whether any is in flight.
    pub(super) fn arm(&mut self, cx: &mut OpCx<'_>) -> bool {
        let first = self
            .pending
            .by_number
            .values()
            .map(|step| step.timeout)
            .min();
        match first {
            Some(at) => self.header.arm(cx, at),
            None => assert!(
                !self.header.has_client(),
                "a procedure responds before it ends"
            ),
        }
        first.is_some()
    }

    pub(super) fn on_step(&mut self, cx: &mut OpCx<'_>, number: u64, reply: ClientReply) {
        if let Some(step) = self.pending.by_number.remove(&number) {
            let steps = &mut Steps {
                cx,
                header: &mut self.header,
                pending: &mut self.pending,
            };
            self.procedure.on_step(steps, step.tag, reply);
        }
    }

    /// Fails the steps whose results are overdue.
    pub(super) fn on_timer(&mut self, cx: &mut OpCx<'_>) {
        self.header.wake = None;
        let pending = self.pending.by_number.iter();
        let overdue: Vec<(u64, bool)> = pending
            .filter(|(_, step)| step.timeout <= cx.now.mono)
            .map(|(&number, step)| (number, step.may_write))
            .collect();
        for (number, maybe_applied) in overdue {
            let error = ClientError::Quorum {
                required: 0,
                received: 0,
                maybe_applied,
            };
            self.on_step(cx, number, ClientReply::Failed(error));
        }
    }
}
