//! The Redis protocol, on real nodes.

mod access;
mod buckets;
mod busy;
mod clients;
mod collections;
mod databases;
mod delegation;
mod differential;
mod endings;
mod faults;
mod generate;
mod grammar;
mod import;
mod limits;
mod muting;
mod nginx;
mod overload;
mod paged;
mod queues;
mod quotas;
mod refusals;
mod released;
mod resends;
mod restarts;
mod scripts;
mod server;
mod stalls;

use std::net::SocketAddr;

use torc_e2e::cluster::{Cluster, Options};
use torc_e2e::ports;
use torc_e2e::redis::Client;

/// Settings under which requests keep waiting for a paused node, because it is not marked down.
const PATIENT: &str = "deadline = \"5m\"\ndeadline_max = \"10m\"\n[gossip]\ninterval = \"5s\"";

/// torc's default, for the tests of availability.
const DEFAULT_DEADLINE: &str = "deadline = \"2s\"";

/// Nodes that serve the Redis protocol. Database 0 is the `linearizable` bucket `atomic`, and database 1 the `lww`
/// bucket `default`. The buckets `second` and `third` are for a test to create.
struct Nodes {
    cluster: Cluster,
    resp: Vec<SocketAddr>,
}

impl Nodes {
    fn start(size: usize, config: &str) -> Self {
        let nodes = Self::with_buckets(size, config, "atomic,default,second,third");
        nodes.delete_bucket("second");
        nodes.delete_bucket("third");
        nodes
    }

    fn delete_bucket(&self, name: &str) {
        self.cluster.nodes[0].assert_command(&format!("bucket delete {name} --yes"), 0, "");
    }

    fn with_buckets(size: usize, config: &str, buckets: &str) -> Self {
        let mut nodes = Self::plan(size, config, buckets);
        let peers: Vec<_> = nodes.cluster.nodes.iter().map(|node| node.peer).collect();
        nodes.cluster.form(&peers);
        nodes
    }

    /// Returns nodes that have not started.
    fn plan(size: usize, config: &str, buckets: &str) -> Self {
        let mut cluster = Cluster::empty(Options {
            config: Some(format!("partition_bits = 4\n{config}")),
            ..Options::default()
        });
        let resp: Vec<_> = (0..size).map(|_| ports::free()).collect();
        for address in &resp {
            let flags = ["--resp", &address.to_string(), "--resp-buckets", buckets];
            cluster
                .add()
                .options
                .arguments
                .extend(flags.map(str::to_owned));
        }
        Self { cluster, resp }
    }

    fn client(&self) -> Client {
        Client::connect(self.resp[0])
    }
}
