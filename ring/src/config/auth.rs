//! API tokens in the agreed config. Only hashes of their secrets are stored.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::config::extensions::Section;
use crate::config::version::Feature;
use crate::config::{Config, is_bucket_name, is_node_name};

/// Maximum number of tokens.
pub const TOKENS_MAX: usize = 256;
/// Maximum length of a token's key prefix in bytes.
pub const PREFIX_MAX: usize = 256;
/// Maximum length of each list of revoked secrets.
const REVOKED_MAX: usize = 2_048;

/// A token's permissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Read keys.
    Read,
    /// Read and write keys.
    Write,
    /// Everything.
    Admin,
    /// Read metrics and cluster status.
    Metrics,
}

impl Role {
    /// Returns whether this role has the permissions of `other`.
    #[must_use]
    pub fn includes(self, other: Self) -> bool {
        self == other || self == Self::Admin || (self == Self::Write && other == Self::Read)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
            Self::Metrics => "metrics",
        })
    }
}

impl FromStr for Role {
    type Err = AuthError;

    fn from_str(text: &str) -> Result<Self, AuthError> {
        [Self::Read, Self::Write, Self::Admin, Self::Metrics]
            .into_iter()
            .find(|role| role.to_string() == text)
            .ok_or(AuthError::Invalid(
                "the roles are read, write, admin and metrics",
            ))
    }
}

/// The BLAKE3 hash of a token's secret.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretHash(pub [u8; 32]);

impl SecretHash {
    fn fingerprint(&self) -> [u8; 8] {
        std::array::from_fn(|at| self.0[at])
    }
}

impl fmt::Debug for SecretHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretHash(..)")
    }
}

/// A token and its permissions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiToken {
    /// Its name in listings and the audit log.
    pub name: String,
    /// The hash of its secret.
    pub hash: SecretHash,
    /// Its permissions.
    pub role: Role,
    /// The only bucket that it may use.
    pub bucket: Option<String>,
    /// The prefix that its keys must start with.
    pub prefix: Option<String>,
    /// When it expires, in milliseconds since 1970.
    pub expires_ms: Option<u64>,
}

impl ApiToken {
    /// Creates an admin token that never expires.
    #[must_use]
    pub fn admin(name: String, hash: SecretHash) -> Self {
        Self {
            name,
            hash,
            role: Role::Admin,
            bucket: None,
            prefix: None,
            expires_ms: None,
        }
    }

    /// Checks a token's name.
    ///
    /// # Errors
    /// States the rule, without repeating the name: it may be a secret given by mistake.
    pub fn check_name(name: &str) -> Result<(), AuthError> {
        if is_node_name(name) && !name.starts_with('.') {
            return Ok(());
        }
        Err(AuthError::Invalid(
            "a token name must be 1-64 bytes of a-z A-Z 0-9 _ - . and must not start with a dot",
        ))
    }

    /// Returns whether it has expired at that time.
    #[must_use]
    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_ms.is_some_and(|end| end <= now_ms)
    }

    /// Returns whether its scope has `key` and every key that starts with it; without a key, any part of the bucket.
    #[must_use]
    pub fn covers(&self, bucket: &str, key: Option<&[u8]>) -> bool {
        let prefix = self.prefix.as_deref().unwrap_or_default();
        self.bucket.as_ref().is_none_or(|own| own == bucket)
            && key.is_none_or(|key| key.starts_with(prefix.as_bytes()))
    }

    /// Returns whether it is limited to a bucket or prefix.
    #[must_use]
    pub fn is_scoped(&self) -> bool {
        self.bucket.is_some() || self.prefix.is_some()
    }

    fn check(&self) -> Result<(), AuthError> {
        Self::check_name(&self.name)?;
        let bad_prefix = |prefix: &String| !(1..=PREFIX_MAX).contains(&prefix.len());
        let rule = if self.is_scoped() && !matches!(self.role, Role::Read | Role::Write) {
            "only read and write tokens can be limited to a bucket or prefix"
        } else if self
            .bucket
            .as_ref()
            .is_some_and(|name| !is_bucket_name(name))
        {
            "a bucket name must be 1-64 bytes of a-z 0-9 _ -"
        } else if self.prefix.as_ref().is_some_and(bad_prefix) {
            "a token's prefix must be 1-256 bytes"
        } else {
            return Ok(());
        };
        Err(AuthError::Invalid(rule))
    }
}

