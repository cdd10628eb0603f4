//! The slowest operations of the last minute, and the replicas that they waited for.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use torc_protocol::client::{ClientOp, ClientRequest, MultiStepOp};
use torc_protocol::time::{MS, Mono};
use torc_ring::{BucketId, NodeId};

use super::ROWS_MAX;

/// Faster operations are never logged. In microseconds.
const SLOW_MIN: u64 = MS;
/// The finished slices that are kept. Each lasts for one [`super::history::STEP_MS`].
const SLICES: usize = 6;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SlowOperation {
    pub(crate) ended_ms: u64,
    pub(crate) micros: u64,
    pub(crate) operation: &'static str,
    pub(crate) outcome: &'static str,
    pub(crate) bucket: BucketId,
    /// A copy, because a shared buffer would keep its whole request in memory.
    pub(crate) key: Option<Vec<u8>>,
    pub(crate) request_id: String,
    pub(crate) waited_for: Vec<NodeId>,
}

/// How an operation ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ending<'a> {
    pub(crate) operation: &'static str,
    pub(crate) outcome: &'static str,
    pub(crate) trace: &'a [u8],
    /// The replica whose response was handled last.
    pub(crate) responder: Option<NodeId>,
}

/// An operation in flight.
#[derive(Debug)]
pub(crate) struct Stopwatch {
    started: Mono,
    bucket: BucketId,
    key: Option<Bytes>,
    /// The latest report of replicas that have not responded, and its time.
    overdue: Option<(Vec<NodeId>, Mono)>,
}

impl Stopwatch {
    /// Returns `None` for an operation that waits by design, or that no client has sent.
    pub(crate) fn start(request: &ClientRequest, started: Mono) -> Option<Self> {
        let key = match &request.op {
            ClientOp::Put { key, .. }
            | ClientOp::Prepare { key, .. }
            | ClientOp::Store { key, .. }
            | ClientOp::Get { key, .. }
            | ClientOp::GetPart { key, .. }
            | ClientOp::Update { key, .. }
            | ClientOp::Replace { key, .. } => Some(key),
            ClientOp::Transact(transaction) => transaction.ops.first().map(|op| &op.key),
            ClientOp::Execute(program) => program.keys.keys().next(),
            ClientOp::List { .. } | ClientOp::Scan(_) => None,
            ClientOp::MultiStep(op) => match &**op {
                MultiStepOp::DeleteSiblings { key, .. } | MultiStepOp::PutIfMissing { key, .. } => {
                    Some(key)
                }
                MultiStepOp::ListLive { .. } | MultiStepOp::DeleteRange { .. } => None,
                MultiStepOp::ResolveChange(_) => return None,
            },
            ClientOp::Watch { .. }
            | ClientOp::WatchRange(_)
            | ClientOp::Changes(_)
            | ClientOp::Quiesce { .. }
            | ClientOp::Snapshot(_)
            | ClientOp::Verify { .. } => return None,
        };
        Some(Self {
            started,
            bucket: request.bucket,
            key: key.cloned(),
            overdue: None,
        })
    }

    pub(crate) fn on_overdue(&mut self, replicas: Vec<NodeId>, now: Mono) {
        self.overdue = Some((replicas, now));
    }

    /// Returns the replicas that were overdue after half of the time, or else the one that completed the operation.
    fn waited_for(self, micros: u64, ending: Ending<'_>) -> Vec<NodeId> {
        let responder = ending.responder.filter(|_| ending.outcome == "ok");
        match self.overdue {
            Some((replicas, at)) if responder.is_none() || at.since(self.started) >= micros / 2 => {
                replicas
            }
            _ => responder.into_iter().collect(),
        }
    }
}

#[derive(Debug)]
pub(crate) struct SlowLog {
    /// The duration that an operation needs to enter the newest slice, in microseconds.
    threshold: AtomicU64,
    /// Newest first; never empty. Each has its slowest operation first.
    slices: Mutex<VecDeque<Vec<SlowOperation>>>,
}

impl Default for SlowLog {
    fn default() -> Self {
        Self {
            threshold: AtomicU64::new(SLOW_MIN),
            slices: Mutex::new([Vec::new()].into()),
        }
    }
}

