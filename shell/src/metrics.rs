//! All of a node's metrics, in one struct. Names and labels are a public interface.
//!
//! Per-request and per-message metrics are preallocated atomics, so counting neither locks nor allocates. Values that
//! can be read from the node (members, hints, drift) are read at scrape time by [`Scrape`]. The core counts nothing
//! itself: it returns events, which [`Metrics::on_event`] counts. There are no per-key labels.

mod background;
mod backups;
mod buckets;
mod change_logs;
mod export;
mod few_peers;
mod process;
mod quotas;
mod regions;
mod scrape;
mod series;
mod side;
mod text;
mod totals;
mod transactions;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use torc_protocol::shard_io::Event;
use torc_ring::{NodeId, ReadRepair};

pub(crate) use self::backups::Point;
pub use self::buckets::BucketCounts;
pub(crate) use self::buckets::BucketMetrics;
use self::export::metrics;
pub(crate) use self::process::process_text;
pub use self::process::process_usage;
pub use self::scrape::Scrape;
pub use self::series::RouteCounts;
use self::series::{BATCH_BOUNDS, ByLabel, ByPeer, ByReason, HttpCounts, PeerBytes, RequestTimes};
pub use self::series::{Counter, Histogram, Tally};
pub use self::side::CacheResult;
pub(crate) use self::side::SideGauges;
pub use self::text::prometheus;
pub(crate) use self::totals::{Totals, latency_quantile};

/// Starts the request id of work that a node does for itself. A client's id cannot contain a space.
const BACKGROUND: &str = "background ";

/// Returns the request id for a background task. Its operations do not count as those of clients.
pub(crate) fn background_id(task: &str) -> bytes::Bytes {
    [BACKGROUND, task].concat().into()
}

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

/// The `op` labels of `torc_resp_seconds`, in their order.
#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub enum CommandClass {
    Read,
    Write,
    Script,
    Exec,
    Scan,
}

/// The direction of peer traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// To the peer.
    Sent,
    /// From the peer.
    Received,
}

