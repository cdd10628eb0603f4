//! Routes that change the ring and the buckets.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use hyper::body::Incoming;
use serde_json::json;
use torc_client::{ChangeView, Decided, api};
use torc_protocol::cluster_admin::{AdminRequest, BucketChange};

use super::admin::bucket_name;
use super::problem::{Problem, Refused};
use super::response::{Reply, json_response, json_with_regions, no_content, omit};
use super::{Call, body, query};
use crate::service::{admin, tokens};

/// Maximum size of an admin request body.
const BODY_BYTES_MAX: usize = 256 << 10;
const TOKENS: HeaderName = HeaderName::from_static("x-torc-tokens");
const TOKEN_COUNT: HeaderName = HeaderName::from_static("x-torc-token-count");
/// Names in `X-Torc-Tokens`. This many fit the 4 KiB that proxies allow for a response's headers.
const TOKENS_NAMED_MAX: usize = 50;

/// A new bucket. A `Value` would sort its regions.
#[derive(serde::Serialize)]
struct Created<'a> {
    #[serde(flatten)]
    others: serde_json::Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    replicas: Option<&'a torc_client::Replicas>,
}

/// Preview ring changes
#[utoipa::path(post, path = "/ring/plan", tag = "cluster",
    request_body = api::RingEdits,
    responses(
        (status = 200, description = "The data that would move", body = api::PlanReport),
        (status = 409, description = "Another change is running or was committed first"),
    ),
)]
pub(super) async fn plan(call: &Call<'_>, body: Incoming) -> Reply {
    no_parameters(call)?;
    let request = read(call, body).await?;
    let plan = admin::plan(call.handle(), request).await?;
    json_with_regions(call, StatusCode::OK, &plan)
}

/// Start ring changes
///
/// Responds once a majority has stored the new configuration. The data moves afterwards.
#[utoipa::path(post, path = "/ring/commit", tag = "cluster",
    request_body = api::RingEdits,
    responses(
        (status = 200, description = "Decided", body = Decided),
        (status = 409, description = "Another change is running or was committed first"),
    ),
)]
pub(super) async fn commit(call: &Call<'_>, body: Incoming) -> Reply {
    no_parameters(call)?;
    let request: api::RingEdits = read(call, body).await?;
    let _ = call.audit_subject.set(json!(request).to_string());
    Ok(json_response(
        &admin::commit(call.handle(), call.credential(), request).await?,
    ))
}

/// Abort the running ring change
#[utoipa::path(post, path = "/ring/abort", tag = "cluster",
    request_body(content = Object, content_type = "application/json"),
    responses(
        (status = 200, description = "Decided", body = Decided),
        (status = 409, description = "No change is running"),
    ),
)]
pub(super) async fn abort(call: &Call<'_>, body: Incoming) -> Reply {
    no_parameters(call)?;
    gather(call, body).await?;
    let decided = admin::decide(call.handle(), call.credential(), AdminRequest::Abort).await?;
    Ok(json_response(&decided))
}

/// Show the progress of a ring change
#[utoipa::path(get, path = "/ring/change", tag = "cluster",
    responses((status = 200, description = "The running or the last change", body = ChangeView)),
)]
pub(super) async fn change(call: &Call<'_>) -> Reply {
    no_parameters(call)?;
    let mut change = json!(admin::change(call.handle()).await?);
    omit(&mut change["plan"], &["config_version", "estimated_bytes"]);
    Ok(json_response(&change))
}

/// Create a bucket or change its settings
///
/// Changing `n` or `replicas` moves data like a ring change, and must be done alone. Existing tokens that are limited to a
/// new bucket's name have access to it; the response lists them in `tokens`, and in the same headers as a deletion.
#[utoipa::path(put, path = "/buckets/{bucket}", tag = "cluster",
    request_body = api::BucketUpdate,
    responses(
        (status = 200, description = "Changed", body = api::BucketDetails),
        (status = 201, description = "Created", body = api::BucketDetails),
        (status = 409, description = "Another change is running or was committed first"),
    ),
)]
pub(super) async fn put_bucket(call: &Call<'_>, body: Incoming) -> Reply {
    no_parameters(call)?;
    let name = bucket_name(call)?;
    let request = read(call, body).await?;
    super::secrets::check_new_bucket(call, &name)?;
    let details = admin::put_bucket(call.handle(), call.credential(), name, request).await?;
    let bucket = &details.bucket;
    if bucket.settings.id.is_some() {
        return json_with_regions(call, StatusCode::OK, &details);
    }
    let mut created = json!(details);
    omit(&mut created, &["id", "replicas"]);
    let tokens = tokens::limited_to(call.handle(), &bucket.settings.name);
    if !tokens.is_empty() {
        created["tokens"] = json!(tokens);
    }
    let created = Created {
        others: created,
        replicas: details.replicas.as_ref(),
    };
    let mut response = json_with_regions(call, StatusCode::CREATED, &created)?;
    name_tokens(response.headers_mut(), &tokens);
    Ok(response)
}

/// Delete a bucket and all of its keys
///
/// Tokens that are limited to the bucket stay valid, and would have access to a new bucket of this name.
/// `X-Torc-Tokens` names the first 50 of them, and `X-Torc-Token-Count` counts all.
#[utoipa::path(delete, path = "/buckets/{bucket}", tag = "cluster",
    responses(
        (status = 204, description = "Deleted"),
        (status = 404, description = "No such bucket"),
        (status = 409, description = "Another change is running or was committed first"),
    ),
)]
pub(super) async fn delete_bucket(call: &Call<'_>) -> Reply {
    no_parameters(call)?;
    let name = bucket_name(call)?;
    let request = AdminRequest::Bucket(BucketChange::Delete { name: name.clone() });
    admin::decide(call.handle(), call.credential(), request).await?;
    let mut response = no_content();
    name_tokens(
        response.headers_mut(),
        &tokens::limited_to(call.handle(), &name),
    );
    Ok(response)
}

fn name_tokens(headers: &mut HeaderMap, tokens: &[String]) {
    let named = &tokens[..tokens.len().min(TOKENS_NAMED_MAX)];
    if !named.is_empty()
        && let Ok(names) = HeaderValue::try_from(named.join(", "))
    {
        headers.insert(TOKENS, names);
        headers.insert(TOKEN_COUNT, tokens.len().into());
    }
}

pub(super) fn no_parameters(call: &Call<'_>) -> Result<(), Refused> {
    query::for_each(call.parts.uri.query().unwrap_or(""), &[], |_, _| Ok(()))
}

/// Requires the JSON content type, against CSRF: a page of another site can make a browser post other types.
pub(super) fn require_json(call: &Call<'_>) -> Result<(), Refused> {
    let kind = call.heads.content_type.and_then(|kind| kind.to_str().ok());
    let kind = kind.and_then(|kind| kind.split(';').next()).unwrap_or("");
    if !kind.trim().eq_ignore_ascii_case("application/json") {
        return Err(Problem::media_type("application/json"));
    }
    Ok(())
}

/// Reads a JSON body.
pub(super) async fn gather(call: &Call<'_>, body: Incoming) -> Result<Bytes, Refused> {
    require_json(call)?;
    body::gather(call.guard, body, BODY_BYTES_MAX).await
}

pub(super) async fn read<T: serde::de::DeserializeOwned>(
    call: &Call<'_>,
    body: Incoming,
) -> Result<T, Refused> {
    super::json::parse(call.guard, gather(call, body).await?)
}
