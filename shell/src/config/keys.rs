//! The definition of every key: name, type, range, default and description. File, environment and flag parsing, error
//! messages and the documented defaults all derive from it, so they cannot diverge.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use torc_ring::rates::Rate;

use super::kind::{self, AutoOrPower, Kind, Number, Size, Time, Word};
use super::memory;

/// A key whose value is a `T`.
pub(super) struct Key<T: 'static, const HAS_DEFAULT: bool = true> {
    /// Name with its section, `limits.value_bytes`.
    pub(super) name: &'static str,
    pub(super) kind: &'static dyn Kind<T>,
    /// The default as written in a file, including quotes. For an [`OptionalKey`], an example.
    pub(super) literal: &'static str,
}

/// A key without a default.
pub(super) type OptionalKey<T> = Key<T, false>;

impl<T, const HAS_DEFAULT: bool> Key<T, HAS_DEFAULT> {
    const fn entry(&self, doc: &'static str, range: fn() -> String) -> Entry {
        Entry {
            name: self.name,
            literal: self.literal,
            has_default: HAS_DEFAULT,
            doc,
            range,
        }
    }
}

/// A key without its type, for lookup by name and for the documented defaults.
struct Entry {
    name: &'static str,
    literal: &'static str,
    has_default: bool,
    doc: &'static str,
    range: fn() -> String,
}

impl Entry {
    /// Name of the environment variable that overrides it.
    fn variable(&self) -> String {
        format!("TORC_{}", self.name.replace('.', "_").to_ascii_uppercase())
    }
}

