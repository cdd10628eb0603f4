//! One key: `GET`, `HEAD`, `PUT`, `POST` and `DELETE /kv/{bucket}/{key}`.

use std::time::Duration;

use bytes::Bytes;
use http::header::{
    ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG, LAST_MODIFIED, LOCATION,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode};
use hyper::body::Incoming;
use smallvec::SmallVec;
use torc_client::api;
use torc_protocol::client::Value;
use torc_protocol::context::Context;
use torc_protocol::record::{CONTENT_TYPE_MAX, Record};
use torc_protocol::register::Outcome;
use torc_protocol::types::excerpt::Extent;
use torc_protocol::version::Digest;
use torc_shell::service::keys::{
    Change, Delivery, Found, KeyError, OpenBucket, ReadFrom, WatchUntil, WriteOptions, Written,
};
use torc_shell::trace;

use crate::context::Call;
use crate::extract::conditions::{self, Known, Tags};
use crate::extract::path::parse_escaped_path;
use crate::extract::query::{self, KeyQuery};
use crate::extract::range::RangeRequest;
use crate::extract::resource::refuse_path;
use crate::extract::{body, headers};
use crate::openapi::{Binary, params};
use crate::render::body::Body;
use crate::render::header_values::{self, HeaderBuffer, RESPOND_ASYNC, SUPERSEDED, etag_header};
use crate::render::problem::{Problem, Refused};
use crate::render::response::{Reply, json_response, no_content, reserve};
use crate::render::siblings;

mod part;

/// The default `limit` of a collection's items.
const ITEMS_DEFAULT: usize = 1_000;
const CONTEXT: HeaderName = HeaderName::from_static("x-torc-context");
/// The value's expiry in milliseconds since 1970; absent if it never expires.
const EXPIRES: HeaderName = HeaderName::from_static("x-torc-expires");
const REVISION: HeaderName = HeaderName::from_static("x-torc-revision");
const PREFERENCE_APPLIED: HeaderName = HeaderName::from_static("preference-applied");
const OCTETS: HeaderValue = HeaderValue::from_static("application/octet-stream");

/// A parsed request on a key in an existing bucket.
struct KeyRequest {
    bucket: OpenBucket,
    key: Bytes,
    query: KeyQuery,
    timeout: Duration,
}

