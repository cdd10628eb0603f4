//! Parses conditions, idempotency keys, increments and expiry changes.

use http::HeaderName;
use http::header::{IF_MATCH, IF_NONE_MATCH};
use torc_protocol::register::{Condition, Update};

use super::keys::{self, Target};
use super::openapi::params;
use super::problem::{Problem, Refused};
use super::response::Reply;
use super::tags::parse_condition;
use super::{Call, query};
use crate::service::keys::{Change, Precondition};

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
const IDEMPOTENCY_KEY_LEN_MAX: usize = 255;

pub(super) fn parse_precondition(
    if_match: Option<&str>,
    if_none_match: Option<&str>,
    idempotency_key: Option<&str>,
) -> Result<Precondition, Refused> {
    if let Some(key) = idempotency_key
        && !(key.is_ascii() && (1..=IDEMPOTENCY_KEY_LEN_MAX).contains(&key.len()))
    {
        let expected = "1 to 255 ASCII characters";
        return Err(Problem::bad_parameter("Idempotency-Key", key, expected));
    }
    Ok(Precondition {
        condition: Condition {
            if_match: if_match
                .map(|list| parse_condition("If-Match", list, false))
                .transpose()?,
            if_none_match: if_none_match
                .map(|list| parse_condition("If-None-Match", list, true))
                .transpose()?,
        },
        idempotency_key: idempotency_key.map(|key| Update::hash_key(key.as_bytes())),
    })
}

/// Reads the precondition of a write from the request's headers.
pub(super) fn precondition(call: &Call<'_>) -> Result<Precondition, Refused> {
    let heads = &call.heads;
    if heads.if_modified_since.is_some() || heads.if_unmodified_since.is_some() {
        return Err(Problem::not_linearizable(
            "a date condition",
            "a key can change twice in a second; use `If-Match`",
        ));
    }
    let [if_match, if_none_match, key] = [IF_MATCH, IF_NONE_MATCH, IDEMPOTENCY_KEY].map(|name| {
        let lines = call.parts.headers.get_all(name).iter();
        let lines = lines.map(|line| String::from_utf8_lossy(line.as_bytes()));
        lines.reduce(|list, line| list + "," + line)
    });
    parse_precondition(
        if_match.as_deref(),
        if_none_match.as_deref(),
        key.as_deref(),
    )
}

/// Add to a counter, or change a key's expiry
///
/// In a `linearizable` bucket. With `incr`, an absent key counts as 0, and the counter keeps its expiry unless `ttl` is
/// given without `keep_ttl`. With `expire`, the value stays and gets a new `ETag` and revision.
#[utoipa::path(post, path = "/kv/{bucket}/{key}", tag = "keys",
    params(params::Update, params::Ttl, params::Conditions, params::Deadline),
    responses(
        (status = 200, description = "The counter's new value", body = String, content_type = "text/plain"),
        (status = 204, description = "The expiry was changed"),
        (status = 404, description = "No such bucket; with `expire`, no such key"),
        (status = 405, description = "Neither `incr` nor `expire` is given"),
        (status = 409, description = "The value is not a number, the sum overflows, or an upgrade is not finalized"),
        (status = 412, description = "The precondition failed"),
        (status = 422, description = "The idempotency key was used for a different request"),
        (status = 503, description = "No quorum before the deadline; `outcome` tells whether the write may still take effect"),
        (status = 423, description = "The bucket is read-only"),
        (status = 507, description = "A disk is full"),
    ),
)]
pub(super) async fn post(call: &Call<'_>) -> Reply {
    let Some(known) = query::of_key_post(call.parts.uri.query()) else {
        let mut problem = Problem::method("GET, HEAD, PUT, DELETE");
        problem.detail += "; POST needs `?incr=N` or `?expire=TTL`";
        return Err(problem);
    };
    let target = Target::parse(call, known).await?;
    let (by, ttl) = (target.query.incr, target.query.ttl);
    let expire = target.query.expire.map(Change::Expire);
    keys::write(
        call,
        &target,
        expire.unwrap_or(Change::Increment { by, ttl }),
        None,
    )
    .await
}
