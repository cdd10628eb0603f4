//! Controls and observes one node's process and directory.

use std::fs::{self, File, OpenOptions};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use std::{io, thread};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cluster::{DEADLINE, Formation, Options, READY_MAX, REQUEST_MAX, STOP_MAX};
use crate::http::{self, Request, Response};
use crate::metrics::series;
use crate::process::{SEED_VARIABLE, command, spawn};
use crate::usage::Usage;
use crate::wait;

/// Lines of each log that a failed test shows.
const LOG_LINES_SHOWN: usize = 60;

/// One process and its directory.
#[derive(Debug)]
pub struct Node {
    /// `--name`.
    pub name: String,
    /// `--data`.
    pub data: PathBuf,
    /// Data listener.
    pub http: SocketAddr,
    /// Admin listener.
    pub admin: SocketAddr,
    /// Peer listener (UDP).
    pub peer: SocketAddr,
    /// Durability and further arguments of `torc serve`. Changes apply at the next start.
    pub options: Options,
    /// A command prefix, for example to run the node in a network namespace.
    pub prefix: Vec<String>,
    /// A binary to run instead of the tested one. Changes apply at the next start.
    pub binary: Option<PathBuf>,
    pub(crate) log: PathBuf,
    pub(crate) pki: PathBuf,
    pub(crate) child: Option<Child>,
    pub(crate) seed: String,
    pub(crate) starts: u32,
}

impl Node {
    /// Starts the process; does not wait until it serves.
    #[track_caller]
    pub fn launch(&mut self, formation: &Formation) {
        assert!(!self.is_launched(), "{} is already running", self.name);
        let binary = self.binary.as_deref().unwrap_or(crate::binary::torc());
        let mut command = command(
            &self.prefix,
            binary,
            self.log.parent().unwrap_or(Path::new("/")),
        );
        command.arg("serve");
        command
            .args(["--name", &self.name])
            .arg("--data")
            .arg(&self.data);
        command.args(["--http", &self.http.to_string()]);
        command.args(["--admin", &self.admin.to_string()]);
        command.args(["--peer", &self.peer.to_string()]);
        command.arg("--pki").arg(&self.pki);
        command.args(["--durability", self.options.durability]);
        match formation {
            Formation::Bootstrap => {
                command.arg("--bootstrap");
            }
            Formation::Join(addresses) => {
                let all: Vec<_> = addresses.iter().map(ToString::to_string).collect();
                command.args(["--join", &all.join(",")]);
            }
            Formation::Known => {}
        }
        command.args(&self.options.arguments);
        // Each start has its own seed, because a wiped node needs a new id.
        self.starts += 1;
        command.env(SEED_VARIABLE, format!("{}/{}", self.seed, self.starts));
        if !self.options.decides_deadline() {
            command.env("TORC_DEADLINE", format!("{}s", DEADLINE.as_secs()));
        }
        command.envs(
            self.options
                .environment
                .iter()
                .map(|(name, value)| (name, value)),
        );
        let log = open_log(&self.log);
        command.stdin(Stdio::null()).stderr(log.1).stdout(log.0);
        self.child = Some(spawn(command));
    }

    /// Starts the process and waits until it is ready.
    #[track_caller]
    pub fn start(&mut self, formation: &Formation) {
        self.launch(formation);
        self.wait_ready();
    }

    /// Whether it was started and has not been waited for.
    pub fn is_launched(&self) -> bool {
        self.child.is_some()
    }

    /// Returns whether the process has exited. [`Self::wait_exit`] then returns its status.
    pub fn has_ended(&mut self) -> bool {
        self.child
            .as_mut()
            .is_some_and(|child| matches!(child.try_wait(), Ok(Some(_))))
    }

    /// Process id.
    #[track_caller]
    pub fn pid(&self) -> u32 {
        self.child
            .as_ref()
            .map_or_else(|| panic!("{} is not running", self.name), Child::id)
    }

    /// Returns the process's current resource usage. Panics if it has exited.
    #[track_caller]
    pub fn usage(&self) -> Usage {
        let usage = Usage::of(self.pid())
            .ok()
            .filter(|usage| usage.resident > 0);
        usage.unwrap_or_else(|| panic!("{} has exited", self.name))
    }

    /// Waits until `/health/ready` returns 200.
    #[track_caller]
    pub fn wait_ready(&self) {
        self.wait_ready_for(READY_MAX);
    }

