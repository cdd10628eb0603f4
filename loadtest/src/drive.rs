//! Runs a load. Each worker is a thread with its own runtime and a share of the connections. Each connection runs one
//! operation at a time.
//!
//! Bounds: a run ends at its duration or its operation count, whichever comes first. Each operation has a deadline. An
//! open loop stops sending queued operations one deadline after the end of the run.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::io;
use std::iter::Peekable;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use tokio::sync::Notify;

use crate::error::Error;
use crate::pace::{Pace, Schedule, Ticker};
use crate::record::{GapTracker, Record};
use crate::target::{Connection, Connector, Failure, StoreRequest, StoreResponse, Target};
use crate::usage::Usage;
use crate::workload::{
    GeneratedOp, Generator, KEY_PREFIX, Kind, OPENING_BALANCE, Records, Workload, account,
};

/// The maximum number of connections in a run.
pub const CONNECTIONS_MAX: usize = 4_096;
/// The maximum number of workers in a run.
pub const WORKERS_MAX: usize = 64;
/// The maximum duration of a run.
pub const DURATION_MAX: Duration = Duration::from_secs(24 * 3_600);
/// The maximum rate of an open loop, in operations per second.
pub const RATE_MAX: f64 = 1_000_000.0;
/// The maximum number of operations in a run.
pub const OPERATIONS_MAX: u64 = 10_000_000_000;
/// The maximum number of attempts to write one record in the load phase, and the delay between them.
const LOAD_ATTEMPTS: u32 = 20;
const LOAD_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The interval at which a wait checks whether the run has been stopped.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The delay before the start, in which all workers get ready.
const START_DELAY: Duration = Duration::from_millis(20);

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The total number of connections, over all workers.
    pub connections: usize,
    /// The number of worker threads.
    pub workers: usize,
    /// Closed or open loop.
    pub pace: Pace,
    /// The time for which the load runs before the measurement starts.
    pub warm_up: Duration,
    /// Length of the measurement.
    pub duration: Duration,
    /// The number of operations after which the measurement ends early.
    pub operations: u64,
    /// The seed of all random choices.
    pub seed: u64,
}

impl Plan {
    /// Checks that all parameters are in range.
    ///
    /// # Errors
    /// Names the first parameter that is out of range.
    pub fn check(&self) -> Result<(), Error> {
        let out_of_range = |what, given: String, least: &str, most: String| {
            Err(Error::OutOfRange {
                what,
                given,
                least: least.to_owned(),
                most,
            })
        };
        let count = |what, given: u64, most: u64| {
            if (1..=most).contains(&given) {
                return Ok(());
            }
            out_of_range(what, given.to_string(), "1", most.to_string())
        };
        let (connections, workers) = (self.connections as u64, self.workers as u64);
        count(
            "the number of connections",
            connections,
            CONNECTIONS_MAX as u64,
        )?;
        count("the number of workers", workers, WORKERS_MAX as u64)?;
        if self.duration.is_zero() || self.duration.max(self.warm_up) > DURATION_MAX {
            let [given, most] = [self.duration, DURATION_MAX].map(|time| format!("{time:?}"));
            return out_of_range("the duration", given, "1ms", most);
        }
        count("the number of operations", self.operations, OPERATIONS_MAX)?;
        if let Pace::Open { per_second, .. } = self.pace
            && !(per_second > 0.0 && per_second <= RATE_MAX)
        {
            let [given, most] = [per_second, RATE_MAX].map(|rate| rate.to_string());
            return out_of_range("the rate", given, "above 0", most);
        }
        Ok(())
    }
}

/// The progress of a run, and a handle to stop it early.
#[derive(Debug, Default)]
pub struct Progress {
    done: AtomicU64,
    stop: AtomicBool,
}

impl Progress {
    /// Returns the number of operations that have finished.
    pub fn done(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }

    /// Stops the run once the operations in flight have finished.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Returns whether [`Self::stop`] was called.
    pub fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    pub(crate) fn step(&self) {
        self.done.fetch_add(1, Ordering::Relaxed);
    }
}

/// The raw measurements of a run.
#[derive(Debug)]
pub struct Measured {
    pub(crate) record: Record,
    /// The planned duration or, if the run ended early, the time until the last response.
    pub(crate) lasted: Duration,
    /// Longest time without a successful operation.
    pub(crate) longest_gap: Duration,
    pub(crate) usage: Usage,
    /// Whether the run was stopped early.
    pub(crate) stopped: bool,
}

