//! Documentation of query parameters and request headers. `extract` parses them without allocating.

#![allow(dead_code, reason = "only the derived descriptions are used")]

use utoipa::IntoParams;

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Deadline {
    /// Respond within this time, such as `250ms`. Also accepted as the header `X-Torc-Deadline`.
    #[param(pattern = "^0*[1-9][0-9]*(ms|s|m|h|d)$")]
    deadline: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct ReadQuorum {
    /// Replicas to wait for: `one`, `quorum`, `all`, `local`, `each` or a number. Defaults to the bucket's setting.
    #[param(
        pattern = "^([Oo][Nn][Ee]|[Qq][Uu][Oo][Rr][Uu][Mm]|[Aa][Ll][Ll]|[Ll][Oo][Cc][Aa][Ll]|[Ee][Aa][Cc][Hh]|0*[1-9][0-9]?)$"
    )]
    r: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Wait {
    /// Wait this long, at most `5m`, for a version other than that in `If-None-Match`.
    #[param(pattern = "^0*[1-9][0-9]*(ms|s|m|h|d)$")]
    wait: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Items {
    /// For a collection: the `cursor` of the previous page.
    #[param(pattern = "^[A-Za-z0-9_-]{2,}$")]
    cursor: Option<String>,
    /// For a collection: the maximum number of items; 1,000 by default.
    #[param(minimum = 1, maximum = 10_000)]
    limit: Option<usize>,
    /// For a collection with pages: describe its chunks instead of returning its items.
    chunks: Option<bool>,
    /// For a sorted set: also read the pages that order it by score, to find damage.
    check: Option<bool>,
    /// The key in the path is percent-encoded twice, for a proxy that refuses `%00` or `..`.
    escaped: Option<bool>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(crate) struct ReadHeaders {
    /// An `ETag`: respond 304 while it is current.
    #[param(rename = "If-None-Match", nullable = false)]
    if_none_match: Option<String>,
    /// Part of the value, such as `bytes=0-99`.
    #[param(rename = "Range", nullable = false)]
    range: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Write {
    /// Replicas to wait for: `one`, `quorum`, `all`, `local`, `each` or a number. Defaults to the bucket's setting.
    #[param(
        pattern = "^([Oo][Nn][Ee]|[Qq][Uu][Oo][Rr][Uu][Mm]|[Aa][Ll][Ll]|[Ll][Oo][Cc][Aa][Ll]|[Ee][Aa][Cc][Hh]|0*[1-9][0-9]?)$"
    )]
    w: Option<String>,
    /// Whether other nodes may substitute for replicas that are down (sloppy quorum).
    sloppy: Option<bool>,
    /// `fsync`: each replica syncs its WAL before it acknowledges.
    #[param(pattern = "^[Ff][Ss][Yy][Nn][Cc]$")]
    durability: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Ttl {
    /// Time to live, such as `60` (seconds), `1h30m` or `7d`.
    #[param(min_length = 1)]
    ttl: Option<String>,
    /// In a `linearizable` bucket: an existing key keeps its expiry, and `ttl` applies only to a new one.
    keep_ttl: Option<bool>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Update {
    /// The number to add.
    incr: Option<i64>,
    /// With `incr`: write only if the sum is at least this.
    min: Option<i64>,
    /// With `incr`: write only if the sum is at most this.
    max: Option<i64>,
    /// Instead of `incr`: the key's new time to live, such as `10m`, or `never`.
    #[param(min_length = 1)]
    expire: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(crate) struct WriteHeaders {
    /// The context of an earlier response: this write is ordered after it.
    #[param(rename = "X-Torc-Context", nullable = false)]
    context: Option<String>,
    /// `respond-async`: respond once the write is queued, if a queue is configured.
    #[param(rename = "Prefer", nullable = false)]
    prefer: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct List {
    /// List only keys with this prefix.
    prefix: Option<String>,
    /// Maximum number of keys.
    #[param(minimum = 1, maximum = 10000)]
    limit: Option<u32>,
    /// The cursor of the previous page.
    cursor: Option<String>,
    /// Replicas to read: `one`, `quorum`, `all`, `local`, `each` or a number.
    #[param(
        pattern = "^([Oo][Nn][Ee]|[Qq][Uu][Oo][Rr][Uu][Mm]|[Aa][Ll][Ll]|[Ll][Oo][Cc][Aa][Ll]|[Ee][Aa][Cc][Hh]|0*[1-9][0-9]?)$"
    )]
    r: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct NamedKey {
    /// Defaults to `default`.
    #[param(pattern = "^[a-z0-9_-]{1,64}$")]
    bucket: Option<String>,
    /// The key.
    #[param(min_length = 1, max_length = 1024)]
    key: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(crate) struct Conditions {
    /// In a `linearizable` bucket: write only if the key has this `ETag`, or any value for `*`.
    #[param(rename = "If-Match", nullable = false)]
    if_match: Option<String>,
    /// In a `linearizable` bucket: `*` writes only if the key has no value.
    #[param(rename = "If-None-Match", nullable = false)]
    if_none_match: Option<String>,
    /// In a `linearizable` bucket: a unique name of 1 to 255 ASCII characters, which makes the write safe to repeat for 60 s.
    #[param(rename = "Idempotency-Key", nullable = false)]
    idempotency_key: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct IfValue {
    /// In a `linearizable` bucket: write only if the key's value is exactly these bytes.
    if_value: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(crate) struct Idempotency {
    /// A unique name of 1 to 255 ASCII characters, which makes the transaction safe to repeat for 60 s.
    #[param(rename = "Idempotency-Key", nullable = false)]
    idempotency_key: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Scan {
    /// The first key, inclusive. This and the next five parameters need an `ordered` bucket.
    start: Option<String>,
    /// The end of the range, exclusive.
    end: Option<String>,
    /// List in descending order.
    reverse: Option<bool>,
    /// Group the keys that contain this after the prefix into `prefixes`, as S3 does.
    delimiter: Option<String>,
    /// Include values. A page then also ends at about 4 MiB.
    values: Option<bool>,
    /// Wait this long, at most `5m`, for a page other than that in `If-None-Match`.
    #[param(pattern = "^0*[1-9][0-9]*(ms|s|m|h|d)$")]
    wait: Option<String>,
    /// `key` for byte order, or `token` for hash order, which works on any bucket.
    #[param(pattern = "^(key|token)$")]
    order: Option<String>,
    /// `content`: the page's `ETag` covers only its keys and, with `values`, their values. By default (`version`) every write changes it.
    #[param(pattern = "^(version|content)$")]
    etag: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(crate) struct ScanHeaders {
    /// The `ETag` of a page: respond 304 while it is current.
    #[param(rename = "If-None-Match", nullable = false)]
    if_none_match: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct PrefixDelete {
    /// Delete the keys with this prefix.
    #[param(min_length = 1)]
    prefix: String,
    /// Maximum number of keys to delete in this step; 1,000 by default.
    #[param(minimum = 1, maximum = 10000)]
    limit: Option<u32>,
    /// The cursor of the previous step.
    cursor: Option<String>,
    /// Replicas to wait for: `one`, `quorum`, `all`, `local`, `each` or a number. Defaults to the bucket's setting.
    #[param(
        pattern = "^([Oo][Nn][Ee]|[Qq][Uu][Oo][Rr][Uu][Mm]|[Aa][Ll][Ll]|[Ll][Oo][Cc][Aa][Ll]|[Ee][Aa][Cc][Hh]|0*[1-9][0-9]?)$"
    )]
    w: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Snapshot {
    /// Read as of this snapshot. `r` then has no effect.
    #[param(pattern = "^[0-9a-fA-F]{22}$")]
    snapshot: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Slots {
    /// With `snapshot` and `order=token`: only the keys in these slots, up to 256, ascending and separated by dots.
    #[param(pattern = "^[0-9]+(\\.[0-9]+)*$")]
    slots: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Batch {
    /// Respond 404 unless the bucket has this id, for example because it was deleted and created again.
    bucket_id: Option<u32>,
    /// In an `lww` bucket: a put fails with 412 if its key has a value, and loses to any concurrent write.
    if_missing: Option<bool>,
    /// In a `siblings` bucket: the writes copy existing keys, and may exceed the limits on siblings. Consecutive puts of a key succeed or fail together.
    copy: Option<bool>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Trace {
    /// Add the response header `X-Torc-Trace`: JSON that shows which replicas were asked, and what each responded.
    trace: Option<bool>,
}
