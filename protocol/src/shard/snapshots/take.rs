//! Takes a snapshot: probes the nodes, holds their writes, releases them, and publishes the result.
//!
//! Invariant: a node counts only if it was holding from before the release was sent until the release arrived. All
//! counted nodes were therefore holding at one instant, and no clock is involved.

use std::sync::Arc;

use torc_ring::spans::Span;
use torc_ring::{BucketId, NodeId};

use super::holder::HOLD_MAX;
use super::poll::{Poll, after, is_dead, reply_with, send};
use super::quorums::{Groups, Snapshot};
use crate::io::client::ClientError;
use crate::io::shard::View;
use crate::io::snapshot::{SnapshotInfo, SnapshotResult};
use crate::mutant::Mutant;
use crate::shard::coordinator::request::{Answer, RequestCx, Wake};
use crate::shard::topology::placement_groups;
use crate::types::rng::Rng;
use crate::types::snapshot_id::SnapshotId;
use crate::types::time::{MS, SECOND};
use crate::wire::snapshot::{Descriptor, ShardAck, SnapshotError, SnapshotRequest, Tracking};

/// How long other nodes are awaited once a quorum has answered, in microseconds: while writes are held, and otherwise.
const HOLD_GRACE: u64 = 100 * MS;
const GRACE: u64 = 250 * MS;
/// How long a quorum is awaited while no writes are held.
const PHASE_MAX: u64 = 2 * SECOND;
/// The range of the pause after a failed attempt.
const PAUSE: (u64, u64) = (20 * MS, 100 * MS);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Finds the responsive nodes, so that writers do not wait for the others.
    Probe,
    Hold,
    Release,
    Publish,
}

/// The parameters of a new snapshot.
pub(super) struct Take {
    pub(super) buckets: Vec<BucketId>,
    pub(super) is_partial: bool,
    pub(super) is_temporary: bool,
    pub(super) ttl_us: u64,
    pub(super) tracking: Option<Tracking>,
    pub(super) rng: Rng,
}

struct Attempt<'a> {
    request: &'a RequestCx,
    view: Arc<View>,
    groups: Groups,
    /// Its nodes are those that have confirmed every phase before the publication.
    descriptor: Descriptor,
}

impl Take {
    pub(super) async fn run(mut self, request: RequestCx) -> Answer {
        loop {
            let failure = match self.plan(&request)?.run(&self).await {
                Err(failure @ ClientError::Quorum { .. }) => failure,
                answer => return answer,
            };
            let retry_at = request.now().plus(self.rng.between(PAUSE.0, PAUSE.1));
            while request.now() < retry_at && !request.is_late() {
                request.wait(retry_at).await;
            }
            if request.is_late() {
                return Err(failure);
            }
        }
    }

    fn plan<'a>(&mut self, request: &'a RequestCx) -> Result<Attempt<'a>, ClientError> {
        let view = request.with(|cx, _| cx.topo.view.clone());
        let view = view.ok_or(ClientError::NotReady)?;
        let may_count = |node| !is_dead(request, node) && !view.config.recovers(node);
        let (mut buckets, mut groups) = (Vec::new(), Groups::default());
        let mut failure = ClientError::NoBucket;
        for mut alike in placement_groups(&view.config) {
            alike.retain(|bucket| self.buckets.contains(&bucket.id));
            let Some(first) = alike.first() else { continue };
            let needed = Groups::majorities(&view, first);
            let lost = &view.config.extensions.holes.lost;
            let checked = if alike.iter().any(|it| lost.touches(Span::of_bucket(it.id))) {
                Err(ClientError::DataLost)
            } else {
                needed.check_alive(may_count)
            };
            match checked {
                Ok(()) => {
                    groups.add(needed);
                    buckets.extend(alike.iter().map(|bucket| (bucket.id, bucket.w)));
                }
                Err(error) if self.is_partial => failure = error,
                Err(error) => return Err(error),
            }
        }
        if buckets.is_empty() {
            return Err(failure);
        }
        let descriptor = Descriptor {
            id: SnapshotId {
                micros: 0,
                nonce: (self.rng.next_u64() as u32) << 1 | u32::from(self.is_temporary),
            },
            ring: view.config.ring_version,
            buckets,
            nodes: groups
                .nodes()
                .into_iter()
                .filter(|&it| may_count(it))
                .collect(),
        };
        request.with(|_, own| own.header.request.ring = descriptor.ring);
        Ok(Attempt {
            request,
            view,
            groups,
            descriptor,
        })
    }
}

