//! Coordinates a client's request in a `linearizable` bucket. A read counts the acceptors' votes. An
//! update, or a read whose votes differ, is forwarded to the first responsive replica.
//!
//! Invariant: an update keeps its id across proposers, so failing over is always safe.

use std::collections::BTreeSet;

use torc_ring::{NodeId, Token};

use self::blocked::Wait;
pub(super) use self::votes::Absence;
use self::votes::{Count, Votes};
use self::withdrawal::{WITHDRAWN, Withdrawal};
use crate::conflict::register::{Outcome, TxnReply, Update, UpdateId};
use crate::io::client::{ClientError, ClientReply};
use crate::io::shard::Event;
use crate::mutant::Mutant;
use crate::shard::coordinator::context::{OpCx, OpHeader, ReadRecipient};
use crate::shard::coordinator::quorum::fanout::RETRY_OLDER;
use crate::shard::coordinator::quorum::get::{self};
use crate::shard::coordinator::register::intent::Settle;
use crate::shard::effects::{RequestHeader, Step};
use crate::types::excerpt::{Extent, ValuePart};
use crate::types::hlc::Hlc;
use crate::types::quorum::{Need, PerReplica};
use crate::types::record::Record;
use crate::types::time::{MS, Mono};
use crate::types::version::Version;
use crate::wire::message::{RecordKey, ReplyKind, RequestKind};
use crate::wire::register::{ProposerRequest, RegisterReply};

pub(super) mod acceptors;
mod blocked;
pub(super) mod deletions;
pub(super) mod intent;
mod overtime;
pub(super) mod proposer;
mod votes;
mod withdrawal;

/// A proposer is probed after this many microseconds without a reply.
const PROBE_AFTER: u64 = 50 * MS;
/// Minimum timeout of a probe, in microseconds. A probe involves no disk I/O.
const PROBE_TIMEOUT: u64 = 100 * MS;
/// A proposer that responds but decides nothing is replaced after this many microseconds.
const PROPOSER_TIMEOUT: u64 = 1_000 * MS;

/// Whether the operation is over, and the result of a read for its watch.
pub(super) type Progress = (Step, Option<get::Outcome>);
const WAIT: Progress = (Step::Wait, None);

/// The result of a successful call.
#[derive(Debug)]
pub(crate) enum Response {
    /// A read's value or tombstone. Without either, what identifies the absence, if that is known.
    Value(Option<Record>, Option<Absence>),
    /// Also whether the call had to wait for an intent.
    Reply(TxnReply, bool),
    /// A hold is granted, with a value or tombstone that the key had at some earlier time. Also whether it had to wait.
    Held(Option<Record>, bool),
    Outcome(Outcome),
}

impl Response {
    pub(super) fn value_bytes(&self) -> usize {
        match self {
            Self::Outcome(_) => 0,
            Self::Value(record, _) | Self::Held(record, _) => {
                record.as_ref().map_or(0, Record::len)
            }
            Self::Reply(reply, _) => reply.value_bytes(),
        }
    }
}

/// The ids of the updates that clients still wait for.
#[derive(Debug, Default)]
pub(super) struct OpenUpdates(BTreeSet<(Token, Hlc)>);

impl OpenUpdates {
    fn open(&mut self, token: Token, version: Version) -> UpdateId {
        self.0.insert((token, version.hlc));
        let oldest = self.0.range((token, Hlc(0))..).next();
        UpdateId {
            version,
            oldest_open: oldest.map_or(version.hlc, |&(_, hlc)| hlc),
        }
    }

    pub(super) fn close(&mut self, op: &RegisterOp) {
        if let ProposerRequest::Update(id, _) = op.request {
            self.0.remove(&(op.key.token, id.version.hlc));
        }
    }
}

