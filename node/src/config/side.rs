//! Settings of the optional side services: cache and queue.

use std::path::PathBuf;
use std::time::Duration;

use super::error::SettingsError;
use super::keys::{Key, Kind, key, optional};
use super::layers::Layers;
use super::security::SideTls;

/// The read cache: a dedicated Redis.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cache {
    /// Location of the Redis server.
    pub place: CachePlace,
    /// Whether connections use TLS.
    pub tls: SideTls,
    /// User name, if Redis uses ACLs.
    pub user: Option<String>,
    /// File that holds the password.
    pub password_file: Option<PathBuf>,
    /// File that holds the sentinels' password, where they have one.
    pub sentinel_password_file: Option<PathBuf>,
    /// Maximum age of a cached value.
    pub ttl: Duration,
    /// Buckets whose reads may be served from the cache even without `r=one`.
    pub buckets: Vec<String>,
    /// Maximum number of keys.
    pub keys: u64,
    /// Maximum Redis memory use in bytes.
    pub bytes: u64,
    /// Maximum size of a cached value in bytes.
    pub value_bytes: usize,
    /// Redis timeout, after which the cache is bypassed.
    pub budget: Duration,
}

/// Location of the Redis server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CachePlace {
    /// One server, `host:port`.
    Server(String),
    /// The master that the sentinels report.
    Sentinels {
        /// `host:port` of each.
        addresses: Vec<String>,
        /// Name of the master in Sentinel.
        master: String,
    },
}

/// The write queue and change feed: a RabbitMQ cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Queue {
    /// `host:port` of each broker.
    pub brokers: Vec<String>,
    /// Whether connections use TLS.
    pub tls: SideTls,
    /// Virtual host.
    pub vhost: String,
    /// User.
    pub user: String,
    /// File that holds the password; `None`: RabbitMQ's default one, which works on loopback only.
    pub password_file: Option<PathBuf>,
    /// Maximum number of queued writes.
    pub length: u64,
    /// Age at which a queued write is no longer applied and its status is forgotten.
    pub lifetime: Duration,
    /// Publish every applied change.
    pub changes: bool,
    /// Maximum number of unpublished change events on this node.
    pub changes_max: u64,
}

const MIB: u64 = 1 << 20;
const TIB: u64 = 1 << 40;
const SECOND: u64 = 1_000;
const DAY: u64 = 86_400_000;

