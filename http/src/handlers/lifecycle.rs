//! Routes of rolling upgrades and forced recovery.

use hyper::body::Incoming;
use torc_client::{Decided, api};
use torc_shell::service::{recovery, upgrade};

use crate::context::Call;
use crate::extract::json;
use crate::extract::query::no_parameters;
use crate::render::response::{Reply, json_response};

/// Show the cluster version and each member's binary
#[utoipa::path(get, path = "/upgrade", tag = "cluster",
    responses((status = 200, description = "The upgrade status", body = api::UpgradeStatus)),
)]
pub(crate) async fn upgrade_status(call: &Call<'_>) -> Reply {
    no_parameters(call)?;
    Ok(json_response(&upgrade::status(call.handle()).await?))
}

/// Finalize an upgrade
///
/// Older binaries cannot be used afterwards.
#[utoipa::path(post, path = "/upgrade/finalize", tag = "cluster",
    request_body(content = Object, content_type = "application/json"),
    responses(
        (status = 200, description = "Decided", body = Decided),
        (status = 409, description = "A member is old or unreachable, or the ring is changing"),
    ),
)]
pub(crate) async fn finalize(call: &Call<'_>, body: Incoming) -> Reply {
    no_parameters(call)?;
    json::gather(call, body).await?;
    Ok(json_response(
        &upgrade::finalize(call.handle(), call.requester()).await?,
    ))
}

/// Preview a forced recovery
#[utoipa::path(post, path = "/ring/recover/plan", tag = "cluster",
    request_body = api::RecoveryOptions,
    responses(
        (status = 200, description = "The possible data loss", body = api::RecoveryPreview),
        (status = 409, description = "The kept members are not the reachable minority"),
    ),
)]
pub(crate) async fn plan_recovery(call: &Call<'_>, body: Incoming) -> Reply {
    no_parameters(call)?;
    let request = json::read(call, body).await?;
    Ok(json_response(
        &recovery::plan(call.handle(), request).await?,
    ))
}

/// Force a recovery without a majority
///
/// Permanently excludes all other members. Acknowledged writes may be lost.
#[utoipa::path(post, path = "/ring/recover", tag = "cluster",
    request_body = api::RecoveryOptions,
    responses(
        (status = 200, description = "Decided", body = Decided),
        (status = 409, description = "The kept members are not the reachable minority, or the plan is outdated"),
    ),
)]
pub(crate) async fn recover(call: &Call<'_>, body: Incoming) -> Reply {
    no_parameters(call)?;
    let request = json::read(call, body).await?;
    Ok(json_response(
        &recovery::force(call.handle(), call.requester(), request).await?,
    ))
}
