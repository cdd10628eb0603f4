//! Starts, kills, pauses, stops and observes clusters of real processes.
//!
//! Each cluster has its own directory for data, keys and logs. Its processes never outlive it: they are killed on
//! drop, including during a panic, and by the kernel if the test process is killed (`setpriv --pdeathsig`). Only
//! processes that were started here are signalled.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use nix::sys::signal::Signal;
use tempfile::TempDir;

use crate::http::Request;
use crate::process::torc;
use crate::{ports, wait};

pub use crate::node::{Node, shown};

/// How long a node may take to be ready. Generous: two cores, unoptimised builds, other tests.
pub const READY_MAX: Duration = Duration::from_secs(30);
/// How long nodes may take to join. They join one at a time, and each join involves every partition.
const JOINED_MAX: Duration = Duration::from_secs(180);
/// The addresses that a joining node is given.
const CONTACTS_MAX: usize = 3;
/// How long a graceful shutdown may take (`operations.md` promises 10 s).
pub const STOP_MAX: Duration = Duration::from_secs(10);
/// How long an ordinary request may take; above the store's own default deadline of 2 s.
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
}

impl Options {
    /// Options for nodes that use a broker, with this `torc.toml`. A broker syncs every message before it confirms
    /// it, which can outlast the default deadline while other tests load the machine.
    pub fn with_broker(config: &str) -> Self {
        Self {
            config: Some(format!("deadline = \"20s\"\n{config}")),
            request_max: Duration::from_secs(30),
            ..Self::default()
        }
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
            request_max: REQUEST_MAX,
        }
    }
}

/// A set of nodes and their directory.
#[derive(Debug)]
pub struct Cluster {
    directory: Option<TempDir>,
    pki: PathBuf,
    options: Options,
    /// The nodes, in the order in which they were added.
    pub nodes: Vec<Node>,
}

impl Cluster {
    /// Creates an empty cluster with its own certificate authority.
    pub fn empty(mut options: Options) -> Self {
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
    pub fn form(&mut self, peers: &[SocketAddr]) {
        for (number, node) in self.nodes.iter_mut().enumerate() {
            // The first node must be ready before the others join. They may join concurrently.
            if number == 0 {
                node.start(&Formation::Bootstrap);
            } else {
                node.launch(&Formation::Join(peers[..number.min(CONTACTS_MAX)].to_vec()));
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
            node.wait_ready_for(JOINED_MAX);
            // In a large cluster, frequent polls would take all of this node's share of the CPU.
            let wait = if size > 12 {
                wait::slowly_until
            } else {
                wait::until
            };
            wait(
                &format!("{size} members on {}", node.name),
                JOINED_MAX,
                || match (node.members()?, node.is_changing()?) {
                    (members, false) if members.len() == size => Ok(()),
                    (members, changing) => {
                        Err(format!("members {members:?}, changing: {changing}"))
                    }
                },
            );
        }
        let running = self.nodes.iter().filter(|node| node.is_launched()).count();
        for node in self.nodes.iter().filter(|node| node.is_launched()) {
            node.wait_metric("torc_nodes_live", &[], |live| live >= running as f64);
        }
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
