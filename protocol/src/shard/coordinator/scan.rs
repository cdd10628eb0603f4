//! Coordinates one page of an ordered scan. It asks each node once, merges the sorted responses, and
//! reads the keys on which the replicas disagree as a `Get` would.
//!
//! Invariant: a page covers only keys that a read quorum of their partition has examined.

use std::sync::Arc;

use torc_ring::Bucket;

use self::gather::{Gather, Gathered};
use self::merge::{Merge, Read};
pub(super) use self::quorums::QuorumCache;
use self::quorums::Quorums;
use crate::io::client::{ClientError, ClientReply, ScanOp};
use crate::io::shard::View;
use crate::shard::coordinator::get::{Outcome, ReadRecipient};
use crate::shard::coordinator::op::Op;
use crate::shard::coordinator::register::RegisterOp;
use crate::shard::coordinator::{Caller, Coordinator, OpCx};
use crate::shard::effects::{Owner, RequestHeader, Step};
use crate::types::time::Mono;
use crate::wire::message::{OpId, ReplyKind};
use crate::wire::scan::ScanRequest;

mod gather;
mod merge;
mod quorums;

#[derive(Debug)]
enum Phase {
    Gathering(Gather),
    Merging(Merge),
}

/// One page in flight.
#[derive(Debug)]
pub(crate) struct Scan {
    pub(super) ask: RequestHeader,
    pub(super) caller: Caller,
    pub(super) bucket: Bucket,
    op: ScanOp,
    required: u8,
    phase: Phase,
    wake: Option<Mono>,
}

impl Scan {
    pub(super) fn start(
        cx: &mut OpCx<'_>,
        cache: &mut QuorumCache,
        ask: RequestHeader,
        caller: Caller,
        bucket: &Bucket,
        op: ScanOp,
    ) -> Result<Box<Self>, ClientError> {
        let gather = Self::gather(cx, cache, &ask, bucket, &op)?;
        Ok(Box::new(Self {
            ask,
            caller,
            bucket: bucket.clone(),
            op,
            required: gather.required(),
            phase: Phase::Gathering(gather),
            wake: None,
        }))
    }

    fn gather(
        cx: &mut OpCx<'_>,
        cache: &mut QuorumCache,
        ask: &RequestHeader,
        bucket: &Bucket,
        op: &ScanOp,
    ) -> Result<Gather, ClientError> {
        let view: &Arc<View> = cx.topo.view.as_ref().ok_or(ClientError::NotReady)?;
        if !view.config.is_ordered(bucket.id) {
            return Err(ClientError::NotOrdered);
        }
        let quorums = Quorums::new(cx, cache, view, bucket, &op.range.prefix, op.r);
        for need in quorums.needs() {
            cx.check_available(need, 0)?;
        }
        let request = ScanRequest {
            bucket: bucket.id,
            range: op.range.clone(),
            limit: op.limit.clamp(1, u32::MAX as usize) as u32,
            values: op.values,
            now_micros: cx.topo.physical.0,
        };
        Ok(Gather::start(cx, ask, request, quorums))
    }

    /// Starts again under the current ring version.
    pub(super) fn restart(&mut self, cx: &mut OpCx<'_>, cache: &mut QuorumCache, bucket: &Bucket) {
        self.ask.ring = cx.topo.ring_version();
        self.bucket = bucket.clone();
        match Self::gather(cx, cache, &self.ask, bucket, &self.op) {
            Ok(gather) => self.phase = Phase::Gathering(gather),
            Err(error) => self.answer(cx, ClientReply::Failed(error)),
        }
    }

    pub(super) fn on_reply(&mut self, cx: &mut OpCx<'_>, from: torc_ring::NodeId, kind: ReplyKind) {
        let Phase::Gathering(gather) = &mut self.phase else {
            return;
        };
        match gather.on_reply(cx, &self.ask, from, kind) {
            Gathered::Pending => {}
            Gathered::Failed(error) => self.answer(cx, ClientReply::Failed(error)),
            Gathered::Complete => {
                self.phase = Phase::Merging(Merge::new(cx, gather, &self.bucket, &self.op));
            }
        }
    }

    pub(super) fn on_timer(&mut self, cx: &mut OpCx<'_>) {
        self.wake = None;
        let is_late = cx.now.mono >= self.ask.deadline;
        let reply = match &mut self.phase {
            Phase::Gathering(gather) if is_late => ClientReply::Failed(gather.error()),
            Phase::Merging(merge) if is_late => merge.interrupt(ClientError::Quorum {
                required: self.required,
                received: 0,
                maybe_applied: false,
            }),
            Phase::Gathering(gather) => return gather.on_timer(cx, &self.ask),
            Phase::Merging(_) => return,
        };
        self.answer(cx, reply);
    }

    fn answer(&mut self, cx: &mut OpCx<'_>, reply: ClientReply) {
        self.caller.answer(cx, &self.ask, self.required, reply);
    }

    /// Answers if the page is complete. Otherwise sets the timer, and returns the reads to start.
    fn advance(&mut self, cx: &mut OpCx<'_>) -> Vec<Read> {
        let (mut reads, mut at) = (Vec::new(), self.ask.deadline);
        if self.caller.request.is_none() {
            return reads;
        }
        match &mut self.phase {
            Phase::Gathering(gather) => at = at.min(gather.due()),
            Phase::Merging(merge) => {
                let reply = merge.advance();
                for (key, deletion) in merge.take_deletions() {
                    cx.announce_deletion(&cx.record_key(self.bucket.id, key), deletion);
                }
                match reply {
                    Some(reply) => self.answer(cx, reply),
                    None => reads = merge.start_reads(|| cx.fx.new_op()),
                }
            }
        }
        let before = self.wake.replace(at);
        cx.fx
            .set_timer(Owner::Coordinator, self.ask.op, before, Some(at));
        reads
    }

    pub(super) fn disarm(&mut self, cx: &mut OpCx<'_>) {
        cx.fx
            .set_timer(Owner::Coordinator, self.ask.op, self.wake.take(), None);
    }
}

impl Coordinator {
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
        if scan.caller.request.is_none() {
            return self.after(cx, id, true, Step::Done);
        }
        if reads.is_empty() {
            return;
        }
        let (ask, bucket, r) = (scan.ask.clone(), scan.bucket.clone(), scan.op.r);
        for read in reads {
            let (op, key) = (read.op, cx.record_key(bucket.id, read.key));
            let ask = RequestHeader { op, ..ask.clone() };
            if read.needs_consensus {
                match RegisterOp::read_by_consensus(cx, ask, key, ReadRecipient::Scan(id)) {
                    Ok(read) => self.insert(cx, op, Op::Register(read)),
                    Err(error) => self.on_scan_read(cx, id, op, Err(error)),
                }
            } else {
                self.start_read(cx, ask, key, ReadRecipient::Scan(id), &bucket, r);
            }
        }
    }

    pub(super) fn on_scan_read(
        &mut self,
        cx: &mut OpCx<'_>,
        id: OpId,
        read: OpId,
        result: Outcome,
    ) {
        self.update_scan(cx, id, |scan, _, _| {
            if let Phase::Merging(merge) = &mut scan.phase {
                merge.on_read(read, result);
            }
        });
    }
}
