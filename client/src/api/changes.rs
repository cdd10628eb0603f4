//! The change stream.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::ScanKey;

/// A request for the next page of a bucket's changes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ChangesRequest {
    /// The cursor of the previous page. Without one, the response has no changes and a cursor for the present.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
    /// Only keys with this prefix.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// `base64` if `prefix` is encoded.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(pattern = "^base64$")]
    pub encoding: Option<String>,
    /// The maximum number of changes; 1,000 by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 10_000)]
    pub limit: Option<usize>,
    /// Whether to include values; true by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub values: Option<bool>,
    /// How long to wait if there is no change yet, such as `30s`; at most `5m`. A number means seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, pattern = "^[0-9]+(ms|s|m)$")]
    pub wait: Option<serde_json::Value>,
}

/// A page of a bucket's changes.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ChangesPage {
    /// The current state of keys that may have changed. Each key appears once, but a later page may repeat it.
    pub changes: Vec<ChangeItem>,
    /// The cursor of the next page, which any node accepts. Save it after applying `changes`.
    pub cursor: String,
    /// Whether further changes may be waiting. Such a page can be empty.
    pub more: bool,
    /// `local` if the stream reads with that quorum, which the first scan must then use too. Absent for `quorum`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub r: Option<String>,
}

/// The current state of a changed key.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(tag = "op", rename_all = "lowercase")]
#[non_exhaustive]
pub enum ChangeItem {
    /// The key has a value. The fields are those of a scan.
    Put(Box<ScanKey>),
    /// The key was deleted, or has expired.
    Delete {
        /// The key, as text or base64.
        key: String,
        /// `base64` if the key is not UTF-8.
        #[serde(skip_serializing_if = "Option::is_none")]
        encoding: Option<String>,
    },
}
