//! Finds free loopback ports, preferring the default ones.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

/// One node's ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ports {
    pub(crate) http: u16,
    pub(crate) admin: u16,
    pub(crate) peer: u16,
}

/// Admin ports are this far above the data ports, and peer ports this far below.
const PORT_OFFSET: u16 = 1_000;

pub(crate) fn address(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

impl Ports {
    /// Returns the lowest base port from which [`choose`] returns none of these ports.
    pub(crate) fn end(self) -> u16 {
        let bases = [
            self.http,
            self.admin.saturating_sub(PORT_OFFSET),
            self.peer.saturating_add(PORT_OFFSET),
        ];
        bases.into_iter().fold(0, u16::max).saturating_add(1)
    }

    /// Returns the purpose and number of the first port that is in use.
    pub(crate) fn in_use(self) -> Option<(&'static str, u16)> {
        let mut tcp = [("data", self.http), ("admin", self.admin)].into_iter();
        tcp.find(|(_, port)| TcpListener::bind(address(*port)).is_err())
            .or_else(|| {
                UdpSocket::bind(address(self.peer))
                    .is_err()
                    .then_some(("peer", self.peer))
            })
    }
}

/// Bound sockets that reserve a node's ports until it starts.
#[derive(Debug)]
pub(crate) struct ReservedPorts {
    _http: TcpListener,
    _admin: TcpListener,
    _peer: UdpSocket,
}

/// Reserves ports for `count` nodes, starting at `base`. Ports in use are skipped.
pub(crate) fn choose(base: u16, count: u16) -> anyhow::Result<Vec<(Ports, ReservedPorts)>> {
    (0..count)
        .map(|_| {
            let (http, held_http) = next(base, TcpListener::bind)?;
            let (admin, held_admin) = next(base.saturating_add(PORT_OFFSET), TcpListener::bind)?;
            let (peer, held_peer) = next(base.saturating_sub(PORT_OFFSET), UdpSocket::bind)?;
            let held = ReservedPorts {
                _http: held_http,
                _admin: held_admin,
                _peer: held_peer,
            };
            Ok((Ports { http, admin, peer }, held))
        })
        .collect()
}

/// Returns the first port for Redis clients: 6379 if the data port is the default.
pub(crate) fn resp_base(base: u16) -> u16 {
    if base == 8081 {
        6379
    } else {
        base.saturating_add(2 * PORT_OFFSET)
    }
}

pub(crate) fn next<T>(
    from: u16,
    bind: fn(SocketAddr) -> io::Result<T>,
) -> anyhow::Result<(u16, T)> {
    (from..from.saturating_add(PORT_OFFSET))
        .find_map(|port| Some((port, bind(address(port)).ok()?)))
        .with_context(|| {
            format!("no free port at or above {from}; choose another range with --base-port")
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chosen_ports_are_free_and_distinct() {
        let held = TcpListener::bind(address(0)).expect("bind");
        let base = held.local_addr().expect("address").port();
        // There are too few ports above one near the end of the range.
        if base > 60_000 {
            return;
        }
        let nodes = choose(base, 4).expect("ports");
        assert!(nodes.iter().all(|(ports, _)| ports.http > base));
        let mut all: Vec<u16> = nodes
            .iter()
            .flat_map(|(ports, _)| [ports.http, ports.admin, ports.peer])
            .collect();
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), 12);
        let ports = Ports {
            http: base,
            ..nodes[0].0
        };
        assert_eq!(ports.in_use(), Some(("data", base)));
    }

    #[test]
    fn added_node_avoids_ports_of_stopped_nodes() {
        let stopped = Ports {
            http: 21_081,
            admin: 22_083,
            peer: 20_082,
        };
        let added = choose(stopped.end(), 1).expect("ports")[0].0;
        assert!(added.http > 21_081 && added.admin > 22_083 && added.peer > 20_082);
    }
}
