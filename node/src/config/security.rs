//! Settings for tokens, TLS, CORS and rate limits.

use std::num::NonZeroU32;
use std::path::PathBuf;

use super::error::SettingsError;
use super::keys::{Key, Kind, optional};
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

pub(super) static KEYS: &[Key] = &[
    optional(
        "tls.cert",
        Kind::Path,
        "\"pki/node-1.pem\"",
        "Certificate chain of the HTTP and Redis listeners, which then serve TLS only. Reloaded when the file changes.",
    ),
    optional(
        "tls.key",
        Kind::Path,
        "\"pki/node-1.key\"",
        "Private key of `tls.cert`.",
    ),
    optional(
        "cors.origins",
        Kind::Origins,
        "[\"https://app.example\"]",
        "Origins whose web pages may use the API; `*` allows all. Default: none.",
    ),
];

impl Settings {
    /// Returns whether the node is set up for a cluster that has tokens, so that it may listen beyond loopback.
    #[must_use]
    pub fn expects_tokens(&self) -> bool {
        self.security.admin_token_file.is_some()
            || (self.security.tls.is_some() && self.start != Start::Bootstrap)
    }
}

impl Layers {
    pub(super) fn security(&self) -> Result<Security, SettingsError> {
        let tls = match (self.optional("tls.cert")?, self.optional("tls.key")?) {
            (Some(cert), Some(key)) => Some(TlsFiles {
                cert: cert.into(),
                key: key.into(),
            }),
            (None, None) => None,
            _ => return Err(SettingsError::IncompleteTls),
        };
        let default_origins = self.flag("legacy_api")?.then(|| vec!["*".to_owned()]);
        Ok(Security {
            admin_token_file: self.optional("admin_token_file")?.map(PathBuf::from),
            tls,
            cors_origins: self
                .list("cors.origins")?
                .or(default_origins)
                .unwrap_or_default(),
            rate: NonZeroU32::new(self.number("limits.rate")? as u32),
            token_rate: NonZeroU32::new(self.number("limits.token_rate")? as u32),
        })
    }

    pub(super) fn side_tls(
        &self,
        flag: &'static str,
        ca: &'static str,
    ) -> Result<SideTls, SettingsError> {
        Ok(match (self.flag(flag)?, self.optional(ca)?) {
            (_, Some(path)) => SideTls::Ca(path.into()),
            (true, None) => SideTls::SystemCas,
            (false, None) => SideTls::Off,
        })
    }
}

/// Returns whether this is `*` or an origin as browsers send it: a scheme and a host, without a path.
pub(super) fn is_origin(text: &str) -> bool {
    let is_name = |part: &str| {
        !part.is_empty()
            && part
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b".-_:[]".contains(&b))
    };
    text == "*"
        || text
            .split_once("://")
            .is_some_and(|(scheme, host)| is_name(scheme) && is_name(host))
}