impl Measured {
    /// Adds another turn of the same load. Only the totals stay meaningful, not the time series.
    pub(crate) fn add_turn(&mut self, turn: &Self) {
        self.record.merge(&turn.record);
        self.lasted += turn.lasted;
        self.usage = self.usage.and(turn.usage);
    }
}

/// The state that all workers of a run share.
struct Shared<'a> {
    plan: &'a Plan,
    target: &'a Target,
    workload: Arc<Workload>,
    records: Arc<Records>,
    progress: &'a Progress,
    phase: Phase,
    /// The start of the first operations. Those before `begin` are the warm-up, and are not counted.
    start: Instant,
    begin: Instant,
    end: Instant,
    claimed: AtomicU64,
    failed: AtomicU64,
    gaps: GapTracker,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Load,
    Run,
}

impl<'a> Shared<'a> {
    fn new(
        phase: Phase,
        plan: &'a Plan,
        target: &'a Target,
        workload: &Arc<Workload>,
        progress: &'a Progress,
    ) -> Self {
        let (records, start_delay, warm_up, duration) = match phase {
            Phase::Load => (0, Duration::ZERO, Duration::ZERO, DURATION_MAX),
            Phase::Run => (workload.records, START_DELAY, plan.warm_up, plan.duration),
        };
        let start = Instant::now() + start_delay;
        Self {
            plan,
            target,
            workload: Arc::clone(workload),
            records: Arc::new(Records::new(records)),
            progress,
            phase,
            start,
            begin: start + warm_up,
            end: start + warm_up + duration,
            claimed: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            gaps: GapTracker::default(),
        }
    }

    /// Returns the duration of the measurement, given when its last operation finished. Operations that finish after
    /// the planned end count as late, and do not extend it.
    fn lasted(&self, last: Duration) -> Duration {
        let planned = self.end - self.begin;
        let is_early = match self.phase {
            Phase::Load => true,
            Phase::Run => {
                self.progress.is_stopped()
                    || self.claimed.load(Ordering::Relaxed) > self.plan.operations
            }
        };
        if is_early { last.min(planned) } else { planned }
    }
}

/// Writes each record of the workload once. Blocks until all are written.
///
/// # Errors
/// When some records could not be written despite retries, or the load cannot run.
pub fn load(
    plan: &Plan,
    target: &Target,
    workload: &Arc<Workload>,
    progress: &Progress,
) -> Result<Measured, Error> {
    plan.check()?;
    let shared = Shared::new(Phase::Load, plan, target, workload, progress);
    let measured = run_workers(&shared)?;
    let failed = shared.failed.load(Ordering::Relaxed);
    if failed > 0 {
        let errors = measured
            .record
            .kinds
            .iter()
            .flat_map(|tally| tally.errors.keys());
        return Err(Error::LoadFailed {
            failed,
            records: workload.records,
            reason: errors.last().map_or_else(String::new, Failure::to_string),
        });
    }
    Ok(measured)
}

/// Runs the workload on existing records. Blocks until the run ends.
///
/// # Errors
/// When the load cannot run; failures of operations are counted instead.
pub fn run(
    plan: &Plan,
    target: &Target,
    workload: &Arc<Workload>,
    progress: &Progress,
) -> Result<Measured, Error> {
    plan.check()?;
    run_workers(&Shared::new(Phase::Run, plan, target, workload, progress))
}

/// Like [`run`], on all targets at the same time.
///
/// # Errors
/// When a load cannot run.
pub fn run_together(
    plan: &Plan,
    targets: &[Target],
    workload: &Arc<Workload>,
    progress: &Progress,
) -> Result<Vec<Measured>, Error> {
    thread::scope(|scope| {
        let threads: Vec<_> = targets
            .iter()
            .map(|target| {
                thread::Builder::new()
                    .spawn_scoped(scope, move || run(plan, target, workload, progress))
            })
            .collect();
        threads
            .into_iter()
            .map(|it| {
                it.map_err(Error::Worker)?
                    .join()
                    .map_err(|_| Error::Fault)?
            })
            .collect()
    })
}

