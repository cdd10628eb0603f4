//! `/health/live`, `/health/ready`, `/health`.

use http::{Response, StatusCode};
use torc_client::api::{Health, HealthStatus, Probe};

use super::body::Body;
use super::problem::Problem;
use super::response::{Reply, json_response, json_status};
use super::{Call, legacy};

/// Liveness probe
#[utoipa::path(get, path = "/health/live", tag = "health",
    responses((status = 200, description = "The process is responsive", body = Probe)),
)]
pub(super) fn live() -> Response<Body> {
    json_response(&Probe {
        status: "alive".into(),
    })
}

/// Readiness probe
#[utoipa::path(get, path = "/health/ready", tag = "health",
    responses(
        (status = 200, description = "The node has a configuration, its disk completes writes, and it sees a majority", body = Probe),
        (status = 503, description = "The node is not ready"),
    ),
)]
pub(super) fn ready(call: &Call<'_>) -> Reply {
    call.handle()
        .ready()
        .map_err(|reason| Problem::not_ready(&reason))?;
    Ok(json_response(&Probe {
        status: "ready".into(),
    }))
}

/// Show the health of each component
#[utoipa::path(get, path = "/health", tag = "health",
    responses(
        (status = 200, description = "The node is ready", body = Health),
        (status = 503, description = "The node is not ready", body = Health),
    ),
)]
pub(super) fn components(call: &Call<'_>) -> Response<Body> {
    let mut health = call.handle().health();
    call.hide_keys(&mut health.findings);
    let status = match health.status {
        HealthStatus::Down => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::OK,
    };
    if legacy::applies(call) {
        return json_status(status, &legacy::health(&health));
    }
    json_status(status, &health)
}
