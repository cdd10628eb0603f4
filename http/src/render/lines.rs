//! The JSON result of one operation, in a batch or a transaction.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value as Json, json};
use torc_protocol::record::Record;
use torc_protocol::version::Digest;
use torc_shell::memory_budget::BATCH_BYTES_MAX;
use torc_shell::service::keys::{OpenBucket, shown};
use torc_shell::service::views;

use super::header_values::etag_text;
use super::problem::Problem;

pub(crate) fn with_key(mut line: Json, key: &[u8]) -> Json {
    let (text, encoding) = views::text(key);
    line["key"] = text.into();
    if let Some(encoding) = encoding {
        line["encoding"] = encoding.into();
    }
    line
}

pub(crate) fn value_line(bucket: &OpenBucket, key: &[u8], value: &Record, digest: Digest) -> Json {
    let (mut line, value) = (
        tagged(bucket, json!({ "status": 200 }), digest),
        shown(value),
    );
    line["content_type"] = json!(torc_client::content_type::to_text(value.content_type()));
    if let Some(expiry) = value.expiry() {
        line["expires_ms"] = json!(expiry / 1_000);
    }
    with_texts(line, key, &value.value_bytes())
}

/// Adds the ETag and, in a `linearizable` bucket, the revision.
pub(crate) fn tagged(bucket: &OpenBucket, mut line: Json, digest: Digest) -> Json {
    line["etag"] = json!(etag_text(&digest));
    if let Some(revision) = bucket.revision(digest) {
        line["revision"] = json!(revision);
    }
    line
}

pub(crate) fn failed(problem: &Problem) -> Json {
    json!({ "status": problem.status.as_u16(), "error": problem.to_json() })
}

/// Returns whether JSON can carry both a key and its value as text.
pub(crate) fn are_text(key: &[u8], value: &[u8]) -> bool {
    // JSON takes six bytes for a control character, so a large value full of them exceeds what clients accept.
    let is_control = |byte: &&u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
    let inflates = value.len() > BATCH_BYTES_MAX / 2
        && value.iter().filter(is_control).count() > value.len() / 16;
    !inflates && str::from_utf8(key).is_ok() && str::from_utf8(value).is_ok()
}

/// Adds key and value to a line. They share one encoding: text only if both are text.
pub(crate) fn with_texts(mut line: Json, key: &[u8], value: &[u8]) -> Json {
    if are_text(key, value) {
        line["key"] = json!(String::from_utf8_lossy(key));
        line["value"] = json!(String::from_utf8_lossy(value));
    } else {
        line["key"] = json!(STANDARD.encode(key));
        line["value"] = STANDARD.encode(value).into();
        line["encoding"] = json!("base64");
    }
    line
}