fn run_workers(shared: &Shared<'_>) -> Result<Measured, Error> {
    let workers = shared.plan.workers.min(shared.plan.connections);
    let mut measured = thread::scope(|scope| {
        let threads: Vec<_> = (0..workers)
            .map(|number| {
                thread::Builder::new()
                    .name(format!("load-{number}"))
                    .spawn_scoped(scope, move || worker(shared, number, workers))
                    .map_err(Error::Worker)
            })
            .collect();
        let mut total: Option<Measured> = None;
        for thread in threads {
            let part = match thread {
                Ok(thread) => thread.join().unwrap_or(Err(Error::Fault)),
                Err(error) => Err(error),
            };
            if part.is_err() {
                shared.progress.stop();
            }
            let part = part?;
            match &mut total {
                None => total = Some(part),
                Some(total) => {
                    total.record.merge(&part.record);
                    total.lasted = total.lasted.max(part.lasted);
                    total.usage = total.usage.and(part.usage);
                }
            }
        }
        total.ok_or(Error::Fault)
    })?;
    measured.stopped = shared.progress.is_stopped();
    measured.lasted = shared.lasted(measured.lasted);
    measured.longest_gap = shared.gaps.longest(measured.lasted);
    measured.record.close(measured.lasted);
    Ok(measured)
}

fn worker(shared: &Shared<'_>, number: usize, workers: usize) -> Result<Measured, Error> {
    // Time that the load generator spends waiting for a CPU is not the target's latency. Where short time slices are
    // unavailable, that wait is part of the measurement.
    let _ = torc_timeslice::request(torc_timeslice::SHORTEST);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(Error::Worker)?;
    let connector = Connector::new(shared.target)?;
    let seed = shared
        .plan
        .seed
        .wrapping_mul(1_000_003)
        .wrapping_add(number as u64);
    let generator = Generator::new(
        Arc::clone(&shared.workload),
        Arc::clone(&shared.records),
        seed,
    );
    let span = shared.end.saturating_duration_since(shared.begin);
    let state = WorkerState {
        shared,
        generator: RefCell::new(generator),
        record: RefCell::new(Record::new(shared.begin, span)),
        last: Cell::new(shared.begin),
        schedule: RefCell::new(schedule(shared, number, workers)),
        dispatched_due: Cell::new(None),
        idle: Cell::new(0),
        is_idle: Notify::new(),
        due: Notify::new(),
    };
    let before = Cell::new(Usage::of_thread());
    runtime.block_on(async {
        let rest = shared.begin.saturating_duration_since(Instant::now());
        // The warm-up is not counted, so the exact time of this reading does not matter. A run that is stopped earlier
        // does not wait for it.
        let warm = async {
            tokio::time::sleep(rest).await;
            before.set(Usage::of_thread());
            std::future::pending::<Infallible>().await
        };
        let mut connections: FuturesUnordered<_> = (number..shared.plan.connections)
            .step_by(workers)
            .map(|at| state.serve(connector.connection(at)))
            .collect();
        let served = async {
            let mut all = pin!(async { while connections.next().await.is_some() {} });
            tokio::select! {
                () = &mut all => return Ok(()),
                dispatched = state.dispatch() => dispatched?,
            }
            all.await;
            Ok(())
        };
        tokio::select! {
            biased;
            never = warm => match never {},
            served = served => served.map_err(Error::Worker),
        }
    })?;
    state.count_unsent();
    let lasted = state.last.get().saturating_duration_since(shared.begin);
    Ok(Measured {
        record: state.record.into_inner(),
        lasted,
        longest_gap: Duration::ZERO,
        usage: Usage::of_thread().since(before.get()),
        stopped: false,
    })
}

/// The state that the connections of one worker share.
struct WorkerState<'a> {
    shared: &'a Shared<'a>,
    generator: RefCell<Generator>,
    record: RefCell<Record>,
    /// When the last operation finished.
    last: Cell<Instant>,
    /// Open loop: the due times of the operations that no connection has taken yet. A busy connection takes the next
    /// one itself, so a timer runs only for idle connections.
    schedule: RefCell<Option<Peekable<Schedule>>>,
    /// A due operation that was dispatched to an idle connection.
    dispatched_due: Cell<Option<Instant>>,
    /// The number of idle connections.
    idle: Cell<usize>,
    /// Signals that a connection has become idle, or has taken the dispatched operation.
    is_idle: Notify,
    due: Notify,
}

