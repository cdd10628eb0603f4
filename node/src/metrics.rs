//! All of a node's metrics, in one struct. Names and labels are a public interface.
//!
//! Per-request and per-message metrics are preallocated atomics, so counting neither locks nor allocates. Values that
//! can be read from the node (members, hints, drift) are read at scrape time by [`Scrape`]. The core counts nothing
//! itself: it returns events, which [`Metrics::on_event`] counts. There are no per-key labels.

mod backups;
mod change_logs;
mod process;
mod regions;
mod scrape;
mod series;
mod side;
mod text;
mod totals;
mod transactions;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use torc_protocol::shard_io::Event;
use torc_ring::{NodeId, ReadRepair};

pub(crate) use self::process::process_text;
pub use self::scrape::Scrape;
pub(crate) use self::series::RouteCounts;
pub use self::series::{Counter, Histogram, Tally};
pub use self::side::CacheResult;
pub(crate) use self::side::SideGauges;
pub(crate) use self::text::prometheus;
pub(crate) use self::totals::{Totals, latency_quantile};

use self::series::{BATCH_BOUNDS, ByPeer, ByReason, HttpCounts, TIME_BOUNDS};
use self::transactions::TransactionCounts;

/// A `route` label for [`Metrics::on_http`]. The server takes its labels from its route table, so new routes need
/// no variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)] // `label` documents the variants
pub enum Route {
    Key,
    Bucket,
    Batch,
    Compatible,
    CacheStats,
    Writes,
    Write,
    Page,
    HealthLive,
    HealthReady,
    Health,
    Metrics,
    Ring,
    RingOwners,
    RingVerify,
    Cluster,
    BucketInfo,
    Asset,
    Docs,
    DocsFile,
    OpenApi,
    Repair,
    Buckets,
    RingPlan,
    RingCommit,
    RingAbort,
    RingChange,
    None,
}

impl Route {
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Key => "/kv/{bucket}/{key}",
            Self::Bucket => "/kv/{bucket}",
            Self::Batch => "/kv/{bucket}/_batch",
            Self::Compatible => "/kv",
            Self::CacheStats => "/cache/stats",
            Self::Writes => "/writes",
            Self::Write => "/writes/{id}",
            Self::Page => "/",
            Self::HealthLive => "/health/live",
            Self::HealthReady => "/health/ready",
            Self::Health => "/health",
            Self::Metrics => "/metrics",
            Self::Ring => "/ring",
            Self::RingOwners => "/ring/owners",
            Self::RingVerify => "/ring/verify",
            Self::Cluster => "/cluster",
            Self::BucketInfo => "/buckets/{bucket}",
            Self::Asset => "/assets/{file}",
            Self::Docs => "/docs",
            Self::DocsFile => "/docs/{file}",
            Self::OpenApi => "/openapi.json",
            Self::Repair => "/repair",
            Self::Buckets => "/buckets",
            Self::RingPlan => "/ring/plan",
            Self::RingCommit => "/ring/commit",
            Self::RingAbort => "/ring/abort",
            Self::RingChange => "/ring/change",
            Self::None => "none",
        }
    }
}

/// The limit at which the HTTP server shed load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shed {
    /// A connection beyond `limits.connections`: 503.
    Connections,
    /// A request beyond `limits.requests`: 429.
    Requests,
    /// A watch beyond `limits.requests` watches: 429.
    Watches,
    /// A body beyond `limits.bodies`: 503.
    Bodies,
}

impl Shed {
    fn label(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::Requests => "requests",
            Self::Watches => "watches",
            Self::Bodies => "bodies",
        }
    }
}

/// The direction of peer traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// To the peer.
    Sent,
    /// From the peer.
    Received,
}

