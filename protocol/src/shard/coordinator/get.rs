//! Read coordinator: requests the value from the best replica and digests from the rest, and hedges if one is slow. On
//! a digest mismatch it fetches the newest value, or merges all of them, and writes the result back.
//!
//! Invariant (`blocking`): a read's result is stored on max(w, n−r+1) replicas before it is returned, so
//! with r + w > n and 2r > n a later read never goes back in time.
//! Source: Dynamo (2007), section 5; Cassandra's blocking read repair. Reads no clock, does no I/O.

use torc_ring::{NodeId, Quorum, ReadRepair, RingVersion};

use crate::conflict;
use crate::io::client::{ClientError, ClientReply};
use crate::io::shard::Event;
use crate::mutant::Mutant;
use crate::shard::coordinator::put::RETRY_OLDER;
use crate::shard::coordinator::{OpCx, OpHeader};
use crate::shard::effects::Step;
use crate::types::hlc::Hlc;
use crate::types::quorum::{Need, Tally, Verdict};
use crate::types::record::Record;
use crate::types::time::Mono;
use crate::types::version::Digest;
use crate::wire::message::{OpId, RecordKey, Refusal, ReplyKind, RequestKind, WritePurpose};

mod floors;
mod mutants;
mod no_room;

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
}

/// The replicas and quorums of a read.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// Replicas in order of preference.
    pub(crate) order: Vec<NodeId>,
    pub(crate) need: Need,
    pub(crate) repair: ReadRepair,
    /// The quorum that must hold the merged value before a read with blocking repair returns.
    pub(crate) repair_need: Need,
}

/// The state of one replica's response.
#[derive(Clone, Debug)]
enum Answer {
    /// A digest or value request is in flight.
    Asked { since: Mono },
    /// The full record.
    Full(Option<Record>),
    /// The digest.
    Digest(Option<Digest>),
    /// The replica refused the request.
    Refused,
}

impl Answer {
    // Outer: whether the replica has responded; inner: whether it holds a record.
    #[allow(clippy::option_option)]
    fn digest(&self) -> Option<Option<Digest>> {
        match self {
            Self::Full(record) => Some(record.as_ref().map(Record::digest)),
            Self::Digest(digest) => Some(*digest),
            Self::Asked { .. } | Self::Refused => None,
        }
    }
}

#[derive(Debug)]
enum Phase {
    /// Collecting responses. With `all_full`, digests differed and only full records count.
    Collect { all_full: bool },
    /// The merged value is being written back.
    WriteBack {
        merged: Option<Record>,
        tally: Tally,
        /// The floor at which `merged` was computed. Floors in late responses do not apply to it.
        floor: Hlc,
        /// A replica refused the write-back because its disk is full.
        full: bool,
    },
    /// The write-back failed on full disks, so all replicas are being read.
    All,
}

/// One read in flight.
#[derive(Debug)]
pub(crate) struct Get {
    pub(crate) header: OpHeader,
    pub(crate) key: RecordKey,
    pub(crate) destination: ReadRecipient,
    /// The client's read quorum; `None` for the bucket's default.
    pub(crate) r: Option<Quorum>,
    plan: Plan,
    answers: Vec<(NodeId, Answer)>,
    /// The floor at which each response was read.
    floors: Vec<(NodeId, Hlc)>,
    retry: Vec<NodeId>,
    phase: Phase,
    hedge_at: Mono,
}

/// The result of a finished read.
pub(crate) type Outcome = Result<Option<Record>, ClientError>;

impl Get {
    /// Sends the read to the preferred replicas.
    pub(crate) fn start(
        cx: &mut OpCx<'_>,
        header: OpHeader,
        key: RecordKey,
        destination: ReadRecipient,
        plan: Plan,
        r: Option<Quorum>,
    ) -> Self {
        let mut get = Self {
            header,
            key,
            destination,
            r,
            plan,
            answers: Vec::new(),
            floors: Vec::new(),
            retry: Vec::new(),
            phase: Phase::Collect { all_full: false },
            hedge_at: Mono(0),
        };
        get.ask_first(cx);
        get
    }

    fn ask_first(&mut self, cx: &mut OpCx<'_>) {
        assert!(
            self.answers.is_empty() && self.floors.is_empty() && self.retry.is_empty(),
            "no response outlives its ring version"
        );
        self.ask_enough(cx);
        self.arm(cx);
    }

