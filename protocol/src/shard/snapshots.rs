//! Coordinates the operations on snapshots (protocol, section 13). [`Holder`] is the part that each node plays.
//!
//! A snapshot belongs to the ring under which it was taken, so these operations do not restart when the ring changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use torc_ring::{BucketId, Feature, NodeId};

pub(crate) use self::holder::{Holder, Sender};
use self::key::KeyRead;
use self::page::Page;
use self::quorums::Snapshot;
use self::survey::Survey;
use self::take::Take;
use crate::io::client::{ClientError, ClientOp, ClientReply, ClientRequest, RequestId};
use crate::io::snapshot::{SnapshotOp, SnapshotRead};
use crate::shard::coordinator::{OpCx, OpHeader};
use crate::shard::effects::RequestHeader;
use crate::types::record::Record;
use crate::types::rng::Rng;
use crate::types::snapshot_id::SnapshotId;
use crate::types::time::{Mono, SECOND};
use crate::wire::message::{OpId, Reply, RequestKind};
use crate::wire::snapshot::{SnapshotError, SnapshotRequest};

mod holder;
mod key;
mod page;
mod poll;
mod quorums;
mod readers;
mod survey;
mod take;

/// How long a node remembers a snapshot that it does not hold, in microseconds.
const LEARNED_FOR: u64 = 10 * SECOND;
/// The maximum number of such snapshots.
const LEARNED_MAX: usize = 64;

#[derive(Debug)]
enum Op {
    Take(Take),
    Survey(Survey),
    Key(KeyRead),
    Page(Page),
}

/// The state of an operation after an event.
#[derive(Debug)]
enum Progress {
    /// It waits for replies, or until this time.
    Wait(Mono),
    /// It has its result.
    Done(ClientReply),
    /// The snapshot that this read needs is now known.
    Found(Snapshot, SnapshotRead),
    /// This read continues the operation, under a new id.
    Continue(Box<KeyRead>),
}

impl From<ClientError> for Progress {
    fn from(error: ClientError) -> Self {
        Self::Done(ClientReply::Failed(error))
    }
}

impl From<SnapshotError> for Progress {
    fn from(error: SnapshotError) -> Self {
        ClientError::Snapshot(error).into()
    }
}

#[derive(Debug)]
struct Running {
    header: OpHeader,
    /// The page that waits for this read, and the index of the key in it.
    parent: Option<(OpId, usize)>,
    op: Op,
}

/// Borrowed for one call by an operation.
struct Cx<'a, 'cx> {
    shard: &'a mut OpCx<'cx>,
    header: &'a RequestHeader,
    bucket: BucketId,
}

impl Cx<'_, '_> {
    fn now(&self) -> Mono {
        self.shard.now.mono
    }

    fn is_late(&self) -> bool {
        self.now() >= self.header.deadline
    }

    fn is_dead(&self, node: NodeId) -> bool {
        self.shard.topo.dead.contains(&node)
    }

    /// Returns the time after `wait` microseconds and a round trip to the farthest of `nodes`.
    fn after(&self, wait: u64, nodes: impl IntoIterator<Item = NodeId>) -> Mono {
        self.now().plus(wait + self.shard.latency.farthest(nodes))
    }

    fn send(&mut self, node: NodeId, request: SnapshotRequest) {
        let kind = RequestKind::Snapshot(Box::new(request));
        self.shard
            .fx
            .request(self.shard.now, node, self.header, kind);
    }
}

/// The snapshot operations of one shard.
#[derive(Debug)]
pub(crate) struct Snapshots {
    running: BTreeMap<OpId, Running>,
    /// The number of those that a client waits for.
    open: usize,
    /// Snapshots that other nodes have described, and when to forget them.
    learned: BTreeMap<SnapshotId, (Snapshot, Mono)>,
    rng: Rng,
}