impl Attempt<'_> {
    async fn run(mut self, take: &Take) -> Answer {
        self.ask(Phase::Probe, |_| SnapshotRequest::Probe).await?;

        self.descriptor.id.micros = self.request.with(|cx, _| cx.topo.physical.0);
        let id = self.descriptor.id;
        let buckets: Vec<_> = self.descriptor.buckets.iter().map(|it| it.0).collect();
        let hold = |_| SnapshotRequest::Hold {
            id,
            buckets: buckets.clone(),
            tracking: take.tracking,
        };
        let held = self.ask(Phase::Hold, hold).await?;

        let release = |node| {
            let tickets = held.acks().filter_map(|(from, ack)| match ack {
                ShardAck::Held(ticket) if from == node => Some(*ticket),
                _ => None,
            });
            let tickets = tickets.collect();
            SnapshotRequest::Release { id, tickets }
        };
        let released = self.ask(Phase::Release, release).await?;
        assert!(
            released.confirmed.is_subset(&held.confirmed),
            "only a node that was holding counts"
        );

        let publish = SnapshotRequest::Publish(self.descriptor.clone(), take.ttl_us);
        let published = self.ask(Phase::Publish, |_| publish.clone()).await?;

        let info = SnapshotInfo {
            id,
            buckets,
            nodes: self.descriptor.nodes.clone(),
            lost: published.refused.into_keys().collect(),
            remaining_us: take.ttl_us,
        };
        let (descriptor, view) = (Arc::new(self.descriptor), self.view);
        let incomplete = Snapshot { descriptor, view }.incomplete_buckets();
        Ok(reply_with(SnapshotResult::Created(info, incomplete)))
    }

    /// Runs one phase. The nodes that do not confirm it leave the snapshot, and all do if it fails.
    async fn ask(
        &mut self,
        phase: Phase,
        query: impl Fn(NodeId) -> SnapshotRequest,
    ) -> Result<Poll, ClientError> {
        let (request, Descriptor { id, nodes, .. }) = (self.request, &mut self.descriptor);
        // No reply may count in a later phase.
        request.renew_id();
        for &node in &*nodes {
            send(request, node, query(node));
        }
        let mut poll = Poll::new(nodes.iter().copied());
        let is_met = collect(request, &self.groups, phase, &mut poll).await;
        if is_met && phase == Phase::Publish {
            return Ok(poll);
        }
        let goes_on = is_met && !request.is_late();
        for node in nodes.extract_if(.., |it| !goes_on || !poll.confirmed.contains(it)) {
            if phase != Phase::Probe {
                send(request, node, SnapshotRequest::Delete(*id));
            }
        }
        if goes_on {
            return Ok(poll);
        }
        let mut refusals = poll.refused.values().flatten();
        Err(match refusals.find(|&&it| it != SnapshotError::Gone) {
            Some(&error) => ClientError::Snapshot(error),
            None => self.groups.timeout(|it| poll.confirmed.contains(&it)),
        })
    }
}

/// Waits for the responses of one phase, and returns whether they suffice.
async fn collect(request: &RequestCx, groups: &Groups, phase: Phase, poll: &mut Poll) -> bool {
    let (mut until, grace) = match phase {
        Phase::Hold => (request.now().plus(HOLD_MAX), HOLD_GRACE),
        _ => (after(request, PHASE_MAX, &poll.pending), GRACE),
    };
    loop {
        let is_met = groups.is_met(|node| poll.confirmed.contains(&node))
            || request.has(Mutant::SnapshotOfMinority) && !poll.confirmed.is_empty();
        if is_met {
            until = until.min(after(request, grace, &poll.pending));
        } else if !groups.is_met(|it| poll.confirmed.contains(&it) || poll.pending.contains(&it)) {
            return false;
        }
        if poll.pending.is_empty() || request.now() >= until || request.is_late() {
            return is_met;
        }
        if let Wake::Reply(from, reply) = request.wait(until).await {
            poll.on_reply(from, reply.kind);
        }
    }
}