/// Keys of the cache and queue sections.
pub(super) static KEYS: &[Key] = &[
    optional(
        "cache.redis",
        Kind::HostPort,
        "\"127.0.0.1:6379\"",
        "Address of a single Redis server to use as the read cache, with a database of its own. \
         For Sentinel, set `cache.sentinels` instead. If neither is set, the cache is disabled.",
    ),
    optional(
        "cache.sentinels",
        Kind::HostPorts,
        "[\"127.0.0.1:26379\"]",
        "Addresses of the Redis Sentinels that report the master.",
    ),
    key(
        "cache.master",
        Kind::Name,
        "\"torc\"",
        "Name of the master in Sentinel.",
    ),
    optional("cache.user", Kind::Name, "\"torc\"", "Redis user name."),
    optional(
        "cache.password_file",
        Kind::Path,
        "\"/run/secrets/redis\"",
        "File with the Redis password.",
    ),
    optional(
        "cache.sentinel_password_file",
        Kind::Path,
        "\"/run/secrets/sentinel\"",
        "File with the Sentinel password, if there is one.",
    ),
    key(
        "cache.tls",
        Kind::Flag,
        "false",
        "Connect to Redis and the sentinels with TLS.",
    ),
    optional(
        "cache.ca",
        Kind::Path,
        "\"cache-ca.pem\"",
        "CA certificates to trust instead of the system's. Implies `cache.tls`.",
    ),
    key(
        "cache.ttl",
        Kind::Time(100..=DAY),
        "\"10s\"",
        "Maximum age of a cached value, which bounds staleness after a missed invalidation.",
    ),
    optional(
        "cache.buckets",
        Kind::Buckets,
        "[\"default\"]",
        "Buckets whose reads may be served from the cache even without `r=one`. A read that \
         explicitly requests more than one replica always bypasses it.",
    ),
    key(
        "cache.keys",
        Kind::Number(1..=1_000_000_000),
        "1000000",
        "Maximum number of cached keys; beyond it, the least recently used are evicted.",
    ),
    key(
        "cache.bytes",
        Kind::Size(MIB..=TIB),
        "\"256MiB\"",
        "Redis memory use at which keys are evicted. Set Redis's own maxmemory slightly higher.",
    ),
    key(
        "cache.value_bytes",
        Kind::Size(1..=16 * MIB),
        "\"64KiB\"",
        "Maximum size of a cached value.",
    ),
    key(
        "cache.budget",
        Kind::Time(1..=SECOND),
        "\"2ms\"",
        "Redis timeout; after it, the request bypasses the cache.",
    ),
    optional(
        "queue.brokers",
        Kind::HostPorts,
        "[\"127.0.0.1:5672\"]",
        "RabbitMQ brokers for the write queue and the change feed; the first that responds is \
         used. If unset, the queue is disabled.",
    ),
    optional(
        "queue.vhost",
        Kind::Name,
        "\"torc\"",
        "RabbitMQ virtual host; use one per cluster. Default: `/`.",
    ),
    key("queue.user", Kind::Name, "\"guest\"", "RabbitMQ user name."),
    optional(
        "queue.password_file",
        Kind::Path,
        "\"/run/secrets/rabbitmq\"",
        "File with the RabbitMQ password. Default: RabbitMQ's default password, on loopback only.",
    ),
    key(
        "queue.tls",
        Kind::Flag,
        "false",
        "Connect to RabbitMQ with TLS.",
    ),
    optional(
        "queue.ca",
        Kind::Path,
        "\"queue-ca.pem\"",
        "CA certificates to trust instead of the system's. Implies `queue.tls`.",
    ),
    key(
        "queue.length",
        Kind::Number(1..=100_000_000),
        "1000000",
        "Maximum number of queued writes; more are refused with 503. Must match on all nodes and workers.",
    ),
    key(
        "queue.lifetime",
        Kind::Time(SECOND..=30 * DAY),
        "\"1d\"",
        "Maximum age of a queued write; an older one is not applied, and `/writes/{id}` no longer \
         reports it. Must match on all nodes.",
    ),
    key(
        "queue.changes",
        Kind::Flag,
        "false",
        "Publish every applied change to the topic exchange `torc.changes`.",
    ),
    key(
        "queue.changes_max",
        Kind::Number(1..=1_000_000_000),
        "1000000",
        "Maximum number of unpublished changes on this node; more are dropped, counted and reported as a gap.",
    ),
];

impl Layers {
    pub(super) fn cache(&self) -> Result<Option<Cache>, SettingsError> {
        let sentinels = self.list("cache.sentinels")?;
        let master = self.text("cache.master")?;
        let place = match (self.optional("cache.redis")?, sentinels) {
            (Some(_), Some(_)) => return Err(SettingsError::ServerAndSentinels),
            (Some(server), None) => CachePlace::Server(server),
            (None, Some(addresses)) => CachePlace::Sentinels { addresses, master },
            (None, None) => return Ok(None),
        };
        Ok(Some(Cache {
            place,
            tls: self.side_tls("cache.tls", "cache.ca")?,
            user: self.optional("cache.user")?,
            password_file: self.optional("cache.password_file")?.map(PathBuf::from),
            sentinel_password_file: self
                .optional("cache.sentinel_password_file")?
                .map(PathBuf::from),
            ttl: self.time("cache.ttl")?,
            buckets: self.list("cache.buckets")?.unwrap_or_default(),
            keys: self.number("cache.keys")?,
            bytes: self.number("cache.bytes")?,
            value_bytes: self.number("cache.value_bytes")? as usize,
            budget: self.time("cache.budget")?,
        }))
    }

    pub(super) fn queue(&self) -> Result<Option<Queue>, SettingsError> {
        let Some(brokers) = self.list("queue.brokers")? else {
            return Ok(None);
        };
        let password_file = self.optional("queue.password_file")?.map(PathBuf::from);
        if password_file.is_none()
            && let Some(broker) = brokers.iter().find(|broker| !is_loopback(broker))
        {
            return Err(SettingsError::DefaultPassword {
                broker: broker.clone(),
            });
        }
        Ok(Some(Queue {
            brokers,
            tls: self.side_tls("queue.tls", "queue.ca")?,
            vhost: self
                .optional("queue.vhost")?
                .unwrap_or_else(|| "/".to_owned()),
            user: self.text("queue.user")?,
            password_file,
            length: self.number("queue.length")?,
            lifetime: self.time("queue.lifetime")?,
            changes: self.flag("queue.changes")?,
            changes_max: self.number("queue.changes_max")?,
        }))
    }
}

fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost"
        || host
            .parse::<std::net::IpAddr>()
            .is_ok_and(|ip| ip.is_loopback())
}
