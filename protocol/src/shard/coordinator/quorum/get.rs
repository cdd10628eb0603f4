//! Read coordinator: requests the value from the best replica and digests from the rest, and hedges if one is slow. On
//! a digest mismatch it fetches the newest value, or all of them, and starts a [read repair](read_repair).
//!
//! Invariant (`blocking`): a read's result is stored on max(w, n−r+1) replicas before it is returned, so
//! with r + w > n and 2r > n a later read never goes back in time.
//! Source: Dynamo (2007), sections 4.5 and 5.

use torc_ring::{Bucket, NodeId, Quorum, ReadRepair, RingVersion};

use crate::conflict;
use crate::conflict::dispute::Ruling;
use crate::io::client::{ClientError, ClientReply};
use crate::io::shard::Event;
use crate::mutant::Mutant;
use crate::shard::coordinator::context::{OpCx, OpHeader, ReadRecipient};
use crate::shard::coordinator::quorum::fanout::{
    Fanout, Query, RETRY_OLDER, RetryCause, ValueFrom, no_quorum,
};
use crate::shard::coordinator::quorum::plan::ReadPlan;
use crate::shard::coordinator::quorum::read_repair::{self, Unmergeable, WriteBack};
use crate::shard::effects::Step;
use crate::types::excerpt::{Excerpt, Extent, ValuePart};
use crate::types::hlc::Hlc;
use crate::types::quorum::{PerReplica, Tally, Verdict};
use crate::types::record::Record;
use crate::types::version::Digest;
use crate::wire::message::{RecordKey, Refusal, ReplyKind, RequestKind};

mod floors;
mod full_disks;
mod mutants;

/// One replica's response.
#[derive(Debug)]
enum Response {
    Full(Option<Record>),
    Digest(Option<Digest>),
    /// Counts as a digest, but can be returned if all responses agree.
    Excerpt(Box<Excerpt>),
}

impl Response {
    fn digest(&self) -> Option<Digest> {
        match self {
            Self::Full(record) => record.as_ref().map(Record::digest),
            Self::Digest(digest) => *digest,
            Self::Excerpt(excerpt) => Some(excerpt.digest),
        }
    }
}

#[derive(Debug)]
struct ReadQuery {
    key: RecordKey,
    /// Set if a part of the value suffices.
    part: Option<Box<ValuePart>>,
    /// Digests have differed, so only full records count.
    wants_values: bool,
}

impl Query for ReadQuery {
    type Response = Response;

    /// Once a value has arrived, another region is asked for its own only if the digests differ. Hedges would
    /// otherwise add copies to a link that is already slow.
    fn request(
        fanout: &Fanout<Self>,
        cx: &OpCx<'_>,
        node: NodeId,
        with_value: bool,
    ) -> RequestKind {
        let has_value = || {
            let mut responses = fanout.responses();
            responses.any(|(_, it)| matches!(it, Response::Full(Some(_)) | Response::Excerpt(_)))
        };
        let digest_suffices = cx.topo.is_remote(node) && !fanout.query.wants_values && has_value();
        let (key, digest_only) = (fanout.query.key.clone(), !with_value || digest_suffices);
        match &fanout.query.part {
            Some(part) if !digest_only && !fanout.query.wants_values && node != cx.topo.node() => {
                let part = part.clone();
                RequestKind::ReadPart { key, part }
            }
            _ => RequestKind::Read { key, digest_only },
        }
    }
}

#[derive(Debug)]
enum Phase {
    /// Collecting responses.
    Collect,
    /// The merged value is being written back.
    WriteBack(Box<WriteBack>),
    /// The write-back failed on full disks, so all replicas are being read.
    All,
}

/// One read in flight.
#[derive(Debug)]
pub(crate) struct Get {
    pub(crate) header: OpHeader,
    pub(crate) destination: ReadRecipient,
    /// The client's read quorum; `None` for the bucket's default.
    r: Option<Quorum>,
    plan: ReadPlan,
    fanout: Fanout<ReadQuery>,
    /// The floor at which each response was read.
    floors: PerReplica<(NodeId, Hlc)>,
    phase: Phase,
    /// Whether a difference at or below the floor has made it ask every replica.
    has_dispute: bool,
}

