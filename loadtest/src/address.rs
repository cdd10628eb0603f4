//! Checks target addresses. Load goes only to this machine, unless the caller allows remote hosts.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _, UdpSocket};

use crate::error::Error;

/// A checked address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// `host:port`, as it was given.
    pub text: String,
    /// The resolved address.
    pub socket: SocketAddr,
}

impl Address {
    /// Parses and resolves `host:port`, or an `http://` or `https://` URL with an optional port.
    ///
    /// # Errors
    /// When the address is invalid, cannot be resolved, or is remote and `allow_remote` is not set.
    pub fn check(given: &str, allow_remote: bool) -> Result<Self, Error> {
        let bad = || Error::BadAddress {
            given: given.chars().take(200).collect(),
        };
        let text = given.trim();
        let url = [("http://", 80), ("https://", 443)]
            .into_iter()
            .find_map(|(scheme, port)| Some((text.strip_prefix(scheme)?, port)));
        let text = url.map_or(text, |(rest, _)| rest);
        let text = text.strip_suffix('/').unwrap_or(text);
        let text = &match url {
            Some((_, port)) if text.ends_with(']') || !text.contains(':') => {
                format!("{text}:{port}")
            }
            _ => text.to_owned(),
        };
        let is_plain = |c: char| c.is_ascii_alphanumeric() || ".:-_[]".contains(c);
        let (host, port) = text.rsplit_once(':').ok_or_else(bad)?;
        let is_valid_port = port.parse::<u16>().is_ok_and(|port| port > 0);
        if host.is_empty() || !is_valid_port || !text.chars().all(is_plain) {
            return Err(bad());
        }
        let found: Vec<SocketAddr> = text
            .to_socket_addrs()
            .map_err(|source| Error::LookUp {
                address: text.clone(),
                source,
            })?
            .collect();
        let socket = *found.first().ok_or_else(bad)?;
        if let Some(remote) = found.iter().find(|found| !is_local(found.ip()))
            && !allow_remote
        {
            return Err(Error::Remote {
                address: text.clone(),
                ip: remote.ip(),
            });
        }
        Ok(Self {
            text: text.clone(),
            socket,
        })
    }
}

/// Returns whether an address belongs to this machine. Only such addresses can be bound.
fn is_local(ip: IpAddr) -> bool {
    ip.is_loopback() || UdpSocket::bind((ip, 0)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_addresses_are_allowed() {
        for local in [
            "127.0.0.1:8081",
            "http://127.0.0.2:1/",
            "localhost:8081",
            "https://localhost:1",
            "https://localhost",
            "[::1]:5",
            "0.0.0.0:7",
        ] {
            let checked = Address::check(local, false);
            assert!(checked.is_ok(), "{local}: {checked:?}");
        }
    }

    #[test]
    fn other_machines_need_permission() {
        // An address reserved for documentation, which no host has.
        let other = "192.0.2.7:8081";
        assert!(matches!(
            Address::check(other, false),
            Err(Error::Remote { .. })
        ));
        assert_eq!(
            Address::check(other, true)
                .map(|address| address.text)
                .ok()
                .as_deref(),
            Some(other)
        );
    }

    #[test]
    fn invalid_addresses_are_rejected() {
        for bad in [
            "",
            "localhost",
            "localhost:0",
            "a b:1",
            "ftp://localhost:1",
            "localhost:1/x",
            ":80",
            "a:99999",
        ] {
            assert!(
                matches!(Address::check(bad, true), Err(Error::BadAddress { .. })),
                "{bad}"
            );
        }
    }
}
