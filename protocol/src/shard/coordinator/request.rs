//! The procedures that serve one client request: what they wait for, and the reads that they start.

use torc_ring::{Bucket, Feature, NodeId, Quorum};

use crate::io::client::{ClientError, ClientReply};
use crate::shard::coordinator::context::{OpCx, OpHeader, ReadRecipient};
use crate::shard::coordinator::procedure::{Handle, Procedure, State};
use crate::shard::coordinator::quorum::get::{Get, Outcome};
use crate::shard::coordinator::range_quorums::QuorumCache;
use crate::shard::coordinator::register::RegisterOp;
use crate::shard::coordinator::register::acceptors::has_registers;
use crate::shard::effects::RequestHeader;
use crate::types::excerpt::ValuePart;
use crate::types::time::Mono;
use crate::wire::message::{OpId, RecordKey, Reply};

pub(crate) type RequestCx = Handle<Request>;
pub(crate) type Answer = Result<ClientReply, ClientError>;

/// Decides which limit a procedure counts against, and which events it gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// Counts like a single-key request.
    Plain,
    /// Its steps restart or fail on their own, and only they know whether a write took effect.
    MultiStep,
    Changes,
    /// A snapshot belongs to the ring under which it was taken.
    Snapshot,
    /// Reads a key of a snapshot for another procedure, which knows it by the id `read`.
    SnapshotKey {
        parent: OpId,
        read: OpId,
    },
}

#[derive(Debug)]
pub(crate) enum Wake {
    Timer,
    Reply(NodeId, Reply),
    /// The result of one of [`Request::reads`].
    Read(OpId, Outcome),
    /// The result of the step with this number.
    Step(u64, ClientReply),
    /// The header has a new ring version, and earlier requests get no replies. See [`Class::follows_ring`].
    NewRing(Box<Bucket>),
    /// The node shuts down.
    Stop,
}

/// A read of one key that has started.
#[derive(Debug)]
pub(crate) enum Read {
    Get(Box<Get>),
    Register(Box<RegisterOp>),
    Procedure(Box<Procedure<Request>>),
}

#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) header: OpHeader,
    pub(super) class: Class,
    /// The size of its quorum, for metrics.
    pub(super) required: u8,
    /// The nodes whose response is outstanding, for the slow log.
    pub(super) awaited: Vec<NodeId>,
    /// New reads, which the coordinator takes over.
    pub(super) reads: Vec<(OpId, Result<Read, ClientError>)>,
    /// The shard's cache, while the procedure runs.
    pub(super) quorums: QuorumCache,
}

impl State for Request {
    type Event = Wake;
    type Output = Answer;
}

impl Class {
    /// Returns whether it continues under each new ring version, and fails if its bucket is deleted.
    pub(super) fn follows_ring(self) -> bool {
        matches!(self, Self::Plain | Self::Changes)
    }
}

impl Request {
    pub(crate) fn new(header: OpHeader, class: Class) -> Self {
        Self {
            header,
            class,
            required: 0,
            awaited: Vec::new(),
            reads: Vec::new(),
            quorums: QuorumCache::default(),
        }
    }

    /// Returns the header for one of its reads.
    pub(super) fn read_header(&self, cx: &OpCx<'_>, op: OpId) -> OpHeader {
        let request = RequestHeader {
            op,
            ..self.header.request.clone()
        };
        OpHeader::internal(request, self.header.bucket, cx.now.mono)
    }
}

impl RequestCx {
    pub(crate) fn deadline(&self) -> Mono {
        self.with(|_, own| own.header.request.deadline)
    }

    pub(crate) fn is_late(&self) -> bool {
        self.now() >= self.deadline()
    }

    /// Waits for an event, at most until this time or the deadline.
    pub(crate) async fn wait(&self, until: Mono) -> Wake {
        self.with(|cx, own| own.header.arm(cx, until.min(own.header.request.deadline)));
        self.next().await
    }

    /// Continues under a new id, so that replies to earlier requests are ignored.
    pub(crate) fn renew_id(&self) {
        self.with(|cx, own| {
            own.header.disarm(cx);
            own.header.request.op = cx.fx.new_op();
        });
    }
}

impl OpCx<'_> {
    pub(super) fn start_get(
        &mut self,
        header: OpHeader,
        key: RecordKey,
        destination: ReadRecipient,
        bucket: &Bucket,
        r: Option<Quorum>,
    ) -> Result<Read, ClientError> {
        self.start_get_part(header, (key, None), destination, bucket, r)
    }

    /// Starts a read whose result may have only the given part of the value.
    pub(super) fn start_get_part(
        &mut self,
        header: OpHeader,
        (key, part): (RecordKey, Option<Box<ValuePart>>),
        destination: ReadRecipient,
        bucket: &Bucket,
        r: Option<Quorum>,
    ) -> Result<Read, ClientError> {
        let part = part.filter(|_| self.topo.supports(Feature::PartialReads));
        if has_registers(bucket) {
            return RegisterOp::read(self, header, (key, part), destination).map(Read::Register);
        }
        let plan = self.get_plan(bucket, &key, r, destination);
        self.check_available(&plan.need, &[])?;
        let get = Get::start(self, header, (key, part), destination, plan, r);
        Ok(Read::Get(Box::new(get)))
    }
}