#[derive(Debug)]
#[allow(
    clippy::large_enum_variant,
    reason = "a box would add an allocation to every read"
)]
enum Phase {
    Voting(Votes),
    Forwarded {
        to: NodeId,
        since: Mono,

        /// While a probe is unanswered: the count of replies from `to` when it was sent.
        probed: Option<u64>,
    },
    /// No replica could take the request, or its key is locked; all are retried shortly.
    Paused,
    /// The request has met an intent, and waits for the verdict of that transaction's primary.
    Settling,
    /// The update waits for its abort, because full disks have refused it or it is in overtime.
    Aborting,
    /// In overtime, the abort is repeated shortly.
    AbortPaused,
}

/// One read or update in flight.
#[derive(Debug)]
pub(crate) struct RegisterOp {
    pub(super) header: OpHeader,
    pub(super) key: RecordKey,
    pub(super) destination: ReadRecipient,
    request: ProposerRequest,
    /// Set for a read for which a part of the value suffices.
    part: Option<Box<ValuePart>>,
    acceptors: Need,
    phase: Phase,
    tried: PerReplica<NodeId>,
    /// The error from the last proposer that gave up.
    failure: Option<ClientError>,
    wait: Option<Box<Wait>>,
    /// It has waited in a proposer's queue.
    was_queued: bool,
    withdrawal: Withdrawal,
    is_in_overtime: bool,
    /// When the current phase needs the timer.
    due: Mono,
    /// Set for a read that does not pass an undecided intent, but competes with it like a write.
    read_priority: Option<Hlc>,
    /// A task that the coordinator is to start for this operation.
    pub(super) settle: Option<Box<Settle>>,
    /// The result of a task's request, unless that is a read.
    pub(super) result: Option<Response>,
    /// What the votes showed, if a read found neither a value nor a tombstone.
    pub(super) absence: Option<Absence>,
}

impl RegisterOp {
    fn new(
        cx: &OpCx<'_>,
        header: OpHeader,
        key: RecordKey,
        destination: ReadRecipient,
    ) -> Result<Box<Self>, ClientError> {
        let acceptors = cx.acceptors(&key);
        cx.check_available(&acceptors, &[])?;
        Ok(Box::new(Self {
            header,
            key,
            destination,
            request: ProposerRequest::Read,
            part: None,
            acceptors,
            phase: Phase::Paused,
            tried: PerReplica::new(),
            failure: None,
            wait: None,
            was_queued: false,
            withdrawal: Withdrawal::NearDeadline,
            is_in_overtime: false,
            due: Mono(0),
            read_priority: None,
            settle: None,
            result: None,
            absence: None,
        }))
    }

    pub(super) fn read(
        cx: &mut OpCx<'_>,
        header: OpHeader,
        (key, part): (RecordKey, Option<Box<ValuePart>>),
        destination: ReadRecipient,
    ) -> Result<Box<Self>, ClientError> {
        let mut op = Self::new(cx, header, key, destination)?;
        op.part = part;
        op.begin(cx);
        Ok(op)
    }

    /// Starts a read for which a scan has already failed to find a majority of votes.
    pub(super) fn read_by_consensus(
        cx: &mut OpCx<'_>,
        request: RequestHeader,
        key: RecordKey,
        destination: ReadRecipient,
    ) -> Result<Box<Self>, ClientError> {
        let mut header = OpHeader::internal(request, key.bucket, cx.now.mono);
        header.caller.repaired = true;
        let mut op = Self::new(cx, header, key, destination)?;
        cx.fx.event(Event::Consensus { step: "slow_read" });
        op.forward(cx);
        Ok(op)
    }

    /// Starts an update under a freshly minted version.
    pub(super) fn update(
        cx: &mut OpCx<'_>,
        header: OpHeader,
        key: RecordKey,
        update: Box<Update>,
        version: Version,
        open: &mut OpenUpdates,
    ) -> Result<Box<Self>, ClientError> {
        let mut op = Self::new(cx, header, key, ReadRecipient::Client)?;
        op.request = ProposerRequest::Update(open.open(op.key.token, version), update);
        op.begin(cx);
        Ok(op)
    }

