//! Coordinates one page of the change stream: polls every member's log, reads the keys that they name from a
//! majority, and waits if there are none.
//!
//! Invariant: a position passes an entry only if a read of its key began after the entry was committed, and the
//! page holds the result. Source: protocol, section 10.

use torc_ring::{Bucket, NodeId, Quorum};

use self::poll::Poll;
use self::reads::Reads;
use crate::io::client::{ClientError, ClientReply};
use crate::io::stream::{CHANGES_LIMIT_MAX, ChangeCursor, ChangePage, ChangesOp};
use crate::shard::coordinator::context::{OpCx, OpHeader};
use crate::shard::coordinator::get::Outcome;
use crate::shard::coordinator::quorums::QuorumCache;
use crate::shard::effects::RequestHeader;
use crate::types::time::{Mono, SECOND};
use crate::wire::Blob;
use crate::wire::change_log::LogRequest;
use crate::wire::message::{OpId, RecordKey, ReplyKind, RequestKind};

mod cursor;
mod poll;
mod reads;
mod scopes;

/// A waiting operation polls again after this many microseconds, because notifications can be lost.
const REPOLL: u64 = 10 * SECOND;
/// The same after a member has refused to notify it.
const REPOLL_REFUSED: u64 = SECOND;

#[derive(Debug)]
enum Phase {
    Polling(Poll),
    Reading(Reads),
    /// Waits for a notification, at most until this time.
    Waiting(Mono),
}

/// One page in flight.
#[derive(Debug)]
pub(crate) struct Changes {
    pub(super) header: OpHeader,
    pub(super) bucket: Bucket,
    /// The request, without its cursor.
    op: ChangesOp,
    /// Advances past entries that need no read.
    cursor: ChangeCursor,
    /// The request had no cursor.
    is_first: bool,
    /// A poll has found nothing, so an empty page is a true response.
    has_polled: bool,
    phase: Phase,
}

/// Returns the quorum of polls and reads. A bucket that is read locally keeps its stream while regions are cut off.
pub(super) fn quorum(bucket: &Bucket) -> Quorum {
    if bucket.r == Quorum::LOCAL {
        Quorum::LOCAL
    } else {
        Quorum::Quorum
    }
}

/// Returns the size of a read's majority, for metrics and errors.
fn majority(bucket: &Bucket) -> u8 {
    Quorum::Quorum.required(bucket.n.into()) as u8
}

impl Changes {
    pub(super) fn start(
        cx: &mut OpCx<'_>,
        cache: &mut QuorumCache,
        header: OpHeader,
        bucket: &Bucket,
        op: &ChangesOp,
    ) -> Result<Box<Self>, ClientError> {
        let mut op = op.clone();
        op.limit = op.limit.clamp(1, CHANGES_LIMIT_MAX);
        let is_first = op.cursor.is_none();
        let cursor = match op.cursor.take() {
            Some(cursor) => cursor,
            None => cursor::create(cx.topo, bucket)?,
        };
        let mut changes = Box::new(Self {
            header,
            bucket: bucket.clone(),
            op,
            cursor,
            is_first,
            has_polled: false,
            phase: Phase::Waiting(cx.now.mono),
        });
        changes.poll(cx, cache)?;
        Ok(changes)
    }

    fn poll(&mut self, cx: &mut OpCx<'_>, cache: &mut QuorumCache) -> Result<(), ClientError> {
        cursor::check(cx.topo, &self.cursor, &self.bucket)?;
        cursor::adopt_members(cx.topo, &mut self.cursor);
        let (header, bucket) = (&self.header.request, &self.bucket);
        let poll = Poll::start(
            cx,
            cache,
            header,
            bucket,
            &self.op,
            &self.cursor,
            self.is_first,
        )?;
        self.phase = Phase::Polling(poll);
        Ok(())
    }

    /// Continues under the current ring version.
    pub(super) fn restart(&mut self, cx: &mut OpCx<'_>, bucket: &Bucket) {
        self.header.request.ring = cx.topo.ring_version();
        self.bucket = bucket.clone();
        let checked = if self.is_first {
            cursor::create(cx.topo, bucket).map(|cursor| self.cursor = cursor)
        } else {
            if matches!(self.phase, Phase::Reading(_)) {
                cursor::note_reads(cx.topo, &mut self.cursor, bucket);
            }
            cursor::check(cx.topo, &self.cursor, bucket)
        };
        match (checked, &mut self.phase) {
            (Err(error), _) => self.fail(cx, error),
            // The reads restart on their own.
            (Ok(()), Phase::Reading(reads)) => reads.forget_recount(),
            (Ok(()), _) => self.phase = Phase::Waiting(cx.now.mono),
        }
    }