impl KeyRequest {
    /// Parses the path and the `known` query parameters.
    async fn parse(call: &Call<'_>, known: &'static [&'static str]) -> Result<Self, Refused> {
        let raw = call.parts.uri.path();
        let path = parse_escaped_path(
            raw.as_bytes(),
            query::has_escaped_key(call.parts.uri.query()),
        )
        .map_err(|error| refuse_path(error, raw))?;
        let query = KeyQuery::parse(call.parts.uri.query(), known)?;
        let mut timeout = headers::timeout(call, query.deadline)?;
        let bucket = call.keys().await_bucket(&path.bucket, &mut timeout).await?;
        bucket.check_quorum(call.access(), query.quorum)?;
        call.warn_of_quorum(&bucket, call.access(), query.quorum);
        Ok(Self {
            bucket: bucket.at(query.snapshot),
            // A plain copy would need a second allocation at its first clone.
            key: Bytes::from_owner(SmallVec::<[u8; 64]>::from_slice(&path.key)),
            query,
            timeout,
        })
    }

    /// Returns the requested page if the key is a collection.
    async fn items(&self, call: &Call<'_>, found: &mut Found) -> Result<Option<Record>, KeyError> {
        let page = (
            self.query.cursor.as_ref(),
            self.query.limit.unwrap_or(ITEMS_DEFAULT),
        );
        if !found.is_collection() && page.0.is_none() {
            return Ok(None);
        }
        let request = call.request(self.timeout);
        Box::pin(call.keys().read_items(
            request,
            &self.bucket,
            (&self.key, found),
            page,
            (self.query.chunks, self.query.check),
        ))
        .await
    }

    /// Adds the headers that identify a state of the key.
    fn stamp(&self, headers: &mut HeaderMap, digest: &Digest) {
        headers.insert(ETAG, etag_header(digest));
        if let Some(revision) = self.bucket.revision(*digest) {
            headers.insert(REVISION, revision.into());
        }
        if let Some(context) = self.bucket.context(&self.key, *digest) {
            headers.insert(CONTEXT, header_values::value(context));
        }
    }

    fn stamped(&self, mut response: Response<Body>, digest: &Digest) -> Response<Body> {
        self.stamp(response.headers_mut(), digest);
        response
    }

    fn unchanged(&self, digest: &Digest) -> Response<Body> {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        self.stamped(response, digest)
    }

    /// Responds 404 for a deleted or expired key. The response still has an ETag, so that a watch can wait for the
    /// next change, and a context, so that a write can be ordered after it.
    fn gone(&self, digest: &Digest) -> Response<Body> {
        self.stamped(Problem::no_key().into_response().map(Body::full), digest)
    }
}

/// Read a value
///
/// With `wait` and `If-None-Match`, responds as soon as the key changes. The response has the stored `Content-Type`,
/// `ETag`, `Last-Modified`, `X-Torc-Context` and, if the value expires, `X-Torc-Expires` in milliseconds since 1970. A
/// collection is returned as a JSON page of its items.
#[utoipa::path(get, path = "/kv/{bucket}/{key}", tag = "keys",
    params(params::ReadQuorum, params::Wait, params::Items, params::Snapshot, params::ReadHeaders, params::Deadline, params::Trace),
    responses(
        (status = 200, description = "The value", content((Binary = "application/octet-stream"), (Binary = "*/*"))),
        (status = 206, description = "The requested range", content((Binary = "application/octet-stream"), (Binary = "*/*"))),
        (status = 300, description = "Concurrent values, in a `siblings` bucket", content((Binary = "multipart/mixed"), (api::Siblings = "application/json"))),
        (status = 304, description = "Unchanged"),
        (status = 404, description = "No such key or bucket"),
        (status = 409, description = "The key is not a collection of the cursor's type"),
        (status = 410, description = "The snapshot has ended"),
        (status = 416, description = "The range is outside the value"),
        (status = 500, description = "The collection has lost pages"),
        (status = 503, description = "No quorum before the deadline"),
    ),
)]
pub(crate) async fn get(call: &Call<'_>) -> Reply {
    let target = KeyRequest::parse(call, query::READ).await?;
    let tags = call
        .heads
        .if_none_match
        .map(|_| Tags(call.parts.headers.get_all(http::header::IF_NONE_MATCH)));
    let (keys, bucket, query) = (call.keys(), &target.bucket, &target.query);
    let key = target.key.clone();
    let Some(wait) = query.wait else {
        let (request, from) = (
            call.request(target.timeout),
            ReadFrom::Replicas(query.quorum),
        );
        let (mut found, extent) = match part::wanted(call, tags.as_ref()) {
            Some(part) => Box::pin(part::read(call, &target, part, tags.as_ref())).await?,
            None => (keys.get(request, bucket, key, from).await?, None),
        };
        if found.is_cached {
            trace::mark("cache", "served by Redis");
        }
        let items = target.items(call, &mut found).await?;
        return render(call, &target, (found, extent, items), tags.as_ref(), None);
    };
    let known = match tags.as_ref().map_or(Known::NotOne, Tags::single) {
        Known::State(digest) => Some(digest),
        Known::Foreign => None,
        Known::NotOne => return Err(Problem::bad_wait()),
    };
    // Ignore the deadline header here: clients send it with every request, and it is not meant for waits.
    let wait = query.deadline.map_or(wait, |deadline| wait.min(deadline));
    let (request, until) = (call.request(target.timeout), WatchUntil { known, wait });
    let watch = keys.watch(request, &call.guard.slot, bucket, key, query.quorum, until);
    let (mut found, mut items) = (watch.await?, None);
    if found.record.as_ref().map(Record::digest) != known {
        items = target.items(call, &mut found).await?;
    }
    render(call, &target, (found, None, items), tags.as_ref(), known)
}

/// Delete a key
#[utoipa::path(delete, path = "/kv/{bucket}/{key}", tag = "keys",
    params(params::Write, params::WriteHeaders, params::Conditions, params::IfValue, params::Deadline, params::Trace),
    responses(
        (status = 204, description = "Deleted, whether or not it existed"),
        (status = 202, description = "Queued; `Location` is the URL of its status", body = api::QueuedWrite),
        (status = 404, description = "No such bucket"),
        (status = 412, description = "The precondition failed"),
        (status = 422, description = "The idempotency key was used for a different request"),
        (status = 503, description = "No quorum before the deadline; `outcome` tells whether the write may still take effect"),
        (status = 423, description = "The bucket is read-only"),
        (status = 507, description = "A disk is full"),
    ),
)]
pub(crate) async fn delete(call: &Call<'_>) -> Reply {
    let target = KeyRequest::parse(call, query::DELETE).await?;
    check_conditions(call, &target)?;
    let context = context(call, &target)?;
    write(call, &target, Change::Delete, context).await
}

