//! The token that a client presents and the certificate authorities that it trusts.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use http::HeaderValue;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::connect::HttpConnector;
use rustls::client::WebPkiServerVerifier;
use rustls::crypto::ring::default_provider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig as TlsConfig, ConfigBuilder, RootCertStore, WantsVerifier};

use crate::self_signed::SelfSignedVerifier;

const TOKEN_LEN_MAX: usize = 1_024;
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Why a token or CA cannot be used. No message includes the token.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs)] // the messages document the variants
pub enum CredentialsError {
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("the token file {} is empty", .0.display())]
    EmptyFile(PathBuf),
    #[error("a token must be one word of at most {TOKEN_LEN_MAX} visible ASCII characters")]
    BadToken,
    #[error("{} contains no usable CA certificate in PEM format", .0.display())]
    BadCa(PathBuf),
}

/// Reads a token from a file, without surrounding whitespace.
///
/// # Errors
/// When the file is unreadable or empty, or holds something else.
pub fn read_token(path: &Path) -> Result<String, CredentialsError> {
    let token = String::from_utf8_lossy(&read(path)?).trim().to_owned();
    if token.is_empty() {
        return Err(CredentialsError::EmptyFile(path.to_owned()));
    }
    bearer(&token)?;
    Ok(token)
}

fn read(path: &Path) -> Result<Vec<u8>, CredentialsError> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes))
        .map_err(|source| CredentialsError::Read {
            path: path.to_owned(),
            source,
        })?;
    Ok(bytes)
}

fn bearer(token: &str) -> Result<HeaderValue, CredentialsError> {
    let is_valid =
        (1..=TOKEN_LEN_MAX).contains(&token.len()) && token.bytes().all(|b| b.is_ascii_graphic());
    let header = HeaderValue::try_from(format!("Bearer {token}")).ok();
    let mut header = header
        .filter(|_| is_valid)
        .ok_or(CredentialsError::BadToken)?;
    header.set_sensitive(true);
    Ok(header)
}

/// A token and TLS settings; by default neither.
///
/// Addresses with `https://` use TLS and those with `http://` do not. Bare addresses use it if a CA is set.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    authorization: Option<HeaderValue>,
    tls: Option<Arc<TlsConfig>>,
}

impl Credentials {
    /// Sends this token with every request.
    ///
    /// # Errors
    /// When it is empty, too long or not visible ASCII.
    pub fn with_token(mut self, token: &str) -> Result<Self, CredentialsError> {
        self.authorization = Some(bearer(token.trim())?);
        Ok(self)
    }

    /// Uses TLS and trusts only the CAs and self-signed server certificates in this PEM file.
    ///
    /// # Errors
    /// When the file is unreadable or holds no certificate.
    pub fn with_ca_file(mut self, path: &Path) -> Result<Self, CredentialsError> {
        let pem = read(path)?;
        let trusted = CertificateDer::pem_slice_iter(&pem).map_while(Result::ok);
        let verifier =
            verifier(trusted.collect()).ok_or_else(|| CredentialsError::BadCa(path.to_owned()))?;
        let config = tls_builder()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        self.tls = Some(Arc::new(config.with_no_client_auth()));
        Ok(self)
    }

    /// Uses TLS and trusts the operating system's CAs.
    #[must_use]
    pub fn with_system_cas(mut self) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        self.tls = Some(tls_config(roots));
        self
    }

    /// Turns TLS on or off as the schemes of a cluster's addresses ask. One `https://` turns it on for all.
    #[must_use]
    pub fn for_addresses(mut self, addresses: &[String]) -> Self {
        if addresses
            .iter()
            .all(|address| address.starts_with("http://"))
        {
            self.tls = None;
        } else if self.tls.is_none()
            && addresses
                .iter()
                .any(|address| address.starts_with("https://"))
        {
            return self.with_system_cas();
        }
        self
    }

    /// Returns the value of the `Authorization` header.
    pub fn authorization(&self) -> Option<&HeaderValue> {
        self.authorization.as_ref()
    }

    /// Returns the TLS configuration, if TLS is on.
    pub fn tls(&self) -> Option<Arc<TlsConfig>> {
        self.tls.clone()
    }

    /// Returns `https` if TLS is on, otherwise `http`.
    pub fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// Wraps a hyper connector so that it serves [`Self::scheme`].
    pub fn connector(&self, mut tcp: HttpConnector) -> HttpsConnector<HttpConnector> {
        tcp.enforce_http(false);
        let tls = self
            .tls()
            .unwrap_or_else(|| tls_config(RootCertStore::empty()));
        HttpsConnector::from((tcp, tls))
    }
}

/// Returns `None` if no certificate is usable.
pub(crate) fn verifier(trusted: Vec<CertificateDer<'static>>) -> Option<SelfSignedVerifier> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(trusted.iter().cloned());
    let chains =
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::new(default_provider()));
    Some(SelfSignedVerifier {
        trusted,
        chains: chains.build().ok()?,
    })
}

fn tls_builder() -> ConfigBuilder<TlsConfig, WantsVerifier> {
    TlsConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default TLS versions")
}

fn tls_config(roots: RootCertStore) -> Arc<TlsConfig> {
    let config = tls_builder().with_root_certificates(roots);
    Arc::new(config.with_no_client_auth())
}
