//! Coordinates one page of an ordered scan. It asks each node once, merges the sorted responses, and
//! reads the keys on which the replicas disagree as a `Get` would.
//!
//! Invariant: a page covers only keys that a read quorum of their partition has examined.

use std::sync::Arc;

use torc_ring::Bucket;

use self::gather::{Gather, Gathered};
use self::merge::{Merge, Read};
use crate::io::client::{ClientError, ClientReply, ScanOp};
use crate::io::shard::View;
use crate::shard::coordinator::context::{OpCx, OpHeader};
use crate::shard::coordinator::get::Outcome;
use crate::shard::coordinator::quorums::{QuorumCache, Quorums};
use crate::shard::effects::RequestHeader;
use crate::wire::message::{OpId, ReplyKind};
use crate::wire::scan::ScanRequest;

mod gather;
mod merge;

#[derive(Debug)]
enum Phase {
    Gathering(Gather),
    Merging(Merge),
}

/// One page in flight.
#[derive(Debug)]
pub(crate) struct Scan {
    pub(super) header: OpHeader,
    pub(super) bucket: Bucket,
    pub(super) op: ScanOp,
    required: u8,
    phase: Phase,
}

impl Scan {
    pub(super) fn start(
        cx: &mut OpCx<'_>,
        cache: &mut QuorumCache,
        header: OpHeader,
        bucket: &Bucket,
        op: ScanOp,
    ) -> Result<Box<Self>, ClientError> {
        let gather = Self::gather(cx, cache, &header.request, bucket, &op)?;
        Ok(Box::new(Self {
            header,
            bucket: bucket.clone(),
            op,
            required: gather.required(),
            phase: Phase::Gathering(gather),
        }))
    }

    fn gather(
        cx: &mut OpCx<'_>,
        cache: &mut QuorumCache,
        header: &RequestHeader,
        bucket: &Bucket,
        op: &ScanOp,
    ) -> Result<Gather, ClientError> {
        let view: &Arc<View> = cx.topo.view.as_ref().ok_or(ClientError::NotReady)?;
        if !view.config.is_ordered(bucket.id) {
            return Err(ClientError::NotOrdered);
        }
        let quorums = Quorums::new(cx, cache, view, bucket, &op.range.prefix, op.r);
        for need in quorums.needs() {
            cx.check_available(need, &[])?;
        }
        let request = ScanRequest {
            bucket: bucket.id,
            range: op.range.clone(),
            limit: op.limit.clamp(1, u32::MAX as usize) as u32,
            values: op.values,
            now_micros: cx.topo.physical.0,
        };
        Ok(Gather::start(cx, header, request, quorums))
    }

    /// Starts again under the current ring version.
    pub(super) fn restart(&mut self, cx: &mut OpCx<'_>, cache: &mut QuorumCache, bucket: &Bucket) {
        self.header.request.ring = cx.topo.ring_version();
        self.bucket = bucket.clone();
        match Self::gather(cx, cache, &self.header.request, bucket, &self.op) {
            Ok(gather) => self.phase = Phase::Gathering(gather),
            Err(error) => self.answer(cx, ClientReply::Failed(error)),
        }
    }

    pub(super) fn on_reply(&mut self, cx: &mut OpCx<'_>, from: torc_ring::NodeId, kind: ReplyKind) {
        let Phase::Gathering(gather) = &mut self.phase else {
            return;
        };
        match gather.on_reply(cx, &self.header.request, from, kind) {
            Gathered::Pending => {}
            Gathered::Failed(error) => self.answer(cx, ClientReply::Failed(error)),
            Gathered::Complete => {
                self.phase = Phase::Merging(Merge::new(cx, gather, &self.bucket, &self.op));
            }
        }
    }

    pub(super) fn on_read(&mut self, read: OpId, outcome: Outcome) {
        if let Phase::Merging(merge) = &mut self.phase {
            merge.on_read(read, outcome);
        }
    }

    /// Returns the nodes whose response is outstanding.
    pub(super) fn awaited(&self) -> Vec<torc_ring::NodeId> {
        match &self.phase {
            Phase::Gathering(gather) => gather.fanout.pending().collect(),
            Phase::Merging(_) => Vec::new(),
        }
    }

    pub(super) fn on_timer(&mut self, cx: &mut OpCx<'_>) {
        self.header.wake = None;
        let is_late = cx.now.mono >= self.header.request.deadline;
        let reply = match &mut self.phase {
            Phase::Gathering(gather) if is_late => ClientReply::Failed(gather.error()),
            Phase::Merging(merge) if is_late => merge.interrupt(ClientError::Quorum {
                required: self.required,
                received: 0,
                maybe_applied: false,
            }),
            Phase::Gathering(gather) => return gather.on_timer(cx, &self.header.request),
            Phase::Merging(_) => return,
        };
        self.answer(cx, reply);
    }

    fn answer(&mut self, cx: &mut OpCx<'_>, reply: ClientReply) {
        self.header.answer(cx, self.required, reply);
    }

    /// Answers if the page is complete. Otherwise sets the timer, and returns the reads to start.
    pub(super) fn advance(&mut self, cx: &mut OpCx<'_>) -> Vec<Read> {
        let (mut reads, mut at) = (Vec::new(), self.header.request.deadline);
        if !self.header.has_client() {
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
        self.header.arm(cx, at);
        reads
    }
}
