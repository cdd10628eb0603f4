//! Routes that change the ring.

use http::StatusCode;
use hyper::body::Incoming;
use serde_json::json;
use torc_client::{Decided, api};
use torc_shell::service::admin;

use crate::context::Call;
use crate::extract::json;
use crate::extract::query::no_parameters;
use crate::render::response::{Reply, json_response, json_with_regions, omit};

/// Preview ring changes
#[utoipa::path(post, path = "/ring/plan", tag = "cluster",
    request_body = api::RingEdits,
    responses(
        (status = 200, description = "The data that would move", body = api::PlanReport),
        (status = 409, description = "Another change is running or was committed first, or disk space is too short"),
    ),
)]
pub(crate) async fn plan(call: &Call<'_>, body: Incoming) -> Reply {
    no_parameters(call)?;
    let request = json::read(call, body).await?;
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
        (status = 409, description = "Another change is running or was committed first, or disk space is too short"),
    ),
)]
pub(crate) async fn commit(call: &Call<'_>, body: Incoming) -> Reply {
    no_parameters(call)?;
    let request: api::RingEdits = json::read(call, body).await?;
    let _ = call.audit_subject.set(json!(request).to_string());
    Ok(json_response(
        &admin::commit(call.handle(), call.requester(), request).await?,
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
pub(crate) async fn abort(call: &Call<'_>, body: Incoming) -> Reply {
    no_parameters(call)?;
    json::gather(call, body).await?;
    let decided = admin::abort(call.handle(), call.requester()).await?;
    Ok(json_response(&decided))
}

/// Show the progress of a ring change
#[utoipa::path(get, path = "/ring/change", tag = "cluster",
    responses((status = 200, description = "The running or the last change", body = api::ChangeReport)),
)]
pub(crate) async fn change(call: &Call<'_>) -> Reply {
    no_parameters(call)?;
    let mut change = json!(admin::change(call.handle()).await?);
    omit(&mut change["plan"], &["config_version", "estimated_bytes"]);
    Ok(json_response(&change))
}
