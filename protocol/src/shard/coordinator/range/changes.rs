//! Coordinates one page of the change stream: polls every member's log, reads the keys that they name from a
//! majority, and waits if there are none.
//!
//! Invariant: a position passes an entry only if a read of its key began after the entry was committed, and the
//! page holds the result. Source: protocol, section 10.

use std::collections::BTreeMap;

use torc_ring::{Bucket, NodeId, Quorum};

use self::poll::Poll;
use self::reads::Reads;
use crate::io::client::{ClientError, ClientReply};
use crate::io::stream::{CHANGES_LIMIT_MAX, ChangeCursor, ChangePage, ChangesOp};
use crate::mutant::Mutant;
use crate::shard::coordinator::context::{OpCx, OpHeader, ReadRecipient};
use crate::shard::coordinator::quorum::get::Get;
use crate::shard::coordinator::register::acceptors::has_registers;
use crate::shard::coordinator::request::{Answer, Read, RequestCx, Wake};
use crate::shard::effects::RequestHeader;
use crate::types::time::{Mono, SECOND};
use crate::wire::Blob;
use crate::wire::change_log::{LogPage, LogRequest};
use crate::wire::message::{RecordKey, ReplyKind, RequestKind};

mod cursor;
mod poll;
mod reads;
mod scopes;

/// A waiting operation polls again after this many microseconds, because notifications can be lost.
const REPOLL: u64 = 10 * SECOND;
/// The same after a member has refused to notify it.
const REPOLL_REFUSED: u64 = SECOND;

/// One page in flight.
struct Changes {
    request: RequestCx,
    bucket: Bucket,
    /// The request, without its cursor.
    op: ChangesOp,
    /// Advances past entries that need no read.
    cursor: ChangeCursor,
    /// The request had no cursor.
    is_first: bool,
    /// When it stops waiting for entries.
    wait_end: Mono,
}