/// Responds to a read. With an `extent`, only that part of the value was read. A collection is shown as its `items`.
/// `watched` is the state that a watch waited on.
fn render(
    call: &Call<'_>,
    target: &KeyRequest,
    (found, extent, items): (Found, Option<Extent>, Option<Record>),
    known: Option<&Tags<'_>>,
    watched: Option<Digest>,
) -> Reply {
    let (record, now_micros) = (found.record.ok_or_else(Problem::no_key)?, found.now_micros);
    let digest = record.digest_at(now_micros);
    // A watch that timed out: the value, deletion or expiry is still the one that the client knows.
    let is_unchanged = watched == Some(digest);
    let Some(mut set) = target.bucket.siblings(&target.key, &record, now_micros) else {
        return if is_unchanged {
            Ok(target.unchanged(&digest))
        } else if record.is_visible(now_micros) {
            let value = items.as_ref().map_or((&record, extent), |it| (it, None));
            render_value(call, target, value, digest, known)
        } else {
            Ok(target.gone(&digest))
        };
    };
    // The ETag and the context are those of the whole set.
    let mut response = match &mut set.values[..] {
        _ if is_unchanged => target.unchanged(&digest),
        [] => target.gone(&digest),
        [value] => {
            value.share(reserve(call, value.as_bytes().clone())?);
            render_value(call, target, (value, extent), digest, known)?
        }
        values => {
            let as_json = headers::accepts(call.heads.accept, &siblings::MEDIA) == Some(1);
            siblings::multiple_choices(call, &digest, values, &set.context, as_json)?
        }
    };
    let context = header_values::value(set.context);
    response.headers_mut().insert(CONTEXT, context);
    Ok(response)
}

/// Responds with the whole value, a range of it, or 304 Not Modified.
fn render_value(
    call: &Call<'_>,
    target: &KeyRequest,
    (record, extent): (&Record, Option<Extent>),
    digest: Digest,
    known: Option<&Tags<'_>>,
) -> Result<Response<Body>, Refused> {
    let minted = header_values::minted_at(call.keys().written_at(&target.bucket, digest.version));
    if call.heads.if_match.is_some() {
        if !Tags(call.parts.headers.get_all(http::header::IF_MATCH)).match_strongly(&digest) {
            return Err(Problem::precondition_failed());
        }
    } else if let Some(date) = call
        .heads
        .if_unmodified_since
        .and_then(|v| httpdate::parse_http_date(v.to_str().ok()?).ok())
        && minted > date
    {
        return Err(Problem::precondition_failed());
    }
    // If-Modified-Since is deliberately ignored: a value can change many times within one second, so a client could be
    // told that its stale value is current.
    if known.is_some_and(|tags| tags.match_weakly(&digest)) {
        return Ok(target.unchanged(&digest));
    }
    let value = record.value_bytes();
    let (offset, len) = extent.map_or((0, value.len() as u64), |it| (it.start, it.value_len));
    let is_get = call.parts.method == Method::GET;
    let (status, part, content_range) = match part::range_of(call, &digest, len) {
        RangeRequest::Whole => (StatusCode::OK, value, None),
        RangeRequest::Part { first, last } => {
            let part = value.slice((first - offset) as usize..=(last - offset) as usize);
            (StatusCode::PARTIAL_CONTENT, part, Some((first, last)))
        }
        RangeRequest::Unsatisfiable => return Err(Problem::range(len)),
    };
    let mut texts = HeaderBuffer::new();
    let mut headers = HeaderMap::with_capacity(12);
    headers.insert(CONTENT_TYPE, content_type(record));
    target.stamp(&mut headers, &digest);
    headers.insert(LAST_MODIFIED, texts.date(minted));
    headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    if let Some(expiry) = record.expiry() {
        headers.insert(EXPIRES, texts.number(expiry / 1_000));
    }
    if let Some((first, last)) = content_range {
        headers.insert(CONTENT_RANGE, texts.content_range(first, last, len));
    }
    if !is_get {
        headers.insert(CONTENT_LENGTH, texts.number(len));
    }
    let mut response = Response::new(if is_get {
        Body::full(part)
    } else {
        Body::empty()
    });
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    Ok(response)
}

