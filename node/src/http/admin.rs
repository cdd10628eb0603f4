//! Routes that inspect the cluster: ring, replicas of a key, members, buckets, metrics.

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use serde_json::{Value, json};
use torc_client::{Agreement, RingView, Status, VerifyView, api};
use torc_protocol::client::{ClientOp, ClientReply};
use torc_protocol::record::KEY_LEN_MAX;
use torc_protocol::shard_io::View;
use torc_ring::config::{DEFAULT_BUCKET, is_bucket_name};

use super::body::Body;
use super::openapi::params;
use super::operate::no_parameters;
use super::path::parse_bucket;
use super::problem::{Access, Problem, Refused};
use super::response::{Reply, json_response, json_status, omit};
use super::{Call, keys, query, request};
use crate::metrics::{Scrape, prometheus};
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
    responses((status = 200, description = "Members, shares and versions", body = api::Ring)),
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
    let op = ClientOp::Verify { key: key.clone() };
    let held = match call.submit(bucket.id, op, call.deadline(None)?).await {
        ClientReply::Verified { held } => held,
        ClientReply::Failed(error) => {
            return Err(Problem::client(error, Access::Read, call.handle().ready()));
        }
        _ => return Err(Problem::internal()),
    };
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
    match key.len() {
        0 => return Err(Problem::empty_key()),
        len if len > KEY_LEN_MAX => return Err(Problem::key_too_long(len)),
        _ => {}
    }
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
    responses((status = 200, description = "Members and their load", body = api::ClusterView)),
)]
pub(super) fn cluster(call: &Call<'_>) -> Reply {
    Ok(json_response(&views::cluster(
        call.handle(),
        &*plain(call)?,
    )))
}

/// Show the cluster's health
#[utoipa::path(get, path = "/status", tag = "cluster",
    responses((status = 200, description = "Same as `torc status --output json`, without `notices`", body = Object, content_type = "application/json")),
)]
pub(super) async fn status(call: &Call<'_>) -> Reply {
    let (handle, view) = (call.handle(), plain(call)?);
    // The status is computed from the client-visible part of `/ring`.
    let ring: RingView = serde_json::from_value(json!(views::ring(handle, &view)))
        .map_err(|_| Problem::internal())?;
    let cluster = views::cluster(handle, &view);
    let change = if ring.changing {
        Some(crate::service::admin::change(handle).await?)
    } else {
        None
    };
    let age = views::agreement(handle).age_seconds;
    // CPU-heavy: computes the replicas of every partition.
    let status = tokio::task::spawn_blocking(move || {
        Status::judge(&ring, &cluster, change.as_ref(), Some(age))
    });
    Ok(json_response(
        &status.await.map_err(|_| Problem::internal())?,
    ))
}

/// List the buckets
#[utoipa::path(get, path = "/buckets", tag = "cluster",
    responses((status = 200, description = "All buckets", body = api::Buckets)),
)]
pub(super) fn buckets(call: &Call<'_>) -> Reply {
    no_parameters(call)?;
    let view = call.view()?;
    let buckets = view
        .config
        .buckets
        .iter()
        .map(|bucket| views::bucket(&view.config, bucket))
        .collect();
    Ok(json_response(&api::Buckets { buckets }))
}

/// Show a bucket's settings
#[utoipa::path(get, path = "/buckets/{bucket}", tag = "cluster",
    responses(
        (status = 200, description = "The bucket", body = api::Bucket),
        (status = 404, description = "No such bucket"),
    ),
)]
pub(super) async fn bucket(call: &Call<'_>) -> Result<Response<Body>, Refused> {
    let name = bucket_name(call)?;
    let view = plain(call)?;
    let Some(bucket) = view.config.bucket(&name) else {
        return Err(Problem::no_bucket(&name));
    };
    Ok(json_response(&api::Bucket {
        index_percent: call.handle().index_percent(&view.config, bucket.id).await,
        ..views::bucket(&view.config, bucket)
    }))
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

fn json_is_accepted(call: &Call<'_>) -> Result<(), Refused> {
    request::accepts(call.heads.accept, &[JSON])
        .map(|_| ())
        .ok_or_else(|| Problem::not_acceptable(JSON))
}

/// Sets a JSON field to `bytes`: as text if they are UTF-8, otherwise as base64 with `"encoding":"base64"`.
pub(super) fn put_text(object: &mut Value, name: &str, bytes: &[u8]) {
    let (text, encoding) = views::text(bytes);
    object[name] = text.into();
    if let Some(encoding) = encoding {
        object["encoding"] = encoding.into();
    }
}
