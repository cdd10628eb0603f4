//! What every coordinated operation has: access to its shard, its request header, its client and its timer.

use std::sync::Arc;

use torc_ring::{Bucket, BucketId, Quorum, ReadRepair};

use crate::io::client::{ClientError, ClientReply, RequestId};
use crate::io::shard::Event;
use crate::io::transaction::TxnOutcome;
use crate::mutant::Mutant;
use crate::shard::coordinator::latency::Latencies;
use crate::shard::effects::{Effects, Notice, Owner, RequestHeader};
use crate::shard::topology::Topology;
use crate::types::time::{Mono, Now};
use crate::wire::message::OpId;

/// Borrowed for one call by the coordinator. It reaches stored records only through replica requests.
pub(crate) struct OpCx<'a> {
    pub(crate) now: Now,
    pub(crate) fx: &'a mut Effects,
    pub(crate) topo: &'a Arc<Topology>,
    pub(crate) latency: &'a mut Latencies,
}

/// The recipient of a read's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadRecipient {
    /// The client.
    Client,
    /// A watch of this shard.
    Watch(OpId),
    /// A scan of this shard.
    Scan(OpId),
    /// A transaction of this shard, or a task that settles one.
    Task(OpId),
    /// A page of the change stream in this shard.
    Changes(OpId),
    /// Garbage collection, which has found an expired register.
    Gc,
}

impl ReadRecipient {
    /// Returns whether a read's result must be on a majority, whatever the bucket's settings.
    ///
    /// That holds for what a consumer of the change stream sees, in its first scan too. Otherwise a later item could be
    /// older, or the state could be lost without an entry.
    pub(crate) fn needs_majority(self, cx: &OpCx<'_>, bucket: &Bucket, r: Quorum) -> bool {
        let feeds_consumer = match self {
            Self::Changes(_) => true,
            Self::Scan(_) => {
                bucket.read_repair != ReadRepair::Blocking
                    && (r.is_majority(bucket.n) || r == Quorum::LOCAL)
                    && cx.topo.has_change_log(bucket.id)
            }
            Self::Client | Self::Watch(_) | Self::Task(_) | Self::Gc => false,
        };
        feeds_consumer && !cx.topo.has(Mutant::StreamReadUnrepaired)
    }
}

/// The kind of a client's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpKind {
    Put,
    Delete,
    Prepare,
    Store,
    Update,
    Transact,
    Get,
    Watch,
    Verify,
    List,
    Scan,
    WatchRange,
    Quiesce,
    Changes,
    Snapshot,
    /// With its label.
    MultiStep(&'static str),
}

impl OpKind {
    /// Returns its name in metrics and logs.
    fn label(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Delete => "delete",
            Self::Prepare => "prepare",
            Self::Store => "store",
            Self::Update => "update",
            Self::Transact => "transact",
            Self::Get => "get",
            Self::Watch => "watch",
            Self::Verify => "verify",
            Self::List => "list",
            Self::Scan => "scan",
            Self::WatchRange => "watch_range",
            Self::Quiesce => "quiesce",
            Self::Changes => "changes",
            Self::Snapshot => "snapshot",
            Self::MultiStep(label) => label,
        }
    }

    /// Returns whether its latency shows how loaded the node is. That of a wait or of a range of keys does not.
    fn shows_load(self) -> bool {
        matches!(
            self,
            Self::Put
                | Self::Delete
                | Self::Get
                | Self::Store
                | Self::Prepare
                | Self::Update
                | Self::Transact
        )
    }
}

/// The client request behind an operation, and its start time.
#[derive(Debug)]
pub(crate) struct Caller {
    /// `None` once the response is sent.
    pub(crate) request: Option<RequestId>,
    pub(crate) started: Mono,
    pub(crate) op: OpKind,
    /// The replicas differed, and were repaired before the response.
    pub(crate) repaired: bool,
    /// It may wait for another region, so its latency says nothing about the load here.
    pub(crate) is_remote: bool,
    /// It is a write that began while its bucket was writable.
    pub(crate) may_write: bool,
    /// See [`ClientRequest::overtime`](crate::io::client::ClientRequest::overtime).
    pub(crate) overtime: u64,
}

