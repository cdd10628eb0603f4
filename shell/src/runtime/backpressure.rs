//! Admits a tenant's operations by their cost, before anything is sent to a replica.
//!
//! Work that queues behind a slow disk or a busy CPU times out, a write with an unknown outcome, and delays everyone.
//! So a tenant's cost in flight is limited to a window: what the replicas have recently completed within a target
//! latency. Further operations wait here, where refusing them still means "not written", and those that would wait too
//! long are refused at once. Latency is the only signal, so this covers the load of other coordinators and RocksDB's
//! write stalls, and ignores a slow replica that the quorum does not need.

mod cost;
mod window;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};
use torc_protocol::client::{ClientError, ClientOp, ClientReply};
use torc_ring::Quorum;

use self::cost::{Cost, Kind, response_bytes};
use self::window::{Bounds, Sample, Window};
use crate::config::Settings;
use crate::memory_budget::SMALL;

/// The smallest window of a tenant that is alone, unless timeouts are near. Active tenants divide it, down to [`SMALL`].
const WINDOW_MIN: usize = 256 << 10;
/// The range of the largest window, which is a 32nd of `memory`.
const WINDOW_MAX: (u64, u64) = (4 << 20, 32 << 20);
/// How many operations that are larger than their windows may run in each class of lane, per shard.
const OVERSIZED_MAX: usize = 4;
/// By kind, distance, quorum and size. So operations that wait for an unreachable replica or region do not block those
/// that need fewer, and small ones never wait behind large ones.
const LANES: usize = Kind::COUNT * 2 * 3 * 2;

/// The windows of one tenant.
#[derive(Debug)]
pub(super) struct Backpressure {
    lanes: [OnceLock<Arc<Lane>>; LANES],
    shared: Arc<Shared>,
}

/// The state that all tenants of a node share.
#[derive(Debug)]
struct Shared {
    /// The default deadline of requests.
    deadline: Duration,
    window_max: usize,
    /// A window cannot hold back its first operation. So tenants whose operations exceed their windows take turns.
    oversized: [Arc<Semaphore>; LANES],
}

/// The replicas that an operation waits for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reach {
    pub(super) quorum: Option<Quorum>,
    /// Set if some of them are in another region.
    pub(super) wan_round_trip: Option<Duration>,
}

#[derive(Debug)]
struct Lane {
    kind: Kind,
    window: Mutex<Window>,
    /// Orders the waiting operations. Their requests hold slots and memory, which bound their number and bytes.
    queue: tokio::sync::Mutex<()>,
    opened: Notify,
}

/// What a running transaction and its shard tell each other.
#[derive(Debug, Default)]
pub(super) struct Signals {
    /// When a snapshot went on after waiting for its turn to hold its keys. Its latency counts from then.
    pub(super) resumed: OnceLock<Instant>,
    is_abandoned: AtomicBool,
}

/// An admitted operation. Dropping it frees its part of the window.
#[derive(Debug)]
pub(super) struct Permit {
    lane: Arc<Lane>,
    cost: usize,
    backlog: usize,
    admitted: Instant,
    signals: Option<Arc<Signals>>,
    bounds: Bounds,
    is_oversized: bool,
    turn: Option<OwnedSemaphorePermit>,
}

/// Counts an operation as waiting, until it is dropped.
struct Queued<'a>(&'a Lane, usize);

impl Backpressure {
    pub(super) fn new(settings: &Settings) -> Self {
        let turns = |_| Arc::new(Semaphore::new(OVERSIZED_MAX * settings.shards.max(1)));
        Self::sharing(Arc::new(Shared {
            deadline: settings.deadline,
            window_max: (settings.memory / 32).clamp(WINDOW_MAX.0, WINDOW_MAX.1) as usize,
            oversized: std::array::from_fn(turns),
        }))
    }

    /// Creates the windows of another tenant.
    pub(super) fn sibling(&self) -> Self {
        Self::sharing(Arc::clone(&self.shared))
    }

    fn sharing(shared: Arc<Shared>) -> Self {
        Self {
            lanes: std::array::from_fn(|_| OnceLock::new()),
            shared,
        }
    }

