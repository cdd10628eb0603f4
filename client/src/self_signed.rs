//! Accepts a server's self-signed certificate if the CA file holds exactly that certificate.
//!
//! `openssl req -x509` marks its certificates as CAs, and webpki refuses a CA as a server's own. Such a certificate needs
//! no chain, but it must be valid now, allow server authentication and name the host. The handshake still proves that
//! the server has its key.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};
use x509_parser::certificate::X509Certificate;

#[derive(Debug)]
pub(crate) struct SelfSignedVerifier {
    /// The certificates of the CA file.
    pub(crate) trusted: Vec<CertificateDer<'static>>,
    /// Verifies all other certificates against them, and all handshake signatures.
    pub(crate) chains: Arc<WebPkiServerVerifier>,
}

fn verify_trusted(
    der: &CertificateDer<'_>,
    certificate: &X509Certificate<'_>,
    host: &ServerName<'_>,
    now: UnixTime,
) -> Result<(), Error> {
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < certificate.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet.into());
    }
    if now > certificate.validity().not_after.timestamp() {
        return Err(CertificateError::Expired.into());
    }
    let malformed = |_| CertificateError::BadEncoding;
    let usage = certificate.extended_key_usage().map_err(malformed)?;
    if usage.is_some_and(|usage| !usage.value.server_auth) {
        return Err(CertificateError::InvalidPurpose.into());
    }
    // This also refuses unknown critical extensions.
    let parsed = ParsedCertificate::try_from(der)?;
    // Without alternative names the common name counts, as in OpenSSL: `-subj /CN=HOST` adds none.
    let names = certificate.subject_alternative_name().map_err(malformed)?;
    let mut common_names = certificate.subject().iter_common_name();
    let is_host = |name: &str| name.eq_ignore_ascii_case(&host.to_str());
    if names.is_none() && common_names.any(|name| name.as_str().is_ok_and(is_host)) {
        return Ok(());
    }
    verify_server_name(&parsed, host)
}

impl ServerCertVerifier for SelfSignedVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.trusted.iter().any(|der| der[..] == end_entity[..])
            && let Ok((_, certificate)) = x509_parser::parse_x509_certificate(end_entity)
            && certificate.subject().as_raw() == certificate.issuer().as_raw()
        {
            verify_trusted(end_entity, &certificate, server_name, now)?;
            return Ok(ServerCertVerified::assertion());
        }
        self.chains
            .verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
        date_time_ymd,
    };

    use super::*;
    use crate::credentials::verifier;

    /// A self-signed CA certificate with the common name `db.test`.
    fn certificate(
        names: &[&str],
        edit: impl FnOnce(&mut CertificateParams),
    ) -> CertificateDer<'static> {
        let names: Vec<_> = names.iter().map(|&name| name.to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
            .distinguished_name
            .push(DnType::CommonName, "db.test");
        edit(&mut params);
        let key = KeyPair::generate().unwrap();
        params.self_signed(&key).unwrap().der().clone()
    }

    fn accepts(trusted: &CertificateDer<'static>, served: &CertificateDer<'_>, host: &str) -> bool {
        let verifier = verifier(vec![trusted.clone()]).unwrap();
        let host = ServerName::try_from(host).unwrap();
        let verified = verifier.verify_server_cert(served, &[], &host, &[], UnixTime::now());
        verified.is_ok()
    }

    #[test]
    fn a_trusted_certificate_must_name_the_host() {
        let named = certificate(&["node.test", "127.0.0.1"], |_| {});
        let unnamed = certificate(&[], |_| {});
        for (served, host, expected) in [
            (&named, "node.test", true),
            (&named, "127.0.0.1", true),
            (&named, "127.0.0.2", false),
            (&named, "db.test", false),
            (&unnamed, "DB.test", true),
            (&unnamed, "node.test", false),
        ] {
            assert_eq!(accepts(served, served, host), expected, "{host}");
        }
    }

    #[test]
    fn a_trusted_certificate_must_be_valid_for_a_server_now() {
        let edits: [fn(&mut CertificateParams); 3] = [
            |params| params.not_after = date_time_ymd(2001, 1, 1),
            |params| params.not_before = date_time_ymd(3001, 1, 1),
            |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth],
        ];
        for edit in edits {
            let served = certificate(&["db.test"], edit);
            assert!(!accepts(&served, &served, "db.test"));
        }
    }

    #[test]
    fn another_certificate_with_the_same_names_is_refused() {
        let trusted = certificate(&["db.test"], |_| {});
        for is_ca in [IsCa::NoCa, IsCa::Ca(BasicConstraints::Unconstrained)] {
            let served = certificate(&["db.test"], |params| params.is_ca = is_ca);
            assert!(!accepts(&trusted, &served, "db.test"));
        }
    }
}
