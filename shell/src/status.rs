//! Plain data that describes a node, shared by gossip, metrics and health checks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};

use serde::{Deserialize, Serialize};
use torc_client::api::{Backlog, Finding, RateLimit, TransferEstimate};
use torc_protocol::io::refusals::Refusals;
use torc_protocol::shard_io::ClockFault;
use torc_ring::{Member, NodeId};

/// Every kind of finding. Each has a `torc_finding` series, also while it is absent.
pub(crate) const FINDING_KINDS: &[&str] = &[
    "address-not-recorded",
    "admin-token-expired",
    "admin-token-expiring",
    "bucket-lost",
    "bucket-unreachable",
    "certificate-expired",
    "certificate-expiring",
    "certificate-invalid",
    "clock-ahead",
    "clock-untrusted",
    COLLECTION_DAMAGED,
    "data-lost",
    "disk-slow",
    Finding::DISK_STALLED,
    "disk-unreadable",
    "identity-conflict",
    INTENTS_STUCK,
    "keyspace-notifications",
    "log-stalled",
    "majority-lost",
    "memory-exhausted",
    Finding::NOT_READY,
    "overloaded",
    "peer-refused",
    Finding::PEER_UNREACHABLE,
    "queue-blocked",
    "queue-dead-letters",
    "queue-full",
    "queue-no-worker",
    "queue-stalled",
    "queue-unreachable",
    "quota-reached",
    "region-majority",
    "region-replicas",
    Finding::REGION_UNREACHABLE,
    "ring-change-waiting",
    "ring-uneven",
    "script-limit",
    STORE_CORRUPT,
    STORE_DAMAGED,
    "store-healed",
    "upgrade-not-finalized",
    "writes-refused",
    "zone-missing",
];

pub const INTENTS_STUCK: &str = "intents-stuck";
/// Begins the last part of an [`INTENTS_STUCK`] message, which names keys.
pub const KEYS_HEADING: &str = " Oldest keys: ";

pub(crate) const COLLECTION_DAMAGED: &str = "collection-damaged";
/// Likewise for [`COLLECTION_DAMAGED`].
pub(crate) const DAMAGED_HEADING: &str = " Keys: ";

/// The kinds for damaged files, with and without refused writes. Their messages may end with [`DAMAGED_HEADING`] too.
pub(crate) const STORE_CORRUPT: &str = "store-corrupt";
pub(crate) const STORE_DAMAGED: &str = "store-damaged";

/// Removes the names of keys from findings, for a caller that may not read every key.
pub fn hide_keys(findings: &mut [Finding]) {
    for finding in findings {
        let heading = match &*finding.kind {
            INTENTS_STUCK => KEYS_HEADING,
            COLLECTION_DAMAGED | STORE_CORRUPT | STORE_DAMAGED => DAMAGED_HEADING,
            _ => continue,
        };
        if let Some(at) = finding.message.find(heading) {
            finding.message.truncate(at);
        }
    }
}

/// A node's gossip about itself, as JSON. The first release sends none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// Its peer address, which the config may not have yet.
    pub peer: Option<String>,
    /// Its findings.
    pub findings: Vec<Finding>,
    /// By region, the age in seconds of the oldest write that it knows a replica there to lack, unless that is 0.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub region_lag: BTreeMap<String, u64>,
    /// By bucket id, its parts of the buckets that have a quota.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub bucket_parts: BTreeMap<u32, BucketPart>,
    /// Whether it cannot serve as a replica.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_sick: bool,
    /// What it does about its damaged files, if it has any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub damage: Option<DamageStage>,
    /// The checks of records that it requests, and that it has done.
    #[serde(skip_serializing_if = "Checks::is_empty")]
    pub checks: Checks,
}

/// Before a node discards its records to heal, the other replicas check that they can read theirs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Checks {
    /// The random id of this node's request.
    pub requested: Option<u64>,
    /// The peers' requests for which this node has found no damage.
    pub passed: BTreeSet<u64>,
}

impl Checks {
    pub(crate) fn is_empty(&self) -> bool {
        self.requested.is_none() && self.passed.is_empty()
    }
}

/// What a node does about its damaged files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DamageStage {
    /// It has the only copy of damaged keys, and waits for an operator to give them up.
    NeedsConsent,
    /// It is about to stop for its healing, or does not serve again yet.
    Healing,
    /// It waits for something else.
    #[serde(other)]
    Waiting,
}

