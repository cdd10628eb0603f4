//! Lets one replica of a partition catch up for its whole region, so that the others need one session each.
//!
//! Invariant: this replica has what the others held at some time, if the delegate has said that it has, and a session
//! with the delegate has succeeded that began after that response.
//! Bounds: one entry per partition.

use torc_ring::{NodeId, PartitionId};

use super::{CatchUp, peers, position};
use crate::shard::local::LocalCx;
use crate::shard::unconfirmed::catch_up_request;
use crate::types::time::{Mono, SECOND};
use crate::wire::message::OpId;

/// How long a replica waits for its delegate before it fetches from all others itself, in microseconds.
const PATIENCE: u64 = 20 * SECOND;
/// The same while a replica is dead, so that the delegate cannot finish.
const PATIENCE_BLOCKED: u64 = 2 * SECOND;
/// A delegation is forgotten after this many microseconds without a request.
const IDLE_MAX: u64 = 40 * SECOND;

#[derive(Clone, Copy, Debug)]
pub(super) struct Delegation {
    delegate: NodeId,
    began: Mono,
    /// The latest request to the delegate.
    op: OpId,
    sent: Mono,
    confirmed: Option<Confirmation>,
}

#[derive(Clone, Copy, Debug)]
struct Confirmation {
    received: Mono,
    /// The delegate has all that the others held at this time.
    covers: Mono,
}

impl CatchUp {
    /// Passes a request on to the region's first replica. Returns false if this replica must fetch from all others.
    pub(super) fn delegate(
        &mut self,
        cx: &mut LocalCx<'_>,
        partition: PartitionId,
        at: Mono,
    ) -> bool {
        let (now, peers) = (cx.now.mono, peers(cx, partition).unwrap_or_default());
        let is_first = |&&node: &&NodeId| is_delegate(cx, partition, node);
        let (Some(&delegate), Some(view)) = (peers.iter().find(is_first), &cx.topo.view) else {
            return false;
        };
        let earlier = self.delegations.get(&partition);
        let earlier = earlier.filter(|it| now.since(it.sent) < IDLE_MAX).copied();
        let began = earlier.map_or(now, |it| it.began);
        let is_blocked = peers.iter().any(|peer| cx.topo.dead.contains(peer));
        let patience = if is_blocked {
            PATIENCE_BLOCKED
        } else {
            PATIENCE
        };
        let waits = now.since(began) < patience && !cx.topo.dead.contains(&delegate);
        if earlier.is_some_and(|it| it.confirmed.is_some()) {
            return waits;
        }
        let op = cx.fx.new_op();
        let request = catch_up_request(view, op, partition, now.since(at));
        cx.fx.send(delegate, request);
        let delegation = Delegation {
            delegate,
            began,
            op,
            sent: now,
            confirmed: None,
        };
        self.delegations.insert(partition, delegation);
        waits
    }

    /// Forgets an unconfirmed delegation that a request no longer needs, so that the next one gets its full patience.
    pub(super) fn forget_delegation(&mut self, partition: PartitionId) {
        let delegation = self.delegations.get(&partition);
        if delegation.is_some_and(|it| it.confirmed.is_none()) {
            self.delegations.remove(&partition);
        }
    }

    /// Handles a peer's response that it has all that the others held `age_us` ago.
    pub(in crate::shard::anti_entropy) fn on_caught_up(
        &mut self,
        cx: &LocalCx<'_>,
        (partition, from): (PartitionId, NodeId),
        op: OpId,
        age_us: u64,
    ) {
        let delegation = self.delegations.get_mut(&partition);
        let is_awaited = |it: &&mut Delegation| (it.delegate, it.op) == (from, op);
        let Some(delegation) = delegation.filter(is_awaited) else {
            return;
        };
        // The delegate measured the age after `sent`, so this is early enough.
        let covers = Mono(delegation.sent.0.saturating_sub(age_us));
        let received = cx.now.mono;
        delegation.confirmed = Some(Confirmation { received, covers });
        self.want(cx, (partition, from), received);
    }

    /// Ends a delegation if this successful session completes it. Returns the time up to which it covers all peers.
    pub(super) fn complete_delegation(
        &mut self,
        (partition, peer): (PartitionId, NodeId),
        started: Mono,
    ) -> Option<Mono> {
        let delegation = self.delegations.get(&partition)?;
        let confirmed = delegation.confirmed?;
        if delegation.delegate != peer || started <= confirmed.received {
            return None;
        }
        self.delegations.remove(&partition);
        Some(confirmed.covers)
    }
}

/// Returns whether this peer goes first in this node's region, and holds every bucket of the partition that this node does.
fn is_delegate(cx: &LocalCx<'_>, partition: PartitionId, peer: NodeId) -> bool {
    let node = cx.topo.node();
    let mut owners = cx.topo.all_owners(partition);
    !cx.topo.is_remote(peer)
        && position(cx, partition, node) > 0
        && position(cx, partition, peer) == 0
        && owners.all(|it| !it.contains(node) || it.contains(peer))
}
