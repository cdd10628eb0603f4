//! Write coordinator: succeeds once `w` distinct owners have made the write durable; owners that miss it
//! get a hint.
//!
//! Invariant: the version is minted once; whatever is sent again, to whomever, is the same record.
//! Source: Dynamo (2007), sections 4.5 and 4.6. Reads no clock, does no I/O.

use torc_ring::{NodeId, Quorum, RingVersion};

use crate::io::client::{ClientError, ClientReply};
use crate::mutant::Mutant;
use crate::shard::coordinator::{Caller, OpCx};
use crate::shard::effects::{Ask, Owner, Step};
use crate::types::hlc::Hlc;
use crate::types::quorum::{Need, Tally, Verdict};
use crate::types::record::Record;
use crate::types::time::{MS, Mono};
use crate::types::version::Version;
use crate::wire::message::{RecordKey, Refusal, ReplyKind, RequestKind, WritePurpose};

mod mutants;

/// How long to wait before a replica at an older ring version is asked again, in microseconds.
pub(crate) const RETRY_OLDER: u64 = 25 * MS;
/// An unanswered write asks silent owners again after so long, in microseconds; each time after twice as long.
const AGAIN: u64 = 250 * MS;

/// One write on its way.
#[derive(Debug)]
pub(crate) struct Put {
    pub(crate) ask: Ask,
    pub(crate) caller: Caller,
    pub(crate) key: RecordKey,
    pub(crate) record: Record,
    pub(crate) choice: PutChoice,
    tally: Tally,
    /// Dead owners and the nodes that stand in for them.
    stand_ins: Vec<(NodeId, NodeId)>,
    /// Owners that have a hint already.
    hinted: Vec<NodeId>,
    /// Owners at an older ring version, to be asked again.
    retry: Vec<NodeId>,
    /// Greatest version that an owner has stored.
    stored: Version,
    disk_full: bool,
    /// Somebody may have the write although no ack of the present ring says so: it was sent under an
    /// earlier ring, or a disk failed in the middle of it.
    doubt: bool,
    /// The floor at which a sibling set was read; 0 for other records.
    floor: Hlc,
    hint_at: Mono,
    /// When silent owners are asked again, and how long after they were last.
    again: (Mono, u64),
    wake: Option<Mono>,
}

/// Options that a client chose for its write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PutChoice {
    pub(crate) w: Option<Quorum>,
    pub(crate) sloppy: Option<bool>,
    pub(crate) fsync: bool,
}

/// How a write is to be coordinated.
pub(crate) struct Plan {
    pub(crate) need: Need,
    /// The next nodes on the ring, when they may stand in.
    pub(crate) stand_ins: Vec<NodeId>,
}

impl Put {
    /// Sends the write to every owner that is alive, and finds stand-ins for the others.
    pub(crate) fn start(
        cx: &mut OpCx<'_>,
        ask: Ask,
        caller: Caller,
        key: RecordKey,
        record: Record,
        plan: Plan,
        choice: PutChoice,
    ) -> Self {
        let mut put = Self::new(cx, ask, caller, key, record, &plan, choice);
        put.send_all(cx, plan.stand_ins, None);
        put.arm(cx);
        put
    }

    /// Sends a sibling set that one owner has stored already; `acked` is that owner if its ack still counts.
    pub(super) fn replicate(
        &mut self,
        cx: &mut OpCx<'_>,
        plan: Plan,
        acked: Option<NodeId>,
        floor: Hlc,
    ) {
        assert!(
            !self.tally.any(),
            "replication starts without acknowledgements"
        );
        (self.doubt, self.floor) = (true, floor);
        self.send_all(cx, plan.stand_ins, acked);
        self.arm(cx);
    }

