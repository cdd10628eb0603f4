//! Common responses.

use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use serde::Serialize;
use serde_json::{Value, json};

use super::Call;
use super::body::Body;
use super::problem::{Problem, Refused};

/// The result of a handler.
pub(super) type Reply = Result<Response<Body>, Refused>;

pub(super) fn json_response(value: &impl Serialize) -> Response<Body> {
    json_status(StatusCode::OK, value)
}

/// Renders JSON with its fields in alphabetical order.
pub(super) fn json_status(status: StatusCode, value: &impl Serialize) -> Response<Body> {
    json_text(status, json!(value).to_string())
}

/// Like [`json_status`], for a value that may list a bucket's regions, whose order matters.
pub(super) fn json_with_regions(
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

pub(super) fn json_text(status: StatusCode, text: String) -> Response<Body> {
    let mut response = Response::new(Body::full(text));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

pub(super) fn no_content() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

/// Removes fields that a shared type always serializes but that do not apply to this response.
pub(super) fn omit(object: &mut Value, fields: &[&str]) {
    if let Some(object) = object.as_object_mut() {
        object.retain(|name, _| !fields.contains(&name.as_str()));
    }
}
