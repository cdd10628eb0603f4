//! The table of all keys: name, type and range, default, description. File, environment and flag parsing, error
//! messages and the documented defaults all derive from it, so they cannot diverge.

use std::fmt::Write as _;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::units::{format_duration, format_size};

/// The type of a key's value.
#[derive(Clone, Debug)]
pub(super) enum Kind {
    /// 1–64 bytes of `a-z A-Z 0-9 _ - .`.
    Name,
    /// The name of a region.
    Region,
    /// A path.
    Path,
    /// `IP:port`.
    Socket,
    /// `host:port`.
    HostPort,
    /// Several `host:port`.
    HostPorts,
    /// Several names of buckets.
    Buckets,
    /// Several web origins.
    Origins,
    /// `true` or `false`.
    Flag,
    /// A whole number.
    Number(RangeInclusive<u64>),
    /// `auto` or a power of two up to this.
    AutoOrPower(u64),
    /// A size with a unit, in bytes.
    Size(RangeInclusive<u64>),
    /// A duration with a unit, in milliseconds.
    Time(RangeInclusive<u64>),
    /// One of these words.
    Word(&'static [&'static str]),
}

impl Kind {
    /// Describes the valid values, for "... is not {this}".
    pub(super) fn expected(&self) -> String {
        match self {
            Self::Name => "a name of 1-64 bytes of a-z A-Z 0-9 _ - .".to_owned(),
            Self::Region => "a name of 1-32 bytes of a-z 0-9 _ -".to_owned(),
            Self::Path => "a path".to_owned(),
            Self::Socket => {
                "an IP:PORT address with a nonzero port, such as \"127.0.0.1:8081\"".to_owned()
            }
            Self::HostPort => "a HOST:PORT address, such as \"node-1.example:7081\"".to_owned(),
            Self::HostPorts => {
                "a list of 1-100 HOST:PORT addresses, such as [\"127.0.0.1:7081\"]".to_owned()
            }
            Self::Buckets => "a list of 1-100 bucket names, such as [\"default\"]".to_owned(),
            Self::Origins => {
                "a list of origins without a path, such as [\"https://app.example\"]".to_owned()
            }
            Self::Flag => "true or false".to_owned(),
            Self::Number(range) => {
                format!("an integer from {} to {}", range.start(), range.end())
            }
            Self::AutoOrPower(max) => format!("\"auto\" or a power of two from 1 to {max}"),
            Self::Size(range) => format!(
                "a size from {} to {} with a unit (B, KiB, MiB, GiB, TiB), such as \"64MiB\"",
                format_size(*range.start()),
                format_size(*range.end())
            ),
            Self::Time(range) => {
                let show = |millis: &u64| format_duration(Duration::from_millis(*millis));
                format!(
                    "a duration from {} to {} with a unit (ms, s, m, h, d), such as \"250ms\"",
                    show(range.start()),
                    show(range.end())
                )
            }
            Self::Word(words) => format!("one of {}", words.join(", ")),
        }
    }

    /// Describes the range for the documented defaults; empty if the default is self-explanatory.
    fn range(&self) -> String {
        let show = |millis: &u64| format_duration(Duration::from_millis(*millis));
        match self {
            Self::Number(range) => format!(" Range: {} to {}.", range.start(), range.end()),
            Self::Size(range) => format!(
                " Range: {} to {}.",
                format_size(*range.start()),
                format_size(*range.end())
            ),
            Self::Time(range) => {
                format!(" Range: {} to {}.", show(range.start()), show(range.end()))
            }
            Self::Word(words) => format!(" One of: {}.", words.join(", ")),
            _ => String::new(),
        }
    }
}

/// One key.
#[derive(Debug)]
pub(super) struct Key {
    /// Name with its section, `limits.value_bytes`.
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    /// Default as written in a file, including quotes; `None` if there is none.
    pub(super) default: Option<&'static str>,
    /// An example for a key without a default.
    example: &'static str,
    /// Description, in complete sentences.
    doc: &'static str,
}

impl Key {
    /// Name of the environment variable that overrides it.
    pub(super) fn variable(&self) -> String {
        format!("TORC_{}", self.name.replace('.', "_").to_ascii_uppercase())
    }
}

