//! Metric types: counters and histograms built on atomics, and a few bounded families whose labels are only known at
//! run time.
//!
//! prometheus-client's histograms take a mutex and its families hash their labels, so the request path uses these.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use http::Method;
use parking_lot::RwLock;
use prometheus_client::metrics::counter;
use prometheus_client::metrics::family::Family;
use torc_ring::NodeId;
use torc_ring::config::REPLICAS_MAX;

/// Upper bounds of time buckets in microseconds: 50 µs to 10 s, about doubling.
pub(super) const TIME_BOUNDS: &[u64] = &[
    50, 100, 200, 400, 800, 1_600, 3_200, 6_400, 12_500, 25_000, 50_000, 100_000, 200_000, 400_000,
    800_000, 1_600_000, 3_200_000, 10_000_000,
];
/// Upper bounds of the sizes of group commits.
pub(super) const BATCH_BOUNDS: &[u64] = &[1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1_024];
/// Microseconds in a second.
pub(super) const MICROS: f64 = 1e6;

const BUCKETS_MAX: usize = 20;
const _: () = assert!(TIME_BOUNDS.len() < BUCKETS_MAX && BATCH_BOUNDS.len() < BUCKETS_MAX);

/// A monotonic counter.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds `count`.
    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    /// Returns the current value.
    pub fn value(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A distribution over fixed buckets.
#[derive(Debug)]
pub struct Histogram {
    bounds: &'static [u64],
    /// Observed units per exported unit.
    unit: f64,
    counts: [AtomicU64; BUCKETS_MAX],
    sum: AtomicU64,
}

impl Histogram {
    pub(super) fn new(bounds: &'static [u64]) -> Self {
        Self {
            bounds,
            unit: 1.0,
            counts: std::array::from_fn(|_| AtomicU64::new(0)),
            sum: AtomicU64::new(0),
        }
    }

    /// Returns a histogram that observes microseconds and exports seconds.
    pub(super) fn seconds() -> Self {
        Self {
            unit: MICROS,
            ..Self::new(TIME_BOUNDS)
        }
    }

    /// Counts one value, in microseconds where it is a time.
    pub fn observe(&self, value: u64) {
        let at = self.bounds.partition_point(|&bound| bound < value);
        self.counts[at].fetch_add(1, Ordering::Relaxed);
        self.sum.fetch_add(value, Ordering::Relaxed);
    }

    /// Returns the sum of two histograms with the same bounds.
    pub(super) fn plus(&self, other: &Self) -> Self {
        let add = |a: &AtomicU64, b: &AtomicU64| {
            AtomicU64::new(a.load(Ordering::Relaxed) + b.load(Ordering::Relaxed))
        };
        Self {
            bounds: self.bounds,
            unit: self.unit,
            counts: std::array::from_fn(|at| add(&self.counts[at], &other.counts[at])),
            sum: add(&self.sum, &other.sum),
        }
    }

    /// How many values were counted.
    pub(super) fn count(&self) -> u64 {
        let counts = self.counts.iter();
        counts.map(|count| count.load(Ordering::Relaxed)).sum()
    }

    /// Sum, count, and the count of each bucket with its upper bound, in the exported unit.
    pub(super) fn snapshot(&self) -> (f64, u64, Vec<(f64, u64)>) {
        let counts = self
            .counts
            .iter()
            .map(|count| count.load(Ordering::Relaxed));
        let bounds = self
            .bounds
            .iter()
            .map(|&bound| bound as f64 / self.unit)
            // Prometheus computes no quantiles without a `+Inf` bucket.
            .chain([f64::INFINITY]);
        let buckets: Vec<_> = bounds.zip(counts).collect();
        let count = buckets.iter().map(|&(_, count)| count).sum();
        (
            self.sum.load(Ordering::Relaxed) as f64 / self.unit,
            count,
            buckets,
        )
    }
}

/// The latency of HTTP requests. It is exported as one histogram; the node's history uses only the requests on keys.
#[derive(Debug)]
pub(super) struct RequestTimes {
    pub(super) keys: Histogram,
    /// The requests in `keys` that failed with 429 or 5xx.
    pub(super) key_errors: Counter,
    /// Health checks, scrapes and other requests without keys.
    pub(super) others: Histogram,
}

impl RequestTimes {
    pub(super) fn new() -> Self {
        Self {
            keys: Histogram::seconds(),
            key_errors: Counter::default(),
            others: Histogram::seconds(),
        }
    }
}

/// Counters by operation, number of replicas and outcome. `ok` uses a preallocated atomic; other outcomes are rare and
/// take a lock.
#[derive(Debug)]
pub struct Tally {
    pub(super) op_label: &'static str,
    pub(super) has_consistency: bool,
    ops: &'static [&'static str],
    ok: Vec<[AtomicU64; REPLICAS_MAX as usize + 1]>,
    other: RwLock<BTreeMap<(&'static str, u8, &'static str), AtomicU64>>,
}