/// The common part of all operations.
#[derive(Debug)]
pub(crate) struct OpHeader {
    /// Sent with each request to a replica.
    pub(crate) request: RequestHeader,
    pub(crate) bucket: BucketId,
    pub(crate) caller: Caller,
    /// The time of the operation's single timer, if it is set.
    pub(crate) wake: Option<Mono>,
}

impl OpHeader {
    /// Returns the header of a read that no client waits for directly.
    pub(crate) fn internal(request: RequestHeader, bucket: BucketId, started: Mono) -> Self {
        let caller = Caller {
            request: None,
            started,
            op: OpKind::Get,
            repaired: false,
            is_remote: false,
            may_write: false,
            overtime: 0,
        };
        Self {
            request,
            bucket,
            caller,
            wake: None,
        }
    }

    /// Returns whether a client still waits for the response.
    pub(crate) fn has_client(&self) -> bool {
        self.caller.request.is_some()
    }

    /// Continues under a new id, so that replies to earlier requests are ignored.
    pub(crate) fn renew_id(&mut self, cx: &mut OpCx<'_>) {
        self.request.op = cx.fx.new_op();
        if let Some(request) = self.caller.request {
            cx.fx.tracer.on_op(request, self.request.op);
        }
    }

    /// Sets the timer, replacing an earlier one.
    pub(crate) fn arm(&mut self, cx: &mut OpCx<'_>, at: Mono) {
        cx.fx.set_timer(
            Owner::Coordinator,
            self.request.op,
            self.wake.replace(at),
            Some(at),
        );
    }

    /// Cancels the timer.
    pub(crate) fn disarm(&mut self, cx: &mut OpCx<'_>) {
        cx.fx
            .set_timer(Owner::Coordinator, self.request.op, self.wake.take(), None);
    }

    /// Sends the response. Later calls do nothing.
    pub(crate) fn respond(&mut self, cx: &mut OpCx<'_>, required: u8, reply: ClientReply) {
        let Some(request) = self.caller.request.take() else {
            return;
        };
        let error = match &reply {
            ClientReply::Failed(error) | ClientReply::Transacted(TxnOutcome::NotWritten(error)) => {
                Some(*error)
            }
            _ => None,
        };
        let outcome = error.map_or("ok", label_of);
        if cx.fx.tracer.is_active() {
            cx.fx
                .tracer
                .on_reply(request, cx.now.mono, required, outcome);
        }
        let micros = cx.now.mono.since(self.caller.started);
        cx.fx.event(Event::Coordinated {
            op: self.caller.op.label(),
            required,
            outcome,
            micros,
            trace: self.request.trace.clone(),
        });
        // During a ring change new replicas lack data. Throttling the transfer for such reads would cause more of them.
        let is_measure = !(self.caller.is_remote || (self.caller.repaired && cx.topo.is_moving()));
        if is_measure && self.caller.op.shows_load() {
            match error {
                None => cx.fx.notify(Notice::ClientLatency(micros)),
                Some(
                    ClientError::Quorum { .. }
                    | ClientError::Refused { .. }
                    | ClientError::Overloaded,
                ) => {
                    cx.fx.notify(Notice::ClientLatency(u64::MAX));
                }
                Some(_) => {}
            }
        }
        cx.fx.reply(request, reply);
    }
}

/// Returns the name of a failure in metrics and traces.
fn label_of(error: ClientError) -> &'static str {
    use ClientError as E;
    match error {
        E::Quorum { .. } | E::Refused { .. } => "quorum",
        E::Unavailable { .. } => "unavailable",
        E::QuorumTooLarge { .. }
        | E::Mode
        | E::NoBucket
        | E::ReadOnly
        | E::NotFinalized(_)
        | E::InvalidTransaction(_)
        | E::ContextFromFuture
        | E::NoChangeLog
        | E::ForeignCursor
        | E::NotOrdered => "invalid",
        E::DiskFull { .. } => "disk_full",
        E::Contended { .. } => "contended",
        E::TooManySiblings => "too_many_siblings",
        E::Snapshot(_) => "snapshot",
        E::CursorGap => "cursor_gap",
        E::DataLost => "data_lost",
        E::ClockDrift => "clock",
        E::Overloaded => "overloaded",
        E::NotReady | E::Indexing { .. } => "not_ready",
    }
}
