//! Coordinates a client's request in a `linearizable` bucket. A read counts the acceptors' votes. An
//! update, or a read whose votes differ, is forwarded to the first responsive replica.
//!
//! Invariant: an update keeps its id across proposers, so failing over is always safe.

use std::collections::BTreeSet;

use torc_ring::{Bucket, ConflictMode, NodeId, Quorum, Token};

use self::votes::{Count, Votes};
use crate::conflict::register::{Outcome, Update, UpdateId};
use crate::io::client::{ClientError, ClientReply};
use crate::io::shard::Event;
use crate::mutant::Mutant;
use crate::shard::coordinator::get::{self, ReadRecipient};
use crate::shard::coordinator::put::RETRY_OLDER;
use crate::shard::coordinator::{Caller, OpCx};
use crate::shard::effects::{Owner, RequestHeader, Step};
use crate::types::hlc::Hlc;
use crate::types::quorum::Need;
use crate::types::record::Record;
use crate::types::time::{MS, Mono};
use crate::types::version::Version;
use crate::wire::message::{RecordKey, ReplyKind, RequestKind};
use crate::wire::register::{ProposerRequest, RegisterReply};

mod votes;

/// A proposer is probed after this many microseconds without a reply.
const PROBE_AFTER: u64 = 50 * MS;
/// Minimum timeout of a probe, in microseconds. A probe involves no disk I/O.
const PROBE_TIMEOUT: u64 = 100 * MS;
/// A proposer that responds but decides nothing is replaced after this many microseconds.
const PATIENCE: u64 = 1_000 * MS;

/// Whether the operation is over, and the result of a read for its watch.
pub(super) type Progress = (Step, Option<get::Outcome>);
const WAIT: Progress = (Step::Wait, None);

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
enum Phase {
    Voting(Votes),
    Forwarded {
        to: NodeId,
        since: Mono,

        /// While a probe is unanswered: the count of replies from `to` when it was sent.
        probed: Option<u64>,
    },
    /// No replica could take the request; all are retried shortly.
    Paused,
}

/// One read or update in flight.
#[derive(Debug)]
pub(crate) struct RegisterOp {
    pub(super) ask: RequestHeader,
    pub(super) caller: Caller,
    pub(super) key: RecordKey,
    pub(super) destination: ReadRecipient,
    request: ProposerRequest,
    acceptors: Need,
    phase: Phase,
    tried: Vec<NodeId>,
    /// The error from the last proposer that gave up.
    failure: Option<ClientError>,
    wake: Option<Mono>,
}

impl OpCx<'_> {
    /// Returns the acceptors of a key, of which a majority in each ring decides. Recovering nodes are
    /// left out, because they may have lost promises.
    pub(super) fn acceptors(&self, key: &RecordKey) -> Need {
        let bucket = self
            .topo
            .view
            .as_ref()
            .and_then(|view| view.bucket(key.bucket));
        let majority = |n| Quorum::Quorum.required(n);
        bucket
            .map(|bucket| {
                self.topo
                    .need_to_read(bucket, self.topo.partition(key), majority)
            })
            .unwrap_or_default()
    }

    /// Returns the time by which to judge the expiry of a record that was read at `now_micros`. The value
    /// of a register stays visible until a Paxos round has deleted it.
    pub(super) fn expiry_time(
        &self,
        key: &RecordKey,
        record: Option<&Record>,
        now_micros: u64,
    ) -> u64 {
        let bucket = self
            .topo
            .view
            .as_ref()
            .and_then(|view| view.bucket(key.bucket));
        match record.and_then(Record::expiry) {
            Some(expiry)
                if bucket.is_some_and(has_registers)
                    && !self.topo.has(Mutant::ExpiryWithoutConsensus) =>
            {
                now_micros.min(expiry - 1)
            }
            _ => now_micros,
        }
    }
}

pub(super) fn has_registers(bucket: &Bucket) -> bool {
    bucket.conflict == ConflictMode::Linearizable
}

