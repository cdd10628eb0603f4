//! Runs a load: workers (a thread with a runtime of its own each), on each of them a part of the
//! connections, on each connection one operation at a time.
//!
//! Bounds: a run ends by its time or its count, whichever is first; each operation has a deadline; an open
//! loop's queue ends one deadline after the run.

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
use crate::target::{Connection, Connector, Done, Failure, Request, Target};
use crate::usage::Usage;
use crate::workload::{Drawn, Generator, Kind, OPENING_BALANCE, Records, Workload, account};

/// Connections of one run.
pub const CONNECTIONS_MAX: usize = 4_096;
/// Workers of one run.
pub const WORKERS_MAX: usize = 64;
/// Longest run.
pub const DURATION_MAX: Duration = Duration::from_secs(24 * 3_600);
/// Greatest rate of an open loop, in a second.
pub const RATE_MAX: f64 = 1_000_000.0;
/// Operations of one run.
pub const OPERATIONS_MAX: u64 = 10_000_000_000;
/// Attempts to write one record in the load phase, and the wait between two.
const LOAD_ATTEMPTS: u32 = 20;
const LOAD_PAUSE: Duration = Duration::from_millis(100);
/// How often a wait is interrupted to see whether the run is stopped.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// Time for all workers to be ready to begin.
const LEAD: Duration = Duration::from_millis(20);

/// How a run is done.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Connections, all workers together.
    pub connections: usize,
    /// Threads.
    pub workers: usize,
    /// What decides when an operation begins.
    pub pace: Pace,
    /// Time before the measurement, in which the load runs already.
    pub warm_up: Duration,
    /// Length of the measurement.
    pub duration: Duration,
    /// Operations of the measurement, if that is reached sooner.
    pub operations: u64,
    /// Decides all draws.
    pub seed: u64,
}

impl Plan {
    /// Whether all numbers are in their ranges.
    ///
    /// # Errors
    /// Names the first that is not.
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

/// How far a run is; also the way to end it early.
#[derive(Debug, Default)]
pub struct Progress {
    done: AtomicU64,
    stop: AtomicBool,
}

impl Progress {
    /// Operations that ended so far.
    pub fn done(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }

    /// Ends the run after the operations that are under way.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Whether it was told to end.
    pub fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    pub(crate) fn step(&self) {
        self.done.fetch_add(1, Ordering::Relaxed);
    }
}

/// What came of a run.
#[derive(Debug)]
pub struct Measured {
    pub(crate) record: Record,
    /// As long as planned; when it was ended early, to the last answer.
    pub(crate) lasted: Duration,
    /// Longest time without a successful operation.
    pub(crate) longest_gap: Duration,
    pub(crate) usage: Usage,
    /// It was ended early.
    pub(crate) stopped: bool,
}

/// What all workers of a run share.
struct Shared<'a> {
    plan: &'a Plan,
    target: &'a Target,
    workload: Arc<Workload>,
    records: Arc<Records>,
    progress: &'a Progress,
    phase: Phase,
    /// The first operations begin; those before `begin` warm up, and do not count.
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
        let (records, lead, warm_up, duration) = match phase {
            Phase::Load => (0, Duration::ZERO, Duration::ZERO, DURATION_MAX),
            Phase::Run => (workload.records, LEAD, plan.warm_up, plan.duration),
        };
        let start = Instant::now() + lead;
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

    /// How long it lasted, if the last operation ended after that time. What ends after the planned end is late,
    /// and makes nothing longer.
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

/// Writes all records of the workload, once each. Blocks until that is done.
///
/// # Errors
/// When some could not be written in several attempts, or the load cannot run.
pub fn load(
    plan: &Plan,
    target: &Target,
    workload: &Arc<Workload>,
    progress: &Progress,
) -> Result<Measured, Error> {
    plan.check()?;
    let shared = Shared::new(Phase::Load, plan, target, workload, progress);
    let measured = work(&shared)?;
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

/// Runs the workload on records that are there. Blocks until the end.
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
    work(&Shared::new(Phase::Run, plan, target, workload, progress))
}

fn work(shared: &Shared<'_>) -> Result<Measured, Error> {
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
        let mut whole: Option<Measured> = None;
        for thread in threads {
            let part = match thread {
                Ok(thread) => thread.join().unwrap_or(Err(Error::Fault)),
                Err(error) => Err(error),
            };
            if part.is_err() {
                shared.progress.stop();
            }
            let part = part?;
            match &mut whole {
                None => whole = Some(part),
                Some(whole) => {
                    whole.record.merge(&part.record);
                    whole.lasted = whole.lasted.max(part.lasted);
                    whole.usage = whole.usage.and(part.usage);
                }
            }
        }
        whole.ok_or(Error::Fault)
    })?;
    measured.stopped = shared.progress.is_stopped();
    measured.lasted = shared.lasted(measured.lasted);
    measured.longest_gap = shared.gaps.longest(measured.lasted);
    measured.record.close(measured.lasted);
    Ok(measured)
}

