//! Side services as real processes: Nginx, Redis with replicas and sentinels, RabbitMQ, Prometheus, and torc's
//! workers and autoscaler. Each has its own directory and ports, and exits with the test.
//!
//! The programs come from the system's packages, which `scripts/services.sh` installs. The system's own instances are
//! not touched.

pub mod beside;
pub mod nginx;
pub mod prometheus;
pub mod rabbit;
pub mod redis;

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::process::{bound, spawn};

/// How long a service may take to start. Generous, because Erlang starts slowly on a busy machine.
pub const SERVICE_MAX: Duration = Duration::from_secs(180);

/// Lines of its log that a failed test shows.
const LOG_LINES_SHOWN: usize = 40;

/// One process of a side service.
#[derive(Debug)]
pub struct Service {
    name: String,
    child: Option<Child>,
    log: PathBuf,
}

impl Service {
    /// Starts the command, with its output in a log file in `directory`.
    pub fn start(name: &str, directory: &Path, command: &Command) -> Self {
        let log = directory.join(format!("{name}.log"));
        let open = || {
            fs::OpenOptions::new()
                .create(true)
                .append(true)
                .open(&log)
                .unwrap_or_else(|error| panic!("open {}: {error}", log.display()))
        };
        // The copy does not inherit redirections, so they are set afterwards.
        let mut command = with_pdeathsig(command);
        command.stdin(Stdio::null()).stdout(open()).stderr(open());
        Self {
            name: name.to_owned(),
            child: Some(spawn(command)),
            log,
        }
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

    /// Sends SIGKILL and waits for the process to exit. Also kills its children, because a killed master cannot stop
    /// its workers.
    pub fn kill(&mut self) {
        let children = self.child.as_ref().map_or_else(Vec::new, children);
        self.terminate(Signal::SIGKILL);
        for child in children {
            let _ = kill(child, Signal::SIGKILL);
        }
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn stop(&mut self) {
        self.terminate(Signal::SIGTERM);
    }

    fn terminate(&mut self, signal: Signal) {
        self.signal(signal);
        let Some(mut child) = self.child.take() else {
            return;
        };
        let began = Instant::now();
        while let Ok(None) = child.try_wait() {
            if began.elapsed() > SERVICE_MAX {
                // The process is ignoring the signal.
                let _ = child.kill();
            }
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Returns the whole log.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Returns the last lines of the log.
    pub fn log_end(&self) -> String {
        let text = self.log();
        let lines: Vec<_> = text.lines().collect();
        lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n")
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.kill();
        if thread::panicking() {
            eprintln!("---- end of the log of {}\n{}", self.name, self.log_end());
        }
    }
}

/// Returns the direct children of a process.
pub(crate) fn children(parent: &Child) -> Vec<Pid> {
    let id = parent.id();
    let listed = fs::read_to_string(format!("/proc/{id}/task/{id}/children")).unwrap_or_default();
    listed
        .split_whitespace()
        .filter_map(|id| Some(Pid::from_raw(id.parse().ok()?)))
        .collect()
}

/// Copies a command so that the kernel kills its process when this one exits, if the system supports that.
fn with_pdeathsig(command: &Command) -> Command {
    let mut copy = bound(Path::new(command.get_program()));
    copy.args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => copy.env(name, value),
            None => copy.env_remove(name),
        };
    }
    if let Some(directory) = command.get_current_dir() {
        copy.current_dir(directory);
    }
    copy
}

/// Finds a program by name. Also searches sbin, which holds daemons and is not on every user's path.
///
/// # Panics
/// If it is not installed. `scripts/services.sh` installs it, and `make test` runs that script.
#[track_caller]
pub fn program(name: &str) -> PathBuf {
    find(name).unwrap_or_else(|| panic!("{name} is not installed: run scripts/services.sh"))
}

pub(crate) fn find(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let sbin = ["/usr/local/sbin", "/usr/sbin", "/sbin"].map(PathBuf::from);
    std::env::split_paths(&path)
        .chain(sbin)
        .map(|directory| directory.join(name))
        .find(|path| path.is_file())
}

/// The directory of the platform's configuration files.
pub fn docker() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docker")
}