/// An invalid change to the tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)] // the error messages document the variants
pub enum AuthError {
    #[error("{0}")]
    Invalid(&'static str),
    #[error("a token with this name or secret already exists; revoke it or choose another")]
    Exists,
    #[error("this secret was revoked and cannot be used again")]
    Revoked,
    #[error("no token has this name; `torc token list` shows them")]
    NotFound,
    #[error("the cluster has {TOKENS_MAX} tokens, which is the maximum; revoke unused ones")]
    TooMany,
    #[error("the cluster has issued the maximum of {REVOKED_MAX} admin tokens")]
    TooManyAdmins,
    #[error(
        "authentication needs a valid admin token; first run `torc token create NAME --role admin`"
    )]
    NoAdmin,
}

/// The proof of identity that a request presents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Credential {
    /// The hash of the presented secret, if any.
    pub secret: Option<SecretHash>,
    /// Whether the request's listener requires a token even while the cluster does not.
    pub required: bool,
}

/// Why a credential may not change the config.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)] // the error messages document the variants
pub enum AccessError {
    #[error("a token is required")]
    NoToken,
    #[error("the token is unknown or was revoked")]
    UnknownToken,
    #[error("the token has expired")]
    Expired,
    #[error("the token lacks the `admin` permission")]
    NotAdmin,
}

/// The cluster's tokens, and whether requests need one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Auth {
    enabled: bool,
    tokens: Vec<ApiToken>,
    /// Kept forever, so that a token file left on a node cannot revive its token.
    revoked_admins: Vec<[u8; 8]>,
    /// The most recently revoked secrets of other roles.
    revoked_others: Vec<[u8; 8]>,
}

impl Auth {
    /// Returns the state of a cluster that requires tokens from the start.
    #[must_use]
    pub fn bootstrap(admin: SecretHash) -> Self {
        Self {
            enabled: true,
            tokens: vec![ApiToken::admin("admin".to_owned(), admin)],
            ..Self::default()
        }
    }

    /// Returns whether requests need a token.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// Returns the tokens, oldest first, expired ones included.
    #[must_use]
    pub fn tokens(&self) -> &[ApiToken] {
        &self.tokens
    }

    /// Checks that `credential` may change the config that has these tokens.
    ///
    /// # Errors
    /// When a token is required, and the credential is not that of an unexpired admin token.
    pub fn authorize_admin(&self, credential: Credential, now_ms: u64) -> Result<(), AccessError> {
        if !self.enabled && !credential.required {
            return Ok(());
        }
        let secret = credential.secret.ok_or(AccessError::NoToken)?;
        match self.tokens.iter().find(|token| token.hash == secret) {
            None => Err(AccessError::UnknownToken),
            Some(token) if token.is_expired(now_ms) => Err(AccessError::Expired),
            Some(token) if token.role != Role::Admin => Err(AccessError::NotAdmin),
            Some(_) => Ok(()),
        }
    }

    /// Adds a token. If it exists with the same secret and permissions, only its expiry is updated.
    ///
    /// # Errors
    /// When it is invalid, a duplicate, was revoked, or exceeds a limit.
    pub fn create(&mut self, token: ApiToken) -> Result<(), AuthError> {
        token.check()?;
        let mut revoked = self.revoked_admins.iter().chain(&self.revoked_others);
        if revoked.any(|known| *known == token.hash.fingerprint()) {
            return Err(AuthError::Revoked);
        }
        let mut tokens = self.tokens.iter_mut();
        if let Some(old) = tokens.find(|old| old.name == token.name || old.hash == token.hash) {
            let renewed = ApiToken {
                expires_ms: token.expires_ms,
                ..old.clone()
            };
            if renewed != token {
                return Err(AuthError::Exists);
            }
            *old = renewed;
            return Ok(());
        }
        if self.tokens.len() >= TOKENS_MAX {
            return Err(AuthError::TooMany);
        }
        // Reserves the space to revoke it: revoking must never fail for a limit.
        if token.role == Role::Admin
            && self.revoked_admins.len() + self.admins().count() >= REVOKED_MAX
        {
            return Err(AuthError::TooManyAdmins);
        }
        self.tokens.push(token);
        Ok(())
    }

    /// Revokes a token.
    ///
    /// # Errors
    /// When there is none of that name, or it is the last valid admin token while tokens are required.
    pub fn revoke(&mut self, name: &str, now_ms: u64) -> Result<(), AuthError> {
        let at = self.tokens.iter().position(|token| token.name == name);
        let at = at.ok_or(AuthError::NotFound)?;
        let fingerprint = self.tokens[at].hash.fingerprint();
        if self.tokens[at].role == Role::Admin {
            let remains = |token: &ApiToken| token.name != name && !token.is_expired(now_ms);
            if self.enabled && !self.admins().any(remains) {
                return Err(AuthError::NoAdmin);
            }
            self.revoked_admins.push(fingerprint);
        } else {
            if self.revoked_others.len() >= REVOKED_MAX {
                self.revoked_others.remove(0);
            }
            self.revoked_others.push(fingerprint);
        }
        self.tokens.remove(at);
        Ok(())
    }