fn content_type(record: &Record) -> HeaderValue {
    match record.content_type() {
        b"" => OCTETS,
        // It was a valid header value when it was stored.
        kept => HeaderValue::from_bytes(kept).unwrap_or(OCTETS),
    }
}

/// Store a value
///
/// The response has `ETag`, `X-Torc-Context`, and `X-Torc-Superseded: true` if a newer version already existed.
#[utoipa::path(put, path = "/kv/{bucket}/{key}", tag = "keys",
    params(params::Write, params::Ttl, params::WriteHeaders, params::Conditions, params::IfValue, params::Deadline, params::Trace),
    request_body(content = Binary, content_type = "application/octet-stream", description = "Any `Content-Type` is accepted and stored"),
    responses(
        (status = 204, description = "Stored"),
        (status = 202, description = "Queued; `Location` is the URL of its status", body = api::QueuedWrite),
        (status = 404, description = "No such bucket"),
        (status = 412, description = "The precondition failed"),
        (status = 422, description = "The idempotency key was used for a different request"),
        (status = 409, description = "The key has too many siblings, or `keep_ttl` needs an upgrade to be finalized"),
        (status = 413, description = "The value exceeds `limit` bytes"),
        (status = 503, description = "No quorum before the deadline; `outcome` tells whether the write may still take effect"),
        (status = 423, description = "The bucket is read-only"),
        (status = 507, description = "A disk is full, or the bucket has reached its quota"),
    ),
)]
pub(crate) async fn put(call: &Call<'_>, body: Incoming) -> Reply {
    let target = KeyRequest::parse(call, query::PUT).await?;
    check_conditions(call, &target)?;
    target.bucket.check_keep_ttl(target.query.keep_ttl)?;
    if call.heads.content_range.is_some() {
        return Err(Problem::partial_put());
    }
    if call
        .heads
        .content_encoding
        .is_some_and(|coding| !coding.as_bytes().eq_ignore_ascii_case(b"identity"))
    {
        return Err(Problem::content_encoding());
    }
    let content_type = match call.heads.content_type {
        None => Bytes::new(),
        Some(kind) if kind.len() > CONTENT_TYPE_MAX => {
            return Err(Problem::content_type_too_long(kind.len()));
        }
        Some(kind) => Bytes::copy_from_slice(kind.as_bytes()),
    };
    // Validate before reading the body, so that the client does not upload it needlessly.
    let context = context(call, &target)?;
    let limits = &call.handle().settings().limits;
    let bytes = body::gather(call.guard, body, limits.value_bytes).await?;
    let ttl_ms = target.query.ttl.map(|ttl| ttl.as_millis() as u64);
    let value = Value {
        bytes,
        content_type,
        expires_ms: None,
        ttl_ms,
    };
    write(call, &target, Change::Put(value), context).await
}

/// Add to a counter, or change a key's expiry
///
/// In a `linearizable` bucket. With `incr`, an absent key counts as 0, and the counter keeps its expiry unless `ttl` is
/// given without `keep_ttl`. With `expire`, the value stays and gets a new `ETag` and revision.
#[utoipa::path(post, path = "/kv/{bucket}/{key}", tag = "keys",
    params(params::Update, params::Ttl, params::Conditions, params::IfValue, params::Deadline, params::Trace),
    responses(
        (status = 200, description = "The counter's new value", body = String, content_type = "text/plain"),
        (status = 204, description = "The expiry was changed"),
        (status = 404, description = "No such bucket; with `expire`, no such key"),
        (status = 405, description = "Neither `incr` nor `expire` is given"),
        (status = 409, description = "The value is not a number, the sum overflows, or an upgrade is not finalized"),
        (status = 412, description = "The precondition failed"),
        (status = 422, description = "The idempotency key was used for a different request"),
        (status = 503, description = "No quorum before the deadline; `outcome` tells whether the write may still take effect"),
        (status = 423, description = "The bucket is read-only"),
        (status = 507, description = "A disk is full, or the bucket has reached its quota"),
    ),
)]
pub(crate) async fn post(call: &Call<'_>) -> Reply {
    let Some(known) = query::of_key_post(call.parts.uri.query()) else {
        let mut problem = Problem::method("GET, HEAD, PUT, DELETE");
        problem.detail += "; POST needs `?incr=N` or `?expire=TTL`";
        return Err(problem);
    };
    let target = KeyRequest::parse(call, known).await?;
    let (addition, ttl) = (target.query.incr, target.query.ttl);
    let expire = target.query.expire.map(Change::Expire);
    write(
        call,
        &target,
        expire.unwrap_or(Change::Increment { addition, ttl }),
        None,
    )
    .await
}

