//! The leases of the coordinators that hold keys of this proposer.

use std::collections::{BTreeMap, BTreeSet};

use torc_ring::NodeId;

use crate::mutant::Mutant;
use crate::shard::coordinator::context::OpCx;
use crate::shard::effects::Owner;
use crate::types::hlc::Hlc;
use crate::types::time::{Mono, SECOND};
use crate::wire::message::{OpId, RecordKey};
use crate::wire::register::Lease;

/// Maximum duration of a lease without a renewal, in microseconds.
const DURATION_MAX: u64 = 4 * SECOND;
/// Maximum number of leases. Beyond it, the one that would expire first ends early.
const LEASES_MAX: usize = 65_536;

/// Identifies a lease. The oldest sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LeaseId {
    pub(super) priority: Hlc,
    node: NodeId,
    op: OpId,
}

#[derive(Debug, Default)]
struct Entry {
    until: Mono,
    keys: Vec<RecordKey>,
}

#[derive(Debug, Default)]
pub(super) struct Leases {
    entries: BTreeMap<LeaseId, Entry>,
    by_expiry: BTreeSet<(Mono, LeaseId)>,
    /// The id and the time of the timer for the next expiry.
    timer: Option<(OpId, Mono)>,
}

impl LeaseId {
    pub(super) fn new(node: NodeId, lease: Lease) -> Self {
        let Lease { op, priority, .. } = lease;
        Self { priority, node, op }
    }
}

impl Leases {
    /// Starts, extends or ends a lease, and adds a key to it. [`Self::pop_ended`] must follow.
    pub(super) fn renew(
        &mut self,
        cx: &OpCx<'_>,
        node: NodeId,
        lease: Lease,
        key: Option<&RecordKey>,
    ) {
        let id = LeaseId::new(node, lease);
        let entry = self.entries.entry(id).or_default();
        self.by_expiry.remove(&(entry.until, id));
        entry.until = cx.now.mono.plus(DURATION_MAX.min(lease.for_us.into()));
        if cx.topo.has(Mutant::LeaseNeverExpires) && lease.for_us > 0 {
            entry.until = cx.now.mono.plus(3_600 * SECOND);
        }
        entry.keys.extend(key.map(RecordKey::detached));
        self.by_expiry.insert((entry.until, id));
    }

    /// Returns whether a transaction with this priority has a lease.
    pub(super) fn has_priority(&self, priority: Hlc) -> bool {
        let (node, op) = (NodeId(0), OpId(0));
        let mut later = self.entries.range(LeaseId { priority, node, op }..);
        later.next().is_some_and(|(id, _)| id.priority == priority)
    }

    pub(super) fn is_timer(&self, op: OpId) -> bool {
        self.timer.is_some_and(|(timer, _)| timer == op)
    }

    /// Removes a lease that has ended, and returns its keys. Without one, it sets the timer for the next.
    pub(super) fn pop_ended(&mut self, cx: &mut OpCx<'_>) -> Option<(LeaseId, Vec<RecordKey>)> {
        let now = cx.now.mono;
        let &(until, id) = self.by_expiry.first()?;
        if until <= now || self.entries.len() > LEASES_MAX {
            self.by_expiry.pop_first();
            return Some((id, self.entries.remove(&id)?.keys));
        }
        // A timer that fires early is cheaper than moving it for every lease.
        if self.timer.is_none_or(|(_, at)| at <= now || at > until) {
            let (op, earlier) = self.timer.unzip();
            let op = op.unwrap_or_else(|| cx.fx.new_op());
            cx.fx.set_timer(Owner::Proposer, op, earlier, Some(until));
            self.timer = Some((op, until));
        }
        None
    }
}
