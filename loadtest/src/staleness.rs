//! Measured staleness: the probability that a read misses the last acknowledged write, by the time since
//! that write was acknowledged.
//!
//! Source: Bailis et al., "Probabilistically bounded staleness for practical partial quorums" (VLDB 2012),
//! where it is called t-visibility. A probe writes a numbered value, and reads it once at a chosen time after the
//! acknowledgement, through another coordinator if there is one. Each write is read only once, because read repair
//! would make a second read look fresher.
//!
//! A replica may lag for only a few milliseconds, and only on some routes (pairs of a writing and a reading node). To
//! measure a share, a client therefore takes the routes in turn, leaves the nodes idle between probes, and measures its
//! own overhead. Reads that queue behind other probes would arrive after the write, and look fresh.
//!
//! Invariant: each key has one writer, which waits for each probe before it writes again, so the last acknowledged
//! write is always known.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::{BufMut as _, Bytes, BytesMut};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use hdrhistogram::Histogram;
use serde::Serialize;

use crate::drive::{CONNECTIONS_MAX, Progress};
use crate::error::Error;
use crate::pace::Ticker;
use crate::record::histogram;
use crate::target::{Connection, Connector, StoreRequest, StoreResponse, Target};
use crate::workload::KEY_PREFIX;

/// The delays from the acknowledgement to the read, in microseconds. Replicas differ mostly just after a write, so
/// short delays are sampled more densely. Long and short ones alternate, so that the point at which a measurement ends
/// hardly affects their mix. [`LONG_DELAYS_US`] extends the range to half a second.
const DELAYS_US: [u64; 20] = [
    0, 300, 1_500, 50, 5_000, 0, 500, 0, 2_000, 150, 0, 700, 100, 0, 10_000, 200, 1_000, 0, 400,
    3_000,
];
/// One round of probes in this many uses one of the long delays.
const LONG_EVERY: u64 = 200;
const LONG_DELAYS_US: [u64; 4] = [20_000, 50_000, 100_000, 500_000];
/// The upper bounds of the curve's bins, in microseconds of actual delay.
const BINS_US: [u64; 16] = [
    50, 100, 200, 300, 500, 700, 1_000, 1_500, 2_000, 3_000, 5_000, 10_000, 20_000, 50_000,
    100_000, 1_000_000,
];
/// The number of acknowledgements kept per key, to compute the age of a stale value.
const ACK_HISTORY_MAX: usize = 64;
/// The bytes of a value that hold its number.
const STAMP_LEN: usize = 16;
/// The percentage of probes whose overhead and jitter must be within the plan's limits.
pub(crate) const OVERHEAD_PERCENTILE: f64 = 90.0;
/// The pause after a probe, in which a lagging replica can store its write without delaying the next probe.
const PAUSE: Duration = Duration::from_millis(10);

/// What a measurement is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// To find any stale read, with as many probes as possible.
    AnyStaleRead,
    /// To measure the share of stale reads.
    Share {
        /// The overhead of a probe beyond which the result is [inconclusive](Inconclusive::SlowProbes).
        overhead_max: Duration,
        /// The same for the [jitter of writes](Inconclusive::UnevenWrites); `None` if it is part of what is measured.
        write_jitter_max: Option<Duration>,
    },
}

/// Why a measurement cannot tell the share of stale reads. The stale reads that it counted did occur.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Inconclusive {
    /// The reads reached the nodes too late to see a short lag.
    SlowProbes,
    /// The machine delayed acknowledgements by more than a short lag on the simulated network.
    UnevenWrites,
    /// The lag is mostly processing time, and the nodes are not optimized.
    LightBuild,
}

/// The parameters of a staleness measurement.
#[derive(Clone, Debug)]
pub struct StalenessPlan {
    /// The number of probes.
    pub probes: u64,
    /// The maximum duration, even if probes remain.
    pub duration: Duration,
    /// The number of clients, each with one probe in flight.
    pub lanes: usize,
    /// The number of worker threads.
    pub workers: usize,
    /// The length of values in bytes, at least 16.
    pub value_len: usize,
    /// Part of the key names, so that two measurements share no keys.
    pub seed: u64,
}