/// This node's damaged files.
#[derive(Clone, Debug)]
pub struct OwnDamage {
    /// What it does about them.
    pub stage: DamageStage,
    /// The message of its finding.
    pub message: String,
}

/// What one node counts of a bucket: its own replicas, and those of dead nodes that it counts in their place. The names
/// are short, because a report may have a thousand of these.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketPart {
    /// Live keys.
    #[serde(rename = "k")]
    pub keys: u64,
    /// Their uncompressed size.
    #[serde(rename = "b")]
    pub bytes: u64,
    /// The replicas of partitions that hold them; 0 until they are counted.
    #[serde(rename = "p")]
    pub partitions: u64,
    /// Whether the bucket was recently written through the node.
    #[serde(rename = "w", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_written: bool,
}

impl BucketPart {
    /// Adds the part of another node.
    pub(crate) fn add(&mut self, other: Self) {
        self.keys = self.keys.saturating_add(other.keys);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.partitions = self.partitions.saturating_add(other.partitions);
        self.is_written |= other.is_written;
    }
}

/// Anti-entropy status: how recently this node's replicas were verified against the other replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Agreement {
    /// Time since the least recently verified pair was known to agree.
    pub age: Duration,
    /// Number of pairs of a local partition and another replica of it.
    pub pairs: u64,
    /// Pairs that may differ and are compared first.
    pub doubts: u64,
}

/// This node's progress in the running ring change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TransferProgress {
    /// Partitions of buckets that have arrived and are verified.
    pub done: u64,
    /// Partitions of buckets that this node gains or must check.
    pub total: u64,
    /// Bytes received.
    pub bytes: u64,
}

/// Estimates of a node's background work. `None` is unknown. Members exchange it as JSON, so fields may only be added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Estimates {
    /// The node's pairs that are to catch up or in doubt, and what they will fetch.
    pub(crate) compare: Backlog,
    /// The seconds until its hints are delivered, for each target that has any.
    pub(crate) hint_seconds: Vec<(NodeId, Option<u64>)>,
    /// Its part of the running ring change.
    pub(crate) transfer: Option<TransferEstimate>,
    pub(crate) limits: Vec<RateLimit>,
}

/// The certificate that the HTTP listeners serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpsCertificate {
    /// When it expires.
    pub expires: SystemTime,
    /// The reason that its files cannot currently be used.
    pub reload_error: Option<String>,
}

/// The node's state as health checks and status pages show it.
#[derive(Clone, Debug, Default)]
pub struct State {
    /// The reason that the node is not ready; `None` when it is.
    pub not_ready: Option<NotReady>,
    /// Nodes that are believed to be dead, as seen from here, or that report that they cannot serve.
    pub dead: Vec<NodeId>,
    /// Nodes that are alive, but that this node cannot reach.
    pub unreachable: Vec<NodeId>,
    /// Since when each of them is.
    pub dead_since: BTreeMap<NodeId, Instant>,
    /// The nodes that have recently returned, and when.
    pub returned_at: BTreeMap<NodeId, Instant>,
    /// The disk is full.
    pub disk_full: bool,
    /// The store has found corrupt data and refuses writes.
    pub disk_corrupt: bool,
    /// The damage that the store has found.
    pub damage: Option<OwnDamage>,
    /// An operator has let this node give up damaged keys that have no other replica.
    pub accepts_loss: bool,
    /// When this run began with a healing, and the error that led to it.
    pub healed: Option<(Instant, String)>,
    /// The members whose last report names damage, dead ones too.
    pub peer_damage: BTreeMap<NodeId, DamageStage>,
    /// This node's checks of records.
    pub checks: Checks,
    /// Those of the live peers that report any.
    pub peer_checks: BTreeMap<NodeId, Checks>,
    /// This node's clock is within the allowed drift.
    pub clock_trusted: bool,
    /// Clock faults that prevent minting versions, by shard.
    pub clock_faults: BTreeMap<usize, ClockFault>,
    /// When and why replicas last refused a write for a lasting reason, unless one has succeeded since.
    pub write_refused: Option<(Instant, Refusals)>,
    /// Measured offset of each peer's clock in microseconds.
    pub drift: Vec<(NodeId, i64)>,
    /// Hints waiting: target, count, bytes.
    pub hints: Vec<(NodeId, u64, u64)>,
    /// The node is stopping.
    pub stopping: bool,
    /// The Redis port refuses connections.
    pub resp_closed: bool,
    /// The read cache. Requests are served without it.
    pub cache: Condition,
    /// The write queue. Only asynchronous writes need it.
    pub queue: Condition,
    /// `None` without `--tls-cert`.
    pub https_certificate: Option<HttpsCertificate>,
    /// This node's findings.
    pub findings: Vec<Finding>,
    /// The findings of the other live members.
    pub peer_findings: Vec<Finding>,
    /// The highest lag per region that a live member reports.
    pub region_lag: BTreeMap<String, u64>,
    /// By bucket id, this node's parts of the buckets that have a quota.
    pub bucket_parts: BTreeMap<u32, BucketPart>,
    /// The sums of the parts of the other live members.
    pub peer_bucket_parts: BTreeMap<u32, BucketPart>,
    /// The sums of the parts that the dead members reported last.
    pub dead_bucket_parts: BTreeMap<u32, BucketPart>,
    /// The names of the buckets that have reached their quota.
    pub full_buckets: Vec<String>,
    /// Whether some keys lack their default quorum, as seen from here.
    pub quorum_lost: bool,
    /// The faults of the write queue.
    pub queue_faults: Vec<QueueFault>,
    /// The names of the buckets that are read-only and empty.
    pub lost_buckets: Vec<String>,
    /// The collections that are known to have lost pages, by bucket.
    pub damaged_keys: std::sync::Arc<BTreeMap<String, Vec<bytes::Bytes>>>,
}

