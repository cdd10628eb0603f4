//! The first step of a write to a `siblings` bucket: one replica adds it to its sibling set. The new set is
//! then replicated like any other record.
//!
//! Invariant: the next replica is tried only after a definite refusal, so a write never gets two dots. Each
//! attempt has its own operation id, and a late reply to an earlier one is ignored.

use torc_ring::{Bucket, NodeId};

use crate::io::client::{ClientError, ClientReply};
use crate::shard::coordinator::op::Op;
use crate::shard::coordinator::put::{Put, PutChoice, RETRY_OLDER};
use crate::shard::coordinator::{Caller, Coordinator, OpCx};
use crate::shard::effects::{Owner, RequestHeader, Step};
use crate::types::hlc::Hlc;
use crate::types::record::Record;
use crate::types::time::Mono;
use crate::wire::message::{OpId, RecordKey, Refusal, Reply, ReplyKind, RequestKind, SiblingWrite};

/// A write that waits for its dot.
#[derive(Debug)]
pub(super) struct Forward {
    pub(super) ask: RequestHeader,
    pub(super) caller: Caller,
    pub(super) key: RecordKey,
    write: SiblingWrite,
    choice: PutChoice,
    required: u8,
    /// The replica that may have stored the write.
    asked: Option<NodeId>,
    refusals: Vec<(NodeId, Refusal)>,
    wake: Option<Mono>,
}

impl Forward {
    pub(super) fn start(
        cx: &mut OpCx<'_>,
        ask: RequestHeader,
        caller: Caller,
        bucket: &Bucket,
        key: RecordKey,
        write: SiblingWrite,
        choice: PutChoice,
    ) -> Result<Op, ClientError> {
        let plan = cx.put_plan(bucket, &key, choice);
        cx.check_available(&plan.need, plan.stand_ins.len())?;
        let required = plan.need.tally().required();
        let mut forward = Self {
            ask,
            caller,
            key,
            write,
            choice,
            required,
            asked: None,
            refusals: Vec::new(),
            wake: None,
        };
        match forward.try_next_owner(cx) {
            Step::Wait => Ok(Op::Forward(Box::new(forward))),
            // Fallback replicas cannot mint dots.
            Step::Done => Err(ClientError::Unavailable { required, alive: 0 }),
        }
    }

    fn bucket<'a>(&self, cx: &OpCx<'a>) -> Option<&'a Bucket> {
        cx.topo.view.as_ref()?.bucket(self.key.bucket)
    }

    /// Sends to the best remaining replica, or pauses before a retry. Returns `Done` if none is left.
    fn try_next_owner(&mut self, cx: &mut OpCx<'_>) -> Step {
        let Some(bucket) = self.bucket(cx) else {
            return Step::Done;
        };
        let owners = cx.best_first(&cx.put_plan(bucket, &self.key, self.choice).need);
        self.asked = owners.into_iter().find(|node| {
            !cx.topo.dead.contains(node) && self.refusals.iter().all(|(by, _)| by != node)
        });
        self.ask.ring = cx.topo.ring_version();
        let mut wake = self.ask.deadline;
        if let Some(owner) = self.asked {
            let kind = RequestKind::Mint {
                key: self.key.clone(),
                write: self.write.clone(),
            };
            cx.fx.request(cx.now, owner, &self.ask, kind);
        } else {
            let before = self.refusals.len();
            self.refusals.retain(|(_, refusal)| {
                !matches!(refusal, Refusal::RingVersion { .. } | Refusal::Inheriting)
            });
            if self.refusals.len() == before {
                return Step::Done;
            }
            wake = wake.min(cx.now.mono.plus(RETRY_OLDER));
        }
        self.wake = Some(wake);
        cx.fx
            .set_timer(Owner::Coordinator, self.ask.op, None, self.wake);
        Step::Wait
    }

    pub(super) fn fail(&mut self, cx: &mut OpCx<'_>) {
        let (required, received, maybe_applied) = (self.required, 0, self.asked.is_some());
        let got = |wanted| self.refusals.iter().any(|(_, refusal)| *refusal == wanted);
        let error = if got(Refusal::TooManySiblings) {
            ClientError::TooManySiblings
        } else if got(Refusal::DiskFull) {
            ClientError::DiskFull {
                required,
                received,
                maybe_applied,
            }
        } else {
            ClientError::Quorum {
                required,
                received,
                maybe_applied,
            }
        };
        self.caller
            .answer(cx, &self.ask, required, ClientReply::Failed(error));
    }

    pub(super) fn disarm(&mut self, cx: &mut OpCx<'_>) {
        cx.fx
            .set_timer(Owner::Coordinator, self.ask.op, self.wake.take(), None);
    }
}

impl Coordinator {
    fn take_forward(&mut self, cx: &mut OpCx<'_>, id: OpId) -> Option<Box<Forward>> {
        self.open = self.open.saturating_sub(1);
        let Op::Forward(mut forward) = self.ops.remove(&id)? else {
            return None;
        };
        forward.disarm(cx);
        Some(forward)
    }

    pub(super) fn on_forward_reply(&mut self, cx: &mut OpCx<'_>, from: NodeId, reply: Reply) {
        let Some(mut forward) = self.take_forward(cx, reply.op) else {
            return;
        };
        match reply.kind {
            ReplyKind::Full {
                record: Some(record),
            } => self.replicate(cx, *forward, from, record, reply.floor),
            ReplyKind::Refused(refusal) if refusal != Refusal::Storage => {
                forward.asked = None;
                forward.refusals.push((from, refusal));
                if refusal == Refusal::TooManySiblings {
                    forward.fail(cx);
                } else {
                    self.forward_again(cx, forward);
                }
            }
            _ => forward.fail(cx),
        }
    }

    pub(super) fn on_forward_timer(&mut self, cx: &mut OpCx<'_>, id: OpId) {
        let Some(forward) = self.take_forward(cx, id) else {
            return;
        };
        if let Some(owner) = forward.asked {
            // Later writes prefer another replica, even before this one is known to be dead.
            cx.latency
                .waited(owner, cx.now.mono.since(forward.caller.started));
        }
        self.forward_again(cx, forward);
    }

    fn forward_again(&mut self, cx: &mut OpCx<'_>, mut forward: Box<Forward>) {
        let id = cx.fx.new_op();
        forward.ask.op = id;
        if cx.now.mono < forward.ask.deadline && forward.try_next_owner(cx) == Step::Wait {
            self.insert(cx, id, Op::Forward(forward));
        } else {
            forward.fail(cx);
        }
    }

    /// Replicates the set that `minter` has stored, and has read at `floor`.
    fn replicate(
        &mut self,
        cx: &mut OpCx<'_>,
        mut forward: Forward,
        minter: NodeId,
        record: Record,
        floor: Hlc,
    ) {
        let Some(bucket) = forward.bucket(cx) else {
            return forward.fail(cx);
        };
        let Forward {
            ask,
            caller,
            key,
            choice,
            ..
        } = forward;
        let (op, ring) = (cx.fx.new_op(), cx.topo.ring_version());
        let plan = cx.put_plan(bucket, &key, choice);
        let acked = (ask.ring == ring).then_some(minter);
        let mut put = Put::new(
            cx,
            RequestHeader { op, ring, ..ask },
            caller,
            key,
            record,
            &plan,
            choice,
        );
        put.replicate(cx, plan, acked, floor);
        self.open += 1;
        let step = put.settle(cx);
        self.ops.insert(op, Op::Put(Box::new(put)));
        self.after(cx, op, true, step);
    }
}