/// All metrics that are updated as events occur.
#[derive(Debug)]
pub struct Metrics {
    /// `torc_http_requests_total{method,route,status}`: responses started on both listeners. Compare with the count of
    /// `torc_http_request_seconds`, which excludes watches. Input that hyper rejects while parsing is not counted.
    http: HttpCounts,
    /// `torc_http_request_seconds`: time from request headers to response headers, excluding watches. This part
    /// has the requests on keys.
    http_seconds: Histogram,
    /// The rest of `torc_http_request_seconds`, such as health checks and scrapes.
    other_seconds: Histogram,
    /// The requests in `http_seconds` that failed with 429 or 5xx.
    key_errors: Counter,
    /// `torc_http_connections{listener}`: open connections: data, admin. Compare with `limits.connections`.
    connections: [Gauge; 2],
    /// `torc_resp_commands_total{command,outcome}`: Redis commands. Those on keys also count as requests of the route
    /// `resp`.
    resp_commands: Tally,
    /// `torc_resp_connections`: open connections of Redis clients. Compare with `limits.connections`.
    resp_connections: Gauge,
    /// `torc_coordinator_ops_total{op,consistency,outcome}`: operations that this node coordinated; `consistency` is
    /// the number of replicas awaited. Compare with `torc_coordinator_seconds`.
    coordinated: Tally,
    /// `torc_coordinator_seconds{op}`: time from a request's arrival at the shard to its reply, excluding watches.
    coordinator_seconds: [Histogram; TIMED.len()],
    /// `torc_replica_ops_total{op,outcome}`: requests to this replica from coordinators, including the local one.
    replica: Tally,
    /// `torc_replica_commit_seconds`: duration of a group commit, from write to durable. Its count matches that of
    /// `torc_commit_batch_size`.
    commit_seconds: Histogram,
    /// `torc_commit_batch_size`: shard batches per group commit.
    commit_batch: Histogram,
    /// `torc_peer_reply_seconds{peer}`: time from a coordinator's request to the peer's reply, including its disk time.
    /// `torc_peer_rtt_seconds{peer}`, which is read from the connections, is the network's share of it.
    peer_reply: ByPeer<Histogram>,
    /// `torc_peer_bytes_total{direction,peer}`: payload of peer connections, before encryption.
    peer_bytes: ByPeer<[Counter; 2]>,
    /// `torc_peer_bytes_total` of all non-members together, since their number is unbounded: peer `guests`.
    guest_bytes: [Counter; 2],
    /// `torc_peer_refused_total{reason}`: connections, frames and messages of peers that were not accepted.
    peer_refused: ByReason,
    /// `torc_hedged_reads_total`: reads sent to an additional replica because another was slow. Compare with
    /// `torc_coordinator_ops_total{op="get"}`.
    hedged: Counter,
    /// `torc_siblings`: the values of a key after a write to a `siblings` bucket.
    siblings: Histogram,
    /// `torc_consensus_steps_total{step}`, in the order of [`CONSENSUS_STEPS`].
    consensus: [Counter; CONSENSUS_STEPS.len()],
    /// `torc_transactions_total{result}` and the other counters of transactions.
    transactions: TransactionCounts,
    /// `torc_read_repairs_total{mode}`: reads that found differing replicas. Compare with the number of gets.
    read_repairs: [Counter; 3],
    /// `torc_hints_stored_total`: hints written. Compare with delivered, dropped and pending hints.
    hints_stored: Counter,
    /// `torc_hints_delivered_total`: hints that their targets have acknowledged.
    hints_delivered: Counter,
    /// `torc_hints_dropped_total{reason}`: hints dropped at a limit; their keys are left to anti-entropy.
    hints_dropped: ByReason,
    /// `torc_antientropy_keys_repaired_total`: keys fetched from another replica, excluding ring changes.
    keys_repaired: Counter,
    /// `torc_antientropy_sessions_failed_total{reason}`: sessions that were aborted and will be retried, including
    /// those of ring changes.
    sessions_failed: ByReason,
    /// `torc_transfer_bytes_total`: bytes of keys and values received in ring changes.
    transfer_bytes: Counter,
    /// `torc_tombstones_collected_total`: dead records below their floor that were dropped from disk.
    /// `torc_tombstones{state}` counts those that remain.
    collected: Counter,
    /// `torc_floor_raises_total`: partition floors raised on this replica.
    raises: Counter,
    /// `torc_floor_raises_failed_total{reason}`: raises that this node led and aborted.
    raises_failed: ByReason,
    /// `torc_version_collisions_total`: merges of different values with the same version. Anything but 0 indicates a
    /// fault.
    collisions: Counter,
    /// `torc_shed_total{reason}`: work shed by the HTTP server or a shard.
    shed: ByReason,
    /// `torc_cache_requests_total{result}`: cacheable reads: hits, misses, and bypasses because the cache was down or
    /// slow.
    cache: [Counter; 3],
    /// `torc_changes_total{result}`: changes published to the feed, and those dropped at a limit.
    changes: [Counter; 2],
}

