//! Buckets and their settings.

use serde::{Deserialize, Serialize};
use torc_ring::{ConfigError, ConflictMode, Quorum, ReadRepair};
use utoipa::ToSchema;

use crate::{BucketView, RingBucket};

/// A bucket as the ring lists it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BucketBrief {
    /// Name, identity and replica count.
    #[serde(flatten)]
    pub bucket: RingBucket,
    /// How concurrent writes are resolved.
    pub conflict: String,
    /// Whether replicas keep an index for scans in byte order.
    #[serde(default)]
    pub ordered: bool,
    /// Leading `/`-separated segments of a key that choose its partition; 0 for the whole key.
    #[serde(default)]
    pub colocate: u8,
}

/// A bucket.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Bucket {
    /// Its settings.
    #[serde(flatten)]
    pub settings: BucketView,
    /// Whether replicas keep an index for scans in byte order.
    #[serde(default)]
    pub ordered: bool,
    /// Leading `/`-separated segments of a key that choose its partition; 0 for the whole key.
    #[serde(default)]
    pub colocate: u8,
    /// Only from `GET /buckets/{bucket}`: how much of the index is built, if the replicas respond.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub index_percent: Option<u8>,
    /// In a `linearizable` bucket, new revisions are above this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision_floor: Option<u64>,
    /// Microseconds by which revisions run ahead of the clock, if clocks were ever set back.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision_offset: Option<u64>,
}

/// A completed backup.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BackupReport {
    /// The buckets that it holds.
    pub buckets: Vec<String>,
}

/// All buckets.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Buckets {
    /// The buckets, by name.
    pub buckets: Vec<Bucket>,
}

/// Settings to change. Omitted ones keep their value or get their default. A `GET` response may be sent back.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = BucketSettings)]
pub struct BucketRequest {
    /// Must equal the name in the path.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Ignored.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u32>)]
    pub id: Option<serde_json::Value>,
    /// Replicas of each key.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 16)]
    pub n: Option<u8>,
    /// Replicas that a read waits for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub r: Option<QuorumSetting>,
    /// Replicas that a write waits for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub w: Option<QuorumSetting>,
    /// How concurrent writes are resolved.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, pattern = "^(lww|siblings|linearizable)$")]
    pub conflict: Option<ConflictMode>,
    /// Default time to live, such as `7d`; `null` removes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(default, deserialize_with = "nullable")]
    #[schema(value_type = Option<String>)]
    pub ttl: Option<Option<String>>,
    /// The read repair mode.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, pattern = "^(blocking|async|off)$")]
    pub read_repair: Option<ReadRepair>,
    /// Whether other nodes substitute for replicas that are down (sloppy quorum).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sloppy: Option<bool>,
    /// Whether replicas keep an index for scans in byte order. An existing bucket's is built online.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ordered: Option<bool>,
    /// Leading `/`-separated segments of a key that choose its partition. Fixed at creation.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 16)]
    pub colocate: Option<u8>,
    /// Ignored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub index_percent: Option<u8>,
    /// Ignored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision_offset: Option<u64>,
    /// Makes new revisions of a `linearizable` bucket exceed this. It is never lowered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision_floor: Option<u64>,
}

#[allow(clippy::option_option, reason = "`null` differs from an omitted field")]
fn nullable<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<Option<String>>, D::Error> {
    Option::deserialize(from).map(Some)
}

/// A quorum as a number or a word.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum QuorumSetting {
    /// A number of replicas.
    Number(u8),
    /// `one`, `quorum`, `all` or a number.
    Word(String),
}

impl TryFrom<QuorumSetting> for Quorum {
    type Error = ConfigError;

    fn try_from(setting: QuorumSetting) -> Result<Self, ConfigError> {
        match setting {
            QuorumSetting::Number(number) => number.to_string().parse(),
            QuorumSetting::Word(word) => word.parse(),
        }
    }
}
