//! One node of the demo: its process, directory and log.

use std::fs::{self, File, OpenOptions};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Child;
use tokio::time::timeout;

use super::ports::{self, Ports, ReservedPorts, address};
use super::regions::Site;

/// The [`Node::state`] of a node that has exited by itself.
pub(crate) const ENDED: &str = "ended";
/// The state of a node that has left the ring, and is no longer started.
pub(crate) const LEFT: &str = "left";
/// Number of log lines shown when a node fails to start.
const LOG_LINES: usize = 15;
/// Number of bytes at the end of a log that are searched for those lines.
const LOG_BYTES: u64 = 64 << 10;

/// Timeout for writing to a node's control pipe.
const PIPE_TIMEOUT: Duration = Duration::from_secs(2);

/// The typical number of nodes in a demo.
const TYPICAL_NODES: usize = 3;

/// Returns the path of this binary, for starting nodes. If it was replaced while the demo runs (by an update or
/// `make install`), its path is gone, but `/proc/self/exe` still refers to it.
fn program() -> anyhow::Result<PathBuf> {
    let own = std::env::current_exe().context("cannot find the torc binary")?;
    Ok(if own.is_file() {
        own
    } else {
        PathBuf::from("/proc/self/exe")
    })
}

/// The way in which a node enters its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StartMode {
    Bootstrap,
    Join(String),
    Restart,
}

/// The state of a node's process.
#[derive(Debug)]
pub(crate) enum State {
    /// Not started yet, or stopped by the demo.
    Stopped,
    /// Running normally.
    Running(Child),
    /// Suspended with SIGSTOP.
    Paused(Child),
    /// Killed from a second terminal.
    Killed,
    /// Exited by itself. `is_clean` means with exit code 0, as after leaving the ring.
    Ended { is_clean: bool },
    /// No longer a member of the ring, so it is not started with the others.
    Left,
}

/// A node's listener for Redis clients. Other nodes do not know its port, so each run of a demo chooses it anew.
#[derive(Debug)]
pub(crate) struct Resp {
    pub(crate) port: u16,
    pub(crate) buckets: &'static str,
    /// Reserves the port until the node binds it.
    held: Option<TcpListener>,
}

impl Resp {
    /// Reserves the first free port at or above `from`.
    pub(crate) fn reserve(from: u16, buckets: &'static str) -> anyhow::Result<Self> {
        let (port, held) = ports::next(from, TcpListener::bind)?;
        Ok(Self {
            port,
            buckets,
            held: Some(held),
        })
    }
}

/// One node.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) number: usize,
    pub(crate) ports: Ports,
    pub(crate) resp: Option<Resp>,
    pub(crate) site: Option<Site>,
    /// The port of its relay, in a cluster with delays but no regions.
    pub(crate) relay: Option<u16>,
    pub(crate) log: PathBuf,
    data: PathBuf,
    pki: PathBuf,
    durability: String,
    /// Its share of the memory, in bytes.
    memory: u64,
    state: State,
    /// Reserves its ports until the node binds them.
    held: Option<ReservedPorts>,
    /// Numbers of the nodes that it is cut off from.
    cut: Vec<usize>,
}

impl Node {
    pub(crate) fn new(
        number: usize,
        ports: Ports,
        home: &Path,
        durability: &str,
        nodes: usize,
    ) -> Self {
        let name = node_name(number);
        Self {
            number,
            ports,
            resp: None,
            site: None,
            relay: None,
            log: home.join(format!("{name}.log")),
            data: home.join(&name),
            pki: home.join("pki"),
            durability: durability.to_owned(),
            memory: torc_node::config::default_memory(nodes.max(TYPICAL_NODES)),
            state: State::Stopped,
            held: None,
            cut: Vec::new(),
        }
    }

    /// Sets the nodes that it is cut off from. [`Self::send_cut`] applies this to the process.
    pub(crate) fn set_cut(&mut self, from: Vec<usize>) {
        self.cut = from;
    }

