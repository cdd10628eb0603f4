//! Routes that manage tokens and their enforcement.

use http::header::CACHE_CONTROL;
use http::{HeaderValue, Response, StatusCode};
use hyper::body::Incoming;
use serde_json::json;
use torc_client::api;
use torc_shell::service::{self, admin, tokens};

use crate::context::Call;
use crate::extract::query::{self, no_parameters};
use crate::extract::{self, json, secrets};
use crate::render::body::Body;
use crate::render::problem::Problem;
use crate::render::response::{Reply, json_response, json_status, no_content};

/// Show whether tokens are required, and the caller's token
#[utoipa::path(get, path = "/auth", tag = "auth",
    responses((status = 200, description = "The status", body = api::AuthStatus)),
)]
pub(crate) fn status(call: &Call<'_>) -> Reply {
    no_parameters(call)?;
    let caller = &call.guard.caller;
    Ok(json_response(&api::AuthStatus {
        enabled: caller.enforced,
        token: caller.token().map(Into::into),
    }))
}

/// Require tokens on every node
#[utoipa::path(post, path = "/auth/enable", tag = "auth",
    responses(
        (status = 204, description = "Enabled"),
        (status = 409, description = "There is no valid admin token"),
    ),
)]
pub(crate) async fn enable(call: &Call<'_>) -> Reply {
    set_enabled(call, true).await
}

/// Stop requiring tokens
#[utoipa::path(post, path = "/auth/disable", tag = "auth",
    responses((status = 204, description = "Disabled")),
)]
pub(crate) async fn disable(call: &Call<'_>) -> Reply {
    set_enabled(call, false).await
}

async fn set_enabled(call: &Call<'_>, enabled: bool) -> Reply {
    no_parameters(call)?;
    tokens::update(call.handle(), call.requester(), |auth, now| {
        auth.set_enabled(enabled, now)
    })
    .await?;
    Ok(no_content())
}

/// Rotate the cluster secret
///
/// It signs contexts, change stream cursors and queued writes. Old secrets stay accepted until they are revoked.
#[utoipa::path(post, path = "/auth/rotate-secret", tag = "auth",
    responses((status = 204, description = "Rotated")),
)]
pub(crate) async fn rotate_secret(call: &Call<'_>) -> Reply {
    no_parameters(call)?;
    service::secrets::rotate(call.handle(), call.requester()).await?;
    Ok(no_content())
}

/// Revoke the old cluster secrets
///
/// Contexts, cursors and queued writes that they signed are refused from then on.
#[utoipa::path(post, path = "/auth/revoke-old-secrets", tag = "auth",
    params(("force" = Option<bool>, Query, description = "Revoke them even if queued writes may need them.")),
    responses(
        (status = 204, description = "Revoked"),
        (status = 400, description = "The secret was never rotated"),
        (status = 409, description = "There is a write queue, and `queue.lifetime` has not passed since the rotation"),
    ),
)]
pub(crate) async fn revoke_old_secrets(call: &Call<'_>) -> Reply {
    let (text, mut force) = (call.parts.uri.query().unwrap_or_default(), false);
    query::for_each(text, &["force"], |name, value| {
        force = query::boolean(name, value)?;
        Ok(())
    })?;
    service::secrets::revoke_old(call.handle(), call.requester(), force).await?;
    Ok(no_content())
}

/// List the tokens
#[utoipa::path(get, path = "/tokens", tag = "auth",
    responses((status = 200, description = "All tokens, without their secrets", body = api::Tokens)),
)]
pub(crate) async fn list(call: &Call<'_>) -> Reply {
    no_parameters(call)?;
    let config = admin::status(call.handle()).await?.config;
    let tokens = config
        .extensions
        .auth
        .tokens()
        .iter()
        .map(Into::into)
        .collect();
    Ok(json_response(&api::Tokens { tokens }))
}

/// Create a token
#[utoipa::path(post, path = "/tokens", tag = "auth",
    request_body = api::TokenRequest,
    responses(
        (status = 201, description = "The token with its secret", body = api::CreatedToken),
        (status = 409, description = "The name or secret is taken"),
    ),
)]
pub(crate) async fn create(call: &Call<'_>, body: Incoming) -> Reply {
    no_parameters(call)?;
    let request: api::TokenRequest = json::read(call, body).await?;
    secrets::check_new_token(call, &request)?;
    let _ = call
        .audit_subject
        .set(format!("{} ({})", request.name, request.role));
    let created = tokens::create(call.handle(), call.requester(), request).await?;
    Ok(not_stored(json_status(StatusCode::CREATED, &created)))
}

/// Change a token
///
/// A change of `role`, `bucket` or `prefix` revokes the secret and returns a new one. A change of `expires` keeps it.
#[utoipa::path(put, path = "/tokens/{name}", tag = "auth",
    request_body = api::TokenUpdate,
    responses(
        (status = 200, description = "The token, with its secret if that is new", body = api::UpdatedToken),
        (status = 404, description = "No such token"),
        (status = 409, description = "No valid admin token would remain"),
    ),
)]
pub(crate) async fn change(call: &Call<'_>, body: Incoming) -> Reply {
    no_parameters(call)?;
    let request: api::TokenUpdate = json::read(call, body).await?;
    let scope = request.bucket.iter().chain(&request.prefix).flatten();
    secrets::check_token_fields(call, scope, None)?;
    let _ = call.audit_subject.set(json!(request).to_string());
    let changed = tokens::change(call.handle(), call.requester(), name(call), request).await?;
    Ok(not_stored(json_response(&changed)))
}

/// Replace a token's secret
///
/// The old secret stops working. The token keeps its role, bucket, prefix and expiry.
#[utoipa::path(post, path = "/tokens/{name}/rotate", tag = "auth",
    responses(
        (status = 200, description = "The token with its new secret", body = api::UpdatedToken),
        (status = 404, description = "No such token"),
    ),
)]
pub(crate) async fn rotate(call: &Call<'_>, body: Incoming) -> Reply {
    no_parameters(call)?;
    let text = extract::body::gather(call.guard, body, json::BODY_BYTES_MAX).await?;
    if !matches!(text.trim_ascii(), b"" | b"{}") {
        let detail = "a rotation takes no body; to change the token, use PUT /tokens/{name}";
        return Err(Problem::bad_json(detail));
    }
    let name = name(call).strip_suffix(secrets::ROTATE).unwrap_or_default();
    let request = api::TokenUpdate::rotation();
    let rotated = tokens::change(call.handle(), call.requester(), name, request).await?;
    Ok(not_stored(json_response(&rotated)))
}

/// Keeps a response with a secret out of caches.
fn not_stored(mut response: Response<Body>) -> Response<Body> {
    let never = HeaderValue::from_static("no-store");
    response.headers_mut().insert(CACHE_CONTROL, never);
    response
}

/// The path after `/tokens/`, which begins with the token's name.
fn name<'a>(call: &Call<'a>) -> &'a str {
    let path = call.parts.uri.path();
    path.strip_prefix("/tokens/").unwrap_or_default()
}

/// Revoke a token
#[utoipa::path(delete, path = "/tokens/{name}", tag = "auth",
    responses(
        (status = 204, description = "Revoked"),
        (status = 404, description = "No such token"),
        (status = 409, description = "It is the last valid admin token"),
    ),
)]
pub(crate) async fn revoke(call: &Call<'_>) -> Reply {
    no_parameters(call)?;
    let name = name(call);
    tokens::update(call.handle(), call.requester(), |auth, now| {
        auth.revoke(name, now)
    })
    .await?;
    Ok(no_content())
}
