//! Read coordinator: the full value from the best replica, digests from the rest, one replica more when
//! somebody is slow; where answers differ, the newest is fetched, or all of them merged, and written back.
//!
//! Invariant (`blocking`): what a read answers is stored on max(w, n−r+1) owners before it is answered, so
//! with r + w > n and 2r > n a later read never goes back in time.
//! Source: Dynamo (2007), section 5; Cassandra's blocking read repair. Reads no clock, does no I/O.

use torc_ring::{NodeId, Quorum, ReadRepair, RingVersion};

use crate::conflict;
use crate::io::client::{ClientError, ClientReply};
use crate::io::shard::Event;
use crate::mutant::Mutant;
use crate::shard::coordinator::put::RETRY_OLDER;
use crate::shard::coordinator::{Caller, OpCx};
use crate::shard::effects::{Ask, Owner, Step};
use crate::types::hlc::Hlc;
use crate::types::quorum::{Need, Tally, Verdict};
use crate::types::record::Record;
use crate::types::time::Mono;
use crate::types::version::Digest;
use crate::wire::message::{OpId, RecordKey, Refusal, ReplyKind, RequestKind, WritePurpose};

mod floors;
mod mutants;
mod no_room;

/// To whom the result of a read goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum For {
    /// The client.
    Client,
    /// A watch of this shard.
    Watch(OpId),
    /// A scan of this shard.
    Scan(OpId),
}

/// How a read is to be coordinated.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// Owners, the one to be asked first in front.
    pub(crate) order: Vec<NodeId>,
    pub(crate) need: Need,
    pub(crate) repair: ReadRepair,
    /// Owners that must have the merged value before a blocking repair answers.
    pub(crate) repair_need: Need,
}

/// What one owner said.
#[derive(Clone, Debug)]
enum Answer {
    /// Asked for a digest or for the value; nothing came yet.
    Asked { since: Mono },
    /// Everything.
    Full(Option<Record>),
    /// The digest.
    Digest(Option<Digest>),
    /// It will not answer.
    Refused,
}

impl Answer {
    // Outer: whether there is an answer; inner: whether anything is stored.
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
    /// Answers are being collected; with `all_full` only whole values count, because digests differed.
    Collect { all_full: bool },
    /// The merged value is being written back.
    WriteBack {
        merged: Option<Record>,
        tally: Tally,
        /// At which it was judged; what late answers say of floors does not concern it.
        floor: Hlc,
        /// An owner has no room for it.
        full: bool,
    },
    /// It could not be written back: all owners are asked for what they have.
    All,
}

/// One read on its way.
#[derive(Debug)]
pub(crate) struct Get {
    pub(crate) ask: Ask,
    pub(crate) caller: Caller,
    pub(crate) key: RecordKey,
    pub(crate) destination: For,
    /// What the client asked for; the bucket's default otherwise.
    pub(crate) r: Option<Quorum>,
    plan: Plan,
    answers: Vec<(NodeId, Answer)>,
    /// The floors at which they were read.
    floors: Vec<(NodeId, Hlc)>,
    retry: Vec<NodeId>,
    phase: Phase,
    hedge_at: Mono,
    wake: Option<Mono>,
}

/// What a finished read hands to whoever asked.
pub(crate) type Outcome = Result<Option<Record>, ClientError>;