/// Returns the due times of one worker's operations; `None` in a closed loop.
fn schedule(shared: &Shared<'_>, number: usize, workers: usize) -> Option<Peekable<Schedule>> {
    let Pace::Open {
        per_second,
        arrivals,
    } = shared.plan.pace
    else {
        return None;
    };
    if shared.phase == Phase::Load {
        return None;
    }
    // The warm-up has the same rate.
    let span = shared.start..shared.end;
    let phase = number as f64 / workers as f64;
    let rng = SmallRng::seed_from_u64(shared.plan.seed ^ number as u64);
    let worker_rate = per_second / workers as f64;
    Some(Schedule::new(span, worker_rate, arrivals, phase, rng).peekable())
}

impl WorkerState<'_> {
    /// Dispatches operations to idle connections as they become due. Returns at once in a closed loop.
    async fn dispatch(&self) -> io::Result<()> {
        if self.schedule.borrow().is_none() {
            return Ok(());
        }
        let ticker = Ticker::new()?;
        while let Some(due) = self.next_due() {
            if self.idle.get() == 0 || self.dispatched_due.get().is_some() {
                self.is_idle.notified().await;
                continue;
            }
            let now = Instant::now();
            if now < due {
                // Wake up regularly, so that a low rate does not delay the end of a stopped run.
                ticker.until(due.min(now + STOP_CHECK_INTERVAL)).await?;
                continue;
            }
            self.dispatched_due.set(self.take_due(now));
            self.due.notify_one();
        }
        self.due.notify_waiters();
        Ok(())
    }

    /// Returns whether it is too late to start any operation, even one that was due before the end.
    fn is_over(&self, now: Instant) -> bool {
        now > self.shared.end + self.shared.target.asking.deadline
    }

    /// Returns the due time of the next operation that is not taken yet; `None` if there are no more.
    fn next_due(&self) -> Option<Instant> {
        if self.shared.progress.is_stopped() || self.is_over(Instant::now()) {
            return None;
        }
        self.schedule.borrow_mut().as_mut()?.peek().copied()
    }

    /// Takes the next operation, if it is due and within the operation limit.
    fn take_due(&self, now: Instant) -> Option<Instant> {
        let due = self.next_due().filter(|due| *due <= now)?;
        let mut schedule = self.schedule.borrow_mut();
        if self.claim(due) {
            schedule.as_mut()?.next()
        } else {
            *schedule = None;
            None
        }
    }

    /// Counts one more operation, and returns whether it is within the limit.
    fn claim(&self, at: Instant) -> bool {
        let most = match self.shared.phase {
            Phase::Load => self.shared.workload.records,
            // The warm-up is limited only by its duration.
            Phase::Run if at < self.shared.begin => return true,
            Phase::Run => self.shared.plan.operations,
        };
        self.shared.claimed.fetch_add(1, Ordering::Relaxed) < most
    }

    /// Waits until the next operation is due, and returns its due time; `None` if there are no more.
    async fn next(&self) -> Option<Instant> {
        if self.shared.plan.pace == Pace::Closed {
            let now = Instant::now();
            let is_running = now < self.shared.end && !self.shared.progress.is_stopped();
            return (is_running && self.claim(now)).then_some(now);
        }
        loop {
            let now = Instant::now();
            if self.is_over(now) {
                // Wake the dispatcher, so that it releases the idle connections.
                self.is_idle.notify_one();
                return None;
            }
            let dispatched_due = self.dispatched_due.take();
            if dispatched_due.is_some() {
                // Another connection may be waiting for the next operation.
                self.is_idle.notify_one();
            }
            if let Some(due) = dispatched_due.or_else(|| self.take_due(now)) {
                self.record
                    .borrow_mut()
                    .sent_late(due, now.saturating_duration_since(due));
                return Some(due);
            }
            self.next_due()?;
            self.idle.set(self.idle.get() + 1);
            self.is_idle.notify_one();
            self.due.notified().await;
            self.idle.set(self.idle.get() - 1);
        }
    }

    /// Runs operations on one connection, one at a time.
    async fn serve(&self, mut connection: Connection) {
        let mut keys = Vec::new();
        if self.shared.phase == Phase::Load {
            return self.load_records(connection).await;
        }
        tokio::time::sleep(self.shared.start.saturating_duration_since(Instant::now())).await;
        while let Some(due) = self.next().await {
            let (op, value) = {
                let mut generator = self.generator.borrow_mut();
                let op = generator.draw();
                let writes = matches!(op.kind, Kind::Put | Kind::Insert | Kind::Rmw | Kind::Cas);
                (
                    op,
                    if writes {
                        generator.value()
                    } else {
                        Bytes::new()
                    },
                )
            };
            let workload = &self.shared.workload;
            let result = perform(&mut connection, workload, op, &value, &mut keys).await;
            if op.kind == Kind::Insert {
                self.shared.records.end(op.record);
            }
            self.record_result(op.kind, due, result);
        }
    }

    fn record_result(&self, kind: Kind, due: Instant, result: Result<bool, Failure>) {
        let now = Instant::now();
        self.record.borrow_mut().add(kind, due, now, result);
        if result.is_ok() {
            let since_begin = now.saturating_duration_since(self.shared.begin);
            self.shared.gaps.success(since_begin);
        }
        self.last.set(self.last.get().max(now));
        self.shared.progress.step();
    }

    /// Writes records in the load phase, retrying each up to [`LOAD_ATTEMPTS`] attempts.
    async fn load_records(&self, mut connection: Connection) {
        loop {
            if self.shared.progress.is_stopped() {
                return;
            }
            let record = self.shared.claimed.fetch_add(1, Ordering::Relaxed);
            if record >= self.shared.workload.records {
                return;
            }
            let workload = &self.shared.workload;
            let (key, value) = if workload.mix.has_only(Kind::Transfer) {
                (account(record), OPENING_BALANCE.to_string().into())
            } else {
                (workload.key(record), self.generator.borrow_mut().value())
            };
            let mut attempt = 1;
            loop {
                let begin = Instant::now();
                let request = StoreRequest::Put {
                    key: &key,
                    value: &value,
                };
                let result = connection.perform(request).await.map(|_| false);
                self.record_result(Kind::Insert, begin, result);
                if result.is_ok() {
                    break;
                }
                let is_denied = result.is_err_and(Failure::is_denial);
                if is_denied || attempt == LOAD_ATTEMPTS || self.shared.progress.is_stopped() {
                    self.shared.failed.fetch_add(1, Ordering::Relaxed);
                    break;
                }
                attempt += 1;
                tokio::time::sleep(LOAD_RETRY_DELAY).await;
            }
        }
    }

    /// Counts an open loop's unsent operations as failures, unless the run was stopped, which is not the target's
    /// fault.
    fn count_unsent(&self) {
        if self.shared.progress.is_stopped() {
            return;
        }
        let dispatched_due = self.dispatched_due.take();
        let rest = self.schedule.take().into_iter().flatten();
        for due in dispatched_due.into_iter().chain(rest) {
            let op = self.generator.borrow_mut().draw();
            if op.kind == Kind::Insert {
                self.shared.records.end(op.record);
            }
            // The failure is recorded at its due time, not at the time of counting.
            let mut record = self.record.borrow_mut();
            record.add(op.kind, due, due, Err(Failure::NotSent));
        }
    }
}