    /// Contacts replicas until their responses would form a quorum, or none are left. The first gets a value request
    /// and the others digest requests. A substitute for a replica that refused or awaits a retry gets a value request.
    fn ask_enough(&mut self, cx: &mut OpCx<'_>) {
        let mut tally = self.plan.need.tally();
        let refused = |answer: &Answer| matches!(answer, Answer::Refused);
        for (node, answer) in &self.answers {
            if !refused(answer) && !self.retry.contains(node) {
                tally.ack(*node);
            }
        }
        let first = self.answers.is_empty();
        while let Some(node) = self.ask_next(cx, &tally, first && !self.answers.is_empty()) {
            tally.ack(node);
        }
    }

    /// Tallies the responses received so far.
    fn answered(&self) -> Tally {
        assert!(
            self.floors.len() <= self.answers.len(),
            "each floor comes with a response"
        );
        let mut tally = self.plan.need.tally();
        for (node, answer) in &self.answers {
            match answer {
                Answer::Full(_) | Answer::Digest(_) => {
                    tally.ack(*node);
                }
                Answer::Refused => tally.fail(*node),
                Answer::Asked { .. } => {}
            }
        }
        tally
    }

    /// Restarts under `ring`, discarding all responses.
    pub(crate) fn restart(&mut self, cx: &mut OpCx<'_>, ring: RingVersion, plan: Plan) {
        self.header.request.ring = ring;
        self.plan = plan;
        self.answers.clear();
        self.floors.clear();
        self.retry.clear();
        self.phase = Phase::Collect { all_full: false };
        self.ask_first(cx);
    }

    /// Sends the read to the best uncontacted replica that would help the quorum, and returns it.
    fn ask_next(&mut self, cx: &mut OpCx<'_>, tally: &Tally, digest_only: bool) -> Option<NodeId> {
        let asked = |node: &NodeId| self.answers.iter().any(|(asked, _)| asked == node);
        let node = *self
            .plan
            .order
            .iter()
            .find(|&node| !asked(node) && tally.helps(*node))?;
        self.answers
            .push((node, Answer::Asked { since: cx.now.mono }));
        self.hedge_at = cx.now.mono.plus(cx.latency.hedge_after(node));
        self.send_read(cx, node, digest_only);
        Some(node)
    }