impl RegisterOp {
    fn new(
        cx: &OpCx<'_>,
        ask: RequestHeader,
        caller: Caller,
        key: RecordKey,
        destination: ReadRecipient,
    ) -> Result<Box<Self>, ClientError> {
        let acceptors = cx.acceptors(&key);
        cx.check_available(&acceptors, 0)?;
        Ok(Box::new(Self {
            ask,
            caller,
            key,
            destination,
            request: ProposerRequest::Read,
            acceptors,
            phase: Phase::Paused,
            tried: Vec::new(),
            failure: None,
            wake: None,
        }))
    }

    pub(super) fn read(
        cx: &mut OpCx<'_>,
        ask: RequestHeader,
        caller: Caller,
        key: RecordKey,
        destination: ReadRecipient,
    ) -> Result<Box<Self>, ClientError> {
        let mut op = Self::new(cx, ask, caller, key, destination)?;
        op.begin(cx);
        Ok(op)
    }

    /// Starts a read for which a scan has already failed to find a majority of votes.
    pub(super) fn read_by_consensus(
        cx: &mut OpCx<'_>,
        ask: RequestHeader,
        key: RecordKey,
        destination: ReadRecipient,
    ) -> Result<Box<Self>, ClientError> {
        let caller = Caller {
            request: None,
            started: cx.now.mono,
            op: "get",
            mended: true,
        };
        let mut op = Self::new(cx, ask, caller, key, destination)?;
        cx.fx.event(Event::Consensus { step: "slow_read" });
        op.forward(cx);
        Ok(op)
    }

    /// Starts an update under a freshly minted version.
    pub(super) fn update(
        cx: &mut OpCx<'_>,
        ask: RequestHeader,
        caller: Caller,
        key: RecordKey,
        update: Box<Update>,
        version: Version,
        open: &mut OpenUpdates,
    ) -> Result<Box<Self>, ClientError> {
        let mut op = Self::new(cx, ask, caller, key, ReadRecipient::Client)?;
        op.request = ProposerRequest::Update(open.open(op.key.token, version), update);
        op.begin(cx);
        Ok(op)
    }

    /// Starts again under the current ring version.
    pub(super) fn restart(&mut self, cx: &mut OpCx<'_>) {
        self.ask.ring = cx.topo.ring_version();
        self.acceptors = cx.acceptors(&self.key);
        self.begin(cx);
    }

    fn begin(&mut self, cx: &mut OpCx<'_>) {
        self.tried.clear();
        self.failure = None;
        if self.request == ProposerRequest::Read {
            let votes = Votes::start(cx, &self.ask, &self.key, &self.acceptors);
            self.arm(cx, votes.due);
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
            if !self.tried.is_empty() {
                cx.fx.event(Event::Consensus { step: "failover" });
            }
            self.tried.push(to);
            self.send(cx, to, self.request.clone());
            self.phase = Phase::Forwarded {
                to,
                since: now,
                probed: None,
            };
            self.arm(cx, now.plus(PROBE_AFTER));
        } else if self.failure.is_some() {
            return self.fail(cx);
        } else {
            self.phase = Phase::Paused;
            self.arm(cx, now.plus(RETRY_OLDER));
        }
        WAIT
    }

    fn send(&self, cx: &mut OpCx<'_>, to: NodeId, request: ProposerRequest) {
        let key = self.key.clone();
        cx.fx.request(
            cx.now,
            to,
            &self.ask,
            RequestKind::Proposer { key, request },
        );
    }

