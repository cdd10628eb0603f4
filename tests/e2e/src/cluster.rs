//! Starts, kills, pauses, stops and observes clusters of real processes.
//!
//! Each cluster has its own directory for data, keys and logs. Its processes never outlive it: they are killed on
//! drop, including during a panic, and by the kernel if the test process is killed (`setpriv --pdeathsig`). Only
//! processes that were started here are signalled.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use nix::sys::signal::Signal;
use tempfile::TempDir;

use crate::http::Request;
use crate::process::torc;
use crate::{ports, wait, workload};

pub use crate::node::{Node, shown};

/// How long a node may take to be ready. Generous: two cores, unoptimised builds, other tests.
pub const READY_MAX: Duration = Duration::from_secs(30);
/// How long nodes may take to join. They join one at a time, and each join involves every partition.
const JOINED_MAX: Duration = Duration::from_secs(180);
const SMALL_CLUSTER_MAX: usize = 12;
/// The addresses that a joining node is given.
const CONTACTS_MAX: usize = 3;
/// How long a graceful shutdown may take (`operations.md` promises 10 s).
pub const STOP_MAX: Duration = Duration::from_secs(10);
/// The nodes' `deadline`, unless a test decides otherwise. It outlasts the stalls of a busy machine.
pub const DEADLINE: Duration = Duration::from_secs(20);
/// How long a request with torc's default deadline of 2 s may take.
pub const REQUEST_MAX: Duration = Duration::from_secs(5);

/// How a node gets its first configuration.
#[derive(Debug, Clone)]
pub enum Formation {
    /// Creates a new cluster (`--bootstrap`).
    Bootstrap,
    /// Joins through these peer addresses (`--join`).
    Join(Vec<SocketAddr>),
    /// Uses the configuration in its data directory.
    Known,
}

/// Settings shared by all nodes of a cluster.
#[derive(Debug, Clone)]
pub struct Options {
    /// `--durability`.
    pub durability: &'static str,
    /// Further arguments of `torc serve`.
    pub arguments: Vec<String>,
    /// Environment variables of `torc serve`, as names and values.
    pub environment: Vec<(String, String)>,
    /// Content of a `torc.toml` for all nodes.
    pub config: Option<String>,
    /// How long [`Node::ask`] waits for a response.
    pub request_max: Duration,
    /// Whether the nodes keep torc's default `deadline`, instead of [`DEADLINE`].
    pub has_default_deadline: bool,
}

impl Options {
    /// Options with this `torc.toml`.
    pub fn with_config(config: &str) -> Self {
        Self {
            config: Some(config.to_owned()),
            ..Self::default()
        }
    }

    /// Keeps torc's default deadline, for a test of availability, or one that waits for a timeout.
    #[must_use]
    pub fn default_deadline(self) -> Self {
        Self {
            has_default_deadline: true,
            request_max: REQUEST_MAX,
            ..self
        }
    }

    /// Returns whether the test keeps the default deadline, or sets `deadline` or `deadline_max` itself.
    pub(crate) fn decides_deadline(&self) -> bool {
        let mut settings = self.config.iter().chain(&self.arguments);
        self.has_default_deadline || settings.any(|it| it.contains("deadline"))
    }
}

impl Default for Options {
    fn default() -> Self {
        // Killing a process loses nothing that has reached the operating system, and tests are faster without an
        // fsync per write.
        Self {
            durability: "os",
            arguments: Vec::new(),
            environment: Vec::new(),
            config: None,
            request_max: READY_MAX,
            has_default_deadline: false,
        }
    }
}

/// A set of nodes and their directory.
#[derive(Debug)]
pub struct Cluster {
    directory: Option<TempDir>,
    pki: PathBuf,
    options: Options,
    /// Differs between the clusters of a test.
    seed: String,
    /// The nodes, in the order in which they were added.
    pub nodes: Vec<Node>,
}

