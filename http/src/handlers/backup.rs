//! Routes that `torc backup` and `torc restore` use besides those for keys and buckets.

use hyper::body::Incoming;
use torc_client::api;
use torc_shell::service::backups;

use crate::context::Call;
use crate::extract::json;
use crate::extract::query::no_parameters;
use crate::extract::resource::plain_view;
use crate::render::response::{Reply, json_response, no_content};

/// Report a completed backup
///
/// Sets the buckets' `last_backup_ms` and `torc_backup_last_success_timestamp_seconds` on every node.
/// It does not create a backup; `torc backup create` does.
#[utoipa::path(post, path = "/backup", tag = "cluster",
    request_body = api::PointReport,
    responses((status = 204, description = "Recorded")),
)]
pub(crate) async fn report(call: &Call<'_>, body: Incoming) -> Reply {
    let view = plain_view(call)?;
    let report: api::PointReport = json::read(call, body).await?;
    backups::record_backup(call.handle(), call.requester(), &view.config, &report).await?;
    Ok(no_content())
}

/// List unfinished restores
#[utoipa::path(get, path = "/restores", tag = "cluster",
    responses(
        (status = 200, description = "Restores that are running or were interrupted", body = api::Restores),
        (status = 409, description = "The upgrade is not finalized"),
    ),
)]
pub(crate) async fn restores(call: &Call<'_>) -> Reply {
    plain_view(call)?;
    Ok(json_response(&backups::restores(call.handle()).await?))
}

/// Report the start or end of a restore
///
/// In between, backups of its buckets are marked as partial. It does not restore anything;
/// `torc restore` does.
#[utoipa::path(post, path = "/restores", tag = "cluster",
    request_body = api::RestoreReport,
    responses(
        (status = 204, description = "Recorded"),
        (status = 409, description = "The upgrade is not finalized"),
    ),
)]
pub(crate) async fn report_restore(call: &Call<'_>, body: Incoming) -> Reply {
    no_parameters(call)?;
    let report: api::RestoreReport = json::read(call, body).await?;
    backups::record_restore(call.handle(), call.requester(), &report).await?;
    Ok(no_content())
}

/// Show this node's limits and time
#[utoipa::path(get, path = "/limits", tag = "cluster",
    responses((status = 200, description = "The limits", body = api::Limits)),
)]
pub(crate) fn limits(call: &Call<'_>) -> Reply {
    no_parameters(call)?;
    let mut limits = api::Limits::default();
    limits.value_bytes = call.handle().settings().limits.value_bytes as u64;
    limits.time_ms = call
        .handle()
        .state()
        .clock_trusted
        .then(|| call.keys().now_ms());
    Ok(json_response(&limits))
}
