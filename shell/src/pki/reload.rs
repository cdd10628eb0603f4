//! Rereads a running node's identity.

use std::path::Path;

use rustls_pki_types::CertificateDer;

use super::files::read_certificates;
use super::{CA_CERTIFICATE, Identity, PkiError, certificate_path};

impl Identity {
    /// Returns the identity in `dir` if its certificates differ from this one's. Never issues one: under a
    /// wrong clock that would overwrite a valid certificate.
    pub(crate) fn reload(&self, dir: &Path) -> Result<Option<Self>, PkiError> {
        if read_certificates(&dir.join(CA_CERTIFICATE))? == self.cas
            && read_certificates(&certificate_path(dir, &self.name))? == self.chain
        {
            return Ok(None);
        }
        Self::read(dir, &self.name).map(Some)
    }

    /// Returns whether `previous` trusted a CA that this identity does not.
    pub(crate) fn drops_ca_of(&self, previous: &Self) -> bool {
        previous.cas.iter().any(|ca| !self.cas.contains(ca))
    }

    /// Returns whether a handshake with `chain` would be accepted now.
    pub(crate) fn trusts(&self, chain: &[CertificateDer<'static>]) -> bool {
        let peer = Self {
            chain: chain.to_vec(),
            ..self.clone()
        };
        let unnamed = Path::new("");
        peer.check_as_peers_do(unnamed, unnamed).is_ok()
    }
}