/// Runs one operation, and returns whether a record that it read was missing.
async fn perform(
    connection: &mut Connection,
    workload: &Workload,
    op: GeneratedOp,
    value: &Bytes,
    keys: &mut Vec<String>,
) -> Result<bool, Failure> {
    let key = workload.key(op.record);
    let read = StoreRequest::Get { key: &key };
    let write = StoreRequest::Put { key: &key, value };
    match op.kind {
        Kind::Get => Ok(connection.perform(read).await? == StoreResponse::Missing),
        Kind::Put | Kind::Insert => connection.perform(write).await.map(|_| false),
        Kind::Delete => connection
            .perform(StoreRequest::Delete { key: &key })
            .await
            .map(|_| false),
        Kind::Rmw => {
            let missing = connection.perform(read).await? == StoreResponse::Missing;
            connection
                .replace(&key, value, false)
                .await
                .map(|_| missing)
        }
        Kind::Cas => {
            connection
                .compare_and_set(&key, |_| Some(value.clone()))
                .await
        }
        Kind::Incr => connection
            .increment(&format!("{KEY_PREFIX}counter{}", op.record))
            .await
            .map(|()| false),
        Kind::Transfer => {
            let [from, to] = [op.record, op.payee].map(account);
            connection.transfer([&from, &to]).await
        }
        Kind::Scan | Kind::Prefix => {
            let records = op.record..op.record + op.count;
            keys.clear();
            keys.extend(records.map(|record| workload.key(record)));
            let prefix = (op.kind == Kind::Prefix).then(|| workload.prefix(op.record));
            let prefix = prefix.as_deref();
            let done = connection
                .perform(StoreRequest::Scan { keys, prefix })
                .await?;
            Ok(done == StoreResponse::Missing)
        }
    }
}
