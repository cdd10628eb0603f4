//! Routes for metrics, and for the members' recent activity.

use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response};
use torc_client::api;
use torc_protocol::shard_io::View;
use torc_ring::Member;
use torc_shell::metrics::{Scrape, prometheus};
use torc_shell::monitor::ROWS_MAX;
use torc_shell::monitor::events::EVENTS_MAX;
use torc_shell::service::monitor;

use crate::context::Call;
use crate::extract::{headers, query};
use crate::render::body::Body;
use crate::render::problem::{Problem, Refused};
use crate::render::response::{Reply, json_response};

const ROWS_DEFAULT: usize = 20;
const EVENTS_DEFAULT: usize = 50;

/// Scrape metrics
///
/// OpenMetrics if `Accept` requests it, otherwise the Prometheus text format.
#[utoipa::path(get, path = "/metrics", tag = "health",
    params(("peers" = Option<String>, Query, description = "With `few` and more than eight members, only three peers have series of their own")),
    responses((status = 200, description = "All series", content((String = "text/plain"), (String = "application/openmetrics-text")))),
)]
pub(crate) fn metrics(call: &Call<'_>) -> Response<Body> {
    let mut scrape = Scrape::of(call.handle());
    // Scrapers may add parameters of their own, so others are ignored.
    let mut parameters = call.parts.uri.query().unwrap_or("").split('&');
    if parameters.any(|it| it == "peers=few") {
        scrape.limit_peers();
    }
    // Encoding into memory cannot fail.
    let text = scrape.encode().unwrap_or_default();
    let offered = ["text/plain", "application/openmetrics-text"];
    let (text, kind) = match headers::accepts(call.heads.accept, &offered) {
        Some(1) => (
            text,
            "application/openmetrics-text; version=1.0.0; charset=utf-8",
        ),
        _ => (
            prometheus(&text),
            "text/plain; version=0.0.4; charset=utf-8",
        ),
    };
    let mut response = Response::new(Body::full(text));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

/// Show the last hour of the main metrics
///
/// One point for every 10 s, from the memory of each member. Waits up to 2 s for the members; `nodes` tells which
/// are missing.
#[utoipa::path(get, path = "/metrics/history", tag = "health",
    params(
        ("node" = Option<String>, Query, description = "Only the member with this name"),
        ("since_ms" = Option<u64>, Query, description = "Only points after this time, in milliseconds since 1970"),
    ),
    responses(
        (status = 200, description = "The history", body = api::MetricsHistory),
        (status = 400, description = "An invalid parameter, or no such member"),
    ),
)]
pub(crate) async fn history(call: &Call<'_>) -> Reply {
    let (mut node, mut since_ms) = (None, 0);
    let query = call.parts.uri.query().unwrap_or("");
    query::for_each(query, &["node", "since_ms"], |name, value| {
        if name == "node" {
            node = Some(value.to_owned());
        } else {
            let invalid = |_| Problem::bad_parameter(name, value, "milliseconds since 1970");
            since_ms = value.parse().map_err(invalid)?;
        }
        Ok(())
    })?;
    headers::require_accepts_json(call)?;
    let view = call.view()?;
    let members = select(&view, node.as_deref())?;
    let history = monitor::history(call.handle(), &members, since_ms).await;
    Ok(json_response(&history))
}

/// Show the busiest keys and the slowest operations
///
/// Keys and partitions cover the last 10 s, and operations the last minute. Keys and request ids need the `admin`
/// role. Waits up to 2 s for the members; `nodes` tells which are missing.
#[utoipa::path(get, path = "/top", tag = "health",
    params(
        ("node" = Option<String>, Query, description = "Only the requests that the member with this name received"),
        ("limit" = Option<u32>, Query, minimum = 1, maximum = 100, description = "Rows in each list; 20 by default"),
    ),
    responses(
        (status = 200, description = "The three lists", body = api::Top),
        (status = 400, description = "An invalid parameter, or no such member"),
    ),
)]
pub(crate) async fn top(call: &Call<'_>) -> Reply {
    let (node, limit) = node_and_limit(call, ROWS_DEFAULT, ROWS_MAX, "1 to 100")?;
    let view = call.view()?;
    let members = select(&view, node.as_deref())?;
    let top = monitor::top(call.handle(), &call.guard.caller, &members, limit).await;
    Ok(json_response(&top))
}

/// Show recent events
///
/// Starts of nodes, and changes of liveness, members, buckets and findings. Each member keeps its last 256 in memory.
/// Waits up to 2 s for the members; `nodes` tells which are missing.
#[utoipa::path(get, path = "/events", tag = "health",
    params(
        ("node" = Option<String>, Query, description = "Only the events that the member with this name observed"),
        ("limit" = Option<u32>, Query, minimum = 1, maximum = 256, description = "The number of events; 50 by default"),
    ),
    responses(
        (status = 200, description = "The events, newest first", body = api::ClusterEvents),
        (status = 400, description = "An invalid parameter, or no such member"),
    ),
)]
pub(crate) async fn events(call: &Call<'_>) -> Reply {
    let (node, limit) = node_and_limit(call, EVENTS_DEFAULT, EVENTS_MAX, "1 to 256")?;
    let view = call.view()?;
    let members = select(&view, node.as_deref())?;
    let events = monitor::events(call.handle(), &members, limit).await;
    Ok(json_response(&events))
}

/// Parses the parameters `node` and `limit` of a request for JSON.
fn node_and_limit(
    call: &Call<'_>,
    default: usize,
    max: usize,
    expected: &'static str,
) -> Result<(Option<String>, usize), Refused> {
    let (mut node, mut limit) = (None, default);
    let query = call.parts.uri.query().unwrap_or("");
    query::for_each(query, &["node", "limit"], |name, value| {
        if name == "node" {
            node = Some(value.to_owned());
        } else {
            let valid = value
                .parse::<usize>()
                .ok()
                .filter(|it| (1..=max).contains(it));
            limit = valid.ok_or_else(|| Problem::bad_parameter(name, value, expected))?;
        }
        Ok(())
    })?;
    headers::require_accepts_json(call)?;
    Ok((node, limit))
}

/// Returns the member with this name, or all.
fn select<'a>(view: &'a View, name: Option<&str>) -> Result<Vec<&'a Member>, Refused> {
    let mut all = view.config.all_members();
    let Some(name) = name else {
        return Ok(all.collect());
    };
    match all.find(|member| member.name == name) {
        Some(member) => Ok(vec![member]),
        None => Err(Problem::bad_parameter("node", name, "a member's name")),
    }
}