    /// Like [`Self::wait_ready`], with a timeout for a node that must wait for others first.
    #[track_caller]
    pub fn wait_ready_for(&self, timeout: Duration) {
        let what = format!("{} to be ready", self.name);
        wait::until(&what, timeout, || {
            match self.ask(&Request::get("/health/ready")) {
                Ok(response) if response.status == 200 => Ok(()),
                Ok(response) => Err(format!("{} {}", response.status, response.text())),
                Err(error) => Err(error),
            }
        });
    }

    /// Sends a signal, if it runs.
    pub fn signal(&self, signal: Signal) {
        if let Some(child) = &self.child
            && let Ok(pid) = i32::try_from(child.id())
            && let Err(error) = kill(Pid::from_raw(pid), signal)
        {
            eprintln!("could not send {signal} to {} ({pid}): {error}", self.name);
        }
    }

    /// Sends SIGKILL and waits for the process to exit. Also works on a paused process.
    pub fn kill(&mut self) {
        if self.is_launched() {
            self.signal(Signal::SIGKILL);
            self.wait_exit(READY_MAX);
        }
    }

    /// SIGSTOP.
    pub fn pause(&self) {
        self.signal(Signal::SIGSTOP);
    }

    /// SIGCONT.
    pub fn resume(&self) {
        self.signal(Signal::SIGCONT);
    }

    /// Sends SIGTERM. The process must exit successfully within [`STOP_MAX`].
    #[track_caller]
    pub fn stop(&mut self) {
        self.signal(Signal::SIGTERM);
        let status = self.wait_exit(STOP_MAX);
        assert!(
            status.success(),
            "{} ended with {status} after SIGTERM",
            self.name
        );
    }

    /// Waits for the process to exit.
    #[track_caller]
    pub fn wait_exit(&mut self, deadline: Duration) -> ExitStatus {
        let Some(mut child) = self.child.take() else {
            panic!("{} is not running", self.name)
        };
        let began = Instant::now();
        loop {
            match child.try_wait() {
                Ok(Some(status)) => return status,
                Ok(None) if began.elapsed() < deadline => thread::sleep(Duration::from_millis(5)),
                Ok(None) => {
                    self.child = Some(child);
                    panic!("{} did not exit within {deadline:?}", self.name);
                }
                Err(error) => panic!("wait for {}: {error}", self.name),
            }
        }
    }