impl Snapshots {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            running: BTreeMap::new(),
            open: 0,
            learned: BTreeMap::new(),
            rng: Rng::new(seed),
        }
    }

    pub(crate) fn open_requests(&self) -> usize {
        self.open
    }

    pub(crate) fn awaits(&self, id: OpId) -> bool {
        self.running.contains_key(&id)
    }

    pub(crate) fn bucket_of(&self, id: OpId) -> Option<BucketId> {
        Some(self.running.get(&id)?.header.bucket)
    }

    pub(crate) fn housekeeping(&mut self, now: Mono) {
        self.learned.retain(|_, (_, until)| *until > now);
    }

    /// Starts a [`ClientOp::Snapshot`].
    pub(crate) fn on_client(
        &mut self,
        cx: &mut OpCx<'_>,
        holder: &Holder,
        id: RequestId,
        request: &ClientRequest,
    ) {
        let (op_id, started) = (cx.fx.new_op(), cx.now.mono);
        match self.plan(cx, holder, request) {
            Ok(op) => {
                let header = cx.client_header(op_id, id, request, started);
                self.open += 1;
                self.start(cx, header, None, op);
            }
            Err(error) => cx.refuse(id, request, started, error),
        }
    }

    fn plan(
        &mut self,
        cx: &OpCx<'_>,
        holder: &Holder,
        request: &ClientRequest,
    ) -> Result<Op, ClientError> {
        let view = cx.topo.view.as_ref().filter(|_| cx.topo.serving);
        let view = view.ok_or(ClientError::NotReady)?;
        view.config.require(Feature::Snapshots)?;
        if self.open >= cx.topo.settings.ops_max {
            return Err(ClientError::Overloaded);
        }
        let ClientOp::Snapshot(op) = &request.op else {
            return Err(ClientError::Mode);
        };
        Ok(match (**op).clone() {
            SnapshotOp::Create { .. } if !cx.topo.clock_fit => return Err(ClientError::ClockDrift),
            SnapshotOp::Create {
                buckets,
                ttl_us,
                is_partial,
                is_temporary,
                tracking,
            } => Op::Take(Take::new(
                buckets,
                is_partial,
                is_temporary,
                ttl_us,
                tracking,
                self.rng.next_u64(),
            )),
            SnapshotOp::List => Op::Survey(Survey::list(view)),
            SnapshotOp::Renew(id, ttl_us) => {
                Op::Survey(Survey::update(view, SnapshotRequest::Renew(id, ttl_us)))
            }
            SnapshotOp::Delete(id) => Op::Survey(Survey::update(view, SnapshotRequest::Delete(id))),
            SnapshotOp::Read(id, read) => {
                let learned = || self.learned.get(&id).map(|(known, _)| known.clone());
                match holder.snapshot(id).or_else(learned) {
                    Some(snapshot) => plan_read(snapshot, request.bucket, read)?,
                    None => Op::Survey(Survey::look_up(view, id, read)),
                }
            }
        })
    }

    fn start(
        &mut self,
        cx: &mut OpCx<'_>,
        header: OpHeader,
        parent: Option<(OpId, usize)>,
        op: Op,
    ) {
        let id = header.request.op;
        self.running.insert(id, Running { header, parent, op });
        self.advance(cx, id);
    }

    pub(crate) fn on_reply(&mut self, cx: &mut OpCx<'_>, from: NodeId, mut reply: Reply) {
        let id = reply.op;
        if cx.topo.over_budget && reply.kind.value_mut().is_some() {
            return self.apply(cx, id, ClientError::Overloaded.into());
        }
        match self.running.get_mut(&id).map(|running| &mut running.op) {
            Some(Op::Take(take)) => take.on_reply(from, reply.kind),
            Some(Op::Survey(survey)) => survey.on_reply(from, reply.kind),
            Some(Op::Key(read)) => read.on_reply(from, reply.floor, reply.kind),
            Some(Op::Page(page)) => page.on_reply(from, reply.kind),
            None => return,
        }
        self.advance(cx, id);
    }

    pub(crate) fn on_timer(&mut self, cx: &mut OpCx<'_>, id: OpId) {
        if let Some(running) = self.running.get_mut(&id) {
            running.header.wake = None;
        }
        self.advance(cx, id);
    }

    /// Lets an operation send its due requests, or end.
    fn advance(&mut self, shard: &mut OpCx<'_>, id: OpId) {
        let Some(Running { header, op, .. }) = self.running.get_mut(&id) else {
            return;
        };
        let (request, bucket) = (header.request.clone(), header.bucket);
        let cx = &mut Cx {
            shard,
            header: &request,
            bucket,
        };
        let mut reads = Vec::new();
        let progress = match op {
            Op::Take(take) => take.advance(cx),
            Op::Survey(survey) => survey.advance(cx),
            Op::Key(read) => read.advance(cx),
            Op::Page(page) => page.advance(cx, &mut reads),
        };
        self.apply(shard, id, progress);
        for (index, read) in reads {
            if self.awaits(id) {
                let request = RequestHeader {
                    op: shard.fx.new_op(),
                    ..request.clone()
                };
                let header = OpHeader::internal(request, bucket, shard.now.mono);
                self.start(shard, header, Some((id, index)), Op::Key(read));
            }
        }
    }

    fn apply(&mut self, cx: &mut OpCx<'_>, id: OpId, progress: Progress) {
        if let Progress::Wait(until) = progress {
            if let Some(Running { header, op, .. }) = self.running.get_mut(&id) {
                // Each phase of taking a snapshot has its own id, so that no reply counts in a later one.
                if matches!(op, Op::Take(take) if take.needs_new_id()) {
                    return self.renumber(cx, id);
                }
                header.arm(cx, until.min(header.request.deadline));
            }
            return;
        }
        let Some(mut running) = self.running.remove(&id) else {
            return;
        };
        running.header.disarm(cx);
        let next = match progress {
            Progress::Continue(read) => Ok(Op::Key(*read)),
            Progress::Found(snapshot, read) => {
                if self.learned.len() >= LEARNED_MAX {
                    self.learned.pop_first();
                }
                let known = (snapshot.clone(), cx.now.mono.plus(LEARNED_FOR));
                self.learned.insert(snapshot.descriptor.id, known);
                plan_read(snapshot, running.header.bucket, read).map_err(ClientReply::Failed)
            }
            Progress::Done(reply) => Err(reply),
            Progress::Wait(_) => return,
        };
        match next {
            Ok(op) => {
                running.header.request.op = cx.fx.new_op();
                self.start(cx, running.header, running.parent, op);
            }
            Err(reply) => self.finish(cx, running, reply),
        }
    }

    fn renumber(&mut self, cx: &mut OpCx<'_>, id: OpId) {
        if let Some(Running {
            mut header, mut op, ..
        }) = self.running.remove(&id)
        {
            header.disarm(cx);
            header.request.op = cx.fx.new_op();
            if let Op::Take(take) = &mut op {
                header.request.ring = take.on_new_id();
            }
            self.start(cx, header, None, op);
        }
    }

    fn finish(&mut self, cx: &mut OpCx<'_>, mut running: Running, reply: ClientReply) {
        let Some((parent, index)) = running.parent else {
            self.open -= 1;
            return running.header.answer(cx, 0, reply);
        };
        if let Some(Op::Page(page)) = self.running.get_mut(&parent).map(|it| &mut it.op) {
            page.on_read(index, read_result(reply));
            self.advance(cx, parent);
        }
    }
}

fn read_result(reply: ClientReply) -> Result<Option<Record>, ClientError> {
    match reply {
        ClientReply::Found { record, .. } => Ok(record),
        ClientReply::Failed(error) => Err(error),
        _ => Err(ClientError::Mode),
    }
}

fn plan_read(snapshot: Snapshot, bucket: BucketId, read: SnapshotRead) -> Result<Op, ClientError> {
    let descriptor = Arc::clone(&snapshot.descriptor);
    let bucket = snapshot.into_bucket(bucket);
    let bucket = bucket.ok_or(ClientError::Snapshot(SnapshotError::NotIncluded))?;
    Ok(match read {
        SnapshotRead::Key(key) => Op::Key(KeyRead::new(bucket, key)),
        SnapshotRead::Scan(op) => Op::Page(Page::scan(bucket, op)?),
        SnapshotRead::List {
            part,
            after,
            prefix,
            limit,
        } => Op::Page(Page::list(bucket, &part, after, prefix, limit)),
        SnapshotRead::Changes(first) => Op::Survey(Survey::changes(&descriptor, bucket.id, first)),
    })
}