/// Defines a constant for each `(name, kind, literal)`, and lists them in `KEYS`.
macro_rules! keys {
    ($($(#[doc = $doc:literal])+ $key:ident: $type:ty = ($name:literal, $kind:expr, $literal:literal);)+) => {
        $(pub(super) const $key: $type = Key { name: $name, kind: &$kind, literal: $literal };)+

        static KEYS: &[Entry] = &[$($key.entry(concat!($($doc),+), || $key.kind.range())),+];
    };
}

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;
const SECOND: u64 = 1_000;
const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;

// `torc config default` prints the keys in this order, with their doc comments. Keep each section together.
keys! {
    /// Node name, unique in the cluster.
    NAME: Key<String> = ("name", kind::NAME, "\"node-1\"");
    /// Data directory; created if missing.
    DATA: Key<PathBuf> = ("data", kind::PATH, "\"torc-data\"");
    /// Data listener: keys, health.
    HTTP: Key<SocketAddr> = ("http", kind::SOCKET, "\"127.0.0.1:8081\"");
    /// Admin listener: ring, buckets, metrics.
    ADMIN: Key<SocketAddr> = ("admin", kind::SOCKET, "\"127.0.0.1:9081\"");
    /// Peer listener: QUIC over UDP.
    PEER: Key<SocketAddr> = ("peer", kind::SOCKET, "\"127.0.0.1:7081\"");
    /// Redis protocol listener. Default: none.
    RESP: OptionalKey<SocketAddr> = ("resp", kind::SOCKET, "\"127.0.0.1:6379\"");
    /// Buckets of the Redis database numbers 0, 1 and so on; use the same list on every node. `bootstrap` creates
    /// them as `linearizable`. Further databases up to 15 get a bucket at their first use.
    /// Default: the `lww` bucket `default`, which has only plain strings.
    RESP_BUCKETS: OptionalKey<Vec<String>> = ("resp_buckets", kind::BUCKETS, "[\"sessions\", \"cache\"]");
    /// How long a Redis command is retried through a rate limit, an overload or a stall, before it gets `TRYAGAIN`.
    /// 0s allows one attempt. Default: `deadline_max`.
    RESP_WAIT: OptionalKey<Duration> = ("resp_wait", Time(0..=600 * SECOND), "\"1s\"");
    /// Size at which a page of a collection splits. A collection below a quarter of this has no pages.
    COLLECTION_PAGE_BYTES: Key<usize> = ("collection_page_bytes", Size(64..=64 << 10), "\"16KiB\"");
    /// Address of `http` to advertise to clients. Default: `http`.
    ADVERTISE_HTTP: OptionalKey<String> = ("advertise_http", kind::HOST_PORT, "\"node-1.example:8081\"");
    /// Address of `peer` to advertise to other nodes. Default: `peer`.
    ADVERTISE_PEER: OptionalKey<String> = ("advertise_peer", kind::HOST_PORT, "\"node-1.example:7081\"");
    /// The site that this node runs in; fixed when it joins. Default: `default`.
    REGION: OptionalKey<String> = ("region", kind::REGION, "\"eu\"");
    /// Failure domain: the replicas of a key are placed in distinct zones.
    ZONE: Key<String> = ("zone", kind::NAME, "\"default\"");
    /// The nodes to which this node sends values compressed: those in other zones and regions (zones), all (always),
    /// or none (off).
    PEER_COMPRESSION: Key<String> = ("peer_compression", Word(&["zones", "always", "off"]), "\"zones\"");
    /// Relative share of the ring.
    WEIGHT: Key<u32> = ("weight", Number(1..=10_000), "100");
    /// Create a new cluster with this node as its first member. A data directory that already belongs to a cluster
    /// needs neither this nor `join`.
    BOOTSTRAP: Key<bool> = ("bootstrap", kind::FLAG, "false");
    /// Peer addresses of the cluster to join. If the cluster holds data, this node receives its share before it counts
    /// toward quorums.
    JOIN: OptionalKey<Vec<String>> = ("join", kind::HOST_PORTS, "[\"127.0.0.1:7081\"]");
    /// Name or id of a dead member to replace; requires `join`. One ring change removes the member and moves its share
    /// to this node. Ignored once this node is a member.
    REPLACE: OptionalKey<String> = ("replace", kind::NAME, "\"node-3\"");
    /// Directory with the cluster's CA certificate and this node's certificate and key. Default: a development CA,
    /// created once per user, for loopback only.
    PKI: OptionalKey<PathBuf> = ("pki", kind::PATH, "\"pki\"");
    /// When a write counts as durable: after the WAL is synced (fsync), after it is written with an fsync due within
    /// `durability_interval` (interval), or after it is handed to the operating system (os).
    DURABILITY: Key<String> = ("durability", Word(&["fsync", "interval", "os"]), "\"fsync\"");
    /// Time between fsyncs with `durability` = `interval`.
    DURABILITY_INTERVAL: Key<Duration> = ("durability_interval", Time(1..=60 * SECOND), "\"100ms\"");
    /// File with the secret of an admin token. At bootstrap it enables authentication. Later it adds the token, unless
    /// it was revoked.
    ADMIN_TOKEN_FILE: OptionalKey<PathBuf> = ("admin_token_file", kind::PATH, "\"admin.token\"");
    /// Serve the legacy API's responses on the data listener. Also serves /metrics there, and makes `*` the default of
    /// `cors.origins`.
    LEGACY_API: Key<bool> = ("legacy_api", kind::FLAG, "false");
    /// Allow non-loopback listeners while authentication is disabled. Anyone who can reach them can then read and write
    /// every key.
    INSECURE: Key<bool> = ("insecure", kind::FLAG, "false");
    /// Record the busiest keys and the slowest operations in memory, for `torc top` and the console.
    TOP: Key<bool> = ("top", kind::FLAG, "true");
    /// Number of partitions as a power of two. Set at bootstrap and cannot be changed.
    PARTITION_BITS: Key<u8> = ("partition_bits", Number(0..=16), "10");
    /// Number of shards that divide a node's partitions, a power of two up to 32. `auto` is one per two cores, rounded
    /// up, which leaves the other cores for networking.
    SHARDS: Key<usize> = ("shards", AutoOrPower(32), "\"auto\"");
    /// Memory limit, which also sizes caches and buffers. Default: half of the cgroup limit or of the machine's RAM.
    MEMORY: OptionalKey<u64> = ("memory", Size(memory::MIN..=memory::MAX), "\"4GiB\"");
    /// Default request deadline.
    DEADLINE: Key<Duration> = ("deadline", Time(1..=600 * SECOND), "\"2s\"");
    /// Maximum deadline that a request may specify. A Redis write waits this long for its outcome.
    DEADLINE_MAX: Key<Duration> = ("deadline_max", Time(1..=600 * SECOND), "\"60s\"");
    /// Maximum rate per second at which this node receives, and at which it sends, partitions during a ring change. It
    /// is throttled, to no less than 1/16, while over 1% of requests take more than twice the p99 latency from before
    /// the change. 0B disables the limit and the throttling. Default: 64MiB, which rises up to 256MiB while latency allows.
    TRANSFER_RATE: OptionalKey<u64> = ("transfer_rate", Size(Rate::Transfer.range()), "\"64MiB\"");

    /// Maximum value size.
    LIMITS_VALUE_BYTES: Key<usize> = ("limits.value_bytes", Size(1..=64 * MIB), "\"1MiB\"");
    /// Maximum open connections per listener.
    LIMITS_CONNECTIONS: Key<usize> = ("limits.connections", Number(1..=1_000_000), "4096");
    /// Maximum requests in flight; more are refused with 429. As many again are reserved for the buckets and tokens that
    /// have less than an equal share.
    LIMITS_REQUESTS: Key<usize> = ("limits.requests", Number(1..=1_000_000), "1024");
    /// Maximum key requests per second on this node; more are refused with 429. 0 disables the limit.
    LIMITS_RATE: Key<u32> = ("limits.rate", Number(0..=100_000_000), "0");
    /// Maximum key requests per second for each token on this node. 0 disables the limit.
    LIMITS_TOKEN_RATE: Key<u32> = ("limits.token_rate", Number(0..=100_000_000), "0");
    /// Maximum total size of request and response bodies in memory; further requests are refused with 503. An idle node
    /// always accepts one request of the maximum size. Default: derived from `memory`.
    LIMITS_BODIES: OptionalKey<u64> = ("limits.bodies", Size(MIB..=TIB), "\"256MiB\"");
    /// Timeout for receiving a request's headers.
    LIMITS_HEADER_TIMEOUT: Key<Duration> = ("limits.header_timeout", Time(100..=600 * SECOND), "\"10s\"");
    /// Timeout for receiving a request's body.
    LIMITS_BODY_TIMEOUT: Key<Duration> = ("limits.body_timeout", Time(100..=HOUR), "\"30s\"");
    /// Maximum size of a request's headers.
    LIMITS_HEADER_BYTES: Key<usize> = ("limits.header_bytes", Size(8_192..=MIB), "\"32KiB\"");
    /// Time that requests in flight get to finish during a graceful shutdown.
    LIMITS_SHUTDOWN: Key<Duration> = ("limits.shutdown", Time(100..=600 * SECOND), "\"8s\"");

    /// Maximum clock drift from the members' median; beyond it, a node refuses new writes.
    CLOCK_DRIFT_MAX: Key<Duration> = ("clock.drift_max", Time(10..=DAY), "\"60s\"");
    /// Clock drift at which a node logs a warning.
    CLOCK_DRIFT_WARN: Key<Duration> = ("clock.drift_warn", Time(1..=DAY), "\"1s\"");

    /// Maximum size of the hints stored for one node that is down; at most 64 KiB for a node in another region.
    HINTS_BYTES_PER_TARGET: Key<u64> = ("hints.bytes_per_target", Size(0..=TIB), "\"1GiB\"");
    /// Maximum age of a hint; older ones are dropped and counted.
    HINTS_AGE: Key<Duration> = ("hints.age", Time(SECOND..=30 * DAY), "\"3h\"");
    /// Maximum rate per second of hint delivery to one node. Default: 16MiB, which rises up to 256MiB while a replica is
    /// behind and clients' latency allows.
    HINTS_RATE: OptionalKey<u64> = ("hints.rate", Size(Rate::Hints.range()), "\"16MiB\"");

    /// Anti-entropy target: in an idle cluster, every replica is verified at least once within this time.
    ANTIENTROPY_AGE_TARGET: Key<Duration> = ("antientropy.age_target", Time(SECOND..=30 * DAY), "\"10m\"");
    /// Maximum rate per second at which anti-entropy reads and sends data. 0B disables the limit. Default: 16MiB, which
    /// rises up to 256MiB while a replica is behind and clients' latency allows.
    ANTIENTROPY_RATE: OptionalKey<u64> = ("antientropy.rate", Size(Rate::AntiEntropy.range()), "\"16MiB\"");
    /// Rate per second at which the audit rereads all data to find silent damage. 0B disables it. One pass takes at least
    /// six times `age_target`. Default: 1MiB, or more if a pass would take longer than a week.
    ANTIENTROPY_SCAN_RATE: OptionalKey<u64> = ("antientropy.scan_rate", Size(Rate::Scan.range()), "\"1MiB\"");

    /// Approximate interval between collections of a partition's tombstones and expired values. They are collected once
    /// older than `deadline_max` plus twice `clock.drift_max` (plus `queue.lifetime` if there is a queue), and only
    /// while the partition's replicas and fallback replicas are alive. An expired value that is still there two intervals
    /// later frees its space anyway. While a member's disk is full, the interval is at most 10s. 0s disables collection.
    /// All of these settings must match on every node.
    FLOOR_INTERVAL: Key<Duration> = ("floor.interval", Time(0..=30 * DAY), "\"30m\"");

    /// Time between gossip rounds. A member is marked down after 10 silent rounds, and 2 more for each doubling of the cluster beyond 4 nodes.
    GOSSIP_INTERVAL: Key<Duration> = ("gossip.interval", Time(10..=60 * SECOND), "\"100ms\"");

    /// Size of RocksDB's block cache. Default: derived from `memory`.
    STORAGE_BLOCK_CACHE: OptionalKey<u64> = ("storage.block_cache", Size(MIB..=TIB), "\"64MiB\"");
    /// Size of the in-memory cache of frequently read records. 0B disables it. Default: derived from `memory`.
    STORAGE_RECORD_CACHE: OptionalKey<u64> = ("storage.record_cache", Size(0..=TIB), "\"64MiB\"");
    /// Size of RocksDB's memtable. Each start reduces it by a random amount of up to 25%, so that replicas do not flush
    /// at the same time. Default: grows with the data, up to a size that is derived from `memory` and the free disk space.
    STORAGE_WRITE_BUFFER: OptionalKey<u64> = ("storage.write_buffer", Size(MIB..=16 * GIB), "\"32MiB\"");
    /// Minimum free disk space; below it, writes are refused. Default: derived from `memory` and the free disk space.
    STORAGE_RESERVE: OptionalKey<u64> = ("storage.reserve", Size(0..=TIB), "\"64MiB\"");

    /// Certificate chain of the HTTP and Redis listeners, which then serve TLS only. Reloaded when the file changes.
    TLS_CERT: OptionalKey<PathBuf> = ("tls.cert", kind::PATH, "\"pki/node-1.pem\"");
    /// Private key of `tls.cert`.
    TLS_KEY: OptionalKey<PathBuf> = ("tls.key", kind::PATH, "\"pki/node-1.key\"");

    /// Origins whose web pages may use the API; `*` allows all. Default: none.
    CORS_ORIGINS: OptionalKey<Vec<String>> = ("cors.origins", kind::ORIGINS, "[\"https://app.example\"]");

    /// URL of an OpenTelemetry collector that receives traces over OTLP/HTTP. `/v1/traces` is added if it is missing.
    /// Default: none, which disables the export.
    OTLP_ENDPOINT: OptionalKey<String> = ("otlp.endpoint", kind::HTTP_URL, "\"http://127.0.0.1:4318\"");
    /// Share of requests to export, from 0 to 1. A request with a `traceparent` follows its caller's decision instead.
    OTLP_SAMPLE: Key<u32> = ("otlp.sample", kind::MILLIONTHS, "0.01");
    /// Maximum traces per second that this node exports, whatever its callers ask for.
    OTLP_RATE: Key<u64> = ("otlp.rate", Number(1..=10_000), "500");
    /// CA certificates to trust for an https:// endpoint, instead of the system's.
    OTLP_CA: OptionalKey<PathBuf> = ("otlp.ca", kind::PATH, "\"collector-ca.pem\"");

    /// Address of a single Redis server to use as the read cache, with a database of its own. For Sentinel, set
    /// `cache.sentinels` instead. If neither is set, the cache is disabled.
    CACHE_REDIS: OptionalKey<String> = ("cache.redis", kind::HOST_PORT, "\"127.0.0.1:6379\"");
    /// Addresses of the Redis Sentinels that report the master.
    CACHE_SENTINELS: OptionalKey<Vec<String>> = ("cache.sentinels", kind::HOST_PORTS, "[\"127.0.0.1:26379\"]");
    /// Name of the master in Sentinel.
    CACHE_MASTER: Key<String> = ("cache.master", kind::NAME, "\"torc\"");
    /// Redis user name.
    CACHE_USER: OptionalKey<String> = ("cache.user", kind::NAME, "\"torc\"");
    /// File with the Redis password.
    CACHE_PASSWORD_FILE: OptionalKey<PathBuf> = ("cache.password_file", kind::PATH, "\"/run/secrets/redis\"");
    /// File with the Sentinel password, if there is one.
    CACHE_SENTINEL_PASSWORD_FILE: OptionalKey<PathBuf> =
        ("cache.sentinel_password_file", kind::PATH, "\"/run/secrets/sentinel\"");
    /// Connect to Redis and the sentinels with TLS.
    CACHE_TLS: Key<bool> = ("cache.tls", kind::FLAG, "false");
    /// CA certificates to trust instead of the system's. Implies `cache.tls`.
    CACHE_CA: OptionalKey<PathBuf> = ("cache.ca", kind::PATH, "\"cache-ca.pem\"");
    /// Maximum age of a cached value, which bounds staleness after a missed invalidation.
    CACHE_TTL: Key<Duration> = ("cache.ttl", Time(100..=DAY), "\"10s\"");
    /// Buckets whose reads may be served from the cache even without `r=one`. A read that explicitly requests more than
    /// one replica always bypasses it.
    CACHE_BUCKETS: OptionalKey<Vec<String>> = ("cache.buckets", kind::BUCKETS, "[\"default\"]");
    /// Maximum number of cached keys; beyond it, the least recently used are evicted.
    CACHE_KEYS: Key<u64> = ("cache.keys", Number(1..=1_000_000_000), "1000000");
    /// Redis memory use at which keys are evicted. Set Redis's own maxmemory slightly higher.
    CACHE_BYTES: Key<u64> = ("cache.bytes", Size(MIB..=TIB), "\"256MiB\"");
    /// Maximum size of a cached value.
    CACHE_VALUE_BYTES: Key<usize> = ("cache.value_bytes", Size(1..=16 * MIB), "\"64KiB\"");
    /// Redis timeout; after it, the request bypasses the cache.
    CACHE_BUDGET: Key<Duration> = ("cache.budget", Time(1..=SECOND), "\"2ms\"");

    /// RabbitMQ brokers for the write queue and the change feed; the first that responds is used. If unset, the queue
    /// is disabled.
    QUEUE_BROKERS: OptionalKey<Vec<String>> = ("queue.brokers", kind::HOST_PORTS, "[\"127.0.0.1:5672\"]");
    /// RabbitMQ virtual host; use one per cluster. Default: `/`.
    QUEUE_VHOST: OptionalKey<String> = ("queue.vhost", kind::NAME, "\"torc\"");
    /// RabbitMQ user name.
    QUEUE_USER: Key<String> = ("queue.user", kind::NAME, "\"guest\"");
    /// File with the RabbitMQ password. Default: RabbitMQ's default password, on loopback only.
    QUEUE_PASSWORD_FILE: OptionalKey<PathBuf> = ("queue.password_file", kind::PATH, "\"/run/secrets/rabbitmq\"");
    /// Connect to RabbitMQ with TLS.
    QUEUE_TLS: Key<bool> = ("queue.tls", kind::FLAG, "false");
    /// CA certificates to trust instead of the system's. Implies `queue.tls`.
    QUEUE_CA: OptionalKey<PathBuf> = ("queue.ca", kind::PATH, "\"queue-ca.pem\"");
    /// Maximum number of queued writes; more are refused with 503. Nodes count them once a second.
    QUEUE_LENGTH: Key<u64> = ("queue.length", Number(1..=100_000_000), "1000000");
    /// Maximum age of a queued write; an older one is not applied, and `/writes/{id}` no longer reports it. Must match
    /// on all nodes.
    QUEUE_LIFETIME: Key<Duration> = ("queue.lifetime", Time(SECOND..=30 * DAY), "\"1d\"");
    /// Publish every applied change to the topic exchange `torc.changes`.
    QUEUE_CHANGES: Key<bool> = ("queue.changes", kind::FLAG, "false");
    /// Maximum number of unpublished changes on this node; more are dropped, counted and reported as a gap.
    QUEUE_CHANGES_MAX: Key<u64> = ("queue.changes_max", Number(1..=1_000_000_000), "1000000");
}

/// Obsolete keys, each with the reason. They are ignored with a warning.
static RETIRED: &[(&str, &str)] = &[(
    "ring_changes_preview",
    "ring changes are always enabled; remove it from the configuration",
)];

/// Returns the reason that a key is obsolete, if it is.
pub(super) fn retired(name: &str) -> Option<&'static str> {
    RETIRED
        .iter()
        .find(|(key, _)| *key == name)
        .map(|(_, why)| *why)
}

/// Like `retired`, for the key's environment variable.
pub(super) fn retired_variable(variable: &str) -> Option<&'static str> {
    retired(&variable.strip_prefix("TORC_")?.to_ascii_lowercase())
}

