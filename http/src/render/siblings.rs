//! `300 Multiple Choices` responses of `siblings` buckets.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE, ETAG, VARY};
use http::{HeaderValue, Method, Response, StatusCode};
use serde_json::json;
use torc_client::api;
use torc_protocol::record::Record;
use torc_protocol::version::Digest;

use super::body::Body;
use super::header_values::etag_header;
use super::problem::Problem;
use super::response::{Reply, reserve};
use crate::context::Call;

const JSON: &str = "application/json";
/// The media types of the response, the default first.
pub(crate) const MEDIA: [&str; 2] = ["multipart/mixed", JSON];

pub(crate) fn json_values(values: &[Record]) -> Vec<api::Sibling> {
    let sibling = |value: &Record| api::Sibling {
        value: STANDARD.encode(value.value_bytes()),
        encoding: "base64".to_owned(),
        content_type: torc_client::content_type::to_text(value.content_type()).into_owned(),
        expires_ms: value.expiry().map(|at| at / 1_000),
    };
    values.iter().map(sibling).collect()
}

pub(crate) fn multiple_choices(
    call: &Call<'_>,
    digest: &Digest,
    values: &[Record],
    context: &str,
    as_json: bool,
) -> Reply {
    let (media, body) = if as_json {
        let document = api::Siblings {
            context: context.to_owned(),
            siblings: json_values(values),
        };
        (JSON.to_owned(), json!(document).to_string().into_bytes())
    } else {
        // Random, so that no stored value can contain it.
        let boundary = format!("{:032x}", rand::random::<u128>());
        (
            format!("multipart/mixed; boundary={boundary}"),
            multipart(values, &boundary),
        )
    };
    Response::builder()
        .status(StatusCode::MULTIPLE_CHOICES)
        .header(CONTENT_TYPE, media)
        .header(CONTENT_LENGTH, body.len())
        .header(ETAG, etag_header(digest))
        .header(VARY, "Accept")
        // Browsers otherwise cache a 300 indefinitely.
        .header(CACHE_CONTROL, "no-store")
        .header("x-torc-siblings", values.len())
        .body(if call.parts.method == Method::HEAD { Body::empty() } else { Body::full(reserve(call, body.into())?) })
        .map_err(|_| Problem::internal())
}

fn multipart(values: &[Record], boundary: &str) -> Vec<u8> {
    let mut body = Vec::new();
    for value in values {
        let stored = HeaderValue::from_bytes(value.content_type())
            .ok()
            .filter(|media| !media.is_empty());
        body.extend(format!("--{boundary}\r\nContent-Type: ").bytes());
        body.extend(
            stored
                .unwrap_or(HeaderValue::from_static("application/octet-stream"))
                .as_bytes(),
        );
        if let Some(at) = value.expiry() {
            body.extend(format!("\r\nX-Torc-Expires: {}", at / 1_000).bytes());
        }
        body.extend(b"\r\n\r\n");
        body.extend_from_slice(&value.value_bytes());
        body.extend(b"\r\n");
    }
    body.extend(format!("--{boundary}--\r\n").bytes());
    body
}
