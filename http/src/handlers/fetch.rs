//! `POST /kv/{bucket}/_fetch`: the values of listed keys, as far as this node stores them with the listed ETags.
//!
//! It saves a backup or an export the cost of a coordinated read and of JSON for each value.

use bytes::{BufMut as _, Bytes};
use http::Response;
use http::header::CONTENT_TYPE;
use hyper::body::Incoming;
use tokio::time::Instant;
use torc_protocol::context::parse_etag;
use torc_protocol::record::Record;
use torc_protocol::version::Digest;
use torc_ring::auth::Role;

use crate::context::Call;
use crate::extract::query::KeyQuery;
use crate::extract::resource::bucket_before;
use crate::extract::{body, headers, operation, syntax};
use crate::openapi::{Binary, params};
use crate::render::body::Body;
use crate::render::problem::{Problem, Refused};
use crate::render::response::Reply;

/// Room for the maximum number of the longest keys in base64.
const BODY_BYTES_MAX: usize = 2 << 20;

/// Fetch listed versions from this node
///
/// Up to 1,000 lines such as `{"key":"k","etag":"…"}`, from a listing of an `lww` bucket. The node returns the values
/// that it stores with these ETags, up to about 1 MiB, and asks no other replica. Read the remaining keys as usual.
#[utoipa::path(post, path = "/kv/{bucket}/_fetch", tag = "keys",
    params(params::Deadline),
    request_body(content((Binary = "application/octet-stream"), (String = "application/x-ndjson"))),
    responses(
        (status = 200, description = "One binary item for each line, in order", content((Binary = "application/octet-stream"))),
        (status = 404, description = "No such bucket"),
        (status = 413, description = "Too many lines or bytes"),
    ),
)]
pub(crate) async fn serve(call: &Call<'_>, body: Incoming) -> Reply {
    let name = bucket_before(call, "/_fetch")?;
    call.guard.caller.require_on(Role::Read, &name, None)?;
    let deadline = KeyQuery::parse(call.parts.uri.query(), &["deadline"])?.deadline;
    let mut timeout = headers::timeout(call, deadline)?;
    let bucket = call.keys().await_bucket(&name, &mut timeout).await?;
    let text = body::gather(call.guard, body, BODY_BYTES_MAX).await?;
    let deadline = Instant::now() + timeout;
    let parse_all = || -> Result<Vec<_>, Refused> {
        let lines = operation::lines(&text)?.into_iter();
        lines.map(|line| parse(&text, line)).collect()
    };
    let versions = call
        .keys()
        .compute(text.len(), timeout, parse_all)
        .await??;
    let request = call.request(timeout).until(deadline);
    let values = call.keys().fetch(request, &bucket, versions).await?;
    Response::builder()
        .header(CONTENT_TYPE, "application/octet-stream")
        // The memory budget counts only the length.
        .body(Body::full(render(&values).into_boxed_slice()))
        .map_err(|_| Problem::internal())
}

/// Returns the key of a line of `text`, and its digest unless the ETag is none of torc's.
fn parse(text: &Bytes, line: &[u8]) -> Result<(Bytes, Option<Digest>), Refused> {
    let Some(line) = syntax::parse_fetch_line(line) else {
        return Err(Problem::bad_json(
            r#"each line must be {"key":…,"etag":…} in at most 8 KiB, optionally with "encoding":"base64""#,
        ));
    };
    let key = operation::bytes(text, line.key, line.encoding)?;
    Ok((key, parse_etag(&line.etag)))
}

/// Encodes the items as `docs/guides/http-api.md` specifies.
fn render(values: &[Option<Record>]) -> Vec<u8> {
    let len = |value: &Option<Record>| value.as_ref().map_or(1, Record::len);
    let mut out = Vec::with_capacity(values.iter().map(len).sum());
    for value in values {
        out.put_u8(u8::from(value.is_some()));
        if let Some(value) = value {
            out.put_u64(value.expiry().map_or(0, |at| at / 1_000));
            for bytes in [value.content_type(), &value.value_bytes()[..]] {
                out.put_u32(bytes.len() as u32);
                out.put_slice(bytes);
            }
        }
    }
    out
}
