//! The scenario's load: workers that know the expected value of each of their keys, and count mismatches.
//!
//! Each key belongs to one worker, which writes increasing numbers to it and reads it in between. The last acknowledged
//! number is therefore always known, and reading a lower one means that a write was lost.
//!
//! Invariant: in the end, every acknowledged write is counted exactly once, as verified, overwritten or lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::task::JoinSet;
use torc_client::{Client, ClientConfig, Error, ReadOptions, Routing, WriteOptions};

/// Number of workers, each with one request in flight.
const WORKERS: u32 = 8;
/// Maximum number of latency samples between two refreshes.
const SAMPLES_MAX: usize = 100_000;
/// Maximum number of failure messages that are kept.
const FAILURE_MESSAGES_MAX: usize = 20;
/// How long after a kill requests to that node may fail: open connections break, and new ones are refused.
const KILL_WINDOW: Duration = Duration::from_secs(5);
/// Pause before a key that has not reached a region is read again.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(100);

/// The load's counters.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) done: AtomicU64,
    pub(crate) failed: AtomicU64,
    /// Requests that failed because their node had just been killed.
    pub(crate) killed: AtomicU64,
    pub(crate) acknowledged: AtomicU64,
    /// Successful reads of the workers.
    pub(crate) reads: AtomicU64,
    /// Acknowledged writes that were read back, and that no read missed.
    pub(crate) verified: AtomicU64,
    /// Acknowledged writes that a later write replaced before any read.
    pub(crate) overwritten: AtomicU64,
    /// Acknowledged writes that a read missed.
    pub(crate) lost: AtomicU64,
    pub(crate) checked: AtomicU64,
    latencies: Mutex<Vec<u32>>,
    failure_messages: Mutex<Vec<String>>,
}

impl Counts {
    /// Returns the sorted latencies since the last call, in microseconds.
    pub(crate) fn take_latencies(&self) -> Vec<u32> {
        let mut taken = std::mem::take(&mut *self.latencies.lock());
        taken.sort_unstable();
        taken
    }

    /// Returns the messages of the first failures and lost writes.
    pub(crate) fn failure_messages(&self) -> Vec<String> {
        self.failure_messages.lock().clone()
    }

    fn record_failure(&self, text: impl FnOnce() -> String) {
        let mut failure_messages = self.failure_messages.lock();
        if failure_messages.len() < FAILURE_MESSAGES_MAX {
            failure_messages.push(text());
        }
    }
}

/// Returns the latency at a quantile, in microseconds.
pub(crate) fn quantile(sorted: &[u32], quantile: f64) -> u32 {
    let at = ((sorted.len() as f64 * quantile) as usize).min(sorted.len().saturating_sub(1));
    sorted.get(at).copied().unwrap_or(0)
}

/// The data address of the killed node, and the time of the kill.
type Killed = Arc<Mutex<Option<(String, Instant)>>>;

/// A running load.
#[derive(Debug)]
pub(crate) struct Load {
    pub(crate) counts: Arc<Counts>,
    workers: JoinSet<BTreeMap<String, LastWrite>>,
    stop: Arc<AtomicBool>,
    killed: Killed,
    /// One client per region.
    clients: Vec<Client>,
}

impl Load {
    /// Starts a load on `keys` keys with values of `value_bytes`. `regions` holds the addresses in each region; a
    /// worker uses only one region.
    pub(crate) fn start(
        regions: &[Vec<String>],
        keys: u32,
        value_bytes: usize,
    ) -> anyhow::Result<Self> {
        let connect = |addresses: &Vec<String>| {
            let mut config = ClientConfig::new(addresses.iter().cloned());
            config.routing = Routing::Ring;
            config.deadline = Duration::from_secs(10);
            // Each key has one writer, so a retry cannot overwrite a newer value.
            config.retry_unknown = true;
            config.ring_refresh = Duration::from_secs(1);
            Client::new(config)
        };
        let clients = regions.iter().map(connect).collect::<Result<Vec<_>, _>>()?;
        let count = WORKERS.max(clients.len() as u32);
        let counts = Arc::<Counts>::default();
        let stop = Arc::<AtomicBool>::default();
        let killed = Killed::default();
        let mut workers = JoinSet::new();
        for (worker, client) in (0..count).zip(clients.iter().cycle()) {
            let worker = Worker {
                client: client.clone(),
                counts: Arc::clone(&counts),
                stop: Arc::clone(&stop),
                killed: Arc::clone(&killed),
                keys: (worker..keys).step_by(count as usize).collect(),
                value_bytes,
                known: BTreeMap::new(),
            };
            workers.spawn(worker.run());
        }
        Ok(Self {
            counts,
            workers,
            stop,
            killed,
            clients,
        })
    }

    /// Records that a node is being killed, so its in-flight requests may fail.
    pub(crate) fn on_kill(&self, http: &str) {
        *self.killed.lock() = Some((http.to_owned(), Instant::now()));
    }

    /// Stops the load, then reads every key again in every region. Keys that still lack an acknowledged write after
    /// `catch_up` are counted in [`Counts::lost`].
    pub(crate) async fn finish(mut self, catch_up: Duration) -> anyhow::Result<Arc<Counts>> {
        self.stop.store(true, Ordering::Relaxed);
        let mut expected = BTreeMap::<String, LastWrite>::new();
        while let Some(known) = self.workers.join_next().await {
            expected.extend(known?);
        }
        let (end, options) = (Instant::now() + catch_up, ReadOptions::default());
        for client in &self.clients {
            for (key, write) in &mut expected {
                let found = loop {
                    let read = client.get("default", key.as_bytes(), &options).await?;
                    let found = read.value.and_then(|value| number_of(&value.bytes));
                    if found >= Some(write.number) || Instant::now() >= end {
                        break found;
                    }
                    tokio::time::sleep(CATCH_UP_PAUSE).await;
                };
                write.check(&self.counts, key, found);
            }
        }
        for write in expected.into_values() {
            write.retire(&self.counts);
        }
        Ok(self.counts)
    }
}

