//! Changes to the cluster's tokens. Each needs a majority.

use std::path::Path;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use torc_client::api::{CreatedToken, TokenRequest, TokenSecret};
use torc_protocol::cluster_admin::AdminError;
use torc_ring::Feature;
use torc_ring::auth::{ApiToken, Auth, AuthError, Credential, SecretHash};
use tracing::{info, warn};

use super::config_update::update_extensions_by;
use super::{Handle, admin};
use crate::config::parse_duration;
use crate::error::NodeError;

/// Generated secrets start with this, so that secret scanners can recognize them.
pub(crate) const SECRET_PREFIX: &str = "torc_";
/// Maximum wait for live members to learn of a change.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub(crate) enum TokenError {
    #[error(transparent)]
    Auth(#[from] AuthError),
    #[error(transparent)]
    Admin(#[from] AdminError),
}

fn hash(secret: &str) -> Result<SecretHash, AuthError> {
    if (16..=1_024).contains(&secret.len()) && secret.bytes().all(|b| b.is_ascii_graphic()) {
        return Ok(SecretHash(blake3::hash(secret.as_bytes()).into()));
    }
    Err(AuthError::Invalid(
        "a token must be 16 to 1024 visible ASCII characters; generate one with `openssl rand -hex 32`",
    ))
}

pub(crate) fn read_admin_token(path: &Path) -> Result<SecretHash, NodeError> {
    let secret =
        torc_client::read_token(path).map_err(|error| NodeError::AdminToken(error.to_string()))?;
    hash(&secret).map_err(|error| NodeError::AdminToken(error.to_string()))
}

/// Commits an edit, which gets the time in milliseconds. Waits briefly for all live members to learn of it.
pub(crate) async fn update<T>(
    handle: &Handle,
    client: Credential,
    edit: impl Fn(&mut Auth, u64) -> Result<T, AuthError>,
) -> Result<T, TokenError> {
    update_by(handle, Some(client), edit).await
}

async fn update_by<T>(
    handle: &Handle,
    client: Option<Credential>,
    edit: impl Fn(&mut Auth, u64) -> Result<T, AuthError>,
) -> Result<T, TokenError> {
    let (result, before) = update_extensions_by(handle, client, |config, extensions| {
        config.require(Feature::Tokens).map_err(AdminError::from)?;
        let result = edit(&mut extensions.auth, handle.now().wall.0 / 1_000)?;
        Ok::<_, TokenError>((result, config.version))
    })
    .await?;
    let propagated = async {
        while let Ok(status) = admin::status(handle).await {
            let dead = handle.state().dead;
            if status
                .nodes
                .iter()
                .all(|node| node.version > before || dead.contains(&node.member.id))
            {
                break;
            }
            sleep(Duration::from_millis(20)).await;
        }
    };
    let _ = timeout(PROPAGATION_TIMEOUT, propagated).await;
    Ok(result)
}

pub(crate) async fn create(
    handle: &Handle,
    client: Credential,
    request: TokenRequest,
) -> Result<CreatedToken, TokenError> {
    let expiry = |text: &str| {
        let lifetime = parse_duration(text)
            .filter(|time| (1..=3_650 * 86_400_000).contains(&time.as_millis()));
        let lifetime = lifetime.ok_or(AuthError::Invalid(
            "`expires` must be a duration of at most 3650d, such as 12h or 90d",
        ));
        lifetime.map(|time| handle.now().wall.0 / 1_000 + time.as_millis() as u64)
    };
    // The thread's generator is a CSPRNG seeded by the operating system.
    let generate = || {
        TokenSecret(format!(
            "{SECRET_PREFIX}{}",
            blake3::Hash::from_bytes(rand::random())
        ))
    };
    let secret = request.secret.unwrap_or_else(generate);
    let token = ApiToken {
        name: request.name,
        hash: hash(&secret.0)?,
        role: request.role,
        bucket: request.bucket,
        prefix: request.prefix,
        expires_ms: request.expires.as_deref().map(expiry).transpose()?,
    };
    update(handle, client, |auth, _| auth.create(token.clone())).await?;
    Ok(CreatedToken {
        token: secret,
        info: (&token).into(),
    })
}

/// Returns the sorted names of the unexpired tokens that are limited to a bucket of this name.
pub(crate) fn limited_to(handle: &Handle, bucket: &str) -> Vec<String> {
    let (index, now_ms) = (handle.tokens(), handle.now().wall.0 / 1_000);
    let tokens = index.grants.values().map(|grant| &grant.token);
    let mut names: Vec<String> = tokens
        .filter(|token| token.bucket.as_deref() == Some(bucket) && !token.is_expired(now_ms))
        .map(|token| token.name.clone())
        .collect();
    names.sort();
    names
}

/// Adds the token of `--admin-token-file` unless the cluster has it or has revoked it. Retries until the node stops.
pub(crate) async fn register_admin(handle: Handle, hash: SecretHash) {
    let add = |auth: &mut Auth, _| {
        let (mut name, mut number) = ("admin".to_owned(), 1);
        while auth.tokens().iter().any(|token| token.name == name) {
            number += 1;
            name = format!("admin-{number}");
        }
        auth.create(ApiToken::admin(name.clone(), hash))?;
        Ok(name)
    };
    let mut warned = false;
    while !handle.state().stopping {
        if handle.ready().is_err() {
            sleep(Duration::from_millis(50)).await;
            continue;
        }
        match update_by(&handle, None, add).await {
            Ok(name) => {
                info!(target: "audit", token = "-", action = "--admin-token-file", subject = name, source = "local", outcome = "ok", "audit");
            }
            Err(TokenError::Auth(AuthError::Exists)) => {}
            Err(TokenError::Auth(error)) => warn!(%error, "ignoring the admin token file"),
            Err(TokenError::Admin(error)) => {
                if !std::mem::replace(&mut warned, true) {
                    warn!(%error, "cannot register the admin token yet; retrying");
                }
                sleep(Duration::from_secs(1)).await;
                continue;
            }
        }
        if !handle.tokens().enabled {
            warn!("authentication is disabled; enable it with `torc auth enable`");
        }
        return;
    }
}
