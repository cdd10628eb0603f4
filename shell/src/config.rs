//! The node's settings, validated once at startup from file, environment and flags.
//!
//! `TORC_...` environment variables override `torc.toml`, and flags override both. This module reads neither the file
//! nor the environment: the caller passes their contents to [`Layers`].

mod error;
mod keys;
mod kind;
mod layers;
mod memory;
mod security;
mod side;
#[cfg(test)]
mod tests;
mod units;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

pub use error::{Origin, SettingsError};
pub use keys::default_config;
pub use layers::{FILE_BYTES_MAX, Layers};
pub(crate) use memory::MemoryShares;
pub use memory::default_memory;
pub use security::{Security, SideTls, TlsFiles};
pub use side::{Cache, CachePlace, Queue};
pub use torc_ring::rates::Rate;
use torc_ring::rates::Rates;
pub use units::{format_duration, format_size, parse_duration, parse_size, parse_ttl};

/// Reads a configuration file alone, without environment and flags.
///
/// # Errors
/// When the text is not TOML, has an unknown key, or a value that is out of its range.
pub fn parse_config(text: &str) -> Result<Settings, SettingsError> {
    let mut layers = Layers::new();
    layers.file(text)?;
    layers.settings()
}

/// A node's startup settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Human-readable name, unique in the cluster.
    pub name: String,
    /// Data directory.
    pub data: PathBuf,
    /// Data listener: keys, health.
    pub http: SocketAddr,
    /// Admin listener: ring, buckets, metrics.
    pub admin: SocketAddr,
    /// Redis protocol listener, if there is one.
    pub resp: Option<SocketAddr>,
    /// The bucket of each Redis database number; never empty.
    pub resp_buckets: Vec<String>,
    /// How long a Redis command is retried.
    pub resp_wait: Duration,
    /// The size at which a page of a collection splits, in bytes.
    pub collection_page_bytes: usize,
    /// Peer listener: QUIC over UDP.
    pub peer: SocketAddr,
    /// Address that other nodes reach `peer` at, `host:port`.
    pub advertise_peer: String,
    /// Address that clients reach `http` at, `host:port`.
    pub advertise_http: String,
    /// The region to join in; `None` for the recorded one, or else `default`.
    pub region: Option<String>,
    /// Failure domain.
    pub zone: String,
    /// The nodes to which this one sends compressed messages.
    pub peer_compression: PeerCompression,
    /// Relative share of the ring.
    pub weight: u32,
    /// Whether to bootstrap, join or resume. A data directory that already belongs to a cluster just resumes.
    pub start: Start,
    /// Directory with the cluster's CA certificate and this node's certificate; `None`: development CA (loopback only).
    pub pki: Option<PathBuf>,
    /// When a write counts as durable.
    pub durability: Durability,
    /// Listen beyond loopback without tokens.
    pub insecure: bool,
    /// The data listener responds as the legacy service did.
    pub legacy_api: bool,
    /// Record hot keys and slow operations.
    pub top: bool,
    /// Tokens, TLS, CORS and rate limits.
    pub security: Security,
    /// Name or id of the dead member that this node replaces when it joins.
    pub replace: Option<String>,
    /// Number of partitions as a power of two; only used at bootstrap.
    pub partition_bits: u8,
    /// Number of shards, a power of two up to 32 (the last HLC index is reserved for the cluster state machine).
    pub shards: usize,
    /// Bytes from which the default sizes of caches and buffers are derived.
    pub memory: u64,
    /// HTTP server limits.
    pub limits: Limits,
    /// Default request deadline.
    pub deadline: Duration,
    /// Maximum deadline that a request may specify.
    pub deadline_max: Duration,
    /// Clock drift from the majority beyond which a node refuses new writes.
    pub clock_drift_max: Duration,
    /// Beyond this drift a node warns.
    pub clock_drift_warn: Duration,
    /// The limits of background work that are set.
    pub rates: Rates,
    /// Bounds of hinted handoff.
    pub hints: Hints,
    /// Anti-entropy.
    pub antientropy: AntiEntropy,
    /// Minimum average interval between raises of a partition's floor; zero disables them.
    pub floor_interval: Duration,
    /// Interval of gossip rounds.
    pub gossip_interval: Duration,
    /// RocksDB.
    pub storage: Storage,
    /// The read cache, if there is one.
    pub cache: Option<Cache>,
    /// The write queue, if there is one.
    pub queue: Option<Queue>,
    /// The export of traces, if it is enabled.
    pub otlp: Option<Otlp>,
}

