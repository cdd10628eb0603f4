//! Asynchronous writes: polled at `/writes/{id}`, and applied by workers through `POST /writes`.

use http::HeaderValue;
use hyper::body::Incoming;
use torc_client::api::QueuedWrite;
use torc_protocol::context::etag;
use torc_protocol::queued::MESSAGE_LEN_MAX;
use torc_shell::service::keys::{QUEUED_MEDIA_TYPE, QueuedState};
use torc_shell::service::views;

use crate::context::Call;
use crate::extract::query::{self, no_parameters};
use crate::extract::{body, headers};
use crate::openapi::Binary;
use crate::render::header_values::SUPERSEDED;
use crate::render::problem::Problem;
use crate::render::response::{Reply, json_response, no_content};

/// The header in which a worker sends the id of a write that it gives up.
const WRITE_ID: &str = "x-torc-write";

/// Show the state of an asynchronous write
#[utoipa::path(get, path = "/writes/{id}", tag = "keys",
    responses(
        (status = 200, description = "The write's state", body = QueuedWrite),
        (status = 404, description = "Unknown, too old, or the node has no queue"),
    ),
)]
pub(crate) async fn status(call: &Call<'_>) -> Reply {
    call.keys().require_queue()?;
    let path = call.parts.uri.path();
    let text = path.strip_prefix("/writes/").unwrap_or_default();
    no_parameters(call)?;
    let request = call.request(headers::timeout(call, None)?);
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
pub(crate) async fn apply(call: &Call<'_>, body: Incoming) -> Reply {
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
    let request = call.request(headers::timeout(call, None)?);
    let mut response = no_content();
    if let Some(reason) = given_up {
        let id = call.parts.headers.get(WRITE_ID);
        let id = id.map_or(&[][..], HeaderValue::as_bytes);
        call.keys()
            .fail_queued(request, &message, id, &reason)
            .await?;
    } else if call.keys().apply_queued(request, &message).await? {
        let yes = HeaderValue::from_static("true");
        response.headers_mut().insert(SUPERSEDED, yes);
    }
    Ok(response)
}
