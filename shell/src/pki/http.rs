//! Certificates for the HTTP listeners.

use std::net::IpAddr;
use std::path::Path;
use std::time::SystemTime;

use rcgen::SanType;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{DnsName, PrivateKeyDer};
use x509_parser::extensions::GeneralName;
use x509_parser::time::ASN1Time;

use super::files::{lock, read_certificate, read_certificates, read_file};
use super::{Issued, PEER_DNS_NAME, PkiError, check_name, expiry, issue_locked, provider};
use crate::config::TlsFiles;

/// Issues a node's certificate that is also valid for these DNS names and IP addresses, so that it can serve
/// HTTPS. With no hosts, it keeps those of the certificate that it replaces.
///
/// # Errors
/// As [`issue`](super::issue), and when a host is invalid.
pub fn issue_for_hosts(dir: &Path, name: &str, hosts: &[String]) -> Result<Issued, PkiError> {
    check_name(name)?;
    let hosts = hosts
        .iter()
        .map(|host| parse_host(host))
        .collect::<Result<_, _>>()?;
    let _lock = lock(dir)?;
    issue_locked(dir, name, hosts)
}

fn parse_host(host: &str) -> Result<SanType, PkiError> {
    if let Ok(ip) = host.parse() {
        return Ok(SanType::IpAddress(ip));
    }
    DnsName::try_from(host.strip_prefix("*.").unwrap_or(host)).map_err(|_| PkiError::BadHost {
        host: host.to_owned(),
    })?;
    Ok(SanType::DnsName(host.try_into()?))
}

/// Returns the hosts that were added to the certificate in this file.
pub(super) fn hosts_of(path: &Path) -> Option<Vec<SanType>> {
    let certificate = read_certificate(path).ok()?;
    let (_, parsed) = x509_parser::parse_x509_certificate(&certificate).ok()?;
    let names = &parsed.subject_alternative_name().ok()??.value.general_names;
    let hosts = names.iter().filter_map(|name| match *name {
        GeneralName::DNSName(host) if host != PEER_DNS_NAME => parse_host(host).ok(),
        GeneralName::IPAddress(bytes) => <[u8; 4]>::try_from(bytes)
            .map(IpAddr::from)
            .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
            .ok()
            .map(SanType::IpAddress),
        _ => None,
    });
    Some(hosts.collect())
}

/// Reads a certificate that is valid now and the key that belongs to it; also returns when it expires.
#[doc(hidden)]
pub fn read_server_key(files: &TlsFiles) -> Result<(CertifiedKey, SystemTime), PkiError> {
    let malformed = |what, path: &Path| PkiError::Malformed {
        what,
        path: path.to_owned(),
    };
    let path = files.cert.clone();
    let chain = read_certificates(&path)?;
    let (_, leaf) = x509_parser::parse_x509_certificate(&chain[0])
        .map_err(|_| malformed("certificate", &path))?;
    if leaf.validity().not_before > ASN1Time::now() {
        return Err(PkiError::NotYetValid { path });
    }
    let Some(expires) = expiry(&chain[0]).filter(|end| *end > SystemTime::now()) else {
        return Err(PkiError::Expired { path });
    };
    let key = PrivateKeyDer::from_pem_slice(&read_file(&files.key)?)
        .map_err(|_| malformed("private key", &files.key))?;
    match CertifiedKey::from_der(chain, key, &provider()) {
        Ok(certified) => Ok((certified, expires)),
        Err(rustls::Error::InconsistentKeys(_)) => Err(PkiError::KeyMismatch {
            certificate: path,
            key: files.key.clone(),
        }),
        Err(error) => Err(error.into()),
    }
}