impl Get {
    /// Asks the best owners.
    pub(crate) fn start(
        cx: &mut OpCx<'_>,
        ask: Ask,
        caller: Caller,
        key: RecordKey,
        destination: For,
        plan: Plan,
        r: Option<Quorum>,
    ) -> Self {
        let mut get = Self {
            ask,
            caller,
            key,
            destination,
            r,
            plan,
            answers: Vec::new(),
            floors: Vec::new(),
            retry: Vec::new(),
            phase: Phase::Collect { all_full: false },
            hedge_at: Mono(0),
            wake: None,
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

    /// Asks so many owners that their answers would suffice, as far as there are any left: the first one
    /// for the value, the others for digests, those that take the place of one that refused, or is to be asked
    /// again, for the value.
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

    /// What the owners that have answered amount to.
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

    /// Starts again under another ring version, with no answers.
    pub(crate) fn restart(&mut self, cx: &mut OpCx<'_>, ring: RingVersion, plan: Plan) {
        self.ask.ring = ring;
        self.plan = plan;
        self.answers.clear();
        self.floors.clear();
        self.retry.clear();
        self.phase = Phase::Collect { all_full: false };
        self.ask_first(cx);
    }

    /// Asks the best owner that was not asked and whose answer would help; answers who that was.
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

    fn send_read(&self, cx: &mut OpCx<'_>, node: NodeId, digest_only: bool) {
        let kind = RequestKind::Read {
            key: self.key.clone(),
            digest_only,
        };
        cx.fx.request(cx.now, node, &self.ask, kind);
    }

    /// An answer came. The outcome is there once the read is over.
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
                // An ack of a write-back before the read began anew says nothing of this one.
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
            // A digest that comes late must not replace the value that was fetched meanwhile.
            (Answer::Full(_), Answer::Digest(_)) => {}
            // Digests differed already: only the value helps.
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
                // It has a higher floor than this read has seen: the read asks it this time.
                Refusal::Closed => {
                    self.plan.order.retain(|&node| node != from);
                    self.plan.order.insert(0, from);
                    let plan = self.plan.clone();
                    self.restart(cx, self.ask.ring, plan);
                    return;
                }
                Refusal::RingVersion { .. } | Refusal::Inheriting => self.retry.push(from),
                _ => tally.fail(from),
            }
            self.arm(cx);
            return;
        }
        if refusal == Refusal::DiskFull {
            // It came late: what was to be written back was given up. A read takes no room.
            return;
        }
        if let Refusal::RingVersion { config } = refusal {
            let ours = cx.topo.view.as_ref().map(|view| view.config.version);
            if ours.is_some_and(|ours| config <= ours) && !self.retry.contains(&from) {
                self.retry.push(from);
                if ours == Some(config) {
                    // It has the ring and does not serve yet: that may take a while.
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

    /// The records among the whole answers that count.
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

    /// Whether one of the whole answers is newer than all others: then those are not needed. Siblings have to be
    /// merged, and two states of one version are looked at.
    fn has_newest(&self, judged: &[(NodeId, Option<Digest>)]) -> bool {
        let digests = || judged.iter().filter_map(|(_, digest)| *digest);
        let Some(newest) = digests().max() else {
            return false;
        };
        let collides = digests().any(|other| other.version == newest.version && other != newest);
        let is_it = |record: &Record| record.digest() == newest && conflict::greatest_wins(record);
        !collides && self.fulls(judged).any(|record| is_it(&record))
    }

    /// Answers differ, and all that are needed are whole values: merge them and write the result back.
    fn repair(&mut self, cx: &mut OpCx<'_>) -> (Step, Option<Outcome>) {
        assert!(
            matches!(self.phase, Phase::Collect { .. }),
            "a write-back follows a collection"
        );
        self.caller.mended = true;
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
        // Those that were seen to be stale, and as many of the others as the promise needs.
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
        cx.fx.request(cx.now, node, &self.ask, kind);
    }

    fn finish(&mut self, cx: &mut OpCx<'_>, outcome: Outcome) -> (Step, Option<Outcome>) {
        assert!(
            outcome.is_err()
                || !matches!(&self.phase, Phase::WriteBack { tally, .. } if tally.verdict() != Verdict::Met),
            "a blocking read succeeds only after its write-back"
        );
        if self.destination == For::Client {
            let reply = match &outcome {
                Ok(record) => ClientReply::Found {
                    record: record.clone(),
                    now_micros: cx.topo.physical.0,
                },
                Err(error) => ClientReply::Failed(*error),
            };
            let required = self.answered().required();
            self.caller.answer(cx, &self.ask, required, reply);
        }
        (Step::Done, Some(outcome))
    }

    /// The timer rang: ask one more, ask again, or give up.
    pub(crate) fn on_timer(&mut self, cx: &mut OpCx<'_>) -> (Step, Option<Outcome>) {
        self.wake = None;
        let now = cx.now.mono;
        if now >= self.ask.deadline {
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
                let missing: Vec<NodeId> = tally.missing().collect();
                for node in missing {
                    // Slow and unasked owners alike: whoever makes the promise true first.
                    if let Some(record) = &merged {
                        self.send_repair(cx, node, record, floor);
                    }
                }
                self.hedge_at =
                    now.plus(cx.latency.hedge_after(cx.topo.node()).max(20 * RETRY_OLDER));
            }
        }
        self.arm(cx);
        (Step::Wait, None)
    }

    /// Somebody is slow: ask the next owner, or, when all were asked, the slow ones again.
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
            // Who was asked later, or usually takes longer, is not late yet.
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
        for (node, _) in slow {
            self.send_read(cx, node, false);
        }
        self.hedge_at = cx.now.mono.plus(20 * RETRY_OLDER);
    }

    fn arm(&mut self, cx: &mut OpCx<'_>) {
        let now = cx.now.mono;
        let mut at = self.ask.deadline.min(self.hedge_at.max(now.plus(1)));
        if !self.retry.is_empty() {
            at = at.min(now.plus(RETRY_OLDER));
        }
        cx.fx
            .set_timer(Owner::Coordinator, self.ask.op, self.wake, Some(at));
        self.wake = Some(at);
    }

    /// Takes the timer away: the operation is over.
    pub(crate) fn disarm(&mut self, cx: &mut OpCx<'_>) {
        cx.fx
            .set_timer(Owner::Coordinator, self.ask.op, self.wake.take(), None);
    }
}

fn no_quorum(required: u8, received: u8) -> ClientError {
    ClientError::Quorum {
        required,
        received,
        maybe_applied: false,
    }
}