    pub(super) fn on_reply(&mut self, cx: &mut OpCx<'_>, from: NodeId, kind: ReplyKind) {
        match (&mut self.phase, kind) {
            (Phase::Polling(poll), kind) => poll.on_reply(from, kind),
            (Phase::Waiting(until), ReplyKind::Changed) => *until = cx.now.mono,
            (Phase::Waiting(until), ReplyKind::Refused(_)) => {
                *until = cx.now.mono.plus(REPOLL_REFUSED).min(*until);
            }
            _ => {}
        }
    }

    pub(super) fn on_read(&mut self, cx: &mut OpCx<'_>, read: OpId, outcome: Outcome) {
        if let Phase::Reading(reads) = &mut self.phase {
            reads.on_read(cx, &self.bucket, read, outcome);
        }
    }

    /// Ends the wait, because the node shuts down.
    pub(super) fn stop_waiting(&mut self) {
        self.op.wait_us = 0;
    }

    fn wait_end(&self) -> Mono {
        let end = self.header.caller.started.0.saturating_add(self.op.wait_us);
        Mono(end).min(self.header.request.deadline)
    }

    /// Does what is due. Returns the reads to start.
    pub(super) fn advance(
        &mut self,
        cx: &mut OpCx<'_>,
        cache: &mut QuorumCache,
    ) -> Result<Vec<(OpId, RecordKey)>, ClientError> {
        let (now, deadline) = (cx.now.mono, self.header.request.deadline);
        while self.header.has_client() {
            let wait_end = self.wait_end();
            match &mut self.phase {
                Phase::Waiting(_) if self.has_polled && now >= wait_end => self.answer_empty(cx),
                Phase::Waiting(until) if now >= *until => self.poll(cx, cache)?,
                Phase::Waiting(until) => {
                    self.header.arm(cx, wait_end.min(*until));
                    break;
                }
                Phase::Polling(poll) => match poll.advance(cx, &self.header.request) {
                    Ok(Some(due)) if now < deadline => {
                        self.header.arm(cx, due.min(deadline));
                        break;
                    }
                    Ok(Some(_)) => return Err(poll.error()),
                    Ok(None) => {
                        let mut pages = poll.take_pages();
                        let of = (&mut self.cursor, &self.bucket);
                        cursor::on_pages(cx.topo, of, &mut pages, self.is_first)?;
                        cursor::check(cx.topo, &self.cursor, &self.bucket)?;
                        let recount =
                            cursor::recount(cx.topo, (&self.cursor, &self.bucket), &pages);
                        self.phase = Phase::Reading(Reads::new(pages, &self.op, recount));
                    }
                    Err(error) => return Err(error),
                },
                Phase::Reading(reads) if now < deadline && !reads.is_finished() => {
                    self.header.arm(cx, deadline);
                    return Ok(reads.start(cx, self.bucket.id));
                }
                Phase::Reading(reads) => {
                    let page = reads.finish(cx, &self.bucket, &self.cursor)?;
                    if page.items.is_empty() && !page.more && !self.is_first && now < wait_end {
                        (self.cursor, self.has_polled) = (page.cursor, true);
                        self.wait(cx, now.plus(REPOLL).min(wait_end));
                    } else {
                        self.answer(cx, page);
                    }
                }
            }
        }
        Ok(Vec::new())
    }

    /// Asks the members for a notification when their logs pass the cursor.
    fn wait(&mut self, cx: &mut OpCx<'_>, until: Mono) {
        let header = RequestHeader {
            deadline: until,
            ..self.header.request.clone()
        };
        for node in poll::reachable(cx.topo, &self.cursor) {
            let request = LogRequest {
                bucket: self.bucket.id,
                after: self.cursor.position(node),
                prefix: Blob(self.op.prefix.clone()),
                limit: 1,
            };
            let kind = RequestKind::AwaitLog(Box::new(request));
            cx.fx.request(cx.now, node, &header, kind);
        }
        self.phase = Phase::Waiting(until);
    }

    fn answer_empty(&mut self, cx: &mut OpCx<'_>) {
        let page = ChangePage {
            items: Vec::new(),
            cursor: self.cursor.clone(),
            more: false,
            now_micros: cx.topo.physical.0,
        };
        self.answer(cx, page);
    }

    fn answer(&mut self, cx: &mut OpCx<'_>, page: ChangePage) {
        let reply = ClientReply::Changes(Box::new(page));
        self.header.answer(cx, majority(&self.bucket), reply);
    }

    pub(super) fn fail(&mut self, cx: &mut OpCx<'_>, error: ClientError) {
        self.header.answer(cx, 0, ClientReply::Failed(error));
    }
}
