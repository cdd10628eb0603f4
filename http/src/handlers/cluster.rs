//! Routes that inspect the cluster: ring, replicas of a key, members and repair.

use bytes::Bytes;
use http::{Response, StatusCode};
use serde_json::json;
use torc_client::{Agreement, RingReport, StatusReport, VerifyView, api};
use torc_ring::PartitionId;
use torc_ring::config::{DEFAULT_BUCKET, is_bucket_name};
use torc_shell::service::keys::check_key;
use torc_shell::service::partitions::{PartitionTable, table};
use torc_shell::service::{monitor, views};

use crate::context::Call;
use crate::extract::resource::plain_view;
use crate::extract::{headers, query};
use crate::openapi::params;
use crate::render::body::Body;
use crate::render::problem::{Problem, Refused};
use crate::render::response::{Reply, json_response, json_status, json_with_regions, omit};

/// Show the ring
#[utoipa::path(get, path = "/ring", tag = "cluster",
    responses((status = 200, description = "Members, shares and versions", body = api::RingDetails)),
)]
pub(crate) fn ring(call: &Call<'_>) -> Reply {
    Ok(json_response(&views::ring(
        call.handle(),
        &*plain_view(call)?,
    )))
}

/// List the replicas of a key
#[utoipa::path(get, path = "/ring/owners", tag = "cluster",
    params(params::NamedKey),
    responses(
        (status = 200, description = "Replicas and fallback nodes, in order of preference", body = api::Owners),
        (status = 404, description = "No such bucket"),
    ),
)]
pub(crate) fn owners(call: &Call<'_>) -> Reply {
    let (name, key) = named_key(call)?;
    let view = call.view()?;
    let Some(bucket) = view.config.bucket(&name) else {
        return Err(call.keys().no_bucket(&name).into());
    };
    let state = call.handle().state();
    Ok(json_response(&views::owners(&view, &state, bucket, &key)))
}

/// List the replicas of every partition
#[utoipa::path(get, path = "/ring/partitions", tag = "cluster",
    params(
        ("bucket" = Option<String>, Query, pattern = "^[a-z0-9_-]{1,64}$", description = "Defaults to `default`."),
        ("key" = Option<String>, Query, min_length = 1, max_length = 1024, description = "Selects this key's partition."),
        ("partition" = Option<u16>, Query, description = "Selects this partition, instead of a key's."),
    ),
    responses(
        (status = 200, description = "The replicas, and the selected partition's fallback replicas", body = PartitionTable),
        (status = 404, description = "No such bucket"),
    ),
)]
pub(crate) async fn partitions(call: &Call<'_>) -> Reply {
    let (mut name, mut key, mut number) = (DEFAULT_BUCKET.to_owned(), None, None);
    query::for_each_bytes(
        call.parts.uri.query().unwrap_or(""),
        &["bucket", "key", "partition"],
        |parameter, value| {
            match parameter {
                "bucket" => name = String::from_utf8_lossy(value).into_owned(),
                "key" => key = Some(Bytes::copy_from_slice(value)),
                _ => number = Some(String::from_utf8_lossy(value).into_owned()),
            }
            Ok(())
        },
    )?;
    if !is_bucket_name(&name) {
        return Err(Problem::bad_bucket_name());
    }
    headers::require_accepts_json(call)?;
    let view = call.view()?;
    let Some(bucket) = view.config.bucket(&name).cloned() else {
        return Err(call.keys().no_bucket(&name).into());
    };
    let selected = match (key, number) {
        (None, None) => None,
        (Some(key), None) => {
            check_key(&key)?;
            let token = view.ring.token(bucket.id, &key);
            Some((view.ring.partition(token), Some(token)))
        }
        (None, Some(number)) => {
            let expected = "a whole number below the number of partitions";
            let index = number.parse::<u16>().ok();
            let index = index.filter(|&it| u32::from(it) < view.ring.partitions());
            let index =
                index.ok_or_else(|| Problem::bad_parameter("partition", &number, expected))?;
            Some((PartitionId(index), None))
        }
        (Some(_), Some(number)) => {
            let expected = "either `key` or `partition`";
            return Err(Problem::bad_parameter("partition", &number, expected));
        }
    };
    let state = call.handle().state();
    // A ring can have 65,536 partitions.
    let render = move || json_response(&table(&view, &state, &bucket, selected));
    let response = tokio::task::spawn_blocking(render).await;
    response.map_err(|_| Problem::internal())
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
pub(crate) async fn verify(call: &Call<'_>) -> Reply {
    let (name, key) = named_key(call)?;
    let view = call.view()?;
    let Some(bucket) = view.config.bucket(&name) else {
        return Err(call.keys().no_bucket(&name).into());
    };
    let partition = view
        .ring
        .token(bucket.id, &key)
        .partition(view.config.partition_bits);
    if view.config.is_lost(bucket.id, partition) {
        return Err(
            Problem::data_lost(torc_protocol::client::ClientError::DataLost.to_string()).into(),
        );
    }
    let request = call.request(headers::timeout(call, None)?);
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
fn named_key(call: &Call<'_>) -> Result<(String, Bytes), Refused> {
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
    headers::require_accepts_json(call)?;
    Ok((name, key))
}

/// Show this node's anti-entropy status
#[utoipa::path(get, path = "/repair", tag = "cluster",
    responses((status = 200, description = "The verification status of its replicas", body = Agreement)),
)]
pub(crate) fn agreement(call: &Call<'_>) -> Response<Body> {
    json_response(&views::agreement(call.handle()))
}

/// Run anti-entropy repair on this node now
#[utoipa::path(post, path = "/repair", tag = "cluster",
    responses((status = 202, description = "Started; `GET` shows the progress", body = Agreement)),
)]
pub(crate) fn repair(call: &Call<'_>) -> Reply {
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
pub(crate) async fn cluster(call: &Call<'_>) -> Reply {
    let (handle, view) = (call.handle(), plain_view(call)?);
    let mut seen = views::cluster_details(handle, &view);
    monitor::add_sync(handle, &view.config, &mut seen).await;
    call.hide_keys(&mut seen.cluster.findings);
    json_with_regions(call, StatusCode::OK, &seen)
}

/// Show the cluster's health
#[utoipa::path(get, path = "/status", tag = "cluster",
    responses((status = 200, description = "Same as `torc status --output json`", body = Object, content_type = "application/json")),
)]
pub(crate) async fn status(call: &Call<'_>) -> Reply {
    let (handle, view) = (call.handle(), plain_view(call)?);
    // The status is computed from the client-visible part of `/ring`.
    let ring: RingReport = serde_json::from_value(json!(views::ring(handle, &view)))
        .map_err(|_| Problem::internal())?;
    let mut seen = views::cluster_details(handle, &view);
    monitor::add_sync(handle, &view.config, &mut seen).await;
    call.hide_keys(&mut seen.cluster.findings);
    let change = if ring.ring.changing {
        Some(torc_shell::service::admin::change(handle).await?.change)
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
