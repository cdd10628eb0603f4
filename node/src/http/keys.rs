//! One key: `GET`, `HEAD`, `PUT`, `DELETE /kv/{bucket}/{key}`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{
    ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG, LAST_MODIFIED,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode};
use hyper::body::Incoming;
use torc_client::api;
use torc_protocol::client::{ClientOp, ClientReply, Value, update_of};
use torc_protocol::context::Context;
use torc_protocol::record::{CONTENT_TYPE_MAX, Record};
use torc_protocol::register::revision;
use torc_protocol::shard_io::View;
use torc_protocol::version::Digest;
use torc_ring::{Bucket, BucketId, ConflictMode, Quorum};

use super::body::{self, Body};
use super::openapi::{Binary, params};
use super::path::{KeyPathError, parse_key_path};
use super::problem::{Access, Problem, Refused};
use super::query::{self, KeyQuery};
use super::range::{self, Asked};
use super::response::Reply;
use super::siblings::{self, Contexts};
use super::tags::{self, Known, Scope, Tags, Texts};
use super::{Call, registers, writes};

const CONTEXT: HeaderName = HeaderName::from_static("x-torc-context");
/// The value's expiry in milliseconds since 1970; absent if it never expires.
const EXPIRES: HeaderName = HeaderName::from_static("x-torc-expires");
const SUPERSEDED: HeaderName = HeaderName::from_static("x-torc-superseded");
const OCTETS: HeaderValue = HeaderValue::from_static("application/octet-stream");

/// A key in an existing bucket.
pub(super) struct Target {
    view: Arc<View>,
    pub(super) bucket: BucketId,
    n: u8,
    pub(super) r: Quorum,
    conflict: ConflictMode,
    pub(super) key: Bytes,
}

impl Target {
    pub(super) fn new(view: Arc<View>, bucket: &str, key: Bytes) -> Result<Self, Refused> {
        let Some(&Bucket {
            id, n, r, conflict, ..
        }) = view.config.bucket(bucket)
        else {
            return Err(Problem::no_bucket(bucket));
        };
        Ok(Self {
            view,
            bucket: id,
            n,
            r,
            conflict,
            key,
        })
    }

    pub(super) fn has_registers(&self) -> bool {
        self.conflict == ConflictMode::Linearizable
    }

    fn sibling_contexts(&self, call: &Call<'_>) -> Option<Contexts> {
        (self.conflict == ConflictMode::Siblings).then(|| Contexts {
            codec: call.facade.contexts(&self.view).clone(),
            bucket: self.bucket,
        })
    }

    pub(super) fn scope<'a>(&'a self, call: &'a Call<'_>) -> Scope<'a> {
        Scope {
            codec: call.facade.contexts(&self.view),
            bucket: self.bucket,
            key: &self.key,
            has_revisions: self.has_registers(),
        }
    }
}

/// Converts a path error into a problem document.
#[allow(clippy::unnecessary_box_returns)] // see `Refused`
pub(super) fn refuse_path(error: KeyPathError, path: &str) -> Refused {
    match error {
        KeyPathError::Prefix => Problem::no_route(path),
        KeyPathError::Escape => Problem::bad_escape(),
        KeyPathError::Bucket => Problem::bad_bucket_name(),
        KeyPathError::EmptyKey => Problem::empty_key(),
        KeyPathError::KeyTooLong { len } => Problem::key_too_long(len),
    }
}

/// Read a value
///
/// With `wait` and `If-None-Match`, responds as soon as the key changes. The response has the stored `Content-Type`,
/// `ETag`, `Last-Modified`, `X-Torc-Context` and, if the value expires, `X-Torc-Expires` in milliseconds since 1970.
#[utoipa::path(get, path = "/kv/{bucket}/{key}", tag = "keys",
    params(params::Read, params::ReadHeaders, params::Deadline),
    responses(
        (status = 200, description = "The value", content((Binary = "application/octet-stream"), (Binary = "*/*"))),
        (status = 206, description = "The requested range", content((Binary = "application/octet-stream"), (Binary = "*/*"))),
        (status = 300, description = "Concurrent values, in a `siblings` bucket", content((Binary = "multipart/mixed"), (api::Siblings = "application/json"))),
        (status = 304, description = "Unchanged"),
        (status = 404, description = "No such key or bucket"),
        (status = 416, description = "The range is outside the value"),
        (status = 503, description = "No quorum before the deadline"),
    ),
)]
pub(super) async fn get(call: &Call<'_>) -> Reply {
    let (target, query, time) = resolve(call, query::READ).await?;
    read(call, &target, &query, time).await
}