    /// Turns enforcement on or off.
    ///
    /// # Errors
    /// When turning it on would lock every operator out.
    pub fn set_enabled(&mut self, enabled: bool, now_ms: u64) -> Result<(), AuthError> {
        if enabled && self.admins().all(|token| token.is_expired(now_ms)) {
            return Err(AuthError::NoAdmin);
        }
        self.enabled = enabled;
        Ok(())
    }

    /// Returns when the last admin token expires, in milliseconds since 1970, if tokens are required and all do.
    #[must_use]
    pub fn lockout_ms(&self) -> Option<u64> {
        let mut ends = self.admins().map(|token| token.expires_ms);
        let last = ends.try_fold(0, |last, end| Some(end?.max(last)));
        last.filter(|_| self.enabled)
    }

    fn admins(&self) -> impl Iterator<Item = &ApiToken> {
        self.tokens.iter().filter(|token| token.role == Role::Admin)
    }
}

impl Section for Auth {
    const FEATURE: Feature = Feature::Tokens;

    fn validate(&self, _config: &Config) -> Result<(), String> {
        let revoked = self.revoked_admins.len().max(self.revoked_others.len());
        if self.tokens.len() > TOKENS_MAX || revoked > REVOKED_MAX {
            return Err("too many tokens".to_owned());
        }
        self.tokens
            .iter()
            .try_for_each(ApiToken::check)
            .map_err(|error| error.to_string())
    }

    fn may_become(&self, next: &Self) -> bool {
        next.revoked_admins.starts_with(&self.revoked_admins)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(number: usize, role: Role) -> ApiToken {
        let hash = SecretHash(std::array::from_fn(|at| number.to_le_bytes()[at % 4]));
        ApiToken {
            role,
            ..ApiToken::admin(format!("t{number}"), hash)
        }
    }

    #[test]
    fn revoked_admin_secret_is_never_evicted() {
        let mut auth = Auth::bootstrap(token(0, Role::Admin).hash);
        assert_eq!(auth.revoke("admin", 0), Err(AuthError::NoAdmin));
        auth.create(token(1, Role::Admin)).unwrap();
        auth.revoke("admin", 0).unwrap();
        for number in 2..REVOKED_MAX + 10 {
            auth.create(token(number, Role::Read)).unwrap();
            auth.revoke(&format!("t{number}"), 0).unwrap();
        }
        assert_eq!(auth.revoked_others.len(), REVOKED_MAX);
        assert_eq!(auth.create(token(0, Role::Admin)), Err(AuthError::Revoked));
        assert!(!auth.may_become(&Auth::default()));
    }

    #[test]
    fn only_a_valid_admin_token_may_change_the_config() {
        let mut auth = Auth::default();
        let mut admin = token(1, Role::Admin);
        admin.expires_ms = Some(10);
        auth.create(admin).unwrap();
        auth.create(token(2, Role::Write)).unwrap();
        let check = |auth: &Auth, number: Option<usize>, required, now_ms| {
            let secret = number.map(|number| token(number, Role::Read).hash);
            auth.authorize_admin(Credential { secret, required }, now_ms)
        };
        assert_eq!(check(&auth, None, false, 0), Ok(()));
        assert_eq!(check(&auth, None, true, 0), Err(AccessError::NoToken));
        auth.set_enabled(true, 0).unwrap();
        for (number, now_ms, expected) in [
            (None, 0, Err(AccessError::NoToken)),
            (Some(1), 9, Ok(())),
            (Some(1), 10, Err(AccessError::Expired)),
            (Some(2), 0, Err(AccessError::NotAdmin)),
            (Some(3), 0, Err(AccessError::UnknownToken)),
        ] {
            assert_eq!(check(&auth, number, false, now_ms), expected);
        }
    }

    #[test]
    fn creating_is_idempotent_but_never_changes_permissions() {
        let mut auth = Auth::default();
        auth.create(token(1, Role::Read)).unwrap();
        auth.create(token(1, Role::Read)).unwrap();
        assert_eq!(auth.create(token(1, Role::Admin)), Err(AuthError::Exists));
        assert_eq!(auth.tokens(), [token(1, Role::Read)]);
    }

    #[test]
    fn enforcement_needs_an_unexpired_unscoped_admin() {
        let mut auth = Auth::default();
        let mut admin = token(1, Role::Admin);
        admin.expires_ms = Some(10);
        auth.create(admin.clone()).unwrap();
        assert_eq!(auth.set_enabled(true, 10), Err(AuthError::NoAdmin));
        assert_eq!(auth.set_enabled(true, 9), Ok(()));
        admin.bucket = Some("default".to_owned());
        assert!(matches!(auth.create(admin), Err(AuthError::Invalid(_))));
    }
}
