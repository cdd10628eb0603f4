//! Nodes that each have a runtime with a paused clock, and that take turns to run for one step.

use std::net::SocketAddr;
use std::sync::mpsc;
use std::time::{Duration, SystemTime};

use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};
use tokio::task::{JoinHandle, yield_now};
use tokio::time::{Instant, advance, sleep_until};
use torc_e2e::ports;
use torc_shell::config::parse_config;
use torc_shell::node::{PausedClock, run};
use torc_shell::{pki, random};
use torc_storage::Committer;

use super::super::{NodeError, attach};
use super::network::Network;

/// The time that passes in a step. A datagram takes about that long.
const STEP: Duration = Duration::from_millis(1);

pub(super) struct World {
    pub(super) nodes: Vec<Node>,
    pub(super) network: Network,
    /// The time since the world began.
    pub(super) now: Duration,
    began: SystemTime,
    config: String,
    /// Dropped after the nodes.
    directory: TempDir,
}

pub(super) struct Node {
    pub(super) http: SocketAddr,
    pub(super) admin: SocketAddr,
    pub(super) resp: SocketAddr,
    peer: SocketAddr,
    advertised: SocketAddr,
    /// Whether it listens on `resp` from its next start.
    pub(super) serves_redis: bool,
    /// A frozen node does not run, but its time passes.
    pub(super) is_frozen: bool,
    /// Dropping it kills the node.
    pub(super) process: Option<Process>,
}

pub(super) struct Process {
    runtime: Runtime,
    task: JoinHandle<Result<(), NodeError>>,
    /// The world's time and the runtime's time at the start.
    started: (Duration, Instant),
    committers: mpsc::Receiver<Committer>,
    committer: Option<Committer>,
}

impl World {
    /// Creates a world without nodes. `config` has the settings that they share.
    pub(super) fn new(config: &str) -> Self {
        random::seed(&torc_e2e::workload::seed().to_string());
        let directory = TempDir::with_prefix("torc-node-").unwrap();
        pki::init(&directory.path().join("pki")).unwrap();
        Self {
            nodes: Vec::new(),
            network: Network::default(),
            now: Duration::ZERO,
            began: SystemTime::now(),
            config: config.to_owned(),
            directory,
        }
    }

    /// Starts a new node. The first bootstraps the cluster, and the others join it.
    pub(super) fn add(&mut self) {
        let peer = ports::free();
        self.nodes.push(Node {
            http: ports::free(),
            admin: ports::free(),
            resp: ports::free(),
            peer,
            advertised: self.network.add(peer),
            serves_redis: true,
            is_frozen: false,
            process: None,
        });
        let formation = match &self.nodes[..] {
            [first, _, ..] => format!("join = ['{}']", first.advertised),
            _ => "bootstrap = true".to_owned(),
        };
        self.launch(self.nodes.len() - 1, &formation);
    }

    /// Returns a node's data directory.
    pub(super) fn data(&self, index: usize) -> std::path::PathBuf {
        self.directory.path().join(format!("node-{}", index + 1))
    }

    pub(super) fn launch(&mut self, index: usize, formation: &str) {
        let Node {
            http,
            admin,
            resp,
            peer,
            advertised,
            serves_redis,
            ..
        } = self.nodes[index];
        let redis = if serves_redis {
            format!("resp = '{resp}'\nresp_buckets = ['atomic', 'default']")
        } else {
            String::new()
        };
        // With `fsync`, the committer has only one thread.
        let settings = parse_config(&format!(
            "name = 'node-{number}'\ndata = '{data}'\npki = '{pki}'\ndurability = 'fsync'\n{formation}
            http = '{http}'\nadmin = '{admin}'\n{redis}\npeer = '{peer}'\nadvertise_peer = '{advertised}'
            partition_bits = 4\nshards = 2\nmemory = '2GiB'\n{config}",
            number = index + 1,
            data = self.data(index).display(),
            pki = self.directory.path().join("pki").display(),
            config = self.config,
        ));
        let (committer, committers) = mpsc::channel();
        let clock = PausedClock {
            wall_start: self.began + self.now,
            committer,
        };
        let mut builder = Builder::new_current_thread();
        let runtime = builder.enable_all().start_paused(true).build().unwrap();
        let (never, stop) = tokio::sync::oneshot::channel();
        let node = run(settings.unwrap(), attach, stop, None, Some(clock));
        let node = async move {
            let _never = never;
            node.await
        };
        let process = Process {
            task: runtime.spawn(node),
            started: (self.now, runtime.block_on(async { Instant::now() })),
            runtime,
            committers,
            committer: None,
        };
        assert!(self.nodes[index].process.replace(process).is_none());
    }

    pub(super) fn step(&mut self) {
        self.now += STEP;
        for node in self.nodes.iter_mut().filter(|node| !node.is_frozen) {
            if let Some(process) = &mut node.process {
                process.run_until(self.now);
            }
        }
        self.network.forward();
    }
}

impl Process {
    /// Tokio advances a paused clock only once no task can run, and none runs on the blocking pool.
    fn run_until(&mut self, time: Duration) {
        let end = self.started.1 + time.saturating_sub(self.started.0);
        self.runtime.block_on(async {
            let frozen_for = (end - STEP).saturating_duration_since(Instant::now());
            if !frozen_for.is_zero() {
                advance(frozen_for).await;
            }
            // Polls the sockets, which would otherwise happen only as the clock advances.
            yield_now().await;
            sleep_until(end).await;
        });
        self.committer = self
            .committer
            .take()
            .or_else(|| self.committers.try_recv().ok());
        self.committer.iter().for_each(Committer::wait_until_idle);
        assert!(
            !self.task.is_finished(),
            "a node has ended: {:?}",
            self.runtime.block_on(&mut self.task)
        );
    }
}
