//! `/buckets`: lists, creates, changes and deletes buckets.

use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use hyper::body::Incoming;
use serde_json::json;
use torc_client::api;
use torc_shell::service::{admin, initial_buckets, tokens, views};

use crate::context::Call;
use crate::extract::path::parse_bucket;
use crate::extract::query::no_parameters;
use crate::extract::resource::{plain_view, refuse_path};
use crate::extract::{json, secrets};
use crate::render::body::Body;
use crate::render::problem::Refused;
use crate::render::response::{Reply, json_with_regions, no_content, omit};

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

/// List the buckets
#[utoipa::path(get, path = "/buckets", tag = "cluster",
    responses((status = 200, description = "All buckets", body = api::BucketList)),
)]
pub(crate) fn list(call: &Call<'_>) -> Reply {
    no_parameters(call)?;
    let view = call.view()?;
    let buckets = view
        .config
        .buckets
        .iter()
        .map(|bucket| {
            let mut details = views::bucket(call.handle(), &view.config, bucket);
            details.initial = initial_buckets::is_initial(call.handle(), &view.config, bucket);
            details
        })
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
pub(crate) async fn get(call: &Call<'_>) -> Result<Response<Body>, Refused> {
    let name = bucket_name(call)?;
    let view = plain_view(call)?;
    let Some(bucket) = view.config.bucket(&name) else {
        return Err(call.keys().no_bucket(&name).into());
    };
    let mut details = views::bucket(call.handle(), &view.config, bucket);
    details.bucket.index_percent = call.keys().index_percent(&view.config, bucket.id).await;
    json_with_regions(call, StatusCode::OK, &details)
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
pub(crate) async fn put(call: &Call<'_>, body: Incoming) -> Reply {
    no_parameters(call)?;
    let name = bucket_name(call)?;
    let request = json::read(call, body).await?;
    secrets::check_new_bucket(call, &name)?;
    let details = Box::pin(initial_buckets::put(
        call.handle(),
        call.requester(),
        name,
        request,
    ))
    .await?;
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
pub(crate) async fn delete(call: &Call<'_>) -> Reply {
    no_parameters(call)?;
    let name = bucket_name(call)?;
    admin::delete_bucket(call.handle(), call.requester(), &name).await?;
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

/// The bucket's name in `/buckets/{bucket}`.
fn bucket_name(call: &Call<'_>) -> Result<String, Refused> {
    let path = call.parts.uri.path();
    let raw = path.strip_prefix("/buckets/").unwrap_or_default();
    parse_bucket(raw.as_bytes())
        .map(std::borrow::Cow::into_owned)
        .map_err(|error| refuse_path(error, path))
}
