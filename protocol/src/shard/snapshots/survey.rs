//! The operations that ask many nodes the same question: list, look up, renew, delete, and the changed slots.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use torc_ring::{BucketId, NodeId};

use super::poll::Poll;
use super::quorums::{Groups, Snapshot};
use super::{Cx, Progress};
use crate::io::client::ClientReply;
use crate::io::shard::View;
use crate::io::snapshot::{SnapshotInfo, SnapshotRead, SnapshotResult};
use crate::types::snapshot_id::SnapshotId;
use crate::types::time::{MS, Mono};
use crate::wire::decode_config;
use crate::wire::message::ReplyKind;
use crate::wire::snapshot::{
    Description, Descriptor, ShardAck, Slot, SnapshotError, SnapshotReply, SnapshotRequest,
};

/// The interval at which silent nodes are asked again, and how long they are awaited once a majority has answered.
const RESEND: u64 = 500 * MS;

#[derive(Debug)]
pub(super) struct Survey {
    request: SnapshotRequest,
    /// The read that waits for a lookup.
    read: Option<SnapshotRead>,
    majority: Groups,
    poll: Poll,
    /// The described snapshots, and the nodes that hold each.
    found: BTreeMap<SnapshotId, (Description, BTreeSet<NodeId>)>,
    resend_at: Mono,
    /// When the survey ends without the silent nodes.
    until: Option<Mono>,
}

impl Survey {
    fn new(nodes: Vec<NodeId>, request: SnapshotRequest) -> Self {
        Self {
            request,
            read: None,
            poll: Poll::new(nodes.iter().copied()),
            majority: Groups::majority(nodes),
            found: BTreeMap::new(),
            resend_at: Mono(0),
            until: None,
        }
    }

    /// Sends a request to all members.
    pub(super) fn update(view: &View, request: SnapshotRequest) -> Self {
        let members: BTreeSet<NodeId> = view.config.all_members().map(|it| it.id).collect();
        Self::new(members.into_iter().collect(), request)
    }

    pub(super) fn list(view: &View) -> Self {
        Self::update(view, SnapshotRequest::Describe(None))
    }

    pub(super) fn look_up(view: &View, id: SnapshotId, read: SnapshotRead) -> Self {
        Self {
            read: Some(read),
            ..Self::update(view, SnapshotRequest::Describe(Some(id)))
        }
    }

    pub(super) fn changes(snapshot: &Descriptor, bucket: BucketId, first: Slot) -> Self {
        let id = snapshot.id;
        let request = SnapshotRequest::Changes { id, bucket, first };
        Self::new(snapshot.nodes.clone(), request)
    }

    pub(super) fn on_reply(&mut self, from: NodeId, kind: ReplyKind) {
        let ReplyKind::Snapshot(reply) = kind else {
            return;
        };
        let SnapshotReply::Described(descriptions) = *reply else {
            return self.poll.on_reply(from, ReplyKind::Snapshot(reply));
        };
        self.poll.confirm(from);
        for description in descriptions {
            let entry = self.found.entry(description.descriptor.id);
            let (_, holders) = entry.or_insert((description, BTreeSet::new()));
            holders.insert(from);
        }
    }

    pub(super) fn advance(&mut self, cx: &mut Cx<'_, '_>) -> Progress {
        if let Some(progress) = self.result(cx) {
            return progress;
        }
        if cx.is_late() {
            return self
                .majority
                .timeout(|it| self.poll.has_answered(it))
                .into();
        }
        if cx.now() >= self.resend_at {
            for &node in &self.poll.pending {
                cx.send(node, self.request.clone());
            }
            self.resend_at = cx.after(RESEND, self.poll.pending.iter().copied());
        }
        Progress::Wait(
            self.until
                .map_or(self.resend_at, |it| it.min(self.resend_at)),
        )
    }

    fn result(&mut self, cx: &Cx<'_, '_>) -> Option<Progress> {
        if let SnapshotRequest::Changes { .. } = self.request {
            return self.changed_slots(cx);
        }
        if let Some(snapshot) = self.read.as_ref().and_then(|_| self.described()) {
            return Some(Progress::Found(snapshot, self.read.take()?));
        }
        if !self.majority.is_met(|node| self.poll.has_answered(node)) {
            return None;
        }
        let pending = || self.poll.pending.iter().copied();
        let until = *self.until.get_or_insert(cx.after(RESEND, pending()));
        if cx.now() < until && !cx.is_late() && !pending().all(|node| cx.is_dead(node)) {
            return None;
        }
        Some(match self.request {
            SnapshotRequest::Describe(None) => done(SnapshotResult::Listed(self.listed())),
            SnapshotRequest::Describe(_) => self.not_found(cx),
            _ if self.poll.confirmed.is_empty() => SnapshotError::Gone.into(),
            _ => done(SnapshotResult::Done),
        })
    }

    fn described(&self) -> Option<Snapshot> {
        let (description, _) = self.found.values().next()?;
        let config = decode_config(&description.config.as_ref()?.0).ok()?;
        Some(Snapshot {
            descriptor: Arc::new(description.descriptor.clone()),
            view: View::new(config),
        })
    }

    /// The snapshot may still exist if most replicas of the bucket are silent.
    fn not_found(&self, cx: &Cx<'_, '_>) -> Progress {
        let view = cx.shard.topo.view.as_ref();
        let groups = view.and_then(|view| Some(Groups::majorities(view, view.bucket(cx.bucket)?)));
        let has_answered = |node| self.poll.has_answered(node);
        match groups {
            Some(groups) if !groups.is_met(has_answered) => groups.timeout(has_answered).into(),
            _ => SnapshotError::Gone.into(),
        }
    }

    /// Returns the snapshots that most of their nodes may still hold.
    fn listed(&self) -> Vec<SnapshotInfo> {
        let infos = self.found.values().map(|(description, holders)| {
            let descriptor = &description.descriptor;
            let has_lost =
                |node: &NodeId| !holders.contains(node) && !self.poll.pending.contains(node);
            SnapshotInfo {
                id: descriptor.id,
                buckets: descriptor.buckets.iter().map(|&(id, _)| id).collect(),
                nodes: descriptor.nodes.clone(),
                lost: descriptor.nodes.iter().copied().filter(has_lost).collect(),
                remaining_us: description.remaining_us,
            }
        });
        infos
            .filter(|info| 2 * info.lost.len() < info.nodes.len())
            .collect()
    }

    /// Joins the slots of all nodes, up to the end of the shortest page.
    fn changed_slots(&self, cx: &Cx<'_, '_>) -> Option<Progress> {
        let poll = &self.poll;
        if !poll.refused.is_empty() || poll.pending.iter().any(|&node| cx.is_dead(node)) {
            return Some(SnapshotError::Untracked.into());
        }
        if !poll.pending.is_empty() {
            return None;
        }
        let (mut all, mut last) = (BTreeSet::new(), Slot::MAX);
        for (_, ack) in poll.acks() {
            if let ShardAck::Changed(slots, has_more) = ack {
                all.extend(slots);
                last = slots
                    .last()
                    .filter(|_| *has_more)
                    .map_or(last, |&it| last.min(it));
            }
        }
        let slots = all.range(..=last).copied().collect();
        Some(done(SnapshotResult::Changed(slots, last.checked_add(1))))
    }
}

fn done(result: SnapshotResult) -> Progress {
    Progress::Done(ClientReply::Snapshot(Box::new(result)))
}
