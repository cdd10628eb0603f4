//! Authentication and authorization. Every check is local, so it works without a quorum. The cluster machine
//! checks a config change again, against the config that it changes.

use std::sync::Arc;

use torc_protocol::cluster::Freshness;
use torc_ring::auth::{AccessError, ApiToken, Credential, Role, SecretHash};

use super::Handle;
use crate::runtime::tokens::Grant;

/// The reason that a request is denied.
#[derive(Debug)]
pub(crate) enum Denial {
    NoToken,
    /// Wrong or revoked.
    UnknownToken,
    Expired,
    /// The token lacks this role.
    Role(Role),
    /// The token has this role, but not for these keys.
    Scope(Role, Arc<Grant>),
}

impl From<AccessError> for Denial {
    fn from(error: AccessError) -> Self {
        match error {
            AccessError::NoToken => Self::NoToken,
            AccessError::UnknownToken => Self::UnknownToken,
            AccessError::Expired => Self::Expired,
            AccessError::NotAdmin => Self::Role(Role::Admin),
        }
    }
}

/// The sender of a request.
#[derive(Debug)]
pub(crate) struct Caller {
    /// The hash of the presented secret.
    hash: Option<blake3::Hash>,
    /// Whether the listener requires a token even while the cluster does not.
    exposed: bool,
    pub(crate) enforced: bool,
    /// False while the node has no config, and so cannot know whether tokens are required.
    pub(crate) has_policy: bool,
    /// How far the node could rely on its tokens when it looked this one up.
    pub(crate) freshness: Freshness,
    pub(crate) grant: Option<Arc<Grant>>,
    expired: bool,
}

impl Caller {
    pub(crate) fn new(handle: &Handle, hash: Option<blake3::Hash>, exposed: bool) -> Self {
        let tokens = handle.tokens();
        let grant = hash.and_then(|hash| tokens.grants.get(&hash).cloned());
        let expired = grant.as_ref().is_some_and(|grant| {
            grant.token.expires_ms.is_some() && grant.token.is_expired(handle.now().wall.0 / 1_000)
        });
        Self {
            hash,
            exposed,
            enforced: tokens.enabled || exposed,
            has_policy: tokens.version.is_some(),
            freshness: tokens.freshness,
            grant,
            expired,
        }
    }

    /// Looks the same secret up again, for a request that has been running for a while.
    pub(crate) fn refreshed(&self, handle: &Handle) -> Self {
        Self::new(handle, self.hash, self.exposed)
    }

    /// Returns what the cluster machine needs to authorize a config change.
    pub(crate) fn credential(&self) -> Credential {
        Credential {
            secret: self.hash.map(|hash| SecretHash(hash.into())),
            required: self.exposed,
        }
    }

    /// Returns the presented token if it is valid.
    pub(crate) fn token(&self) -> Option<&ApiToken> {
        self.grant
            .as_ref()
            .filter(|_| !self.expired)
            .map(|grant| &grant.token)
    }

    pub(crate) fn is_scoped(&self) -> bool {
        self.enforced && self.token().is_some_and(ApiToken::is_scoped)
    }

    /// Returns the grant that limits the caller, or `None` if tokens are not required.
    pub(crate) fn authenticate(&self) -> Result<Option<&Arc<Grant>>, Denial> {
        match &self.grant {
            _ if !self.enforced => Ok(None),
            Some(_) if self.expired => Err(Denial::Expired),
            Some(grant) => Ok(Some(grant)),
            None if self.hash.is_some() => Err(Denial::UnknownToken),
            None => Err(Denial::NoToken),
        }
    }

    pub(crate) fn require(&self, role: Role) -> Result<(), Denial> {
        match self.authenticate()? {
            Some(grant) if !grant.token.role.includes(role) => Err(Denial::Role(role)),
            _ => Ok(()),
        }
    }

    /// Requires `role` for a key or prefix; without one, for some part of the bucket.
    pub(crate) fn require_on(
        &self,
        role: Role,
        bucket: &str,
        key: Option<&[u8]>,
    ) -> Result<(), Denial> {
        self.require(role)?;
        match self.authenticate()? {
            Some(grant) if !grant.token.covers(bucket, key) => {
                Err(Denial::Scope(role, Arc::clone(grant)))
            }
            _ => Ok(()),
        }
    }
}
