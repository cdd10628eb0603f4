//! Takes a snapshot: probes the nodes, holds their writes, releases them, and publishes the result.
//!
//! Invariant: a node counts only if it was holding from before the release was sent until the release arrived. All
//! counted nodes were therefore holding at one instant, and no clock is involved.

use std::collections::BTreeSet;
use std::sync::Arc;

use torc_ring::{BucketId, NodeId, RingVersion};

use super::holder::HOLD_MAX;
use super::poll::Poll;
use super::quorums::{Groups, Snapshot};
use super::{Cx, Progress};
use crate::io::client::{ClientError, ClientReply};
use crate::io::shard::View;
use crate::io::snapshot::{SnapshotInfo, SnapshotResult};
use crate::mutant::Mutant;
use crate::shard::topology::placement_groups;
use crate::types::rng::Rng;
use crate::types::snapshot_id::SnapshotId;
use crate::types::time::{MS, Mono, SECOND};
use crate::wire::message::ReplyKind;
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

#[derive(Debug)]
struct Attempt {
    view: Arc<View>,
    groups: Groups,
    /// Its nodes are those that have confirmed every phase so far.
    descriptor: Descriptor,
    phase: Phase,
    /// The requests of the phase that have yet to be sent.
    unsent: Vec<(NodeId, SnapshotRequest)>,
    poll: Poll,
    /// The nodes that were asked to hold, and may still do so.
    holding: BTreeSet<NodeId>,
    /// When the phase ends.
    until: Mono,
}

#[derive(Debug)]
pub(super) struct Take {
    buckets: Vec<BucketId>,
    is_partial: bool,
    is_temporary: bool,
    ttl_us: u64,
    tracking: Option<Tracking>,
    rng: Rng,
    attempt: Option<Attempt>,
    retry_at: Mono,
    /// Why the last attempt failed.
    failure: Option<ClientError>,
    needs_new_id: bool,
}

impl Take {
    pub(super) fn new(
        buckets: Vec<BucketId>,
        is_partial: bool,
        is_temporary: bool,
        ttl_us: u64,
        tracking: Option<Tracking>,
        seed: u64,
    ) -> Self {
        Self {
            buckets,
            is_partial,
            is_temporary,
            ttl_us,
            tracking,
            rng: Rng::new(seed),
            attempt: None,
            retry_at: Mono(0),
            failure: None,
            needs_new_id: false,
        }
    }

    /// Returns whether a phase has begun, whose requests wait for a new operation id.
    pub(super) fn needs_new_id(&self) -> bool {
        self.needs_new_id
    }

    /// Returns the ring version for the requests.
    pub(super) fn on_new_id(&mut self) -> RingVersion {
        self.needs_new_id = false;
        let attempt = self.attempt.as_ref();
        attempt.map_or(RingVersion(0), |attempt| attempt.descriptor.ring)
    }

    pub(super) fn on_reply(&mut self, from: NodeId, kind: ReplyKind) {
        if let Some(attempt) = &mut self.attempt {
            attempt.poll.on_reply(from, kind);
        }
    }

    pub(super) fn advance(&mut self, cx: &mut Cx<'_, '_>) -> Progress {
        let Some(mut attempt) = self.attempt.take() else {
            return match self.failure {
                Some(error) if cx.is_late() => error.into(),
                _ if cx.now() < self.retry_at => Progress::Wait(self.retry_at),
                _ => self.begin(cx).unwrap_or_else(Progress::from),
            };
        };
        for (node, request) in std::mem::take(&mut attempt.unsent) {
            cx.send(node, request);
        }
        let poll = &attempt.poll;
        let is_met = attempt.groups.is_met(|node| poll.confirmed.contains(&node))
            || cx.shard.topo.has(Mutant::SnapshotOfMinority) && !poll.confirmed.is_empty();
        let is_possible = attempt
            .groups
            .is_met(|node| poll.confirmed.contains(&node) || poll.pending.contains(&node));
        if is_met {
            let grace = match attempt.phase {
                Phase::Hold => HOLD_GRACE,
                _ => GRACE,
            };
            let end = cx.after(grace, poll.pending.iter().copied());
            attempt.until = attempt.until.min(end);
        }
        let is_over = poll.pending.is_empty() || cx.now() >= attempt.until || cx.is_late();
        if is_met && is_over && (!cx.is_late() || attempt.phase == Phase::Publish) {
            return self.next_phase(cx, attempt);
        }
        if is_over || !(is_met || is_possible) {
            return self.abort(cx, &attempt);
        }
        let until = attempt.until;
        self.attempt = Some(attempt);
        Progress::Wait(until)
    }