    /// Once a value has arrived, another region is asked for its own only if the digests differ. Hedges would
    /// otherwise add copies to a link that is already slow.
    fn send_read(&self, cx: &mut OpCx<'_>, node: NodeId, digest_only: bool) {
        let has_value = || {
            let mut answers = self.answers.iter();
            answers.any(|(_, answer)| matches!(answer, Answer::Full(Some(_))))
        };
        let digest_suffices = cx.topo.is_remote(node) && !self.phase.wants_values() && has_value();
        let kind = RequestKind::Read {
            key: self.key.clone(),
            digest_only: digest_only || digest_suffices,
        };
        cx.fx.request(cx.now, node, &self.header.request, kind);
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
                self.on_answer(cx, from, floor, Answer::Full(record));
            }
            ReplyKind::Digest { digest } => {
                self.on_answer(cx, from, floor, Answer::Digest(digest));
            }
            ReplyKind::Written { stored } => {
                // Ignore an ack for an older write-back, sent before the read restarted.
                if let Phase::WriteBack { tally, merged, .. } = &mut self.phase
                    && merged
                        .as_ref()
                        .is_none_or(|record| stored >= record.version())
                {
                    tally.ack(from);
                }
            }
            ReplyKind::Refused(refusal) => self.on_refused(cx, from, refusal),
            ReplyKind::StoodIn
            | ReplyKind::Listed(_)
            | ReplyKind::Scanned(_)
            | ReplyKind::Indexing { .. }
            | ReplyKind::Quiesced { .. }
            | ReplyKind::Log(_)
            | ReplyKind::Register(_)
            | ReplyKind::Changed => {}
        }
        self.settle(cx)
    }

    fn on_answer(&mut self, cx: &mut OpCx<'_>, from: NodeId, floor: Hlc, answer: Answer) {
        let now = cx.now.mono;
        let Some((_, slot)) = self.answers.iter_mut().find(|(node, _)| *node == from) else {
            return;
        };
        if let Answer::Asked { since } = *slot {
            let micros = now.since(since);
            cx.latency.observe(from, micros);
            cx.fx.event(Event::PeerLatency { peer: from, micros });
        }
        match (&*slot, &answer) {
            // A late digest must not replace the value that was fetched meanwhile.
            (Answer::Full(_), Answer::Digest(_)) => {}
            // Digests have already differed, so only the value is useful.
            (_, Answer::Digest(_)) if self.phase.wants_values() => {
                *slot = Answer::Asked { since: now };
                self.send_read(cx, from, false);
            }
            _ => {
                *slot = answer;
                match self.floors.iter_mut().find(|(node, _)| *node == from) {
                    Some((_, known)) => *known = floor,
                    None => self.floors.push((from, floor)),
                }
            }
        }
    }

    fn on_refused(&mut self, cx: &mut OpCx<'_>, from: NodeId, refusal: Refusal) {
        if let Phase::WriteBack { tally, full, .. } = &mut self.phase {
            *full |= refusal == Refusal::DiskFull;
            match refusal {
                // The replica has a higher floor than this read has seen. Restart, and read from it first.
                Refusal::Closed => {
                    self.plan.order.retain(|&node| node != from);
                    self.plan.order.insert(0, from);
                    let plan = self.plan.clone();
                    self.restart(cx, self.header.request.ring, plan);
                    return;
                }
                Refusal::RingVersion { .. } | Refusal::Inheriting => self.retry.push(from),
                _ => tally.fail(from),
            }
            self.arm(cx);
            return;
        }
        if refusal == Refusal::DiskFull {
            // A late refusal of an abandoned write-back. Reads need no disk space.
            return;
        }
        if let Refusal::RingVersion { config } = refusal {
            let ours = cx.topo.view.as_ref().map(|view| view.config.version);
            if ours.is_some_and(|ours| config <= ours) && !self.retry.contains(&from) {
                self.retry.push(from);
                if ours == Some(config) {
                    // It has the config but is not serving yet, which may take a while.
                    self.ask_enough(cx);
                }
                self.arm(cx);
            }
            return;
        }
        if let Some((_, slot)) = self.answers.iter_mut().find(|(node, _)| *node == from)
            && matches!(slot, Answer::Asked { .. })
        {
            *slot = Answer::Refused;
            self.ask_enough(cx);
        }
    }

    fn settle(&mut self, cx: &mut OpCx<'_>) -> (Step, Option<Outcome>) {
        match &self.phase {
            Phase::Collect { all_full } => {
                let all_full = *all_full;
                self.settle_collect(cx, all_full)
            }
            Phase::WriteBack {
                merged,
                tally,
                full,
                ..
            } => match tally.verdict() {
                Verdict::Met => {
                    let merged = merged.clone();
                    self.finish(cx, Ok(merged))
                }
                Verdict::Unreachable if *full && self.may_ask_all(merged.as_ref()) => {
                    self.ask_all(cx)
                }
                Verdict::Unreachable => {
                    let error = no_quorum(tally.required(), tally.received());
                    self.finish(cx, Err(error))
                }
                Verdict::Pending => (Step::Wait, None),
            },
            Phase::All => self.settle_all(cx),
        }
    }

    fn settle_collect(&mut self, cx: &mut OpCx<'_>, all_full: bool) -> (Step, Option<Outcome>) {
        let tally = self.answered();
        match tally.verdict() {
            Verdict::Unreachable => {
                let error = no_quorum(tally.required(), tally.received());
                return self.finish(cx, Err(error));
            }
            Verdict::Pending if !self.is_content(cx) => return (Step::Wait, None),
            Verdict::Pending | Verdict::Met => {}
        }
        let judged = self.judged(cx);
        let mut digests = judged
            .iter()
            .map(|(_, digest)| mutants::compared(cx, *digest));
        let first = digests.next().flatten();
        let full: Vec<NodeId> = self
            .answers
            .iter()
            .filter(|(_, answer)| matches!(answer, Answer::Full(_)))
            .map(|(node, _)| *node)
            .collect();
        if digests.all(|digest| digest == first) && !all_full {
            if !full.is_empty() {
                let record = self.fulls(&judged).next();
                return self.finish(cx, Ok(record));
            }
            // Only digests so far: the replica that was asked for the value is slow. Fetch it elsewhere.
            if let Some(&(node, _)) = self
                .answers
                .iter()
                .find(|(_, a)| matches!(a, Answer::Digest(_)))
            {
                if first.is_none() {
                    return self.finish(cx, Ok(None));
                }
                self.send_read(cx, node, false);
            }
            return (Step::Wait, None);
        }
        if !all_full {
            cx.fx.event(Event::ReadRepair {
                mode: self.plan.repair,
            });
            if self.has_newest(&judged) {
                return self.repair(cx);
            }
            self.phase = Phase::Collect { all_full: true };
            let since = cx.now.mono;
            let mut lacking = Vec::new();
            for (node, answer) in &mut self.answers {
                if matches!(answer, Answer::Digest(_)) {
                    *answer = Answer::Asked { since };
                    lacking.push(*node);
                }
            }
            for node in lacking {
                self.send_read(cx, node, false);
            }
        }
        let mut whole = self.plan.need.tally();
        for node in full {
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
        self.answers
            .iter()
            .filter_map(move |(node, answer)| match answer {
                Answer::Full(Some(record)) => {
                    let counts = judged
                        .iter()
                        .any(|(of, digest)| of == node && digest.is_some());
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

    /// Merges differing responses and writes the result back. All values that the merge needs have arrived.
    fn repair(&mut self, cx: &mut OpCx<'_>) -> (Step, Option<Outcome>) {
        assert!(
            matches!(self.phase, Phase::Collect { .. }),
            "a write-back follows a collection"
        );
        self.header.caller.repaired = true;
        let mut merged: Option<Record> = None;
        let judged = self.judged(cx);
        let fulls: Vec<Record> = self
            .fulls(&judged)
            .map(|record| self.without_collected(cx, &record))
            .collect();
        for record in fulls {
            merged = Some(match merged {
                None => record,
                Some(so_far) => {
                    if conflict::greatest_wins(&record)
                        && so_far.version() == record.version()
                        && so_far.digest() != record.digest()
                    {
                        let partition = cx.topo.partition(&self.key);
                        cx.fx.event(Event::VersionCollision { partition });
                    }
                    let Ok(both) = so_far.merge(record) else {
                        let error = no_quorum(self.answered().required(), 0);
                        return self.finish(cx, Err(error));
                    };
                    both
                }
            });
        }
        let Some(record) = merged.clone() else {
            return self.finish(cx, Ok(None));
        };
        if self.plan.repair == ReadRepair::Off {
            return self.finish(cx, Ok(merged));
        }
        let digest = Some(record.digest());
        let mut tally = self.plan.repair_need.tally();
        for (node, found) in &judged {
            if *found == digest {
                tally.ack(*node);
            }
        }
        // Write to the replicas known to be stale, and to as many others as the repair quorum needs.
        let seen = |node: &NodeId| {
            self.answers
                .iter()
                .any(|(n, a)| n == node && a.digest().is_some())
        };
        let lacking: Vec<NodeId> = tally.missing().collect();
        let (stale, unseen): (Vec<NodeId>, Vec<NodeId>) = lacking.into_iter().partition(seen);
        let mut hoped = tally.clone();
        for node in &stale {
            hoped.ack(*node);
        }
        let mut written = stale;
        for node in unseen {
            if hoped.helps(node) {
                hoped.ack(node);
                written.push(node);
            }
        }
        let floor = self.floor(cx);
        for node in written {
            self.send_repair(cx, node, &record, floor);
        }
        if self.plan.repair == ReadRepair::Async || cx.topo.has(Mutant::WriteBackNotAwaited) {
            return self.finish(cx, Ok(merged));
        }
        let awaited = tally.missing().filter(|&node| tally.helps(node));
        let crossing = cx.latency.crossing(awaited, record.len());
        if crossing > 0 {
            self.hedge_at = cx.now.mono.plus(crossing);
            self.arm(cx);
        }
        self.phase = Phase::WriteBack {
            merged,
            tally,
            floor,
            full: false,
        };
        self.settle(cx)
    }

    fn send_repair(&self, cx: &mut OpCx<'_>, node: NodeId, record: &Record, floor: Hlc) {
        let kind = RequestKind::Write {
            key: self.key.clone(),
            record: record.clone(),
            purpose: WritePurpose::Repair,
            fsync: false,
            floor,
        };
        cx.fx.request(cx.now, node, &self.header.request, kind);
    }

    fn finish(&mut self, cx: &mut OpCx<'_>, outcome: Outcome) -> (Step, Option<Outcome>) {
        assert!(
            outcome.is_err()
                || !matches!(&self.phase, Phase::WriteBack { tally, .. } if tally.verdict() != Verdict::Met),
            "a blocking read succeeds only after its write-back"
        );
        if self.destination == ReadRecipient::Client {
            let reply = match &outcome {
                Ok(record) => ClientReply::Found {
                    record: record.clone(),
                    now_micros: cx.topo.physical.0,
                },
                Err(error) => ClientReply::Failed(*error),
            };
            let required = self.answered().required();
            self.header.answer(cx, required, reply);
        }
        (Step::Done, Some(outcome))
    }

    /// Returns the nodes whose response is outstanding.
    pub(super) fn awaited(&self) -> Vec<NodeId> {
        if let Phase::WriteBack { tally, .. } = &self.phase {
            return tally.silent().collect();
        }
        let answers = self.answers.iter();
        let asked = answers.filter(|(_, answer)| matches!(answer, Answer::Asked { .. }));
        asked.map(|(node, _)| *node).collect()
    }

    /// Handles the timer: hedges, retries or times out.
    pub(crate) fn on_timer(&mut self, cx: &mut OpCx<'_>) -> (Step, Option<Outcome>) {
        self.header.wake = None;
        let now = cx.now.mono;
        if now >= self.header.request.deadline {
            let tally = match &self.phase {
                Phase::Collect { .. } | Phase::All => self.answered(),
                Phase::WriteBack { tally, .. } => tally.clone(),
            };
            let required = match self.phase {
                Phase::All => self.plan.need.nodes().len() as u8,
                _ => tally.required(),
            };
            let received = tally.received();
            let error = no_quorum(required, received);
            return self.finish(cx, Err(error));
        }
        let retry = std::mem::take(&mut self.retry);
        match &self.phase {
            Phase::Collect { .. } | Phase::All => {
                for node in retry {
                    self.send_read(cx, node, false);
                }
                if now >= self.hedge_at {
                    self.hedge(cx);
                }
            }
            Phase::WriteBack {
                merged,
                tally,
                floor,
                ..
            } => {
                let (merged, floor) = (merged.clone(), *floor);
                let is_wanted = |&node: &NodeId| !cx.topo.is_remote(node) || tally.helps(node);
                let mut missing: Vec<NodeId> = tally.missing().filter(is_wanted).collect();
                let value_len = merged.as_ref().map_or(0, Record::len);
                let crossing = cx.latency.crossing(missing.iter().copied(), value_len);
                cx.limit_resend(&mut missing, value_len);
                for node in missing {
                    // Send to slow and uncontacted replicas alike; any of them can complete the repair quorum.
                    if let Some(record) = &merged {
                        self.send_repair(cx, node, record, floor);
                    }
                }
                self.hedge_at = now
                    .plus(cx.latency.hedge_after(cx.topo.node()).max(20 * RETRY_OLDER) + crossing);
            }
        }
        self.arm(cx);
        (Step::Wait, None)
    }

    /// Sends the read to the next replica or, if all were contacted, resends it to the slow ones.
    fn hedge(&mut self, cx: &mut OpCx<'_>) {
        let slow: Vec<(NodeId, Mono)> = self
            .answers
            .iter()
            .filter_map(|(node, answer)| match answer {
                Answer::Asked { since } => Some((*node, *since)),
                _ => None,
            })
            .collect();
        for &(node, since) in &slow {
            // A replica that was contacted later, or is usually slower, is not overdue yet.
            let waited = cx.now.mono.since(since);
            if waited >= cx.latency.hedge_after(node) {
                cx.latency.waited(node, waited);
            }
        }
        let tally = self.answered();
        if self.ask_next(cx, &tally, false).is_some() {
            cx.fx.event(Event::Hedged);
            return;
        }
        let round_trip = cx.latency.farthest(slow.iter().map(|&(node, _)| node));
        for (node, _) in slow {
            self.send_read(cx, node, false);
        }
        self.hedge_at = cx.now.mono.plus(20 * RETRY_OLDER + round_trip);
    }

    fn arm(&mut self, cx: &mut OpCx<'_>) {
        let now = cx.now.mono;
        let mut at = self
            .header
            .request
            .deadline
            .min(self.hedge_at.max(now.plus(1)));
        if !self.retry.is_empty() {
            at = at.min(now.plus(RETRY_OLDER));
        }
        self.header.arm(cx, at);
    }
}

fn no_quorum(required: u8, received: u8) -> ClientError {
    ClientError::Quorum {
        required,
        received,
        maybe_applied: false,
    }
}