    pub(super) fn new(
        cx: &OpCx<'_>,
        ask: Ask,
        caller: Caller,
        key: RecordKey,
        record: Record,
        plan: &Plan,
        choice: PutChoice,
    ) -> Self {
        let hint_at = cx
            .now
            .mono
            .plus(cx.topo.settings.hint_after)
            .min(ask.deadline);
        let stored = record.version();
        let tally = plan.need.tally();
        Self {
            ask,
            caller,
            key,
            record,
            choice,
            again: ask_again(cx, &tally),
            tally,
            stand_ins: Vec::new(),
            hinted: Vec::new(),
            retry: Vec::new(),
            stored,
            disk_full: false,
            doubt: false,
            floor: Hlc(0),
            hint_at,
            wake: None,
        }
    }

    fn send_all(&mut self, cx: &mut OpCx<'_>, stand_ins: Vec<NodeId>, acked: Option<NodeId>) {
        assert!(
            self.stand_ins.is_empty(),
            "fallback replicas are chosen once per ring"
        );
        let mut free = stand_ins
            .into_iter()
            .filter(|node| !cx.topo.dead.contains(node))
            .collect::<Vec<_>>()
            .into_iter();
        for owner in self.tally.nodes().to_vec() {
            if acked == Some(owner) {
                self.tally.ack(owner);
            } else if !cx.topo.dead.contains(&owner) {
                self.send_to(cx, owner);
            } else if let Some(node) = free.next() {
                self.stand_ins.push((owner, node));
                self.send_to(cx, node);
            } else {
                self.tally.fail(owner);
            }
        }
    }

    /// Sends the write to an owner, or to a stand-in with the name of the owner that it stands in for.
    fn send_to(&self, cx: &mut OpCx<'_>, node: NodeId) {
        let (key, record) = (self.key.clone(), self.record.clone());
        let kind = match self
            .stand_ins
            .iter()
            .find(|&&(_, stand_in)| stand_in == node)
        {
            Some(&(target, _)) => RequestKind::StandIn {
                target,
                key,
                record,
            },
            None => RequestKind::Write {
                key,
                record,
                purpose: WritePurpose::Client,
                fsync: self.choice.fsync,
                floor: self.floor,
            },
        };
        cx.fx.request(cx.now, node, &self.ask, kind);
    }

    /// Starts again under another ring version, with no acks: what was promised under the old one does
    /// not count under the new one.
    pub(crate) fn restart(&mut self, cx: &mut OpCx<'_>, ring: RingVersion, plan: Plan) {
        self.ask.ring = ring;
        self.doubt = true;
        if !cx.topo.has(Mutant::AcksKeptAcrossRings) {
            self.tally = plan.need.tally();
        }
        if cx.topo.has(Mutant::RetryRemints) {
            self.remint(cx);
        }
        self.stand_ins.clear();
        self.retry.clear();
        self.disk_full = false;
        self.send_all(cx, plan.stand_ins, None);
        self.again = ask_again(cx, &self.tally);
        self.arm(cx);
    }

    /// An answer came.
    pub(crate) fn on_reply(&mut self, cx: &mut OpCx<'_>, from: NodeId, kind: &ReplyKind) -> Step {
        match kind {
            ReplyKind::Written { stored } => {
                self.stored = self.stored.max(*stored);
                if !self.tally.ack(from) && cx.topo.has(Mutant::DuplicateAckCounts) {
                    self.ack_another();
                }
            }
            ReplyKind::StoodIn => {
                if let Some(&(owner, _)) = self.stand_ins.iter().find(|(_, node)| *node == from) {
                    self.hinted.push(owner);
                    self.tally.ack(owner);
                }
            }
            ReplyKind::Refused(refusal) => self.on_refused(cx, from, *refusal),
            ReplyKind::Full { .. }
            | ReplyKind::Digest { .. }
            | ReplyKind::Listed(_)
            | ReplyKind::Scanned(_)
            | ReplyKind::Indexing { .. }
            | ReplyKind::Register(_)
            | ReplyKind::Changed => {}
        }
        self.settle(cx)
    }