impl Cluster {
    /// Creates an empty cluster with its own certificate authority.
    pub fn empty(mut options: Options) -> Self {
        static CLUSTERS: AtomicU32 = AtomicU32::new(0);
        let directory = TempDir::with_prefix("torc-e2e-")
            .unwrap_or_else(|error| panic!("create a directory for the cluster: {error}"));
        if let Some(config) = &options.config {
            let path = directory.path().join("torc.toml");
            std::fs::write(&path, config)
                .unwrap_or_else(|error| panic!("write {}: {error}", path.display()));
            options
                .arguments
                .extend(["--config".to_owned(), path.display().to_string()]);
        }
        let pki = directory.path().join("pki");
        let cluster = Self {
            directory: Some(directory),
            pki,
            options,
            seed: format!(
                "{}/{}",
                workload::seed(),
                CLUSTERS.fetch_add(1, Ordering::Relaxed)
            ),
            nodes: Vec::new(),
        };
        let mut command = torc(cluster.folder());
        let output = command
            .args(["pki", "init", "--out"])
            .arg(&cluster.pki)
            .output()
            .unwrap_or_else(|error| panic!("run {command:?}: {error}"));
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success(),
            "{command:?} ended with {}: {errors}",
            output.status
        );
        cluster
    }

    /// Starts `size` nodes, and waits until each is ready and knows all members.
    pub fn start(size: usize, options: Options) -> Self {
        let mut cluster = Self::empty(options);
        for _ in 0..size {
            cluster.add();
        }
        let peers: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.peer).collect();
        cluster.form(&peers);
        cluster
    }

    /// Starts all nodes that were added as one cluster; `peers` are the addresses under which others
    /// reach them. Returns when each is ready and knows all members.
    ///
    /// The order of joins decides the ring, so each node waits for the one before it, except in a large cluster.
    pub fn form(&mut self, peers: &[SocketAddr]) {
        let is_large = self.nodes.len() > SMALL_CLUSTER_MAX;
        for (number, node) in self.nodes.iter_mut().enumerate() {
            if number == 0 {
                node.start(&Formation::Bootstrap);
                continue;
            }
            node.launch(&Formation::Join(peers[..number.min(CONTACTS_MAX)].to_vec()));
            if !is_large {
                wait_stable_ring(node, number + 1);
            }
        }
        self.wait_members(self.nodes.len());
    }

    /// Returns the cluster's directory.
    pub fn folder(&self) -> &Path {
        self.directory
            .as_ref()
            .map_or(Path::new("/nonexistent"), TempDir::path)
    }

    /// Returns the directory of the certificate authority.
    pub fn pki(&self) -> &Path {
        &self.pki
    }

    /// Uses another cluster's certificate authority (for nodes added from now on).
    pub fn use_pki_of(&mut self, other: &Self) {
        self.pki.clone_from(&other.pki);
    }

    /// Adds a node with new ports and an empty data directory, without starting it.
    pub fn add(&mut self) -> &mut Node {
        let name = format!("node-{}", self.nodes.len() + 1);
        let data = self.folder().join(&name);
        self.add_in(&name, &data)
    }

    /// Like [`Self::add`], with the given name and data directory.
    pub fn add_in(&mut self, name: &str, data: &Path) -> &mut Node {
        let node = Node {
            name: name.to_owned(),
            data: data.to_owned(),
            log: self.folder().join(format!("{name}.log")),
            http: ports::free(),
            admin: ports::free(),
            peer: ports::free(),
            pki: self.pki.clone(),
            options: self.options.clone(),
            prefix: Vec::new(),
            binary: None,
            child: None,
            seed: format!("{}/{}", self.seed, self.nodes.len()),
            starts: 0,
        };
        self.nodes.push(node);
        self.last()
    }

    fn last(&mut self) -> &mut Node {
        self.nodes
            .last_mut()
            .unwrap_or_else(|| panic!("the cluster has no node yet"))
    }

    /// Waits until each running node is ready, has a stable ring of `size` members, and sees all running nodes as
    /// alive.
    pub fn wait_members(&self, size: usize) {
        for node in self.nodes.iter().filter(|node| node.is_launched()) {
            wait_stable_ring(node, size);
        }
        let running = self.nodes.iter().filter(|node| node.is_launched()).count();
        for node in self.nodes.iter().filter(|node| node.is_launched()) {
            node.wait_metric("torc_nodes_live", &[], |live| live >= running as f64);
        }
    }

    /// Waits until every replica has every write, and has been compared with the others since the last start or ring
    /// change. The nodes' hints are delivered by then.
    #[track_caller]
    pub fn wait_synced(&self) {
        let words = format!("status --until synced --timeout {}s", JOINED_MAX.as_secs());
        self.nodes[0].assert_command(&words, 0, "");
    }

    /// Returns the indexes of the nodes that store a key, in order of preference.
    #[track_caller]
    pub fn replicas_of(&self, bucket: &str, key: &str) -> Vec<usize> {
        let asked = self.nodes.iter().find(|node| node.is_launched());
        let names = asked.expect("a running node").replica_names(bucket, key);
        let index = |name: &String| self.nodes.iter().position(|node| node.name == *name);
        names.iter().filter_map(index).collect()
    }

    /// Creates a `linearizable` bucket, and waits until every node serves it.
    pub fn create_linearizable_bucket(&self, name: &str) {
        self.create_bucket_in_mode(name, "linearizable");
    }

    /// Creates a bucket with this conflict mode, and waits until every node serves it.
    pub fn create_bucket_in_mode(&self, name: &str, conflict: &str) {
        let create = Request::put(
            &format!("/buckets/{name}"),
            format!(r#"{{"conflict":"{conflict}"}}"#),
        )
        .header("content-type", "application/json");
        let created = self.nodes[0].ask_admin(&create);
        assert!(
            created
                .as_ref()
                .is_ok_and(|response| response.status == 201),
            "{}",
            shown(created)
        );
        for node in &self.nodes {
            wait::until("the new bucket", READY_MAX, || {
                let text = node.ask(&Request::get(&format!("/kv/{name}/k")))?.text();
                text.contains("no-such-key").then_some(()).ok_or(text)
            });
        }
    }

    /// HTTP addresses of all nodes.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.http).collect()
    }

    /// Kills every node with SIGKILL, all at once.
    pub fn kill_all(&mut self) {
        for node in &self.nodes {
            node.signal(Signal::SIGKILL);
        }
        for node in self.nodes.iter_mut().filter(|node| node.is_launched()) {
            node.wait_exit(READY_MAX);
        }
    }

    /// Starts every stopped node, and waits for all members.
    pub fn restart_all(&mut self) {
        for node in &mut self.nodes {
            if !node.is_launched() {
                node.launch(&Formation::Known);
            }
        }
        self.wait_members(self.nodes.len());
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            node.kill();
        }
        if !thread::panicking() {
            return;
        }
        for node in &self.nodes {
            eprintln!(
                "---- end of the log of {} ({})\n{}",
                node.name,
                node.http,
                node.log_end()
            );
        }
        if let Some(directory) = self.directory.take() {
            eprintln!(
                "---- data and logs are kept in {}",
                directory.keep().display()
            );
        }
    }
}

/// Waits until a node is ready, and has a stable ring of `size` members.
fn wait_stable_ring(node: &Node, size: usize) {
    node.wait_ready_for(JOINED_MAX);
    // In a large cluster, frequent polls would take all of this node's share of the CPU.
    let wait = if size > SMALL_CLUSTER_MAX {
        wait::slowly_until
    } else {
        wait::until
    };
    wait(
        &format!("{size} members on {}", node.name),
        JOINED_MAX,
        || match (node.members()?, node.is_changing()?) {
            (members, false) if members.len() == size => Ok(()),
            (members, changing) => Err(format!("members {members:?}, changing: {changing}")),
        },
    );
}
