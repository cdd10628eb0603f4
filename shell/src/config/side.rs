//! Settings of the optional side services: cache and queue.

use std::path::PathBuf;
use std::time::Duration;

use super::error::SettingsError;
use super::keys;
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

impl Layers {
    pub(super) fn cache(&self) -> Result<Option<Cache>, SettingsError> {
        let sentinels = self.optional(&keys::CACHE_SENTINELS)?;
        let master = self.get(&keys::CACHE_MASTER)?;
        let place = match (self.optional(&keys::CACHE_REDIS)?, sentinels) {
            (Some(_), Some(_)) => return Err(SettingsError::ServerAndSentinels),
            (Some(server), None) => CachePlace::Server(server),
            (None, Some(addresses)) => CachePlace::Sentinels { addresses, master },
            (None, None) => return Ok(None),
        };
        Ok(Some(Cache {
            place,
            tls: self.side_tls(&keys::CACHE_TLS, &keys::CACHE_CA)?,
            user: self.optional(&keys::CACHE_USER)?,
            password_file: self.optional(&keys::CACHE_PASSWORD_FILE)?,
            sentinel_password_file: self.optional(&keys::CACHE_SENTINEL_PASSWORD_FILE)?,
            ttl: self.get(&keys::CACHE_TTL)?,
            buckets: self.optional(&keys::CACHE_BUCKETS)?.unwrap_or_default(),
            keys: self.get(&keys::CACHE_KEYS)?,
            bytes: self.get(&keys::CACHE_BYTES)?,
            value_bytes: self.get(&keys::CACHE_VALUE_BYTES)?,
            budget: self.get(&keys::CACHE_BUDGET)?,
        }))
    }

    pub(super) fn queue(&self) -> Result<Option<Queue>, SettingsError> {
        let Some(brokers) = self.optional(&keys::QUEUE_BROKERS)? else {
            return Ok(None);
        };
        let password_file = self.optional(&keys::QUEUE_PASSWORD_FILE)?;
        if password_file.is_none()
            && let Some(broker) = brokers.iter().find(|broker| !is_loopback(broker))
        {
            return Err(SettingsError::DefaultPassword {
                broker: broker.clone(),
            });
        }
        Ok(Some(Queue {
            brokers,
            tls: self.side_tls(&keys::QUEUE_TLS, &keys::QUEUE_CA)?,
            vhost: self
                .optional(&keys::QUEUE_VHOST)?
                .unwrap_or_else(|| "/".to_owned()),
            user: self.get(&keys::QUEUE_USER)?,
            password_file,
            length: self.get(&keys::QUEUE_LENGTH)?,
            lifetime: self.get(&keys::QUEUE_LIFETIME)?,
            changes: self.get(&keys::QUEUE_CHANGES)?,
            changes_max: self.get(&keys::QUEUE_CHANGES_MAX)?,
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
