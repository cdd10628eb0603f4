//! Routes requests, and adds what all responses share: request id, metrics and log line.

use std::borrow::Cow;
use std::cell::LazyCell;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, HeaderValue};
use http::{HeaderName, Method, Request, Response, StatusCode};
use http_body::Body as _;
use hyper::body::Incoming;
use tokio::time::Instant;
use torc_ring::config::DEFAULT_BUCKET;
use torc_shell::config::parse_duration;
use torc_shell::log_rate_limiter::LogRateLimiter;
use torc_shell::logs::{debug, warn};
use torc_shell::service::Handle;

use super::request_id::RequestIds;
use super::{access, cors, trace, watchdog};
use crate::audit;
use crate::context::{Call, Guard, KnownHeaders, Side};
use crate::extract::path::parse_bucket;
use crate::extract::secrets::Secrets;
use crate::extract::{body, headers, legacy};
use crate::render::body::Body;
use crate::render::browser;
use crate::render::listing::warned;
use crate::render::problem::{Problem, Refused, TARGET_MAX};
use crate::render::response::Reply;
use crate::routes::ROUTES;
use crate::routes::route::{Permission, Resource, Route, RouteTable};

/// The released name in log lines and `TORC_LOG` filters.
const LOG_TARGET: &str = "torc_node::http::router";

const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
const REGION: HeaderName = HeaderName::from_static("x-torc-region");
const TRACE: HeaderName = HeaderName::from_static("x-torc-trace");
/// Requests slower than this are logged.
const SLOW: Duration = Duration::from_secs(1);
/// Rate limit for per-request warnings.
const WARNINGS_PER_SECOND: u64 = 10;

/// State shared by all of a node's requests.
#[derive(Debug)]
pub(super) struct Router {
    pub(super) handle: Handle,
    routes: RouteTable,
    ids: RequestIds,
    /// The value of `X-Torc-Region`, once the cluster has regions.
    region: OnceLock<Option<HeaderValue>>,
    /// Limits per-request warnings.
    warnings: LogRateLimiter,
}

impl Router {
    pub(super) fn new(handle: Handle) -> Self {
        Self {
            routes: RouteTable::new(&ROUTES, handle.metrics()),
            handle,
            ids: RequestIds::new(),
            region: OnceLock::new(),
            warnings: LogRateLimiter::new(WARNINGS_PER_SECOND),
        }
    }

    fn region(&self) -> Option<HeaderValue> {
        let name = self.handle.region()?;
        self.region.get_or_init(|| name.parse().ok()).clone()
    }
}

/// Tells the 502 of a declined request from those of the proxy itself.
const DECLINED: &str = "x-torc-declined";

/// Serves one request. Never fails: every error becomes a problem document.
pub(super) async fn serve(
    router: Arc<Router>,
    mut guard: Guard,
    side: Side,
    request: Request<Incoming>,
) -> Response<Body> {
    let started = Instant::now();
    let (parts, body) = request.into_parts();
    let (listener, path) = legacy::alias(router.handle.settings(), side, parts.uri.path());
    let resource = router.routes.find(
        listener,
        bucket_path(&parts, path),
        &parts.method,
        parts.uri.query(),
    );
    if resource
        .and_then(|found| found.route(&parts.method))
        .is_some_and(|route| access::awaits_config(&guard.caller, route))
    {
        // After a timeout, `authorize` refuses the request.
        guard.caller = Box::pin(guard.caller.caught_up(guard.keys())).await;
    }
    let touches_keys = resource.is_some_and(|found| found.routes[0].touches_keys());
    if touches_keys && let Some(bucket) = bucket_name(path) {
        guard.charge_to(&bucket);
    }
    let heads = KnownHeaders::scan(&parts.headers);
    let call = Call {
        side,
        guard: &guard,
        parts: &parts,
        trace: router.ids.of(&heads),
        heads,
        audit_subject: OnceLock::new(),
        quorum_warning: OnceLock::new(),
    };
    let has_body = !body.is_end_stream();
    let recording = resource
        .filter(|_| touches_keys)
        .and_then(|found| trace::begin(&call, found, started));
    let mut done = match recording.clone() {
        None => dispatch(&router, &call, resource, body).await,
        Some(it) => Box::pin(it.scope(dispatch(&router, &call, resource, body))).await,
    };
    if has_body && !guard.body_read.load(Ordering::Relaxed) {
        // Let hyper drain the dropped body or give up on the connection. The response only gets `Connection: close` if
        // that happens first; otherwise a proxy may send another client's request on this connection.
        tokio::task::yield_now().await;
    }
    if let Err(problem) = &mut done {
        let secrets = LazyCell::new(|| Secrets::hidden_from_caller(&call));
        problem.redact(|text| secrets.redact(text));
        audit::denial(&call, problem);
        if touches_keys && problem.is_overload() {
            Box::pin(pace_refusal(&call, started)).await;
        }
    }
    let is_declined = done.as_ref().is_err_and(|it| it.is_declined()) && call.may_decline();
    let mut response = match done.and_then(|response| budgeted(&guard, response)) {
        Ok(response) => response,
        Err(refused) if resource.is_some_and(|found| found.routes[0].is_legacy()) => {
            refused.into_compatible_response().map(Body::full)
        }
        Err(refused) => problem_response(&call, *refused, touches_keys),
    };
    if touches_keys {
        let has_content = response.status() != StatusCode::NO_CONTENT;
        browser::sandbox(response.headers_mut(), has_content);
    }
    if let Some(text) = call.quorum_warning.get() {
        response = warned(response, Some(text.clone()));
    }
    cors::share(&call, response.headers_mut());
    if parts.method == Method::HEAD {
        response = without_body(response);
    }
    if let Ok(id) = HeaderValue::from_maybe_shared(call.trace.clone()) {
        response.headers_mut().insert(REQUEST_ID, id);
    }
    if let Some(region) = router.region() {
        response.headers_mut().insert(REGION, region);
    }
    let took = started.elapsed();
    let status = response.status();
    let watching = guard.slot.is_watch();
    let counts = resource.map_or(&router.routes.unmatched, |found| &found.counts);
    let (method, code) = (&parts.method, status.as_u16());
    if touches_keys {
        let took = (!watching).then_some(took);
        guard.keys().record_request(counts, method, code, took);
        guard.is_counted.store(true, Ordering::Relaxed);
    } else {
        let metrics = router.handle.metrics();
        metrics.on_other_request(counts, method, code, took);
    }
    log(&router, &call, status, took, watching);
    if let Some(recording) = recording
        && let Some(value) = Box::pin(trace::finish(&call, &recording, status)).await
    {
        response.headers_mut().insert(TRACE, value);
    }
    if is_declined {
        *response.status_mut() = StatusCode::BAD_GATEWAY;
        response
            .headers_mut()
            .insert(DECLINED, HeaderValue::from_static("true"));
    }
    watchdog::announce(&guard.conn, parts.version, &mut response);
    response.map(|body| body.guarded(guard))
}

