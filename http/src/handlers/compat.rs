//! `/kv?key=` and `/cache/stats`: a drop-in replacement for the legacy service, on bucket `default`. Errors use that
//! service's format, `{"detail": …}`.

use bytes::Bytes;
use http::{Response, StatusCode};
use hyper::body::Incoming;
use serde_json::json;
use tokio::time::Instant;
use torc_client::api;
use torc_protocol::client::Value;
use torc_protocol::record::{KEY_LEN_MAX, Kind, Record};
use torc_ring::config::DEFAULT_BUCKET;
use torc_shell::config::Settings;
use torc_shell::service::keys::{
    Change, Delivery, OpenBucket, ReadFrom, WriteOptions, Written, check_key, shown,
};
use torc_shell::service::views;
use torc_shell::status::CacheState;
use utoipa::ToSchema;

use crate::context::Call;
use crate::extract::json::{self, StringError};
use crate::extract::{body, conditions, headers, legacy, query};
use crate::render::body::Body;
use crate::render::problem::{Problem, Refused};
use crate::render::response::{json_response, json_status};

/// Allowance for the JSON around key and value, and for escapes in them.
const ENVELOPE_BYTES: usize = 64 << 10;

#[derive(ToSchema)]
#[allow(dead_code, reason = "only describes the body")]
struct Envelope {
    #[schema(value_type = Data)]
    data: Option<Data>,
}

#[derive(ToSchema)]
#[allow(dead_code, reason = "only describes the body")]
#[schema(as = Pair)]
struct Data {
    #[schema(value_type = String, min_length = 1)]
    key: Option<String>,
    #[schema(value_type = String, min_length = 1)]
    value: Option<String>,
}

/// Show read cache statistics
#[utoipa::path(get, path = "/cache/stats", tag = "compatible",
    responses((status = 200, description = "The statistics", body = api::CacheStats)),
)]
pub(crate) fn cache_stats(call: &Call<'_>) -> Response<Body> {
    let handle = call.handle();
    let state = handle.cache_state();
    let of = |figure: fn(&CacheState) -> u64| state.as_ref().map_or(0, figure);
    let stats = api::CacheStats {
        keys_count: of(|state| state.keys),
        max_keys_limit: of(|state| state.keys_max),
        memory_used_bytes: of(|state| state.bytes),
        hits: of(|state| state.hits),
        misses: of(|state| state.misses),
    };
    if legacy::applies(call) {
        return json_response(&legacy_cache_stats(&stats, handle.settings()));
    }
    json_response(&stats)
}

/// Renders the body for `--legacy-api`.
fn legacy_cache_stats(stats: &api::CacheStats, settings: &Settings) -> serde_json::Value {
    let mut body = json!(stats);
    body["cache_hits"] = stats.hits.into();
    body["cache_misses"] = stats.misses.into();
    body["hit_rate"] = (stats.hits as f64 / (stats.hits + stats.misses).max(1) as f64).into();
    body["max_memory_bytes"] = json!(settings.cache.as_ref().map_or(0, |cache| cache.bytes));
    body
}

/// Store a value (legacy API)
#[utoipa::path(put, path = "/kv", tag = "compatible",
    request_body = Envelope,
    responses(
        (status = 200, description = "Stored", body = api::Detail),
        (status = 202, description = "Queued, if a queue is configured", body = api::Detail),
    ),
)]
pub(crate) async fn put(call: &Call<'_>, body: Incoming) -> Result<Response<Body>, Refused> {
    if !legacy::applies(call) {
        query::for_each(call.parts.uri.query().unwrap_or(""), &[], |_, _| Ok(()))?;
    }
    let limits = &call.handle().settings().limits;
    // A JSON escape can take six bytes per byte of the value.
    let limit = limits
        .value_bytes
        .saturating_mul(6)
        .saturating_add(ENVELOPE_BYTES);
    let text = body::gather(call.guard, body, limit).await?;
    let parse = if legacy::applies(call) {
        legacy::pair
    } else {
        pair
    };
    let (timeout, began) = (call.keys().settings().deadline, Instant::now());
    let parsed = call
        .keys()
        .compute(text.len(), timeout, || parse(&text, limits.value_bytes));
    let (key, value) = parsed.await??;
    let value = Value {
        bytes: Bytes::from(value),
        content_type: Bytes::from_static(b"text/plain; charset=utf-8"),
        expires_ms: None,
        ttl_ms: None,
    };
    write(call, Bytes::from(key), Change::Put(value), began, "stored").await
}

