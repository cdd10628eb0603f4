//! One node of the demo: a process, its folder, its log.

use std::fs::{self, File, OpenOptions};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Child;
use tokio::time::timeout;

use super::ports::{self, Held, Ports, address};
use super::regions::Site;

/// How [`Node::state`] calls one that has ended by itself.
pub(crate) const ENDED: &str = "ended";
/// State of a node that is not started any more, since it has left the ring.
pub(crate) const LEFT: &str = "left";
/// Lines of a log that are shown when a node does not start.
const LOG_LINES: usize = 15;
/// Bytes from the end of a log in which they are looked for.
const LOG_BYTES: u64 = 64 << 10;

/// Time for a node to read its pipe.
const TELL_MAX: Duration = Duration::from_secs(2);

/// Nodes that a demo has mostly.
const NODES_USUAL: usize = 3;

/// The binary that runs here, as nodes are started from it. One that was replaced while the demo runs (an
/// update, `make install`) has lost its name; the system still has it.
fn program() -> anyhow::Result<PathBuf> {
    let own = std::env::current_exe().context("cannot find the torc binary")?;
    Ok(if own.is_file() {
        own
    } else {
        PathBuf::from("/proc/self/exe")
    })
}

/// How a node gets into its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Formation {
    Bootstrap,
    Join(String),
    Known,
}

/// What a node does.
#[derive(Debug)]
pub(crate) enum State {
    /// Not started yet, or stopped by the demo.
    Stopped,
    /// Runs.
    Running(Child),
    /// Its time is stopped.
    Paused(Child),
    /// Killed from a second terminal.
    Killed,
    /// Ended by itself; in order, as it does when it has left the ring, or not.
    Ended { in_order: bool },
    /// The ring names it no more: it is not started with the others.
    Left,
}

/// A node's listener for Redis clients. Other nodes do not know its port, so each run of a demo chooses it anew.
#[derive(Debug)]
pub(crate) struct Resp {
    pub(crate) port: u16,
    pub(crate) buckets: &'static str,
    /// The port, until the node binds it itself.
    held: Option<TcpListener>,
}

impl Resp {
    /// Takes the first free port at or above `from`.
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
    pub(crate) log: PathBuf,
    data: PathBuf,
    pki: PathBuf,
    durability: String,
    /// Its share of the memory, in bytes.
    memory: u64,
    state: State,
    /// Its ports, until it binds them itself.
    held: Option<Held>,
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
            log: home.join(format!("{name}.log")),
            data: home.join(&name),
            pki: home.join("pki"),
            durability: durability.to_owned(),
            memory: torc_node::config::default_memory(nodes.max(NODES_USUAL)),
            state: State::Stopped,
            held: None,
            cut: Vec::new(),
        }
    }

    /// Which nodes it is cut off from; [`Self::tell_cut`] says so to its process.
    pub(crate) fn set_cut(&mut self, from: Vec<usize>) {
        self.cut = from;
    }

    /// Tells the process, over the pipe that ties it to the demo, which nodes it is cut off from.
    pub(crate) async fn tell_cut(&mut self) -> anyhow::Result<()> {
        let names: Vec<String> = self.cut.iter().map(|number| node_name(*number)).collect();
        let line = format!("cut {}\n", names.join(" "));
        let (State::Running(child) | State::Paused(child)) = &mut self.state else {
            return Ok(());
        };
        let Some(pipe) = &mut child.stdin else {
            return Ok(());
        };
        timeout(TELL_MAX, pipe.write_all(line.as_bytes()))
            .await
            .with_context(|| format!("node-{} is not reading its control pipe", self.number))?
            .with_context(|| format!("cannot reach node-{}", self.number))
    }

    /// With its ports held until it starts.
    pub(crate) fn holding(mut self, held: Held) -> Self {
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
        address(relay.unwrap_or(self.ports.peer)).to_string()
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

    /// What has ended was no member of the ring any more.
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
    pub(crate) fn start(&mut self, formation: &Formation) -> anyhow::Result<()> {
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
        }
        command.arg("--pki").arg(&self.pki);
        command.args(["--durability", &self.durability]);
        command.args(["--set", &format!("memory={}B", self.memory)]);
        match formation {
            Formation::Bootstrap => drop(command.arg("--bootstrap")),
            Formation::Join(peers) => drop(command.args(["--join", peers])),
            Formation::Known => {}
        }
        // Settings for a node that the user runs are none for these; how much they log may be.
        for (name, _) in std::env::vars_os() {
            if name
                .to_str()
                .is_some_and(|name| name.starts_with("TORC_") && name != "TORC_LOG")
            {
                command.env_remove(name);
            }
        }
        command
            .stdin(Stdio::piped())
            .stdout(
                log.try_clone()
                    .context("cannot duplicate the log file handle")?,
            )
            .stderr(log);
        // After the settings are cleared, because this is none: the runtime of the node reads it by itself.
        command.env("TOKIO_WORKER_THREADS", threads().to_string());
        // A process group of its own, so that the terminal's Ctrl-C reaches the demo alone, which then stops
        // the nodes in order.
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

    /// SIGKILL.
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

    /// SIGTERM, to a paused node too; the caller waits.
    pub(crate) fn begin_stop(&self) {
        if let State::Running(child) | State::Paused(child) = &self.state {
            // An error means that it has ended already.
            let _ = send(child, Signal::SIGTERM).and_then(|()| send(child, Signal::SIGCONT));
        }
    }

    /// Waits for the end of what was told to stop, and kills what takes longer.
    pub(crate) async fn finish_stop(&mut self, patience: Duration) {
        if let State::Running(child) | State::Paused(child) = &mut self.state {
            // The write end of its pipe: a node that missed the signal learns of it this way.
            drop(child.stdin.take());
            if timeout(patience, child.wait()).await.is_err() {
                // An error means that it has ended meanwhile.
                let _ = child.kill().await;
            }
        }
        self.state = State::Stopped;
    }

    /// Whether it has ended by itself since it was last looked at, and how.
    pub(crate) fn look(&mut self) -> Option<String> {
        let (State::Running(child) | State::Paused(child)) = &mut self.state else {
            return None;
        };
        let (ended, in_order) = match child.try_wait() {
            Ok(None) => return None,
            Ok(Some(status)) => (status.to_string(), status.success()),
            Err(error) => (error.to_string(), false),
        };
        self.state = State::Ended { in_order };
        Some(ended)
    }

    /// Whether it has ended by itself, and was not broken off.
    pub(crate) fn ended_in_order(&self) -> bool {
        matches!(self.state, State::Ended { in_order: true })
    }

    /// The last lines of its log.
    pub(crate) fn log_end(&self) -> String {
        let text = read_end(&self.log).unwrap_or_else(|error| format!("(no log: {error})"));
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
    }
}

fn node_name(number: usize) -> String {
    format!("node-{number}")
}

/// Threads of one node's runtime. The nodes of a demo share the machine: with a thread for each core, each of
/// them would wake threads that only wait for each other's time.
fn threads() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    (cores / NODES_USUAL).max(1)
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

fn read_end(path: &Path) -> std::io::Result<String> {
    use std::io::{Read as _, Seek as _, SeekFrom};
    let length = fs::metadata(path)?.len();
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(length.saturating_sub(LOG_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(LOG_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
