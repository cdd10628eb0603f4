//! Asynchronous writes: accepted into the queue, polled at `/writes/{id}`, and applied by workers through
//! `POST /writes`.
//!
//! A write's status is derived from its key, whose version shows whether it was stored. Only failures are recorded, as
//! keys in the bucket `default` that live for `queue.lifetime`. So any node can report the status, even after a
//! restart.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, LOCATION};
use http::{HeaderName, HeaderValue, Response, StatusCode};
use hyper::body::Incoming;
use serde_json::json;
use torc_client::api::QueuedWrite;
use torc_protocol::client::{ClientOp, ClientReply, Value};
use torc_protocol::context::etag;
use torc_protocol::queued::{self, MESSAGE_LEN_MAX, Queued, WriteId, WriteState};
use torc_protocol::record::{Kind, Record};
use torc_protocol::time::MS;
use torc_protocol::version::Version;
use torc_ring::auth::Role;
use torc_ring::config::DEFAULT_BUCKET;
use torc_ring::{BucketId, Quorum};

use super::Call;
use super::body::{self, Body};
use super::openapi::Binary;
use super::problem::{Access, Problem, Refused};
use super::query;
use super::response::{Reply, json_response, no_content};
use crate::service::keys::{Accepted, EnqueueError};
use crate::service::views;
use crate::side::queue::Queue;
use crate::side::worker::MEDIA_TYPE;

const PREFERENCE_APPLIED: HeaderName = HeaderName::from_static("preference-applied");
const SUPERSEDED: HeaderName = HeaderName::from_static("x-torc-superseded");
const PREFERENCE: &str = "respond-async";
/// Key prefix of failure records in the bucket `default`.
const NOTES: &str = ".torc/writes/";
/// Maximum length of a stored failure reason, in characters.
const REASON_MAX: usize = 400;

/// Returns the queue if there is one and the client sent `Prefer: respond-async`.
pub(super) fn wanted<'a>(call: &'a Call<'_>) -> Option<&'a Arc<Queue>> {
    let queue = call.handle().side().queue.as_ref()?;
    is_preferred(call).then_some(queue)
}