fn worker(shared: &Shared<'_>, number: usize, workers: usize) -> Result<Measured, Error> {
    // The time for which the instrument itself waits for a processor is not the target's. Where this is not to be
    // had, it is a part of what is measured.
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
    let lane = Lane {
        shared,
        generator: RefCell::new(generator),
        record: RefCell::new(Record::new(shared.begin, span)),
        last: Cell::new(shared.begin),
        schedule: RefCell::new(schedule(shared, number, workers)),
        handed: Cell::new(None),
        idle: Cell::new(0),
        is_idle: Notify::new(),
        due: Notify::new(),
    };
    let before = Cell::new(Usage::of_thread());
    runtime.block_on(async {
        let rest = shared.begin.saturating_duration_since(Instant::now());
        // Of the warm-up nothing counts, so it does not matter when exactly this is read. A run that is stopped
        // before does not wait for it.
        let warm = async {
            tokio::time::sleep(rest).await;
            before.set(Usage::of_thread());
            std::future::pending::<Infallible>().await
        };
        let mut connections: FuturesUnordered<_> = (number..shared.plan.connections)
            .step_by(workers)
            .map(|at| lane.serve(connector.connection(at)))
            .collect();
        let served = async {
            let mut all = pin!(async { while connections.next().await.is_some() {} });
            tokio::select! {
                () = &mut all => return Ok(()),
                dispatched = lane.dispatch() => dispatched?,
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
    lane.count_unsent();
    let lasted = lane.last.get().saturating_duration_since(shared.begin);
    Ok(Measured {
        record: lane.record.into_inner(),
        lasted,
        longest_gap: Duration::ZERO,
        usage: Usage::of_thread().since(before.get()),
        stopped: false,
    })
}

/// What the connections of one worker share.
struct Lane<'a> {
    shared: &'a Shared<'a>,
    generator: RefCell<Generator>,
    record: RefCell<Record>,
    /// When the last operation ended.
    last: Cell<Instant>,
    /// Open loop: when the operations that nobody has taken yet are due. Connections that are busy take the next one
    /// themselves, so that a timer runs only for one that waits.
    schedule: RefCell<Option<Peekable<Schedule>>>,
    /// An operation that is due, for a connection that waited for it.
    handed: Cell<Option<Instant>>,
    /// Connections that wait.
    idle: Cell<usize>,
    /// One of them has just begun to, or has taken what was handed to it.
    is_idle: Notify,
    due: Notify,
}

/// When one worker's operations are due; nothing in a closed loop.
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
    let each = per_second / workers as f64;
    Some(Schedule::new(span, each, arrivals, phase, rng).peekable())
}

impl Lane<'_> {
    /// Hands operations to connections that wait, when they are due; at once done in a closed loop.
    async fn dispatch(&self) -> io::Result<()> {
        if self.schedule.borrow().is_none() {
            return Ok(());
        }
        let ticker = Ticker::new()?;
        while let Some(due) = self.next_due() {
            if self.idle.get() == 0 || self.handed.get().is_some() {
                self.is_idle.notified().await;
                continue;
            }
            let now = Instant::now();
            if now < due {
                // A slow rate does not keep the end of a run that is stopped waiting.
                ticker.until(due.min(now + LOOK_EVERY)).await?;
                continue;
            }
            self.handed.set(self.take_due(now));
            self.due.notify_one();
        }
        self.due.notify_waiters();
        Ok(())
    }

    /// Whether it is too late to begin anything, also what was due in time.
    fn is_over(&self, now: Instant) -> bool {
        now > self.shared.end + self.shared.target.asking.deadline
    }

    /// When the next operation is due that nobody has taken; nothing when there are no more.
    fn next_due(&self) -> Option<Instant> {
        if self.shared.progress.is_stopped() || self.is_over(Instant::now()) {
            return None;
        }
        self.schedule.borrow_mut().as_mut()?.peek().copied()
    }

    /// Takes the next operation, if it is due and may be done.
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

    /// Whether one more operation may be done.
    fn claim(&self, at: Instant) -> bool {
        let most = match self.shared.phase {
            Phase::Load => self.shared.workload.records,
            // The warm-up is bounded by its time.
            Phase::Run if at < self.shared.begin => return true,
            Phase::Run => self.shared.plan.operations,
        };
        self.shared.claimed.fetch_add(1, Ordering::Relaxed) < most
    }

    /// When the next operation was due, as soon as it is; nothing when there are no more.
    async fn next(&self) -> Option<Instant> {
        if self.shared.plan.pace == Pace::Closed {
            let now = Instant::now();
            let goes_on = now < self.shared.end && !self.shared.progress.is_stopped();
            return (goes_on && self.claim(now)).then_some(now);
        }
        loop {
            let now = Instant::now();
            if self.is_over(now) {
                // The dispatcher has to notice, and to send home those that wait.
                self.is_idle.notify_one();
                return None;
            }
            let handed = self.handed.take();
            if handed.is_some() {
                // Somebody else may wait for the next one.
                self.is_idle.notify_one();
            }
            if let Some(due) = handed.or_else(|| self.take_due(now)) {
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

    /// One connection: operations, one after the other.
    async fn serve(&self, mut connection: Connection) {
        let mut keys = Vec::new();
        if self.shared.phase == Phase::Load {
            return self.fill(connection).await;
        }
        tokio::time::sleep(self.shared.start.saturating_duration_since(Instant::now())).await;
        while let Some(due) = self.next().await {
            let (drawn, value) = {
                let mut generator = self.generator.borrow_mut();
                let drawn = generator.draw();
                let writes = matches!(drawn.kind, Kind::Put | Kind::Insert | Kind::Rmw | Kind::Cas);
                (
                    drawn,
                    if writes {
                        generator.value()
                    } else {
                        Bytes::new()
                    },
                )
            };
            let workload = &self.shared.workload;
            let result = perform(&mut connection, workload, drawn, &value, &mut keys).await;
            if drawn.kind == Kind::Insert {
                self.shared.records.end(drawn.record);
            }
            self.ended(drawn.kind, due, result);
        }
    }

    fn ended(&self, kind: Kind, due: Instant, result: Result<bool, Failure>) {
        let now = Instant::now();
        self.record.borrow_mut().add(kind, due, now, result);
        if result.is_ok() {
            let since_begin = now.saturating_duration_since(self.shared.begin);
            self.shared.gaps.success(since_begin);
        }
        self.last.set(self.last.get().max(now));
        self.shared.progress.step();
    }

    /// Writes records of the load phase, each until it is written or has failed too often.
    async fn fill(&self, mut connection: Connection) {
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
                let request = Request::Put {
                    key: &key,
                    value: &value,
                };
                let result = connection.perform(request).await.map(|_| false);
                self.ended(Kind::Insert, begin, result);
                if result.is_ok() {
                    break;
                }
                if attempt == LOAD_ATTEMPTS || self.shared.progress.is_stopped() {
                    self.shared.failed.fetch_add(1, Ordering::Relaxed);
                    break;
                }
                attempt += 1;
                tokio::time::sleep(LOAD_PAUSE).await;
            }
        }
    }

    /// What was due in an open loop and never sent; of a run that was stopped, that is not the target's fault.
    fn count_unsent(&self) {
        if self.shared.progress.is_stopped() {
            return;
        }
        let handed = self.handed.take();
        let rest = self.schedule.take().into_iter().flatten();
        for due in handed.into_iter().chain(rest) {
            let drawn = self.generator.borrow_mut().draw();
            if drawn.kind == Kind::Insert {
                self.shared.records.end(drawn.record);
            }
            // It failed when it was due, not when somebody counts.
            let mut record = self.record.borrow_mut();
            record.add(drawn.kind, due, due, Err(Failure::NotSent));
        }
    }
}

/// One operation; answers whether a record that was read is missing.
async fn perform(
    connection: &mut Connection,
    workload: &Workload,
    drawn: Drawn,
    value: &Bytes,
    keys: &mut Vec<String>,
) -> Result<bool, Failure> {
    let key = workload.key(drawn.record);
    let read = Request::Get { key: &key };
    let write = Request::Put { key: &key, value };
    match drawn.kind {
        Kind::Get => Ok(connection.perform(read).await? == Done::Missing),
        Kind::Put | Kind::Insert => connection.perform(write).await.map(|_| false),
        Kind::Delete => connection
            .perform(Request::Delete { key: &key })
            .await
            .map(|_| false),
        Kind::Rmw => {
            let missing = connection.perform(read).await? == Done::Missing;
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
            .increment(&format!("counter{}", drawn.record))
            .await
            .map(|()| false),
        Kind::Transfer => {
            let [from, to] = [drawn.record, drawn.payee].map(account);
            connection.transfer([&from, &to]).await
        }
        Kind::Scan | Kind::Prefix => {
            let records = drawn.record..drawn.record + drawn.count;
            keys.clear();
            keys.extend(records.map(|record| workload.key(record)));
            let prefix = (drawn.kind == Kind::Prefix).then(|| workload.prefix(drawn.record));
            let prefix = prefix.as_deref();
            let done = connection.perform(Request::Scan { keys, prefix }).await?;
            Ok(done == Done::Missing)
        }
    }
}
