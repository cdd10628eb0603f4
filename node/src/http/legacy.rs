//! Changes that `--legacy-api` makes to the data listener, to match the service that torc replaces.

use bytes::Bytes;
use http::StatusCode;
use serde_json::{Value, json};
use torc_client::api::{CacheStats, Health, HealthStatus};
use torc_protocol::record::KEY_LEN_MAX;

use super::json::{self, StringError};
use super::problem::{Problem, Refused};
use super::{Call, Side, query};
use crate::config::Settings;

pub(super) fn applies(call: &Call<'_>) -> bool {
    call.side == Side::Data && call.handle().settings().legacy_api
}

/// Returns the listener and path whose route serves a request.
pub(super) fn alias<'a>(settings: &Settings, side: Side, path: &'a str) -> (Side, &'a str) {
    match path {
        _ if !settings.legacy_api => (side, path),
        "/kv/" => (side, "/kv"),
        "/metrics" => (Side::Admin, path),
        _ => (side, path),
    }
}

/// Returns the last `key` parameter, ignoring all others.
pub(super) fn key(query: &str) -> Result<Bytes, Refused> {
    let key = query.rsplit('&').find_map(|pair| pair.strip_prefix("key="));
    match key {
        None | Some("") => unprocessable("key required"),
        Some(key) => Ok(Bytes::copy_from_slice(&query::decode(key)?)),
    }
}

/// Returns the key and value of a `PUT /kv` body. A non-string keeps its JSON text, byte for byte.
pub(super) fn pair(body: &[u8], value_bytes: usize) -> Result<(String, String), Refused> {
    const EXPECTED: &str = r#"expected JSON such as {"data":{"key":"k","value":"v"}}"#;
    let data = json::members(body, ["data"]).and_then(|body| body.values[0]);
    let Some(data) = data.and_then(|data| json::members(data.as_bytes(), ["key", "value"])) else {
        return unprocessable(EXPECTED);
    };
    let text = |raw: &str, limit| match raw {
        _ if raw.starts_with('"') => json::string(raw, limit),
        _ if raw.len() > limit => Err(StringError::TooLong(raw.len())),
        _ => Ok(raw.to_owned()),
    };
    let [Some(key), Some(value)] = data.values.map(|raw| raw.filter(|raw| *raw != "null")) else {
        return Err(Problem::bad_json("key & value required"));
    };
    match (text(key, KEY_LEN_MAX), text(value, value_bytes)) {
        (Err(StringError::Invalid), _) | (_, Err(StringError::Invalid)) => unprocessable(EXPECTED),
        (Ok(key), _) if key.is_empty() => Err(Problem::bad_json("key & value required")),
        (_, Err(StringError::TooLong(_))) => Err(Problem::body_too_large(value_bytes)),
        (Err(StringError::TooLong(len)), _) => Err(Problem::key_too_long(len)),
        (Ok(key), Ok(value)) => Ok((key, value)),
    }
}

fn unprocessable<T>(detail: &'static str) -> Result<T, Refused> {
    let mut problem = Problem::bad_json(detail);
    problem.status = StatusCode::UNPROCESSABLE_ENTITY;
    Err(problem)
}

pub(super) fn health(health: &Health) -> Value {
    let mut body = json!(health);
    if health.status == HealthStatus::Ok {
        body["status"] = "healthy".into();
    }
    body["components"]["storage"] = json!(health.components.store);
    body["components"]["message_queue"] = json!(health.components.queue);
    body
}

pub(super) fn cache_stats(stats: &CacheStats, settings: &Settings) -> Value {
    let mut body = json!(stats);
    body["cache_hits"] = stats.hits.into();
    body["cache_misses"] = stats.misses.into();
    body["hit_rate"] = (stats.hits as f64 / (stats.hits + stats.misses).max(1) as f64).into();
    body["max_memory_bytes"] = json!(settings.cache.as_ref().map_or(0, |cache| cache.bytes));
    body
}