/// Renders a refusal. That of a write states its outcome.
fn problem_response(call: &Call<'_>, mut refused: Problem, touches_keys: bool) -> Response<Body> {
    if (call.side == Side::Data || touches_keys) && !call.parts.method.is_safe() {
        if touches_keys && may_be_retry(call) {
            refused.ensure_keyed_outcome();
        } else {
            refused.ensure_outcome();
        }
    }
    debug!(target: LOG_TARGET, request_id = %Text(&call.trace), kind = refused.kind, detail = %refused.detail, "request refused");
    refused.into_response().map(Body::full)
}

/// Returns the bucket that a key request names. The legacy API uses the default one.
fn bucket_name(path: &str) -> Option<Cow<'_, str>> {
    match path.strip_prefix("/kv")?.split('/').nth(1) {
        Some(name) => parse_bucket(name.as_bytes()).ok(),
        None => Some(DEFAULT_BUCKET.into()),
    }
}

async fn pace_refusal(call: &Call<'_>, started: Instant) {
    call.guard.slot.release();
    let deadline = access::parameter(call, "deadline").and_then(parse_duration);
    let left = headers::timeout(call, deadline).unwrap_or_default();
    let length = call.parts.headers.get(CONTENT_LENGTH);
    let bytes = length.and_then(|it| it.to_str().ok()?.parse().ok());
    let left = left.saturating_sub(started.elapsed());
    call.keys().pace_refusal(bytes.unwrap_or(0), left).await;
}

/// Returns whether a write has an idempotency key, in a bucket that may have recorded it.
fn may_be_retry(call: &Call<'_>) -> bool {
    let ignores_keys = || {
        let name = call.parts.uri.path().split('/').nth(2).unwrap_or_default();
        let bucket = call.keys().bucket(name);
        bucket.is_ok_and(|bucket| !bucket.supports_conditions())
    };
    let has_keyed_line = call.guard.has_keyed_line.load(Ordering::Relaxed);
    (call.heads.idempotency_key.is_some() || has_keyed_line) && !ignores_keys()
}

/// Removes the trailing slash of `/kv/BUCKET/` in a request on the bucket's keys.
fn bucket_path<'a>(parts: &http::request::Parts, path: &'a str) -> &'a str {
    let is_bucket = |it: &&str| {
        it.strip_prefix("/kv/")
            .is_some_and(|name| !name.contains('/'))
    };
    let has_prefix = || {
        parts
            .uri
            .query()
            .is_some_and(|query| query.contains("prefix="))
    };
    match (path.strip_suffix('/').filter(is_bucket), &parts.method) {
        (Some(bucket), &Method::GET | &Method::HEAD) => bucket,
        (Some(bucket), &Method::DELETE) if has_prefix() => bucket,
        _ => path,
    }
}

/// Charges the response to a key request against the memory budget for bodies.
fn budgeted(guard: &Guard, response: Response<Body>) -> Result<Response<Body>, Refused> {
    if !guard.slot.is_held() {
        return Ok(response);
    }
    let (parts, body) = response.into_parts();
    Ok(Response::from_parts(parts, body.budgeted(guard)?))
}

