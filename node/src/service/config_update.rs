//! Read-modify-write of the config's extension sections.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use torc_protocol::cluster_admin::{AdminError, AdminReply, AdminRequest};
use torc_ring::auth::Credential;
use torc_ring::{Config, Extensions};

use super::Handle;

/// Conflicts with other config changes are retried for this long.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(5);

/// Pauses for a random time, so that competing changes do not collide again.
pub(super) async fn back_off() {
    sleep(Duration::from_millis(rand::random_range(20..100))).await;
}

/// Applies `edit` to the newest config's extensions and returns its result once a majority has stored the
/// change. `edit` runs again when another change was decided first. The change is the node's own: no token
/// is checked.
///
/// # Errors
/// The error of `edit`, or the reason why the change was not agreed.
pub async fn update_extensions<T, E: From<AdminError>>(
    handle: &Handle,
    edit: impl FnMut(&Config, &mut Extensions) -> Result<T, E>,
) -> Result<T, E> {
    update_extensions_by(handle, None, edit).await
}

/// Like [`update_extensions`]. With a `client`, each attempt is authorized against the config that it edits.
pub(super) async fn update_extensions_by<T, E: From<AdminError>>(
    handle: &Handle,
    client: Option<Credential>,
    mut edit: impl FnMut(&Config, &mut Extensions) -> Result<T, E>,
) -> Result<T, E> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        let AdminReply::Status(status) = handle.admin(AdminRequest::Status.by(client)).await?
        else {
            return Err(AdminError::NotServing.into());
        };
        let mut extensions = Box::new(status.config.extensions.clone());
        let result = edit(&status.config, &mut extensions)?;
        let version = status.config.version;
        let request = AdminRequest::SetExtensions {
            version,
            extensions,
        };
        match handle.admin(request.by(client)).await {
            Ok(_) => return Ok(result),
            Err(AdminError::Moved { .. } | AdminError::Overtaken { .. } | AdminError::Busy(_))
                if Instant::now() < deadline => {}
            Err(error) => return Err(error.into()),
        }
        back_off().await;
    }
}