impl Tally {
    pub(super) fn new(op_label: &'static str, ops: &'static [&'static str]) -> Self {
        let ok = ops
            .iter()
            .map(|_| std::array::from_fn(|_| AtomicU64::new(0)))
            .collect();
        Self {
            op_label,
            has_consistency: false,
            ops,
            ok,
            other: RwLock::default(),
        }
    }

    /// Also exports the number of replicas, as the label `consistency`.
    pub(super) fn by_consistency(mut self) -> Self {
        self.has_consistency = true;
        self
    }

    /// Counts one operation.
    pub fn add(&self, op: &'static str, required: u8, outcome: &'static str) {
        if outcome == "ok"
            && let Some(at) = self.ops.iter().position(|known| *known == op)
            && let Some(count) = self.ok[at].get(usize::from(required))
        {
            count.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let key = (op, required, outcome);
        if let Some(count) = self.other.read().get(&key) {
            count.fetch_add(1, Ordering::Relaxed);
            return;
        }
        self.other
            .write()
            .entry(key)
            .or_default()
            .fetch_add(1, Ordering::Relaxed);
    }

    /// Returns all nonzero counters.
    pub(super) fn snapshot(&self) -> Vec<(&'static str, u8, &'static str, u64)> {
        let mut all = Vec::new();
        for (op, row) in self.ops.iter().zip(&self.ok) {
            let counted = row
                .iter()
                .enumerate()
                .map(|(required, n)| (required, n.load(Ordering::Relaxed)));
            all.extend(
                counted
                    .filter(|&(_, n)| n > 0)
                    .map(|(required, n)| (*op, required as u8, "ok", n)),
            );
        }
        let other = self.other.read();
        all.extend(other.iter().map(|(&(op, required, outcome), n)| {
            (op, required, outcome, n.load(Ordering::Relaxed))
        }));
        all
    }
}

/// One series for each of a fixed set of label values.
#[derive(Debug)]
pub(super) struct ByLabel<T, const N: usize> {
    pub(super) label: &'static str,
    pub(super) values: [&'static str; N],
    /// In the order of `values`.
    pub(super) series: [T; N],
}

impl<T, const N: usize> ByLabel<T, N> {
    pub(super) fn new(label: &'static str, values: [&'static str; N]) -> Self
    where
        T: Default,
    {
        Self::with(label, values, T::default)
    }

    pub(super) fn with(label: &'static str, values: [&'static str; N], make: fn() -> T) -> Self {
        Self {
            label,
            values,
            series: std::array::from_fn(|_| make()),
        }
    }

    pub(super) fn get(&self, value: &str) -> Option<&T> {
        let at = self.values.iter().position(|known| *known == value)?;
        Some(&self.series[at])
    }
}

/// Counters by a `reason` label. Reasons are static strings, which bounds their number.
#[derive(Debug, Default)]
pub(super) struct ByReason(pub(super) Family<[(&'static str, &'static str); 1], counter::Counter>);

impl ByReason {
    pub(super) fn add(&self, reason: &'static str, count: u64) {
        self.0.get_or_create(&[("reason", reason)]).inc_by(count);
    }
}

/// One instrument for each peer; only authenticated members become peers, which bounds them.
#[derive(Debug)]
pub(super) struct ByPeer<T> {
    make: fn() -> T,
    peers: RwLock<BTreeMap<NodeId, Arc<T>>>,
}

impl<T> ByPeer<T> {
    pub(super) fn new(make: fn() -> T) -> Self {
        Self {
            make,
            peers: RwLock::default(),
        }
    }

    pub(super) fn of(&self, peer: NodeId) -> Arc<T> {
        if let Some(known) = self.peers.read().get(&peer) {
            return Arc::clone(known);
        }
        Arc::clone(
            self.peers
                .write()
                .entry(peer)
                .or_insert_with(|| Arc::new((self.make)())),
        )
    }