/// Returns the name of the key, if it exists.
pub(super) fn find(name: &str) -> Option<&'static str> {
    KEYS.iter().map(|key| key.name).find(|known| *known == name)
}

/// Returns the name of the key that an environment variable overrides.
pub(super) fn find_variable(variable: &str) -> Option<&'static str> {
    let key = KEYS.iter().find(|key| key.variable() == variable)?;
    Some(key.name)
}

/// Whether `name` is a section.
pub(super) fn is_section(name: &str) -> bool {
    KEYS.iter()
        .any(|key| section(key.name) == name && !name.is_empty())
}

fn section(name: &str) -> &str {
    name.rsplit_once('.').map_or("", |(section, _)| section)
}

/// The known key that an unknown one was probably meant to be.
pub(super) fn nearest(unknown: &str) -> Option<&'static str> {
    let leaf = |name: &str| name.rsplit('.').next().unwrap_or_default().to_owned();
    let length = unknown.chars().count();
    // A name much longer than any key is not a typo.
    if length > 64 {
        return None;
    }
    let misplaced = KEYS.iter().find(|key| leaf(key.name) == leaf(unknown));
    let similar = KEYS
        .iter()
        .map(|key| (distance(unknown, key.name), key))
        .min_by_key(|(distance, _)| *distance)
        .filter(|(distance, _)| *distance <= (length / 3).max(2))
        .map(|(_, key)| key);
    misplaced.or(similar).map(|key| key.name)
}