    fn on_refused(&mut self, cx: &mut OpCx<'_>, from: NodeId, refusal: Refusal) {
        let owner = self
            .stand_ins
            .iter()
            .find(|(_, node)| *node == from)
            .map_or(from, |&(owner, _)| owner);
        match refusal {
            Refusal::RingVersion { config } => {
                let ours = cx.topo.view.as_ref().map(|view| view.config.version);
                if ours.is_some_and(|ours| config <= ours) && !self.retry.contains(&from) {
                    self.retry.push(from);
                    self.arm(cx);
                }
            }
            Refusal::Inheriting => {
                if !self.retry.contains(&from) {
                    self.retry.push(from);
                    self.arm(cx);
                }
            }
            Refusal::DiskFull => {
                self.disk_full = true;
                self.tally.fail(owner);
            }
            Refusal::Storage => {
                self.doubt = true;
                self.tally.fail(owner);
            }
            Refusal::NotOwner
            | Refusal::Expired
            | Refusal::Overloaded
            | Refusal::ClockDrift
            | Refusal::TooManySiblings
            | Refusal::Closed => {
                self.tally.fail(owner);
            }
        }
    }

    /// Answers the client when the answers suffice or cannot any more. The operation is over when no owner
    /// can be waited for any more.
    pub(crate) fn settle(&mut self, cx: &mut OpCx<'_>) -> Step {
        match self.tally.verdict() {
            Verdict::Met => {
                let digest = self.record.digest();
                let superseded =
                    self.stored > digest.version && !cx.topo.has(Mutant::SupersededUntold);
                let reply = ClientReply::Stored { digest, superseded };
                self.caller
                    .answer(cx, &self.ask, self.tally.required(), reply);
            }
            Verdict::Unreachable => self.fail(cx),
            Verdict::Pending => return Step::Wait,
        }
        if self.tally.waiting() || !self.retry.is_empty() {
            Step::Wait
        } else {
            Step::Done
        }
    }

    /// Its bucket is gone. Owners that do not know that yet may have the write and show it, so the outcome is unknown.
    pub(crate) fn abandon(&mut self, cx: &mut OpCx<'_>) {
        self.doubt = true;
        self.fail(cx);
    }

    fn fail(&mut self, cx: &mut OpCx<'_>) {
        let (required, received) = (self.tally.required(), self.tally.received());
        // An owner that has not answered may have the write all the same.
        let doubt = self.doubt && !cx.topo.has(Mutant::DoubtForgotten);
        let maybe_applied =
            doubt || self.tally.any() || self.tally.waiting() || !self.hinted.is_empty();
        assert!(
            maybe_applied || self.tally.silent().next().is_none() && received == 0,
            "`not-written` needs a refusal from every replica"
        );
        let error = if self.disk_full {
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
        };
        self.caller
            .answer(cx, &self.ask, required, ClientReply::Failed(error));
    }

    /// The timer rang: ask again, give hints, or give up.
    pub(crate) fn on_timer(&mut self, cx: &mut OpCx<'_>) -> Step {
        self.wake = None;
        let now = cx.now.mono;
        if now >= self.ask.deadline {
            self.fail(cx);
            return Step::Done;
        }
        if self.lingers() && now >= self.hint_at {
            return Step::Done;
        }
        if now >= self.again.0 && !self.lingers() {
            self.retry_silent(cx.topo.node());
            let pause = 2 * self.again.1;
            self.again = (now.plus(pause), pause);
        }
        for node in std::mem::take(&mut self.retry) {
            self.send_to(cx, node);
        }
        self.arm(cx);
        Step::Wait
    }

    /// What was sent may be lost: a node that joins hears nothing of members that it does not know yet, and a
    /// connection can end with what is on it.
    fn retry_silent(&mut self, own: NodeId) {
        for owner in self.tally.silent() {
            let stand_in = self.stand_ins.iter().find(|(of, _)| *of == owner);
            let node = stand_in.map_or(owner, |&(_, node)| node);
            // Nothing gets lost on the way to this node's own disk, and who refused for now has stored nothing.
            if node != own && !self.retry.contains(&node) {
                // One of the two may be refused, and the other one stored.
                self.doubt = true;
                self.retry.push(node);
            }
        }
    }

