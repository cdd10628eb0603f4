//! The cluster configuration: members, buckets, current and target ring, under one version number.
//!
//! Invariant: a `Config` that passed [`Config::validate`] yields a ring on every node, and the same one.
//! `torc-protocol` implements agreement on it; this crate only defines the value. Most submodules define one of its
//! [sections](extensions), and [`change`] has its transitions.

pub(crate) mod address;
pub mod auth;
pub mod availability;
pub mod backups;
pub mod change;
pub mod change_log;
pub mod chosen_quorums;
pub mod clock;
pub mod extensions;
pub mod hint_holders;
pub mod holes;
pub mod layout;
pub mod log_history;
mod quorum;
pub mod quota;
pub mod rates;
pub mod read_only;
pub mod recovery;
pub mod region;
pub mod revisions;
pub mod secrets;
pub mod version;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::quorum::Quorum;
use crate::config::change::LastChange;
use crate::config::extensions::Extensions;
use crate::config::region::{Replicas, count_in, default_region};
use crate::config::version::{ClusterVersion, NotFinalized};
use crate::placement::next_tables::TableKeys;
use crate::placement::owner_table::{OWNERS_MAX, OwnerTable};
use crate::placement::token::PARTITION_BITS_MAX;

/// Identity of a node: generated at random when its data directory is created, and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u64);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl std::str::FromStr for NodeId {
    type Err = std::num::ParseIntError;

    fn from_str(s: &str) -> Result<Self, Self::Err> {
        u64::from_str_radix(s, 16).map(Self)
    }
}

/// Identity of a cluster, generated at bootstrap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub u64);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Identity of a bucket; never reused, so that a recreated bucket never sees old records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BucketId(pub u32);

/// Version of the configuration: 1 at bootstrap, then up by one with each agreed change.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ConfigVersion(pub u64);

/// The [`ConfigVersion`] that last changed the ring. Nodes never serve each other across ring versions.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct RingVersion(pub u64);

/// A member of the ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Identity.
    pub id: NodeId,
    /// Human-readable name, unique in the cluster: 1–64 bytes of `a-z A-Z 0-9 _ - .`.
    pub name: String,
    /// Failure domain. A key's replicas are spread over as many zones as possible.
    pub zone: String,
    /// Relative share of the ring, 1..=10,000; 100 is usual.
    pub weight: u32,
    /// Address for peers (QUIC), `host:port`.
    pub peer: String,
    /// Address of the data listener (HTTP), `host:port`.
    pub http: String,
    /// Its region, which is fixed when it joins.
    #[serde(skip, default = "default_region")]
    pub region: String,
}

/// Default weight of a member.
pub const WEIGHT_DEFAULT: u32 = 100;
/// Maximum weight of a member.
pub const WEIGHT_MAX: u32 = 10_000;
/// Maximum number of members.
pub const MEMBERS_MAX: usize = 1_000;
/// Maximum number of replicas of a key.
pub const REPLICAS_MAX: u8 = 16;
/// Maximum number of buckets.
pub const BUCKETS_MAX: usize = 1_000;

/// How concurrent writes of one key are resolved; cannot change once the bucket has keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ConflictMode {
    /// The highest (HLC, node id) wins.
    #[default]
    Lww,
    /// Concurrent values are all kept and handed to the client.
    Siblings,
    /// One consensus register per key.
    Linearizable,
}

/// Read repair mode: when a read writes the merged value back to replicas that differ.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReadRepair {
    /// Before responding, so later reads never return an older value.
    #[default]
    Blocking,
    /// After responding.
    Async,
    /// Never.
    Off,
}

/// A bucket and its defaults.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bucket {
    /// Identity, never reused.
    pub id: BucketId,
    /// 1–64 bytes of `a-z 0-9 _ -`.
    pub name: String,
    /// Replicas of each key, 1..=16.
    pub n: u8,
    /// Replicas that a read waits for.
    pub r: Quorum,
    /// Replicas that a write waits for.
    pub w: Quorum,
    /// Conflict resolution.
    pub conflict: ConflictMode,
    /// Default time to live, in milliseconds.
    pub ttl_ms: Option<u64>,
    /// Read repair.
    pub read_repair: ReadRepair,
    /// Whether the next nodes on the ring may act as fallbacks for dead replicas and count towards `w`.
    pub sloppy: bool,
    /// Replicas by region, whose total is `n`. If none are listed, all are in [`Config::first_region`].
    #[serde(skip)]
    pub replicas: Replicas,
}

