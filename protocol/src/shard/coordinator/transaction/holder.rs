//! A group's lease on its holds. The lease of a writer also shows that its transaction is making progress.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use torc_ring::{BucketId, NodeId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::TaskCx;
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
/// How long a snapshot's keys count as changing, in microseconds.
const CHANGING_FOR: u64 = SECOND;
/// How long a key counts as contended after a conflict or a wait for a hold, in microseconds.
const CONTENDED_FOR: u64 = 2 * SECOND;
const CONTENDED_SLOTS: usize = 1_024;

/// The snapshots that have recently needed holds, so that the next ones on their keys waste no passes. They are
/// identified by their lowest key, and have the duration of a pass in microseconds.
#[derive(Debug, Default)]
pub(super) struct ChangingKeys(BTreeMap<(BucketId, Bytes), (Mono, u64)>);

impl ChangingKeys {
    pub(super) fn insert(&mut self, bucket: BucketId, key: &Bytes, now: Mono, pass: u64) {
        self.0.retain(|_, (at, _)| now.since(*at) < CHANGING_FOR);
        self.0
            .insert((bucket, Bytes::copy_from_slice(key)), (now, pass));
    }

    pub(super) fn pass_time(&self, bucket: BucketId, key: &Bytes, now: Mono) -> Option<u64> {
        let &(at, pass) = self.0.get(&(bucket, key.clone()))?;
        (now.since(at) < CHANGING_FOR).then_some(pass)
    }
}

/// The transactions that have recently had a conflict, by their lowest key. Keys share slots, because a mistake only costs
/// a round trip.
#[derive(Debug, Default)]
pub(super) struct ContendedKeys {
    until: BTreeMap<usize, Mono>,
}

impl ContendedKeys {
    pub(super) fn insert(&mut self, bucket: BucketId, key: &[u8], now: Mono) {
        self.until
            .insert(Self::slot(bucket, key), now.plus(CONTENDED_FOR));
    }

    pub(super) fn contains(&self, bucket: BucketId, key: &[u8], now: Mono) -> bool {
        self.until
            .get(&Self::slot(bucket, key))
            .is_some_and(|&until| now < until)
    }

    fn slot(bucket: BucketId, key: &[u8]) -> usize {
        xxh3_64_with_seed(key, bucket.0.into()) as usize % CONTENDED_SLOTS
    }
}

#[derive(Debug)]
pub(super) struct Holder {
    pub(super) lease: Lease,
    /// When a reader's lease ends, or a writer's is to be renewed.
    pub(super) due: Mono,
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
    pub(super) fn for_reader(task: &TaskCx<'_, '_>, priority: Option<Hlc>, duration: u64) -> Self {
        let priority = priority.unwrap_or_else(|| task.cx.fx.clock.peek(task.cx.now.wall));
        Self::new(task, priority, duration, duration)
    }

    pub(super) fn for_writer(task: &TaskCx<'_, '_>, priority: Hlc, key: &Bytes) -> Self {
        let crossing = task.cx.latency.crossing(task.acceptors(key), 0);
        Self::new(task, priority, WRITER_LEASE + 2 * crossing, RENEW_INTERVAL)
    }

    fn new(task: &TaskCx<'_, '_>, priority: Hlc, duration: u64, due_in: u64) -> Self {
        let lease = Lease {
            op: task.header.request.op,
            priority,
            for_us: duration as u32,
        };
        let due = task.cx.now.mono.plus(due_in);
        Self { lease, due }
    }

    /// Renews a writer's lease, also on the replicas of its primary, unless it has made no progress for a whole lease.
    pub(super) fn renew(
        &mut self,
        task: &mut TaskCx<'_, '_>,
        primary: Option<&Bytes>,
        progress_at: Mono,
    ) {
        let now = task.cx.now.mono;
        self.due = now.plus(RENEW_INTERVAL);
        if now.since(progress_at) < self.lease.for_us.into() {
            let mut nodes = task.calls.holding_nodes.clone();
            nodes.extend(primary.into_iter().flat_map(|key| task.acceptors(key)));
            send(task, &nodes, self.lease);
        }
    }

    pub(super) fn release(self, task: &mut TaskCx<'_, '_>) {
        let lease = Lease {
            for_us: 0,
            ..self.lease
        };
        send(task, &task.calls.holding_nodes, lease);
    }
}

fn send(task: &mut TaskCx<'_, '_>, nodes: &BTreeSet<NodeId>, lease: Lease) {
    let cx = &mut *task.cx;
    let header = RequestHeader {
        ring: cx.topo.ring_version(),
        deadline: cx.now.mono.plus(RENEW_INTERVAL),
        ..task.header.request.clone()
    };
    for &node in nodes.difference(&cx.topo.dead) {
        cx.fx
            .request(cx.now, node, &header, RequestKind::Renew(lease));
    }
}
