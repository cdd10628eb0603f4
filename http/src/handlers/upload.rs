//! `POST /kv/{bucket}/_upload`: stores a collection of any size, in parts.

use hyper::body::Incoming;
use serde::Deserialize;
use torc_protocol::context::parse_etag;
use torc_protocol::register::{Expiry, Outcome};
use torc_redis::document::{Commit, Document, Edit, Part, Uploaded};
use torc_ring::auth::Role;
use torc_shell::memory_budget::BATCH_BYTES_MAX;

use crate::context::Call;
use crate::extract::query::KeyQuery;
use crate::extract::resource::{bucket_before, open_bucket};
use crate::extract::syntax::Encoding;
use crate::extract::{body, headers, operation};
use crate::openapi::params;
use crate::render::problem::Problem;
use crate::render::response::{Reply, no_content};

/// The memory of a parsed string besides its content, in bytes.
const STRING_BYTES: usize = 96;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Request {
    key: String,
    encoding: Option<Encoding>,
    upload: String,
    offset: u64,
    collection: Document,
    #[serde(default)]
    commit: bool,
    expires_ms: Option<u64>,
    #[serde(default)]
    if_absent: bool,
    if_match: Option<String>,
    edits: Option<Vec<Edit>>,
}

/// Upload a collection
///
/// Send its items in consecutive parts, each with the same `key` and `upload`, and with the number of earlier items in
/// `offset`. The part with `"commit":true` replaces the key atomically. With `edits`, one part replaces only some items.
#[utoipa::path(post, path = "/kv/{bucket}/_upload", tag = "keys",
    params(params::Deadline),
    request_body(content = Object, content_type = "application/json"),
    responses(
        (status = 204, description = "Stored"),
        (status = 404, description = "No such bucket"),
        (status = 409, description = "The earlier parts are gone; start again"),
        (status = 412, description = "`if_absent` or `if_match` does not hold"),
        (status = 413, description = "The part or one of its items is too large"),
        (status = 503, description = "No quorum before the deadline; send the same part again"),
        (status = 423, description = "The bucket is read-only"),
        (status = 507, description = "A disk is full, or the bucket has reached its quota"),
    ),
)]
pub(crate) async fn serve(call: &Call<'_>, body: Incoming) -> Reply {
    let name = bucket_before(call, "/_upload")?;
    call.guard.caller.require_on(Role::Write, &name, None)?;
    let query = KeyQuery::parse(call.parts.uri.query(), &["deadline", "bucket_id"])?;
    let mut timeout = headers::timeout(call, query.deadline)?;
    let bucket = open_bucket(call, &name, &query, &mut timeout).await?;
    let (keys, text) = (
        call.keys(),
        body::gather_text(call, body, BATCH_BYTES_MAX).await?,
    );
    let strings = text.split(|byte| *byte == b',').count();
    let _share = keys.reserve(2 * text.len() + strings * STRING_BYTES)?;
    let parse = || serde_json::from_slice::<Request>(&text);
    let parsed = keys.compute(text.len(), timeout, parse).await?;
    let given = parsed.map_err(|error| Problem::bad_json(error.to_string()))?;
    if given
        .expires_ms
        .is_some_and(|at| at > operation::EXPIRES_MS_MAX)
    {
        return Err(Problem::bad_json(
            "expires_ms must be before the year 10000",
        ));
    }
    let parse_tag = |text: String| {
        parse_etag(&text).ok_or_else(|| Problem::bad_json("if_match must be an ETag"))
    };
    let if_match = given.if_match.map(parse_tag).transpose()?;
    let part = Part {
        edits: given.edits,
        key: operation::bytes(&text, given.key.into(), given.encoding)?,
        upload: given.upload,
        offset: given.offset,
        document: given.collection,
        commit: given.commit.then_some(Commit {
            expiry: given.expires_ms.map_or(Expiry::Default, Expiry::At),
            if_absent: given.if_absent,
            if_match,
        }),
    };
    match keys
        .upload(call.request(timeout), &bucket, part, text.len())
        .await?
    {
        Uploaded::Stored => Ok(no_content()),
        Uploaded::Lost => Err(Problem::collection_changed(
            "`offset` is not the number of items in the upload, which may have expired or ended; start again",
        )),
        Uploaded::KeyExists => Err(Problem::not_applied(Outcome::ConditionFailed(None))),
    }
}