    /// Owners that do not have the write: they get hints if anybody has it at all (a write that nobody
    /// acked is not made to take effect later by its coordinator).
    pub(crate) fn missed(&self) -> Vec<NodeId> {
        if !self.tally.any() {
            return Vec::new();
        }
        self.tally
            .missing()
            .filter(|node| !self.hinted.contains(node))
            .collect()
    }

    /// Whether the client has its answer and only slow owners are waited for.
    pub(crate) fn lingers(&self) -> bool {
        self.caller.request.is_none()
    }

    /// One timer serves all: an answered write gives up on slow owners at `hint_at`, an unanswered one asks
    /// them again until its deadline.
    fn arm(&mut self, cx: &mut OpCx<'_>) {
        let now = cx.now.mono;
        let mut at = if self.lingers() && now < self.hint_at {
            self.hint_at
        } else {
            self.ask.deadline
        };
        if !self.lingers() {
            at = at.min(self.again.0.max(now.plus(1)));
        }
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

/// When silent owners are asked again, and after how long. A node that joins may not know this one yet, and hears
/// nothing until it does: that is soon.
fn ask_again(cx: &OpCx<'_>, tally: &Tally) -> (Mono, u64) {
    let mut others = tally.nodes().iter().filter(|&&node| node != cx.topo.node());
    let all_known = others.all(|&node| cx.latency.knows(node));
    let pause = if all_known { AGAIN } else { RETRY_OLDER };
    (cx.now.mono.plus(pause), pause)
}

#[cfg(test)]
mod tests {
    use super::*;

    use torc_ring::ConfigVersion;

    use crate::fixture::{START, asked, key, need, op_cx, outputs, requested, tombstone};
    use crate::io::shard::Output;
    use crate::types::time::SECOND;

    /// A write that two of three owners have to take; nobody has answered yet.
    fn put(cx: &mut OpCx<'_>) -> Put {
        let plan = Plan {
            need: need(2),
            stand_ins: vec![NodeId(4)],
        };
        let choice = PutChoice {
            w: None,
            sloppy: None,
            fsync: false,
        };
        let (ask, caller) = asked(cx, "put");
        Put::start(cx, ask, caller, key(0), tombstone(1), plan, choice)
    }

    fn written() -> ReplyKind {
        let stored = tombstone(1).version();
        ReplyKind::Written { stored }
    }

    #[test]
    fn owners_that_are_not_ready_are_asked_again_soon_and_once() {
        let mut cx = op_cx(5);
        let ours = cx.topo.view.as_ref().expect("a config").config.version;
        let ring = |config| Refusal::RingVersion { config };
        for (refusal, again) in [
            (ring(ours), vec![1]),
            (ring(ConfigVersion(ours.0 + 1)), vec![]),
            (Refusal::Inheriting, vec![1]),
        ] {
            cx.latency.heard(NodeId(1));
            cx.latency.heard(NodeId(3));
            let mut put = put(&mut cx);
            assert_eq!(requested(&mut cx), [1, 2, 3]);
            for _ in 0..2 {
                let refused = ReplyKind::Refused(refusal);
                assert_eq!(put.on_reply(&mut cx, NodeId(1), &refused), Step::Wait);
            }
            let soon = START.mono.plus(RETRY_OLDER);
            assert_eq!(put.wake == Some(soon), !again.is_empty());
            cx.now.mono = soon;
            cx.fx.clear_timers();
            put.on_timer(&mut cx);
            assert_eq!(requested(&mut cx), again, "{refusal:?}");
            put.disarm(&mut cx);
            assert!(cx.fx.next_deadline().is_none());
            cx.now.mono = START.mono;
        }
    }

    #[test]
    fn silent_owners_are_asked_again_after_twice_as_long_each_time() {
        for (known, first) in [(true, AGAIN), (false, RETRY_OLDER)] {
            let mut cx = op_cx(5);
            cx.latency.heard(NodeId(1));
            if known {
                cx.latency.heard(NodeId(3));
            }
            crate::fixture::edit(&mut cx.topo, |topo| {
                topo.dead.insert(NodeId(1));
            });
            let mut put = put(&mut cx);
            assert_eq!(requested(&mut cx), [2, 3, 4], "one stands in");
            let mut pause = first;
            for _ in 0..3 {
                cx.now.mono = cx.now.mono.plus(pause - 1);
                put.on_timer(&mut cx);
                assert!(requested(&mut cx).is_empty());
                cx.now.mono = cx.now.mono.plus(1);
                put.on_timer(&mut cx);
                assert_eq!(requested(&mut cx), [3, 4], "not the node itself");
                pause *= 2;
            }
        }
    }

    #[test]
    fn an_answered_write_waits_for_slow_owners_until_they_get_their_hint() {
        let mut cx = op_cx(3);
        let mut put = put(&mut cx);
        assert_eq!(put.on_reply(&mut cx, NodeId(1), &written()), Step::Wait);
        assert!(!put.lingers());
        assert_eq!(put.on_reply(&mut cx, NodeId(2), &written()), Step::Wait);
        assert!(put.lingers());
        put.arm(&mut cx);
        assert_eq!(put.wake, Some(put.hint_at));
        requested(&mut cx);
        cx.now.mono = Mono(put.hint_at.0 - 1);
        assert_eq!(put.on_timer(&mut cx), Step::Wait);
        assert!(requested(&mut cx).is_empty());
        cx.now.mono = put.hint_at;
        assert_eq!(put.on_timer(&mut cx), Step::Done);
        assert_eq!(put.missed(), [NodeId(3)]);
    }

    #[test]
    fn an_unanswered_write_is_awaited_until_its_deadline() {
        let mut cx = op_cx(3);
        let mut put = put(&mut cx);
        put.again.0 = put.ask.deadline;
        put.arm(&mut cx);
        assert_eq!(put.wake, Some(START.mono.plus(2 * SECOND)));
    }

    #[test]
    fn a_failed_write_may_have_been_applied_while_any_owner_is_silent() {
        let failure = |refused: &[u64]| {
            let mut cx = op_cx(3);
            let mut put = put(&mut cx);
            for &node in refused {
                let refusal = ReplyKind::Refused(Refusal::Overloaded);
                put.on_reply(&mut cx, NodeId(node), &refusal);
            }
            cx.now.mono = put.ask.deadline;
            put.on_timer(&mut cx);
            outputs(cx.fx).into_iter().find_map(|output| match output {
                Output::Reply(
                    _,
                    ClientReply::Failed(ClientError::Quorum { maybe_applied, .. }),
                ) => Some(maybe_applied),
                _ => None,
            })
        };
        assert_eq!(failure(&[]), Some(true), "they may have it");
        assert_eq!(failure(&[1]), Some(true));
        assert_eq!(failure(&[1, 2, 3]), Some(true), "one had not answered yet");
    }

    #[test]
    fn a_write_that_nobody_can_have_taken_says_so() {
        let mut cx = op_cx(3);
        // With w = 1 the write fails only at the last refusal, when no owner is silent.
        let mut put = put(&mut cx);
        put.tally = need(1).tally();
        for node in 1..=3 {
            put.on_reply(
                &mut cx,
                NodeId(node),
                &ReplyKind::Refused(Refusal::Overloaded),
            );
        }
        let error = outputs(cx.fx).into_iter().find_map(|output| match output {
            Output::Reply(_, ClientReply::Failed(error)) => Some(error),
            _ => None,
        });
        let expected = ClientError::Quorum {
            required: 1,
            received: 0,
            maybe_applied: false,
        };
        assert_eq!(error, Some(expected));
        assert_eq!(put.missed(), []);
    }
}
