//! The two kinds of network for a chaos test, and their link faults.

use std::net::SocketAddr;

use torc_e2e::cluster::Cluster;
use torc_e2e::netns::Netns;
use torc_e2e::proxy::{Link, Network};

const PEER_PORT: u16 = 7081;
const HTTP_PORT: u16 = 8081;
const ADMIN_PORT: u16 = 9081;

/// The network between a cluster's nodes.
pub(crate) enum Net {
    /// Each node in a namespace of its own.
    Namespaces(Netns),
    /// A proxy in front of each node's peer port; `None` before the ports are known.
    Proxies(Option<Network>),
}

/// The baseline faults of the proxies, which are enough to reorder datagrams.
const BASELINE: Link = Link {
    cut: false,
    lost: 2,
    doubled: 2,
    delay_us: 100,
    jitter_us: 400,
};

/// Gives each node of a cluster its namespace and addresses there.
pub(crate) fn place_in_namespaces(cluster: &mut Cluster, network: Netns) -> Net {
    for (number, node) in cluster.nodes.iter_mut().enumerate() {
        node.prefix = network.prefix(number);
        node.peer = network.socket(number, PEER_PORT);
        node.http = network.socket(number, HTTP_PORT);
        node.admin = network.socket(number, ADMIN_PORT);
        // A node that listens outside loopback would require tokens. This network is private to the test.
        node.options.arguments.push("--insecure".to_owned());
    }
    Net::Namespaces(network)
}

/// Puts a proxy in front of each node's peer port.
pub(crate) fn place_behind_proxies(cluster: &mut Cluster, seed: u64) -> Net {
    let peers: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.peer).collect();
    let network = Network::start(&peers, seed);
    network.set_all(BASELINE);
    for (number, node) in cluster.nodes.iter_mut().enumerate() {
        let front = network.front(number).to_string();
        node.options
            .arguments
            .extend(["--advertise-peer".to_owned(), front]);
    }
    Net::Proxies(Some(network))
}

impl Net {
    /// Returns each node's advertised peer address.
    pub(crate) fn peers(&self, cluster: &Cluster) -> Vec<SocketAddr> {
        match self {
            Self::Proxies(Some(network)) => (0..cluster.nodes.len())
                .map(|node| network.front(node))
                .collect(),
            _ => cluster.nodes.iter().map(|node| node.peer).collect(),
        }
    }

    /// Cuts or restores the direction from one node to another.
    pub(crate) fn set_cut(&self, from: usize, to: usize, cut: bool) {
        match self {
            Self::Namespaces(network) => {
                let done = if cut {
                    network.cut(from, to)
                } else {
                    network.mend(from, to)
                };
                done.unwrap_or_else(|error| panic!("cut or restore {from} to {to}: {error}"));
            }
            Self::Proxies(Some(network)) => network.set(from, to, Link { cut, ..BASELINE }),
            Self::Proxies(None) => {}
        }
    }

    /// Sets the faults of every link, or restores the baseline. Returns `false` if the network supports only cuts.
    pub(crate) fn set_bad(&self, bad: Option<Link>) -> bool {
        match self {
            Self::Proxies(Some(network)) => {
                network.set_all(bad.unwrap_or(BASELINE));
                true
            }
            _ => false,
        }
    }
}