impl SlowLog {
    /// Logs an operation if it is among the slowest.
    pub(crate) fn finish(
        &self,
        stopwatch: Stopwatch,
        now: Mono,
        wall_ms: impl FnOnce() -> u64,
        ending: Ending<'_>,
    ) {
        let micros = now.since(stopwatch.started);
        if micros < self.threshold.load(Ordering::Relaxed) {
            return;
        }
        let operation = SlowOperation {
            ended_ms: wall_ms(),
            micros,
            operation: ending.operation,
            outcome: ending.outcome,
            bucket: stopwatch.bucket,
            key: stopwatch.key.as_deref().map(<[u8]>::to_vec),
            request_id: String::from_utf8_lossy(ending.trace).into_owned(),
            waited_for: stopwatch.waited_for(micros, ending),
        };
        let mut slices = self.slices.lock();
        let slice = &mut slices[0];
        let at = slice.partition_point(|it| it.micros >= micros);
        slice.insert(at, operation);
        slice.truncate(ROWS_MAX);
        if let Some(fastest) = slice.get(ROWS_MAX - 1) {
            self.threshold.store(fastest.micros + 1, Ordering::Relaxed);
        }
    }

    /// Starts a new slice, and forgets the oldest.
    pub(crate) fn rotate(&self) {
        let mut slices = self.slices.lock();
        slices.truncate(SLICES);
        slices.push_front(Vec::new());
        self.threshold.store(SLOW_MIN, Ordering::Relaxed);
    }

    pub(crate) fn slowest(&self, limit: usize) -> Vec<SlowOperation> {
        let slices = self.slices.lock();
        let mut all: Vec<_> = slices.iter().flatten().collect();
        all.sort_by_key(|it| Reverse(it.micros));
        all.into_iter().take(limit).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATE: NodeId = NodeId(2);
    const LAST: NodeId = NodeId(3);

    fn stopwatch(op: ClientOp) -> Option<Stopwatch> {
        let request = ClientRequest {
            deadline: Mono(0),
            overtime: 0,
            trace: Bytes::new(),
            bucket: BucketId(1),
            op,
        };
        Stopwatch::start(&request, Mono(0))
    }

    fn run(log: &SlowLog, micros: u64, overdue_at: Option<u64>, outcome: &'static str) {
        let key = Bytes::from_static(b"k");
        let mut stopwatch = stopwatch(ClientOp::Get { key, r: None }).unwrap();
        if let Some(at) = overdue_at {
            stopwatch.on_overdue(vec![LATE], Mono(at));
        }
        let ending = Ending {
            operation: "get",
            outcome,
            trace: b"id",
            responder: Some(LAST),
        };
        log.finish(stopwatch, Mono(micros), || 0, ending);
    }

    #[test]
    fn log_keeps_the_slowest_for_a_minute() {
        let log = SlowLog::default();
        for micros in (0..5_000).map(|number| number * 7 % 5_000) {
            run(&log, micros, None, "ok");
        }
        let kept = log.slowest(usize::MAX);
        assert!(kept.iter().map(|it| it.micros).eq((4_900..5_000).rev()));
        for _ in 0..SLICES {
            log.rotate();
        }
        run(&log, SLOW_MIN - 1, None, "ok");
        run(&log, SLOW_MIN, None, "ok");
        assert_eq!(log.slowest(usize::MAX).len(), ROWS_MAX + 1);
        log.rotate();
        assert_eq!(log.slowest(usize::MAX).len(), 1);
    }

    #[test]
    fn replica_with_the_longest_wait_is_named() {
        for (overdue_at, outcome, expected) in [
            (None, "ok", &[LAST][..]),
            (Some(9 * MS), "ok", &[LATE]),
            (Some(2 * MS), "ok", &[LAST]),
            (Some(2 * MS), "quorum", &[LATE]),
            (None, "overloaded", &[]),
        ] {
            let log = SlowLog::default();
            run(&log, 10 * MS, overdue_at, outcome);
            assert_eq!(log.slowest(1)[0].waited_for, expected, "{overdue_at:?}");
        }
    }

    #[test]
    fn watches_are_not_timed() {
        let (key, r, known) = (Bytes::from_static(b"k"), None, None);
        assert!(stopwatch(ClientOp::Watch { key, r, known }).is_none());
    }
}
