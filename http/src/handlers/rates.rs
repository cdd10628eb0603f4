//! Routes for the limits of background work.

use hyper::body::Incoming;
use torc_client::api;
use torc_shell::service::{monitor, rates};

use crate::context::Call;
use crate::extract::json;
use crate::extract::query::no_parameters;
use crate::render::problem::Problem;
use crate::render::response::{Reply, json_response, no_content};

/// Show the limits of background work on each member
#[utoipa::path(get, path = "/rates", tag = "cluster",
    responses(
        (status = 200, description = "The limits in force", body = api::Rates),
        (status = 503, description = "The node is starting"),
    ),
)]
pub(crate) async fn list(call: &Call<'_>) -> Reply {
    no_parameters(call)?;
    let view = call.view()?;
    Ok(json_response(
        &monitor::rates(call.handle(), &view.config).await,
    ))
}

/// Change the limits of background work
///
/// They apply to every member, override its own settings, and survive restarts.
#[utoipa::path(post, path = "/rates", tag = "cluster",
    request_body = api::RatesUpdate,
    responses(
        (status = 204, description = "Decided"),
        (status = 400, description = "A name or a value is invalid"),
        (status = 409, description = "The upgrade is not finalized"),
    ),
)]
pub(crate) async fn update(call: &Call<'_>, body: Incoming) -> Reply {
    no_parameters(call)?;
    let request = json::read(call, body).await?;
    let changes = rates::parse(&request).map_err(Problem::bad_json)?;
    rates::update(call.handle(), call.requester(), &changes).await?;
    Ok(no_content())
}
