//! Common responses.

use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use serde::Serialize;
use serde_json::{Value, json};

use super::body::Body;
use super::problem::Refused;

/// The result of a handler.
pub(super) type Reply = Result<Response<Body>, Refused>;

pub(super) fn json_response(value: &impl Serialize) -> Response<Body> {
    json_status(StatusCode::OK, value)
}

/// Renders JSON with its fields in alphabetical order.
pub(super) fn json_status(status: StatusCode, value: &impl Serialize) -> Response<Body> {
    let mut response = Response::new(Body::full(json!(value).to_string()));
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