/// The result of a finished read.
pub(crate) type Outcome = Result<Option<Record>, ClientError>;

impl Get {
    /// Sends the read to the preferred replicas.
    pub(crate) fn start(
        cx: &mut OpCx<'_>,
        header: OpHeader,
        (key, part): (RecordKey, Option<Box<ValuePart>>),
        destination: ReadRecipient,
        plan: ReadPlan,
        r: Option<Quorum>,
    ) -> Self {
        let query = ReadQuery {
            key,
            part,
            wants_values: false,
        };
        let mut get = Self {
            header,
            destination,
            r,
            fanout: Fanout::new(query, cx.best_first(&plan.need)),
            plan,
            floors: PerReplica::new(),
            phase: Phase::Collect,
            has_dispute: false,
        };
        get.ask_first(cx);
        get
    }

    /// Restarts under `ring`, discarding all responses.
    pub(crate) fn restart(&mut self, cx: &mut OpCx<'_>, ring: RingVersion, bucket: &Bucket) {
        self.header.request.ring = ring;
        self.plan = cx.get_plan(bucket, &self.fanout.query.key, self.r, self.destination);
        let order = cx.best_first(&self.plan.need);
        self.read_again(cx, order);
    }

    fn read_again(&mut self, cx: &mut OpCx<'_>, order: impl Into<PerReplica<NodeId>>) {
        self.fanout.reset(order);
        self.fanout.query.wants_values = false;
        self.floors.clear();
        self.has_dispute = false;
        self.phase = Phase::Collect;
        self.ask_first(cx);
    }

    fn ask_first(&mut self, cx: &mut OpCx<'_>) {
        assert!(
            self.fanout.is_empty() && self.floors.is_empty(),
            "no response outlives its ring version"
        );
        self.ask_enough(cx, ValueFrom::First);
        self.arm(cx);
    }

    fn ask_enough(&mut self, cx: &mut OpCx<'_>, values: ValueFrom) {
        let header = &self.header.request;
        let expected = &mut [self.fanout.expected(&self.plan.need)];
        if let Some(last) = self.fanout.ask_enough(cx, header, expected, values) {
            self.fanout.hedge_at = cx.now.mono.plus(cx.latency.hedge_after(last));
        }
    }

    /// Tallies the responses received so far.
    fn responded(&self) -> Tally {
        assert!(
            self.floors.len() <= self.fanout.asked().len(),
            "each floor comes with a response"
        );
        self.fanout.tally(&self.plan.need)
    }

    fn sent_value(&self) -> impl Iterator<Item = NodeId> {
        let responses = self.fanout.responses();
        responses
            .filter_map(|(node, response)| matches!(response, Response::Full(_)).then_some(node))
    }

    fn sent_digest(&self) -> impl Iterator<Item = NodeId> {
        let responses = self.fanout.responses();
        responses
            .filter_map(|(node, response)| (!matches!(response, Response::Full(_))).then_some(node))
    }

    /// Handles a response. Returns the outcome once the read is complete.
    pub(crate) fn on_reply(
        &mut self,
        cx: &mut OpCx<'_>,
        from: NodeId,
        floor: Hlc,
        kind: ReplyKind,
    ) -> (Step, Option<Outcome>) {
        match kind {
            ReplyKind::Full { record } => {
                self.on_response(cx, from, floor, Response::Full(record));
            }
            ReplyKind::Digest { digest } => {
                self.on_response(cx, from, floor, Response::Digest(digest));
            }
            ReplyKind::Excerpt(excerpt) => {
                self.on_response(cx, from, floor, Response::Excerpt(excerpt));
            }
            ReplyKind::Written { stored } => {
                if let Phase::WriteBack(write_back) = &mut self.phase {
                    write_back.on_written(from, stored);
                }
            }
            ReplyKind::Refused(refusal) => self.on_refused(cx, from, refusal),
            _ => {}
        }
        self.settle(cx)
    }

