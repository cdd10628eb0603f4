//! The ring as a node reports it (`GET /ring`), and the replicas of a key computed from it.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use torc_ring::config::Secret;
use torc_ring::{
    Bucket, BucketId, ClusterId, Config, ConfigError, ConfigVersion, DEFAULT_REGION, Member,
    NodeId, OwnerTable, Ring, RingVersion,
};
use utoipa::ToSchema;

use crate::api::{RingRegion, RingRegions};
use crate::text::Text;

/// The response of `GET /ring`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RingView {
    /// Identity of the cluster.
    #[serde(default)]
    pub cluster: String,
    /// Identity of the responding node.
    #[serde(default)]
    pub node: String,
    /// Version of the configuration.
    pub config_version: u64,
    /// Version of the configuration that last changed the ring.
    pub ring_version: u64,
    /// Number of partitions as a power of two.
    pub partition_bits: u8,
    /// Seed of the token hash. JSON carries it as 16 hexadecimal digits, because many languages round large numbers.
    #[serde(with = "hexadecimal")]
    pub token_seed: u64,
    /// Whether a ring change is running.
    #[serde(default)]
    pub changing: bool,
    /// Members of the current ring, and joining nodes.
    pub members: Vec<RingMember>,
    /// Buckets, in order of their names.
    #[serde(default)]
    pub buckets: Vec<RingBucket>,
    /// Replica placement by replica count. Without a table for a bucket's count, its placement is computed from the
    /// members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tables: Vec<RingTable>,
}

/// `GET /ring`, with its regions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RingReport {
    /// Members, buckets and versions.
    #[serde(flatten)]
    pub ring: RingView,
    /// The placement in each region.
    #[serde(flatten)]
    pub regions: RingRegions,
}

impl RingView {
    /// Returns the part of the ring that lies in `region`.
    pub(crate) fn within(&self, region: &RingRegion) -> Self {
        let mut part = self.clone();
        part.members.retain(|it| region.members.contains(&it.id));
        part.buckets.retain_mut(|bucket| {
            bucket.n = region.buckets.get(&bucket.name).copied().unwrap_or(0);
            bucket.n > 0
        });
        part.tables.clone_from(&region.tables);
        part
    }
}

/// The replica placement of all partitions for one replica count.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = OwnerTable)]
pub struct RingTable {
    /// Replicas of each key.
    pub n: u8,
    /// [`OwnerTable::as_bytes`] in base64; it indexes the members that are not joining, ordered by
    /// id.
    pub owners: String,
}

/// The ring's view of a bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RingBucket {
    /// Name.
    pub name: String,
    /// Identity.
    pub id: u32,
    /// Replicas of each key.
    pub n: u8,
}

/// A member of the ring.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = Member)]
pub struct RingMember {
    /// Identity, 16 hexadecimal digits.
    pub id: String,
    /// Node name.
    pub name: String,
    /// Failure domain.
    pub zone: String,
    /// Relative share.
    pub weight: u32,
    /// Share of all replicas, 0 to 1.
    #[serde(default)]
    #[schema(required)]
    pub share: f64,
    /// Peer listener, `host:port`.
    pub peer: String,
    /// Data listener, `host:port`.
    pub http: String,
    /// Whether the responding node considers it alive.
    #[serde(default)]
    #[schema(required)]
    pub alive: bool,
    /// `member`, `joining`, `leaving` or `recovering`.
    #[serde(default = "member")]
    #[schema(required)]
    pub state: String,
}

fn member() -> String {
    "member".to_owned()
}

/// The replicas of a key, from `GET /ring/owners`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OwnersView {
    /// Bucket.
    pub bucket: String,
    /// The key, as text or base64.
    pub key: String,
    /// `base64` if the key is base64-encoded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encoding: Option<String>,
    /// The bucket's replica count.
    pub n: u8,
    /// The key's token (position on the ring), 16 hexadecimal digits.
    pub token: String,
    /// The key's partition.
    pub partition: u32,
    /// The replicas, in order of preference.
    pub owners: Vec<Owner>,
    /// Fallback nodes for a sloppy quorum, in order of preference.
    #[serde(default)]
    #[schema(required)]
    pub stand_ins: Vec<Owner>,
}

/// A replica or fallback node of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Owner {
    /// Identity, 16 hexadecimal digits.
    pub id: String,
    /// Node name.
    #[schema(required)]
    pub name: Option<String>,
    /// Data listener, `host:port`.
    #[schema(required)]
    pub http: Option<String>,
    /// Failure domain.
    #[schema(required)]
    pub zone: Option<String>,
    /// Whether the responding node considers it alive.
    pub alive: bool,
}