    /// Returns the log of all runs, which is empty before the first.
    pub fn log(&self) -> String {
        let bytes = fs::read(&self.log).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Returns the log after its first `before` bytes.
    pub fn log_since(&self, before: usize) -> String {
        self.log().get(before..).unwrap_or_default().to_owned()
    }

    /// Waits until the log has `text` after its first `before` bytes. A node may respond before it has written a line.
    #[track_caller]
    pub fn wait_log(&self, before: usize, text: &str) {
        wait::until(&format!("{} to log {text:?}", self.name), READY_MAX, || {
            let is_logged = self.log_since(before).contains(text);
            is_logged.then_some(()).ok_or_else(|| self.log_end())
        });
    }

    /// The last lines of the log.
    pub fn log_end(&self) -> String {
        let log = self.log();
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n")
    }

    /// Sends a request to the data listener.
    ///
    /// # Errors
    /// If there is no response.
    pub fn ask(&self, request: &Request) -> Result<Response, String> {
        http::send(self.http, request, self.options.request_max).map_err(|error| error.to_string())
    }

    /// Sends a request to the admin listener.
    ///
    /// # Errors
    /// If there is no response.
    pub fn ask_admin(&self, request: &Request) -> Result<Response, String> {
        http::send(self.admin, request, REQUEST_MAX).map_err(|error| error.to_string())
    }

    /// Puts a value; the write must be acknowledged.
    #[track_caller]
    pub fn put(&self, target: &str, value: impl Into<Vec<u8>>) -> Response {
        match self.ask(&Request::put(target, value)) {
            Ok(response) if response.status == 204 => response,
            other => panic!("PUT {target} on {}: {}", self.name, shown(other)),
        }
    }

    /// Gets a value; `None` is 404, anything else but 200 fails the test.
    #[track_caller]
    pub fn get(&self, target: &str) -> Option<Vec<u8>> {
        match self.ask(&Request::get(target)) {
            Ok(response) if response.status == 200 => Some(response.body),
            Ok(response) if response.status == 404 => None,
            other => panic!("GET {target} on {}: {}", self.name, shown(other)),
        }
    }

    /// Names of the members that this node knows.
    ///
    /// # Errors
    /// If the admin listener's response is missing or invalid.
    pub fn members(&self) -> Result<Vec<String>, String> {
        let response = self.ask_admin(&Request::get("/ring"))?;
        let ring = response.json();
        let members = ring["members"]
            .as_array()
            .ok_or_else(|| format!("no members in {} {}", response.status, response.text()))?;
        Ok(members
            .iter()
            .map(|member| member["name"].as_str().unwrap_or("?").to_owned())
            .collect())
    }

    /// Whether the ring, as this node knows it, is in the joint phase of a change.
    ///
    /// # Errors
    /// Like [`Self::members`].
    pub fn is_changing(&self) -> Result<bool, String> {
        let response = self.ask_admin(&Request::get("/ring"))?;
        response.json()["changing"]
            .as_bool()
            .ok_or_else(|| format!("no ring in {} {}", response.status, response.text()))
    }

    /// Sum of all series of a metric whose labels contain `labels`; `None` when there are none.
    ///
    /// # Errors
    /// If the metrics cannot be read.
    pub fn metric(&self, name: &str, labels: &[(&str, &str)]) -> Result<Option<f64>, String> {
        let response = self.ask_admin(&Request::get("/metrics"))?;
        if response.status != 200 {
            return Err(format!("/metrics returned {}", response.status));
        }
        Ok(series(&response.text(), name, labels))
    }

    /// Returns a metric that must have a series.
    #[track_caller]
    pub fn metric_value(&self, name: &str, labels: &[(&str, &str)]) -> f64 {
        match self.metric(name, labels) {
            Ok(Some(value)) => value,
            other => panic!("{name}{labels:?} on {}: {other:?}", self.name),
        }
    }

    /// Returns a metric that has a series only for what has happened, such as the hints of each target.
    #[track_caller]
    pub fn count(&self, name: &str, labels: &[(&str, &str)]) -> f64 {
        match self.metric(name, labels) {
            Ok(value) => value.unwrap_or(0.0),
            Err(error) => panic!("{name} on {}: {error}", self.name),
        }
    }

    /// Waits until such a metric is 0, or has no series.
    #[track_caller]
    pub fn wait_none(&self, name: &str, labels: &[(&str, &str)]) {
        let what = format!("no {name}{labels:?} on {}", self.name);
        wait::slowly_until(&what, READY_MAX, || match self.metric(name, labels)? {
            Some(value) if value != 0.0 => Err(value.to_string()),
            _ => Ok(()),
        });
    }

    /// Returns the names of the nodes that store a key, in order of preference.
    #[track_caller]
    pub fn replica_names(&self, bucket: &str, key: &str) -> Vec<String> {
        let request = Request::get(&format!("/ring/owners?bucket={bucket}&key={key}"));
        let response = self.ask_admin(&request).map(|it| it.json());
        let owners = response
            .as_ref()
            .ok()
            .and_then(|it| it["owners"].as_array());
        let owners = owners.unwrap_or_else(|| panic!("the replicas of {key}: {response:?}"));
        let names = owners.iter().filter_map(|it| it["name"].as_str());
        names.map(str::to_owned).collect()
    }

    /// Waits until a metric has a series, and satisfies a condition.
    #[track_caller]
    pub fn wait_metric(&self, name: &str, labels: &[(&str, &str)], is_met: impl Fn(f64) -> bool) {
        let what = format!("{name}{labels:?} on {}", self.name);
        wait::slowly_until(&what, READY_MAX, || match self.metric(name, labels) {
            Ok(Some(value)) if is_met(value) => Ok(()),
            Ok(value) => Err(format!("{value:?}")),
            Err(error) => Err(error),
        });
    }
}

/// Formats a response or an error for a message.
pub fn shown(result: Result<Response, String>) -> String {
    match result {
        Ok(response) => format!("{} {}", response.status, response.text()),
        Err(error) => error,
    }
}

fn open_log(path: &Path) -> (Stdio, Stdio) {
    let open = || -> io::Result<(File, File)> {
        let file = OpenOptions::new().create(true).append(true).open(path)?;
        Ok((file.try_clone()?, file))
    };
    match open() {
        Ok((out, err)) => (out.into(), err.into()),
        Err(error) => panic!("open {}: {error}", path.display()),
    }
}
