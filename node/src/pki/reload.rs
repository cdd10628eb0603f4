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

    /// Returns whether none of the trusted CAs has issued `chain`.
    pub(crate) fn distrusts_issuer(&self, chain: &[CertificateDer<'static>]) -> bool {
        let peer = Self {
            chain: chain.to_vec(),
            ..self.clone()
        };
        let unnamed = Path::new("");
        matches!(
            peer.check_as_peers_do(unnamed, unnamed),
            Err(PkiError::OtherCa { .. })
        )
    }
}