    fn on_response(&mut self, cx: &mut OpCx<'_>, from: NodeId, floor: Hlc, response: Response) {
        if !self.fanout.has_asked(from) {
            return;
        }
        self.fanout.observe_latency(cx, from);
        match response {
            // A late digest must not replace the value that was fetched meanwhile.
            Response::Digest(_) | Response::Excerpt(_)
                if self.sent_value().any(|node| node == from) => {}
            Response::Digest(_) | Response::Excerpt(_) if self.fanout.query.wants_values => {
                self.fanout.ask(cx, &self.header.request, from);
            }
            _ => {
                self.fanout.on_response(from, response);
                match self.floors.iter_mut().find(|(node, _)| *node == from) {
                    Some((_, known)) => *known = floor,
                    None => self.floors.push((from, floor)),
                }
            }
        }
    }

    fn on_refused(&mut self, cx: &mut OpCx<'_>, from: NodeId, refusal: Refusal) {
        if let Phase::WriteBack(write_back) = &mut self.phase {
            write_back.is_disk_full |= refusal == Refusal::DiskFull;
            match refusal {
                // The replica has a higher floor than this read has seen. Restart, and read from it first.
                Refusal::Closed => {
                    let mut order = self.fanout.candidates().to_vec();
                    order.retain(|&node| node != from);
                    order.insert(0, from);
                    return self.read_again(cx, order);
                }
                Refusal::RingVersion { .. } | Refusal::Inheriting => self.fanout.queue_retry(from),
                _ => write_back.tally.fail(from),
            }
            self.arm(cx);
            return;
        }
        match refusal {
            // A late refusal of an abandoned write-back. Reads need no disk space.
            Refusal::DiskFull => {}
            Refusal::RingVersion { config } => {
                if let Some(cause) = self.fanout.on_ring_mismatch(cx, from, config) {
                    if cause == RetryCause::NotServing {
                        self.ask_enough(cx, ValueFrom::All);
                    }
                    self.arm(cx);
                }
            }
            _ if self.fanout.is_pending(from) => {
                self.fanout.on_refusal(from);
                self.ask_enough(cx, ValueFrom::All);
            }
            _ => {}
        }
    }

    fn settle(&mut self, cx: &mut OpCx<'_>) -> (Step, Option<Outcome>) {
        match &self.phase {
            Phase::Collect => self.settle_collect(cx),
            Phase::WriteBack(write_back) => match write_back.tally.verdict() {
                Verdict::Met => {
                    let merged = write_back.record.clone();
                    self.finish(cx, Ok(Some(merged)))
                }
                Verdict::Unreachable
                    if write_back.is_disk_full && self.may_ask_all(&write_back.record) =>
                {
                    self.ask_all(cx)
                }
                Verdict::Unreachable => {
                    let tally = &write_back.tally;
                    let error = no_quorum(tally.required(), tally.received());
                    self.finish(cx, Err(error))
                }
                Verdict::Pending => (Step::Wait, None),
            },
            Phase::All => self.settle_all(cx),
        }
    }

