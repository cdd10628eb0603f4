//! Routes that inspect the cluster: ring, replicas of a key, members, buckets, metrics.

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use serde_json::json;
use torc_client::{Agreement, RingReport, StatusReport, VerifyView, api};
use torc_protocol::shard_io::View;
use torc_ring::config::{DEFAULT_BUCKET, is_bucket_name};

use super::body::Body;
use super::openapi::params;
use super::operate::no_parameters;
use super::path::parse_bucket;
use super::problem::{Problem, Refused};
use super::response::{Reply, json_response, json_status, json_with_regions, omit};
use super::{Call, keys, query, request};
use crate::metrics::{Scrape, prometheus};
use crate::service::keys::check_key;
use crate::service::views;

const JSON: &str = "application/json";

/// Scrape metrics
///
/// OpenMetrics if `Accept` requests it, otherwise the Prometheus text format.
#[utoipa::path(get, path = "/metrics", tag = "health",
    responses((status = 200, description = "All series", content((String = "text/plain"), (String = "application/openmetrics-text")))),
)]
pub(super) fn metrics(call: &Call<'_>) -> Response<Body> {
    // Encoding into memory cannot fail.
    let text = Scrape::of(call.handle()).encode().unwrap_or_default();
    let offered = ["text/plain", "application/openmetrics-text"];
    let (text, kind) = match request::accepts(call.heads.accept, &offered) {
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

/// Show the ring
#[utoipa::path(get, path = "/ring", tag = "cluster",
    responses((status = 200, description = "Members, shares and versions", body = api::RingDetails)),
)]
pub(super) fn ring(call: &Call<'_>) -> Reply {
    Ok(json_response(&views::ring(call.handle(), &*plain(call)?)))
}

/// List the replicas of a key
#[utoipa::path(get, path = "/ring/owners", tag = "cluster",
    params(params::NamedKey),
    responses(
        (status = 200, description = "Replicas and fallback nodes, in order of preference", body = api::Owners),
        (status = 404, description = "No such bucket"),
    ),
)]
pub(super) fn owners(call: &Call<'_>) -> Reply {
    let (name, key) = named_key(call)?;
    let view = call.view()?;
    let Some(bucket) = view.config.bucket(&name) else {
        return Err(Problem::no_bucket(&name));
    };
    let state = call.handle().state();
    Ok(json_response(&views::owners(&view, &state, bucket, &key)))
}

/// Compare the replicas of a key
///
/// Reads all replicas, from both rings during a ring change. Repairs nothing.
#[utoipa::path(get, path = "/ring/verify", tag = "cluster",
    params(params::NamedKey),
    responses(
        (status = 200, description = "The version on each replica", body = VerifyView),
        (status = 404, description = "No such bucket"),
    ),
)]
pub(super) async fn verify(call: &Call<'_>) -> Reply {
    let (name, key) = named_key(call)?;
    let view = call.view()?;
    let Some(bucket) = view.config.bucket(&name) else {
        return Err(Problem::no_bucket(&name));
    };
    let request = call.request(call.timeout(None)?);
    let held = call.keys().verify(request, bucket.id, key.clone()).await?;
    let state = call.handle().state();
    let mut verified = json!(views::verified(&view, &state, bucket, &key, &held));
    for owner in verified["owners"].as_array_mut().into_iter().flatten() {
        if owner["floor_micros"].is_null() {
            omit(owner, &["floor_micros"]);
        }
    }
    Ok(json_response(&verified))
}

/// Returns the bucket and key from the query. The bucket defaults to `default`.
pub(super) fn named_key(call: &Call<'_>) -> Result<(String, Bytes), Refused> {
    let (mut name, mut key) = (None, None);
    query::for_each_bytes(
        call.parts.uri.query().unwrap_or(""),
        &["bucket", "key"],
        |parameter, value| {
            match parameter {
                "bucket" => name = Some(String::from_utf8_lossy(value).into_owned()),
                _ => key = Some(Bytes::copy_from_slice(value)),
            }
            Ok(())
        },
    )?;
    let key = key.ok_or_else(|| Problem::missing_parameter("key"))?;
    let name = name.unwrap_or_else(|| DEFAULT_BUCKET.to_owned());
    if !is_bucket_name(&name) {
        return Err(Problem::bad_bucket_name());
    }
    check_key(&key)?;
    json_is_accepted(call)?;
    Ok((name, key))
}