    /// Returns whether a large transaction with `left` until its deadline would be refused at once.
    pub(super) fn refuses_large_transactions(&self, left: Duration) -> bool {
        let mut large = self
            .lanes
            .iter()
            .skip(1)
            .step_by(2)
            .filter_map(OnceLock::get);
        large.any(|lane| {
            lane.kind.is_transaction()
                && lane.window.lock().expected_wait() > self.shared.wait_max(lane.kind, left)
        })
    }

    /// Returns whether a page with `left` until its deadline would wait for a quarter of what it may.
    pub(super) fn refuses_listings(&self, left: Duration) -> bool {
        let wait_max = self.shared.wait_max(Kind::Page, left) / 4;
        let mut lanes = self.lanes.iter().filter_map(OnceLock::get);
        lanes.any(|lane| lane.kind == Kind::Page && lane.window.lock().expected_wait() > wait_max)
    }

    /// Waits until `op`, which has `left` until its deadline, may start. `tenants` is the number of active ones.
    ///
    /// # Errors
    /// [`ClientError::Overloaded`] if waiting would leave too little time to run it.
    pub(super) async fn admit(
        &self,
        op: &ClientOp,
        reach: impl FnOnce(Option<Quorum>) -> Reach,
        left: Duration,
        tenants: usize,
    ) -> Result<Option<Permit>, ClientError> {
        let Some(cost) = Cost::of(op) else {
            return Ok(None);
        };
        let reach = reach(cost.quorum);
        let (index, shared) = (lane_index(cost, reach), &self.shared);
        let lane = self.lanes[index].get_or_init(|| Lane::new(cost.kind));
        let bounds = Bounds {
            // Distance is not congestion.
            target: shared.deadline / 8
                + round_trips(cost.kind) * reach.wan_round_trip.unwrap_or_default(),
            min: (WINDOW_MIN / tenants).max(SMALL),
            max: shared.window_max,
            left,
        };
        let entered = match lane.enter(cost.bytes, bounds, false) {
            Some(permit) if !permit.is_oversized => return Ok(Some(permit)),
            entered => entered,
        };
        let wait_max = shared.wait_max(cost.kind, left);
        let wait = async {
            let mut permit = match entered {
                Some(permit) => permit,
                None => lane.wait(cost.bytes, bounds, wait_max).await?,
            };
            if permit.is_oversized {
                permit.turn = Arc::clone(&shared.oversized[index])
                    .acquire_owned()
                    .await
                    .ok();
            }
            Some(permit)
        };
        // Boxed to keep the futures of all other requests small.
        match Box::pin(timeout(wait_max, wait)).await {
            Ok(Some(permit)) => Ok(Some(permit)),
            Ok(None) | Err(_) => Err(ClientError::Overloaded),
        }
    }
}

impl Shared {
    /// Returns how long an operation with `left` until its deadline may wait.
    fn wait_max(&self, kind: Kind, left: Duration) -> Duration {
        // A write that times out has an unknown outcome, so it keeps more of its time.
        let kept = if kind == Kind::Write { 3 } else { 2 };
        left.saturating_sub(left.min(self.deadline) * kept / 4)
    }
}

/// Returns the lane of an operation. Those of large operations have odd indexes.
fn lane_index(cost: Cost, reach: Reach) -> usize {
    let quorum = match reach.quorum {
        Some(Quorum::One | Quorum::Count(1)) => 0,
        None | Some(Quorum::Quorum | Quorum::LOCAL | Quorum::Count(2)) => 1,
        Some(Quorum::All | Quorum::Count(_)) => 2,
    };
    let by_distance = 2 * cost.kind as usize + usize::from(reach.wan_round_trip.is_some());
    2 * (3 * by_distance + quorum) + usize::from(cost.bytes > SMALL)
}

/// Returns the round trips that an operation may need without any contention.
fn round_trips(kind: Kind) -> u32 {
    match kind {
        Kind::Read | Kind::Write | Kind::Page => 2,
        Kind::Snapshot | Kind::Transaction | Kind::KeyedTransaction => 6,
    }
}

impl Lane {
    fn new(kind: Kind) -> Arc<Self> {
        // Until responses show their size, few reads start at once.
        let response_bytes = if kind == Kind::Write { 0 } else { SMALL };
        Arc::new(Self {
            kind,
            window: Mutex::new(Window::new(response_bytes)),
            queue: tokio::sync::Mutex::default(),
            opened: Notify::new(),
        })
    }