    fn settle_collect(&mut self, cx: &mut OpCx<'_>) -> (Step, Option<Outcome>) {
        let tally = self.responded();
        match tally.verdict() {
            Verdict::Unreachable => {
                let error = no_quorum(tally.required(), tally.received());
                return self.finish(cx, Err(error));
            }
            Verdict::Pending if !mutants::accepts_short_quorum(self, cx) => {
                return (Step::Wait, None);
            }
            Verdict::Pending | Verdict::Met => {}
        }
        if let Some(request) = self.header.caller.request
            && cx.fx.tracer.is_active()
        {
            cx.fx.tracer.on_quorum(request, tally.required());
        }
        let judged = self.judged(cx);
        let mut digests = judged
            .iter()
            .map(|(_, digest)| mutants::compared(cx, *digest));
        let first = digests.next().flatten();
        let wants_values = self.fanout.query.wants_values;
        if digests.all(|digest| digest == first) && !wants_values {
            if self.sent_value().next().is_some() {
                let record = self.fulls(&judged).next();
                return self.finish(cx, Ok(record));
            }
            let excerpt = self.fanout.responses().find_map(|(_, it)| match it {
                Response::Excerpt(it) if first.is_some() => Some((it.shown(), it.extent)),
                _ => None,
            });
            if let Some((record, extent)) = excerpt {
                return self.finish_with(cx, Ok(Some(record)), Some(extent));
            }
            // Only digests so far: the replica that was asked for the value is slow. Fetch it elsewhere.
            let other = self.sent_digest().next();
            if let Some(node) = other {
                if first.is_none() {
                    return self.finish(cx, Ok(None));
                }
                self.fanout.send(cx, &self.header.request, node, true);
            }
            return (Step::Wait, None);
        }
        if !wants_values {
            cx.fx.event(Event::ReadRepair {
                mode: self.plan.repair,
            });
            if self.has_newest(&judged) {
                return self.repair(cx);
            }
            self.fanout.query.wants_values = true;
            for node in self.sent_digest().collect::<Vec<_>>() {
                self.fanout.ask(cx, &self.header.request, node);
            }
        }
        let mut whole = self.plan.need.tally();
        for node in self.sent_value() {
            whole.ack(node);
        }
        if whole.verdict() == Verdict::Met {
            self.repair(cx)
        } else {
            (Step::Wait, None)
        }
    }