/// Returns the quorum of polls and reads. A bucket that is read locally keeps its stream while regions are cut off.
fn quorum(bucket: &Bucket) -> Quorum {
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

pub(crate) async fn run(request: RequestCx, bucket: Bucket, mut op: ChangesOp) -> Answer {
    op.limit = op.limit.clamp(1, CHANGES_LIMIT_MAX);
    let mut changes = Changes {
        is_first: op.cursor.is_none(),
        cursor: match op.cursor.take() {
            Some(cursor) => cursor,
            None => request.with(|cx, _| cursor::create(cx.topo, &bucket))?,
        },
        wait_end: Mono(request.now().0.saturating_add(op.wait_us)).min(request.deadline()),
        request,
        bucket,
        op,
    };
    let page = changes.next_page().await?;
    let required = majority(&changes.bucket);
    changes.request.with(|_, own| own.required = required);
    Ok(ClientReply::Changes(Box::new(page)))
}

impl Changes {
    async fn next_page(&mut self) -> Result<ChangePage, ClientError> {
        // An empty page is a true response only after a poll has found nothing.
        let mut has_polled = false;
        while !has_polled || self.request.now() < self.wait_end {
            let Some(pages) = self.poll().await? else {
                continue;
            };
            let page = self.read(pages).await?;
            let may_wait = !self.is_first && self.request.now() < self.wait_end;
            if !page.items.is_empty() || page.more || !may_wait {
                return Ok(page);
            }
            (self.cursor, has_polled) = (page.cursor, true);
            self.wait_for_entries().await?;
        }
        Ok(ChangePage {
            items: Vec::new(),
            cursor: self.cursor.clone(),
            more: false,
            now_micros: self.request.with(|cx, _| cx.topo.physical.0),
        })
    }

    /// Returns the members' log entries after the cursor, or `None` if the ring has changed.
    async fn poll(&mut self) -> Result<Option<BTreeMap<NodeId, LogPage>>, ClientError> {
        let mut poll = self.request.with(|cx, own| {
            let (cursor, bucket) = (&mut self.cursor, &self.bucket);
            cursor::check(cx.topo, cursor, bucket)?;
            cursor::adopt_members(cx.topo, cursor);
            let (cache, header) = (&mut own.quorums, &own.header.request);
            Poll::start(cx, cache, header, bucket, &self.op, cursor, self.is_first)
        })?;
        while let Some(due) = self
            .request
            .with(|cx, own| poll.advance(cx, &own.header.request))?
        {
            if self.request.is_late() {
                return Err(poll.error());
            }
            match self.wait(due).await {
                Wake::Reply(from, reply) => poll.on_reply(from, reply.kind),
                Wake::NewRing(bucket) => return self.on_new_ring(*bucket).map(|()| None),
                _ => {}
            }
        }
        Ok(Some(poll.take_pages()))
    }

    /// Reads the keys that the entries name, as many as the time allows.
    async fn read(
        &mut self,
        mut pages: BTreeMap<NodeId, LogPage>,
    ) -> Result<ChangePage, ClientError> {
        let recount = self.request.with(|cx, _| {
            let (cursor, bucket) = (&mut self.cursor, &self.bucket);
            cursor::on_pages(cx.topo, (cursor, bucket), &mut pages, self.is_first)?;
            cursor::check(cx.topo, cursor, bucket)
                .map(|()| cursor::recount(cx.topo, (cursor, bucket), &pages))
        })?;
        let mut reads = Reads::new(pages, &self.op, recount);
        while !self.request.is_late() && !reads.is_finished() {
            self.request.with(|cx, own| {
                let recipient = ReadRecipient::Changes(own.header.request.op);
                for (op, key) in reads.start(cx, self.bucket.id) {
                    let read = self.start_read(cx, own.read_header(cx, op), key, recipient);
                    own.reads.push((op, read));
                }
            });
            match self.wait(self.request.deadline()).await {
                Wake::Read(op, outcome) => {
                    self.request
                        .with(|cx, _| reads.on_read(cx, &self.bucket, op, outcome));
                }
                // The reads restart on their own.
                Wake::NewRing(bucket) => {
                    self.request
                        .with(|cx, _| cursor::note_reads(cx.topo, &mut self.cursor, &bucket));
                    self.on_new_ring(*bucket)?;
                    reads.forget_recount();
                }
                _ => {}
            }
        }
        self.request
            .with(|cx, _| reads.finish(cx, &self.bucket, &self.cursor))
    }

    fn start_read(
        &self,
        cx: &mut OpCx<'_>,
        header: OpHeader,
        key: RecordKey,
        recipient: ReadRecipient,
    ) -> Result<Read, ClientError> {
        let (bucket, one) = (&self.bucket, Some(Quorum::One));
        // A joint quorum would ask a second replica for a digest, which is a different bug.
        if cx.topo.has(Mutant::UnchosenDelivered)
            && has_registers(bucket)
            && let plan = cx.get_plan(bucket, &key, one, ReadRecipient::Client)
            && !plan.need.is_joint()
        {
            let get = Get::start(cx, header, (key, None), recipient, plan, one);
            return Ok(Read::Get(Box::new(get)));
        }
        cx.start_get(header, key, recipient, bucket, Some(quorum(bucket)))
    }

    /// Waits until a member reports that its log has passed the cursor, or until it is time to poll anyway.
    async fn wait_for_entries(&mut self) -> Result<(), ClientError> {
        let mut until = self.request.now().plus(REPOLL).min(self.wait_end);
        self.request.with(|cx, own| {
            let header = RequestHeader {
                deadline: until,
                ..own.header.request.clone()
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
        });
        while self.request.now() < until.min(self.wait_end) {
            match self.wait(until).await {
                Wake::NewRing(bucket) => return self.on_new_ring(*bucket),
                Wake::Reply(_, reply) if reply.kind == ReplyKind::Changed => break,
                Wake::Reply(_, reply) if matches!(reply.kind, ReplyKind::Refused(_)) => {
                    until = until.min(self.request.now().plus(REPOLL_REFUSED));
                }
                _ => {}
            }
        }
        Ok(())
    }

    async fn wait(&mut self, until: Mono) -> Wake {
        let wake = self.request.wait(until).await;
        if matches!(wake, Wake::Stop) {
            self.wait_end = Mono(0);
        }
        wake
    }

    fn on_new_ring(&mut self, bucket: Bucket) -> Result<(), ClientError> {
        self.bucket = bucket;
        self.request.with(|cx, _| {
            if self.is_first {
                cursor::create(cx.topo, &self.bucket).map(|cursor| self.cursor = cursor)
            } else {
                cursor::check(cx.topo, &self.cursor, &self.bucket)
            }
        })
    }
}