/// The state of a key on each replica, from `GET /ring/verify`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Verified)]
pub struct VerifyView {
    /// Bucket.
    pub bucket: String,
    /// The key, as text or base64.
    pub key: String,
    /// `base64` if the key is base64-encoded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encoding: Option<String>,
    /// The bucket's replica count.
    pub n: u8,
    /// The key's partition.
    pub partition: u32,
    /// Whether all replicas responded with the same state.
    pub agree: bool,
    /// The replicas in order of preference, followed by those of the target ring during a change.
    pub owners: Vec<CopyView>,
}

/// The state of a key on one replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Copy)]
pub struct CopyView {
    /// The replica's node.
    #[serde(flatten)]
    pub owner: Owner,
    /// `holds`, `nothing`, `silent`, or the reason why it refused.
    pub answer: String,
    /// Timestamp and node of the stored write, which may be a tombstone.
    #[schema(required)]
    pub version: Option<String>,
    /// Hash of the content, 16 hexadecimal digits.
    #[schema(required)]
    pub hash: Option<String>,
    /// Its floor: the time up to which it has collected tombstones, in microseconds since 1970;
    /// null if none.
    #[serde(default)]
    pub floor_micros: Option<u64>,
}

impl VerifyView {
    /// Returns the key with its encoding.
    #[must_use]
    pub fn key(&self) -> Text {
        Text::from_json(self.key.clone(), self.encoding.as_deref())
    }
}

impl OwnersView {
    /// Returns the key with its encoding.
    #[must_use]
    pub fn key(&self) -> Text {
        Text::from_json(self.key.clone(), self.encoding.as_deref())
    }
}

mod hexadecimal {
    use serde::{Deserialize, Deserializer, Serializer};

    // serde passes the field by reference.
    #[allow(clippy::trivially_copy_pass_by_ref)]
    pub(super) fn serialize<S: Serializer>(number: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{number:016x}"))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
        let text = String::deserialize(deserializer)?;
        u64::from_str_radix(&text, 16).map_err(serde::de::Error::custom)
    }
}

/// The ring with its placement tables.
#[derive(Debug)]
pub(crate) struct Routes {
    config: Config,
    ring: Ring,
}

impl Routes {
    /// Computes the tables as every node does.
    pub(crate) fn compute(view: &RingView) -> Result<Self, ConfigError> {
        let member = |member: &RingMember| Member {
            id: member.id.parse().unwrap_or(NodeId(0)),
            name: member.name.clone(),
            region: DEFAULT_REGION.to_owned(),
            zone: member.zone.clone(),
            weight: member.weight,
            peer: member.peer.clone(),
            http: member.http.clone(),
        };
        let serves = |member: &&RingMember| member.state != "joining";
        let mut current: Vec<Member> = view.members.iter().filter(serves).map(member).collect();
        current.sort_by_key(|member| member.id);
        let mut buckets: Vec<Bucket> = view
            .buckets
            .iter()
            .map(|bucket| Bucket {
                n: bucket.n,
                ..Bucket::new(BucketId(bucket.id), &bucket.name)
            })
            .collect();
        buckets.sort_by(|a, b| a.name.cmp(&b.name));
        let table = |table: &RingTable| match STANDARD.decode(&table.owners) {
            Ok(bytes) => Ok(OwnerTable::from_bytes(table.n, bytes)),
            Err(_) => Err(ConfigError::BadTable { n: table.n }),
        };
        let tables: Result<Vec<OwnerTable>, ConfigError> = view.tables.iter().map(table).collect();
        let config = Config {
            // Neither affects placement.
            cluster: ClusterId(0),
            secret: Secret([0; 32]),
            version: ConfigVersion(view.config_version),
            ring_version: RingVersion(view.ring_version),
            seed: view.token_seed,
            partition_bits: view.partition_bits,
            current,
            target: None,
            target_n: Vec::new(),
            first_region: DEFAULT_REGION.to_owned(),
            target_regions: Vec::new(),
            abandoned: Vec::new(),
            last_change: None,
            next_bucket: BucketId(u32::MAX),
            buckets,
            tables: tables?,
            target_tables: Vec::new(),
            recovering: Vec::new(),
            cluster_version: torc_ring::ClusterVersion::LATEST,
            extensions: torc_ring::Extensions::default(),
        };
        config.validate()?;
        let ring = Ring::compute(&config);
        Ok(Self { config, ring })
    }

