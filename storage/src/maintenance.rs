//! The store's maintenance thread. It syncs the mark and, under [`Durability::Interval`], the WAL. It also
//! probes the disk, detects stuck compactions, resizes the memtable and level 0, and chooses the last level's compression.

use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::backlog::Backlog;
use crate::error::FatalStep;
use crate::level0::{self, Workload};
use crate::options::Durability;
use crate::pending::Source;
use crate::properties::Properties;
use crate::rocks::Inner;
use crate::schema::{INDEX, RECORDS};
use crate::tune::{self, Sizes};

/// How often the mark is synced when it has changed: the window in which a power cut may hide a loss.
pub(crate) const TICK: Duration = Duration::from_millis(100);
/// How often the mark is rewritten, so that an idle store notices a hung disk too.
const PROBE_EVERY: Duration = Duration::from_secs(2);
/// How often the files are read at random places. Clients' reads are not timed, and may all hit caches.
const READ_EVERY: Duration = Duration::from_millis(500);
/// How often the compaction backlog is checked.
const LOOK_EVERY: Duration = Duration::from_secs(1);

pub(crate) struct MaintenanceThread {
    stop: Arc<Stop>,
    thread: JoinHandle<()>,
}

#[derive(Default)]
struct Stop {
    now: Mutex<bool>,
    wake: Condvar,
}

impl MaintenanceThread {
    pub(crate) fn start(inner: &Arc<Inner>) -> std::io::Result<Self> {
        let stop = Arc::new(Stop::default());
        let (of_thread, inner) = (stop.clone(), Arc::downgrade(inner));
        let thread = std::thread::Builder::new()
            .name("torc-keeper".into())
            .spawn(move || run(&of_thread, &inner))?;
        Ok(Self { stop, thread })
    }

    /// Tells the thread to exit, and returns its handle for joining.
    pub(crate) fn stop(self) -> JoinHandle<()> {
        *self.stop.now.lock() = true;
        self.stop.wake.notify_one();
        self.thread
    }
}

fn run(stop: &Stop, inner: &Weak<Inner>) {
    let interval = inner
        .upgrade()
        .and_then(|inner| match inner.options.durability {
            Durability::Interval(every) => Some(every.max(Duration::from_millis(1))),
            Durability::Fsync | Durability::Os => None,
        });
    let mut mark_due = Instant::now() + TICK;
    let mut log_due = interval.map(|every| Instant::now() + every);
    let mut probe_due = Instant::now() + PROBE_EVERY;
    let mut read_due = Instant::now() + READ_EVERY;
    let mut look_due = Instant::now();
    let (mut backlog, mut resizer) = (Backlog::default(), Resizer::default());
    loop {
        let next = log_due.map_or(mark_due, |due| due.min(mark_due));
        {
            let mut now = stop.now.lock();
            while !*now && !stop.wake.wait_until(&mut now, next).timed_out() {}
            if *now {
                return;
            }
        }
        let Some(inner) = inner.upgrade() else { return };
        let timed = || inner.pending.begin(Source::MaintenanceThread);
        if let (Some(due), Some(every)) = (log_due, interval)
            && Instant::now() >= due
        {
            let _pending = timed();
            sync_log(&inner);
            // Count from now, not from the due time, so that a slow disk is not synced back to back.
            log_due = Some(Instant::now() + every);
        }
        if Instant::now() >= mark_due {
            let _pending = timed();
            let synced = inner
                .injected(FatalStep::Mark)
                .and_then(|()| inner.name_manifest())
                .and_then(|()| inner.mark.sync());
            // `judge_mark` handles a failure.
            let _ = inner.judge_mark(synced);
            mark_due = Instant::now() + TICK;
        }
        if Instant::now() >= probe_due {
            let _pending = timed();
            let _ = inner.judge_mark(inner.mark.probe());
            probe_due = Instant::now() + PROBE_EVERY;
        }
        if Instant::now() >= read_due {
            let _pending = inner.pending.begin(Source::ReadProbe);
            inner.db.health.probe();
            read_due = Instant::now() + READ_EVERY;
        }
        if Instant::now() >= look_due {
            look_due = Instant::now() + LOOK_EVERY;
            backlog.look(&inner);
            resizer.sample(&inner);
            inner.last_level.update(&inner);
        }
        resizer.update(&inner);
    }
}

#[derive(Default)]
struct Resizer {
    /// The most data that the store has held since it was opened.
    data_bytes: u64,
    record_sst_bytes: u64,
    workload: Workload,
    current: Option<Sizes>,
}

impl Resizer {
    fn sample(&mut self, inner: &Inner) {
        self.data_bytes = self.data_bytes.max(Properties::disk_bytes(inner));
        self.record_sst_bytes = Properties::record_sst_bytes(inner);
        if let Some(sizes) = self.current {
            self.workload.sample(&inner.rocks, sizes.memtable_bytes);
        }
    }

    fn update(&mut self, inner: &Inner) {
        let (db, free) = (&inner.db, inner.space.free_and_full().0);
        let mut sizes = Sizes::new(&inner.options, self.data_bytes, free);
        let capacity = level0::capacity(sizes.memtable_bytes, self.record_sst_bytes, free);
        inner.slowdown.set_capacity(db, capacity);
        if self.workload.is_write_heavy() && capacity > level0::FILES {
            sizes.level0_tables = capacity;
        }
        let before = self.current.replace(sizes);
        if before != Some(sizes) {
            db.set_numbers(RECORDS, &sizes.to_options());
        }
        let files = |sizes: Sizes| sizes.level0_tables.max(level0::FILES);
        if before.map_or(level0::FILES, files) != files(sizes) {
            db.set_numbers(INDEX, &tune::index_level0(&inner.options, files(sizes)));
        }
    }
}

fn sync_log(inner: &Inner) {
    // On a full disk the mark may lag behind, which only causes an extra sync.
    if inner.db.latest_sequence_number() > inner.mark.state().synced {
        // `Inner::sync_log` handles a failure.
        let _ = inner.sync_log();
    }
}