/// A node counts as just returned for this long. Any write that it still withholds then is old enough to be reported as lag.
const RETURN_PERIOD: Duration = Duration::from_secs(15);

fn has_just_returned(at: Instant) -> bool {
    tokio::time::Instant::from_std(at).elapsed() < RETURN_PERIOD
}

impl State {
    /// Returns the nodes that are dead or have just returned.
    pub(crate) fn recently_dead(&self) -> Vec<NodeId> {
        let returned = self
            .returned_at
            .iter()
            .filter(|&(_, &at)| has_just_returned(at));
        returned
            .map(|(node, _)| node)
            .chain(&self.dead)
            .copied()
            .collect()
    }

    /// Returns whether this node's requests and transfers must do without a member.
    pub(crate) fn is_down(&self, node: NodeId) -> bool {
        self.dead.contains(&node) || self.unreachable.contains(&node)
    }

    /// Returns the members for which [`Self::is_down`] holds.
    pub(crate) fn down(&self) -> Vec<NodeId> {
        [&self.dead[..], &self.unreachable].concat()
    }

    pub(crate) fn lost_majority(&self, members: &[Member]) -> Option<NotReady> {
        let (alive, members) = (
            members.iter().filter(|it| !self.is_down(it.id)).count(),
            members.len(),
        );
        (2 * alive <= members).then_some(NotReady::NoMajority { alive, members })
    }

    pub(crate) fn set_dead(&mut self, dead: Vec<NodeId>) {
        let now = tokio::time::Instant::now().into_std();
        self.returned_at.retain(|_, &mut at| has_just_returned(at));
        for &node in self.dead.iter().filter(|node| !dead.contains(node)) {
            self.returned_at.insert(node, now);
        }
        self.dead_since.retain(|node, _| dead.contains(node));
        for &node in &dead {
            self.dead_since.entry(node).or_insert(now);
        }
        self.dead = dead;
    }

    /// How many of these members are not believed to be dead.
    #[must_use]
    pub fn alive(&self, members: &[Member]) -> usize {
        let alive = |member: &&Member| !self.dead.contains(&member.id);
        members.iter().filter(alive).count()
    }
}

/// The status of a side service, as `/health` shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    /// None is configured.
    #[default]
    Absent,
    /// It works.
    Ok,
    /// It works in part.
    Degraded {
        /// A description of the problem.
        reason: String,
    },
    /// It does not respond, and is bypassed.
    Down {
        /// A description of the problem.
        reason: String,
    },
}

/// The cache's state, for health checks and statistics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CacheState {
    /// The server in use; `None` while there is none.
    pub server: Option<String>,
    /// Keys in it.
    pub keys: u64,
    /// Maximum number of keys.
    pub keys_max: u64,
    /// Its size in bytes.
    pub bytes: u64,
    /// This node's cache hits.
    pub hits: u64,
    /// This node's cache misses, including bypasses.
    pub misses: u64,
}

