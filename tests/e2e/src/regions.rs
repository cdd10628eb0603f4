//! A cluster in several regions, whose nodes talk through the [proxies](crate::proxy).

use std::net::SocketAddr;

use crate::cluster::{Cluster, Formation, Node, Options, READY_MAX};
use crate::http::Request;
use crate::proxy::{Link, Network};
use crate::wait;
use crate::workload::seed;

/// The nodes, and the network between them.
#[derive(Debug)]
pub struct Regions {
    /// The nodes, region by region.
    pub cluster: Cluster,
    network: Network,
    /// The region of each node.
    homes: Vec<&'static str>,
    wan: Link,
}

impl Regions {
    /// Plans regions with these numbers of nodes, `rtt_ms` apart, on links that lose `lost` of 1,000 datagrams.
    pub fn plan(sizes: &[(&'static str, usize)], rtt_ms: u64, lost: u32) -> Self {
        let mut cluster = Cluster::empty(Options {
            config: Some("partition_bits = 3\n".to_owned()),
            ..Options::default()
        });
        let nodes = sizes.iter().flat_map(|&(name, size)| vec![name; size]);
        let regions: Vec<_> = nodes.collect();
        let peers: Vec<_> = regions.iter().map(|_| cluster.add().peer).collect();
        let network = Network::start(&peers, seed());
        for (at, node) in cluster.nodes.iter_mut().enumerate() {
            let front = network.front(at).to_string();
            let arguments = ["--region", regions[at], "--advertise-peer", &front];
            node.options.arguments.extend(arguments.map(str::to_owned));
        }
        let wan = Link {
            lost,
            delay_us: rtt_ms * 500,
            ..Link::default()
        };
        let planned = Self {
            cluster,
            network,
            homes: regions,
            wan,
        };
        planned.heal();
        planned
    }

    /// Starts the nodes of these regions, and waits until they are members. The first node of all bootstraps.
    pub fn start(&mut self, regions: &[&str]) {
        let contact = Formation::Join(vec![self.network.front(0)]);
        for (at, node) in self.cluster.nodes.iter_mut().enumerate() {
            match at {
                _ if !regions.contains(&self.homes[at]) => {}
                0 => node.start(&Formation::Bootstrap),
                _ => node.launch(&contact),
            }
        }
        let running = self.cluster.nodes.iter().filter(|node| node.is_launched());
        self.cluster.wait_members(running.count());
    }

    /// Creates or changes a bucket with these JSON settings, and waits until every node has applied them.
    #[track_caller]
    pub fn put_bucket(&self, name: &str, settings: &str) {
        let path = format!("/buckets/{name}");
        let request = Request::put(&path, settings).header("content-type", "application/json");
        let response = self.cluster.nodes[0].ask_admin(&request);
        let is_success = matches!(&response, Ok(it) if (200..300).contains(&it.status));
        assert!(is_success, "{response:?}");
        let settings: serde_json::Value = serde_json::from_str(settings).expect("JSON");
        for node in self.cluster.nodes.iter().filter(|node| node.is_launched()) {
            wait::until("the bucket's replicas", 2 * READY_MAX, || {
                let bucket = node.ask_admin(&Request::get(&path))?.json();
                let is_applied =
                    bucket["replicas"] == settings["replicas"] && !node.is_changing()?;
                is_applied.then_some(()).ok_or(bucket.to_string())
            });
        }
    }

    /// Returns the nodes of a region.
    pub fn nodes(&self, region: &str) -> Vec<&Node> {
        let nodes = self.cluster.nodes.iter().zip(&self.homes);
        nodes
            .filter(|(_, it)| **it == region)
            .map(|(node, _)| node)
            .collect()
    }

    /// Returns the data addresses of a region.
    pub fn addresses(&self, region: &str) -> Vec<SocketAddr> {
        self.nodes(region).iter().map(|node| node.http).collect()
    }

    /// Drops all traffic between a region and the others, and waits until every node has noticed.
    pub fn cut_off(&self, region: &str) {
        for (from, to) in self.remote_pairs() {
            let cut = self.homes[from] == region || self.homes[to] == region;
            self.network.set(from, to, Link { cut, ..self.wan });
        }
        let inside = self.nodes(region).len();
        for (node, own) in self.cluster.nodes.iter().zip(&self.homes) {
            let side = if *own == region {
                inside
            } else {
                self.homes.len() - inside
            };
            node.wait_metric("torc_nodes_live", &[], |live| live as usize == side);
        }
    }

    /// Reconnects all regions.
    pub fn heal(&self) {
        for (from, to) in self.remote_pairs() {
            self.network.set(from, to, self.wan);
        }
    }

    /// Returns the bytes that have been sent between regions in any direction, with their IP and UDP headers.
    pub fn wan_bytes(&self) -> u64 {
        let bytes = |(from, to)| self.network.bytes(from, to);
        self.remote_pairs().map(bytes).sum()
    }

    fn remote_pairs(&self) -> impl Iterator<Item = (usize, usize)> {
        let count = self.homes.len();
        let pairs = (0..count).flat_map(move |from| (0..count).map(move |to| (from, to)));
        pairs.filter(|&(from, to)| self.homes[from] != self.homes[to])
    }
}