/// Delete a key
#[utoipa::path(delete, path = "/kv/{bucket}/{key}", tag = "keys",
    params(params::Write, params::WriteHeaders, params::Conditions, params::Deadline),
    responses(
        (status = 204, description = "Deleted, whether or not it existed"),
        (status = 202, description = "Queued; `Location` is the URL of its status", body = api::QueuedWrite),
        (status = 404, description = "No such bucket"),
        (status = 412, description = "The precondition failed"),
        (status = 422, description = "The idempotency key was used for a different request"),
        (status = 503, description = "No quorum before the deadline; `outcome` tells whether the write may still take effect"),
        (status = 507, description = "A disk is full"),
    ),
)]
pub(super) async fn delete(call: &Call<'_>) -> Reply {
    let (target, query, time) = resolve(call, query::DELETE).await?;
    refuse_conditions(call, &target)?;
    let context = context(call, &target)?;
    store(call, &target, None, &query, (time, context)).await
}

/// Parses the path and the `known` query parameters; also returns the time left for the request.
pub(super) async fn resolve(
    call: &Call<'_>,
    known: &'static [&'static str],
) -> Result<(Target, KeyQuery, Duration), Refused> {
    let raw = call.parts.uri.path();
    let path = parse_key_path(raw.as_bytes()).map_err(|error| refuse_path(error, raw))?;
    let method = &call.parts.method;
    let query = KeyQuery::parse(call.parts.uri.query(), known)?;
    let mut time = call.deadline(query.deadline)?;
    let target = Target::new(
        call.view_with(&path.bucket, &mut time).await?,
        &path.bucket,
        Bytes::copy_from_slice(&path.key),
    )?;
    if let Some(given) = query.quorum.filter(|quorum| !quorum.fits(target.n)) {
        let name = if matches!(*method, Method::GET | Method::HEAD) {
            "r"
        } else {
            "w"
        };
        return Err(Problem::quorum_too_large(name, given, target.n));
    }
    if target.has_registers() {
        registers::check_quorum(query.quorum, target.n)?;
    }
    Ok((target, query, time))
}

async fn read(
    call: &Call<'_>,
    target: &Target,
    query: &KeyQuery,
    time: Duration,
) -> Result<Response<Body>, Refused> {
    let tags = call
        .heads
        .if_none_match
        .map(|_| Tags(call.parts.headers.get_all(http::header::IF_NONE_MATCH)));
    let (key, r) = (target.key.clone(), query.quorum);
    let (op, time, known) = match query.wait {
        None => (ClientOp::Get { key, r }, time, None),
        Some(wait) => {
            let known = match tags.as_ref().map_or(Known::NotOne, Tags::single) {
                Known::State(digest) => Some(digest),
                Known::Foreign => None,
                Known::NotOne => return Err(Problem::bad_wait()),
            };
            call.guard.watch()?;
            // Ignore the deadline header here: clients send it with every request, and it is not meant for waits.
            let time = query.deadline.map_or(wait, |deadline| wait.min(deadline));
            (ClientOp::Watch { key, r, known }, time, known)
        }
    };
    match call.submit(target.bucket, op, time).await {
        ClientReply::Found { record, now_micros } => {
            let Some(record) = record else {
                return Err(Problem::no_key());
            };
            if let Some(contexts) = target.sibling_contexts(call) {
                let context = contexts.encode(&target.key, &record);
                return found_siblings(
                    call,
                    target,
                    &record,
                    now_micros,
                    context,
                    tags.as_ref(),
                    known,
                );
            }
            let digest = record.digest_at(now_micros);
            // A watch that timed out: the value, deletion or expiry is still the one that the client knows.
            if known == Some(digest) {
                return Ok(unchanged(&target.scope(call), &digest));
            }
            if record.is_visible(now_micros) {
                found(call, target, &record, digest, tags.as_ref())
            } else {
                Ok(gone(&target.scope(call), &digest))
            }
        }
        ClientReply::Failed(error) => {
            Err(Problem::client(error, Access::Read, call.handle().ready()))
        }
        ClientReply::Stored { .. }
        | ClientReply::Prepared { .. }
        | ClientReply::Listed { .. }
        | ClientReply::Updated(_)
        | ClientReply::Scanned { .. }
        | ClientReply::Changed
        | ClientReply::Verified { .. } => Err(Problem::internal()),
    }
}