/// Name of the bucket that exists from the start.
pub const DEFAULT_BUCKET: &str = "default";

impl Bucket {
    /// A bucket with the default settings: n = 3, r = w = quorum, `lww`, blocking read repair.
    #[must_use]
    pub fn new(id: BucketId, name: &str) -> Self {
        Self {
            id,
            name: name.to_owned(),
            n: 3,
            r: Quorum::Quorum,
            w: Quorum::Quorum,
            conflict: ConflictMode::Lww,
            ttl_ms: None,
            read_repair: ReadRepair::Blocking,
            sloppy: false,
            replicas: Replicas::default(),
        }
    }
}

/// Whether `name` is a valid bucket name: 1–64 bytes of `a-z 0-9 _ -`.
#[must_use]
pub fn is_bucket_name(name: &str) -> bool {
    (1..=64).contains(&name.len())
        && name
            .bytes()
            .all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-'))
}

/// Whether `name` is a valid node name: 1–64 bytes of `a-z A-Z 0-9 _ - .`.
#[must_use]
pub fn is_node_name(name: &str) -> bool {
    (1..=64).contains(&name.len())
        && name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-' | b'.'))
}

/// Key of the cluster's message authentication codes (causal contexts), generated at bootstrap. Never printed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub [u8; 32]);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// The cluster configuration at one version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Config {
    /// The cluster that it belongs to.
    pub cluster: ClusterId,
    /// Its version.
    pub version: ConfigVersion,
    /// The version that last changed the ring.
    pub ring_version: RingVersion,
    /// Seed of the token hash, generated at bootstrap.
    pub seed: u64,
    /// The secret generated at bootstrap. [`Self::signing_secret`] differs from it after a rotation.
    pub secret: Secret,
    /// Number of partitions as a power of two, fixed at bootstrap.
    pub partition_bits: u8,
    /// Members of the current ring, ordered by id.
    pub current: Vec<Member>,
    /// Members of the target ring, ordered by id. Set only during the joint phase of a ring change.
    pub target: Option<Vec<Member>>,
    /// Buckets whose n differs in the target ring, with the new n; ordered by id.
    pub target_n: Vec<(BucketId, u8)>,
    /// Dead current members that are not in the target ring. The ring change does not wait for them. Sorted.
    pub abandoned: Vec<NodeId>,
    /// How the last change of the ring ended.
    pub last_change: Option<LastChange>,
    /// Buckets, ordered by name.
    pub buckets: Vec<Bucket>,
    /// Id of the next bucket to be created.
    pub next_bucket: BucketId,
    /// Owners in the current ring, ordered by region and n. Where a bucket's n has no table, its owners are computed
    /// from the members.
    pub tables: Vec<OwnerTable>,
    /// Owners in the target ring, ordered by region and n; only while a change is in its joint phase.
    pub target_tables: Vec<OwnerTable>,
    /// Members that may have lost stored records and have not yet fetched them again. Sorted.
    pub recovering: Vec<NodeId>,
    /// The formats that members may use. The config codec encodes it and the extensions separately, so
    /// that a config at the base version keeps its bytes.
    #[serde(skip)]
    pub cluster_version: ClusterVersion,
    /// State of features that are newer than the base version.
    #[serde(skip)]
    pub extensions: Extensions,
    /// The region of the buckets that name none. The config codec encodes all region fields separately.
    #[serde(skip, default = "default_region")]
    pub first_region: String,
    /// Buckets whose [`Bucket::replicas`] differ in the target ring, with the new value; ordered by id.
    #[serde(skip)]
    pub target_regions: Vec<(BucketId, Replicas)>,
}