fn pair(text: &[u8], value_bytes: usize) -> Result<(String, String), Refused> {
    let missing = || Problem::bad_json("key & value required");
    let data = json::members(text, ["data"])
        .and_then(|body| body.unique()?[0])
        .and_then(|data| json::members(data.as_bytes(), ["key", "value"])?.unique());
    let Some([Some(key), Some(value)]) = data else {
        return Err(missing());
    };
    if key == r#""""# || value == r#""""# {
        return Err(missing());
    }
    match (
        json::string(key, KEY_LEN_MAX),
        json::string(value, value_bytes),
    ) {
        (Err(StringError::Invalid), _) | (_, Err(StringError::Invalid)) => Err(missing()),
        (_, Err(StringError::TooLong(_))) => Err(Problem::body_too_large(value_bytes)),
        (Err(StringError::TooLong(len)), _) => Err(Problem::key_too_long(len)),
        (Ok(key), Ok(value)) => Ok((key, value)),
    }
}

/// Read a value (legacy API)
#[utoipa::path(get, path = "/kv", tag = "compatible",
    params(("key" = String, Query, min_length = 1)),
    responses(
        (status = 200, description = "The value", body = api::LegacyRead),
        (status = 404, description = "No such key"),
    ),
)]
pub(crate) async fn get(call: &Call<'_>) -> Result<Response<Body>, Refused> {
    let (record, cached) = find(call, key(call)?, ReadFrom::Cache).await?;
    let (value, encoding) = views::text(&shown(&record).value_bytes());
    let source = if cached { "cache" } else { "database" }.to_owned();
    let data = api::LegacyValue {
        value,
        encoding,
        source,
    };
    Ok(json_response(&api::LegacyRead { data }))
}

/// Delete a key (legacy API)
#[utoipa::path(delete, path = "/kv", tag = "compatible",
    params(("key" = String, Query, min_length = 1)),
    responses(
        (status = 200, description = "Deleted", body = api::Detail),
        (status = 202, description = "Queued, if a queue is configured", body = api::Detail),
        (status = 404, description = "No such key"),
    ),
)]
pub(crate) async fn delete(call: &Call<'_>) -> Result<Response<Body>, Refused> {
    let (key, began) = (key(call)?, Instant::now());
    if !legacy::applies(call) {
        // Bypass the cache, which may be stale: a key that was just written must be found.
        find(call, key.clone(), ReadFrom::NoCache).await?;
    }
    write(call, key, Change::Delete, began, "deleted").await
}

fn key(call: &Call<'_>) -> Result<Bytes, Refused> {
    if legacy::applies(call) {
        return legacy::key(call.parts.uri.query().unwrap_or(""));
    }
    let mut key = Bytes::new();
    query::for_each_bytes(
        call.parts.uri.query().unwrap_or(""),
        &["key"],
        |_, value| {
            key = Bytes::copy_from_slice(value);
            Ok(())
        },
    )?;
    if key.is_empty() {
        Err(Problem::bad_json("key required"))
    } else {
        Ok(key)
    }
}

/// Checks the key and the token first, so that a denial does not reveal whether the bucket exists.
fn bucket(call: &Call<'_>, key: &[u8]) -> Result<OpenBucket, Refused> {
    check_key(key)?;
    let role = call.access().role();
    call.guard
        .caller
        .require_on(role, DEFAULT_BUCKET, Some(key))?;
    Ok(call.keys().bucket(DEFAULT_BUCKET)?)
}

/// Returns the value and whether it came from the cache, or the legacy service's 404.
async fn find(call: &Call<'_>, key: Bytes, from: ReadFrom) -> Result<(Record, bool), Refused> {
    let bucket = bucket(call, &key)?;
    let request = call.request(headers::timeout(call, None)?);
    let found = call.keys().get(request, &bucket, key, from).await?;
    let is_value = |it: &Record| it.is_visible(found.now_micros) && it.kind() == Kind::Value;
    let record = found.record.filter(is_value);
    Ok((record.ok_or_else(Problem::key_not_found)?, found.is_cached))
}

/// Writes through the queue if there is one. Otherwise writes directly and responds with `done` as the detail.
async fn write(
    call: &Call<'_>,
    key: Bytes,
    change: Change,
    began: Instant,
    done: &'static str,
) -> Result<Response<Body>, Refused> {
    let bucket = bucket(call, &key)?;
    conditions::check_idempotency_key(call, &bucket)?;
    let options = WriteOptions {
        delivery: Delivery::QueuedIfConfigured,
        ..WriteOptions::default()
    };
    let write = bucket.prepare(key, change, options)?;
    let request = call.request(headers::timeout(call, None)?.saturating_sub(began.elapsed()));
    let written = call.keys().write(request, &bucket, write).await?;
    let (status, detail) = if legacy::applies(call) || matches!(written, Written::Queued { .. }) {
        (StatusCode::ACCEPTED, "queued".into())
    } else {
        (StatusCode::OK, done.into())
    };
    Ok(json_status(status, &api::Detail { detail }))
}