impl Settings {
    /// Returns the minimum age at which a tombstone may be collected. It exceeds the time that a client write can be in
    /// flight, allowing for the coordinator's and each replica's clock drift, or can wait in the queue.
    #[must_use]
    pub fn floor_margin(&self) -> Duration {
        let micros = |time: Duration| time.as_micros() as u64;
        let queued = self
            .queue
            .as_ref()
            .map_or(0, |queue| micros(queue.lifetime));
        let (deadline, drift) = (micros(self.deadline_max), micros(self.clock_drift_max));
        Duration::from_micros(torc_protocol::floor::margin(deadline, drift, queued))
    }

    /// Returns a warning for each setting that is valid but risky.
    pub(crate) fn risks(&self) -> Vec<String> {
        let mut risks = Vec::new();
        if self.security.cors_origins.iter().any(|it| it == "*") {
            risks.push(
                "`cors.origins` is `*`, the default with `legacy_api`: unless tokens are required, any web page \
                 can read and write keys; list the origins, or run `torc auth enable`"
                    .to_owned(),
            );
        }
        for (number, name) in self.resp_buckets.iter().enumerate() {
            if let Some(first) = self.resp_buckets[..number].iter().position(|it| it == name) {
                risks.push(format!(
                    "Redis databases {first} and {number} share the bucket `{name}`, so FLUSHDB in one empties both; \
                     name each bucket once in `resp_buckets`"
                ));
            }
        }
        let needed = memory::compaction_space(self.storage.write_buffer as u64);
        if let Some(needed) = needed.filter(|it| self.storage.reserve < *it)
            && !self.storage.write_buffer_grows
        {
            risks.push(format!(
                "a compaction with this `storage.write_buffer` can fill the disk; set `storage.reserve` to {}",
                format_size(needed)
            ));
        }
        risks
    }
}

/// How a node finds its cluster at startup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// Resume in the cluster recorded in the data directory.
    Resume,
    /// Create a new cluster with this node as its only member.
    Bootstrap,
    /// Bootstrap on the first start, and later resume for as long as this node is the only member.
    SingleNode,
    /// Join the cluster of the nodes at these peer addresses.
    Join(Vec<String>),
}

/// When a write counts as durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// After the WAL is on disk.
    Fsync,
    /// After the write; the WAL is fsynced this often.
    Interval(Duration),
    /// After the write; the operating system decides.
    Os,
}

/// The nodes to which a node sends compressed messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerCompression {
    /// Those in other zones or regions.
    Zones,
    /// All.
    Always,
    /// None.
    Off,
}

/// HTTP server limits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum value size in bytes, at most 64 MiB.
    pub value_bytes: usize,
    /// Maximum open connections per listener.
    pub connections: usize,
    /// Maximum requests in flight.
    pub requests: usize,
    /// Maximum total bytes of request and response bodies in memory.
    pub bodies: usize,
    /// Timeout for receiving a request's headers.
    pub header_timeout: Duration,
    /// Timeout for receiving a request's body.
    pub body_timeout: Duration,
    /// Maximum size of a request's headers in bytes.
    pub header_bytes: usize,
    /// Graceful shutdown timeout.
    pub shutdown: Duration,
}

/// Bounds of hinted handoff.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hints {
    /// Maximum bytes of hints stored per target.
    pub bytes_per_target: u64,
    /// Hints older than this are dropped.
    pub age: Duration,
}

/// Settings for background replica repair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AntiEntropy {
    /// Target for the time since a replica was last verified.
    pub age_target: Duration,
}

/// RocksDB's settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Storage {
    /// Block cache in bytes.
    pub block_cache: usize,
    /// Records kept in memory, in bytes; 0 for none.
    pub record_cache: usize,
    /// Memtable in bytes.
    pub write_buffer: usize,
    /// Whether the memtable grows with the data up to that size, because the setting is not given.
    pub write_buffer_grows: bool,
    /// Free space below which writes are refused, in bytes.
    pub reserve: u64,
}

/// The export of traces to an OpenTelemetry collector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Otlp {
    /// The collector's OTLP/HTTP URL.
    pub endpoint: String,
    /// CA certificates to trust instead of the system's.
    pub ca: Option<PathBuf>,
    /// The share of requests without a `traceparent` that are exported, in millionths.
    pub sample_millionths: u32,
    /// Maximum number of traces per second.
    pub rate: u64,
}
