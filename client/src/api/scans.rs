//! Listings and prefix deletes.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Sibling;
use crate::ListedKey;

/// One page of a listing.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Keys)]
pub struct ScanPage {
    /// The keys; each appears on only one page.
    pub keys: Vec<ScanKey>,
    /// With `delimiter`: the common prefixes (folders), which count towards `limit`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefixes: Option<Vec<String>>,
    /// `base64` if all of `prefixes` are encoded, because one is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefixes_encoding: Option<String>,
    /// Cursor of the next page; null on the last.
    #[schema(required)]
    pub cursor: Option<String>,
}

/// A key in a listing.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ScanKey {
    /// The key and its metadata.
    #[serde(flatten)]
    pub listed: ListedKey,
    /// With `values=true`: the value, in the same encoding as the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The content type of `value`; empty if it was stored without one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// Instead of `value`, if the key has concurrent values.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub siblings: Option<Vec<Sibling>>,
    /// With `values=true` in a `siblings` bucket: the context that replaces the values.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub context: Option<String>,
    /// In a `linearizable` bucket, in byte order: the key's revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

impl From<ListedKey> for ScanKey {
    fn from(listed: ListedKey) -> Self {
        Self {
            listed,
            value: None,
            content_type: None,
            siblings: None,
            context: None,
            revision: None,
        }
    }
}

/// One step of a prefix delete.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PrefixDeleted {
    /// The number of keys that this request deleted.
    pub deleted: u64,
    /// Cursor of the next step; null after the last.
    #[schema(required)]
    pub cursor: Option<String>,
}