/// Why a configuration, or a part of one, is not valid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)] // the error messages document the variants
pub enum ConfigError {
    #[error("the configuration has no members")]
    NoMembers,
    #[error("the configuration has {count} members; the limit is {MEMBERS_MAX}")]
    TooManyMembers { count: usize },
    #[error("members are out of order or duplicated ({id})")]
    MembersOutOfOrder { id: NodeId },
    #[error("two members are named `{name}`; give each node its own --name")]
    DuplicateName { name: String },
    #[error("two members have the peer address {peer}; give each node its own --peer")]
    DuplicatePeer { peer: String },
    #[error("node name `{name}` is not 1-64 bytes of a-z A-Z 0-9 _ - .")]
    BadNodeName { name: String },
    #[error("weight {weight} is not between 1 and {WEIGHT_MAX}")]
    BadWeight { weight: u32 },
    #[error("bucket name `{name}` is not 1-64 bytes of a-z 0-9 _ -")]
    BadBucketName { name: String },
    #[error("buckets are out of order or duplicated (`{name}`)")]
    BucketsOutOfOrder { name: String },
    #[error("the configuration has {count} buckets; the limit is {BUCKETS_MAX}")]
    TooManyBuckets { count: usize },
    #[error("n = {n} is not between 1 and {REPLICAS_MAX}")]
    BadReplicas { n: u8 },
    #[error(
        "invalid quorum `{given}`: expected one, quorum, all, local, each, or a number from 1 to n"
    )]
    BadQuorum { given: String },
    #[error("partition_bits = {bits} is not between 0 and {PARTITION_BITS_MAX}")]
    BadPartitionBits { bits: u8 },
    #[error("the configuration describes a ring change, but is not in a joint phase")]
    NotJoint,
    #[error(
        "placement tables are not ordered by n, or list more than {OWNERS_MAX} replicas in total"
    )]
    TablesOutOfOrder,
    #[error("there is a placement table for n = {n}, but no bucket with that n")]
    TableWithoutBucket { n: u8 },
    #[error(
        "the placement table for n = {n} does not list the right number of distinct members for each partition"
    )]
    BadTable { n: u8 },
    #[error("the recovering nodes are out of order, or one of them is not a member")]
    BadRecovering,
    #[error("the ring version {ring} is above the config version {version}")]
    RingAheadOfConfig { ring: u64, version: u64 },
    #[error("cluster version {version} is not supported by this binary: install a newer one")]
    UnsupportedVersion { version: ClusterVersion },
    #[error(transparent)]
    NotFinalized(#[from] NotFinalized),
    #[error("invalid `{name}` in the configuration: {reason}")]
    BadSection { name: &'static str, reason: String },
    #[error("region name `{name}` is not 1-32 bytes of a-z 0-9 _ -")]
    BadRegionName { name: String },
    #[error("invalid replicas: {reason}")]
    BadRegionReplicas { reason: String },
    #[error("region `{region}` has no members; the regions are: {known}")]
    UnknownRegion { region: String, known: String },
    #[error(
        "region `{region}` has too few nodes ({nodes}) for {replicas} replicas: join more nodes, or lower the count"
    )]
    TooFewNodes {
        region: String,
        nodes: usize,
        replicas: u8,
    },
    #[error(
        "a `linearizable` bucket cannot use `local`: for local latency, keep its replicas in one region"
    )]
    LocalLinearizable,
}

impl Config {
    /// The first configuration of a cluster: `member` alone, and the bucket `default`.
    #[must_use]
    pub fn bootstrap(
        cluster: ClusterId,
        seeds: (u64, Secret),
        partition_bits: u8,
        member: Member,
    ) -> Self {
        let (seed, secret) = seeds;
        Self {
            cluster,
            version: ConfigVersion(1),
            ring_version: RingVersion(1),
            seed,
            secret,
            partition_bits,
            first_region: member.region.clone(),
            target_regions: Vec::new(),
            current: vec![member],
            target: None,
            target_n: Vec::new(),
            abandoned: Vec::new(),
            last_change: None,
            buckets: vec![Bucket::new(BucketId(1), DEFAULT_BUCKET)],
            next_bucket: BucketId(2),
            tables: Vec::new(),
            target_tables: Vec::new(),
            recovering: Vec::new(),
            cluster_version: ClusterVersion::BASE,
            extensions: Extensions::default(),
        }
    }

    /// The bucket of that name.
    #[must_use]
    pub fn bucket(&self, name: &str) -> Option<&Bucket> {
        let at = self
            .buckets
            .binary_search_by(|b| b.name.as_str().cmp(name))
            .ok()?;
        self.buckets.get(at)
    }

    /// The bucket with that id.
    #[must_use]
    pub fn bucket_by_id(&self, id: BucketId) -> Option<&Bucket> {
        self.buckets.iter().find(|b| b.id == id)
    }

