//! The users among which a node shares its resources. A tenant is one token's use of one bucket.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU16;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use torc_ring::auth::SecretHash;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::backpressure::Backpressure;
use super::program_costs::ProgramCosts;
use super::stopped_scripts::StoppedScripts;
use crate::config::Settings;
use crate::fair_pool::Account;
use crate::memory_budget::{BATCH_BYTES_MAX, MemoryBudget};
use crate::metrics::{BucketCounts, BucketMetrics};

/// The number of distinct pages that are watched through one node. The reserve doubles it.
pub(crate) const WATCHED_PAGES_MAX: usize = 1_024;
/// The number of distinct patterns that have subscribers on one node. The reserve doubles it.
const PATTERNS_MAX: usize = 4_096;
/// The number of refusals that may be delayed at a time. The reserve doubles it.
const DELAYED_REFUSALS_MAX: usize = 8_192;
/// Idle tenants are dropped once there are this many.
const PRUNE_MIN: usize = 1_024;
/// A tenant's refusals are spaced by this time, after a burst.
const REFUSAL_INTERVAL: Duration = Duration::from_millis(1);
const REFUSAL_BURST: Duration = Duration::from_millis(250);
/// An overload is reported once refusals have gone on for this long.
const OVERLOAD_AFTER: Duration = Duration::from_secs(1);
/// An overload is over after this time without a refusal.
const OVERLOAD_SHOWN: Duration = Duration::from_secs(3);

/// One tenant's accounts.
#[derive(Debug)]
pub struct Tenant {
    /// The hash of its bucket and token.
    pub(crate) id: u64,
    /// Empty for work that belongs to no bucket.
    bucket: Box<str>,
    /// Shared by the tenants of its bucket.
    pub(crate) counts: Arc<BucketCounts>,
    pub(crate) requests: Account,
    pub(crate) watches: Account,
    pub(crate) watched_pages: Account,
    /// The distinct keys that its blocked Redis commands wait for.
    pub watched_keys: Arc<Account>,
    /// Its blocked Redis commands that have no watches.
    pub pollers: Tally,
    pub patterns: Arc<Account>,
    pub(crate) delayed_refusals: Account,
    pub memory: MemoryBudget,
    pub(crate) overdrafts: Overdrafts,
    /// Limits its long computations.
    pub(crate) threads: Semaphore,
    pub(super) backpressure: Backpressure,
    refusals: Mutex<Refusals>,
}

/// Counts, by its clones, the commits whose values did not fit in the memory budget. Their results cannot be withheld,
/// so further transactions that both read and write are refused until those are delivered.
#[derive(Clone, Debug, Default)]
pub(crate) struct Overdrafts(Arc<()>);