    /// Sends the list of unreachable nodes to the process through its control pipe.
    pub(crate) async fn send_cut(&mut self) -> anyhow::Result<()> {
        let names: Vec<String> = self.cut.iter().map(|number| node_name(*number)).collect();
        let line = format!("cut {}\n", names.join(" "));
        let (State::Running(child) | State::Paused(child)) = &mut self.state else {
            return Ok(());
        };
        let Some(pipe) = &mut child.stdin else {
            return Ok(());
        };
        timeout(PIPE_TIMEOUT, pipe.write_all(line.as_bytes()))
            .await
            .with_context(|| format!("node-{} is not reading its control pipe", self.number))?
            .with_context(|| format!("cannot reach node-{}", self.number))
    }

    /// Keeps the node's ports reserved until it starts.
    pub(crate) fn with_reserved_ports(mut self, held: ReservedPorts) -> Self {
        self.held = Some(held);
        self
    }

    pub(crate) fn name(&self) -> String {
        node_name(self.number)
    }

    pub(crate) fn region(&self) -> Option<&str> {
        self.site.as_ref().map(|site| site.region.as_str())
    }

    /// Returns the address at which other nodes reach it.
    pub(crate) fn advertised(&self) -> String {
        let relay = self.site.as_ref().map(|site| site.relay);
        address(relay.or(self.relay).unwrap_or(self.ports.peer)).to_string()
    }

