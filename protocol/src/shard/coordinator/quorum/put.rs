//! Write coordinator: succeeds once `w` distinct replicas have made the write durable. Replicas that miss
//! it get a hint.
//!
//! Invariant: the version is minted once; every retry, to any node, sends the same record.
//! Source: Dynamo (2007), sections 4.5 and 4.6.

use torc_ring::{NodeId, RingVersion};

use crate::io::client::{ClientError, ClientReply};
use crate::mutant::Mutant;
use crate::shard::coordinator::context::{OpCx, OpHeader};
use crate::shard::coordinator::quorum::fanout::RETRY_OLDER;
use crate::shard::coordinator::quorum::plan::{PutOptions, WritePlan};
use crate::shard::effects::{Notice, Step};
use crate::types::hlc::Hlc;
use crate::types::quorum::{Tally, Verdict};
use crate::types::record::Record;
use crate::types::time::{MS, Mono};
use crate::types::version::Version;
use crate::wire::message::{RecordKey, Refusal, ReplyKind, RequestKind, WritePurpose};

mod mutants;

/// Delay before a pending write is resent to silent replicas, in microseconds. Doubles each time.
const RESEND_AFTER: u64 = 250 * MS;

/// One write in flight.
#[derive(Debug)]
pub(crate) struct Put {
    pub(crate) header: OpHeader,
    pub(crate) key: RecordKey,
    pub(crate) record: Record,
    pub(crate) options: PutOptions,
    tally: Tally,
    /// Dead replicas, each with its fallback replica.
    fallbacks: Vec<(NodeId, NodeId)>,
    /// The replicas that were asked to pass the write on within their regions.
    relays: Vec<NodeId>,
    /// Replicas for which a hint is already stored.
    hinted: Vec<NodeId>,
    /// Nodes to resend to, such as replicas at an older ring version.
    retry: Vec<NodeId>,
    /// The highest version that a replica has reported.
    stored: Version,
    /// The clock offset when the write started.
    clock_offset: u64,
    disk_full: bool,
    /// A replica may hold the write even without an ack in the current ring, for example because it was
    /// sent under an earlier ring or a disk failed while storing it.
    doubt: bool,
    /// The floor at which a sibling set was read; 0 for other records.
    floor: Hlc,
    hint_at: Mono,
    resend: Resend,
}

/// When a write is next sent to the replicas that have not responded.
#[derive(Clone, Copy, Debug)]
struct Resend {
    at: Mono,
    /// In microseconds.
    interval: u64,
}

impl Resend {
    fn after(now: Mono, interval: u64) -> Self {
        Self {
            at: now.plus(interval),
            interval,
        }
    }
}

impl Put {
    /// Sends the write to every live replica, and to fallback replicas for the dead ones.
    pub(crate) fn start(
        cx: &mut OpCx<'_>,
        header: OpHeader,
        key: RecordKey,
        record: Record,
        plan: WritePlan,
        options: PutOptions,
    ) -> Self {
        let mut put = Self::new(cx, header, key, record, &plan, options);
        put.send_all(cx, plan.fallbacks, None);
        put.arm(cx);
        put
    }

    /// Replicates a sibling set that one replica has already stored; `acked` is that replica if its ack still counts.
    pub(crate) fn replicate(
        &mut self,
        cx: &mut OpCx<'_>,
        plan: WritePlan,
        acked: Option<NodeId>,
        floor: Hlc,
    ) {
        assert!(
            !self.tally.any(),
            "replication starts without acknowledgements"
        );
        (self.doubt, self.floor) = (true, floor);
        self.send_all(cx, plan.fallbacks, acked);
        self.arm(cx);
    }