/// Least number of characters to insert, remove or replace (Levenshtein 1966, by Wagner and Fischer's rows).
fn distance(left: &str, right: &str) -> usize {
    let right: Vec<char> = right.chars().collect();
    let mut row: Vec<usize> = (0..=right.len()).collect();
    for (i, l) in left.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, r) in right.iter().enumerate() {
            let replaced = diagonal + usize::from(l != *r);
            diagonal = row[j + 1];
            row[j + 1] = replaced.min(diagonal + 1).min(row[j] + 1);
        }
    }
    row.last().copied().unwrap_or_default()
}

/// Returns the documented defaults as a valid configuration file that is equivalent to an empty one.
#[must_use]
pub fn default_config() -> String {
    let mut text = String::from(
        "# torc.toml: all keys with their defaults.\n\
         # Environment variables (TORC_NAME, TORC_LIMITS_VALUE_BYTES, ...) override this file; \
         flags override both.\n\
         # Sizes and durations need units: \"64MiB\", \"250ms\".\n\
         # The log level is set only by environment: TORC_LOG=debug, or \
         TORC_LOG=torc_node=debug,info.\n",
    );
    let mut last = "";
    for key in KEYS {
        let section = section(key.name);
        if section != last {
            let _ = write!(text, "\n[{section}]\n");
            last = section;
        }
        let leaf = key.name.rsplit('.').next().unwrap_or_default();
        text.push('\n');
        for line in wrap(&format!("{}{}", key.doc, (key.range)())) {
            let _ = writeln!(text, "# {line}");
        }
        let comment = if key.has_default { "" } else { "# " };
        let _ = writeln!(text, "{comment}{leaf} = {}", key.literal);
    }
    text
}