    /// Applies each bucket's `colocate` setting, by bucket id.
    pub(crate) fn colocated(mut self, buckets: impl Iterator<Item = (u32, u8)>) -> Self {
        let before = self.config.extensions.clone();
        for (id, colocate) in buckets {
            self.config
                .set_initial_layout(BucketId(id), Some(false), colocate);
        }
        if self.config.extensions != before {
            self.ring = Ring::compute(&self.config);
        }
        self
    }

    pub(crate) fn config(&self) -> &Config {
        &self.config
    }

    pub(crate) fn ring(&self) -> &Ring {
        &self.ring
    }

    /// Returns the data addresses of a key's replicas in order of preference; none for an unknown bucket.
    pub(crate) fn owners(&self, bucket: &str, key: &[u8]) -> Vec<&str> {
        let Some(bucket) = self.config.bucket(bucket) else {
            return Vec::new();
        };
        let partition = self.ring.partition(self.ring.token(bucket.id, key));
        let owners = self.ring.owners(bucket.n, partition);
        owners
            .iter()
            .filter_map(|id| self.config.member(*id))
            .map(|member| member.http.as_str())
            .collect()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn view(members: u64) -> RingView {
        RingView {
            config_version: 3,
            ring_version: 3,
            partition_bits: 6,
            token_seed: u64::MAX,
            cluster: "c".into(),
            node: format!("{:016x}", 1),
            changing: false,
            tables: Vec::new(),
            buckets: vec![RingBucket {
                name: "default".into(),
                id: 1,
                n: 3,
            }],
            members: (1..=members)
                .map(|id| RingMember {
                    id: format!("{id:016x}"),
                    name: format!("node-{id}"),
                    zone: "a".into(),
                    weight: 100,
                    http: format!("127.0.0.1:{}", 8080 + id),
                    peer: format!("127.0.0.1:{}", 7080 + id),
                    alive: true,
                    share: 0.2,
                    state: "member".into(),
                })
                .collect(),
        }
    }

    #[test]
    fn replicas_match_those_that_nodes_compute() {
        let view = view(5);
        let routes = Routes::compute(&view).expect("valid");
        let owners = routes.owners("default", b"hello");
        let token = torc_ring::Token::of(u64::MAX, BucketId(1), b"hello");
        let expected: Vec<String> = routes
            .ring()
            .owners(3, token.partition(6))
            .iter()
            .map(|id| format!("127.0.0.1:{}", 8080 + id.0))
            .collect();
        assert_eq!(owners, expected);
        assert_eq!(owners.len(), 3);
        assert!(routes.owners("other", b"hello").is_empty());
    }

    #[test]
    fn stored_tables_override_computed_placement() {
        let mut view = view(5);
        let computed = Routes::compute(&view).expect("valid");
        let ring = computed
            .config()
            .regrouped(computed.config().current.clone());
        let written = Ring::compute(&ring);
        view.tables = vec![RingTable {
            n: 3,
            owners: STANDARD.encode(ring.tables[0].as_bytes()),
        }];
        let json = serde_json::to_string(&view).expect("json");
        let view: RingView = serde_json::from_str(&json).expect("read");
        let routes = Routes::compute(&view).expect("valid");
        let partitions = || (0..64).map(torc_ring::PartitionId);
        assert!(partitions().all(|p| routes.ring().owners(3, p) == written.owners(3, p)));
        assert!(partitions().any(|p| routes.ring().owners(3, p) != computed.ring().owners(3, p)));
        let mut broken = view.clone();
        broken.tables[0].owners = "no base64!".into();
        assert!(Routes::compute(&broken).is_err());
        broken.tables[0].owners = STANDARD.encode([0; 72]);
        assert!(Routes::compute(&broken).is_err());
    }

    #[test]
    fn invalid_ring_is_rejected() {
        let mut broken = view(2);
        broken.members[0].id = "not hexadecimal".into();
        broken.members[1].id = "neither".into();
        assert!(Routes::compute(&broken).is_err());
        broken = view(2);
        broken.partition_bits = 40;
        assert!(Routes::compute(&broken).is_err());
        broken.members.clear();
        assert!(Routes::compute(&broken).is_err());
    }

    #[test]
    fn a_seed_survives_json() {
        let json = serde_json::to_string(&view(1)).expect("json");
        assert!(
            json.contains(r#""token_seed":"ffffffffffffffff""#),
            "{json}"
        );
        let read: RingView = serde_json::from_str(&json).expect("read");
        assert_eq!(read, view(1));
    }

    #[test]
    fn joining_node_holds_no_replicas() {
        let mut joining = view(4);
        joining.members[3].state = "joining".into();
        let routes = Routes::compute(&joining).expect("valid");
        assert_eq!(routes.config().current.len(), 3);
    }
}
