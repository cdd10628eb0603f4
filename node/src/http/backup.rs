//! `POST /backup`.

use hyper::body::Incoming;
use torc_client::api;

use super::Call;
use super::admin::plain;
use super::operate::read;
use super::response::{Reply, no_content};

/// Report a completed backup
///
/// Sets this node's `torc_backup_last_success_timestamp_seconds`. It does not create a backup;
/// `torc backup create` does.
#[utoipa::path(post, path = "/backup", tag = "cluster",
    request_body = api::BackupReport,
    responses((status = 204, description = "Recorded")),
)]
pub(super) async fn report(call: &Call<'_>, body: Incoming) -> Reply {
    let view = plain(call)?;
    let report: api::BackupReport = read(call, body).await?;
    let backups = call.handle().backups();
    backups.record(&view.config, &report.buckets).await;
    Ok(no_content())
}