/// A bin of the staleness curve.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Bin {
    /// The upper bound of the time from the acknowledgement to the sending of the read, in microseconds.
    pub up_to_us: u64,
    /// Mean of those times.
    pub mean_us: f64,
    /// Successful reads.
    pub probes: u64,
    /// Of those, reads that missed the write.
    pub misses: u64,
    /// misses / probes.
    pub probability: f64,
}

/// The result of a staleness measurement.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Staleness {
    /// The number of addresses used. With several, each write was read through a different address than it was sent to.
    /// A node's reads of its own writes are never stale.
    pub addresses: usize,
    /// Successful reads.
    pub probes: u64,
    /// Of those, reads that missed the last acknowledged write.
    pub misses: u64,
    /// misses / probes.
    pub probability: f64,
    /// The upper bound of the probability at 95 % confidence; 3 / probes if there were no misses.
    pub probability_at_most: f64,
    /// Writes and reads that failed. They are excluded from the other figures.
    pub failed: u64,
    /// The maximum staleness: the longest time between an acknowledged overwrite and a read of the old value.
    pub oldest_value_ms: f64,
    /// The maximum number of acknowledged writes by which a read was behind.
    pub versions_behind_max: u64,
    /// The probability by time since the acknowledgement.
    pub curve: Vec<Bin>,
    /// The number of keys that were probed concurrently.
    pub probed_keys: usize,
    /// The 90th percentile of the time that a probe lost, in microseconds: the round trip of a ping to its reading
    /// node, plus the time by which its read was sent late. Measured only for a share.
    pub overhead_us: Option<u64>,
    /// The 90th percentile of the time by which a write was slower than the fastest before it through the same node, in
    /// microseconds. Measured only for a share.
    pub write_jitter_us: Option<u64>,
    /// Why the probabilities must not be used, if so.
    pub inconclusive: Option<Inconclusive>,
}

#[derive(Clone, Debug)]
struct Samples {
    bins: Vec<(u64, u64, u64)>,
    failed: u64,
    oldest: Duration,
    behind: u64,
    overhead_nanos: Histogram<u64>,
    jitter_nanos: Histogram<u64>,
}

impl Samples {
    fn new() -> Self {
        Self {
            bins: vec![(0, 0, 0); BINS_US.len()],
            failed: 0,
            oldest: Duration::ZERO,
            behind: 0,
            overhead_nanos: histogram(2),
            jitter_nanos: histogram(2),
        }
    }

    fn add(&mut self, since: Duration, miss: Option<(u64, Duration)>) {
        let micros = u64::try_from(since.as_micros()).unwrap_or(u64::MAX);
        let at = BINS_US
            .partition_point(|end| *end < micros)
            .min(BINS_US.len() - 1);
        let (probes, misses, sum) = &mut self.bins[at];
        *probes += 1;
        *sum = sum.saturating_add(micros);
        if let Some((behind, age)) = miss {
            *misses += 1;
            self.behind = self.behind.max(behind);
            self.oldest = self.oldest.max(age);
        }
    }

    fn add_losses(&mut self, overhead: Duration, jitter: Duration) {
        self.overhead_nanos
            .saturating_record(overhead.as_nanos() as u64);
        self.jitter_nanos
            .saturating_record(jitter.as_nanos() as u64);
    }

    fn merge(&mut self, other: &Self) {
        for (mine, theirs) in self.bins.iter_mut().zip(&other.bins) {
            mine.0 += theirs.0;
            mine.1 += theirs.1;
            mine.2 = mine.2.saturating_add(theirs.2);
        }
        self.failed += other.failed;
        self.oldest = self.oldest.max(other.oldest);
        self.behind = self.behind.max(other.behind);
        self.overhead_nanos += &other.overhead_nanos;
        self.jitter_nanos += &other.jitter_nanos;
    }