    /// Returns the records of the full responses that `judged` has not discarded.
    fn fulls<'a>(
        &'a self,
        judged: &'a [(NodeId, Option<Digest>)],
    ) -> impl Iterator<Item = Record> + 'a {
        self.fanout
            .responses()
            .filter_map(move |(node, response)| match response {
                Response::Full(Some(record)) => {
                    let counts = judged
                        .iter()
                        .any(|(of, digest)| *of == node && digest.is_some());
                    counts.then(|| record.clone())
                }
                _ => None,
            })
    }

    /// Whether a full response holds the newest version, so that the other values are not needed. False for
    /// siblings, which must be merged, and when one version has two different digests.
    fn has_newest(&self, judged: &[(NodeId, Option<Digest>)]) -> bool {
        let digests = || judged.iter().filter_map(|(_, digest)| *digest);
        let Some(newest) = digests().max() else {
            return false;
        };
        let collides = digests().any(|other| other.version == newest.version && other != newest);
        let is_it = |record: &Record| record.digest() == newest && conflict::greatest_wins(record);
        !collides && self.fulls(judged).any(|record| is_it(&record))
    }

    /// Starts the read repair. All values that the merge needs have arrived.
    fn repair(&mut self, cx: &mut OpCx<'_>) -> (Step, Option<Outcome>) {
        assert!(
            matches!(self.phase, Phase::Collect),
            "a write-back follows a collection"
        );
        self.header.caller.repaired = true;
        let (key, judged) = (self.fanout.query.key.clone(), self.judged(cx));
        let records = self
            .fulls(&judged)
            .map(|record| self.without_collected(cx, &record))
            .collect();
        let record = match read_repair::merge(cx, &key, records) {
            Ok(Some(record)) => record,
            Ok(None) => return self.finish(cx, Ok(None)),
            Err(Unmergeable) => {
                let error = no_quorum(self.responded().required(), 0);
                return self.finish(cx, Err(error));
            }
        };
        match self.ruling(cx, &record) {
            Ruling::Stands => {}
            Ruling::Open => return self.await_ruling(cx),
            // Only a walk deletes the value, because it knows which replicas are copies of each other.
            Ruling::Deleted(rest) => {
                return self.finish(cx, Ok(Some(rest).filter(|it| !it.is_deletion())));
            }
        }
        if self.plan.repair == ReadRepair::Off {
            return self.finish(cx, Ok(Some(record)));
        }
        let (floor, tally) = (self.floor(cx), self.plan.repair_need.tally());
        let write_back = WriteBack::new(key, record, floor, tally, &judged);
        write_back.start(cx, &self.header.request, |node| {
            self.fanout.response(node).is_some()
        });
        if self.plan.repair == ReadRepair::Async || cx.topo.has(Mutant::WriteBackNotAwaited) {
            return self.finish(cx, Ok(Some(write_back.record)));
        }
        let crossing = write_back.crossing(cx);
        if crossing > 0 {
            self.fanout.hedge_at = cx.now.mono.plus(crossing);
            self.arm(cx);
        }
        self.fanout.query.wants_values = false;
        self.phase = Phase::WriteBack(Box::new(write_back));
        self.settle(cx)
    }

    fn finish(&mut self, cx: &mut OpCx<'_>, outcome: Outcome) -> (Step, Option<Outcome>) {
        self.finish_with(cx, outcome, None)
    }

    /// With an `extent`, the record in `outcome` has only that part of its value.
    fn finish_with(
        &mut self,
        cx: &mut OpCx<'_>,
        outcome: Outcome,
        extent: Option<Extent>,
    ) -> (Step, Option<Outcome>) {
        assert!(
            outcome.is_err()
                || !matches!(&self.phase, Phase::WriteBack(it) if it.tally.verdict() != Verdict::Met),
            "a blocking read succeeds only after its write-back"
        );
        if self.destination == ReadRecipient::Client {
            let reply = match &outcome {
                Ok(record) => ClientReply::found(record.clone(), extent, cx.topo.physical.0),
                Err(error) => ClientReply::Failed(*error),
            };
            let required = self.responded().required();
            self.header.respond(cx, required, reply);
        }
        (Step::Done, Some(outcome))
    }

    /// Returns the nodes whose response is outstanding.
    pub(crate) fn awaited(&self) -> Vec<NodeId> {
        if let Phase::WriteBack(write_back) = &self.phase {
            return write_back.tally.silent().collect();
        }
        self.fanout.pending().collect()
    }

    /// Handles the timer: hedges, retries or times out.
    pub(crate) fn on_timer(&mut self, cx: &mut OpCx<'_>) -> (Step, Option<Outcome>) {
        self.header.wake = None;
        let now = cx.now.mono;
        if now >= self.header.request.deadline {
            if self.has_dispute && matches!(self.phase, Phase::Collect) {
                return self.fail_undecided(cx);
            }
            let tally = match &self.phase {
                Phase::Collect | Phase::All => self.responded(),
                Phase::WriteBack(write_back) => write_back.tally.clone(),
            };
            let required = match self.phase {
                Phase::All => self.plan.need.nodes().len() as u8,
                _ => tally.required(),
            };
            let received = tally.received();
            let error = no_quorum(required, received);
            return self.finish(cx, Err(error));
        }
        match &self.phase {
            Phase::Collect | Phase::All => {
                self.fanout.send_retries(cx, &self.header.request);
                if now >= self.fanout.hedge_at {
                    self.hedge(cx);
                }
            }
            Phase::WriteBack(write_back) => {
                self.fanout.cancel_retries();
                let crossing = write_back.resend(cx, &self.header.request);
                self.fanout.hedge_at = now
                    .plus(cx.latency.hedge_after(cx.topo.node()).max(20 * RETRY_OLDER) + crossing);
            }
        }
        self.arm(cx);
        (Step::Wait, None)
    }

    /// Sends the read to the next replica or, if all were contacted, resends it to the slow ones.
    fn hedge(&mut self, cx: &mut OpCx<'_>) {
        for (node, since) in self.fanout.pending_since() {
            // A replica that was contacted later, or is usually slower, is not overdue yet.
            let waited = cx.now.mono.since(since);
            if waited >= cx.latency.hedge_after(node) {
                cx.latency.waited(node, waited);
            }
        }
        let (header, tally) = (&self.header.request, self.responded());
        let delay = if let Some(node) = self.fanout.ask_next(cx, header, &tally) {
            cx.fx.event(Event::Hedged);
            cx.latency.hedge_after(node)
        } else {
            self.fanout.resend(cx, header);
            20 * RETRY_OLDER + cx.latency.farthest(self.fanout.pending())
        };
        self.fanout.hedge_at = cx.now.mono.plus(delay);
    }

    fn arm(&mut self, cx: &mut OpCx<'_>) {
        let at = self
            .fanout
            .wake_at(cx.now.mono, self.header.request.deadline);
        self.header.arm(cx, at);
    }
}
