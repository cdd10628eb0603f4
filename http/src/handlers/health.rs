//! `/health/live`, `/health/ready`, `/health`.

use http::{Response, StatusCode};
use serde_json::{Value, json};
use torc_client::api::{Health, HealthStatus, Probe};
use torc_shell::service::keys::Keys;
use torc_shell::service::upgrade;

use crate::context::Call;
use crate::extract::legacy;
use crate::render::body::Body;
use crate::render::header_values::{BINARY, UNCACHED_PREFIX};
use crate::render::problem::Problem;
use crate::render::response::{Reply, json_response, json_status};

/// Liveness probe
#[utoipa::path(get, path = "/health/live", tag = "health",
    responses((status = 200, description = "The process is responsive", body = Probe)),
)]
pub(crate) fn live() -> Response<Body> {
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
pub(crate) fn ready(call: &Call<'_>) -> Reply {
    call.handle()
        .ready_for_clients()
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
pub(crate) fn components(call: &Call<'_>) -> Response<Body> {
    let mut health = call.handle().health();
    call.hide_keys(&mut health.findings);
    let status = match health.status {
        HealthStatus::Down => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::OK,
    };
    let mut response = if legacy::applies(call) {
        json_status(status, &legacy_health(&health))
    } else {
        json_status(status, &health)
    };
    if let Ok(binary) = upgrade::own_binary().try_into() {
        response.headers_mut().insert(BINARY, binary);
    }
    if health.components.cache.status != HealthStatus::Absent {
        let prefix = http::HeaderValue::from_static(Keys::UNCACHED_PREFIX);
        response.headers_mut().insert(UNCACHED_PREFIX, prefix);
    }
    response
}

/// Renders the body for `--legacy-api`.
fn legacy_health(health: &Health) -> Value {
    let mut body = json!(health);
    if health.status == HealthStatus::Ok {
        body["status"] = "healthy".into();
    }
    body["components"]["storage"] = json!(health.components.store);
    body["components"]["message_queue"] = json!(health.components.queue);
    body
}