    fn result(&self, goal: Goal, probed_keys: usize, addresses: usize) -> Staleness {
        let part = |some: u64, of: u64| {
            if of == 0 {
                0.0
            } else {
                some as f64 / of as f64
            }
        };
        let bins = self.bins.iter().zip(BINS_US);
        let curve: Vec<Bin> = bins
            .filter(|((probes, ..), _)| *probes > 0)
            .map(|(&(probes, misses, sum), up_to_us)| Bin {
                up_to_us,
                mean_us: part(sum, probes),
                probes,
                misses,
                probability: part(misses, probes),
            })
            .collect();
        let probes = curve.iter().map(|bin| bin.probes).sum();
        let misses = curve.iter().map(|bin| bin.misses).sum();
        let [overhead, jitter] = [&self.overhead_nanos, &self.jitter_nanos].map(|nanos| {
            (!nanos.is_empty())
                .then(|| Duration::from_nanos(nanos.value_at_percentile(OVERHEAD_PERCENTILE)))
        });
        let inconclusive = match goal {
            Goal::Share { overhead_max, .. } if overhead > Some(overhead_max) => {
                Some(Inconclusive::SlowProbes)
            }
            Goal::Share {
                write_jitter_max: Some(max),
                ..
            } if jitter > Some(max) => Some(Inconclusive::UnevenWrites),
            _ => None,
        };
        Staleness {
            addresses,
            probes,
            misses,
            probability: part(misses, probes),
            probability_at_most: upper_bound(misses, probes),
            failed: self.failed,
            oldest_value_ms: self.oldest.as_secs_f64() * 1e3,
            versions_behind_max: self.behind,
            curve,
            probed_keys,
            overhead_us: overhead.map(|it| it.as_micros() as u64),
            write_jitter_us: jitter.map(|it| it.as_micros() as u64),
            inconclusive,
        }
    }
}

/// Returns the upper bound at 95 % confidence: the rule of three without misses, and Wilson's score otherwise.
fn upper_bound(misses: u64, probes: u64) -> f64 {
    if probes == 0 {
        return 1.0;
    }
    let (n, z) = (probes as f64, 1.645_f64);
    if misses == 0 {
        return (3.0 / n).min(1.0);
    }
    let p = misses as f64 / n;
    let centre = p + z * z / (2.0 * n);
    let spread = z * (p * (1.0 - p) / n + z * z / (4.0 * n * n)).sqrt();
    ((centre + spread) / (1.0 + z * z / n)).min(1.0)
}

/// Runs [`measure_for`] with [`Goal::AnyStaleRead`].
///
/// # Errors
/// Like [`measure_for`].
pub fn measure(
    plan: &StalenessPlan,
    target: &Target,
    progress: &Progress,
) -> Result<Staleness, Error> {
    measure_for(Goal::AnyStaleRead, plan, target, progress)
}

/// Measures staleness. Blocks until the measurement ends.
///
/// # Errors
/// When it cannot run; failed writes and reads are counted instead.
pub fn measure_for(
    goal: Goal,
    plan: &StalenessPlan,
    target: &Target,
    progress: &Progress,
) -> Result<Staleness, Error> {
    if plan.lanes == 0
        || plan.lanes > CONNECTIONS_MAX / 2
        || plan.workers == 0
        || plan.value_len < STAMP_LEN
    {
        return Err(Error::Unfit(
            "measuring staleness requires 1 to 2048 keys, at least one worker, and values of at least 16 bytes",
        ));
    }
    let end = Instant::now() + plan.duration;
    let claimed = AtomicU64::new(0);
    let workers = plan.workers.min(plan.lanes);
    let samples = thread::scope(|scope| {
        let threads: Vec<_> = (0..workers)
            .map(|number| {
                let prober = Prober {
                    goal,
                    plan,
                    target,
                    progress,
                    claimed: &claimed,
                    end,
                };
                thread::Builder::new()
                    .name(format!("probe-{number}"))
                    .spawn_scoped(scope, move || prober.work(number, workers))
                    .map_err(Error::Worker)
            })
            .collect();
        let mut total = Samples::new();
        for thread in threads {
            total.merge(&thread?.join().unwrap_or(Err(Error::Fault))?);
        }
        Ok::<_, Error>(total)
    })?;
    Ok(samples.result(goal, plan.lanes, target.addresses.len()))
}

