//! Queued writes and the legacy API.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The state of an asynchronous write.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = Write)]
pub struct QueuedWrite {
    /// Its id in `/writes/{id}`.
    pub id: String,
    /// `pending`, `applied` or `failed`.
    pub state: String,
    /// Whether a newer write has superseded it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub superseded: Option<bool>,
    /// Why it failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Its bucket.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bucket: Option<String>,
    /// Its key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// `base64` if the key is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encoding: Option<String>,
    /// The version that it has or will have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etag: Option<String>,
    /// When it was accepted, in microseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accepted_us: Option<u64>,
}

/// An acknowledgement or error of the legacy API.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Detail {
    /// What happened.
    pub detail: String,
}

/// A read of the legacy API.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct LegacyRead {
    /// The value.
    pub data: LegacyValue,
}

/// A value in the legacy API.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct LegacyValue {
    /// The value.
    pub value: String,
    /// `base64` if the value is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encoding: Option<String>,
    /// `cache` or `database`.
    pub source: String,
}

/// Statistics of the read cache; zeros if there is none.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct CacheStats {
    /// Keys in the cache.
    pub keys_count: u64,
    /// Maximum number of keys.
    pub max_keys_limit: u64,
    /// Memory in use.
    pub memory_used_bytes: u64,
    /// Reads that the cache served for this node.
    pub hits: u64,
    /// Reads that it did not.
    pub misses: u64,
}

/// The concurrent values of a key in a `siblings` bucket.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Siblings {
    /// A write with this context replaces these values.
    pub context: String,
    /// The values, oldest first.
    pub siblings: Vec<Sibling>,
}

/// One of several concurrent values.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Sibling {
    /// The encoded value.
    pub value: String,
    /// Always `base64`.
    pub encoding: String,
    /// Empty if it was stored without one.
    pub content_type: String,
    /// Expiry in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_ms: Option<u64>,
}