    pub(crate) fn new(
        cx: &OpCx<'_>,
        header: OpHeader,
        key: RecordKey,
        record: Record,
        plan: &WritePlan,
        options: PutOptions,
    ) -> Self {
        let hint_at = cx
            .now
            .mono
            .plus(cx.topo.settings.hint_after)
            .min(header.request.deadline);
        // Replicas in other regions may take longer than the client waits. A hint would send the value again.
        let hint_at = hint_at.plus(
            cx.latency
                .crossing(plan.need.nodes().iter().copied(), record.len()),
        );
        let stored = record.version();
        let tally = plan.need.tally();
        let resend = first_resend(cx, &tally, record.len());
        Self {
            header,
            key,
            record,
            options,
            resend,
            tally,
            relays: Vec::new(),
            fallbacks: Vec::new(),
            hinted: Vec::new(),
            retry: Vec::new(),
            stored,
            clock_offset: cx.topo.clock_offset(),
            disk_full: false,
            doubt: false,
            floor: Hlc(0),
            hint_at,
        }
    }

    fn send_all(
        &mut self,
        cx: &mut OpCx<'_>,
        fallbacks: Vec<(NodeId, NodeId)>,
        acked: Option<NodeId>,
    ) {
        assert!(
            self.fallbacks.is_empty(),
            "fallback replicas are chosen once per ring"
        );
        self.fallbacks = fallbacks;
        let mut remote = Vec::new();
        for at in 0..self.tally.nodes().len() {
            let replica = self.tally.nodes()[at];
            let fallback = self.fallbacks.iter().find(|(of, _)| *of == replica);
            if acked == Some(replica) {
                self.tally.ack(replica);
            } else if let Some(&(_, node)) = fallback {
                self.send_to(cx, node);
            } else if self.fallbacks.iter().any(|(_, node)| *node == replica) {
                // A new replica that acts as a fallback gets one request, and its hint counts for both.
            } else if cx.topo.dead.contains(&replica) {
                self.tally.fail(replica);
            } else if cx.topo.is_remote(replica) {
                remote.push(replica);
            } else {
                self.send_to(cx, replica);
            }
        }
        if !remote.is_empty() {
            self.relays = cx.relay(
                remote,
                &self.header.request,
                &self.write(),
                self.record.len(),
            );
        }
    }

    fn write(&self) -> RequestKind {
        RequestKind::Write {
            key: self.key.clone(),
            record: self.record.clone(),
            purpose: WritePurpose::Client,
            fsync: self.options.fsync,
            floor: self.floor,
        }
    }

    /// Makes later writes avoid the relays that have not responded.
    fn blame_relays(&self, cx: &mut OpCx<'_>) {
        for &relay in &self.relays {
            if self.tally.silent().any(|node| node == relay) {
                cx.latency.mark_silent(relay);
            }
        }
    }

    /// Sends the write to a replica, or to a fallback replica together with the id of the replica that it replaces.
    fn send_to(&self, cx: &mut OpCx<'_>, node: NodeId) {
        let kind = match self
            .fallbacks
            .iter()
            .find(|&&(_, fallback)| fallback == node)
        {
            Some(&(target, _)) => RequestKind::StandIn {
                target,
                key: self.key.clone(),
                record: self.record.clone(),
            },
            None => self.write(),
        };
        cx.fx.request(cx.now, node, &self.header.request, kind);
    }

    /// Restarts under another ring version. Acks from the old ring are discarded, as they do not count in the new one.
    pub(crate) fn restart(&mut self, cx: &mut OpCx<'_>, ring: RingVersion, plan: WritePlan) {
        self.header.request.ring = ring;
        self.doubt = true;
        let acks = std::mem::replace(&mut self.tally, plan.need.tally());
        self.mutate_restart(cx, acks);
        self.fallbacks.clear();
        self.retry.clear();
        self.disk_full = false;
        self.send_all(cx, plan.fallbacks, None);
        self.resend = first_resend(cx, &self.tally, self.record.len());
        self.arm(cx);
    }

    /// Handles a replica's response.
    pub(crate) fn on_reply(&mut self, cx: &mut OpCx<'_>, from: NodeId, kind: &ReplyKind) -> Step {
        match kind {
            ReplyKind::Written { stored } => {
                self.stored = self.stored.max(*stored);
                if *stored > self.record.version() && cx.topo.clock_offset() > self.clock_offset {
                    // It may have lost to a version from the future, which a replica refuses only until the offset
                    // rises. The client's retry gets a version above it.
                    self.doubt = true;
                    self.tally.fail(from);
                } else if !self.tally.ack(from) {
                    self.mutate_duplicate_ack(cx);
                }
                self.mutate_relay_ack(cx, from);
            }
            ReplyKind::StoodIn if self.fallbacks.iter().any(|(_, node)| *node == from) => {
                for replica in self.represented_by(from) {
                    self.hinted.push(replica);
                    self.tally.ack(replica);
                }
            }
            ReplyKind::Refused(refusal) => self.on_refused(cx, from, *refusal),
            _ => {}
        }
        self.settle(cx)
    }