async fn dispatch(
    router: &Router,
    call: &Call<'_>,
    resource: Option<&Resource>,
    mut body: Incoming,
) -> Reply {
    let route = match admit(router, call, resource) {
        Ok(ControlFlow::Continue(route)) => route,
        Ok(ControlFlow::Break(preflight)) => return Ok(preflight),
        Err(refused) => {
            if resource.is_some_and(|it| it.routes[0].template.ends_with("/_batch")) {
                Box::pin(body::skim_batch(call, &mut body)).await;
            }
            if !body.is_end_stream() {
                Box::pin(body::discard(call.guard, &mut body)).await;
            }
            return Err(refused);
        }
    };
    let work = (route.handler)(call, body);
    if route.permission == Permission::Administer {
        audit::action(call, work).await
    } else if access::is_watch(call) {
        Box::pin(access::while_authorized(call, route, work)).await
    } else {
        work.await
    }
}

/// Runs the checks that all routes share. Returns the route, or the response to a CORS preflight.
fn admit(
    router: &Router,
    call: &Call<'_>,
    resource: Option<&Resource>,
) -> Result<ControlFlow<Response<Body>, &'static Route>, Refused> {
    if call.guard.conn.take_fragment() {
        return Err(Problem::fragment());
    }
    headers::check(call)?;
    cors::check(call)?;
    if call
        .parts
        .uri
        .path_and_query()
        .is_some_and(|target| target.as_str().len() > TARGET_MAX)
    {
        return Err(Problem::uri_too_long());
    }
    let resource = resource.ok_or_else(|| not_found(router, call))?;
    let Some(route) = resource.route(&call.parts.method) else {
        let preflight = cors::preflight(call, &router.routes, resource).map(ControlFlow::Break);
        return preflight.ok_or_else(|| wrong_method(call, resource));
    };
    access::authorize(call, &call.guard.caller, route)?;
    if route.touches_keys() {
        let guard = call.guard;
        guard.slot.admit(&guard.caller, call.access())?;
    }
    Ok(ControlFlow::Continue(route))
}

/// Explains buckets to a client that writes to `/kv/NAME`.
#[allow(clippy::unnecessary_box_returns)] // see `Refused`
fn wrong_method(call: &Call<'_>, resource: &Resource) -> Refused {
    let mut problem = Problem::method(&resource.allow());
    if resource.routes[0].template == "/kv/{bucket}" {
        let name = call.parts.uri.path().trim_start_matches("/kv/");
        problem.detail = format!(
            "this path is a bucket, which GET lists; keys are at /kv/BUCKET/KEY, such as /kv/default/{name:.64}"
        )
        .into();
    }
    problem
}

/// Returns a 404, which names the other listener if the resource is there, since users often confuse the two.
#[allow(clippy::unnecessary_box_returns)] // see `Refused`
fn not_found(router: &Router, call: &Call<'_>) -> Refused {
    let (path, method) = (call.parts.uri.path(), &call.parts.method);
    let (other, name) = match call.side {
        Side::Data => (Side::Admin, "admin"),
        Side::Admin => (Side::Data, "data"),
    };
    if router.routes.find(other, path, method, None).is_none() {
        Problem::no_route(path)
    } else {
        Problem::other_listener(path, name)
    }
}

/// Converts a response for `HEAD`: the same headers, the body's length, and no body.
fn without_body(response: Response<Body>) -> Response<Body> {
    let (mut parts, body) = response.into_parts();
    let silent = matches!(
        parts.status,
        StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED
    );
    if let Some(len) = body
        .len()
        .filter(|_| !silent && !parts.headers.contains_key(CONTENT_LENGTH))
    {
        parts.headers.insert(CONTENT_LENGTH, HeaderValue::from(len));
    }
    Response::from_parts(parts, Body::empty())
}

fn log(router: &Router, call: &Call<'_>, status: StatusCode, took: Duration, watching: bool) {
    let notable = status.is_server_error() || (took > SLOW && !watching);
    // A failing readiness probe repeats every second by design.
    let probe = call.parts.uri.path().starts_with("/health");
    let method = &call.parts.method;
    let path = || Secrets::of(call).redact(call.parts.uri.path());
    let (request_id, took_us) = (Text(&call.trace), took.as_micros() as u64);
    if notable && !probe {
        let second = call.handle().now().mono.0 / torc_protocol::time::SECOND;
        if let Some(left_out) = router.warnings.admits(second) {
            warn!(target: LOG_TARGET, %request_id, %method, path = path(), status = status.as_u16(), took_us, left_out, "slow or failed request");
        }
        return;
    }
    debug!(target: LOG_TARGET, %request_id, %method, path = path(), status = status.as_u16(), took_us, "request");
}

/// Displays a request id, which is printable ASCII.
struct Text<'a>(&'a Bytes);

impl std::fmt::Display for Text<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(std::str::from_utf8(self.0).unwrap_or("-"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_future_of_a_request_stays_small() {
        fn bytes<F>(_: fn(Arc<Router>, Guard, Side, Request<Incoming>) -> F) -> usize {
            size_of::<F>()
        }
        let bytes = bytes(serve);
        assert!(
            bytes <= 3 << 10,
            "{bytes} bytes: box the rarely awaited futures"
        );
    }
}
