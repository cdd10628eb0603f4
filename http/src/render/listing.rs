//! The entries of listings and of the change stream.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderValue, Response};
use torc_client::api;
use torc_protocol::client::ListedKey;
use torc_protocol::record::{Record, Summary};
use torc_shell::service::keys::{OpenBucket, shown};
use torc_shell::service::views;

use super::header_values::etag_text;
use super::lines::are_text;
use super::siblings;

/// Adds a warning to a response, as `X-Torc-Warning`.
pub(crate) fn warned<B>(mut response: Response<B>, warning: Option<String>) -> Response<B> {
    if let Some(Ok(text)) = warning.map(HeaderValue::try_from) {
        response.headers_mut().append("x-torc-warning", text);
    }
    response
}

/// Renders a key without its value.
pub(crate) fn listed_key(listed: &ListedKey) -> torc_client::ListedKey {
    let (key, encoding) = views::text(&listed.key);
    torc_client::ListedKey {
        key,
        encoding,
        etag: etag_text(&listed.digest),
        size: listed.value_len,
        expires_ms: listed.expiry.map(|expiry| expiry / 1_000),
    }
}

/// Renders a live key, with its value if `record` is given.
pub(crate) fn scan_key(
    bucket: &OpenBucket,
    key: &Bytes,
    summary: Summary,
    record: Option<&Record>,
    now_micros: u64,
) -> api::ScanKey {
    let mut entry = api::ScanKey::from(listed_key(&ListedKey::new(key.clone(), summary)));
    entry.revision = bucket.revision(summary.digest);
    let Some(mut value) = record.cloned() else {
        return entry;
    };
    if let Some(set) = bucket.siblings(key, &value, now_micros) {
        entry.context = Some(set.context);
        let [only] = &set.values[..] else {
            entry.siblings = Some(siblings::json_values(&set.values));
            return entry;
        };
        value = only.clone();
    }
    let value = shown(&value);
    let bytes = value.value_bytes();
    // As in a batch, key and value share one encoding.
    let is_binary = !are_text(key, &bytes);
    entry.listed.key = encode(key, is_binary);
    entry.listed.encoding = is_binary.then(|| "base64".to_owned());
    entry.value = Some(encode(&bytes, is_binary));
    entry.content_type =
        Some(torc_client::content_type::to_text(value.content_type()).into_owned());
    entry
}

/// Renders a key or value as base64 or as text.
pub(crate) fn encode(bytes: &[u8], is_binary: bool) -> String {
    if is_binary {
        STANDARD.encode(bytes)
    } else {
        String::from_utf8_lossy(bytes).into_owned()
    }
}