    /// Starts a request of a task, which provides any id.
    pub(super) fn call(
        cx: &mut OpCx<'_>,
        header: OpHeader,
        key: RecordKey,
        destination: ReadRecipient,
        request: ProposerRequest,
        read_priority: Option<Hlc>,
    ) -> Result<Box<Self>, ClientError> {
        let mut op = Self::new(cx, header, key, destination)?;
        (op.request, op.read_priority) = (request, read_priority);
        op.begin(cx);
        Ok(op)
    }

    /// Starts again under the current ring version.
    pub(super) fn restart(&mut self, cx: &mut OpCx<'_>) {
        self.header.request.ring = cx.topo.ring_version();
        self.acceptors = cx.acceptors(&self.key);
        if !matches!(
            self.phase,
            Phase::Settling | Phase::Aborting | Phase::AbortPaused
        ) {
            self.begin(cx);
        }
    }

    fn begin(&mut self, cx: &mut OpCx<'_>) {
        self.tried.clear();
        self.failure = None;
        if self.request == ProposerRequest::Read {
            let target = (self.key.clone(), self.part.clone());
            let votes = Votes::start(cx, &self.header.request, target, &self.acceptors);
            self.arm(cx, votes.due());
            self.phase = Phase::Voting(votes);
        } else {
            self.forward(cx);
        }
    }

    /// Forwards the request to the next replica. Ends the operation only after a proposer has given up.
    fn forward(&mut self, cx: &mut OpCx<'_>) -> Progress {
        let (mut responsive, mut silent) = (None, None);
        for &node in self.acceptors.nodes() {
            if self.tried.contains(&node) || cx.topo.dead.contains(&node) {
                continue;
            }
            if node == cx.topo.node() || !cx.latency.is_silent(node) {
                responsive = Some(node);
                break;
            }
            // Its reply makes it the first choice again, as it is for the other coordinators.
            self.send(cx, node, ProposerRequest::Probe);
            silent = silent.or(Some(node));
        }
        let now = cx.now.mono;
        if let Some(to) = responsive.or(silent) {
            if let Some(&previous) = self.tried.last() {
                cx.fx.event(Event::Consensus { step: "failover" });
                self.abandon(cx, previous);
            }
            self.tried.push(to);
            self.send(cx, to, self.request.clone());
            self.phase = Phase::Forwarded {
                to,
                since: now,
                probed: None,
            };
            self.arm(cx, now.plus(PROBE_AFTER + cx.latency.round_trip(to)));
        } else if self.can_abort_refused(cx) {
            return self.abort(cx);
        } else if self.failure.is_some() {
            return self.fail_or_inquire(cx);
        } else {
            self.phase = Phase::Paused;
            self.arm(cx, now.plus(RETRY_OLDER));
        }
        WAIT
    }

    /// Tells a proposer to give way to the next one, by a probe without remaining time.
    fn abandon(&self, cx: &mut OpCx<'_>, proposer: NodeId) {
        let mut header = self.header.request.clone();
        header.deadline = cx.now.mono;
        let (key, request) = (self.key.clone(), ProposerRequest::Probe);
        let probe = RequestKind::Proposer { key, request };
        cx.fx.request(cx.now, proposer, &header, probe);
    }

    fn send(&self, cx: &mut OpCx<'_>, to: NodeId, request: ProposerRequest) {
        let key = self.key.clone();
        cx.fx.request(
            cx.now,
            to,
            &self.header.request,
            RequestKind::Proposer { key, request },
        );
    }

