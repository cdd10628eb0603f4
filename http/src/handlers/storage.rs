//! Routes for disk usage, compaction and damage.

use std::time::Duration;

use http::StatusCode;
use tokio::sync::Mutex;
use torc_client::api;
use torc_shell::service::{compaction, losses, quotas, storage};
use torc_shell::status::NotReady;
use torc_storage::Store;

use crate::context::Call;
use crate::extract::query::{self, no_parameters};
use crate::render::problem::{Problem, Refused};
use crate::render::response::{Reply, json_response, json_status, no_content};

const USAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Estimate the keys and bytes of each bucket
#[utoipa::path(get, path = "/usage", tag = "cluster",
    responses(
        (status = 200, description = "Estimates from a sample of this node's records", body = api::Usage),
        (status = 503, description = "The node is starting, or cannot read its disk in time"),
    ),
)]
pub(crate) async fn usage(call: &Call<'_>) -> Reply {
    // One request at a time reads the disk.
    static SAMPLING: Mutex<()> = Mutex::const_new(());
    no_parameters(call)?;
    let (store, view) = (store(call)?, call.view()?);
    let (node, now) = (call.handle().node(), call.handle().now().wall.0);
    let sample = async {
        let turn = SAMPLING.lock().await;
        tokio::task::spawn_blocking(move || {
            let usage = storage::usage(&store, &view, node, now);
            drop(turn);
            usage
        })
        .await
    };
    match tokio::time::timeout(USAGE_TIMEOUT, sample).await {
        Ok(Ok(Ok(mut usage))) => {
            quotas::correct_usage(call.handle(), &*call.view()?, &mut usage);
            Ok(json_response(&usage))
        }
        Ok(Ok(Err(error))) => Err(Problem::usage_unavailable(&error.to_string())),
        Ok(Err(_)) => Err(Problem::internal()),
        Err(_) => Err(Problem::usage_unavailable("reading the disk timed out")),
    }
}

/// Show this node's last requested compaction
#[utoipa::path(get, path = "/compact", tag = "cluster",
    responses(
        (status = 200, description = "The compaction's state", body = api::CompactionReport),
        (status = 503, description = "The node is starting"),
    ),
)]
pub(crate) fn compaction(call: &Call<'_>) -> Reply {
    no_parameters(call)?;
    Ok(json_response(&compaction::report(
        call.handle(),
        &store(call)?,
    )))
}

/// Compact this node's store
///
/// Frees deleted and overwritten values, and the removed items of collections. Expired values stay until they are collected (`floor.interval`). It ends
/// this node's snapshots.
#[utoipa::path(post, path = "/compact", tag = "cluster",
    params(("bucket" = Option<String>, Query, description = "Compact only this bucket")),
    responses(
        (status = 202, description = "Started; `GET` shows the state", body = api::Compaction),
        (status = 404, description = "No such bucket"),
        (status = 409, description = "A requested compaction is still running"),
        (status = 503, description = "The node is starting"),
    ),
)]
pub(crate) fn compact(call: &Call<'_>) -> Reply {
    let mut bucket = None;
    query::for_each(
        call.parts.uri.query().unwrap_or(""),
        &["bucket"],
        |_, name| {
            let id = call.view()?.config.bucket(name).map(|bucket| bucket.id);
            bucket = Some(id.ok_or_else(|| call.keys().no_bucket(name))?);
            Ok(())
        },
    )?;
    let store = store(call)?;
    let started = api::Compaction {
        state: api::CompactionState::Running,
        error: None,
        ..compaction::status(call.handle(), &store)
    };
    if !compaction::start(call.handle(), &store, bucket) {
        return Err(Problem::compaction_running());
    }
    Ok(json_status(StatusCode::ACCEPTED, &started))
}

/// Give up the keys that no replica can read
///
/// Each is absent afterwards, or has an older value from a replica that had missed its last write or delete. Their partitions
/// can be read again. A node that has the only copy of damaged keys must get this request itself, and then restarts to heal.
#[utoipa::path(post, path = "/repair/accept-loss", tag = "cluster",
    responses(
        (status = 204, description = "Accepted"),
        (status = 409, description = "No keys are lost, or their replicas are still healing"),
    ),
)]
pub(crate) async fn accept_loss(call: &Call<'_>) -> Reply {
    no_parameters(call)?;
    let accepted = losses::accept(call.handle(), call.requester()).await?;
    accepted.map_err(|refusal| Problem::loss_not_accepted(&refusal))?;
    Ok(no_content())
}

fn store(call: &Call<'_>) -> Result<Store, Refused> {
    let store = storage::store(call.handle());
    store.ok_or_else(|| Problem::not_ready(&NotReady::NoConfig))
}