    /// Removes the instruments of non-members.
    pub(super) fn retain(&self, members: &BTreeSet<NodeId>) {
        self.peers.write().retain(|peer, _| members.contains(peer));
    }

    pub(super) fn snapshot(&self) -> Vec<(NodeId, Arc<T>)> {
        self.peers
            .read()
            .iter()
            .map(|(peer, each)| (*peer, Arc::clone(each)))
            .collect()
    }
}

/// Bytes sent and received, by peer.
#[derive(Debug)]
pub(super) struct PeerBytes {
    pub(super) members: ByPeer<[Counter; 2]>,
    /// All non-members together, since their number is unbounded.
    pub(super) guests: [Counter; 2],
    /// The bytes of former members, which keep the total from falling.
    former: RwLock<[u64; 2]>,
}

impl PeerBytes {
    pub(super) fn new() -> Self {
        Self {
            members: ByPeer::new(Default::default),
            guests: Default::default(),
            former: RwLock::default(),
        }
    }

    /// Removes the counters of non-members.
    pub(super) fn retain(&self, members: &BTreeSet<NodeId>) {
        let mut former = self.former.write();
        for (peer, counts) in self.members.snapshot() {
            if !members.contains(&peer) {
                *former = [0, 1].map(|at| former[at] + counts[at].value());
            }
        }
        self.members.retain(members);
    }

    /// Returns the bytes sent to and received from all nodes.
    pub(super) fn total(&self) -> [u64; 2] {
        let (former, members) = (self.former.read(), self.members.snapshot());
        [0, 1].map(|at| {
            let current: u64 = members.iter().map(|it| it.1[at].value()).sum();
            former[at] + current + self.guests[at].value()
        })
    }
}

const METHODS: [&str; 6] = ["GET", "HEAD", "PUT", "DELETE", "POST", "other"];
/// Every status that the server responds with; the last slot counts any other.
const STATUSES: [u16; 31] = [
    200, 201, 202, 204, 206, 300, 304, 400, 401, 403, 404, 405, 406, 408, 409, 410, 412, 413, 414,
    415, 416, 417, 422, 423, 429, 431, 500, 501, 503, 507, 0,
];

/// Request counters by route label.
#[derive(Debug, Default)]
pub(super) struct HttpCounts(RwLock<BTreeMap<&'static str, Arc<RouteCounts>>>);

impl HttpCounts {
    pub(super) fn of(&self, route: &'static str) -> Arc<RouteCounts> {
        Arc::clone(self.0.write().entry(route).or_default())
    }

    pub(super) fn snapshot(&self) -> Vec<(&'static str, &'static str, String, u64)> {
        self.0
            .read()
            .iter()
            .flat_map(|(route, counts)| counts.snapshot(route))
            .collect()
    }
}

/// Requests of one route by method and status: a table of atomics.
#[derive(Debug)]
#[doc(hidden)]
pub struct RouteCounts([AtomicU64; METHODS.len() * STATUSES.len()]);

impl Default for RouteCounts {
    fn default() -> Self {
        Self(std::array::from_fn(|_| AtomicU64::new(0)))
    }
}

impl RouteCounts {
    pub(super) fn add(&self, method: &Method, status: u16) {
        let method = match *method {
            Method::GET => 0,
            Method::HEAD => 1,
            Method::PUT => 2,
            Method::DELETE => 3,
            Method::POST => 4,
            _ => 5,
        };
        let status = STATUSES
            .iter()
            .position(|&known| known == status)
            .unwrap_or(STATUSES.len() - 1);
        let at = method * STATUSES.len() + status;
        self.0[at].fetch_add(1, Ordering::Relaxed);
    }

    fn snapshot(&self, route: &'static str) -> Vec<(&'static str, &'static str, String, u64)> {
        let mut all = Vec::new();
        for (at, count) in self.0.iter().enumerate() {
            let count = count.load(Ordering::Relaxed);
            if count == 0 {
                continue;
            }
            let (rest, status) = (at / STATUSES.len(), STATUSES[at % STATUSES.len()]);
            let status = if status == 0 {
                "other".to_owned()
            } else {
                status.to_string()
            };
            all.push((METHODS[rest], route, status, count));
        }
        all
    }
}