    /// The last operation may exceed the window, so one of any cost gets its turn.
    fn enter(self: &Arc<Self>, bytes: usize, bounds: Bounds, is_first: bool) -> Option<Permit> {
        let mut window = self.window.lock();
        if window.is_full() || (window.queued.0 > 0 && !is_first) {
            return None;
        }
        let cost = bytes + window.response_bytes;
        window.in_flight += cost;
        let (backlog, is_oversized) = (window.in_flight, cost > window.size);
        drop(window);
        Some(Permit {
            lane: Arc::clone(self),
            cost,
            backlog,
            admitted: Instant::now(),
            signals: self.kind.is_transaction().then(Arc::default),
            bounds,
            is_oversized,
            turn: None,
        })
    }

    /// Waits in line. Returns `None` at once if that would take longer than `wait_max`.
    async fn wait(
        self: &Arc<Self>,
        bytes: usize,
        bounds: Bounds,
        wait_max: Duration,
    ) -> Option<Permit> {
        let _queued = Queued::join(self, bytes, wait_max)?;
        let _first = self.queue.lock().await;
        loop {
            match self.enter(bytes, bounds, true) {
                None => self.opened.notified().await,
                permit => return permit,
            }
        }
    }
}

impl<'a> Queued<'a> {
    fn join(lane: &'a Lane, bytes: usize, wait_max: Duration) -> Option<Self> {
        let mut window = lane.window.lock();
        if window.expected_wait() > wait_max {
            return None;
        }
        window.queued = (window.queued.0 + 1, window.queued.1 + bytes);
        Some(Self(lane, bytes))
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        let mut window = self.0.window.lock();
        window.queued = (window.queued.0 - 1, window.queued.1 - self.1);
    }
}

impl Signals {
    /// Returns whether the client has left.
    pub(super) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Relaxed)
    }
}

impl Permit {
    pub(super) fn signals(&self) -> Option<Arc<Signals>> {
        self.signals.clone()
    }

    /// Records that nobody waits for the response.
    pub(super) fn abandon(&self) {
        if let Some(signals) = &self.signals {
            signals.is_abandoned.store(true, Ordering::Relaxed);
        }
    }

    /// Ends the operation, and resizes the window by its latency. A quick failure says nothing about throughput.
    pub(super) fn finish(mut self, reply: &ClientReply) {
        let ended = Instant::now();
        // A transaction that runs out of time fails like one that runs out of memory, but may be small.
        let is_timeout =
            matches!(reply, ClientReply::Failed(_)) && ended - self.admitted > self.bounds.left / 2;
        let read = response_bytes(self.lane.kind, reply).filter(|_| !is_timeout);
        let resumed = self
            .signals
            .as_ref()
            .and_then(|it| it.resumed.get().copied());
        let sample = Sample {
            cost: std::mem::take(&mut self.cost),
            backlog: self.backlog,
            latency: ended - resumed.unwrap_or(self.admitted),
            ended,
        };
        self.lane.leave(sample.cost, |window| {
            if let Some(bytes) = read {
                window.on_response(bytes);
            }
            if sample.latency > self.bounds.target || !matches!(reply, ClientReply::Failed(_)) {
                window.resize(sample, self.bounds);
            }
        });
    }
}