    pub(super) fn on_reply(
        &mut self,
        cx: &mut OpCx<'_>,
        from: NodeId,
        floor: Hlc,
        kind: ReplyKind,
    ) -> Progress {
        match (kind, &mut self.phase) {
            (ReplyKind::Register(RegisterReply::Value(value)), _) => self.found(cx, value, None),
            (ReplyKind::Register(RegisterReply::Outcome(None)), _) => self.fail(cx),
            (ReplyKind::Register(RegisterReply::Held(value, has_waited)), _) => {
                self.result = Some(Response::Held(value, has_waited));
                (Step::Done, None)
            }
            (ReplyKind::Register(RegisterReply::Outcome(Some(WITHDRAWN))), _)
                if self.withdrawal != Withdrawal::NearDeadline =>
            {
                self.on_withdrawn(cx)
            }
            (ReplyKind::Register(RegisterReply::Outcome(Some(outcome))), _) => {
                self.result = Some(Response::Outcome(outcome));
                let reply = match outcome {
                    Outcome::Written(digest) => ClientReply::Stored {
                        digest,
                        superseded: false,
                    },
                    Outcome::ReadOnly => ClientReply::Failed(ClientError::ReadOnly),
                    other => ClientReply::Updated(other),
                };
                self.respond(cx, reply);
                (Step::Done, None)
            }
            (ReplyKind::Register(RegisterReply::Transaction(reply)), _) => {
                self.on_transaction_reply(cx, from, *reply)
            }
            (kind, Phase::Voting(votes)) => {
                let count =
                    votes.on_reply(cx, &self.header.request, &self.acceptors, from, floor, kind);
                self.on_count(cx, count)
            }
            (kind, Phase::Forwarded { to, since, probed }) if *to == from => match kind {
                ReplyKind::Register(reply @ (RegisterReply::Waiting | RegisterReply::Queued)) => {
                    self.was_queued |= reply == RegisterReply::Queued;
                    (*since, *probed) = (cx.now.mono, None);
                    self.arm(cx, self.due);
                    WAIT
                }
                ReplyKind::Register(RegisterReply::InProgress(in_progress)) => {
                    if probed.take().is_some() && !in_progress {
                        self.send(cx, from, self.request.clone());
                    }
                    WAIT
                }
                ReplyKind::Register(RegisterReply::NoQuorum {
                    received,
                    disk_full,
                }) => {
                    self.failure = Some(self.error(received, disk_full));
                    self.forward(cx)
                }
                ReplyKind::Refused(_) => self.forward(cx),
                _ => WAIT,
            },
            _ => WAIT,
        }
    }

    fn on_count(&mut self, cx: &mut OpCx<'_>, count: Count) -> Progress {
        let is_unexpired =
            |expiry| expiry > cx.topo.physical.0 || cx.topo.has(Mutant::ExpiryWithoutConsensus);
        match (count, &self.phase) {
            (Count::Pending, Phase::Voting(votes)) => {
                self.arm(cx, votes.due());
                WAIT
            }
            (Count::Absent(absence), _) => {
                cx.fx.event(Event::Consensus { step: "fast_read" });
                self.absence = Some(absence);
                self.found(cx, None, None)
            }
            (Count::Chosen((value, extent)), _) if value.expiry().is_none_or(is_unexpired) => {
                cx.fx.event(Event::Consensus { step: "fast_read" });
                self.found(cx, Some(value), extent)
            }
            _ => {
                cx.fx.event(Event::Consensus { step: "slow_read" });
                self.header.caller.repaired = true;
                self.forward(cx)
            }
        }
    }

    /// Whether the request has had to wait for an intent or a hold.
    fn was_blocked(&self) -> bool {
        self.wait.is_some() || self.was_queued
    }

    /// Returns whether the request went to another proposer than the key's first replica.
    pub(super) fn has_failed_over(&self) -> bool {
        self.tried
            .iter()
            .any(|node| self.acceptors.nodes().first() != Some(node))
    }

    /// Returns the proposers that may keep a hold for this request.
    pub(super) fn holding_nodes(&self) -> &[NodeId] {
        match self.request {
            ProposerRequest::Hold { .. } => self.acceptors.nodes(),
            _ => &[],
        }
    }

