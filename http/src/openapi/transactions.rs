//! The schemas of a transaction's request and response. `syntax` parses the one and `transaction` renders the other.

#![allow(dead_code, reason = "only the derived schemas are used")]

use serde::Serialize;
use utoipa::ToSchema;

/// Operations that take effect together, or not at all.
#[derive(ToSchema)]
pub(crate) struct TransactionRequest {
    /// Run in order.
    #[schema(min_items = 1, max_items = 20000)]
    ops: Vec<TransactionOperation>,
}

/// One operation of a transaction.
#[derive(ToSchema)]
struct TransactionOperation {
    #[schema(inline)]
    op: Kind,
    #[schema(min_length = 1)]
    key: String,
    /// The value of a `put`.
    value: Option<String>,
    /// `base64` if the key and the value are base64-encoded.
    #[schema(pattern = "^base64$")]
    encoding: Option<String>,
    /// The content type of a `put`.
    content_type: Option<String>,
    /// The number that `incr` adds; 1 by default.
    #[schema(nullable = false)]
    by: Option<i64>,
    /// The transaction fails if the sum of an `incr` is lower.
    #[schema(nullable = false)]
    min: Option<i64>,
    /// The transaction fails if the sum of an `incr` is higher.
    #[schema(nullable = false)]
    max: Option<i64>,
    /// Time to live of `put`, `incr` or `expire`, such as `1h30m`; for `expire` also `never`.
    ttl: Option<String>,
    /// An existing key keeps its expiry, and `ttl` applies only to a new one.
    keep_ttl: Option<bool>,
    /// Absolute expiry of a `put`, in milliseconds since 1970; 0 for never.
    expires_ms: Option<u64>,
    /// The transaction fails unless the key has this `ETag`, or any value for `*`.
    #[schema(nullable = false)]
    if_match: Option<String>,
    /// With `*`, the transaction fails if the key has a value.
    #[schema(nullable = false)]
    if_none_match: Option<String>,
    /// The transaction fails unless the key has this value, in `encoding`.
    #[schema(nullable = false)]
    if_value: Option<String>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Get,
    Check,
    Put,
    Delete,
    Incr,
    Expire,
}

/// A committed transaction.
#[derive(ToSchema)]
pub(crate) struct TransactionResponse {
    /// One for each operation, in order. A replay has those of the first request, unless they were not all kept.
    results: Option<Vec<TransactionResult>>,
    /// Replaces `results` in a replay whose gets read more than 16 KiB. Those without their value have status 410.
    partial_results: Option<Vec<TransactionResult>>,
    /// An earlier request with this idempotency key committed.
    replayed: Option<bool>,
}

/// The result of one operation.
#[derive(ToSchema)]
struct TransactionResult {
    /// 200 with a value, 204 without one, or 404 for a `get` of an absent key.
    status: u16,
    key: String,
    /// The value of a `get`, or the sum of an `incr`.
    value: Option<String>,
    /// `base64` if the key and the value are base64-encoded.
    encoding: Option<String>,
    content_type: Option<String>,
    /// The key's `ETag` after this operation.
    etag: Option<String>,
    revision: Option<u64>,
    /// Expiry in milliseconds since 1970.
    expires_ms: Option<u64>,
    /// Whether a `delete` found a value.
    existed: Option<bool>,
}