pub(super) const fn key(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    doc: &'static str,
) -> Key {
    Key {
        name,
        kind,
        default: Some(default),
        example: "",
        doc,
    }
}

pub(super) const fn optional(
    name: &'static str,
    kind: Kind,
    example: &'static str,
    doc: &'static str,
) -> Key {
    Key {
        name,
        kind,
        default: None,
        example,
        doc,
    }
}

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;
const SECOND: u64 = 1_000;
const HOUR: u64 = 3_600_000;

/// Valid values of `durability`.
pub(super) const DURABILITIES: &[&str] = &["fsync", "interval", "os"];

/// All keys, sections together, in the order in which they are documented.
pub(super) static KEYS: &[Key] = &[
    key(
        "name",
        Kind::Name,
        "\"node-1\"",
        "Node name, unique in the cluster.",
    ),
    key(
        "data",
        Kind::Path,
        "\"torc-data\"",
        "Data directory; created if missing.",
    ),
    key(
        "http",
        Kind::Socket,
        "\"127.0.0.1:8081\"",
        "Data listener: keys, health.",
    ),
    key(
        "admin",
        Kind::Socket,
        "\"127.0.0.1:9081\"",
        "Admin listener: ring, buckets, metrics.",
    ),
    key(
        "peer",
        Kind::Socket,
        "\"127.0.0.1:7081\"",
        "Peer listener: QUIC over UDP.",
    ),
    optional(
        "resp",
        Kind::Socket,
        "\"127.0.0.1:6379\"",
        "Redis protocol listener. Default: none.",
    ),
    optional(
        "resp_buckets",
        Kind::Buckets,
        "[\"sessions\", \"cache\"]",
        "Buckets of the Redis database numbers 0, 1 and so on; use the same list on every node. \
         Default: the bucket `default`.",
    ),
    optional(
        "advertise_http",
        Kind::HostPort,
        "\"node-1.example:8081\"",
        "Address of `http` to advertise to clients. Default: `http`.",
    ),
    optional(
        "advertise_peer",
        Kind::HostPort,
        "\"node-1.example:7081\"",
        "Address of `peer` to advertise to other nodes. Default: `peer`.",
    ),
    optional(
        "region",
        Kind::Region,
        "\"eu\"",
        "The site that this node runs in; fixed when it joins. Default: `default`.",
    ),
    key(
        "zone",
        Kind::Name,
        "\"default\"",
        "Failure domain: the replicas of a key are placed in distinct zones.",
    ),
    key(
        "weight",
        Kind::Number(1..=10_000),
        "100",
        "Relative share of the ring.",
    ),
    key(
        "bootstrap",
        Kind::Flag,
        "false",
        "Create a new cluster with this node as its first member. A data directory that already \
         belongs to a cluster needs neither this nor `join`.",
    ),
    optional(
        "join",
        Kind::HostPorts,
        "[\"127.0.0.1:7081\"]",
        "Peer addresses of the cluster to join. If the cluster holds data, this node receives its \
         share before it counts toward quorums.",
    ),
    optional(
        "replace",
        Kind::Name,
        "\"node-3\"",
        "Name or id of a dead member to replace; requires `join`. One ring change removes the \
         member and moves its share to this node. Ignored once this node is a member.",
    ),
    optional(
        "pki",
        Kind::Path,
        "\"pki\"",
        "Directory with the cluster's CA certificate and this node's certificate and key. \
         Default: a development CA, created once per user, for loopback only.",
    ),
    key(
        "durability",
        Kind::Word(DURABILITIES),
        "\"fsync\"",
        "When a write counts as durable: after the WAL is synced (fsync), after it is written \
         with an fsync due within `durability_interval` (interval), or after it is handed to the \
         operating system (os).",
    ),
    key(
        "durability_interval",
        Kind::Time(1..=60 * SECOND),
        "\"100ms\"",
        "Time between fsyncs with `durability` = `interval`.",
    ),
    optional(
        "admin_token_file",
        Kind::Path,
        "\"admin.token\"",
        "File with the secret of an admin token. At bootstrap it enables authentication. Later it \
         adds the token, unless it was revoked.",
    ),
    key(
        "legacy_api",
        Kind::Flag,
        "false",
        "Serve the legacy API's responses on the data listener. Also serves /metrics there, and \
         makes `*` the default of `cors.origins`.",
    ),
    key(
        "insecure",
        Kind::Flag,
        "false",
        "Allow non-loopback listeners while authentication is disabled. Anyone who can reach them \
         can then read and write every key.",
    ),
    key(
        "top",
        Kind::Flag,
        "true",
        "Record the busiest keys and the slowest operations in memory, for `torc top` and the \
         console.",
    ),
    key(
        "partition_bits",
        Kind::Number(0..=16),
        "10",
        "Number of partitions as a power of two. Set at bootstrap and cannot be changed.",
    ),
    key(
        "shards",
        Kind::AutoOrPower(32),
        "\"auto\"",
        "Number of shards that divide a node's partitions, a power of two up to 32. `auto` is one \
         per two cores, rounded up, which leaves the other cores for networking.",
    ),
    optional(
        "memory",
        Kind::Size(super::memory::MIN..=super::memory::MAX),
        "\"4GiB\"",
        "Memory budget for caches, memtables and buffers. Default: half of the cgroup limit or of the machine's RAM.",
    ),
    key(
        "deadline",
        Kind::Time(1..=600 * SECOND),
        "\"2s\"",
        "Default request deadline.",
    ),
    key(
        "deadline_max",
        Kind::Time(1..=600 * SECOND),
        "\"60s\"",
        "Maximum deadline that a request may specify.",
    ),
    key(
        "transfer_rate",
        Kind::Size(0..=100 * GIB),
        "\"64MiB\"",
        "Maximum rate per second at which this node receives, and at which it sends, partitions \
         during a ring change. It is throttled, to no less than 1/128, while over 1% of requests \
         take more than twice the p99 latency from before the change. 0B disables the limit and \
         the throttling.",
    ),
    key(
        "limits.value_bytes",
        Kind::Size(1..=64 * MIB),
        "\"1MiB\"",
        "Maximum value size.",
    ),
    key(
        "limits.connections",
        Kind::Number(1..=1_000_000),
        "4096",
        "Maximum open connections per listener.",
    ),
    key(
        "limits.requests",
        Kind::Number(1..=1_000_000),
        "1024",
        "Maximum requests in flight; more are refused with 429.",
    ),
    key(
        "limits.rate",
        Kind::Number(0..=100_000_000),
        "0",
        "Maximum key requests per second on this node; more are refused with 429. 0 disables the limit.",
    ),
    key(
        "limits.token_rate",
        Kind::Number(0..=100_000_000),
        "0",
        "Maximum key requests per second for each token on this node. 0 disables the limit.",
    ),
    optional(
        "limits.bodies",
        Kind::Size(MIB..=TIB),
        "\"256MiB\"",
        "Maximum total size of request and response bodies in memory; further requests are \
         refused with 503. An idle node always accepts one request of the maximum size. Default: \
         derived from `memory`.",
    ),
    key(
        "limits.header_timeout",
        Kind::Time(100..=600 * SECOND),
        "\"10s\"",
        "Timeout for receiving a request's headers.",
    ),
    key(
        "limits.body_timeout",
        Kind::Time(100..=HOUR),
        "\"30s\"",
        "Timeout for receiving a request's body.",
    ),
    key(
        "limits.header_bytes",
        Kind::Size(8_192..=MIB),
        "\"32KiB\"",
        "Maximum size of a request's headers.",
    ),
    key(
        "limits.shutdown",
        Kind::Time(100..=600 * SECOND),
        "\"8s\"",
        "Time that requests in flight get to finish during a graceful shutdown.",
    ),
    key(
        "clock.drift_max",
        Kind::Time(10..=24 * HOUR),
        "\"60s\"",
        "Maximum clock drift from the members' median; beyond it, a node refuses new writes.",
    ),
    key(
        "clock.drift_warn",
        Kind::Time(1..=24 * HOUR),
        "\"1s\"",
        "Clock drift at which a node logs a warning.",
    ),
    key(
        "hints.bytes_per_target",
        Kind::Size(0..=TIB),
        "\"1GiB\"",
        "Maximum size of the hints stored for one node that is down.",
    ),
    key(
        "hints.age",
        Kind::Time(SECOND..=30 * 24 * HOUR),
        "\"3h\"",
        "Maximum age of a hint; older ones are dropped and counted.",
    ),
    key(
        "hints.rate",
        Kind::Size(1_024..=100 * GIB),
        "\"16MiB\"",
        "Maximum rate per second of hint delivery to one node.",
    ),
    key(
        "antientropy.age_target",
        Kind::Time(SECOND..=30 * 24 * HOUR),
        "\"10m\"",
        "Anti-entropy target: in an idle cluster, every replica is verified at least once within \
         this time.",
    ),
    key(
        "antientropy.rate",
        Kind::Size(0..=100 * GIB),
        "\"16MiB\"",
        "Maximum rate per second at which anti-entropy reads and sends data. 0B disables the limit.",
    ),
    key(
        "antientropy.scan_rate",
        Kind::Size(0..=100 * GIB),
        "\"1MiB\"",
        "Rate per second at which all data is re-read to detect disk corruption. 0B disables \
         scrubbing. One pass takes at least six times `age_target`.",
    ),
    key(
        "floor.interval",
        Kind::Time(0..=30 * 24 * HOUR),
        "\"30m\"",
        "Approximate interval between collections of a partition's tombstones and expired values. \
         They are collected once older than `deadline_max` plus twice `clock.drift_max` (plus \
         `queue.lifetime` if there is a queue), and only while all members are alive. While a \
         member's disk is full, the interval is at most 10s. 0s disables collection. All of these \
         settings must match on every node.",
    ),
    key(
        "gossip.interval",
        Kind::Time(10..=60 * SECOND),
        "\"100ms\"",
        "Time between gossip rounds.",
    ),
    optional(
        "storage.block_cache",
        Kind::Size(MIB..=TIB),
        "\"64MiB\"",
        "Size of RocksDB's block cache. Default: derived from `memory`.",
    ),
    optional(
        "storage.record_cache",
        Kind::Size(0..=TIB),
        "\"64MiB\"",
        "Size of the in-memory cache of frequently read records. 0B disables it. Default: derived \
         from `memory`.",
    ),
    optional(
        "storage.write_buffer",
        Kind::Size(MIB..=16 * GIB),
        "\"32MiB\"",
        "Size of RocksDB's memtable. Each start reduces it by a random amount of up to 25%, so \
         that replicas do not flush at the same time. Default: derived from `memory` and the \
         free disk space.",
    ),
    optional(
        "storage.reserve",
        Kind::Size(0..=TIB),
        "\"64MiB\"",
        "Minimum free disk space; below it, writes are refused. Default: derived from `memory` and \
         the free disk space.",
    ),
];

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

