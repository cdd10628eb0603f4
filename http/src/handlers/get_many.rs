//! `POST /kv/{bucket}/_get`: several independent reads in one request, for clients that combine their callers' reads.
//!
//! It answers only the common case, a small value or an absent key, and does so at once. The client reads any other key
//! singly, and so gets the usual errors, siblings and collections.

use std::borrow::Cow;

use bytes::Bytes;
use http::Response;
use http::header::CONTENT_TYPE;
use hyper::body::Incoming;
use serde::Serialize;
use torc_protocol::context::etag;
use torc_ring::auth::Role;
use torc_shell::service::keys::{Access, Found, OpenBucket};

use crate::context::Call;
use crate::extract::query::KeyQuery;
use crate::extract::resource::bucket_before;
use crate::extract::{body, headers, path};
use crate::openapi::{Binary, params};
use crate::render::body::Body;
use crate::render::header_values;
use crate::render::problem::{Problem, Refused};
use crate::render::response::Reply;

const KEYS_MAX: usize = 64;
/// Room for that many of the longest keys, with every byte escaped.
const BODY_BYTES_MAX: usize = 256 << 10;

/// What a `GET` of the key says in its headers. An absent key has no `length`.
#[derive(Default, Serialize)]
struct Item<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    length: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    etag: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    context: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_modified: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
}

/// Read several keys
///
/// The body has up to 64 percent-encoded keys, one on each line. The response starts with a line of JSON, which is an
/// array with one element for each key. The values follow it. Read a key singly if its element is `null`.
#[utoipa::path(post, path = "/kv/{bucket}/_get", tag = "keys",
    params(params::ReadQuorum, params::Deadline),
    request_body(content((Binary = "application/octet-stream"), (String = "text/plain"))),
    responses(
        (status = 200, description = "A line of JSON, then the values", content((Binary = "application/octet-stream"))),
        (status = 404, description = "No such bucket"),
        (status = 413, description = "Too many keys or bytes"),
    ),
)]
pub(crate) async fn serve(call: &Call<'_>, body: Incoming) -> Reply {
    let name = bucket_before(call, "/_get")?;
    call.guard.caller.require_on(Role::Read, &name, None)?;
    let query = KeyQuery::parse(call.parts.uri.query(), &["r", "deadline"])?;
    let mut timeout = headers::timeout(call, query.deadline)?;
    let bucket = call.keys().await_bucket(&name, &mut timeout).await?;
    bucket.check_quorum(Access::Read, query.quorum)?;
    call.warn_of_quorum(&bucket, Access::Read, query.quorum);
    let keys = parse(&body::gather_text(call, body, BODY_BYTES_MAX).await?)?;
    for key in &keys {
        call.guard.caller.require_on(Role::Read, &name, Some(key))?;
    }
    let request = call.request(timeout);
    let found = call
        .keys()
        .get_small(request, &bucket, &keys, query.quorum)
        .await;
    Response::builder()
        .header(CONTENT_TYPE, "application/octet-stream")
        .body(Body::full(render(call, &bucket, &keys, &found)))
        .map_err(|_| Problem::internal())
}

fn parse(text: &Bytes) -> Result<Vec<Bytes>, Refused> {
    let lines = text.split_inclusive(|&byte| byte == b'\n');
    let count = lines.clone().count();
    if count > KEYS_MAX {
        return Err(Problem::too_many_lines(count, KEYS_MAX));
    }
    let mut keys = Vec::with_capacity(count);
    for line in lines {
        let key = path::decode(line.trim_ascii_end()).map_err(|_| Problem::bad_escape())?;
        keys.push(match key {
            Cow::Borrowed(key) => text.slice_ref(key),
            Cow::Owned(key) => key.into(),
        });
    }
    Ok(keys)
}

fn render(
    call: &Call<'_>,
    bucket: &OpenBucket,
    keys: &[Bytes],
    found: &[Option<Found>],
) -> Box<[u8]> {
    let mut values = Vec::with_capacity(keys.len());
    let items: Vec<Option<Item<'_>>> = keys
        .iter()
        .zip(found)
        .map(|(key, found)| {
            let (item, value) = item(call, bucket, key, found.as_ref()?)?;
            values.push(value);
            Some(item)
        })
        .collect();
    let value_bytes: usize = values.iter().map(Bytes::len).sum();
    let mut out = Vec::with_capacity(256 * keys.len() + value_bytes);
    serde_json::to_writer(&mut out, &items).expect("plain data serializes into memory");
    out.push(b'\n');
    for value in &values {
        out.extend_from_slice(value);
    }
    // The memory budget counts only the length.
    out.into_boxed_slice()
}

/// Returns `None` for a content type that JSON cannot carry as it is.
fn item<'a>(
    call: &Call<'_>,
    bucket: &OpenBucket,
    key: &[u8],
    found: &'a Found,
) -> Option<(Item<'a>, Bytes)> {
    let Some(record) = &found.record else {
        return Some(Default::default());
    };
    let digest = record.digest_at(found.now_micros);
    let stamp = Item {
        etag: Some(etag(digest)),
        context: bucket.context(key, digest),
        revision: bucket.revision(digest),
        ..Item::default()
    };
    if !record.is_visible(found.now_micros) {
        return Some((stamp, Bytes::new()));
    }
    let is_printable = |kind: &&str| kind.bytes().all(|byte| (b' '..=b'~').contains(&byte));
    let content_type = match record.content_type() {
        b"" => "application/octet-stream",
        kind => str::from_utf8(kind).ok().filter(is_printable)?.trim_ascii(),
    };
    let written = header_values::minted_at(call.keys().written_at(bucket, digest.version));
    let value = record.value_bytes();
    let item = Item {
        length: Some(value.len()),
        content_type: Some(content_type),
        last_modified: Some(httpdate::fmt_http_date(written)),
        expires_ms: record.expiry().map(|at| at / 1_000),
        ..stamp
    };
    Some((item, value))
}
