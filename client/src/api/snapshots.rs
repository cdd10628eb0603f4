//! Snapshots.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The state of some buckets at one instant.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Snapshot {
    /// Its id, for `?snapshot=`.
    pub id: String,
    /// Its buckets.
    pub buckets: Vec<String>,
    /// When it was taken, in milliseconds since 1970. Expiry is judged at this time.
    pub taken_ms: u64,
    /// When it expires, in milliseconds since 1970.
    pub expires_ms: u64,
    /// The nodes that it was taken on.
    pub nodes: Vec<String>,
    /// Those of them that have lost it. Keys on which the others disagree cannot be read.
    pub lost: Vec<String>,
    /// On creation: the buckets in which it may lack acknowledged writes, because their `w` is below a majority of
    /// all replicas and some replicas were unreachable.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub incomplete: Vec<String>,
}

/// The snapshots of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Snapshots {
    /// Oldest first.
    pub snapshots: Vec<Snapshot>,
}

/// A request for a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct NewSnapshot {
    /// Its buckets; all if there are none.
    pub buckets: Vec<String>,
    /// Its lifetime, such as `30s`. The default is `10m`, and the maximum `24h`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<String>,
    /// Leave out the buckets that do not exist or lack a live majority, instead of failing.
    pub partial: bool,
    /// Track the changes after it for this long, such as `1h`, so that a later snapshot can name it in `since`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub track: Option<String>,
    /// With `track`: the id of the earlier snapshot against which its changes are listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<String>,
}

/// A new lifetime for a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SnapshotRenewal {
    /// The time from now, such as `10m`; at most `24h`.
    pub ttl: String,
}

/// A page of the slots in which two snapshots may differ. A slot is the top 32 bits of a token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ChangedSlots {
    /// In ascending order.
    pub slots: Vec<u32>,
    /// The value of `first` for the next page; `null` after the last.
    pub next: Option<u32>,
}

/// A completed backup, and the time whose state it holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct PointReport {
    /// The buckets that it holds.
    pub buckets: Vec<String>,
    /// The time of its snapshot in milliseconds since 1970, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub point_ms: Option<u64>,
    /// The interval of a continuous backup, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every_ms: Option<u64>,
    /// The time of the newest point all of whose files a continuous backup has read back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verified_ms: Option<u64>,
}