/// The context of a probing worker.
#[derive(Clone, Copy)]
struct Prober<'a> {
    goal: Goal,
    plan: &'a StalenessPlan,
    target: &'a Target,
    progress: &'a Progress,
    claimed: &'a AtomicU64,
    end: Instant,
}

impl Prober<'_> {
    fn work(self, number: usize, workers: usize) -> Result<Samples, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(Error::Worker)?;
        let connector = Connector::new(self.target)?;
        let samples = RefCell::new(Samples::new());
        let mut failure = None;
        runtime.block_on(async {
            let (connector, samples) = (&connector, &samples);
            let clients = (number..self.plan.lanes).step_by(workers);
            let mut clients: FuturesUnordered<_> = clients
                .map(|client| self.probe(connector, client, samples))
                .collect();
            while let Some(done) = clients.next().await {
                if let Err(error) = done {
                    failure = Some(error);
                    self.progress.stop();
                }
            }
        });
        failure.map_or(Ok(samples.into_inner()), Err)
    }

    /// Returns a client's routes. For a share it takes all, because with one route for each client, the fast routes
    /// would get more probes than the slow ones.
    fn routes(self, connector: &Connector, client: usize) -> Vec<Route> {
        let count = match self.goal {
            Goal::AnyStaleRead => 1,
            Goal::Share { .. } => self
                .target
                .addresses
                .len()
                .min(CONNECTIONS_MAX / 2 / self.plan.lanes),
        };
        assert!(count > 0, "a target has an address");
        let route = |number: usize| Route {
            key: format!("{KEY_PREFIX}staleness-{}-{number}", self.plan.seed),
            // With several coordinators, the reader uses a different one than the writer.
            writer: connector.connection(number),
            reader: connector.connection(number + 1),
            // Above the numbers of earlier measurements, whose values would otherwise pass as fresh.
            written: UNIX_EPOCH.elapsed().map_or(0, |it| it.as_micros() as u64),
            fastest_write: Duration::MAX,
            acknowledged: VecDeque::with_capacity(ACK_HISTORY_MAX),
        };
        (client * count..(client + 1) * count).map(route).collect()
    }

    async fn probe(
        self,
        connector: &Connector,
        client: usize,
        samples: &RefCell<Samples>,
    ) -> Result<(), Error> {
        let ticker = Ticker::new().map_err(Error::Worker)?;
        let mut routes = self.routes(connector, client);
        let count = routes.len();
        for (round, at) in (0..u64::MAX).flat_map(|round| (0..count).map(move |at| (round, at))) {
            let number = self.claimed.fetch_add(1, Ordering::Relaxed);
            if number >= self.plan.probes
                || self.progress.is_stopped()
                || Instant::now() >= self.end
            {
                break;
            }
            self.progress.step();
            let route = &mut routes[at];
            let ping = match self.goal {
                Goal::AnyStaleRead => None,
                Goal::Share { .. } => Some(route.ping().await),
            };
            let began = Instant::now();
            let Some(acknowledged) = route.write(self.plan.value_len).await else {
                samples.borrow_mut().failed += 1;
                continue;
            };
            // All routes of a round get the same delay.
            let due = acknowledged + delay(round * self.plan.lanes as u64 + client as u64);
            ticker.until(due).await.map_err(Error::Worker)?;
            let sent = Instant::now();
            match route.read(sent).await {
                Some(miss) => samples.borrow_mut().add(sent - acknowledged, miss),
                None => samples.borrow_mut().failed += 1,
            }
            if let Some(ping) = ping {
                let write = acknowledged - began;
                let jitter = write.saturating_sub(route.fastest_write);
                route.fastest_write = route.fastest_write.min(write);
                samples.borrow_mut().add_losses(ping + (sent - due), jitter);
                ticker
                    .until(Instant::now() + PAUSE)
                    .await
                    .map_err(Error::Worker)?;
            }
        }
        Ok(())
    }
}

