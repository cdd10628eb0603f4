//! Buckets and their settings.

use serde::{Deserialize, Serialize};
use torc_ring::{ConfigError, ConflictMode, Quorum, ReadRepair, Replicas};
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

/// A bucket, with the settings that [`Bucket`] lacks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BucketDetails {
    /// The other settings.
    #[serde(flatten)]
    pub bucket: Bucket,
    /// Whether writes are refused.
    #[serde(default)]
    pub read_only: bool,
    /// The size of the change log on each node, such as `256MiB`; null if the bucket has none.
    pub changes: Option<String>,
    /// The size beyond which writes that add data are refused, such as `10GiB`; omitted if there is no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quota: Option<String>,
    /// When its last backup completed, in milliseconds since 1970; omitted if it has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_backup_ms: Option<u64>,
    /// Replicas of each key by region, if the cluster has regions. `n` is their sum.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<std::collections::BTreeMap<String, u8>>)]
    pub replicas: Option<Replicas>,
    /// Only in `GET /buckets`: true while a bucket that the bootstrap created for Redis clients has its first settings.
    /// Until it has keys, it can be created again with any others.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub initial: bool,
    /// Only in the response to a change: likely mistakes, each with its remedy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl From<Bucket> for BucketDetails {
    fn from(bucket: Bucket) -> Self {
        Self {
            bucket,
            read_only: false,
            changes: None,
            quota: None,
            initial: false,
            last_backup_ms: None,
            replicas: None,
            warnings: Vec::new(),
        }
    }
}

/// All buckets, with all their settings.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BucketList {
    /// The buckets, by name.
    pub buckets: Vec<BucketDetails>,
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
    /// How concurrent writes are resolved: `lww`, `siblings` or `linearizable`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(default, deserialize_with = "in_any_case")]
    #[schema(value_type = Option<String>)]
    pub conflict: Option<ConflictMode>,
    /// Default time to live, such as `7d`; `null` removes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(default, deserialize_with = "text_or_seconds")]
    #[schema(value_type = Option<String>)]
    pub ttl: Option<Option<String>>,
    /// The read repair mode: `blocking`, `async` or `off`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(default, deserialize_with = "in_any_case")]
    #[schema(value_type = Option<String>)]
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

/// Settings to change. Omitted ones keep their value or get their default. A `GET` response may be sent back.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BucketUpdate {
    /// The other settings.
    #[serde(flatten)]
    pub settings: BucketRequest,
    /// Whether writes are refused. With `true`, a success means that no write is in flight any more.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_only: Option<bool>,
    /// The size of the change log on each node, from `4KiB` to `1TiB`; `null` or `off` deletes the log.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(default, deserialize_with = "nullable")]
    #[schema(value_type = Option<String>)]
    pub changes: Option<Option<String>>,
    /// The size of one replica beyond which writes that add data get 507, such as `10GiB`; `null` or `off` removes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(default, deserialize_with = "nullable")]
    #[schema(value_type = Option<String>)]
    pub quota: Option<Option<String>>,
    /// Ignored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_backup_ms: Option<u64>,
    /// Ignored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub initial: Option<bool>,
    /// Fail instead of changing an existing bucket. An `initial` one without keys or snapshots is replaced.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub create: bool,
    /// Replicas of each key by region, such as `{"eu":3,"us":3}`; at most 16 in total. Changing them moves data. The
    /// first region runs a `linearizable` bucket's consensus; if your JSON library sorts keys, send the text `eu=3,us=3`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(default, deserialize_with = "object_or_text")]
    #[schema(value_type = Option<std::collections::BTreeMap<String, u8>>)]
    pub replicas: Option<Replicas>,
}

impl From<BucketRequest> for BucketUpdate {
    fn from(settings: BucketRequest) -> Self {
        Self {
            settings,
            ..Self::default()
        }
    }
}

#[allow(clippy::option_option, reason = "`null` differs from an omitted field")]
pub(super) fn nullable<'de, D: serde::Deserializer<'de>>(
    from: D,
) -> Result<Option<Option<String>>, D::Error> {
    Option::deserialize(from).map(Some)
}

fn in_any_case<'de, D: serde::Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Option<T>, D::Error> {
    use serde::de::IntoDeserializer as _;

    let word = Option::<String>::deserialize(from)?;
    word.map(|it| T::deserialize(it.to_ascii_lowercase().into_deserializer()))
        .transpose()
}

#[allow(clippy::option_option, reason = "`null` differs from an omitted field")]
fn text_or_seconds<'de, D: serde::Deserializer<'de>>(
    from: D,
) -> Result<Option<Option<String>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(
        untagged,
        expecting = "`ttl` must be a duration such as \"7d\", or a number of seconds"
    )]
    enum Input {
        Text(String),
        Seconds(f64),
    }
    Ok(Some(Option::deserialize(from)?.map(|input| match input {
        Input::Text(text) => text,
        Input::Seconds(seconds) => seconds.to_string(),
    })))
}

fn object_or_text<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<Replicas>, D::Error> {
    #[derive(Deserialize)]
    #[serde(
        untagged,
        expecting = "`replicas` must be counts by region, such as {\"eu\":3,\"us\":3}"
    )]
    enum Input {
        Object(Replicas),
        Text(String),
    }
    match Option::deserialize(from)? {
        None => Ok(None),
        Some(Input::Object(replicas)) => Ok(Some(replicas)),
        Some(Input::Text(text)) => text.parse().map(Some).map_err(serde::de::Error::custom),
    }
}

/// A quorum as a number or a word.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum QuorumSetting {
    /// A number of replicas.
    Number(u8),
    /// `one`, `quorum`, `all`, `local`, `each` or a number.
    Word(String),
}

impl TryFrom<QuorumSetting> for Quorum {
    type Error = ConfigError;

    fn try_from(setting: QuorumSetting) -> Result<Self, ConfigError> {
        match setting {
            QuorumSetting::Number(number) => number.to_string().parse(),
            QuorumSetting::Word(word) => word.to_ascii_lowercase().parse(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn update_takes_old_and_new_settings_and_no_others() {
        let parse = serde_json::from_str::<BucketUpdate>;
        let update = parse(r#"{"ttl":null,"r":2,"read_only":true}"#).expect("valid");
        assert_eq!(
            (update.settings.ttl, update.read_only),
            (Some(None), Some(true))
        );
        for text in [
            r#"{"replicas":{"us":3,"eu":2}}"#,
            r#"{"replicas":"us=3,eu=2"}"#,
        ] {
            let replicas = parse(text).expect("valid").replicas.expect("replicas");
            assert_eq!(replicas.to_string(), "us=3,eu=2");
        }
        let error = parse(r#"{"n":3,"readonly":true}"#).expect_err("misspelled");
        assert!(error.to_string().contains("unknown field `readonly`"));
    }
}