impl Lane {
    fn leave(&self, cost: usize, update: impl FnOnce(&mut Window)) {
        let mut window = self.window.lock();
        window.in_flight -= cost;
        update(&mut window);
        let has_waiters = window.queued.0 > 0;
        drop(window);
        if has_waiters {
            self.opened.notify_one();
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.cost > 0 {
            self.lane.leave(self.cost, |_| {});
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::FutureExt as _;
    use torc_protocol::client::Value;
    use torc_protocol::register::Condition;
    use torc_protocol::transaction::{Transaction, TxnAction, TxnOp};

    use super::*;
    use crate::config::parse_config;

    const SHORT: Duration = Duration::from_millis(4);
    const LONG: Duration = Duration::from_secs(60);
    /// Larger than the initial window.
    const HUGE: usize = 2 << 20;

    fn gate() -> Backpressure {
        Backpressure::new(&parse_config("shards = 1").unwrap())
    }

    fn near(quorum: Option<Quorum>) -> Reach {
        Reach {
            quorum,
            wan_round_trip: None,
        }
    }

    fn put(len: usize, w: Quorum) -> ClientOp {
        let value = Value {
            bytes: vec![0; len].into(),
            content_type: Bytes::new(),
            ttl_ms: None,
            expires_ms: None,
        };
        ClientOp::Put {
            key: "k".into(),
            value: Some(value),
            w: Some(w),
            sloppy: None,
            fsync: false,
            context: None,
        }
    }

    #[tokio::test]
    async fn writes_to_a_cut_region_do_not_block_local_ones() {
        let gate = gate();
        let far = |quorum| Reach {
            quorum,
            wan_round_trip: Some(SHORT),
        };
        let stuck = [Quorum::Quorum, Quorum::EACH].map(|w| put(HUGE, w));
        let mut permits = Vec::new();
        for op in &stuck {
            permits.push(gate.admit(op, far, SHORT, 1).await.unwrap());
            assert!(gate.admit(op, far, SHORT, 1).await.is_err());
        }
        let local = put(1 << 20, Quorum::LOCAL);
        assert!(gate.admit(&local, near, SHORT, 1).await.is_ok());
    }

    #[tokio::test]
    async fn full_window_blocks_only_its_own_lane_and_tenant() {
        let (gate, large) = (gate(), put(HUGE, Quorum::All));
        let first = gate.admit(&large, near, SHORT, 1).await.unwrap();
        assert_eq!(
            gate.admit(&large, near, SHORT, 1).await.err(),
            Some(ClientError::Overloaded)
        );
        let get = ClientOp::Get {
            key: "k".into(),
            r: None,
        };
        for other in [get, put(1, Quorum::All), put(1 << 20, Quorum::Quorum)] {
            assert!(gate.admit(&other, near, SHORT, 1).await.is_ok());
        }
        assert!(gate.sibling().admit(&large, near, SHORT, 2).await.is_ok());
        let (second, ()) = tokio::join!(gate.admit(&large, near, LONG, 1), async {
            drop(first);
        });
        assert!(matches!(second, Ok(Some(_))));
    }

    #[tokio::test]
    async fn tenants_take_turns_with_oversized_operations() {
        let (gate, large) = (gate(), put(HUGE, Quorum::All));
        let mut permits = Vec::new();
        for _ in 0..OVERSIZED_MAX {
            permits.push(gate.sibling().admit(&large, near, SHORT, 1).await.unwrap());
        }
        assert!(gate.admit(&large, near, SHORT, 1).await.is_err());
        permits.pop();
        assert!(gate.admit(&large, near, SHORT, 1).await.is_ok());
    }

    #[tokio::test]
    async fn waits_for_holds_and_timeouts_leave_the_window_open() {
        let get = TxnOp {
            key: Bytes::from_static(b"k"),
            action: TxnAction::Get(Condition::default()),
        };
        let snapshot = ClientOp::Transact(Box::new(Transaction {
            ops: vec![get; 2],
            idempotency_key: None,
        }));
        let gate = gate();
        let admit = || gate.admit(&snapshot, near, SHORT, 1);
        let mut paused = admit().await.unwrap().unwrap();
        paused.admitted -= Duration::from_secs(1);
        paused
            .signals()
            .unwrap()
            .resumed
            .set(Instant::now() + LONG)
            .unwrap();
        paused.finish(&ClientReply::Failed(ClientError::Overloaded));
        let mut permits = Vec::new();
        for _ in 0..32 {
            permits.push(admit().await.unwrap());
        }
    }

    #[tokio::test]
    async fn hopeless_operation_is_refused_without_waiting() {
        let (gate, large) = (gate(), put(HUGE, Quorum::All));
        let admit = |left| gate.admit(&large, near, left, 1);
        let mut slow = admit(SHORT).await.unwrap().unwrap();
        slow.admitted -= Duration::from_secs(1);
        slow.finish(&ClientReply::Changed);
        let _running = admit(SHORT).await.unwrap();
        let mut waiting = Box::pin(admit(LONG));
        assert!((&mut waiting).now_or_never().is_none());
        let refused = admit(Duration::from_secs(2)).now_or_never();
        assert!(matches!(refused, Some(Err(ClientError::Overloaded))));
        assert!(admit(LONG).now_or_never().is_none());
    }
}