fn delay(number: u64) -> Duration {
    let at = |delays: &[u64], number: u64| delays[(number % delays.len() as u64) as usize];
    let micros = if number % LONG_EVERY == LONG_EVERY - 1 {
        at(&LONG_DELAYS_US, number / LONG_EVERY)
    } else {
        at(&DELAYS_US, number)
    };
    Duration::from_micros(micros)
}

/// One key with its writer and reader.
struct Route {
    key: String,
    writer: Connection,
    reader: Connection,
    /// Number of the last write, acknowledged or not.
    written: u64,
    fastest_write: Duration,
    /// The last acknowledged writes: number and time.
    acknowledged: VecDeque<(u64, Instant)>,
}

impl Route {
    /// Returns the time that a request to the reading node takes without any work.
    async fn ping(&mut self) -> Duration {
        let sent = Instant::now();
        self.reader.ping().await;
        sent.elapsed()
    }

    /// Writes the next value, and returns the time of its acknowledgement.
    async fn write(&mut self, len: usize) -> Option<Instant> {
        self.written += 1;
        let mut value = BytesMut::with_capacity(len);
        value.put_u64(self.written);
        value.resize(len, b'.');
        let value: Bytes = value.freeze();
        let request = StoreRequest::Put {
            key: &self.key,
            value: &value,
        };
        self.writer.perform(request).await.ok()?;
        let now = Instant::now();
        if self.acknowledged.len() == ACK_HISTORY_MAX {
            self.acknowledged.pop_front();
        }
        self.acknowledged.push_back((self.written, now));
        Some(now)
    }

    /// Reads the key. Returns `None` on failure. Otherwise the inner value tells by how many writes and how much time
    /// the read is stale, if it is.
    async fn read(&mut self, sent: Instant) -> Option<Option<(u64, Duration)>> {
        let number = match self
            .reader
            .perform(StoreRequest::Get { key: &self.key })
            .await
        {
            Ok(StoreResponse::Value(bytes)) => bytes
                .first_chunk::<8>()
                .map(|bytes| u64::from_be_bytes(*bytes))?,
            Ok(StoreResponse::Missing) => 0,
            Ok(StoreResponse::Written) | Err(_) => return None,
        };
        let newer = self
            .acknowledged
            .iter()
            .filter(|(written, _)| *written > number);
        let behind = newer.clone().count() as u64;
        // It was overwritten when the first write after it was acknowledged.
        Some(
            newer
                .map(|(_, at)| *at)
                .next()
                .map(|overwritten| (behind, sent - overwritten)),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_fall_into_the_bin_of_their_time() {
        let mut samples = Samples::new();
        samples.add(
            Duration::from_micros(10),
            Some((2, Duration::from_millis(3))),
        );
        samples.add(Duration::from_micros(50), None);
        samples.add(Duration::from_micros(51), None);
        samples.add(Duration::from_secs(9), None);
        let result = samples.result(Goal::AnyStaleRead, 1, 1);
        let bins: Vec<_> = result
            .curve
            .iter()
            .map(|bin| (bin.up_to_us, bin.probes, bin.misses))
            .collect();
        assert_eq!(bins, [(50, 2, 1), (100, 1, 0), (1_000_000, 1, 0)]);
        assert_eq!(
            (result.probes, result.misses, result.versions_behind_max),
            (4, 1, 2)
        );
        assert!((result.oldest_value_ms - 3.0).abs() < 1e-9);
    }

    #[test]
    fn zero_misses_still_give_a_positive_upper_bound() {
        assert!((upper_bound(0, 1_000_000) - 3e-6).abs() < 1e-12);
        assert!(upper_bound(0, 0) >= 1.0);
        let some = upper_bound(10, 1_000);
        assert!(some > 0.01 && some < 0.02, "{some}");
    }

    #[test]
    fn all_delays_are_used() {
        let used: std::collections::BTreeSet<_> = (0..1_000).map(delay).collect();
        for micros in DELAYS_US.iter().chain(&LONG_DELAYS_US) {
            assert!(used.contains(&Duration::from_micros(*micros)), "{micros}");
        }
    }
}