/// Performs a write with the request's options. The timeout starts here, because the upload has its own.
async fn write(
    call: &Call<'_>,
    target: &KeyRequest,
    change: Change,
    context: Option<Context>,
) -> Reply {
    let (bucket, query) = (&target.bucket, &target.query);
    let mut options = WriteOptions {
        w: query.quorum,
        sloppy: query.sloppy,
        fsync: query.fsync,
        keep_ttl: query.keep_ttl,
        context,
        ..WriteOptions::default()
    };
    if headers::prefers_async(call) {
        options.delivery = Delivery::Queued;
    }
    if bucket.supports_conditions() {
        bucket.check_options(&options)?;
        let precondition = conditions::precondition(call)?;
        options.precondition = precondition.and_value(query.if_value.as_deref());
    }
    let write = bucket.prepare(target.key.clone(), change, options)?;
    let request = call.request(target.timeout);
    match call.keys().write(request, bucket, write).await {
        Ok(Written::Stored { digest, superseded }) => {
            let mut response = target.stamped(no_content(), &digest);
            if superseded {
                let yes = HeaderValue::from_static("true");
                response.headers_mut().insert(SUPERSEDED, yes);
            }
            Ok(response)
        }
        Ok(Written::Counted { digest, value }) => {
            let mut response = Response::new(Body::full(value.to_string()));
            let text = HeaderValue::from_static("text/plain");
            response.headers_mut().insert(CONTENT_TYPE, text);
            Ok(target.stamped(response, &digest))
        }
        Ok(Written::Queued { digest, id }) => {
            trace::mark("queue", "confirmed by RabbitMQ");
            Ok(target.stamped(accepted(&id), &digest))
        }
        Err(KeyError::NotApplied(outcome @ Outcome::ConditionFailed(Some(digest)))) => Ok(target
            .stamped(
                Problem::not_applied(outcome)
                    .into_response()
                    .map(Body::full),
                &digest,
            )),
        Err(error) => Err(error.into()),
    }
}

fn context(call: &Call<'_>, target: &KeyRequest) -> Result<Option<Context>, KeyError> {
    let parse = |header: &HeaderValue| target.bucket.parse_context(&target.key, header.as_bytes());
    call.heads.context.map(parse).transpose()
}

/// Checks that the bucket supports the request's conditions, before the body is read.
fn check_conditions(call: &Call<'_>, target: &KeyRequest) -> Result<(), KeyError> {
    let bucket = &target.bucket;
    if target.query.if_value.is_some() {
        bucket.check_condition("if_value")?;
    }
    conditions::check_idempotency_key(call, bucket)?;
    let heads = &call.heads;
    let given = [
        ("If-Match", heads.if_match),
        ("If-None-Match", heads.if_none_match),
        ("If-Modified-Since", heads.if_modified_since),
        ("If-Unmodified-Since", heads.if_unmodified_since),
    ];
    let first = given.into_iter().find(|(_, value)| value.is_some());
    first.map_or(Ok(()), |(name, _)| bucket.check_condition(name))
}

/// Builds the 202 response to a queued write. The caller adds the ETag and context.
fn accepted(id: &str) -> Response<Body> {
    let mut response = json_response(&api::QueuedWrite {
        id: id.to_owned(),
        state: "pending".into(),
        ..api::QueuedWrite::default()
    });
    *response.status_mut() = StatusCode::ACCEPTED;
    let headers = response.headers_mut();
    if let Ok(location) = HeaderValue::try_from(format!("/writes/{id}")) {
        headers.insert(LOCATION, location);
    }
    headers.insert(PREFERENCE_APPLIED, HeaderValue::from_static(RESPOND_ASYNC));
    response
}
