//! Parses requests as the service that torc replaces does, on the data listener with `--legacy-api`.

use bytes::Bytes;
use http::StatusCode;
use torc_protocol::record::KEY_LEN_MAX;
use torc_shell::config::Settings;

use super::json::{self, StringError};
use super::query;
use crate::context::{Call, Side};
use crate::render::problem::{Problem, Refused};

pub(crate) fn applies(call: &Call<'_>) -> bool {
    call.side == Side::Data && call.handle().settings().legacy_api
}

/// Returns the listener and path whose route serves a request.
pub(crate) fn alias<'a>(settings: &Settings, side: Side, path: &'a str) -> (Side, &'a str) {
    match path {
        _ if !settings.legacy_api => (side, path),
        "/kv/" => (side, "/kv"),
        "/metrics" => (Side::Admin, path),
        _ => (side, path),
    }
}

/// Returns the last `key` parameter, ignoring all others.
pub(crate) fn key(query: &str) -> Result<Bytes, Refused> {
    let key = query.rsplit('&').find_map(|pair| pair.strip_prefix("key="));
    match key {
        None | Some("") => unprocessable("key required"),
        Some(key) => Ok(Bytes::copy_from_slice(&query::decode(key)?)),
    }
}

/// Returns the key and value of a `PUT /kv` body. A non-string keeps its JSON text, byte for byte.
pub(crate) fn pair(body: &[u8], value_bytes: usize) -> Result<(String, String), Refused> {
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