/// Responds with the live values of a sibling set. The ETag and the context are those of the whole set.
fn found_siblings(
    call: &Call<'_>,
    target: &Target,
    set: &Record,
    now_micros: u64,
    context: String,
    known: Option<&Tags<'_>>,
    watched: Option<Digest>,
) -> Reply {
    let (digest, scope) = (set.digest_at(now_micros), target.scope(call));
    let mut response = match &mut set.sibling_values(now_micros)[..] {
        _ if watched == Some(digest) => unchanged(&scope, &digest),
        [] => gone(&scope, &digest),
        [value] => {
            value.share(siblings::reserve(call, value.as_bytes().clone())?);
            found(call, target, value, digest, known)?
        }
        values => siblings::multiple_choices(call, &digest, values, &context)?,
    };
    response.headers_mut().insert(
        CONTEXT,
        context.try_into().map_err(|_| Problem::internal())?,
    );
    Ok(response)
}

/// Responds with the whole value, a range of it, or 304 Not Modified.
fn found(
    call: &Call<'_>,
    target: &Target,
    record: &Record,
    digest: Digest,
    known: Option<&Tags<'_>>,
) -> Result<Response<Body>, Refused> {
    let minted = tags::minted_at(
        call.handle()
            .physical_time_of(&target.view.config, digest.version),
    );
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
        return Ok(unchanged(&target.scope(call), &digest));
    }
    let value = record.value_bytes();
    let len = value.len() as u64;
    let is_get = call.parts.method == Method::GET;
    let asked = match call.heads.range {
        Some(range)
            if is_get
                && call
                    .heads
                    .if_range
                    .is_none_or(|tag| tags::if_range_matches(tag, &digest)) =>
        {
            range::parse(range, len)
        }
        _ => Asked::Whole,
    };
    let (status, part, content_range) = match asked {
        Asked::Whole => (StatusCode::OK, value, None),
        Asked::Part { first, last } => {
            let part = value.slice(first as usize..=last as usize);
            (StatusCode::PARTIAL_CONTENT, part, Some((first, last)))
        }
        Asked::Unsatisfiable => return Err(Problem::range(len)),
    };
    let mut texts = Texts::new();
    let mut headers = HeaderMap::with_capacity(12);
    headers.insert(CONTENT_TYPE, content_type(record));
    stamp(&mut headers, &target.scope(call), &digest);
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

fn stamp(headers: &mut HeaderMap, scope: &Scope<'_>, digest: &Digest) {
    headers.insert(ETAG, tags::etag_header(digest));
    if scope.has_revisions {
        headers.insert(registers::REVISION, revision(*digest).into());
    }
    headers.insert(CONTEXT, scope.header(digest.version));
}

fn unchanged(scope: &Scope<'_>, digest: &Digest) -> Response<Body> {
    stamped(
        Response::new(Body::empty()),
        StatusCode::NOT_MODIFIED,
        scope,
        digest,
    )
}

/// Responds 404 for a deleted or expired key. The response still has an ETag, so that a watch can wait for the next
/// change, and a context, so that a write can be ordered after it.
fn gone(scope: &Scope<'_>, digest: &Digest) -> Response<Body> {
    stamped(
        Problem::no_key().into_response(),
        StatusCode::NOT_FOUND,
        scope,
        digest,
    )
}

pub(super) fn stamped(
    mut response: Response<Body>,
    status: StatusCode,
    scope: &Scope<'_>,
    digest: &Digest,
) -> Response<Body> {
    *response.status_mut() = status;
    stamp(response.headers_mut(), scope, digest);
    response
}

/// Store a value
///
/// The response has `ETag`, `X-Torc-Context`, and `X-Torc-Superseded: true` if a newer version already existed.
#[utoipa::path(put, path = "/kv/{bucket}/{key}", tag = "keys",
    params(params::Write, params::Ttl, params::WriteHeaders, params::Conditions, params::Deadline),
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
        (status = 507, description = "A disk is full"),
    ),
)]
pub(super) async fn put(call: &Call<'_>, body: Incoming) -> Reply {
    let (target, query, time) = resolve(call, query::PUT).await?;
    refuse_conditions(call, &target)?;
    registers::check_keep_ttl(query.keep_ttl, target.has_registers())?;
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
    let ttl_ms = query.ttl.map(|ttl| ttl.as_millis() as u64);
    let value = Value {
        bytes,
        content_type,
        expires_ms: None,
        ttl_ms,
    };
    store(call, &target, Some(value), &query, (time, context)).await
}

