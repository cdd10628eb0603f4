//! `/snapshots` and `/temporary-snapshots`: takes, lists, renews and deletes snapshots.

use std::time::Duration;

use http::StatusCode;
use hyper::body::Incoming;
use torc_client::api;
use torc_protocol::types::snapshot_id::SnapshotId;
use torc_protocol::wire::snapshot::Tracking;
use torc_shell::service::keys::{NewSnapshot, Request};

use crate::context::Call;
use crate::extract::path::parse_bucket;
use crate::extract::resource::plain_view;
use crate::extract::{headers, json, query};
use crate::render::problem::{Problem, Refused};
use crate::render::response::{Reply, json_response, json_status, no_content};

const TTL_DEFAULT: Duration = Duration::from_secs(600);
const TTL_MAX: Duration = Duration::from_secs(86_400);
/// The default timeout. It covers a few attempts while a node is being found dead.
const TIMEOUT: Duration = Duration::from_secs(10);

fn request<'a>(call: &'a Call<'_>) -> Result<Request<'a>, Refused> {
    let (timeout, is_given) = headers::step_timeout(call, None)?;
    Ok(call.request(if is_given { timeout } else { TIMEOUT }))
}

fn lifetime(name: &'static str, text: &str) -> Result<Duration, Refused> {
    let ttl = query::ttl(text).ok().filter(|ttl| *ttl <= TTL_MAX);
    ttl.ok_or_else(|| {
        Problem::bad_parameter(
            name,
            text,
            "a positive duration of at most 24h, such as 10m",
        )
    })
}

fn id_in_path(call: &Call<'_>, suffix: &str) -> Result<SnapshotId, Refused> {
    let rest = call.parts.uri.path().splitn(3, '/').nth(2);
    query::snapshot(
        "id",
        rest.and_then(|it| it.strip_suffix(suffix))
            .unwrap_or_default(),
    )
}

/// Take a snapshot
///
/// It holds every write that was acknowledged before the request, and whole transactions only. Writes wait for about
/// one round trip. Read it with `?snapshot=ID`.
#[utoipa::path(post, path = "/snapshots", tag = "cluster",
    request_body = api::NewSnapshot,
    responses(
        (status = 201, description = "The snapshot", body = api::Snapshot),
        (status = 404, description = "No such bucket"),
        (status = 409, description = "There are too many snapshots, or the upgrade is not finalized"),
        (status = 503, description = "A partition has no majority"),
        (status = 507, description = "Too little disk space is free"),
    ),
)]
pub(crate) async fn create(call: &Call<'_>, body: Incoming) -> Reply {
    plain_view(call)?;
    let given: api::NewSnapshot = json::read(call, body).await?;
    let since = given.since.as_deref();
    let since = since.map(|id| query::snapshot("since", id)).transpose()?;
    let tracking = match given.track.as_deref() {
        Some(keep) => Some(Tracking {
            since,
            keep_us: lifetime("track", keep)?.as_micros() as u64,
        }),
        None if since.is_some() => return Err(Problem::bad_json("`since` needs `track`")),
        None => None,
    };
    let wanted = NewSnapshot {
        buckets: given.buckets,
        ttl: given
            .ttl
            .map_or(Ok(TTL_DEFAULT), |it| lifetime("ttl", &it))?,
        is_partial: given.partial,
        tracking,
    };
    let snapshot = call.keys().create_snapshot(request(call)?, wanted).await?;
    Ok(json_status(StatusCode::CREATED, &snapshot))
}

/// List the snapshots
#[utoipa::path(get, path = "/snapshots", tag = "cluster",
    responses(
        (status = 200, description = "The snapshots", body = api::Snapshots),
        (status = 409, description = "The upgrade is not finalized"),
        (status = 503, description = "Most members do not respond"),
    ),
)]
pub(crate) async fn list(call: &Call<'_>) -> Reply {
    plain_view(call)?;
    Ok(json_response(&call.keys().snapshots(request(call)?).await?))
}

/// Change a snapshot's lifetime
#[utoipa::path(put, path = "/snapshots/{id}", tag = "cluster",
    params(("id" = String, Path, description = "The snapshot")),
    request_body = api::SnapshotRenewal,
    responses(
        (status = 204, description = "Changed"),
        (status = 410, description = "The snapshot has ended"),
        (status = 503, description = "Most members, or most of the snapshot's replicas, do not respond"),
    ),
)]
pub(crate) async fn renew(call: &Call<'_>, body: Incoming) -> Reply {
    query::no_parameters(call)?;
    let id = id_in_path(call, "")?;
    let renewal: api::SnapshotRenewal = json::read(call, body).await?;
    let ttl = lifetime("ttl", &renewal.ttl)?;
    call.keys()
        .set_snapshot_ttl(request(call)?, id, Some(ttl))
        .await?;
    Ok(no_content())
}

