//! Verify coordinator: reports each replica's state of a key, for diagnosis by an operator.
//!
//! Queries all replicas, in both rings while the partition moves. Responds once all live ones have, or at
//! the deadline with partial results. It gives no consistency guarantee and repairs nothing.

use torc_ring::{Bucket, NodeId, RingVersion};

use crate::io::client::{ClientReply, Held, Holding};
use crate::shard::coordinator::context::{OpCx, OpHeader};
use crate::shard::coordinator::quorum::fanout::{Fanout, Query};
use crate::shard::effects::Step;
use crate::types::hlc::Hlc;
use crate::types::time::{MS, Mono};
use crate::wire::message::{RecordKey, Refusal, ReplyKind, RequestKind};

/// Resend interval for silent replicas, in microseconds.
const AGAIN: u64 = 250 * MS;
/// Partial results are returned this many microseconds before the client's deadline.
const MARGIN: u64 = 50 * MS;

#[derive(Debug)]
struct DigestQuery(RecordKey);

impl Query for DigestQuery {
    /// The replica's floor and state.
    type Response = (Hlc, Holding);

    fn request(fanout: &Fanout<Self>, _: &OpCx<'_>, _: NodeId, _: bool) -> RequestKind {
        RequestKind::Read {
            key: fanout.query.0.clone(),
            digest_only: true,
        }
    }
}

/// One verify request in flight.
#[derive(Debug)]
pub(crate) struct Verify {
    pub(crate) header: OpHeader,
    fanout: Fanout<DigestQuery>,
}

impl Verify {
    pub(crate) fn start(
        cx: &mut OpCx<'_>,
        header: OpHeader,
        bucket: &Bucket,
        key: RecordKey,
    ) -> Self {
        let ring = header.request.ring;
        let fanout = Fanout::new(DigestQuery(key), Vec::new());
        let mut verify = Self { header, fanout };
        verify.restart(cx, ring, bucket);
        verify
    }

    /// Asks all replicas under `ring`, discarding earlier responses.
    pub(crate) fn restart(&mut self, cx: &mut OpCx<'_>, ring: RingVersion, bucket: &Bucket) {
        self.header.request.ring = ring;
        self.fanout
            .reset(cx.all_owners(bucket, &self.fanout.query.0));
        self.fanout.ask_all(cx, &self.header.request);
        self.arm(cx);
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
            | ReplyKind::Excerpt(_)
            | ReplyKind::StoodIn
            | ReplyKind::Listed(_)
            | ReplyKind::Scanned(_)
            | ReplyKind::ScannedShare(_)
            | ReplyKind::Indexing { .. }
            | ReplyKind::Quiesced { .. }
            | ReplyKind::Delegation(_)
            | ReplyKind::Snapshot(_)
            | ReplyKind::Log(_)
            | ReplyKind::Register(_)
            | ReplyKind::Changed => return Step::Wait,
        };
        self.fanout.on_response(from, (floor, holding));
        if self
            .fanout
            .pending()
            .any(|node| !cx.topo.dead.contains(&node))
        {
            return Step::Wait;
        }
        self.finish(cx)
    }

    fn finish(&mut self, cx: &mut OpCx<'_>) -> Step {
        let held = self.fanout.asked().map(|node| {
            let response = self.fanout.response(node).copied();
            let (floor, holding) = response.unwrap_or((Hlc(0), Holding::Silent));
            Held {
                node,
                floor,
                holding,
            }
        });
        let reply = ClientReply::Verified {
            held: held.collect(),
        };
        let asked = self.fanout.asked().len() as u8;
        self.header.respond(cx, asked, reply);
        Step::Done
    }

    pub(crate) fn on_timer(&mut self, cx: &mut OpCx<'_>) -> Step {
        self.header.wake = None;
        if cx.now.mono.plus(MARGIN) >= self.header.request.deadline {
            return self.finish(cx);
        }
        self.fanout.resend(cx, &self.header.request);
        self.arm(cx);
        Step::Wait
    }

    fn arm(&mut self, cx: &mut OpCx<'_>) {
        let now = cx.now.mono;
        let end = Mono(self.header.request.deadline.0.saturating_sub(MARGIN)).max(now.plus(1));
        let round_trip = cx.latency.farthest(self.fanout.asked());
        let at = end.min(now.plus(AGAIN + round_trip));
        self.header.arm(cx, at);
    }
}

impl OpCx<'_> {
    /// Returns a key's current replicas in order of preference, followed by its pending ones.
    fn all_owners(&self, bucket: &Bucket, key: &RecordKey) -> Vec<NodeId> {
        let Some(view) = self.topo.view.as_ref() else {
            return Vec::new();
        };
        let owners = view.ring.owners_of(bucket, self.topo.partition(key));
        let mut all = owners.current.to_vec();
        let target = owners.target.unwrap_or_default();
        all.extend(target.iter().filter(|node| !owners.current.contains(node)));
        all
    }
}
