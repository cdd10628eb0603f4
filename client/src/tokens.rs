//! Managing tokens and turning authentication on and off.

use http::Method;
use torc_ring::auth::ApiToken;

use crate::api::{AuthStatus, CreatedToken, TokenInfo, TokenRequest, TokenUpdate, Tokens};
use crate::text::encode;
use crate::{Admin, Error};

impl From<&ApiToken> for TokenInfo {
    fn from(token: &ApiToken) -> Self {
        Self {
            name: token.name.clone(),
            role: token.role,
            bucket: token.bucket.clone(),
            prefix: token.prefix.clone(),
            expires_ms: token.expires_ms,
        }
    }
}

impl Admin {
    /// Creates a token and returns its secret.
    ///
    /// # Errors
    /// When the request is refused or no majority is reachable.
    pub async fn create_token(&self, request: &TokenRequest) -> Result<CreatedToken, Error> {
        self.post("/tokens", request).await?.json("a token")
    }

    /// Lists the tokens.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn tokens(&self) -> Result<Tokens, Error> {
        self.get("/tokens".to_owned()).await?.json("the tokens")
    }

    /// Replaces a token's secret, and returns the new one. The token keeps its permissions and its expiry.
    ///
    /// # Errors
    /// Like [`Admin::create_token`].
    pub async fn rotate_token(&self, name: &str) -> Result<CreatedToken, Error> {
        // Nodes of 0.5.0 lack `POST /tokens/{name}/rotate`.
        let target = format!("/tokens/{}", encode(name.as_bytes()));
        let body = serde_json::json!(TokenUpdate::rotation()).to_string();
        let response = self.send(Method::PUT, target, body.into()).await?;
        response.json("a token")
    }

    /// Revokes a token.
    ///
    /// # Errors
    /// Like [`Admin::create_token`].
    pub async fn revoke_token(&self, name: &str) -> Result<(), Error> {
        let target = format!("/tokens/{}", encode(name.as_bytes()));
        self.send(Method::DELETE, target, Vec::new()).await?;
        Ok(())
    }

    /// Returns whether tokens are required, and this client's token.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn auth(&self) -> Result<AuthStatus, Error> {
        self.get("/auth".to_owned())
            .await?
            .json("the authentication status")
    }

    /// Replaces the cluster secret, which signs contexts, change stream cursors and queued writes. The old one stays
    /// accepted until [`Admin::revoke_old_secrets`].
    ///
    /// # Errors
    /// Like [`Admin::create_token`].
    pub async fn rotate_secret(&self) -> Result<(), Error> {
        let target = "/auth/rotate-secret".to_owned();
        self.send(Method::POST, target, Vec::new()).await.map(drop)
    }

    /// Makes the nodes refuse everything that an earlier cluster secret has signed.
    ///
    /// # Errors
    /// Like [`Admin::create_token`], and when the secret was never rotated. Without `force`, also while queued writes
    /// may need an old secret.
    pub async fn revoke_old_secrets(&self, force: bool) -> Result<(), Error> {
        let target = format!("/auth/revoke-old-secrets?force={force}");
        self.send(Method::POST, target, Vec::new()).await.map(drop)
    }

    /// Makes every node require tokens, or stop requiring them.
    ///
    /// # Errors
    /// Like [`Admin::create_token`].
    pub async fn set_auth(&self, enabled: bool) -> Result<(), Error> {
        let target = if enabled {
            "/auth/enable"
        } else {
            "/auth/disable"
        };
        self.send(Method::POST, target.to_owned(), Vec::new())
            .await?;
        Ok(())
    }
}