/// The keys of the node, then those of its side services.
fn all() -> impl Iterator<Item = &'static Key> {
    KEYS.iter()
        .chain(super::security::KEYS)
        .chain(super::side::KEYS)
}

/// The key of that name.
pub(super) fn find(name: &str) -> Option<&'static Key> {
    all().find(|key| key.name == name)
}

/// The key that an environment variable overrides.
pub(super) fn find_variable(variable: &str) -> Option<&'static Key> {
    all().find(|key| key.variable() == variable)
}

/// Whether `name` is a section.
pub(super) fn is_section(name: &str) -> bool {
    all().any(|key| section(key.name) == name && !name.is_empty())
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
    let misplaced = all().find(|key| leaf(key.name) == leaf(unknown));
    let similar = all()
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
    for key in all() {
        let section = section(key.name);
        if section != last {
            let _ = write!(text, "\n[{section}]\n");
            last = section;
        }
        let leaf = key.name.rsplit('.').next().unwrap_or_default();
        text.push('\n');
        for line in wrap(&format!("{}{}", key.doc, key.kind.range())) {
            let _ = writeln!(text, "# {line}");
        }
        let _ = match key.default {
            Some(default) => writeln!(text, "{leaf} = {default}"),
            None => writeln!(text, "# {leaf} = {}", key.example),
        };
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
        let mut names: Vec<_> = all().map(|key| key.name).collect();
        let mut variables: Vec<_> = all().map(Key::variable).collect();
        names.sort_unstable();
        variables.sort_unstable();
        names.dedup();
        variables.dedup();
        assert_eq!(
            (names.len(), variables.len()),
            (all().count(), all().count())
        );
    }
}