    pub(crate) fn state(&self) -> &'static str {
        match self.state {
            State::Stopped => "stopped",
            State::Running(_) => "running",
            State::Paused(_) => "paused",
            State::Killed => "killed",
            State::Ended { .. } => ENDED,
            State::Left => LEFT,
        }
    }

    pub(crate) fn has_left(&self) -> bool {
        matches!(self.state, State::Left)
    }

    /// Records that this exited node is no longer a member of the ring.
    pub(crate) fn set_left(&mut self) {
        self.state = State::Left;
    }

    pub(crate) fn pid(&self) -> Option<u32> {
        match &self.state {
            State::Running(child) | State::Paused(child) => child.id(),
            State::Stopped | State::Killed | State::Ended { .. } | State::Left => None,
        }
    }

    /// Starts the process; does not wait until it serves.
    pub(crate) fn start(&mut self, mode: &StartMode) -> anyhow::Result<()> {
        let log = open_log(&self.log)?;
        let mut command = Command::new(program()?);
        command.args(["serve", "--parent-pipe", "--name", &self.name()]);
        command.arg("--data").arg(&self.data);
        command.args(["--http", &address(self.ports.http).to_string()]);
        command.args(["--admin", &address(self.ports.admin).to_string()]);
        command.args(["--peer", &address(self.ports.peer).to_string()]);
        if let Some(resp) = &mut self.resp {
            resp.held = None;
            command.args(["--resp", &address(resp.port).to_string()]);
            command.args(["--resp-buckets", resp.buckets]);
        }
        if let Some(region) = self.region() {
            command.args(["--region", region, "--advertise-peer", &self.advertised()]);
            // Moving a partition takes several round trips, even if it is empty.
            command.args(["--set", "partition_bits=6"]);
        } else if self.relay.is_some() {
            command.args(["--advertise-peer", &self.advertised()]);
        }
        command.arg("--pki").arg(&self.pki);
        command.args(["--durability", &self.durability]);
        command.args(["--set", &format!("memory={}B", self.memory)]);
        match mode {
            StartMode::Bootstrap => drop(command.arg("--bootstrap")),
            StartMode::Join(peers) => drop(command.args(["--join", peers])),
            StartMode::Restart => {}
        }
        // The user's settings are meant for other nodes; only the log filter and the export of traces are inherited.
        for (name, _) in std::env::vars_os() {
            if name.to_str().is_some_and(|name| {
                name.starts_with("TORC_") && name != "TORC_LOG" && !name.starts_with("TORC_OTLP_")
            }) {
                command.env_remove(name);
            }
        }
        if let Ok(seed) = std::env::var("TORC_TEST_SEED") {
            // A later node with this name needs another id.
            static STARTS: AtomicUsize = AtomicUsize::new(0);
            let start = STARTS.fetch_add(1, Ordering::Relaxed);
            command.env("TORC_TEST_SEED", format!("{seed}/{start}"));
        }
        command
            .stdin(Stdio::piped())
            .stdout(
                log.try_clone()
                    .context("cannot duplicate the log file handle")?,
            )
            .stderr(log);
        // Not a torc setting: the node's tokio runtime reads it directly.
        command.env("TOKIO_WORKER_THREADS", threads().to_string());
        // Use a separate process group, so that Ctrl-C reaches only the demo, which then shuts the nodes down
        // gracefully.
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        let mut command = tokio::process::Command::from(command);
        command.kill_on_drop(true);
        self.held = None;
        let child = command
            .spawn()
            .with_context(|| format!("cannot start {}", self.name()))?;
        self.state = State::Running(child);
        Ok(())
    }

    /// Sends SIGKILL, and waits for the process to exit.
    pub(crate) async fn kill(&mut self) -> anyhow::Result<()> {
        let (State::Running(child) | State::Paused(child)) = &mut self.state else {
            bail!("{} is not running", self.name());
        };
        child
            .kill()
            .await
            .with_context(|| format!("cannot kill node-{}", self.number))?;
        self.state = State::Killed;
        Ok(())
    }

    /// Sends SIGSTOP or SIGCONT.
    pub(crate) fn set_paused(&mut self, paused: bool) -> anyhow::Result<()> {
        let (state, sent) = match (std::mem::replace(&mut self.state, State::Stopped), paused) {
            (State::Running(child), true) => {
                let sent = send(&child, Signal::SIGSTOP);
                (State::Paused(child), sent)
            }
            (State::Paused(child), false) => {
                let sent = send(&child, Signal::SIGCONT);
                (State::Running(child), sent)
            }
            (other, _) => {
                self.state = other;
                let expected = if paused { "running" } else { "paused" };
                bail!("{} is {}, not {expected}", self.name(), self.state())
            }
        };
        self.state = state;
        sent
    }

    /// Sends SIGTERM, and resumes the node if it is paused. Does not wait.
    pub(crate) fn begin_stop(&self) {
        if let State::Running(child) | State::Paused(child) = &self.state {
            // An error means that it has already exited.
            let _ = send(child, Signal::SIGTERM).and_then(|()| send(child, Signal::SIGCONT));
        }
    }

    /// Waits for the process to exit after [`Self::begin_stop`], and kills it after `grace`.
    pub(crate) async fn finish_stop(&mut self, grace: Duration) {
        if let State::Running(child) | State::Paused(child) = &mut self.state {
            // Closing the pipe also stops a node that missed the signal.
            drop(child.stdin.take());
            if timeout(grace, child.wait()).await.is_err() {
                // An error means that it has exited meanwhile.
                let _ = child.kill().await;
            }
        }
        self.state = State::Stopped;
    }

    /// Returns the exit status if the process has exited by itself since the last call.
    pub(crate) fn poll_exit(&mut self) -> Option<String> {
        let (State::Running(child) | State::Paused(child)) = &mut self.state else {
            return None;
        };
        let (ended, is_clean) = match child.try_wait() {
            Ok(None) => return None,
            Ok(Some(status)) => (status.to_string(), status.success()),
            Err(error) => (error.to_string(), false),
        };
        self.state = State::Ended { is_clean };
        Some(ended)
    }

    /// Returns whether the process has exited by itself with code 0.
    pub(crate) fn exited_cleanly(&self) -> bool {
        matches!(self.state, State::Ended { is_clean: true })
    }

    /// Returns the last lines of its log.
    pub(crate) fn log_tail(&self) -> String {
        let text = read_tail(&self.log).unwrap_or_else(|error| format!("(no log: {error})"));
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
    }
}

fn node_name(number: usize) -> String {
    format!("node-{number}")
}

/// Returns the number of runtime threads per node. A demo's nodes share the machine: with one thread per core in each
/// node, the threads would only compete for the CPU.
fn threads() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    (cores / TYPICAL_NODES).max(1)
}

fn send(child: &Child, signal: Signal) -> anyhow::Result<()> {
    let pid = child
        .id()
        .and_then(|pid| i32::try_from(pid).ok())
        .context("the process has exited")?;
    kill(Pid::from_raw(pid), signal)
        .with_context(|| format!("cannot send {signal} to process {pid}"))
}

fn open_log(path: &Path) -> anyhow::Result<File> {
    OpenOptions::new()
        .create(true)
        .append(true)
        .open(path)
        .with_context(|| format!("cannot open {}", path.display()))
}

fn read_tail(path: &Path) -> std::io::Result<String> {
    use std::io::{Read as _, Seek as _, SeekFrom};
    let length = fs::metadata(path)?.len();
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(length.saturating_sub(LOG_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(LOG_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
