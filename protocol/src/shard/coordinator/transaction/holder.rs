//! A group's lease on its holds. The lease of a writer also shows that its transaction is making progress.

use bytes::Bytes;
use torc_ring::NodeId;

use super::task::TaskCx;
use crate::shard::effects::RequestHeader;
use crate::types::hlc::Hlc;
use crate::types::time::{MS, Mono, SECOND};
use crate::wire::message::RequestKind;
use crate::wire::register::Lease;

/// The duration of a writer's lease within a region, in microseconds. Its keys wait this long if its node dies.
const WRITER_LEASE: u64 = SECOND;
/// The interval at which a writer renews its lease, in microseconds.
const RENEW_INTERVAL: u64 = 250 * MS;
/// Bounds of a reader's lease, in microseconds.
const READER_LEASE: (u64, u64) = (4 * MS, SECOND);
/// A reader's lease lasts this many passes.
const PASSES_PER_LEASE: u64 = 4;

#[derive(Debug)]
pub(super) struct Holder {
    pub(super) lease: Lease,
    /// Only a writer renews its lease.
    pub(super) renew_at: Option<Mono>,
}

/// Returns the duration of the lease of a reader whose pass takes `pass` microseconds, and whose earlier leases were
/// too short `failures` times.
pub(super) fn reader_lease(pass: u64, failures: u32) -> u64 {
    ((PASSES_PER_LEASE * pass).max(READER_LEASE.0) << failures.min(8)).min(READER_LEASE.1)
}

/// Returns how long a reader waits before it takes a lease of this duration, in microseconds.
///
/// Readers start at multiples of a period of at least three leases. So those of all nodes hold their keys together, and
/// leave writers most of the time. If the clocks differ, readers and writers still take turns at each key.
pub(super) fn wait_for_slot(wall_us: u64, lease: u64) -> u64 {
    let period = (3 * lease).next_power_of_two();
    period - wall_us % period
}

impl Holder {
    pub(super) fn for_reader(task: &TaskCx, priority: Option<Hlc>, duration: u64) -> Self {
        let priority = priority.unwrap_or_else(|| task.with(|cx, _| cx.fx.clock.peek(cx.now.wall)));
        Self::new(task, priority, duration, None)
    }

    pub(super) fn for_writer(task: &TaskCx, priority: Hlc, key: &Bytes) -> Self {
        let acceptors = task.acceptors(key);
        let crossing = task.with(|cx, _| cx.latency.crossing(acceptors.nodes().to_vec(), 0));
        let renew_at = task.now().plus(RENEW_INTERVAL);
        Self::new(task, priority, WRITER_LEASE + 2 * crossing, Some(renew_at))
    }

    fn new(task: &TaskCx, priority: Hlc, duration: u64, renew_at: Option<Mono>) -> Self {
        let lease = Lease {
            op: task.id(),
            priority,
            for_us: duration as u32,
        };
        Self { lease, renew_at }
    }

    /// Renews a writer's lease, also on the replicas of its primary, unless it has made no progress for a whole lease.
    pub(super) fn renew(&mut self, task: &TaskCx, primary: Option<&Bytes>, progress_at: Mono) {
        let now = task.now();
        self.renew_at = Some(now.plus(RENEW_INTERVAL));
        if now.since(progress_at) < self.lease.for_us.into() {
            let acceptors = primary.map(|key| task.acceptors(key)).unwrap_or_default();
            send(task, acceptors.nodes(), self.lease);
        }
    }

    pub(super) fn release(self, task: &TaskCx) {
        let lease = Lease {
            for_us: 0,
            ..self.lease
        };
        send(task, &[], lease);
    }
}

/// Sends the lease to the nodes that may keep its holds, and to `others`.
fn send(task: &TaskCx, others: &[NodeId], lease: Lease) {
    task.with(|cx, task| {
        let mut nodes = task.calls.holding_nodes.clone();
        nodes.extend(others);
        let header = RequestHeader {
            ring: cx.topo.ring_version(),
            deadline: cx.now.mono.plus(RENEW_INTERVAL),
            ..task.header.request.clone()
        };
        for &node in nodes.difference(&cx.topo.dead) {
            cx.fx
                .request(cx.now, node, &header, RequestKind::Renew(lease));
        }
    });
}
