//! Common responses.

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use serde::Serialize;
use serde_json::{Value, json};
use torc_shell::memory_budget;

use super::body::Body;
use super::problem::{Problem, Refused};
use crate::context::Call;

/// The result of a handler.
pub(crate) type Reply = Result<Response<Body>, Refused>;

pub(crate) fn json_response(value: &impl Serialize) -> Response<Body> {
    json_status(StatusCode::OK, value)
}

/// Renders JSON with its fields in alphabetical order.
pub(crate) fn json_status(status: StatusCode, value: &impl Serialize) -> Response<Body> {
    json_text(status, json!(value).to_string())
}

/// Like [`json_status`], for a value that may list a bucket's regions, whose order matters.
pub(crate) fn json_with_regions(
    call: &Call<'_>,
    status: StatusCode,
    value: &impl Serialize,
) -> Reply {
    if call.handle().region().is_none() {
        return Ok(json_status(status, value));
    }
    let text = serde_json::to_string(value).map_err(|_| Problem::internal())?;
    Ok(json_text(status, text))
}

pub(crate) fn json_text(status: StatusCode, text: String) -> Response<Body> {
    let mut response = Response::new(Body::full(text));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

pub(crate) fn no_content() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

/// Removes fields that a shared type always serializes but that do not apply to this response.
pub(crate) fn omit(object: &mut Value, fields: &[&str]) {
    if let Some(object) = object.as_object_mut() {
        object.retain(|name, _| !fields.contains(&name.as_str()));
    }
}

/// Counts the bytes of a response against the memory for bodies, until they are dropped.
pub(crate) fn reserve(call: &Call<'_>, bytes: Bytes) -> Result<Bytes, Refused> {
    if bytes.len() <= memory_budget::SMALL {
        return Ok(bytes);
    }
    let share = call.keys().reserve(bytes.len())?;
    Ok(share.hold(bytes))
}
