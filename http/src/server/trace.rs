//! Decides which requests are traced, and returns a trace to the client that asked for it.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, StatusCode};
use tokio::time::Instant;
use torc_client::api::Trace;
use torc_shell::config::parse_duration;
use torc_shell::trace::{Recording, WAIT_MAX};

use super::{access, request_id};
use crate::context::Call;
use crate::extract::{headers, query};
use crate::routes::route::Resource;

/// Maximum size of `X-Torc-Trace`. By default, Nginx allows 4 KiB for all headers of a response.
const HEADER_BYTES_MAX: usize = 3_000;
/// Time for the hints of a write that ran until its deadline. Clients wait longer than this after a deadline.
const WAIT_MIN: Duration = Duration::from_millis(50);

/// Returns whether the request has `trace=true`. Its handler refuses invalid uses.
fn is_requested(call: &Call<'_>) -> bool {
    let value = access::parameter(call, "trace").and_then(|it| query::decode(it).ok());
    value.is_some_and(|it| it.eq_ignore_ascii_case(b"true"))
}

/// Starts the trace of a key request, if it has one.
pub(super) fn begin(
    call: &Call<'_>,
    resource: &Resource,
    started: Instant,
) -> Option<Arc<Recording>> {
    let is_requested = is_requested(call);
    begin_export(call, resource, started, is_requested)
        .or_else(|| is_requested.then(|| Recording::new(started)))
}

/// Starts the request's span if it is sampled.
fn begin_export(
    call: &Call<'_>,
    resource: &Resource,
    started: Instant,
    is_requested: bool,
) -> Option<Arc<Recording>> {
    let exporter = call.handle().trace_exporter()?;
    let (method, headers) = (&call.parts.method, &call.parts.headers);
    let route = resource.route(method)?;
    // A client without a token must not use up the rate.
    call.guard.caller.authenticate().ok()?;
    let of_caller = || request_id::is_sampled(call.heads.traceparent?.as_bytes());
    if !exporter.sample(is_requested.then_some(true).or_else(of_caller)) {
        return None;
    }
    let (recording, view) = (Recording::new(started), call.view().ok()?);
    let path = call.parts.uri.path().strip_prefix("/kv/");
    let bucket = path
        .and_then(|it| it.split('/').next())
        .filter(|it| view.config.bucket(it).is_some());
    let span = exporter.begin(
        (method, &route.template),
        headers,
        Arc::clone(&recording),
        view,
    );
    span.set("torc.request_id", &String::from_utf8_lossy(&call.trace));
    if let Some(bucket) = bucket {
        span.set("torc.bucket", bucket);
    }
    call.guard.span.get_or_init(|| Box::new(span));
    Some(recording)
}

/// Records the response. Returns `X-Torc-Trace` if the client asked for it, after a wait for slow replicas.
pub(super) async fn finish(
    call: &Call<'_>,
    recording: &Recording,
    status: StatusCode,
) -> Option<HeaderValue> {
    recording.mark("reply", &status.to_string(), status.is_server_error());
    if let Some(span) = call.guard.span.get() {
        span.on_response(status);
    }
    if !is_requested(call) || matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
        return None;
    }
    let deadline = access::parameter(call, "deadline").and_then(parse_duration);
    let timeout = headers::timeout(call, deadline).unwrap_or_default();
    let left = timeout.saturating_sub(recording.elapsed());
    recording.wait(left.clamp(WAIT_MIN, WAIT_MAX)).await;
    let view = call.view().ok()?;
    let trace = recording.render(&call.handle().settings().name, Some(&view.config));
    // A request that was refused before it began has only its reply, and may not be authorized.
    (trace.steps.len() > 1).then(|| header(trace))?
}

/// Encodes a trace, leaving out the least important steps if it is too long.
fn header(mut trace: Trace) -> Option<HeaderValue> {
    loop {
        let text = serde_json::to_string(&trace).ok()?;
        if text.len() <= HEADER_BYTES_MAX {
            return text.try_into().ok();
        }
        let steps = trace.steps.iter().enumerate().rev();
        let (least, _) = steps.min_by_key(|(_, step)| match step.action.as_str() {
            "probe" => 0,
            "quorum" | "reply" => 3,
            "repair" | "hint" | "skip" => 2,
            _ => 1,
        })?;
        trace.steps.remove(least);
        trace.omitted += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_trace_keeps_its_outcome_and_counts_the_rest() {
        let recording = Recording::new(Instant::now());
        for action in ["write"; 200]
            .into_iter()
            .chain(["quorum", "reply", "hint"])
        {
            recording.mark(action, "stored", false);
        }
        let value = header(recording.render("node-1", None)).expect("a header");
        assert!(value.len() <= HEADER_BYTES_MAX);
        let trace: Trace = serde_json::from_slice(value.as_bytes()).expect("JSON");
        assert_eq!(trace.steps.len() + trace.omitted, 203);
        let last = trace.steps.iter().rev().take(4).map(|it| &it.action);
        assert!(last.eq(["hint", "reply", "quorum", "write"]));
    }
}