    /// Returns the nodes whose response is outstanding. This node's own proposer waits for others.
    pub(super) fn awaited(&self, own: NodeId) -> Vec<NodeId> {
        match &self.phase {
            Phase::Voting(votes) => votes.awaited(),
            Phase::Forwarded { to, .. } if *to != own => vec![*to],
            _ => Vec::new(),
        }
    }

    pub(super) fn on_timer(&mut self, cx: &mut OpCx<'_>) -> Progress {
        self.header.wake = None;
        let now = cx.now.mono;
        if now >= self.header.request.deadline {
            return self.fail_or_inquire(cx);
        }
        if self.withdraw_at().is_some_and(|at| at <= now) {
            return self.withdraw(cx);
        }
        // Forwarding, preparing and accepting may each cross regions.
        let acceptors = self.acceptors.nodes().iter().copied();
        let timeout = PROPOSER_TIMEOUT
            + cx.latency.farthest(acceptors.clone())
            + cx.latency.crossing(acceptors, self.request.weight());
        match self.phase {
            Phase::Voting(ref mut votes) => {
                let count = votes.on_timer(cx, &self.header.request);
                return self.on_count(cx, count);
            }
            // A proposer that replies to other requests is only busy, and a rival would add to its load.
            Phase::Forwarded { to, probed, .. } if probed == Some(cx.latency.replies(to)) => {
                cx.latency.mark_silent(to);
                return self.forward(cx);
            }
            Phase::Forwarded { since, .. } if now.since(since) >= timeout => {
                return self.forward(cx);
            }
            Phase::Forwarded {
                to, ref mut probed, ..
            } => {
                *probed = Some(cx.latency.replies(to));
                self.send(cx, to, ProposerRequest::Probe);
                let timeout = PROBE_TIMEOUT + cx.latency.crossing([to], 0);
                self.arm(cx, now.plus(timeout.max(cx.latency.hedge_after(to))));
            }
            Phase::Paused => self.begin(cx),
            Phase::AbortPaused => return self.abort(cx),
            Phase::Settling | Phase::Aborting => self.arm(cx, self.header.request.deadline),
        }
        WAIT
    }

    fn found(
        &mut self,
        cx: &mut OpCx<'_>,
        value: Option<Record>,
        extent: Option<Extent>,
    ) -> Progress {
        let now_micros = cx.expiry_time(&self.key, value.as_ref(), cx.topo.physical.0);
        self.respond(cx, ClientReply::found(value.clone(), extent, now_micros));
        (Step::Done, Some(Ok(value)))
    }

    /// Gives up. A forwarded update may still take effect.
    pub(super) fn fail(&mut self, cx: &mut OpCx<'_>) -> Progress {
        let received = match &self.phase {
            Phase::Voting(votes) => votes.received(),
            _ => 0,
        };
        let error = match self.failure {
            Some(error) => error,
            None if self.was_blocked() => ClientError::Contended {
                maybe_applied: !self.request.is_read(),
            },
            None => self.error(received, false),
        };
        self.respond(cx, ClientReply::Failed(error));
        (Step::Done, Some(Err(error)))
    }

    fn error(&self, received: u8, disk_full: bool) -> ClientError {
        let required = self.acceptors.tally().required();
        let maybe_applied = !self.request.is_read();
        ClientError::shortfall(required, received, maybe_applied, disk_full)
    }

    fn respond(&mut self, cx: &mut OpCx<'_>, reply: ClientReply) {
        self.header
            .respond(cx, self.acceptors.tally().required(), reply);
    }

    fn arm(&mut self, cx: &mut OpCx<'_>, at: Mono) {
        self.due = at.min(self.header.request.deadline);
        let at = self.withdraw_at().map_or(self.due, |at| at.min(self.due));
        self.header.arm(cx, at.max(cx.now.mono));
    }
}
