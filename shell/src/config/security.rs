//! Settings for tokens, TLS, CORS and rate limits.

use std::num::NonZeroU32;
use std::path::PathBuf;

use super::error::SettingsError;
use super::keys::{self, Key, OptionalKey};
use super::layers::Layers;
use super::{Settings, Start};

/// Protection of the HTTP listeners.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Security {
    /// File with the secret of an admin token.
    pub admin_token_file: Option<PathBuf>,
    /// The listeners' certificate; without one they serve plain HTTP.
    pub tls: Option<TlsFiles>,
    /// Origins whose pages may use the API; `*` allows all.
    pub cors_origins: Vec<String>,
    /// Maximum key requests per second on this node.
    pub rate: Option<NonZeroU32>,
    /// Maximum key requests per second for each token on this node.
    pub token_rate: Option<NonZeroU32>,
}

/// A certificate and its key, in PEM files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificate chain, leaf first.
    pub cert: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

/// How the connection to a side service is protected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SideTls {
    /// Plain TCP.
    Off,
    /// TLS, verified by the operating system's CAs.
    SystemCas,
    /// TLS, verified by the CAs in this PEM file.
    Ca(PathBuf),
}

impl Settings {
    /// Returns whether the node is set up for a cluster that has tokens, so that it may listen beyond loopback.
    #[must_use]
    pub fn expects_tokens(&self) -> bool {
        self.security.admin_token_file.is_some()
            || (self.security.tls.is_some()
                && !matches!(self.start, Start::Bootstrap | Start::SingleNode))
    }
}

impl Layers {
    pub(super) fn security(&self) -> Result<Security, SettingsError> {
        let tls = match (
            self.optional(&keys::TLS_CERT)?,
            self.optional(&keys::TLS_KEY)?,
        ) {
            (Some(cert), Some(key)) => Some(TlsFiles { cert, key }),
            (None, None) => None,
            _ => return Err(SettingsError::IncompleteTls),
        };
        let default_origins = self.get(&keys::LEGACY_API)?.then(|| vec!["*".to_owned()]);
        Ok(Security {
            admin_token_file: self.optional(&keys::ADMIN_TOKEN_FILE)?,
            tls,
            cors_origins: self
                .optional(&keys::CORS_ORIGINS)?
                .or(default_origins)
                .unwrap_or_default(),
            rate: NonZeroU32::new(self.get(&keys::LIMITS_RATE)?),
            token_rate: NonZeroU32::new(self.get(&keys::LIMITS_TOKEN_RATE)?),
        })
    }

    pub(super) fn side_tls(
        &self,
        flag: &Key<bool>,
        ca: &OptionalKey<PathBuf>,
    ) -> Result<SideTls, SettingsError> {
        Ok(match (self.get(flag)?, self.optional(ca)?) {
            (_, Some(path)) => SideTls::Ca(path),
            (true, None) => SideTls::SystemCas,
            (false, None) => SideTls::Off,
        })
    }
}