    /// The member with that id, in the current ring or in the target.
    #[must_use]
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.all_members().find(|m| m.id == id)
    }

    /// Whether that node is a member of the current ring.
    #[must_use]
    pub fn is_current(&self, id: NodeId) -> bool {
        self.current.binary_search_by_key(&id, |m| m.id).is_ok()
    }

    /// Whether that member is recovering, and so may lack records that it had stored.
    #[must_use]
    pub fn recovers(&self, id: NodeId) -> bool {
        self.recovering.binary_search(&id).is_ok()
    }

    /// Members of the current ring, then those of the target that are not in it.
    pub fn all_members(&self) -> impl Iterator<Item = &Member> {
        let joining = self
            .target
            .iter()
            .flatten()
            .filter(|m| !self.is_current(m.id));
        self.current.iter().chain(joining)
    }

    /// Returns the next config, with `current` as its members (sorted here), a new ring version and computed owners.
    /// For tests and reports only: a real cluster changes members through a joint config ([`crate::config::change`]).
    #[must_use]
    pub fn with_members(&self, mut current: Vec<Member>) -> Self {
        current.sort_by_key(|m| m.id);
        let version = ConfigVersion(self.version.0 + 1);
        Self {
            version,
            ring_version: RingVersion(version.0),
            first_region: self.first_region_of(&current),
            target_regions: Vec::new(),
            current,
            target: None,
            target_n: Vec::new(),
            abandoned: Vec::new(),
            tables: Vec::new(),
            target_tables: Vec::new(),
            recovering: Vec::new(),
            ..self.clone()
        }
    }

    /// Checks the invariants that every node relies on.
    ///
    /// # Errors
    /// Names the violated rule.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.partition_bits > PARTITION_BITS_MAX {
            return Err(ConfigError::BadPartitionBits {
                bits: self.partition_bits,
            });
        }
        if self.ring_version.0 > self.version.0 {
            return Err(ConfigError::RingAheadOfConfig {
                ring: self.ring_version.0,
                version: self.version.0,
            });
        }
        // A member may move to the recorded address of another that has yet to report its new one.
        let unique_peers = !self.supports(crate::Feature::MembershipRepair);
        validate_members(&self.current, unique_peers)?;
        if let Some(target) = &self.target {
            validate_members(target, unique_peers)?;
        }
        self.validate_joint()?;
        let in_order = self.recovering.windows(2).all(|pair| pair[0] < pair[1]);
        if !in_order || self.recovering.iter().any(|&id| self.member(id).is_none()) {
            return Err(ConfigError::BadRecovering);
        }
        if self.buckets.len() > BUCKETS_MAX {
            return Err(ConfigError::TooManyBuckets {
                count: self.buckets.len(),
            });
        }
        for pair in self.buckets.windows(2) {
            if pair[0].name >= pair[1].name {
                return Err(ConfigError::BucketsOutOfOrder {
                    name: pair[1].name.clone(),
                });
            }
        }
        self.buckets.iter().try_for_each(validate_bucket)?;
        for bucket in &self.buckets {
            match bucket.conflict {
                ConflictMode::Lww => {}
                ConflictMode::Siblings => self.require(crate::Feature::Siblings)?,
                ConflictMode::Linearizable => self.require(crate::Feature::Linearizable)?,
            }
        }
        self.validate_regions()?;
        self.extensions.validate(self)?;
        self.validate_tables()
    }

    fn validate_tables(&self) -> Result<(), ConfigError> {
        let bits = self.partition_bits;
        let current = self.table_keys(Self::placement);
        validate_tables(&self.tables, &self.current, bits, &current)?;
        let (members, target) = (
            self.target.as_deref(),
            self.table_keys(Self::target_placement),
        );
        validate_tables(&self.target_tables, members.unwrap_or(&[]), bits, &target)
    }

    /// Checks the fields that are set only during a joint phase.
    fn validate_joint(&self) -> Result<(), ConfigError> {
        let outside = self.target.is_none();
        let empty = self.target_regions.is_empty()
            && self.target_n.is_empty()
            && self.abandoned.is_empty()
            && self.target_tables.is_empty();
        if outside && !empty {
            return Err(ConfigError::NotJoint);
        }
        let in_order = self.target_n.windows(2).all(|pair| pair[0].0 < pair[1].0)
            && self
                .target_regions
                .windows(2)
                .all(|pair| pair[0].0 < pair[1].0)
            && self.abandoned.windows(2).all(|pair| pair[0] < pair[1]);
        if !in_order {
            return Err(ConfigError::NotJoint);
        }
        for &(_, n) in &self.target_n {
            if n == 0 || n > REPLICAS_MAX {
                return Err(ConfigError::BadReplicas { n });
            }
        }
        Ok(())
    }
}

