//! A monitored deployment: six nodes in three zones, a broker, a worker, Prometheus and one slow-paced client.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::Duration;

use torc_e2e::cluster::{Cluster, Options, READY_MAX};
use torc_e2e::http::{self, Request};
use torc_e2e::proxy::{Link, Network};
use torc_e2e::redis::Client;
use torc_e2e::services::beside::Worker;
use torc_e2e::services::prometheus::{Prometheus, Scraped};
use torc_e2e::services::rabbit::Rabbit;
use torc_e2e::{ports, shim};

/// Nodes `i` and `i + 3` share a zone.
pub(super) const NODES: usize = 6;
/// The key that the client writes and reads.
pub(super) const KEY: &str = "k";
/// The node whose disk hangs while [`Site::disk_switch`] exists.
const HANGING: usize = 5;
const PACE: Duration = Duration::from_millis(150);

/// A node's HTTP and Redis addresses.
type Listeners = (SocketAddr, SocketAddr);

pub(super) struct Site {
    /// The client's node. It is locked during a request, and dropping it ends the client.
    entry: Arc<Mutex<Listeners>>,
    listeners: Vec<Listeners>,
    pub(super) prometheus: Prometheus,
    pub(super) worker: Worker,
    pub(super) cluster: Cluster,
    /// A seventh node, which has not been started.
    pub(super) spare: Option<torc_e2e::cluster::Node>,
    pub(super) network: Network,
    pub(super) rabbit: Rabbit,
    pub(super) disk_switch: PathBuf,
    config: String,
}

impl Site {
    pub(super) fn start(speedup: u64) -> Self {
        let rabbit = Rabbit::start(1);
        // With this gossip interval, a starved process does not count as dead.
        let config = format!(
            "partition_bits = 4\n[gossip]\ninterval = \"300ms\"\n[queue]\nbrokers = [\"{}\"]\n",
            rabbit.addresses()[0]
        );
        let mut cluster = Cluster::empty(Options::with_config(&config));
        let peers: Vec<_> = (0..=NODES).map(|_| cluster.add().peer).collect();
        let (network, mut listeners) = (Network::start(&peers, 1), Vec::new());
        for (at, node) in cluster.nodes.iter_mut().enumerate() {
            let resp = ports::free();
            node.options.arguments.extend([
                format!("--zone=zone-{}", at % 3),
                format!("--advertise-peer={}", network.front(at)),
                format!("--resp={resp}"),
                "--resp-buckets=redis".to_owned(),
            ]);
            listeners.push((node.http, resp));
        }
        let disk_switch = cluster.folder().join("hang");
        let options = &mut cluster.nodes[HANGING].options;
        options.durability = "interval";
        options
            .environment
            .extend(shim::hanging_disk(shim::Hang::Syncs, &disk_switch));
        let spare = cluster.nodes.pop();
        cluster.form(&(0..NODES).map(|at| network.front(at)).collect::<Vec<_>>());
        cluster.nodes[0].wait_command("bucket list", "redis");
        let worker = Worker::start(cluster.folder(), &config, &cluster.addresses(), &[]);
        let scraped = Scraped {
            nodes: cluster.nodes.iter().map(|node| node.admin).collect(),
            workers: vec![worker.http],
            ..Scraped::default()
        };
        let prometheus = Prometheus::with_speedup(&scraped, speedup);
        let entry = Arc::new(Mutex::new(listeners[0]));
        let weak = Arc::downgrade(&entry);
        thread::spawn(move || run_client(&weak));
        Self {
            entry,
            listeners,
            prometheus,
            worker,
            cluster,
            spare,
            network,
            rabbit,
            disk_switch,
            config,
        }
    }

    /// Moves the client to a node after its current request, as a load balancer would.
    pub(super) fn send_client_to(&self, node: usize) {
        *self.entry.lock().expect("the client runs") = self.listeners[node];
    }

    pub(super) fn cut(&self, a: usize, b: usize) {
        for (from, to) in [(a, b), (b, a)] {
            self.network.set(
                from,
                to,
                Link {
                    cut: true,
                    ..Link::default()
                },
            );
        }
    }

    pub(super) fn restart_worker(&mut self, nodes: &[SocketAddr]) {
        self.worker.service.kill();
        let directory = self.cluster.folder();
        self.worker = Worker::launch(self.worker.http, directory, &self.config, nodes, &[]);
    }
}

/// Ignores the results: the nodes' metrics must report them.
fn run_client(entry: &Weak<Mutex<Listeners>>) {
    let path = format!("/kv/default/{KEY}");
    let transaction = r#"{"ops":[{"op":"incr","key":"a","by":1},{"op":"incr","key":"b","by":1}]}"#;
    let requests = [
        Request::put(&path, "v"),
        Request::get(&path),
        Request::get("/kv/redis?limit=5"),
        Request::put("/kv/default/queued", "v").header("prefer", "respond-async"),
        Request::new("POST", "/kv/redis/_txn")
            .header("content-type", "application/json")
            .body(transaction),
    ];
    for request in requests.iter().map(Some).chain([None]).cycle() {
        thread::sleep(PACE);
        let Some(entry) = entry.upgrade() else { return };
        let node = entry.lock().expect("the test runs");
        if let Some(request) = request {
            let _ = http::send(node.0, request, READY_MAX);
        } else if let Ok(mut client) = Client::try_connect(node.1) {
            let _ = client.try_pipeline(&["HINCRBY hash field 1"]);
        }
    }
}