/// Returns whether the request has `Prefer: respond-async`.
pub(super) fn is_preferred(call: &Call<'_>) -> bool {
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

/// Mints the write's version and puts it into the queue.
pub(super) async fn accept(
    call: &Call<'_>,
    queue: &Queue,
    (bucket, key): (BucketId, Bytes),
    (value, w, context): (Option<Value>, Option<Quorum>, Option<Version>),
    time: Duration,
) -> Result<Accepted, Refused> {
    let request = call.request(
        bucket,
        ClientOp::Prepare {
            key,
            value,
            context,
        },
        time,
    );
    let signer = call.facade.queue_keys(&*call.view()?);
    let queued = call.handle().enqueue(queue, signer, request, w).await;
    queued.map_err(|error| match error {
        EnqueueError::Coordinator(error) => {
            Problem::client(error, Access::Write, call.handle().ready())
        }
        EnqueueError::Queue(error) => Problem::queue(error),
        EnqueueError::Internal => Problem::internal(),
    })
}

/// Builds the 202 response to a queued write. The caller adds the ETag and context.
pub(super) fn accepted(accepted: &Accepted) -> Response<Body> {
    let id = &accepted.id;
    let mut response = json_response(&QueuedWrite {
        id: id.clone(),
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

/// A deleted bucket has no name, so only tokens for all buckets cover it.
fn permit(call: &Call<'_>, role: Role, bucket: BucketId, key: &[u8]) -> Result<(), Refused> {
    let view = call.view()?;
    call.permit(
        role,
        view.bucket(bucket).map_or("", |bucket| &bucket.name),
        key,
    )
}

fn queue<'a>(call: &'a Call<'_>) -> Result<&'a Queue, Refused> {
    let queue = call.handle().side().queue.as_deref();
    queue.ok_or_else(Problem::no_queue)
}

/// Show the state of an asynchronous write
#[utoipa::path(get, path = "/writes/{id}", tag = "keys",
    responses(
        (status = 200, description = "The write's state", body = QueuedWrite),
        (status = 404, description = "Unknown, too old, or the node has no queue"),
    ),
)]
pub(super) async fn status(call: &Call<'_>) -> Reply {
    let queue = queue(call)?;
    let text = call
        .parts
        .uri
        .path()
        .strip_prefix("/writes/")
        .unwrap_or_default();
    query::for_each(call.parts.uri.query().unwrap_or(""), &[], |_, _| Ok(()))?;
    let view = call.view()?;
    let keys = call.facade.queue_keys(&view);
    let id = keys
        .parse_id(text.as_bytes())
        .map_err(|error| Problem::no_write(&error.to_string()))?;
    permit(call, Role::Read, id.bucket, &id.key)?;
    let (key, encoding) = views::text(&id.key);
    let mut said = QueuedWrite {
        id: text.to_owned(),
        etag: Some(etag(id.digest)),
        accepted_us: Some(id.accepted_micros()),
        key: Some(key),
        encoding,
        ..QueuedWrite::default()
    };
    let Some(bucket) = view.bucket(id.bucket) else {
        said.state = "failed".into();
        said.reason = Some("its bucket was deleted".into());
        return Ok(json_response(&said));
    };
    said.bucket = Some(bucket.name.clone());
    let found = get(call, id.bucket, id.key.clone()).await?;
    let digest = found.as_ref().map(Record::digest);
    // Look up the failure record only if it could change the result.
    let failure = if digest == Some(id.digest) {
        None
    } else {
        failure_of(call, &id).await?
    };
    let now = (call.handle().ordering_time(), queue.lifetime_ms());
    match queued::judge(&id, now, digest, failure.is_some()) {
        WriteState::Pending => said.state = "pending".into(),
        WriteState::Applied { superseded } => {
            said.state = "applied".into();
            said.superseded = Some(superseded);
        }
        WriteState::Failed => {
            said.state = "failed".into();
            said.reason = Some(failure.unwrap_or_default());
        }
        WriteState::Forgotten => {
            return Err(Problem::no_write("it is older than queue.lifetime"));
        }
    }
    Ok(json_response(&said))
}

/// Reads a key at quorum.
async fn get(call: &Call<'_>, bucket: BucketId, key: Bytes) -> Result<Option<Record>, Refused> {
    let op = ClientOp::Get {
        key,
        r: Some(Quorum::Quorum),
    };
    match call.submit(bucket, op, call.deadline(None)?).await {
        ClientReply::Found { record, .. } => Ok(record),
        ClientReply::Failed(error) => {
            Err(Problem::client(error, Access::Read, call.handle().ready()))
        }
        ClientReply::Stored { .. }
        | ClientReply::Prepared { .. }
        | ClientReply::Listed { .. }
        | ClientReply::Updated(_)
        | ClientReply::Scanned { .. }
        | ClientReply::Changed
        | ClientReply::Verified { .. } => Err(Problem::internal()),
    }
}

async fn failure_of(call: &Call<'_>, id: &WriteId) -> Result<Option<String>, Refused> {
    let view = call.view()?;
    let Some(bucket) = view.config.bucket(DEFAULT_BUCKET) else {
        return Ok(None);
    };
    let note = get(call, bucket.id, note_key(id.digest.version)).await?;
    let note = note
        .filter(|note| note.kind() == Kind::Value && note.is_visible(call.handle().now().wall.0));
    Ok(note.map(|note| {
        // Any client may have written this key.
        let text = note.value_bytes();
        let reason = super::json::members(&text, ["reason"]).and_then(|it| it.values[0]);
        reason
            .and_then(|raw| super::json::string(raw, 4 * REASON_MAX).ok())
            .unwrap_or_default()
    }))
}

fn note_key(version: Version) -> Bytes {
    format!("{NOTES}{:016x}-{:016x}", version.hlc.0, version.node.0).into()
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
    let queue = queue(call)?;
    let mut given_up = None;
    query::for_each(
        call.parts.uri.query().unwrap_or(""),
        &["give_up"],
        |_, value| {
            given_up = Some(value.chars().take(REASON_MAX).collect::<String>());
            Ok(())
        },
    )?;
    let is_message = call
        .parts
        .headers
        .get(CONTENT_TYPE)
        .is_some_and(|kind| kind == MEDIA_TYPE || kind == "application/octet-stream");
    if !is_message {
        return Err(Problem::media_type(MEDIA_TYPE));
    }
    let message = body::gather(call.guard, body, MESSAGE_LEN_MAX).await?;
    let view = call.view()?;
    let keys = call.facade.queue_keys(&view);
    let write = keys
        .decode(&message)
        .map_err(|error| Problem::bad_message(&error.to_string()))?;
    permit(call, Role::Write, write.bucket, &write.key)?;
    let accepted = write.record.version().hlc.micros();
    match given_up {
        Some(reason) => note(call, queue, &write, &reason).await,
        None if queued::is_too_old(
            accepted,
            (call.handle().ordering_time(), queue.lifetime_ms()),
        ) =>
        {
            Err(Problem::write_too_old(queue.lifetime_ms()))
        }
        None => store(call, write).await,
    }
}

async fn store(call: &Call<'_>, write: Queued) -> Result<Response<Body>, Refused> {
    let view = call.view()?;
    let bucket = view.bucket(write.bucket);
    // If the bucket's `n` has since dropped below `w`, use the bucket's default quorum.
    let fits = |w: &Quorum| bucket.is_none_or(|bucket| w.fits(bucket.n));
    let op = ClientOp::Store {
        key: write.key,
        record: write.record,
        w: write.w.filter(fits),
    };
    match call.submit(write.bucket, op, call.deadline(None)?).await {
        ClientReply::Stored { superseded, .. } => {
            let mut response = no_content();
            if superseded {
                let yes = HeaderValue::from_static("true");
                response.headers_mut().insert(SUPERSEDED, yes);
            }
            Ok(response)
        }
        ClientReply::Failed(error) => {
            Err(Problem::client(error, Access::Write, call.handle().ready()))
        }
        ClientReply::Found { .. }
        | ClientReply::Prepared { .. }
        | ClientReply::Listed { .. }
        | ClientReply::Updated(_)
        | ClientReply::Scanned { .. }
        | ClientReply::Changed
        | ClientReply::Verified { .. } => Err(Problem::internal()),
    }
}

/// Records that a write has failed, for as long as its status can be queried.
async fn note(
    call: &Call<'_>,
    queue: &Queue,
    write: &Queued,
    reason: &str,
) -> Result<Response<Body>, Refused> {
    let view = call.view()?;
    let Some(bucket) = view.config.bucket(DEFAULT_BUCKET) else {
        return Ok(no_content());
    };
    let said = json!({"reason": reason, "noted_us": call.handle().now().wall.0});
    let value = Value {
        bytes: Bytes::from(said.to_string()),
        content_type: Bytes::from_static(b"application/json"),
        expires_ms: None,
        ttl_ms: Some(queue.lifetime_ms()),
    };
    let op = ClientOp::Put {
        key: note_key(write.record.version()),
        value: Some(value),
        w: None,
        sloppy: None,
        fsync: false,
        context: None,
    };
    match call.submit(bucket.id, op, call.deadline(None)?).await {
        ClientReply::Stored { .. } => Ok(no_content()),
        ClientReply::Failed(error) => {
            Err(Problem::client(error, Access::Write, call.handle().ready()))
        }
        ClientReply::Found { .. }
        | ClientReply::Prepared { .. }
        | ClientReply::Listed { .. }
        | ClientReply::Updated(_)
        | ClientReply::Scanned { .. }
        | ClientReply::Changed
        | ClientReply::Verified { .. } => Err(Problem::internal()),
    }
}

/// Formats the queue lifetime for an error message.
pub(super) fn age(lifetime_ms: u64) -> String {
    crate::config::format_duration(Duration::from_micros(lifetime_ms * MS))
}