    /// Returns the replicas for which a node's response counts: the one that it replaces, and itself if it is one.
    fn represented_by(&self, node: NodeId) -> impl Iterator<Item = NodeId> + use<> {
        let replaced = self.fallbacks.iter().find(|(_, it)| *it == node);
        let own = self.tally.nodes().contains(&node).then_some(node);
        replaced.map(|&(replica, _)| replica).into_iter().chain(own)
    }

    fn on_failed(&mut self, from: NodeId) {
        for replica in self.represented_by(from) {
            self.tally.fail(replica);
        }
    }

    fn on_refused(&mut self, cx: &mut OpCx<'_>, from: NodeId, refusal: Refusal) {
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
                self.on_failed(from);
            }
            Refusal::Storage => {
                self.doubt = true;
                self.on_failed(from);
            }
            Refusal::NotOwner
            | Refusal::Expired
            | Refusal::Overloaded
            | Refusal::ClockDrift
            | Refusal::TooManySiblings
            | Refusal::Closed => self.on_failed(from),
        }
    }

    /// Responds to the client once the quorum is met or unreachable. The operation ends when no replica is pending.
    pub(crate) fn settle(&mut self, cx: &mut OpCx<'_>) -> Step {
        match self.tally.verdict() {
            Verdict::Met => {
                let digest = self.record.digest();
                let superseded =
                    self.stored > digest.version && !cx.topo.has(Mutant::SupersededUntold);
                let reply = ClientReply::Stored { digest, superseded };
                self.header.respond(cx, self.tally.required(), reply);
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

    /// Fails a write whose bucket was deleted. Replicas with an older config may still hold and serve it,
    /// so the outcome is unknown.
    pub(crate) fn abandon(&mut self, cx: &mut OpCx<'_>) {
        self.doubt = true;
        self.fail(cx);
    }

    fn fail(&mut self, cx: &mut OpCx<'_>) {
        let (required, received) = (self.tally.required(), self.tally.received());
        // A replica that has not responded may still have stored the write.
        let doubt = self.doubt && !cx.topo.has(Mutant::DoubtForgotten);
        let maybe_applied =
            doubt || self.tally.any() || self.tally.waiting() || !self.hinted.is_empty();
        assert!(
            maybe_applied || self.tally.silent().next().is_none() && received == 0,
            "`not-written` needs a refusal from every replica"
        );
        let error = ClientError::shortfall(required, received, maybe_applied, self.disk_full);
        self.header
            .respond(cx, required, ClientReply::Failed(error));
    }

    /// Returns the nodes whose response is outstanding.
    pub(crate) fn awaited(&self) -> Vec<NodeId> {
        let asked = |replica| {
            let fallback = self.fallbacks.iter().find(|(of, _)| *of == replica);
            fallback.map_or(replica, |&(_, node)| node)
        };
        self.tally.silent().map(asked).collect()
    }

    /// Handles the timer: resends, ends the wait so that hints are stored, or times out.
    pub(crate) fn on_timer(&mut self, cx: &mut OpCx<'_>) -> Step {
        self.header.wake = None;
        let now = cx.now.mono;
        if now >= self.header.request.deadline && !self.lingers() {
            self.fail(cx);
            return Step::Done;
        }
        if self.lingers() && now >= self.hint_at {
            return Step::Done;
        }
        if now >= self.resend.at && !self.lingers() {
            self.retry_silent(cx);
            self.resend = Resend::after(now, 2 * self.resend.interval);
        }
        for node in std::mem::take(&mut self.retry) {
            self.send_to(cx, node);
        }
        self.arm(cx);
        Step::Wait
    }

    /// Queues resends, since requests can be lost: a joining node drops messages from members that it does
    /// not know yet, and a connection can close with messages in flight.
    fn retry_silent(&mut self, cx: &mut OpCx<'_>) {
        self.blame_relays(cx);
        let own = cx.topo.node();
        let mut nodes = Vec::new();
        for replica in self.tally.silent() {
            if cx.topo.is_remote(replica) && !self.tally.helps(replica) {
                continue;
            }
            let fallback = self.fallbacks.iter().find(|(of, _)| *of == replica);
            let node = fallback.map_or(replica, |&(_, node)| node);
            // Local requests are never lost, and a replica that already awaits a retry has stored nothing.
            if node != own && !self.retry.contains(&node) && !nodes.contains(&node) {
                nodes.push(node);
            }
        }
        cx.limit_resend(&mut nodes, self.record.len());
        // One of the two requests may be refused and the other stored.
        self.doubt |= !nodes.is_empty();
        self.retry.extend(nodes);
    }

    /// Ends the write. The shard stores a hint for each replica that has missed it.
    pub(crate) fn leave_hints(&self, cx: &mut OpCx<'_>) {
        self.blame_relays(cx);
        let since = self.header.caller.started;
        // A fallback replica cannot tell how long before its hint the write was acknowledged.
        for &target in self.replaced() {
            let partition = cx.topo.partition(&self.key);
            cx.fx.notify(Notice::Missed(partition, target, since));
        }
        for target in self.missed() {
            let hint = (
                target,
                cx.topo.partition(&self.key),
                self.record.version().hlc.micros(),
            );
            cx.fx
                .tracer
                .on_hint(self.header.request.op, cx.topo.node(), hint);
            cx.fx.notify(Notice::StoreHint {
                target,
                key: self.key.clone(),
                record: self.record.clone(),
                since,
            });
        }
    }

    /// Returns the replicas that need a hint. There are none without an ack: the coordinator does not make
    /// a write that no replica acknowledged take effect later.
    pub(crate) fn missed(&self) -> Vec<NodeId> {
        if !self.tally.any() {
            return Vec::new();
        }
        self.tally
            .missing()
            .filter(|node| !self.hinted.contains(node))
            .collect()
    }

    /// Returns the replicas whose fallback replica has stored the write.
    pub(crate) fn replaced(&self) -> &[NodeId] {
        &self.hinted
    }

    /// Whether the client has its response, and the write only waits for slow replicas.
    pub(crate) fn lingers(&self) -> bool {
        !self.header.has_client()
    }

    /// Sets the operation's single timer. After the client's response, the wait for slow replicas ends at
    /// `hint_at`; before it, the write is resent until its deadline.
    fn arm(&mut self, cx: &mut OpCx<'_>) {
        let now = cx.now.mono;
        let mut at = if self.lingers() && now < self.hint_at {
            self.hint_at
        } else {
            self.header.request.deadline
        };
        if !self.lingers() {
            at = at.min(self.resend.at.max(now.plus(1)));
        }
        if !self.retry.is_empty() {
            at = at.min(now.plus(RETRY_OLDER));
        }
        self.header.arm(cx, at);
    }
}

/// Schedules the first resend. Its interval is short if a replica has never responded: a joining node drops this node's
/// messages until it learns of it, which happens soon. That does not apply if another region is awaited: an early resend
/// would send it the value once more for each replica.
fn first_resend(cx: &OpCx<'_>, tally: &Tally, bytes: usize) -> Resend {
    let awaited = || {
        tally
            .nodes()
            .iter()
            .copied()
            .filter(|&node| !cx.topo.is_remote(node) || tally.helps(node))
    };
    let all_known = awaited().all(|node| node == cx.topo.node() || cx.latency.knows(node));
    let crosses = awaited().any(|node| cx.topo.is_remote(node));
    let pause = if all_known || crosses {
        RESEND_AFTER
    } else {
        RETRY_OLDER
    } + cx.latency.crossing(awaited(), bytes);
    Resend::after(cx.now.mono, pause)
}

#[cfg(test)]
mod tests {
    use torc_ring::ConfigVersion;

    use super::*;
    use crate::fixture::{START, asked, key, need, op_cx, outputs, requested, tombstone};
    use crate::io::shard::Output;
    use crate::shard::coordinator::context::OpKind;
    use crate::types::time::SECOND;

    /// Starts a write with w = 2 and n = 3.
    fn put(cx: &mut OpCx<'_>) -> Put {
        let plan = WritePlan {
            need: need(2),
            fallbacks: cx.topo.dead.iter().map(|&dead| (dead, NodeId(4))).collect(),
        };
        let options = PutOptions {
            w: None,
            sloppy: None,
            fsync: false,
        };
        let header = asked(cx, OpKind::Put);
        Put::start(cx, header, key(0), tombstone(1), plan, options)
    }

    fn written() -> ReplyKind {
        let stored = tombstone(1).version();
        ReplyKind::Written { stored }
    }

    #[test]
    fn unready_replica_gets_one_quick_retry() {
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
            assert_eq!(put.header.wake == Some(soon), !again.is_empty());
            cx.now.mono = soon;
            cx.fx.clear_timers();
            put.on_timer(&mut cx);
            assert_eq!(requested(&mut cx), again, "{refusal:?}");
            put.header.disarm(&mut cx);
            assert!(cx.fx.next_deadline().is_none());
            cx.now.mono = START.mono;
        }
    }

    #[test]
    fn resend_interval_doubles_each_time() {
        for (known, first) in [(true, RESEND_AFTER), (false, RETRY_OLDER)] {
            let mut cx = op_cx(5);
            cx.latency.heard(NodeId(1));
            if known {
                cx.latency.heard(NodeId(3));
            }
            crate::fixture::edit(&mut cx.topo, |topo| {
                topo.dead.insert(NodeId(1));
            });
            let mut put = put(&mut cx);
            assert_eq!(requested(&mut cx), [2, 3, 4], "4 is a fallback");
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
    fn acked_write_lingers_until_hint_time() {
        let mut cx = op_cx(3);
        let mut put = put(&mut cx);
        assert_eq!(put.on_reply(&mut cx, NodeId(1), &written()), Step::Wait);
        assert!(!put.lingers());
        assert_eq!(put.on_reply(&mut cx, NodeId(2), &written()), Step::Wait);
        assert!(put.lingers());
        put.arm(&mut cx);
        assert_eq!(put.header.wake, Some(put.hint_at));
        requested(&mut cx);
        cx.now.mono = Mono(put.hint_at.0 - 1);
        assert_eq!(put.on_timer(&mut cx), Step::Wait);
        assert!(requested(&mut cx).is_empty());
        cx.now.mono = put.hint_at;
        assert_eq!(put.on_timer(&mut cx), Step::Done);
        assert_eq!(put.missed(), [NodeId(3)]);
    }

    #[test]
    fn pending_write_waits_until_its_deadline() {
        let mut cx = op_cx(3);
        let mut put = put(&mut cx);
        put.resend.at = put.header.request.deadline;
        put.arm(&mut cx);
        assert_eq!(put.header.wake, Some(START.mono.plus(2 * SECOND)));
    }

    #[test]
    fn silent_replica_makes_failure_ambiguous() {
        let failure = |refused: &[u64]| {
            let mut cx = op_cx(3);
            let mut put = put(&mut cx);
            for &node in refused {
                let refusal = ReplyKind::Refused(Refusal::Overloaded);
                put.on_reply(&mut cx, NodeId(node), &refusal);
            }
            cx.now.mono = put.header.request.deadline;
            put.on_timer(&mut cx);
            outputs(cx.fx).into_iter().find_map(|output| match output {
                Output::Reply(
                    _,
                    ClientReply::Failed(ClientError::Quorum { maybe_applied, .. }),
                ) => Some(maybe_applied),
                _ => None,
            })
        };
        assert_eq!(failure(&[]), Some(true), "all are pending");
        assert_eq!(failure(&[1]), Some(true));
        assert_eq!(failure(&[1, 2, 3]), Some(true), "one was pending");
    }

    #[test]
    fn write_refused_by_all_is_not_applied() {
        let mut cx = op_cx(3);
        // With w = 1 the write fails only at the last refusal, when no replica is pending.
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
