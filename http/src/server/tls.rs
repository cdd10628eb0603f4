//! TLS for both listeners. The certificate is reloaded when its files change.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::RwLock;
use rustls::ServerConfig;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;
use torc_shell::config::TlsFiles;
use torc_shell::logs::{info, warn};
use torc_shell::pki::{self, PkiError};
use torc_shell::service::Handle;
use torc_shell::status::HttpsCertificate;

/// The released name in log lines and `TORC_LOG` filters.
const LOG_TARGET: &str = "torc_node::http::tls";

const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// A warning that still applies is repeated this often.
const WARNING_INTERVAL: Duration = Duration::from_secs(3_600);

#[derive(Debug)]
struct Current(RwLock<Arc<CertifiedKey>>);

impl ResolvesServerCert for Current {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0.read()))
    }
}

#[derive(Debug)]
pub(super) struct Tls {
    files: TlsFiles,
    current: Arc<Current>,
    /// When the current certificate expires.
    expires: SystemTime,
    config: Arc<ServerConfig>,
}

impl Tls {
    pub(super) fn load(files: TlsFiles) -> Result<Self, PkiError> {
        let (key, expires) = pki::read_server_key(&files)?;
        let current = Arc::new(Current(RwLock::new(Arc::new(key))));
        let mut config = ServerConfig::builder_with_provider(pki::provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(current.clone());
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        config.ignore_client_order = true;
        Ok(Self {
            files,
            current,
            expires,
            config: Arc::new(config),
        })
    }

    pub(super) fn acceptor(&self) -> TlsAcceptor {
        Arc::clone(&self.config).into()
    }

    /// Returns an acceptor with the same certificate for another protocol than HTTP.
    pub(super) fn acceptor_without_alpn(&self) -> TlsAcceptor {
        let mut config = ServerConfig::clone(&self.config);
        config.alpn_protocols.clear();
        Arc::new(config).into()
    }

    /// Rereads the files until it is cancelled, and keeps the node's state up to date. Open connections
    /// are not affected, and unusable files are ignored.
    pub(super) async fn reload(mut self, handle: Handle) {
        let mut warned: Option<(String, Instant)> = None;
        let mut reload_error = None;
        loop {
            let certificate = HttpsCertificate {
                expires: self.expires,
                reload_error: reload_error.take(),
            };
            handle.update_state(|state| state.https_certificate = Some(certificate));
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let files = self.files.clone();
            let warning =
                match tokio::task::spawn_blocking(move || pki::read_server_key(&files)).await {
                    Ok(Ok((key, expires))) => {
                        let expires_at = humantime::format_rfc3339_seconds(expires);
                        if key.cert != self.current.0.read().cert {
                            *self.current.0.write() = Arc::new(key);
                            self.expires = expires;
                            info!(target: LOG_TARGET, %expires_at, "reloaded the TLS certificate");
                        }
                        if expires > SystemTime::now() + pki::RENEW_BEFORE {
                            warned = None;
                            continue;
                        }
                        format!("the TLS certificate expires at {expires_at}; renew it")
                    }
                    Ok(Err(error)) => {
                        // The expiry of the certificate in use has its own finding.
                        let is_expiry = matches!(error, PkiError::Expired { .. })
                            && self.expires <= SystemTime::now();
                        reload_error = (!is_expiry).then(|| error.to_string());
                        format!("keeping the previous TLS certificate: {error}")
                    }
                    Err(_) => return,
                };
            if warned
                .as_ref()
                .is_none_or(|(last, at)| *last != warning || at.elapsed() > WARNING_INTERVAL)
            {
                warn!(target: LOG_TARGET, "{warning}");
                warned = Some((warning, Instant::now()));
            }
        }
    }
}