/// Delete a snapshot
#[utoipa::path(delete, path = "/snapshots/{id}", tag = "cluster",
    params(("id" = String, Path, description = "The snapshot")),
    responses(
        (status = 204, description = "Deleted"),
        (status = 410, description = "The snapshot had ended"),
        (status = 503, description = "Most members do not respond"),
    ),
)]
pub(crate) async fn delete(call: &Call<'_>) -> Reply {
    query::no_parameters(call)?;
    let id = id_in_path(call, "")?;
    call.keys()
        .set_snapshot_ttl(request(call)?, id, None)
        .await?;
    Ok(no_content())
}

/// List what has changed since an earlier snapshot
///
/// Returns the slots in which a bucket may differ from the snapshot that this one named in `since`. A listing with
/// `slots` returns their keys. `torc backup follow` uses this.
#[utoipa::path(get, path = "/snapshots/{id}/changes", tag = "cluster",
    params(
        ("id" = String, Path, description = "The snapshot"),
        ("bucket" = String, Query, description = "The bucket"),
        ("first" = Option<u32>, Query, description = "The first slot to report"),
    ),
    responses(
        (status = 200, description = "A page of slots", body = api::ChangedSlots),
        (status = 404, description = "No such bucket"),
        (status = 409, description = "The changes are not known"),
        (status = 410, description = "The snapshot has ended"),
        (status = 503, description = "A node does not respond"),
    ),
)]
pub(crate) async fn changes(call: &Call<'_>) -> Reply {
    let id = id_in_path(call, "/changes")?;
    let (mut name, mut first) = (String::new(), 0);
    let text = call.parts.uri.query().unwrap_or("");
    query::for_each(text, &["bucket", "first"], |parameter, value| {
        if parameter == "bucket" {
            value.clone_into(&mut name);
        } else {
            let invalid =
                |_| Problem::bad_parameter(parameter, value, "an unsigned 32-bit integer");
            first = value.parse().map_err(invalid)?;
        }
        Ok(())
    })?;
    let bucket = call.keys().bucket(&name)?;
    let page = call
        .keys()
        .changed_slots(request(call)?, &bucket, id, first);
    Ok(json_response(&page.await?))
}

/// Take a temporary snapshot
///
/// A reader's own snapshot of one bucket, as `torc export` takes. It lasts 30 s unless it is renewed. A node takes one at
/// a time, and pauses after each.
#[utoipa::path(post, path = "/temporary-snapshots", tag = "keys",
    params(("bucket" = String, Query, description = "The bucket")),
    responses(
        (status = 201, description = "The snapshot", body = api::Snapshot),
        (status = 404, description = "No such bucket"),
        (status = 409, description = "There are too many snapshots, or the upgrade is not finalized"),
        (status = 503, description = "A partition has no majority, or too many requests wait"),
        (status = 507, description = "Too little disk space is free"),
    ),
)]
pub(crate) async fn create_temporary(call: &Call<'_>) -> Reply {
    let mut name = String::new();
    let text = call.parts.uri.query().unwrap_or("");
    query::for_each(text, &["bucket"], |_, value| {
        value.clone_into(&mut name);
        Ok(())
    })?;
    let name = parse_bucket(name.as_bytes())
        .map_err(|_| Problem::bad_parameter("bucket", &name, "a bucket name"))?;
    let snapshot = call
        .keys()
        .create_temporary_snapshot(request(call)?, &name)
        .await?;
    Ok(json_status(StatusCode::CREATED, &snapshot))
}

/// Renew a temporary snapshot for 30 s
#[utoipa::path(put, path = "/temporary-snapshots/{id}", tag = "keys",
    params(("id" = String, Path, description = "The snapshot")),
    responses(
        (status = 204, description = "Renewed"),
        (status = 410, description = "The snapshot has ended"),
        (status = 503, description = "Most members, or most of the snapshot's replicas, do not respond"),
    ),
)]
pub(crate) async fn renew_temporary(call: &Call<'_>) -> Reply {
    keep_temporary(call, true).await
}

/// Delete a temporary snapshot
#[utoipa::path(delete, path = "/temporary-snapshots/{id}", tag = "keys",
    params(("id" = String, Path, description = "The snapshot")),
    responses(
        (status = 204, description = "Deleted"),
        (status = 410, description = "The snapshot had ended"),
        (status = 503, description = "Most members do not respond"),
    ),
)]
pub(crate) async fn delete_temporary(call: &Call<'_>) -> Reply {
    keep_temporary(call, false).await
}

async fn keep_temporary(call: &Call<'_>, is_kept: bool) -> Reply {
    query::no_parameters(call)?;
    let id = id_in_path(call, "")?;
    if !id.is_temporary() {
        let expected = "the id of a temporary snapshot";
        return Err(Problem::bad_parameter("id", &id.to_string(), expected));
    }
    call.keys()
        .keep_temporary_snapshot(request(call)?, id, is_kept)
        .await?;
    Ok(no_content())
}