/// Show this node's anti-entropy status
#[utoipa::path(get, path = "/repair", tag = "cluster",
    responses((status = 200, description = "The verification status of its replicas", body = Agreement)),
)]
pub(super) fn agreement(call: &Call<'_>) -> Response<Body> {
    json_response(&views::agreement(call.handle()))
}

/// Run anti-entropy repair on this node now
#[utoipa::path(post, path = "/repair", tag = "cluster",
    responses((status = 202, description = "Started; `GET` shows the progress", body = Agreement)),
)]
pub(super) fn repair(call: &Call<'_>) -> Reply {
    call.view()?;
    call.handle().repair();
    Ok(json_status(
        StatusCode::ACCEPTED,
        &views::agreement(call.handle()),
    ))
}

/// Show the cluster as this node sees it
#[utoipa::path(get, path = "/cluster", tag = "cluster",
    responses((status = 200, description = "Members and their load", body = api::ClusterDetails)),
)]
pub(super) fn cluster(call: &Call<'_>) -> Reply {
    let mut seen = views::cluster_details(call.handle(), &*plain(call)?);
    call.hide_keys(&mut seen.cluster.findings);
    json_with_regions(call, StatusCode::OK, &seen)
}

/// Show the cluster's health
#[utoipa::path(get, path = "/status", tag = "cluster",
    responses((status = 200, description = "Same as `torc status --output json`, without `notices`", body = Object, content_type = "application/json")),
)]
pub(super) async fn status(call: &Call<'_>) -> Reply {
    let (handle, view) = (call.handle(), plain(call)?);
    // The status is computed from the client-visible part of `/ring`.
    let ring: RingReport = serde_json::from_value(json!(views::ring(handle, &view)))
        .map_err(|_| Problem::internal())?;
    let mut seen = views::cluster_details(handle, &view);
    call.hide_keys(&mut seen.cluster.findings);
    let change = if ring.ring.changing {
        Some(crate::service::admin::change(handle).await?)
    } else {
        None
    };
    let age = views::agreement(handle).age_seconds;
    // CPU-heavy: computes the replicas of every partition.
    let status = tokio::task::spawn_blocking(move || {
        StatusReport::judge(&ring, seen, change.as_ref(), Some(age))
    });
    let status = status.await.map_err(|_| Problem::internal())?;
    json_with_regions(call, StatusCode::OK, &status)
}

/// List the buckets
#[utoipa::path(get, path = "/buckets", tag = "cluster",
    responses((status = 200, description = "All buckets", body = api::BucketList)),
)]
pub(super) fn buckets(call: &Call<'_>) -> Reply {
    no_parameters(call)?;
    let view = call.view()?;
    let buckets = view
        .config
        .buckets
        .iter()
        .map(|bucket| views::bucket(call.handle(), &view.config, bucket))
        .collect();
    json_with_regions(call, StatusCode::OK, &api::BucketList { buckets })
}

/// Show a bucket's settings
#[utoipa::path(get, path = "/buckets/{bucket}", tag = "cluster",
    responses(
        (status = 200, description = "The bucket", body = api::BucketDetails),
        (status = 404, description = "No such bucket"),
    ),
)]
pub(super) async fn bucket(call: &Call<'_>) -> Result<Response<Body>, Refused> {
    let name = bucket_name(call)?;
    let view = plain(call)?;
    let Some(bucket) = view.config.bucket(&name) else {
        return Err(Problem::no_bucket(&name));
    };
    let mut details = views::bucket(call.handle(), &view.config, bucket);
    details.bucket.index_percent = call.keys().index_percent(&view.config, bucket.id).await;
    json_with_regions(call, StatusCode::OK, &details)
}

/// The bucket's name in `/buckets/{bucket}`.
pub(super) fn bucket_name(call: &Call<'_>) -> Result<String, Refused> {
    let path = call.parts.uri.path();
    let raw = path.strip_prefix("/buckets/").unwrap_or_default();
    parse_bucket(raw.as_bytes())
        .map(std::borrow::Cow::into_owned)
        .map_err(|error| keys::refuse_path(error, path))
}

/// Returns the view for a route that takes no parameters and responds with JSON.
pub(super) fn plain(call: &Call<'_>) -> Result<std::sync::Arc<View>, Refused> {
    no_parameters(call)?;
    json_is_accepted(call)?;
    call.view()
}

pub(super) fn json_is_accepted(call: &Call<'_>) -> Result<(), Refused> {
    request::accepts(call.heads.accept, &[JSON])
        .map(|_| ())
        .ok_or_else(|| Problem::not_acceptable(JSON))
}