fn validate_members(members: &[Member], unique_peers: bool) -> Result<(), ConfigError> {
    if members.is_empty() {
        return Err(ConfigError::NoMembers);
    }
    if members.len() > MEMBERS_MAX {
        return Err(ConfigError::TooManyMembers {
            count: members.len(),
        });
    }
    for pair in members.windows(2) {
        if pair[0].id >= pair[1].id {
            return Err(ConfigError::MembersOutOfOrder { id: pair[1].id });
        }
    }
    let mut names: Vec<&str> = members.iter().map(|m| m.name.as_str()).collect();
    names.sort_unstable();
    if let Some(pair) = names.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(ConfigError::DuplicateName {
            name: pair[0].to_owned(),
        });
    }
    let mut peers: Vec<&str> = members.iter().map(|m| m.peer.as_str()).collect();
    peers.sort_unstable();
    if unique_peers && let Some(pair) = peers.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(ConfigError::DuplicatePeer {
            peer: pair[0].to_owned(),
        });
    }
    for member in members {
        if !is_node_name(&member.name) {
            return Err(ConfigError::BadNodeName {
                name: member.name.clone(),
            });
        }
        if member.weight == 0 || member.weight > WEIGHT_MAX {
            return Err(ConfigError::BadWeight {
                weight: member.weight,
            });
        }
    }
    Ok(())
}

fn validate_tables(
    tables: &[OwnerTable],
    members: &[Member],
    bits: u8,
    used: &TableKeys,
) -> Result<(), ConfigError> {
    let in_order = tables.windows(2).all(|pair| pair[0].key() < pair[1].key());
    let owners: usize = tables
        .iter()
        .map(|table| usize::from(table.n()) << bits)
        .sum();
    if !in_order || owners > OWNERS_MAX {
        return Err(ConfigError::TablesOutOfOrder);
    }
    for table in tables {
        let n = table.n();
        if !used.contains(&(table.region().to_owned(), n)) {
            return Err(ConfigError::TableWithoutBucket { n });
        }
        if table
            .unpack(count_in(members, table.region()), bits)
            .is_none()
        {
            return Err(ConfigError::BadTable { n });
        }
    }
    Ok(())
}

fn validate_bucket(bucket: &Bucket) -> Result<(), ConfigError> {
    if !is_bucket_name(&bucket.name) {
        return Err(ConfigError::BadBucketName {
            name: bucket.name.clone(),
        });
    }
    if bucket.n == 0 || bucket.n > REPLICAS_MAX {
        return Err(ConfigError::BadReplicas { n: bucket.n });
    }
    for quorum in [bucket.r, bucket.w] {
        if !quorum.fits(bucket.n) {
            return Err(ConfigError::BadQuorum {
                given: quorum.to_string(),
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64) -> Member {
        Member {
            id: NodeId(id),
            name: format!("node-{id}"),
            zone: "a".into(),
            weight: WEIGHT_DEFAULT,
            peer: format!("127.0.0.1:{}", 7000 + id),
            http: format!("127.0.0.1:{}", 8000 + id),
            region: crate::DEFAULT_REGION.to_owned(),
        }
    }

    #[test]
    fn bootstrap_config_has_default_bucket() {
        let config = Config::bootstrap(ClusterId(1), (7, Secret([0; 32])), 10, member(1));
        config.validate().expect("valid");
        assert_eq!(
            config.bucket(DEFAULT_BUCKET).map(|b| b.id),
            Some(BucketId(1))
        );
    }

    #[test]
    fn invalid_configs_are_rejected() {
        let config = Config::bootstrap(ClusterId(1), (7, Secret([0; 32])), 10, member(1));
        let mut twice = config.with_members(vec![member(2), member(1)]);
        twice.validate().expect("members are sorted");
        twice.current[1].name = "node-1".into();
        assert_eq!(
            twice.validate(),
            Err(ConfigError::DuplicateName {
                name: "node-1".into()
            })
        );
        let mut bits = config.clone();
        bits.partition_bits = 17;
        assert!(bits.validate().is_err());
        let mut none = config;
        none.current.clear();
        assert_eq!(none.validate(), Err(ConfigError::NoMembers));
    }

    #[test]
    fn quorums_parse_and_count() {
        assert_eq!("quorum".parse::<Quorum>(), Ok(Quorum::Quorum));
        assert_eq!("2".parse::<Quorum>(), Ok(Quorum::Count(2)));
        assert!("0".parse::<Quorum>().is_err());
        assert!("+1".parse::<Quorum>().is_err());
        assert!("two".parse::<Quorum>().is_err());
        assert_eq!(Quorum::Quorum.required(3), 2);
        assert_eq!(Quorum::Quorum.required(2), 2);
        assert_eq!(Quorum::All.required(3), 3);
        assert_eq!(Quorum::Count(3).required(1), 1);
    }
}