impl Overdrafts {
    pub(crate) fn exist(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

/// A count that is kept by guards.
#[derive(Debug, Default)]
pub struct Tally(Arc<()>);

impl Tally {
    /// Adds one, until the result is dropped.
    pub fn enter(&self) -> Self {
        Self(Arc::clone(&self.0))
    }

    pub fn count(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

#[derive(Debug, Default)]
struct Refusals {
    /// When the last one is due.
    due: Option<Instant>,
    /// The first and the last of the current overload.
    overload: Option<(Instant, Instant)>,
}

#[derive(Debug)]
pub struct Tenants {
    /// For work that belongs to no bucket.
    pub common: Arc<Tenant>,
    /// Limits the long computations of all tenants.
    pub(crate) threads: Semaphore,
    pub(crate) program_costs: ProgramCosts,
    pub(crate) metrics: Arc<BucketMetrics>,
    pub(crate) stopped_scripts: StoppedScripts,
    /// The subscriptions of all tenants to keyspace notifications, which torc does not send.
    pub keyspace_subscriptions: Tally,
    /// A bit for each Redis database that is not offered yet, and that a client believes to be using.
    pub(crate) ignored_selects: AtomicU16,
    shards: usize,
    /// The smallest and the largest size of the memory budget.
    memory_range: (usize, usize),
    known: RwLock<Known>,
}

#[derive(Debug)]
struct Known {
    by_hash: HashMap<u64, Arc<Tenant>>,
    prune_at: usize,
}

/// An idle node has room for any one request: a batch, or a value with its JSON, each byte escaped.
fn budget_min(settings: &Settings) -> usize {
    (2 * BATCH_BYTES_MAX).max(settings.limits.value_bytes.saturating_mul(8))
}

/// Returns the size of the memory budget in bytes, while the node is far from `memory`.
pub(crate) fn budget_max(settings: &Settings) -> usize {
    settings.limits.bodies.max(budget_min(settings))
}

impl Tenants {
    pub(super) fn new(settings: &Settings) -> Self {
        let (limits, shards) = (&settings.limits, settings.shards.max(1));
        let pool = |capacity| Account::in_new_pool(capacity, capacity);
        // A shard takes four times `requests` of watches. This leaves room for those of HTTP, and for both reserves.
        let watched_keys = limits.requests.max(1_024) * (2 * shards - 1);
        let common = Tenant {
            id: 0,
            bucket: Box::default(),
            counts: Arc::default(),
            requests: pool(limits.requests),
            watches: pool(limits.requests),
            watched_pages: pool(WATCHED_PAGES_MAX),
            watched_keys: Account::in_new_pool(watched_keys, watched_keys / 2).into(),
            pollers: Tally::default(),
            patterns: pool(PATTERNS_MAX).into(),
            delayed_refusals: pool(DELAYED_REFUSALS_MAX),
            memory: MemoryBudget::new(budget_max(settings)),
            threads: Semaphore::new(shards),
            backpressure: Backpressure::new(settings),
            overdrafts: Overdrafts::default(),
            refusals: Mutex::default(),
        };
        Self {
            common: Arc::new(common),
            threads: Semaphore::new(2 * shards),
            program_costs: ProgramCosts::default(),
            metrics: Arc::default(),
            stopped_scripts: StoppedScripts::default(),
            keyspace_subscriptions: Tally::default(),
            ignored_selects: AtomicU16::new(0),
            shards,
            memory_range: (budget_min(settings), budget_max(settings)),
            known: RwLock::new(Known {
                by_hash: HashMap::new(),
                prune_at: PRUNE_MIN,
            }),
        }
    }

    /// Resizes the memory budget, as far as its range allows.
    pub(super) fn limit_memory(&self, bytes: usize) {
        let (least, most) = self.memory_range;
        self.common.memory.set_capacity(bytes.clamp(least, most));
    }

    /// Returns the tenant of a bucket and a token, or the common one unless the bucket `exists`.
    pub fn get(
        &self,
        bucket: &str,
        token: Option<&SecretHash>,
        exists: impl FnOnce() -> bool,
    ) -> Arc<Tenant> {
        let seed = token.and_then(|hash| hash.0.first_chunk());
        let seed = seed.map_or(0, |bytes| u64::from_le_bytes(*bytes));
        let hash = xxh3_64_with_seed(bucket.as_bytes(), seed);
        if let Some(tenant) = self.known.read().by_hash.get(&hash) {
            return Arc::clone(tenant);
        }
        if !exists() {
            return Arc::clone(&self.common);
        }
        let mut known = self.known.write();
        if known.by_hash.len() >= known.prune_at {
            let is_in_use = |it: &Arc<Tenant>| Arc::strong_count(it) > 1 || !it.memory.is_unused();
            known.by_hash.retain(|_, tenant| is_in_use(tenant));
            known.prune_at = PRUNE_MIN.max(2 * known.by_hash.len());
        }
        let entry = known.by_hash.entry(hash);
        Arc::clone(entry.or_insert_with(|| Arc::new(self.create(hash, bucket))))
    }

    fn create(&self, id: u64, bucket: &str) -> Tenant {
        let common = &self.common;
        Tenant {
            id,
            bucket: bucket.into(),
            counts: self.metrics.counts(bucket),
            requests: common.requests.sibling(),
            watches: common.watches.sibling(),
            watched_pages: common.watched_pages.sibling(),
            watched_keys: common.watched_keys.sibling().into(),
            pollers: Tally::default(),
            patterns: common.patterns.sibling().into(),
            delayed_refusals: common.delayed_refusals.sibling(),
            memory: common.memory.sibling(),
            threads: Semaphore::new(self.shards),
            backpressure: common.backpressure.sibling(),
            overdrafts: Overdrafts::default(),
            refusals: Mutex::default(),
        }
    }

    /// Returns the sorted names of the buckets whose requests keep being refused for overload.
    pub(super) fn overloaded_buckets(&self) -> Vec<String> {
        let known = self.known.read();
        let overloaded = known.by_hash.values().filter(|it| it.is_overloaded());
        let mut names: Vec<_> = overloaded.map(|it| it.bucket.to_string()).collect();
        names.sort();
        names.dedup();
        names
    }
}

impl Tenant {
    /// Returns whether a large transaction with `left` until its deadline would be refused at once.
    pub(crate) fn refuses_large_transactions(&self, left: Duration) -> bool {
        self.backpressure.refuses_large_transactions(left)
    }

    /// Returns whether so many pages wait that no further listing should start.
    pub(crate) fn refuses_listings(&self, left: Duration) -> bool {
        self.backpressure.refuses_listings(left)
    }

    /// Records that a request was refused for overload.
    pub fn on_overload(&self) {
        let (now, overload) = (Instant::now(), &mut self.refusals.lock().overload);
        let current = overload.filter(|(_, last)| now - *last < OVERLOAD_SHOWN);
        *overload = Some((current.map_or(now, |(first, _)| first), now));
    }

    fn is_overloaded(&self) -> bool {
        let overload = self.refusals.lock().overload;
        overload.is_some_and(|(first, last)| {
            last - first >= OVERLOAD_AFTER && last.elapsed() < OVERLOAD_SHOWN
        })
    }

    /// Returns how long to delay a refusal that cost as much as `weight` simple ones, up to `delay_max`.
    pub(crate) fn refusal_delay(&self, weight: u32, delay_max: Duration) -> Duration {
        let (now, due) = (Instant::now(), &mut self.refusals.lock().due);
        let next = due.map_or(now, |due| due.max(now)) + weight * REFUSAL_INTERVAL;
        let delay = (next - now).saturating_sub(REFUSAL_BURST);
        if delay <= delay_max {
            *due = Some(next);
        }
        delay.min(delay_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::parse_config;

    #[test]
    fn each_bucket_and_token_is_a_tenant_and_idle_ones_are_dropped() {
        let tenants = Tenants::new(&parse_config("").unwrap());
        let get = |bucket: &str, token| tenants.get(bucket, token, || true);
        let held = get("a", None);
        assert!(!Arc::ptr_eq(&held, &get("a", Some(&SecretHash([1; 32])))));
        assert!(Arc::ptr_eq(
            &tenants.common,
            &tenants.get("b", None, || false)
        ));
        for number in 0..3 * PRUNE_MIN {
            get(&number.to_string(), None);
        }
        assert!(tenants.known.read().by_hash.len() <= PRUNE_MIN);
        assert!(Arc::ptr_eq(&held, &get("a", None)));
    }

    #[test]
    fn only_a_flood_of_refusals_is_delayed() {
        let (tenants, max) = (Tenants::new(&parse_config("").unwrap()), REFUSAL_BURST);
        let delay = |weight| tenants.common.refusal_delay(weight, max);
        assert!((0..100).all(|_| delay(1).is_zero()));
        assert_eq!(delay(1_000), max);
    }
}
