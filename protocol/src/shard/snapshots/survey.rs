//! The operations that ask many nodes the same question: list, look up, renew, delete, and the changed slots.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use torc_ring::{BucketId, NodeId};

use super::poll::{Poll, after, is_dead, reply_with, send};
use super::quorums::{Groups, Snapshot};
use crate::io::client::ClientError;
use crate::io::shard::View;
use crate::io::snapshot::{SnapshotInfo, SnapshotResult};
use crate::shard::coordinator::quorum::fanout::no_quorum;
use crate::shard::coordinator::request::{Answer, RequestCx, Wake};
use crate::shard::topology::placement_groups;
use crate::types::snapshot_id::SnapshotId;
use crate::types::time::{MS, Mono};
use crate::wire::decode_config;
use crate::wire::message::ReplyKind;
use crate::wire::snapshot::{
    Description, Descriptor, ShardAck, Slot, SnapshotError, SnapshotReply, SnapshotRequest,
};

/// The interval at which silent nodes are asked again, and how long they are awaited once a majority has answered.
const RESEND: u64 = 500 * MS;

const GONE: ClientError = ClientError::Snapshot(SnapshotError::Gone);

/// Fails without any effect for a snapshot that [`list`] no longer shows.
pub(super) async fn renew(request: RequestCx, id: SnapshotId, ttl_us: u64) -> Answer {
    let has_majority = |survey: &Survey| {
        let found = survey.found.get(&id);
        found.is_some_and(|(it, holders)| 2 * holders.len() > it.descriptor.nodes.len())
    };
    let survey = ask_members(&request, SnapshotRequest::Describe(None), has_majority).await?;
    if !survey.found.contains_key(&id) {
        return Err(survey.not_found(&request));
    } else if survey.held().all(|info| info.id != id) {
        return Err(GONE);
    }
    request.renew_id();
    update(request, SnapshotRequest::Renew(id, ttl_us)).await
}

/// Sends a request to all members.
pub(super) async fn update(request: RequestCx, query: SnapshotRequest) -> Answer {
    let survey = ask_members(&request, query, |_| false).await?;
    if survey.poll.confirmed.is_empty() {
        return Err(survey.not_found(&request));
    }
    Ok(reply_with(SnapshotResult::Done))
}

pub(super) async fn list(request: RequestCx) -> Answer {
    let survey = ask_members(&request, SnapshotRequest::Describe(None), |_| false).await?;
    Ok(reply_with(SnapshotResult::Listed(survey.held().collect())))
}

pub(super) async fn look_up(request: &RequestCx, id: SnapshotId) -> Result<Snapshot, ClientError> {
    let query = SnapshotRequest::Describe(Some(id));
    let survey = ask_members(request, query, |it| !it.found.is_empty()).await?;
    if let Some((description, _)) = survey.found.get(&id)
        && let Some(Ok(config)) = description.config.as_ref().map(|it| decode_config(&it.0))
    {
        let (descriptor, view) = (Arc::new(description.descriptor.clone()), View::new(config));
        return Ok(Snapshot { descriptor, view });
    }
    // The snapshot may still exist if most replicas of the bucket are silent.
    let groups = request.with(|cx, own| {
        let view = cx.topo.view.as_ref()?;
        Some(Groups::majorities(view, view.bucket(own.header.bucket)?))
    });
    let has_answered = |node| survey.poll.has_answered(node);
    let lacking = groups.filter(|it| !it.is_met(has_answered));
    Err(lacking.map_or(GONE, |it| it.timeout(has_answered)))
}

/// Joins the changed slots of all of a snapshot's nodes, up to the end of the shortest page.
pub(super) async fn changed_slots(
    request: &RequestCx,
    snapshot: &Descriptor,
    bucket: BucketId,
    first: Slot,
) -> Answer {
    let id = snapshot.id;
    let query = SnapshotRequest::Changes { id, bucket, first };
    let mut survey = Survey::new(snapshot.nodes.clone(), query);
    loop {
        let poll = &survey.poll;
        if !poll.refused.is_empty() || poll.pending.iter().any(|&it| is_dead(request, it)) {
            return Err(ClientError::Snapshot(SnapshotError::Untracked));
        } else if poll.pending.is_empty() {
            break;
        } else if request.is_late() {
            return Err(no_quorum(
                snapshot.nodes.len() as u8,
                survey.answers() as u8,
            ));
        }
        survey.wait(request, request.deadline()).await;
    }
    let (mut all, mut last) = (BTreeSet::new(), Slot::MAX);
    for (_, ack) in survey.poll.acks() {
        if let ShardAck::Changed(slots, has_more) = ack {
            all.extend(slots);
            let end = slots.last().filter(|_| *has_more);
            last = end.map_or(last, |&end| last.min(end));
        }
    }
    let (slots, next) = (all.range(..=last).copied().collect(), last.checked_add(1));
    Ok(reply_with(SnapshotResult::Changed(slots, next)))
}