metrics! {
    /// Input that hyper rejects while parsing is not counted.
    "torc_http_requests_total", "HTTP requests served on the data and admin listeners"
    http: HttpCounts = HttpCounts::default();

    "torc_http_request_seconds", "Time from request headers to response headers, excluding watches"
    http_seconds: RequestTimes = RequestTimes::new();

    "torc_http_connections", "Open HTTP connections"
    connections: ByLabel<Gauge, 2> = ByLabel::new("listener", ["data", "admin"]);

    "torc_shed_total", "Requests, connections and peer messages that this node refused or dropped, mostly because it reached a limit"
    shed: ByReason = ByReason::default();

    "torc_resp_commands_total",
    "Redis protocol commands; those on keys also count in torc_http_requests, under the route resp"
    resp_commands: Tally = Tally::new("command", &["get", "set"]);

    "torc_resp_seconds", "Duration of Redis protocol commands on keys, excluding the waits of blocking commands"
    resp_seconds: ByLabel<Histogram, 5> = ByLabel::with(
        "op",
        ["redis_read", "redis_write", "redis_script", "redis_exec", "redis_scan"],
        Histogram::seconds,
    );

    "torc_resp_retries_total", "Failed attempts of Redis protocol commands that the node repeated while the client waited"
    resp_retries: Counter = Counter::default();

    "torc_resp_connections", "Open Redis protocol connections"
    resp_connections: Gauge<f64, AtomicU64> = Gauge::default();

    "torc_coordinator_ops_total",
    "Client operations coordinated by this node; consistency is the number of replicas awaited"
    coordinated: Tally =
        Tally::new("op", &["put", "delete", "prepare", "store", "get", "watch", "list", "update"]).by_consistency();

    "torc_background_ops_total", "Operations that this node coordinated for its own tasks, such as cleaning up collections"
    background: Tally = Tally::new("op", &[]);

    /// From a request's arrival at the shard to its reply. Watches wait by design and would skew the histogram.
    "torc_coordinator_seconds", "Duration of client operations coordinated by this node, including waiting for replicas"
    coordinator_seconds: ByLabel<Histogram, 9> =
        ByLabel::with("op", ["put", "delete", "get", "list", "update", "transact", "scan", "list_live", "store"], Histogram::seconds);

    "torc_consensus_steps_total", "Reads, Paxos rounds and conflicts in linearizable buckets"
    consensus: ByLabel<Counter, 11> = ByLabel::new(
        "step",
        ["fast_read", "slow_read", "quick_prepare", "prepare", "accept", "confirm", "archive", "conflict", "failover", "delegated", "taken_back"],
    );

    "torc_siblings", "Concurrent values of a key after a write to a siblings bucket"
    siblings: Histogram = Histogram::new(&[1, 2, 4, 9, 24, 49, 99]);

    "torc_hedged_reads_total", "Reads sent to an additional replica because another was slow"
    hedged: Counter = Counter::default();

    "torc_read_repairs_total", "Reads that found differing replicas, by read repair mode"
    read_repairs: ByLabel<Counter, 3> = ByLabel::new("mode", ["blocking", "async", "off"]);

    "torc_version_collisions_total", "Different values found with the same version; anything but 0 is a bug"
    collisions: Counter = Counter::default();

    "torc_replica_ops_total", "Replica reads and writes requested of this node by coordinators, including itself"
    replica: Tally = Tally::new(
        "op",
        &["write", "hint", "repair", "read", "digest", "list", "watch", "stand_in", "promise", "accept"],
    );

    "torc_replica_commit_seconds", "Duration of one group commit, including fsync"
    commit_seconds: Histogram = Histogram::seconds();

    "torc_commit_batch_size", "Write batches per group commit"
    commit_batch: Histogram = Histogram::new(BATCH_BOUNDS);

    "torc_transactions_total", "Transactions that this node coordinated and did not abort, and Redis commands that need one; a snapshot has no writes, and `snapshot_locked` had to hold its keys"
    transactions: ByLabel<Counter, 5> =
        ByLabel::new("result", ["committed", "snapshot", "snapshot_locked", "replayed", "unknown"]);

    "torc_transaction_aborts_total",
    "Attempts of transactions that ended without a commit; the node retries after a conflict"
    transaction_aborts: ByLabel<Counter, 7> =
        ByLabel::new("cause", ["condition", "conflict", "timeout", "unavailable", "idempotency_key", "withdrawn", "other"]);

    "torc_transaction_waits_total", "Times that a request waited for a key that a transaction had locked or held"
    transaction_waits: Counter = Counter::default();

    "torc_transaction_recoveries_total",
    "Attempts that a shard of this node began to settle because their coordinator had not"
    transaction_recoveries: Counter = Counter::default();

    "torc_peer_reply_seconds", "Time from a request to the peer until its response, including its disk time"
    peer_reply: ByPeer<Histogram> = ByPeer::new(Histogram::seconds);

    "torc_peer_bytes_total", "Bytes exchanged with the peer, before encryption"
    peer_bytes: PeerBytes = PeerBytes::new();

    "torc_peer_refused_total", "Peer connections and messages refused"
    peer_refused: ByReason = ByReason::default();

    "torc_hints_stored_total", "Hints stored for nodes that missed a write"
    hints_stored: Counter = Counter::default();

    "torc_hints_delivered_total", "Hints delivered to their target node"
    hints_delivered: Counter = Counter::default();

    "torc_hints_dropped_total", "Hints dropped; anti-entropy repairs the missed writes"
    hints_dropped: ByReason = ByReason::default();

    "torc_antientropy_keys_repaired_total",
    "Missing keys that anti-entropy fetched from other replicas, excluding ring changes"
    keys_repaired: Counter = Counter::default();

    /// Includes those of ring changes.
    "torc_antientropy_sessions_failed_total", "Anti-entropy exchanges that were aborted and will be retried"
    sessions_failed: ByReason = ByReason::default();

    "torc_antientropy_read_bytes_total",
    "Bytes of records and journal entries that this node read for anti-entropy, transfers and audits"
    repair_read_bytes: Counter = Counter::default();

    "torc_antientropy_walks_total",
    "Times that this node had to compare a whole partition, because a peer's journal did not reach back far enough"
    walks: Counter = Counter::default();

    "torc_audit_bytes_total", "Bytes of this node's records that its audits have verified"
    audit_bytes: Counter = Counter::default();

    "torc_audit_differences_total", "Keys that an audit found missing or outdated on this node, and repaired"
    audit_differences: Counter = Counter::default();

    "torc_transfer_bytes_total", "Bytes of keys and values received in ring changes"
    transfer_bytes: Counter = Counter::default();

    "torc_tombstones_collected_total", "Tombstones and expired values dropped from this node's disk"
    collected: Counter = Counter::default();

    "torc_expired_freed_total",
    "Keys whose expired values this node freed before they could be collected, as when a replica is down"
    expired_freed: Counter = Counter::default();

    "torc_floor_raises_total",
    "Times that this node raised a partition's floor, the timestamp below which tombstones are collected"
    raises: Counter = Counter::default();

    "torc_floor_raises_failed_total", "Attempts to raise a floor that were aborted and will be retried"
    raises_failed: ByReason = ByReason::default();

    "torc_cache_requests_total", "Cacheable reads, by result"
    cache: ByLabel<Counter, 3> = ByLabel::new("result", ["hit", "miss", "bypassed"]), if Scrape::has_cache;

    "torc_changes_total", "Changes published to the feed, or dropped at a limit"
    changes: ByLabel<Counter, 2> = ByLabel::new("result", ["told", "dropped"]), if Scrape::has_change_feed;
}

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
    #[doc(hidden)]
    pub fn route(&self, label: &'static str) -> Arc<RouteCounts> {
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
            self.http_seconds.keys.observe(took.as_micros() as u64);
            if status >= 500 || status == 429 {
                self.http_seconds.key_errors.add(1);
            }
        }
    }

    /// Counts a request that touches no keys.
    #[doc(hidden)]
    pub fn on_other_request(
        &self,
        route: &RouteCounts,
        method: &http::Method,
        status: u16,
        took: Duration,
    ) {
        route.add(method, status);
        self.http_seconds.others.observe(took.as_micros() as u64);
    }

    /// Returns the number of requests served, excluding watches.
    pub fn requests(&self) -> u64 {
        self.http_seconds.keys.count() + self.http_seconds.others.count()
    }

    /// Adds `change` to a listener's open connections; it is negative for closed ones.
    pub fn on_connections(&self, admin: bool, change: i64) {
        self.connections.series[usize::from(admin)].inc_by(change);
    }

    #[doc(hidden)]
    pub fn on_resp_command(&self, command: &'static str, outcome: &'static str) {
        self.resp_commands.add(command, 0, outcome);
    }

    /// Returns the number of Redis commands so far.
    #[doc(hidden)]
    pub fn resp_commands(&self) -> u64 {
        let counts = self.resp_commands.snapshot();
        counts.iter().map(|&(.., count)| count).sum()
    }

    #[doc(hidden)]
    pub fn on_resp_retry(&self) {
        self.resp_retries.add(1);
    }

    #[doc(hidden)]
    pub fn on_resp_duration(&self, class: CommandClass, took: Duration) {
        self.resp_seconds.series[class as usize].observe(took.as_micros() as u64);
    }

    #[doc(hidden)]
    pub fn on_resp_connections(&self, change: i64) {
        self.resp_connections.inc_by(change as f64);
    }

    #[doc(hidden)]
    pub fn resp_connections(&self) -> i64 {
        self.resp_connections.get() as i64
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

    /// Returns the number of group commits so far, and their total duration in seconds.
    pub(crate) fn commits(&self) -> (u64, f64) {
        let (seconds, count, _) = self.commit_seconds.snapshot();
        (count, seconds)
    }

    /// Counts bytes sent to or received from a peer; `None` for a non-member. Hot paths should keep the counters from
    /// [`Self::peer_bytes`] instead.
    pub fn on_peer_bytes(&self, peer: Option<NodeId>, direction: Direction, bytes: u64) {
        match peer {
            Some(member) => self.peer_bytes(member)[direction as usize].add(bytes),
            None => self.peer_bytes.guests[direction as usize].add(bytes),
        }
    }

    /// The counters of one peer: sent, received.
    #[must_use]
    pub fn peer_bytes(&self, peer: NodeId) -> Arc<[Counter; 2]> {
        self.peer_bytes.members.of(peer)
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
                op, outcome, trace, ..
            } if trace.starts_with(BACKGROUND.as_bytes()) => {
                self.background.add(op, 0, outcome);
            }
            Event::Coordinated {
                op,
                required,
                outcome,
                micros,
                ..
            } => {
                self.coordinated.add(op, *required, outcome);
                if let Some(seconds) = self.coordinator_seconds.get(op) {
                    seconds.observe(*micros);
                }
            }
            Event::Replica { op, outcome, .. } => self.replica.add(op, 0, outcome),
            Event::PeerLatency { peer, micros } => self.peer_reply.of(*peer).observe(*micros),
            Event::Consensus { step } => {
                if let Some(count) = self.consensus.get(step) {
                    count.add(1);
                }
            }
            Event::Transaction(event) => self.on_transaction(*event),
            Event::SiblingsWritten { count, .. } => self.siblings.observe(*count as u64),
            Event::Hedged => self.hedged.add(1),
            Event::ReadRepair { mode } => {
                let at = match mode {
                    ReadRepair::Blocking => 0,
                    ReadRepair::Async => 1,
                    ReadRepair::Off => 2,
                };
                self.read_repairs.series[at].add(1);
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
            Event::RepairRead { bytes } => self.repair_read_bytes.add(*bytes),
            Event::WalkBegun => self.walks.add(1),
            Event::Audited { bytes } => self.audit_bytes.add(*bytes),
            Event::AuditFound { keys, .. } => self.audit_differences.add(*keys),
            Event::Collected { count } => self.collected.add(*count),
            Event::ExpiredFreed { count } => self.expired_freed.add(*count),
            Event::FloorRaised { .. } => self.raises.add(1),
            Event::FloorGivenUp { reason, .. } => self.raises_failed.add(reason, 1),
            // Not counted here: the handle keeps the gauges, and `Event::Replica` already counts repairs.
            Event::Hints { .. }
            | Event::HintReplaced { .. }
            | Event::KeptUndecided { .. }
            | Event::Rebuilt { .. }
            | Event::RebuildFailed { .. }
            | Event::Floors { .. }
            | Event::Intents(_)
            | Event::RegionLag(_)
            | Event::Lag(..)
            | Event::Agreement { .. }
            | Event::Upkeep { .. }
            | Event::Background(_)
            | Event::Progress { .. }
            | Event::Clock(_)
            | Event::StoredAhead(_)
            | Event::ReplicaRefused(..)
            | Event::Overdue(..)
            | Event::Resumed(_)
            | Event::Repaired { .. } => {}
        }
    }
}