    fn begin(&mut self, cx: &Cx<'_, '_>) -> Result<Progress, ClientError> {
        let topo = cx.shard.topo;
        let view = Arc::clone(topo.view.as_ref().ok_or(ClientError::NotReady)?);
        let may_count = |node| !cx.is_dead(node) && !view.config.recovers(node);
        let (mut buckets, mut groups) = (Vec::new(), Groups::default());
        let mut failure = ClientError::NoBucket;
        for mut alike in placement_groups(&view.config) {
            alike.retain(|bucket| self.buckets.contains(&bucket.id));
            let Some(first) = alike.first() else { continue };
            let needed = Groups::majorities(&view, first);
            match needed.check_alive(may_count) {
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
        let attempt = Attempt {
            view,
            groups,
            descriptor,
            phase: Phase::Probe,
            unsent: Vec::new(),
            poll: Poll::default(),
            holding: BTreeSet::new(),
            until: cx.now(),
        };
        Ok(self.enter(cx, attempt, Phase::Probe, |_| SnapshotRequest::Probe))
    }

    fn enter(
        &mut self,
        cx: &Cx<'_, '_>,
        mut attempt: Attempt,
        phase: Phase,
        request: impl Fn(NodeId) -> SnapshotRequest,
    ) -> Progress {
        let nodes = attempt.descriptor.nodes.iter().copied();
        attempt.phase = phase;
        attempt.unsent = nodes.clone().map(|node| (node, request(node))).collect();
        attempt.poll = Poll::new(nodes.clone());
        attempt.until = match phase {
            Phase::Hold => cx.now().plus(HOLD_MAX),
            _ => cx.after(PHASE_MAX, nodes),
        };
        (self.attempt, self.needs_new_id) = (Some(attempt), true);
        Progress::Wait(cx.now())
    }

    fn next_phase(&mut self, cx: &mut Cx<'_, '_>, mut attempt: Attempt) -> Progress {
        let poll = std::mem::take(&mut attempt.poll);
        let id = attempt.descriptor.id;
        if attempt.phase == Phase::Publish {
            return self.finish(attempt, &poll);
        }
        attempt.descriptor.nodes = poll.confirmed.iter().copied().collect();
        for &node in attempt.holding.difference(&poll.confirmed) {
            cx.send(node, SnapshotRequest::Delete(id));
        }
        attempt.holding.clone_from(&poll.confirmed);
        match attempt.phase {
            Phase::Probe => {
                attempt.descriptor.id.micros = cx.shard.topo.physical.0;
                let buckets = attempt.descriptor.buckets.iter();
                let hold = SnapshotRequest::Hold {
                    id: attempt.descriptor.id,
                    buckets: buckets.map(|&(bucket, _)| bucket).collect(),
                    tracking: self.tracking,
                };
                self.enter(cx, attempt, Phase::Hold, |_| hold.clone())
            }
            Phase::Hold => self.enter(cx, attempt, Phase::Release, |node| {
                let tickets = poll.acks().filter_map(|(from, ack)| match ack {
                    ShardAck::Held(ticket) if from == node => Some(*ticket),
                    _ => None,
                });
                let tickets = tickets.collect();
                SnapshotRequest::Release { id, tickets }
            }),
            Phase::Release | Phase::Publish => {
                let publish = SnapshotRequest::Publish(attempt.descriptor.clone(), self.ttl_us);
                self.enter(cx, attempt, Phase::Publish, |_| publish.clone())
            }
        }
    }

    fn finish(&self, attempt: Attempt, poll: &Poll) -> Progress {
        let descriptor = Arc::new(attempt.descriptor);
        let info = SnapshotInfo {
            id: descriptor.id,
            buckets: descriptor.buckets.iter().map(|&(id, _)| id).collect(),
            nodes: descriptor.nodes.clone(),
            lost: poll.refused.keys().copied().collect(),
            remaining_us: self.ttl_us,
        };
        let view = attempt.view;
        let incomplete = Snapshot { descriptor, view }.incomplete_buckets();
        let result = SnapshotResult::Created(info, incomplete);
        Progress::Done(ClientReply::Snapshot(Box::new(result)))
    }

    /// Ends the attempt's holds, and fails or pauses before the next attempt.
    fn abort(&mut self, cx: &mut Cx<'_, '_>, attempt: &Attempt) -> Progress {
        for &node in &attempt.holding {
            cx.send(node, SnapshotRequest::Delete(attempt.descriptor.id));
        }
        let poll = &attempt.poll;
        let mut refusals = poll.refused.values().flatten();
        if let Some(&error) = refusals.find(|&&error| error != SnapshotError::Gone) {
            return error.into();
        }
        let failure = attempt.groups.timeout(|it| poll.confirmed.contains(&it));
        if cx.is_late() {
            return failure.into();
        }
        self.failure = Some(failure);
        self.retry_at = cx.now().plus(self.rng.between(PAUSE.0, PAUSE.1));
        Progress::Wait(self.retry_at)
    }
}