fn wrap(text: &str) -> Vec<String> {
    const COLUMNS: usize = 98;
    let mut lines = vec![String::new()];
    for word in text.split_whitespace() {
        if lines
            .last()
            .is_some_and(|line| !line.is_empty() && line.len() + 1 + word.len() > COLUMNS)
        {
            lines.push(String::new());
        }
        if let Some(line) = lines.last_mut() {
            if !line.is_empty() {
                line.push(' ');
            }
            line.push_str(word);
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distances() {
        assert_eq!(distance("", "abc"), 3);
        assert_eq!(distance("kitten", "sitting"), 3);
        assert_eq!(distance("same", "same"), 0);
    }

    #[test]
    fn nearest_key_matches_only_typos() {
        assert_eq!(nearest("nmae"), Some("name"));
        assert_eq!(nearest("limit.value_bytes"), Some("limits.value_bytes"));
        assert_eq!(nearest("value_bytes"), Some("limits.value_bytes"));
        assert_eq!(nearest("storage.blockcache"), Some("storage.block_cache"));
        assert_eq!(nearest("completely_other"), None);
        assert_eq!(nearest(&"x".repeat(10_000)), None);
    }

    #[test]
    fn names_and_variables_are_unique() {
        let mut names: Vec<_> = KEYS.iter().map(|key| key.name).collect();
        let mut variables: Vec<_> = KEYS.iter().map(Entry::variable).collect();
        names.sort_unstable();
        variables.sort_unstable();
        names.dedup();
        variables.dedup();
        assert_eq!((names.len(), variables.len()), (KEYS.len(), KEYS.len()));
    }
}
