//! Picks up renewed peer certificates and CAs while the node runs.
//!
//! Invariants: files that are incomplete or invalid never replace a working identity, and no connection
//! outlives the removal of its CA for longer than a handshake may take.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use super::connection::HANDSHAKE_TIME;
use super::{Reason, Transport, TransportError, tls};
use crate::logs::{info, warn};
use crate::pki::Identity;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The identity in use.
pub(super) struct Credentials {
    pub(super) client: quinn::ClientConfig,
    expires: SystemTime,
    /// The error that prevents using the files on disk.
    reload_error: Option<String>,
}

impl Credentials {
    pub(super) fn new(identity: &Identity) -> Result<Self, TransportError> {
        Ok(Self {
            client: tls::client_config(identity, tls::ALPN)?,
            expires: identity.expires(),
            reload_error: None,
        })
    }
}

impl Transport {
    /// Returns when the certificate in use expires.
    #[must_use]
    pub fn certificate_end(&self) -> SystemTime {
        self.0.credentials.lock().expires
    }

    pub(crate) fn certificate_reload_error(&self) -> Option<String> {
        self.0.credentials.lock().reload_error.clone()
    }

    /// Reloads the identity whenever its files in `dir` change, until the transport stops.
    pub(crate) async fn watch_certificates(self, dir: PathBuf) {
        let mut current = self.0.settings.identity.clone();
        // Until then, handshakes that began before a CA was removed may still become connections.
        let mut recheck_until = None;
        while !self.0.state.read().stopped {
            tokio::time::sleep(POLL_INTERVAL).await;
            let (dir, old) = (dir.clone(), current.clone());
            let Ok(reloaded) = tokio::task::spawn_blocking(move || old.reload(&dir)).await else {
                return;
            };
            let result = match reloaded {
                Ok(Some(renewed)) => self.set_identity(&renewed).map(|()| {
                    if renewed.drops_ca_of(&current) {
                        recheck_until = Some(Instant::now() + HANDSHAKE_TIME + POLL_INTERVAL);
                    }
                    current = renewed;
                }),
                Ok(None) => Ok(()),
                Err(error) => Err(error.into()),
            };
            if let Some(until) = recheck_until {
                recheck_until = (Instant::now() < until).then_some(until);
                self.close_untrusted(&current);
            }
            let error = result.err().map(|error| error.to_string());
            if error.is_some() && error != self.certificate_reload_error() {
                warn!(
                    error,
                    "failed to reload peer certificates; keeping the previous ones"
                );
            }
            self.0.credentials.lock().reload_error = error;
        }
    }

    /// Uses `identity` for new connections.
    fn set_identity(&self, identity: &Identity) -> Result<(), TransportError> {
        let server = tls::server_config(identity, tls::ALPN)?;
        *self.0.credentials.lock() = Credentials::new(identity)?;
        let state = self.0.state.read();
        if !state.stopped {
            self.0.endpoint.set_server_config(Some(server));
        }
        info!("reloaded peer certificates");
        Ok(())
    }

    /// Closes the connections that `identity` would not accept now.
    fn close_untrusted(&self, identity: &Identity) {
        let state = self.0.state.read();
        let links: Vec<_> = state.peers.values().flat_map(|peer| peer.links()).collect();
        drop(state);
        for link in links {
            if !tls::peer_chain(&link.connection).is_some_and(|chain| identity.trusts(&chain)) {
                link.close(Reason::Replaced, "the CA has changed");
            }
        }
    }
}
