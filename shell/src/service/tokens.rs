//! Changes to the cluster's tokens. Each needs a majority.

use std::path::Path;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use torc_client::api::{CreatedToken, TokenRequest, TokenSecret, TokenUpdate, UpdatedToken};
use torc_protocol::cluster_admin::AdminError;
use torc_ring::auth::{ApiToken, Auth, AuthError, SecretHash};
use torc_ring::{ConfigVersion, Feature};

use super::config_update::update_extensions_by;
use super::{Handle, Requester, admin};
use crate::config::parse_duration;
use crate::error::NodeError;
use crate::logs::{info, warn};

/// Generated secrets start with this, so that secret scanners can recognize them.
pub const SECRET_PREFIX: &str = "torc_";
/// Maximum wait for live members to learn of a change.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    #[error(transparent)]
    Auth(#[from] AuthError),
    #[error(transparent)]
    Admin(#[from] AdminError),
    #[error(
        "acknowledged writes in the queue may need an old secret for another {minutes} min (`queue.lifetime`); \
         try again then, or fail any such writes with --force (`force=true`)"
    )]
    SecretInUse { minutes: u64 },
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
pub async fn update<T>(
    handle: &Handle,
    client: Requester,
    edit: impl Fn(&mut Auth, u64) -> Result<T, AuthError>,
) -> Result<T, TokenError> {
    let (result, before) = update_extensions_by(handle, client, |config, extensions| {
        config.require(Feature::Tokens).map_err(AdminError::from)?;
        let result = edit(&mut extensions.auth, handle.now().wall.0 / 1_000)?;
        Ok::<_, TokenError>((result, config.version))
    })
    .await?;
    await_propagation(handle, before).await;
    Ok(result)
}

/// Waits briefly until all live members have a config that is newer than `before`, and this node has applied it.
pub(super) async fn await_propagation(handle: &Handle, before: ConfigVersion) {
    let propagated = async {
        while let Ok(status) = admin::status(handle).await {
            let dead = handle.state().dead;
            let is_applied = handle.view().is_some_and(|it| it.config.version > before);
            if is_applied
                && status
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
}

/// Returns the end of a lifetime that starts now, in milliseconds since 1970.
fn expiry(handle: &Handle, lifetime: Option<&str>) -> Result<Option<u64>, AuthError> {
    let Some(text) = lifetime else {
        return Ok(None);
    };
    let lifetime = parse_duration(text)
        .filter(|time| (1..=3_650 * 86_400_000).contains(&time.as_millis()))
        .ok_or(AuthError::Invalid(
            "`expires` must be a duration of at most 3650d, such as 12h or 90d",
        ))?;
    let now_ms = handle.now().wall.0 / 1_000;
    Ok(Some(now_ms + lifetime.as_millis() as u64))
}

/// The thread's generator is a CSPRNG seeded by the operating system.
fn generate_secret() -> TokenSecret {
    let random = blake3::Hash::from_bytes(rand::random());
    TokenSecret(format!("{SECRET_PREFIX}{random}"))
}

pub async fn create(
    handle: &Handle,
    client: Requester,
    request: TokenRequest,
) -> Result<CreatedToken, TokenError> {
    let secret = request.secret.unwrap_or_else(generate_secret);
    let token = ApiToken {
        name: request.name,
        hash: hash(&secret.0)?,
        role: request.role,
        bucket: request.bucket,
        prefix: request.prefix,
        expires_ms: expiry(handle, request.expires.as_deref())?,
    };
    update(handle, client, |auth, _| auth.create(token.clone())).await?;
    Ok(CreatedToken {
        token: secret,
        info: (&token).into(),
    })
}

/// Changes a token in one config change. A secret's permissions never change, so that a leaked secret cannot gain
/// any, and narrower ones also end its requests in flight: new permissions come with a new secret.
pub async fn change(
    handle: &Handle,
    client: Requester,
    name: &str,
    request: TokenUpdate,
) -> Result<UpdatedToken, TokenError> {
    let expires = request.expires.as_ref();
    let expires_ms = expires.map(|text| expiry(handle, text.as_deref()));
    let expires_ms = expires_ms.transpose()?;
    let secret = generate_secret();
    let edit = |auth: &mut Auth, now_ms| {
        let old = auth.tokens().iter().find(|token| token.name == name);
        let old = old.ok_or(AuthError::NotFound)?.clone();
        let mut token = ApiToken {
            role: request.role.unwrap_or(old.role),
            bucket: request.bucket.as_ref().unwrap_or(&old.bucket).clone(),
            prefix: request.prefix.as_ref().unwrap_or(&old.prefix).clone(),
            ..old.clone()
        };
        let rotates = request.rotate || token != old;
        token.expires_ms = expires_ms.unwrap_or(old.expires_ms);
        // The last admin token may be replaced by another, so the check for a lockout comes last.
        let is_enabled = auth.is_enabled();
        auth.set_enabled(false, now_ms)?;
        if rotates {
            auth.revoke(name, now_ms)?;
            token.hash = hash(&secret.0)?;
        }
        auth.create(token.clone())?;
        auth.set_enabled(is_enabled, now_ms)?;
        let secret = rotates.then(|| secret.clone());
        Ok(UpdatedToken::new((&token).into(), secret))
    };
    update(handle, client, edit).await
}

/// Returns the sorted names of the unexpired tokens that are limited to a bucket of this name.
pub fn limited_to(handle: &Handle, bucket: &str) -> Vec<String> {
    let (index, now_ms) = (
        handle.keys().runtime().tokens(),
        handle.now().wall.0 / 1_000,
    );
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
        match update(&handle, Requester::default(), add).await {
            Ok(name) => {
                info!(target: "audit", token = "-", action = "--admin-token-file", subject = name, source = "local", outcome = "ok", "audit");
            }
            Err(TokenError::Auth(AuthError::Exists)) => {}
            Err(TokenError::Auth(error)) => warn!(%error, "ignoring the admin token file"),
            Err(error) => {
                if !std::mem::replace(&mut warned, true) {
                    warn!(%error, "cannot register the admin token yet; retrying");
                }
                sleep(Duration::from_secs(1)).await;
                continue;
            }
        }
        if !handle.keys().runtime().tokens().enabled {
            warn!("authentication is disabled; enable it with `torc auth enable`");
        }
        return;
    }
}
