//! Read-modify-write of the config's extension sections.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use torc_protocol::cluster_admin::{AdminError, AdminReply, AdminRequest};
use torc_ring::{Config, Extensions};

use super::Handle;

/// Conflicts with other config changes are retried for this long.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);

/// Applies `edit` to the newest config's extensions and returns its result once a majority has stored the
/// change. `edit` runs again when another change was decided first.
///
/// # Errors
/// The error of `edit`, or the reason why the change was not agreed.
pub async fn update_extensions<T, E: From<AdminError>>(
    handle: &Handle,
    mut edit: impl FnMut(&Config, &mut Extensions) -> Result<T, E>,
) -> Result<T, E> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        let AdminReply::Status(status) = handle.admin(AdminRequest::Status).await? else {
            return Err(AdminError::NotServing.into());
        };
        let mut extensions = Box::new(status.config.extensions.clone());
        let result = edit(&status.config, &mut extensions)?;
        let version = status.config.version;
        match handle
            .admin(AdminRequest::SetExtensions {
                version,
                extensions,
            })
            .await
        {
            Ok(_) => return Ok(result),
            Err(AdminError::Moved { .. } | AdminError::Overtaken { .. } | AdminError::Busy(_))
                if Instant::now() < deadline => {}
            Err(error) => return Err(error.into()),
        }
        sleep(Duration::from_millis(rand::random_range(20..100))).await;
    }
}
