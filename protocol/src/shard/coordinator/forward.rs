//! The first step of a write to a `siblings` bucket: one replica adds it to its sibling set. The new set is
//! then replicated like any other record.
//!
//! Invariant: the next replica is tried only after a definite refusal, so a write never gets two dots. Each
//! attempt has its own operation id, and a late reply to an earlier one is ignored.

use torc_ring::{Bucket, NodeId};

use crate::io::client::{ClientError, ClientReply};
use crate::shard::coordinator::fanout::RETRY_OLDER;
use crate::shard::coordinator::put::{Put, WriteOptions};
use crate::shard::coordinator::{OpCx, OpHeader};
use crate::shard::effects::Step;
use crate::types::hlc::Hlc;
use crate::types::record::Record;
use crate::wire::message::{RecordKey, Refusal, Reply, ReplyKind, RequestKind, SiblingWrite};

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

/// The operation that continues a write, under a new id.
pub(super) enum NextAttempt {
    Forward(Box<Forward>),
    Replicate(Box<Put>),
}

impl Forward {
    pub(super) fn start(
        cx: &mut OpCx<'_>,
        header: OpHeader,
        bucket: &Bucket,
        key: RecordKey,
        write: SiblingWrite,
        choice: WriteOptions,
    ) -> Result<Box<Self>, ClientError> {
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
            Step::Wait => Ok(Box::new(forward)),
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

    /// Returns `None` if the write has failed.
    pub(super) fn on_reply(
        mut self: Box<Self>,
        cx: &mut OpCx<'_>,
        from: NodeId,
        reply: Reply,
    ) -> Option<NextAttempt> {
        match reply.kind {
            ReplyKind::Full {
                record: Some(record),
            } => return self.replicate(cx, from, record, reply.floor),
            ReplyKind::Refused(refusal) if refusal != Refusal::Storage => {
                self.asked = None;
                self.refusals.push((from, refusal));
                if refusal != Refusal::TooManySiblings {
                    return self.try_again(cx);
                }
            }
            _ => {}
        }
        self.fail(cx);
        None
    }

    /// Returns `None` if the write has failed.
    pub(super) fn on_timer(self: Box<Self>, cx: &mut OpCx<'_>) -> Option<NextAttempt> {
        if let Some(owner) = self.asked {
            // Later writes prefer another replica, even before this one is known to be dead.
            let waited = cx.now.mono.since(self.header.caller.started);
            cx.latency.waited(owner, waited);
        }
        self.try_again(cx)
    }

    fn try_again(mut self: Box<Self>, cx: &mut OpCx<'_>) -> Option<NextAttempt> {
        self.header.request.op = cx.fx.new_op();
        if cx.now.mono < self.header.request.deadline && self.try_next_owner(cx) == Step::Wait {
            return Some(NextAttempt::Forward(self));
        }
        self.fail(cx);
        None
    }

    /// Replicates the set that `minter` has stored, and has read at `floor`.
    fn replicate(
        mut self,
        cx: &mut OpCx<'_>,
        minter: NodeId,
        record: Record,
        floor: Hlc,
    ) -> Option<NextAttempt> {
        let Some(bucket) = self.bucket(cx) else {
            self.fail(cx);
            return None;
        };
        let (request, ring) = (&mut self.header.request, cx.topo.ring_version());
        let acked = (request.ring == ring).then_some(minter);
        (request.op, request.ring) = (cx.fx.new_op(), ring);
        let plan = cx.put_plan(bucket, &self.key, self.choice);
        let mut put = Put::new(cx, self.header, self.key, record, &plan, self.choice);
        put.replicate(cx, plan, acked, floor);
        Some(NextAttempt::Replicate(Box::new(put)))
    }
}