    pub(super) fn on_reply(
        &mut self,
        cx: &mut OpCx<'_>,
        from: NodeId,
        kind: ReplyKind,
    ) -> Progress {
        match (kind, &mut self.phase) {
            (ReplyKind::Register(RegisterReply::Value(value)), _) => self.found(cx, value),
            (ReplyKind::Register(RegisterReply::Outcome(None)), _) => self.fail(cx),
            (ReplyKind::Register(RegisterReply::Outcome(Some(outcome))), _) => {
                let reply = match outcome {
                    Outcome::Written(digest) => ClientReply::Stored {
                        digest,
                        superseded: false,
                    },
                    other => ClientReply::Updated(other),
                };
                self.answer(cx, reply);
                (Step::Done, None)
            }
            (kind, Phase::Voting(votes)) => {
                let count = votes.on_reply(cx, &self.ask, &self.key, from, kind);
                self.on_count(cx, count)
            }
            (kind, Phase::Forwarded { to, probed, .. }) if *to == from => match kind {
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
                self.arm(cx, votes.due);
                WAIT
            }
            (Count::Chosen(value), _)
                if value
                    .as_ref()
                    .and_then(Record::expiry)
                    .is_none_or(is_unexpired) =>
            {
                cx.fx.event(Event::Consensus { step: "fast_read" });
                self.found(cx, value)
            }
            _ => {
                cx.fx.event(Event::Consensus { step: "slow_read" });
                self.caller.mended = true;
                self.forward(cx)
            }
        }
    }

    pub(super) fn on_timer(&mut self, cx: &mut OpCx<'_>) -> Progress {
        self.wake = None;
        let now = cx.now.mono;
        if now >= self.ask.deadline {
            return self.fail(cx);
        }
        match self.phase {
            Phase::Voting(ref mut votes) => {
                let count = votes.on_timer(cx, &self.ask, &self.key);
                return self.on_count(cx, count);
            }
            // A proposer that replies to other requests is only busy, and a rival would add to its load.
            Phase::Forwarded { to, probed, .. } if probed == Some(cx.latency.replies(to)) => {
                cx.latency.mark_silent(to);
                return self.forward(cx);
            }
            Phase::Forwarded { since, .. } if now.since(since) >= PATIENCE => {
                return self.forward(cx);
            }
            Phase::Forwarded {
                to, ref mut probed, ..
            } => {
                *probed = Some(cx.latency.replies(to));
                self.send(cx, to, ProposerRequest::Probe);
                self.arm(cx, now.plus(PROBE_TIMEOUT.max(cx.latency.hedge_after(to))));
            }
            Phase::Paused => self.begin(cx),
        }
        WAIT
    }

    fn found(&mut self, cx: &mut OpCx<'_>, value: Option<Record>) -> Progress {
        let now_micros = cx.expiry_time(&self.key, value.as_ref(), cx.topo.physical.0);
        self.answer(
            cx,
            ClientReply::Found {
                record: value.clone(),
                now_micros,
            },
        );
        (Step::Done, Some(Ok(value)))
    }

    /// Gives up. A forwarded update may still take effect.
    pub(super) fn fail(&mut self, cx: &mut OpCx<'_>) -> Progress {
        let received = match &self.phase {
            Phase::Voting(votes) => votes.received(),
            Phase::Forwarded { .. } | Phase::Paused => 0,
        };
        let error = self.failure.unwrap_or(self.error(received, false));
        self.answer(cx, ClientReply::Failed(error));
        (Step::Done, Some(Err(error)))
    }

    fn error(&self, received: u8, disk_full: bool) -> ClientError {
        let required = self.acceptors.tally().required();
        let maybe_applied = self.request != ProposerRequest::Read;
        if disk_full {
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
        }
    }

    fn answer(&mut self, cx: &mut OpCx<'_>, reply: ClientReply) {
        self.caller
            .answer(cx, &self.ask, self.acceptors.tally().required(), reply);
    }

    fn arm(&mut self, cx: &mut OpCx<'_>, at: Mono) {
        let at = at.min(self.ask.deadline);
        cx.fx.set_timer(
            Owner::Coordinator,
            self.ask.op,
            self.wake.replace(at),
            Some(at),
        );
    }

    pub(super) fn disarm(&mut self, cx: &mut OpCx<'_>) {
        cx.fx
            .set_timer(Owner::Coordinator, self.ask.op, self.wake.take(), None);
    }
}
