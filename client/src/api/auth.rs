//! Tokens and authentication.

use serde::{Deserialize, Serialize};
pub use torc_ring::auth::Role;
use utoipa::ToSchema;

use super::buckets::nullable;

/// A token's secret. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenSecret(pub String);

impl std::fmt::Debug for TokenSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TokenSecret(..)")
    }
}

/// A token to create.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenRequest {
    /// Its name in listings and the audit log.
    pub name: String,
    /// Its role.
    #[schema(value_type = String, pattern = "^(read|write|admin|metrics)$")]
    pub role: Role,
    /// Limit it to this bucket.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bucket: Option<String>,
    /// Limit it to keys with this prefix.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// Its lifetime, such as `90d`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires: Option<String>,
    /// Register this secret instead of generating one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret: Option<TokenSecret>,
}

/// Changes to a token. Omitted fields keep their value, and `null` removes a limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
#[allow(clippy::option_option, reason = "`null` differs from an omitted field")]
pub struct TokenUpdate {
    /// Its role.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, pattern = "^(read|write|admin|metrics)$")]
    pub role: Option<Role>,
    /// Limit it to this bucket.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "nullable")]
    #[schema(value_type = Option<String>)]
    pub bucket: Option<Option<String>>,
    /// Limit it to keys with this prefix.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "nullable")]
    #[schema(value_type = Option<String>)]
    pub prefix: Option<Option<String>>,
    /// Its lifetime from now, such as `90d`.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "nullable")]
    #[schema(value_type = Option<String>)]
    pub expires: Option<Option<String>>,
    /// Replace its secret even if its permissions stay the same.
    pub rotate: bool,
}

impl TokenUpdate {
    /// Returns the change that replaces the secret, and nothing else.
    #[must_use]
    pub fn rotation() -> Self {
        Self {
            rotate: true,
            ..Self::default()
        }
    }
}

/// A changed token.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct UpdatedToken {
    /// Its new secret, which cannot be shown again; null if the old one stays valid.
    pub token: Option<TokenSecret>,
    /// Its name and permissions.
    #[serde(flatten)]
    pub info: TokenInfo,
}

impl UpdatedToken {
    /// Combines a token and its new secret, if it has one.
    #[must_use]
    pub fn new(info: TokenInfo, token: Option<TokenSecret>) -> Self {
        Self { token, info }
    }
}

/// A token without its secret.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct TokenInfo {
    /// Its name.
    pub name: String,
    /// Its role.
    #[schema(value_type = String, pattern = "^(read|write|admin|metrics)$")]
    pub role: Role,
    /// The only bucket that it may use.
    pub bucket: Option<String>,
    /// The only key prefix that it may use.
    pub prefix: Option<String>,
    /// When it expires, in milliseconds since 1970.
    pub expires_ms: Option<u64>,
}

/// A new token.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct CreatedToken {
    /// Its secret, which cannot be shown again.
    pub token: TokenSecret,
    /// Its name and permissions.
    #[serde(flatten)]
    pub info: TokenInfo,
}

/// All tokens.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Tokens {
    /// The tokens, oldest first.
    pub tokens: Vec<TokenInfo>,
}

/// Whether tokens are required, and who the caller is.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct AuthStatus {
    /// Whether requests need a token.
    pub enabled: bool,
    /// The request's token, if it is valid.
    pub token: Option<TokenInfo>,
}
