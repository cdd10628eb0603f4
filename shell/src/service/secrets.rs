//! Rotates the cluster secret.

use std::time::Duration;

use torc_protocol::cluster_admin::AdminError;
use torc_ring::auth::AuthError;
use torc_ring::secrets::Secrets;
use torc_ring::{Config, Feature, Secret};

use super::config_update::update_extensions_by;
use super::tokens::{TokenError, await_propagation};
use super::{Handle, Requester};

/// Makes a new secret the current one. The members accept it before any of them signs with it.
pub async fn rotate(handle: &Handle, client: Requester) -> Result<(), TokenError> {
    // The thread's generator is a CSPRNG seeded by the operating system.
    let next = Secret(rand::random());
    let accept = |_: &Config, secrets: &mut Secrets| {
        if secrets.accept(&next) {
            return Ok(());
        }
        let detail =
            "too many old secrets are still accepted; first run `torc auth revoke-old-secrets`";
        Err(AuthError::Invalid(detail).into())
    };
    update(handle, client, accept).await?;
    let switch = |config: &Config, secrets: &mut Secrets| {
        secrets.switch(config.signing_secret(), &next, now_ms(handle));
        Ok(())
    };
    update(handle, client, switch).await
}

/// Stops accepting all secrets but the current one. Fails if that is still the first, which the caller means to revoke.
///
/// Without `force`, it also fails until every write that was queued before the rotation has expired. An empty queue
/// would prove nothing, because AMQP does not count the messages that workers hold.
pub async fn revoke_old(handle: &Handle, client: Requester, force: bool) -> Result<(), TokenError> {
    let queue = handle.settings().queue.as_ref().filter(|_| !force);
    let revoke = |_: &Config, secrets: &mut Secrets| {
        if secrets.rotated().is_none() {
            let detail =
                "the cluster secret was never rotated; first run `torc auth rotate-secret`";
            return Err(AuthError::Invalid(detail).into());
        }
        let age = Duration::from_millis(now_ms(handle).saturating_sub(secrets.rotated_ms()));
        if let Some(left) = queue.and_then(|it| it.lifetime.checked_sub(age))
            && !secrets.old().is_empty()
        {
            return Err(TokenError::SecretInUse {
                minutes: left.as_secs() / 60 + 1,
            });
        }
        secrets.revoke_old();
        Ok(())
    };
    update(handle, client, revoke).await
}

fn now_ms(handle: &Handle) -> u64 {
    handle.now().wall.0 / 1_000
}

async fn update(
    handle: &Handle,
    client: Requester,
    edit: impl Fn(&Config, &mut Secrets) -> Result<(), TokenError>,
) -> Result<(), TokenError> {
    let before = update_extensions_by(handle, client, |config, extensions| {
        config
            .require(Feature::SecretRotation)
            .map_err(AdminError::from)?;
        edit(config, &mut extensions.secrets).map(|()| config.version)
    })
    .await?;
    await_propagation(handle, before).await;
    Ok(())
}
