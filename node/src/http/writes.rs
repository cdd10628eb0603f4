//! Asynchronous writes: polled at `/writes/{id}`, and applied by workers through `POST /writes`.

use http::header::LOCATION;
use http::{HeaderName, HeaderValue, Response, StatusCode};
use hyper::body::Incoming;
use torc_client::api::QueuedWrite;
use torc_protocol::context::etag;
use torc_protocol::queued::MESSAGE_LEN_MAX;

use super::body::{self, Body};
use super::keys::SUPERSEDED;
use super::openapi::Binary;
use super::operate::no_parameters;
use super::problem::Problem;
use super::response::{Reply, json_response, no_content};
use super::{Call, query};
use crate::service::keys::{QUEUED_MEDIA_TYPE, QueuedState};
use crate::service::views;

const PREFERENCE_APPLIED: HeaderName = HeaderName::from_static("preference-applied");
const PREFERENCE: &str = "respond-async";

/// Returns whether the request has `Prefer: respond-async`.
pub(super) fn is_preferred(call: &Call<'_>) -> bool {
    if call.heads.prefer.is_none() {
        return false;
    }
    let preferences = call.parts.headers.get_all("prefer");
    let mut each = preferences
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','));
    each.any(|preference| {
        let name = preference.split([';', '=']).next().unwrap_or_default();
        name.trim().eq_ignore_ascii_case(PREFERENCE)
    })
}

/// Builds the 202 response to a queued write. The caller adds the ETag and context.
pub(super) fn accepted(id: &str) -> Response<Body> {
    let mut response = json_response(&QueuedWrite {
        id: id.to_owned(),
        state: "pending".into(),
        ..QueuedWrite::default()
    });
    *response.status_mut() = StatusCode::ACCEPTED;
    let headers = response.headers_mut();
    if let Ok(location) = HeaderValue::try_from(format!("/writes/{id}")) {
        headers.insert(LOCATION, location);
    }
    headers.insert(PREFERENCE_APPLIED, HeaderValue::from_static(PREFERENCE));
    response
}

/// Show the state of an asynchronous write
#[utoipa::path(get, path = "/writes/{id}", tag = "keys",
    responses(
        (status = 200, description = "The write's state", body = QueuedWrite),
        (status = 404, description = "Unknown, too old, or the node has no queue"),
    ),
)]
pub(super) async fn status(call: &Call<'_>) -> Reply {
    call.keys().require_queue()?;
    let path = call.parts.uri.path();
    let text = path.strip_prefix("/writes/").unwrap_or_default();
    no_parameters(call)?;
    let request = call.request(call.timeout(None)?);
    let status = call.keys().queued_status(request, text.as_bytes()).await?;
    let (key, encoding) = views::text(&status.id.key);
    let (state, superseded, reason) = match status.state {
        QueuedState::Pending => ("pending", None, None),
        QueuedState::Applied { superseded } => ("applied", Some(superseded), None),
        QueuedState::Failed { reason } => ("failed", None, Some(reason)),
    };
    Ok(json_response(&QueuedWrite {
        id: text.to_owned(),
        state: state.into(),
        etag: Some(etag(status.id.digest)),
        accepted_us: Some(status.id.accepted_micros()),
        bucket: status.bucket,
        key: Some(key),
        encoding,
        superseded,
        reason,
    }))
}

/// Apply a queued write (used by workers)
#[utoipa::path(post, path = "/writes", tag = "keys",
    params(("give_up" = Option<String>, Query, description = "Record the write as failed for this reason")),
    request_body(content = Binary, content_type = "application/octet-stream", description = "A signed message from the queue; also accepted as `application/vnd.torc.write`"),
    responses(
        (status = 204, description = "Stored, or recorded as failed"),
        (status = 410, description = "The write is too old"),
    ),
)]
pub(super) async fn apply(call: &Call<'_>, body: Incoming) -> Reply {
    call.keys().require_queue()?;
    let mut given_up = None;
    query::for_each(
        call.parts.uri.query().unwrap_or(""),
        &["give_up"],
        |_, value| {
            given_up = Some(value.to_owned());
            Ok(())
        },
    )?;
    let is_message =
        |kind: &HeaderValue| kind == QUEUED_MEDIA_TYPE || kind == "application/octet-stream";
    if !call.heads.content_type.is_some_and(is_message) {
        return Err(Problem::media_type(QUEUED_MEDIA_TYPE));
    }
    let message = body::gather(call.guard, body, MESSAGE_LEN_MAX).await?;
    let request = call.request(call.timeout(None)?);
    let mut response = no_content();
    if let Some(reason) = given_up {
        call.keys().fail_queued(request, &message, &reason).await?;
    } else if call.keys().apply_queued(request, &message).await? {
        let yes = HeaderValue::from_static("true");
        response.headers_mut().insert(SUPERSEDED, yes);
    }
    Ok(response)
}