impl Default for Metrics {
    fn default() -> Self {
        let times = || Histogram::new(TIME_BOUNDS);
        Self {
            http: HttpCounts::default(),
            http_seconds: times(),
            other_seconds: times(),
            key_errors: Counter::default(),
            connections: Default::default(),
            resp_commands: Tally::new(&["get", "set"]),
            resp_connections: Gauge::default(),
            coordinated: Tally::new(&[
                "put", "delete", "prepare", "store", "get", "watch", "list", "update",
            ]),
            coordinator_seconds: std::array::from_fn(|_| times()),
            replica: Tally::new(&[
                "write", "hint", "repair", "read", "digest", "list", "watch", "stand_in",
                "promise", "accept",
            ]),
            commit_seconds: times(),
            commit_batch: Histogram::new(BATCH_BOUNDS),
            peer_reply: ByPeer::new(|| Histogram::new(TIME_BOUNDS)),
            peer_bytes: ByPeer::new(Default::default),
            guest_bytes: Default::default(),
            peer_refused: ByReason::default(),
            hedged: Counter::default(),
            siblings: Histogram::new(&[1, 2, 4, 9, 24, 49, 99]),
            consensus: Default::default(),
            transactions: TransactionCounts::default(),
            read_repairs: Default::default(),
            hints_stored: Counter::default(),
            hints_delivered: Counter::default(),
            hints_dropped: ByReason::default(),
            keys_repaired: Counter::default(),
            sessions_failed: ByReason::default(),
            transfer_bytes: Counter::default(),
            collected: Counter::default(),
            raises: Counter::default(),
            raises_failed: ByReason::default(),
            collisions: Counter::default(),
            shed: ByReason::default(),
            cache: Default::default(),
            changes: Default::default(),
        }
    }
}

/// Operations timed by `torc_coordinator_seconds`. Watches wait by design and would skew the histogram.
const TIMED: [&str; 5] = ["put", "delete", "get", "list", "update"];
const CONSENSUS_STEPS: [&str; 8] = [
    "fast_read",
    "slow_read",
    "prepare",
    "accept",
    "confirm",
    "archive",
    "conflict",
    "failover",
];
const MODES: [&str; 3] = ["blocking", "async", "off"];

impl Metrics {
    /// Counts a response and its latency `took`, which is `None` for a watch because that waits by design.
    pub fn on_http(
        &self,
        route: Route,
        method: &http::Method,
        status: u16,
        took: Option<Duration>,
    ) {
        self.on_request(&self.route(route.label()), method, status, took);
    }

    /// Returns the counters of a route; keep them, because this takes a lock.
    pub(crate) fn route(&self, label: &'static str) -> Arc<RouteCounts> {
        self.http.of(label)
    }

    /// Counts a request on keys as [`Self::on_http`] does.
    pub(crate) fn on_request(
        &self,
        route: &RouteCounts,
        method: &http::Method,
        status: u16,
        took: Option<Duration>,
    ) {
        route.add(method, status);
        if let Some(took) = took {
            self.http_seconds.observe(took.as_micros() as u64);
            if status >= 500 || status == 429 {
                self.key_errors.add(1);
            }
        }
    }

    /// Counts a request that touches no keys.
    pub(crate) fn on_other_request(
        &self,
        route: &RouteCounts,
        method: &http::Method,
        status: u16,
        took: Duration,
    ) {
        route.add(method, status);
        self.other_seconds.observe(took.as_micros() as u64);
    }

    /// Returns the number of requests served, excluding watches.
    pub fn requests(&self) -> u64 {
        self.http_seconds.count() + self.other_seconds.count()
    }

    /// Adds `change` to a listener's open connections; it is negative for closed ones.
    pub fn on_connections(&self, admin: bool, change: i64) {
        self.connections[usize::from(admin)].inc_by(change);
    }

    pub(crate) fn on_resp_command(&self, command: &'static str, outcome: &'static str) {
        self.resp_commands.add(command, 0, outcome);
    }

    pub(crate) fn on_resp_connections(&self, change: i64) {
        self.resp_connections.inc_by(change);
    }

    pub(crate) fn resp_connections(&self) -> i64 {
        self.resp_connections.get()
    }

