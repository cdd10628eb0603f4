//! Common responses.

use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, VARY};
use http::{HeaderValue, Method, Response, StatusCode};
use serde::Serialize;
use serde_json::{Value, json};
use torc_shell::memory_budget;

use super::body::Body;
use super::encoding::{ENCODER_BYTES, Encoder, Encoding};
use super::problem::{Problem, Refused};
use crate::context::Call;

/// A shorter body fits in one packet as it is.
const ENCODED_BYTES_MIN: u64 = 1 << 10;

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

/// Compresses a response if the client accepts that, unless a quarter of the memory for bodies is in use. Encoders must
/// not cause the refusal of other requests.
pub(crate) fn encoded(call: &Call<'_>, mut response: Response<Body>) -> Response<Body> {
    let is_long = response
        .body()
        .len()
        .is_none_or(|it| it >= ENCODED_BYTES_MIN);
    let (headers, budget) = (response.headers_mut(), call.keys().memory());
    headers.append(VARY, HeaderValue::from_static("accept-encoding"));
    if is_long
        && call.parts.method != Method::HEAD
        && let Some(encoding) = Encoding::negotiate(&call.parts.headers)
        && budget.used_by_all() < budget.capacity() / 4
        && let Some(memory) = budget.take(ENCODER_BYTES)
    {
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static(encoding.name()));
        return response.map(|body| body.encoded(Encoder::new(encoding, memory)));
    }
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
