//! Waits until a change of a bucket's `read_only` setting has taken effect in the cluster.
//!
//! Every shard of every member is asked, and confirms once it has durably applied the ring version. In a read-only
//! bucket it also waits for the writes that it admitted earlier, and until it stores no intent or commit record.
//! Otherwise a Decide that only a minority has accepted could still commit between two reads of a backup.
//!
//! A member that does not confirm could accept a write alone, except in a `linearizable` bucket. There a majority of
//! each partition's acceptors suffices, because no update is chosen without one of them.

use std::collections::BTreeSet;

use torc_ring::{BucketId, NodeId, PartitionId, Quorum, RingVersion};

use crate::io::client::ClientReply;
use crate::shard::coordinator::context::{OpCx, OpHeader};
use crate::shard::coordinator::register::acceptors::has_registers;
use crate::shard::coordinator::request::{Answer, RequestCx, Wake};
use crate::types::quorum::Verdict;
use crate::types::time::{MS, Mono};
use crate::wire::message::{ReplyKind, RequestKind};

/// Interval at which members that have not confirmed are asked again, in microseconds.
const POLL: u64 = 50 * MS;

/// `ring` is the ring version that has the change.
pub(super) async fn run(request: RequestCx, ring: RingVersion) -> Answer {
    let mut state = Confirmations::default();
    let mut due = state.ask(&request, ring);
    loop {
        let wake = request.wait(due).await;
        match &wake {
            Wake::Timer => {}
            Wake::Reply(from, reply) if state.add(*from, &reply.kind) => {}
            // The setting may have changed back and forth.
            Wake::NewRing(_) => {
                state = Confirmations::default();
                due = state.ask(&request, ring);
                continue;
            }
            _ => continue,
        }
        if let Some(reply) = request.with(|cx, own| state.conclude(cx, &own.header)) {
            return Ok(reply);
        }
        if matches!(wake, Wake::Timer) {
            due = state.ask(&request, ring);
        }
    }
}

#[derive(Default)]
struct Confirmations {
    /// Node, number of shards and shard of each confirmation. The number may change in a restart.
    shards: BTreeSet<(NodeId, u8, u8)>,
    confirmed: BTreeSet<NodeId>,
}

impl Confirmations {
    /// Asks the members that have not confirmed. Returns when to do so again.
    fn ask(&self, request: &RequestCx, ring: RingVersion) -> Mono {
        request.with(|cx, own| {
            if own.header.request.ring >= ring {
                for node in self.unconfirmed(cx) {
                    let kind = RequestKind::Quiesce(own.header.bucket);
                    cx.fx.request(cx.now, node, &own.header.request, kind);
                }
            }
            cx.now.mono.plus(POLL)
        })
    }

    /// Returns whether this reply completes its node's confirmation.
    fn add(&mut self, from: NodeId, kind: &ReplyKind) -> bool {
        let &ReplyKind::Quiesced { shard, shards } = kind else {
            return false;
        };
        self.shards.insert((from, shards, shard));
        let is_whole = (0..shards).all(|shard| self.shards.contains(&(from, shards, shard)));
        is_whole && self.confirmed.insert(from)
    }

    /// Returns the response once no live member is missing and the others are not needed, or at the deadline.
    fn conclude(&self, cx: &OpCx<'_>, header: &OpHeader) -> Option<ClientReply> {
        let mut pending = self.unconfirmed(cx);
        let is_late = cx.now.mono >= header.request.deadline;
        if (is_late || pending.iter().all(|node| cx.topo.dead.contains(node)))
            && self.suffices(cx, header.bucket)
        {
            pending.clear();
        }
        let read_only = cx.topo.is_read_only(header.bucket);
        (is_late || pending.is_empty()).then_some(ClientReply::Quiesced { read_only, pending })
    }

    fn unconfirmed(&self, cx: &OpCx<'_>) -> Vec<NodeId> {
        let Some(config) = cx.topo.view.as_ref().map(|view| &view.config) else {
            return Vec::new();
        };
        let members = config.all_members().map(|member| member.id);
        members
            .filter(|node| !self.confirmed.contains(node) && !config.abandoned.contains(node))
            .collect()
    }

    /// Returns whether the setting holds whatever the members do that have not confirmed it.
    fn suffices(&self, cx: &OpCx<'_>, bucket: BucketId) -> bool {
        let Some(view) = cx.topo.view.as_ref().filter(|_| !self.confirmed.is_empty()) else {
            return false;
        };
        let Some(bucket) = view.bucket(bucket) else {
            return false;
        };
        let has_majority = |partition| {
            let partition = PartitionId(partition as u16);
            let mut tally = cx
                .topo
                .need_to_read(bucket, partition, Quorum::Quorum)
                .tally();
            for &node in &self.confirmed {
                tally.ack(node);
            }
            tally.verdict() == Verdict::Met
        };
        !view.config.is_read_only(bucket.id)
            || (has_registers(bucket) && (0..view.ring.partitions()).all(has_majority))
    }
}