struct Worker {
    client: Client,
    counts: Arc<Counts>,
    stop: Arc<AtomicBool>,
    killed: Killed,
    keys: Vec<u32>,
    value_bytes: usize,
    /// The last acknowledged write of each key.
    known: BTreeMap<String, LastWrite>,
}

impl Worker {
    async fn run(mut self) -> BTreeMap<String, LastWrite> {
        let mut number = 0_u64;
        while !self.stop.load(Ordering::Relaxed) && !self.keys.is_empty() {
            let key = self.keys[rand::random_range(0..self.keys.len())];
            let key = format!("show/{key}");
            let began = Instant::now();
            let result = if rand::random() {
                number += 1;
                self.write(&key, number).await
            } else {
                self.read(&key).await
            };
            self.counts.done.fetch_add(1, Ordering::Relaxed);
            match result {
                Ok(()) => {
                    let mut latencies = self.counts.latencies.lock();
                    if latencies.len() < SAMPLES_MAX {
                        latencies.push(began.elapsed().as_micros() as u32);
                    }
                }
                Err(error) => self.on_error(&error, began),
            }
        }
        self.known
    }

    async fn write(&mut self, key: &str, number: u64) -> Result<(), Error> {
        let mut value = format!("{number:020} ").into_bytes();
        value.resize(self.value_bytes.max(value.len()), b'.');
        let options = WriteOptions::default();
        self.client
            .put("default", key.as_bytes(), value, &options)
            .await?;
        self.counts.acknowledged.fetch_add(1, Ordering::Relaxed);
        if let Some(previous) = self.known.insert(key.to_owned(), LastWrite::new(number)) {
            previous.retire(&self.counts);
        }
        Ok(())
    }

    async fn read(&mut self, key: &str) -> Result<(), Error> {
        let read = self
            .client
            .get("default", key.as_bytes(), &ReadOptions::default())
            .await?;
        self.counts.reads.fetch_add(1, Ordering::Relaxed);
        if let Some(write) = self.known.get_mut(key) {
            let found = read.value.and_then(|value| number_of(&value.bytes));
            write.check(&self.counts, key, found);
        }
        Ok(())
    }

    fn on_error(&self, error: &Error, began: Instant) {
        let hit_killed_node = self.killed.lock().as_ref().is_some_and(|(http, at)| {
            let is_same_node = match error {
                Error::Unknown { node, .. } | Error::Unreachable { node, .. } => node == http,
                _ => false,
            };
            is_same_node && began < *at + KILL_WINDOW
        });
        if hit_killed_node {
            self.counts.killed.fetch_add(1, Ordering::Relaxed);
            return;
        }
        self.counts.failed.fetch_add(1, Ordering::Relaxed);
        self.counts.record_failure(|| format!("failed: {error}"));
    }
}

/// The last acknowledged write of a key.
#[derive(Debug)]
struct LastWrite {
    number: u64,
    state: WriteState,
}

#[derive(Debug, PartialEq, Eq)]
enum WriteState {
    Unread,
    Verified,
    Lost,
}

impl LastWrite {
    fn new(number: u64) -> Self {
        Self {
            number,
            state: WriteState::Unread,
        }
    }

    /// Checks the number that a read found. The write is lost if that is missing or lower.
    fn check(&mut self, counts: &Counts, key: &str, found: Option<u64>) {
        counts.checked.fetch_add(1, Ordering::Relaxed);
        if self.state == WriteState::Lost {
            return;
        }
        let expected = self.number;
        if found < Some(expected) {
            self.state = WriteState::Lost;
            counts.lost.fetch_add(1, Ordering::Relaxed);
            counts.record_failure(|| format!("lost: {key} should be {expected} but is {found:?}"));
        } else if found == Some(expected) {
            self.state = WriteState::Verified;
        }
    }

    /// Counts a write that will not be read again. A lost one was counted when it was detected.
    fn retire(self, counts: &Counts) {
        let counter = match self.state {
            WriteState::Unread => &counts.overwritten,
            WriteState::Verified => &counts.verified,
            WriteState::Lost => return,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

fn number_of(value: &[u8]) -> Option<u64> {
    std::str::from_utf8(value.get(..20)?).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_write_is_counted_once_however_often_it_is_read() {
        let counts = Counts::default();
        for reads in [
            &[Some(3), Some(3)][..],
            &[],
            &[Some(4)],
            &[Some(3), Some(2), Some(2)],
            &[None, Some(3)],
        ] {
            let mut write = LastWrite::new(3);
            for found in reads {
                write.check(&counts, "a", *found);
            }
            write.retire(&counts);
        }
        let totals = [&counts.verified, &counts.overwritten, &counts.lost];
        assert_eq!(totals.map(|it| it.load(Ordering::Relaxed)), [1, 2, 2]);
        assert_eq!(counts.failure_messages().len(), 2);
        assert_eq!(number_of(b"00000000000000000017 ...."), Some(17));
        assert_eq!(number_of(b"short"), None);
    }

    #[test]
    fn quantile_handles_empty_and_short_samples() {
        assert_eq!(quantile(&[], 0.99), 0);
        assert_eq!(quantile(&[1, 2, 3, 4], 0.5), 3);
        assert_eq!(quantile(&[7], 1.0), 7);
    }
}