/// Waits for a majority of the members, and then briefly for the other live ones, unless it `is_done` earlier.
async fn ask_members(
    request: &RequestCx,
    query: SnapshotRequest,
    is_done: impl Fn(&Survey) -> bool,
) -> Result<Survey, ClientError> {
    let members = request.with(|cx, _| {
        let members = cx.topo.view.iter().flat_map(|it| it.config.all_members());
        members.map(|member| member.id).collect()
    });
    let mut survey = Survey::new(members, query);
    let majority = survey.poll.pending.len() / 2 + 1;
    while !is_done(&survey) && survey.answers() < majority {
        if request.is_late() {
            return Err(no_quorum(majority as u8, survey.answers() as u8));
        }
        survey.wait(request, request.deadline()).await;
    }
    let until = after(request, RESEND, &survey.poll.pending).min(request.deadline());
    while !is_done(&survey)
        && request.now() < until
        && !survey.poll.pending.iter().all(|&it| is_dead(request, it))
    {
        survey.wait(request, until).await;
    }
    Ok(survey)
}

struct Survey {
    query: SnapshotRequest,
    poll: Poll,
    /// The described snapshots, and the nodes that hold each.
    found: BTreeMap<SnapshotId, (Description, BTreeSet<NodeId>)>,
    send_at: Mono,
}

impl Survey {
    fn new(nodes: Vec<NodeId>, query: SnapshotRequest) -> Self {
        Self {
            query,
            poll: Poll::new(nodes),
            found: BTreeMap::new(),
            send_at: Mono(0),
        }
    }

    fn answers(&self) -> usize {
        self.poll.confirmed.len() + self.poll.refused.len()
    }

    /// Returns the snapshots that most of their nodes may still hold.
    fn held(&self) -> impl Iterator<Item = SnapshotInfo> {
        let infos = self.found.values().map(|(description, holders)| {
            let descriptor = &description.descriptor;
            let has_lost = |it: &NodeId| !holders.contains(it) && !self.poll.pending.contains(it);
            SnapshotInfo {
                id: descriptor.id,
                buckets: descriptor.buckets.iter().map(|&(id, _)| id).collect(),
                nodes: descriptor.nodes.clone(),
                lost: descriptor.nodes.iter().copied().filter(has_lost).collect(),
                remaining_us: description.remaining_us,
            }
        });
        infos.filter(|info| 2 * info.lost.len() < info.nodes.len())
    }

    /// Returns the error for a snapshot that no responding node holds. It may exist if the silent ones suffice for a bucket.
    fn not_found(&self, request: &RequestCx) -> ClientError {
        let silent = &self.poll.pending;
        let view = request.with(|cx, _| cx.topo.view.clone());
        let Some(view) = view.filter(|_| !silent.is_empty()) else {
            return GONE;
        };
        let placements = placement_groups(&view.config).into_iter();
        placements
            .filter_map(|alike| Some(Groups::majorities(&view, alike.first()?)))
            .find(|groups| groups.is_met(|node| silent.contains(&node)))
            .map_or(GONE, |it| it.timeout(|node| self.poll.has_answered(node)))
    }

    /// Asks the silent nodes if that is due, and waits for one response.
    async fn wait(&mut self, request: &RequestCx, until: Mono) {
        if request.now() >= self.send_at {
            for &node in &self.poll.pending {
                send(request, node, self.query.clone());
            }
            self.send_at = after(request, RESEND, &self.poll.pending);
        }
        if let Wake::Reply(from, reply) = request.wait(until.min(self.send_at)).await
            && let ReplyKind::Snapshot(reply) = reply.kind
        {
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
    }
}
