//! Verify coordinator: reports each replica's state of a key, for diagnosis by an operator.
//!
//! Queries all replicas, in both rings while the partition moves. Responds once all live ones have, or at
//! the deadline with partial results. It gives no consistency guarantee and repairs nothing.

use std::collections::BTreeMap;

use torc_ring::{NodeId, RingVersion};

use crate::io::client::{ClientReply, Held, Holding};
use crate::shard::coordinator::{OpCx, OpHeader};
use crate::shard::effects::Step;
use crate::types::hlc::Hlc;
use crate::types::time::{MS, Mono};
use crate::wire::message::{RecordKey, Refusal, ReplyKind, RequestKind};

/// Resend interval for silent replicas, in microseconds.
const AGAIN: u64 = 250 * MS;
/// Partial results are returned this many microseconds before the client's deadline.
const MARGIN: u64 = 50 * MS;

/// One verify request in flight.
#[derive(Debug)]
pub(crate) struct Verify {
    pub(crate) header: OpHeader,
    pub(crate) key: RecordKey,
    owners: Vec<NodeId>,
    held: BTreeMap<NodeId, (Hlc, Holding)>,
}

impl Verify {
    pub(crate) fn start(
        cx: &mut OpCx<'_>,
        header: OpHeader,
        key: RecordKey,
        owners: Vec<NodeId>,
    ) -> Self {
        let mut verify = Self {
            header,
            key,
            owners,
            held: BTreeMap::new(),
        };
        verify.ask_silent(cx);
        verify.arm(cx);
        verify
    }

    /// Restarts under another ring version, discarding all responses.
    pub(crate) fn restart(&mut self, cx: &mut OpCx<'_>, ring: RingVersion, owners: Vec<NodeId>) {
        self.header.request.ring = ring;
        self.owners = owners;
        self.held.clear();
        self.ask_silent(cx);
        self.arm(cx);
    }

    fn ask_silent(&self, cx: &mut OpCx<'_>) {
        for &node in self.owners.iter().filter(|o| !self.held.contains_key(o)) {
            let kind = RequestKind::Read {
                key: self.key.clone(),
                digest_only: true,
            };
            cx.fx.request(cx.now, node, &self.header.request, kind);
        }
    }

    pub(crate) fn on_reply(
        &mut self,
        cx: &mut OpCx<'_>,
        from: NodeId,
        floor: Hlc,
        kind: ReplyKind,
    ) -> Step {
        let holding = match kind {
            ReplyKind::Digest { digest } => Holding::State(digest),
            ReplyKind::Full { record } => Holding::State(record.map(|record| record.digest())),
            // A ring version mismatch is retried, since the older side is about to catch up.
            ReplyKind::Refused(refusal) if !matches!(refusal, Refusal::RingVersion { .. }) => {
                Holding::Refused(refusal)
            }
            ReplyKind::Refused(_)
            | ReplyKind::Written { .. }
            | ReplyKind::StoodIn
            | ReplyKind::Listed(_)
            | ReplyKind::Scanned(_)
            | ReplyKind::Indexing { .. }
            | ReplyKind::Quiesced { .. }
            | ReplyKind::Log(_)
            | ReplyKind::Register(_)
            | ReplyKind::Changed => return Step::Wait,
        };
        if self.owners.contains(&from) {
            self.held.insert(from, (floor, holding));
        }
        let missing =
            |owner: &NodeId| !self.held.contains_key(owner) && !cx.topo.dead.contains(owner);
        if self.owners.iter().any(missing) {
            return Step::Wait;
        }
        self.finish(cx)
    }

    fn finish(&mut self, cx: &mut OpCx<'_>) -> Step {
        let held = self.owners.iter().map(|&node| {
            let (floor, holding) = self
                .held
                .get(&node)
                .copied()
                .unwrap_or((Hlc(0), Holding::Silent));
            Held {
                node,
                floor,
                holding,
            }
        });
        let reply = ClientReply::Verified {
            held: held.collect(),
        };
        let asked = self.owners.len() as u8;
        self.header.answer(cx, asked, reply);
        Step::Done
    }

    pub(crate) fn on_timer(&mut self, cx: &mut OpCx<'_>) -> Step {
        self.header.wake = None;
        if cx.now.mono.plus(MARGIN) >= self.header.request.deadline {
            return self.finish(cx);
        }
        self.ask_silent(cx);
        self.arm(cx);
        Step::Wait
    }

    fn arm(&mut self, cx: &mut OpCx<'_>) {
        let now = cx.now.mono;
        let end = Mono(self.header.request.deadline.0.saturating_sub(MARGIN)).max(now.plus(1));
        let round_trip = cx.latency.farthest(self.owners.iter().copied());
        let at = end.min(now.plus(AGAIN + round_trip));
        self.header.arm(cx, at);
    }
}
