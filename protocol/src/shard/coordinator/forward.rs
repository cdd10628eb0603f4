//! The first step of a write to a `siblings` bucket: one replica adds it to its sibling set. The new set is
//! then replicated like any other record.
//!
//! Invariant: the next replica is tried only after a definite refusal, so a write never gets two dots. Each
//! attempt has its own operation id, and a late reply to an earlier one is ignored.

use torc_ring::{Bucket, NodeId};

use crate::io::client::{ClientError, ClientReply};
use crate::shard::coordinator::fanout::RETRY_OLDER;
use crate::shard::coordinator::op::Op;
use crate::shard::coordinator::put::{Put, WriteOptions};
use crate::shard::coordinator::{Coordinator, OpCx, OpHeader};
use crate::shard::effects::Step;
use crate::types::hlc::Hlc;
use crate::types::record::Record;
use crate::wire::message::{OpId, RecordKey, Refusal, Reply, ReplyKind, RequestKind, SiblingWrite};

/// A write that waits for its dot.
#[derive(Debug)]
pub(super) struct Forward {
    pub(super) header: OpHeader,
    pub(super) key: RecordKey,
    write: SiblingWrite,
    choice: WriteOptions,
    required: u8,
    /// The replica that may have stored the write.
    asked: Option<NodeId>,
    refusals: Vec<(NodeId, Refusal)>,
}

impl Forward {
    pub(super) fn start(
        cx: &mut OpCx<'_>,
        header: OpHeader,
        bucket: &Bucket,
        key: RecordKey,
        write: SiblingWrite,
        choice: WriteOptions,
    ) -> Result<Op, ClientError> {
        let plan = cx.put_plan(bucket, &key, choice);
        cx.check_available(&plan.need, &plan.stand_ins)?;
        let required = plan.need.tally().required();
        let mut forward = Self {
            header,
            key,
            write,
            choice,
            required,
            asked: None,
            refusals: Vec::new(),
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
        let need = cx.put_plan(bucket, &self.key, self.choice).need;
        let owners = cx.best_first(&need);
        self.asked = owners.into_iter().find(|node| {
            need.counts(*node)
                && !cx.topo.dead.contains(node)
                && self.refusals.iter().all(|(by, _)| by != node)
        });
        self.header.request.ring = cx.topo.ring_version();
        let mut wake = self.header.request.deadline;
        if let Some(owner) = self.asked {
            let kind = RequestKind::Mint {
                key: self.key.clone(),
                write: self.write.clone(),
            };
            cx.fx.request(cx.now, owner, &self.header.request, kind);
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
        self.header.arm(cx, wake);
        Step::Wait
    }

    /// Returns the nodes whose response is outstanding.
    pub(super) fn awaited(&self) -> Vec<NodeId> {
        self.asked.into_iter().collect()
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
        self.header.answer(cx, required, ClientReply::Failed(error));
    }
}

impl Coordinator {
    fn take_forward(&mut self, cx: &mut OpCx<'_>, id: OpId) -> Option<Box<Forward>> {
        self.open = self.open.saturating_sub(1);
        let Op::Forward(mut forward) = self.ops.remove(&id)? else {
            return None;
        };
        forward.header.disarm(cx);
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
                .waited(owner, cx.now.mono.since(forward.header.caller.started));
        }
        self.forward_again(cx, forward);
    }

    fn forward_again(&mut self, cx: &mut OpCx<'_>, mut forward: Box<Forward>) {
        let id = cx.fx.new_op();
        forward.header.request.op = id;
        if cx.now.mono < forward.header.request.deadline && forward.try_next_owner(cx) == Step::Wait
        {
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
            mut header,
            key,
            choice,
            ..
        } = forward;
        let (op, ring) = (cx.fx.new_op(), cx.topo.ring_version());
        let plan = cx.put_plan(bucket, &key, choice);
        let acked = (header.request.ring == ring).then_some(minter);
        (header.request.op, header.request.ring) = (op, ring);
        let mut put = Put::new(cx, header, key, record, &plan, choice);
        put.replicate(cx, plan, acked, floor);
        self.open += 1;
        let step = put.settle(cx);
        self.ops.insert(op, Op::Put(Box::new(put)));
        self.after(cx, op, true, step);
    }
}