    /// Counts one item shed by the HTTP server.
    pub fn on_shed(&self, what: Shed) {
        self.shed.add(what.label(), 1);
    }

    /// Counts `count` shed items. `reason` must come from a small fixed set.
    pub fn on_shed_count(&self, reason: &'static str, count: u64) {
        self.shed.add(reason, count);
    }

    /// One group commit of `batches` became durable after `took`.
    pub fn on_commit(&self, batches: usize, took: Duration) {
        self.commit_seconds.observe(took.as_micros() as u64);
        self.commit_batch.observe(batches as u64);
    }

    /// Counts bytes sent to or received from a peer; `None` for a non-member. Hot paths should keep the counters from
    /// [`Self::peer_bytes`] instead.
    pub fn on_peer_bytes(&self, peer: Option<NodeId>, direction: Direction, bytes: u64) {
        match peer {
            Some(member) => self.peer_bytes(member)[direction as usize].add(bytes),
            None => self.guest_bytes[direction as usize].add(bytes),
        }
    }

    /// The counters of one peer: sent, received.
    #[must_use]
    pub fn peer_bytes(&self, peer: NodeId) -> Arc<[Counter; 2]> {
        self.peer_bytes.of(peer)
    }

    /// Removes the series of nodes that are no longer members.
    pub fn forget_all_but(&self, members: &BTreeSet<NodeId>) {
        self.peer_reply.retain(members);
        self.peer_bytes.retain(members);
    }

    /// Counts a refused peer connection or message. `reason` must come from a small fixed set.
    pub fn on_peer_refused(&self, reason: &'static str) {
        self.peer_refused.add(reason, 1);
    }

    /// Counts an event from the core.
    pub fn on_event(&self, event: &Event) {
        match event {
            Event::Coordinated {
                op,
                required,
                outcome,
                micros,
                ..
            } => {
                self.coordinated.add(op, *required, outcome);
                if let Some(at) = TIMED.iter().position(|timed| timed == op) {
                    self.coordinator_seconds[at].observe(*micros);
                }
            }
            Event::Replica { op, outcome, .. } => self.replica.add(op, 0, outcome),
            Event::PeerLatency { peer, micros } => self.peer_reply.of(*peer).observe(*micros),
            Event::Consensus { step } => {
                if let Some(at) = CONSENSUS_STEPS.iter().position(|known| known == step) {
                    self.consensus[at].add(1);
                }
            }
            Event::Transaction(event) => self.transactions.on_event(*event),
            Event::SiblingsWritten { count, .. } => self.siblings.observe(*count as u64),
            Event::Hedged => self.hedged.add(1),
            Event::ReadRepair { mode } => {
                let at = match mode {
                    ReadRepair::Blocking => 0,
                    ReadRepair::Async => 1,
                    ReadRepair::Off => 2,
                };
                self.read_repairs[at].add(1);
            }
            Event::VersionCollision { .. } => self.collisions.add(1),
            Event::HintStored { .. } => self.hints_stored.add(1),
            Event::HintsDropped { count, reason, .. } => self.hints_dropped.add(reason, *count),
            Event::HintDelivered { .. } => self.hints_delivered.add(1),
            Event::Shed { reason } => self.shed.add(reason, 1),
            Event::Synced {
                bytes,
                transfer: true,
                ..
            } => self.transfer_bytes.add(*bytes),
            Event::Synced { keys, .. } => self.keys_repaired.add(*keys),
            Event::SyncFailed { reason, .. } => self.sessions_failed.add(reason, 1),
            Event::Collected { count } => self.collected.add(*count),
            Event::FloorRaised { .. } => self.raises.add(1),
            Event::FloorGivenUp { reason, .. } => self.raises_failed.add(reason, 1),
            // Not counted here: the handle keeps the gauges, and `Event::Replica` already counts repairs.
            Event::Hints { .. }
            | Event::Rebuilt { .. }
            | Event::RebuildFailed { .. }
            | Event::Floors { .. }
            | Event::Intents(_)
            | Event::RegionLag(_)
            | Event::Agreement { .. }
            | Event::Progress { .. }
            | Event::Clock(_)
            | Event::StoredAhead(_)
            | Event::ReplicaRefused(..)
            | Event::Overdue(..)
            | Event::Repaired { .. } => {}
        }
    }
}
