//! Waits until a change of a bucket's `read_only` setting has taken effect in the cluster.
//!
//! Every shard of every member is asked, and confirms once it has durably applied the ring version. In a read-only
//! bucket it also waits for the writes that it admitted earlier, and until it stores no intent or commit record.
//! Otherwise a Decide that only a minority has accepted could still commit between two reads of a backup.
//!
//! A member that does not confirm could accept a write alone, except in a `linearizable` bucket. There a majority of
//! each partition's acceptors suffices, because no update is chosen without one of them.

use std::collections::BTreeSet;

use torc_ring::{NodeId, PartitionId, Quorum, RingVersion};

use crate::io::client::ClientReply;
use crate::shard::coordinator::context::{OpCx, OpHeader};
use crate::shard::coordinator::plan::has_registers;
use crate::shard::effects::Step;
use crate::types::quorum::Verdict;
use crate::types::time::MS;
use crate::wire::message::{ReplyKind, RequestKind};

/// Interval at which members that have not confirmed are asked again, in microseconds.
const POLL: u64 = 50 * MS;

#[derive(Debug)]
pub(super) struct Quiesce {
    pub(super) header: OpHeader,
    /// The ring version that has the change.
    ring: RingVersion,
    /// Node, number of shards and shard of each confirmation. The number may change in a restart.
    shards: BTreeSet<(NodeId, u8, u8)>,
    confirmed: BTreeSet<NodeId>,
}

impl Quiesce {
    pub(super) fn start(cx: &mut OpCx<'_>, header: OpHeader, ring: RingVersion) -> Self {
        let mut op = Self {
            header,
            ring,
            shards: BTreeSet::new(),
            confirmed: BTreeSet::new(),
        };
        op.restart(cx);
        op
    }

    /// Starts again under the current ring version, in which the setting may have changed back and forth.
    pub(super) fn restart(&mut self, cx: &mut OpCx<'_>) {
        self.header.request.ring = cx.topo.ring_version();
        self.shards.clear();
        self.confirmed.clear();
        self.poll(cx);
    }

    fn poll(&mut self, cx: &mut OpCx<'_>) {
        if self.header.request.ring >= self.ring {
            for node in self.unconfirmed(cx) {
                let kind = RequestKind::Quiesce(self.header.bucket);
                cx.fx.request(cx.now, node, &self.header.request, kind);
            }
        }
        let next = cx.now.mono.plus(POLL).min(self.header.request.deadline);
        self.header.arm(cx, next);
    }

    pub(super) fn on_reply(&mut self, cx: &mut OpCx<'_>, from: NodeId, kind: &ReplyKind) -> Step {
        let &ReplyKind::Quiesced { shard, shards } = kind else {
            return Step::Wait;
        };
        self.shards.insert((from, shards, shard));
        let is_whole = (0..shards).all(|shard| self.shards.contains(&(from, shards, shard)));
        if is_whole && self.confirmed.insert(from) {
            return self.conclude(cx);
        }
        Step::Wait
    }

    pub(super) fn on_timer(&mut self, cx: &mut OpCx<'_>) -> Step {
        self.header.wake = None;
        let step = self.conclude(cx);
        if step == Step::Wait {
            self.poll(cx);
        }
        step
    }

    /// Responds once no live member is missing and the others are not needed, or at the deadline.
    fn conclude(&mut self, cx: &mut OpCx<'_>) -> Step {
        let mut pending = self.unconfirmed(cx);
        let is_late = cx.now.mono >= self.header.request.deadline;
        if (is_late || pending.iter().all(|node| cx.topo.dead.contains(node))) && self.suffices(cx)
        {
            pending.clear();
        }
        if !is_late && !pending.is_empty() {
            return Step::Wait;
        }
        let read_only = cx.topo.is_read_only(self.header.bucket);
        let reply = ClientReply::Quiesced { read_only, pending };
        self.header.answer(cx, 0, reply);
        Step::Done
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
    fn suffices(&self, cx: &OpCx<'_>) -> bool {
        let Some(view) = cx.topo.view.as_ref().filter(|_| !self.confirmed.is_empty()) else {
            return false;
        };
        let Some(bucket) = view.bucket(self.header.bucket) else {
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
