//! Runs operations that consist of other client operations.
//!
//! Each step leaves the shard as [`Output::Step`] and enters the node again as a client request, because only a
//! key's own shard may mint its versions and update ids. A step restarts on its own when the ring changes.
//!
//! Invariant: a procedure gets exactly one result for each step that it has started.

use std::collections::BTreeMap;

use bytes::Bytes;
use torc_ring::{ConflictMode, Quorum};

use crate::io::client::{ClientError, ClientOp, ClientReply, ClientRequest, MultiStepOp, StepId};
use crate::io::shard::Output;
use crate::shard::coordinator::request::{Answer, RequestCx, Wake};
use crate::types::record::Record;
use crate::types::time::{MS, Mono};

mod delete_range;
mod list_live;
mod put_if_missing;
mod resolve_change;

/// How long after its deadline a step's result is still awaited, in microseconds. A step that times out responds
/// at its deadline, with a more precise error than its parent could give.
const GRACE: u64 = 100 * MS;

pub(super) async fn run(
    request: RequestCx,
    mode: ConflictMode,
    ttl_ms: Option<u64>,
    op: MultiStepOp,
) -> Answer {
    let steps = &mut Steps {
        request,
        pending: BTreeMap::new(),
        started: 0,
    };
    match op {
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
            list_live::run(steps, mode, list, r).await
        }
        MultiStepOp::DeleteSiblings {
            key,
            w,
            sloppy,
            fsync,
        } if mode == ConflictMode::Siblings => {
            // Only the values that the read returns are deleted, so a concurrent write survives.
            let (set, _) = steps.get(&key, w).await?;
            let seen = set.map(|set| set.sibling_context()).unwrap_or_default();
            let delete = ClientOp::Put {
                key,
                value: None,
                w,
                sloppy,
                fsync,
                context: None,
            };
            steps.run(delete.replacing(seen)).await
        }
        MultiStepOp::DeleteRange { scan, w } => delete_range::run(steps, mode, scan, w).await,
        MultiStepOp::PutIfMissing { key, value, w } if mode == ConflictMode::Lww => {
            put_if_missing::run(steps, key, value, w, ttl_ms).await
        }
        MultiStepOp::ResolveChange(change) => resolve_change::run(steps, mode, change).await,
        MultiStepOp::DeleteSiblings { .. } | MultiStepOp::PutIfMissing { .. } => {
            Err(ClientError::Mode)
        }
    }
}

/// Runs the steps of one operation.
struct Steps {
    request: RequestCx,
    /// The steps in flight, by their number: when each times out, and whether it may write.
    pending: BTreeMap<u64, (Mono, bool)>,
    started: u64,
}

impl Steps {
    async fn run(&mut self, op: ClientOp) -> Answer {
        self.run_until(self.request.deadline(), op).await
    }

    async fn run_until(&mut self, deadline: Mono, op: ClientOp) -> Answer {
        self.start(deadline, op);
        self.next_result().await.1
    }

    async fn get(&mut self, key: &Bytes, r: Option<Quorum>) -> Result<Found, ClientError> {
        let key = key.clone();
        found(self.run(ClientOp::Get { key, r }).await)
    }

    /// Runs steps with at most `window` in flight, and passes each index and result to `visit`, until that fails.
    async fn run_each(
        &mut self,
        window: usize,
        ops: Vec<ClientOp>,
        mut visit: impl FnMut(usize, Answer) -> Result<(), ClientError>,
    ) -> Result<(), ClientError> {
        let (first, mut ops) = (self.started, ops.into_iter());
        for _ in 0..ops.len() {
            for op in ops.by_ref().take(window - self.pending.len()) {
                self.start(self.request.deadline(), op);
            }
            let (number, result) = self.next_result().await;
            visit((number - first) as usize, result)?;
        }
        Ok(())
    }

    fn start(&mut self, deadline: Mono, op: ClientOp) {
        let may_write = !matches!(
            op,
            ClientOp::Get { .. } | ClientOp::List { .. } | ClientOp::Scan(_)
        );
        let (number, timeout) = (self.started, deadline.max(self.request.now()).plus(GRACE));
        self.started += 1;
        self.pending.insert(number, (timeout, may_write));
        self.request.with(|cx, own| {
            let step = ClientRequest {
                deadline,
                overtime: 0,
                trace: own.header.request.trace.clone(),
                bucket: own.header.bucket,
                op,
            };
            let op = own.header.request.op;
            cx.fx
                .emit(Output::Step(StepId { op, number }, Box::new(step)));
        });
    }

    async fn next_result(&mut self) -> (u64, Answer) {
        loop {
            let first = self.pending.iter().min_by_key(|(_, (timeout, _))| *timeout);
            let (&first, &(timeout, maybe_applied)) = first.expect("a step is in flight");
            self.request.with(|cx, own| own.header.arm(cx, timeout));
            let (number, result) = match self.request.next().await {
                Wake::Step(number, ClientReply::Failed(error)) => (number, Err(error)),
                Wake::Step(number, reply) => (number, Ok(reply)),
                Wake::Timer => {
                    let error = ClientError::Quorum {
                        required: 0,
                        received: 0,
                        maybe_applied,
                    };
                    (first, Err(error))
                }
                _ => continue,
            };
            if self.pending.remove(&number).is_some() {
                return (number, result);
            }
        }
    }
}

/// The record of a read, and the time by which to judge its expiry.
type Found = (Option<Record>, u64);

fn found(result: Answer) -> Result<Found, ClientError> {
    match result? {
        ClientReply::Found { record, now_micros } => Ok((record, now_micros)),
        _ => Err(ClientError::Mode),
    }
}