/// The queue's state, for health checks and metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueState {
    /// Whether a broker is connected.
    pub connected: bool,
    /// Queued writes, as last observed.
    pub depth: u64,
    /// Dead-lettered writes, as last observed.
    pub dead: u64,
}

/// A fault of the write queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs)] // the messages document the variants
pub enum QueueFault {
    #[error("no broker is reachable: asynchronous writes are refused")]
    Unreachable,
    #[error("the broker has a memory or disk alarm: asynchronous writes are refused")]
    Blocked,
    #[error("the queue has reached queue.length: asynchronous writes are refused")]
    Full,
    #[error("no worker is running: accepted writes are not applied")]
    Stalled,
    #[error("no worker is running, and the queue is empty")]
    NoWorker,
    #[error("accepted writes have failed")]
    DeadLetters,
}

impl QueueFault {
    /// Returns whether writes are being refused or held up. A cluster that uses only the change feed needs no worker.
    pub(crate) fn affects_writes(self) -> bool {
        !matches!(self, Self::NoWorker | Self::DeadLetters)
    }
}

/// The reason that a node is not ready.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotReady {
    /// It has no config yet.
    #[error("this node has not joined a cluster yet")]
    NoConfig,
    /// It is checking with its peers that its disk was not rolled back.
    #[error("this node is checking with its peers that its data directory is up to date")]
    StartCheck,
    /// It sees too few members.
    #[error("this node sees {alive} of {members} members alive, which is not a majority")]
    NoMajority {
        /// Members that are believed to be alive, this node included.
        alive: usize,
        /// Members.
        members: usize,
    },
    /// One of its shards is stalled.
    #[error("an internal task has been stalled for {seconds} s: check this node's CPU and disk")]
    Stalled {
        /// Duration of the stall.
        seconds: u64,
    },
    /// A write, an fsync or a read does not complete.
    #[error("this node's disk is stalled")]
    DiskStalled,
    /// Every read of its files fails.
    #[error("this node cannot read its disk")]
    DiskUnreadable,
    /// Its store refuses writes until it has healed.
    #[error("this node has damaged files, and cannot write")]
    Damaged,
    /// It cannot serve, and lacks a config that the others have.
    #[error("this node has missed a change of the cluster's config")]
    Behind,
    /// It is stopping.
    #[error("this node is shutting down")]
    Stopping,
    /// It was removed from the ring.
    #[error("this node is no longer a member of the ring")]
    Removed,
    /// It has not opened its Redis port again since it was last not ready.
    #[error("this node does not accept Redis connections yet")]
    RespClosed,
}

/// A node's request rate and disk usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// HTTP requests per second, over the last few seconds.
    pub requests: u64,
    /// Seconds since anti-entropy verified its least recently verified replica.
    pub agreement_age: u64,
    /// Size of its store in bytes: SST files plus memtables.
    pub disk_bytes: u64,
    /// Free bytes on its disk.
    pub free_bytes: u64,
    /// Whether it refuses writes because its disk is full.
    pub disk_full: bool,
    /// Mean duration of its commits in microseconds, over the last few seconds; 0 if it had none or does not report it.
    pub commit_micros: u64,
}

impl Load {
    /// Decimal numbers; later versions append more.
    pub(crate) fn encode(self) -> String {
        format!(
            "{} {} {} {} {} {}",
            self.requests,
            self.agreement_age,
            self.disk_bytes,
            self.free_bytes,
            u8::from(self.disk_full),
            self.commit_micros
        )
    }

    pub(crate) fn decode(text: &str) -> Option<Self> {
        let mut numbers = text.split(' ').map(str::parse::<u64>);
        let mut next = || numbers.next()?.ok();
        Some(Self {
            requests: next()?,
            agreement_age: next()?,
            disk_bytes: next()?,
            free_bytes: next()?,
            disk_full: next()? != 0,
            commit_micros: next().unwrap_or(0),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_round_trips_and_ignores_new_fields() {
        let load = Load {
            requests: 1,
            agreement_age: 2,
            disk_bytes: 3,
            free_bytes: 4,
            disk_full: true,
            commit_micros: 5,
        };
        let released = Load::decode("1 2 3 4 1");
        assert_eq!(released.map(|it| it.commit_micros), Some(0));
        assert_eq!(Load::decode(&load.encode()), Some(load));
        assert_eq!(Load::decode(&format!("{} 7", load.encode())), Some(load));
        assert_eq!(Load::decode("1 2 3"), None);
        assert_eq!(Load::decode("many 2 3 4 0"), None);
    }
}