/// Performs the write. The deadline starts here, because the upload has its own timeout.
async fn store(
    call: &Call<'_>,
    target: &Target,
    value: Option<Value>,
    query: &KeyQuery,
    (time, context): (Duration, Option<Context>),
) -> Result<Response<Body>, Refused> {
    if target.has_registers() {
        return Box::pin(registers::write(
            call,
            target,
            update_of(value),
            query,
            time,
        ))
        .await;
    }
    let has_siblings = target.conflict == ConflictMode::Siblings;
    if has_siblings && writes::is_preferred(call) {
        return Err(Problem::siblings_not_queued());
    }
    let (context, seen) = match context {
        Some(Context::Version(version)) => (Some(version), None),
        Some(Context::Dots(seen)) => (None, Some(seen)),
        None => (None, None),
    };
    if let Some(queue) = writes::wanted(call) {
        for (given, name) in [
            (query.fsync, "durability"),
            (query.sloppy.is_some(), "sloppy"),
        ] {
            if given {
                return Err(Problem::not_asynchronous(name));
            }
        }
        let at = (target.bucket, target.key.clone());
        let what = (value, query.quorum, context);
        let taken = Box::pin(writes::accept(call, queue, at, what, time)).await?;
        let mut response = writes::accepted(&taken);
        stamp(
            response.headers_mut(),
            &target.scope(call),
            &taken.record.digest(),
        );
        return Ok(response);
    }
    let op = ClientOp::Put {
        key: target.key.clone(),
        value,
        w: query.quorum,
        sloppy: query.sloppy,
        fsync: query.fsync,
        context,
    };
    let op = match seen {
        Some(seen) => op.replacing(seen),
        None => op,
    };
    match call.submit(target.bucket, op, time).await {
        ClientReply::Stored { digest, superseded } => {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::NO_CONTENT;
            let headers = response.headers_mut();
            stamp(headers, &target.scope(call), &digest);
            if has_siblings {
                // The set may hold values that this client has not seen.
                headers.remove(CONTEXT);
            }
            if superseded {
                headers.insert(SUPERSEDED, HeaderValue::from_static("true"));
            }
            Ok(response)
        }
        ClientReply::Failed(error) => {
            Err(Problem::client(error, Access::Write, call.handle().ready()))
        }
        ClientReply::Found { .. }
        | ClientReply::Prepared { .. }
        | ClientReply::Listed { .. }
        | ClientReply::Updated(_)
        | ClientReply::Scanned { .. }
        | ClientReply::Changed
        | ClientReply::Verified { .. } => Err(Problem::internal()),
    }
}

fn context(call: &Call<'_>, target: &Target) -> Result<Option<Context>, Refused> {
    let Some(header) = call.heads.context else {
        return Ok(None);
    };
    Ok(Some(match target.sibling_contexts(call) {
        Some(contexts) => Context::Dots(contexts.decode(&target.key, header.as_bytes())?),
        None => Context::Version(target.scope(call).parse(header)?),
    }))
}

/// Rejects conditional writes outside `linearizable` buckets: only consensus can enforce them (protocol, section 2).
fn refuse_conditions(call: &Call<'_>, target: &Target) -> Result<(), Refused> {
    if target.has_registers() {
        return Ok(());
    }
    refuse_idempotency_key(call, target)?;
    let heads = &call.heads;
    let given = [
        ("If-Match", heads.if_match),
        ("If-None-Match", heads.if_none_match),
        ("If-Modified-Since", heads.if_modified_since),
        ("If-Unmodified-Since", heads.if_unmodified_since),
    ];
    match given.into_iter().find(|(_, value)| value.is_some()) {
        Some((name, _)) => Err(Problem::condition_refused(name, target.conflict)),
        None => Ok(()),
    }
}

/// Refuses `Idempotency-Key` in a `siblings` bucket. Clients of `lww` buckets have always been able to send it.
pub(super) fn refuse_idempotency_key(call: &Call<'_>, target: &Target) -> Result<(), Refused> {
    if target.conflict == ConflictMode::Siblings
        && call.parts.headers.contains_key(registers::IDEMPOTENCY_KEY)
    {
        return Err(Problem::siblings_not_idempotent());
    }
    Ok(())
}
