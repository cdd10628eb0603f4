//! The process between `torc lock` and its command, which stops the command when the lease ends.
//!
//! `torc lock` sends it the deadline of each renewal through a pipe. It stops all descendants when the
//! deadline passes or the pipe closes, so it also works if `torc lock` is paused or killed. It has its own
//! process group and name, so that signals for `torc` miss it. It exits after its last descendant, with the
//! command's exit code.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal as _, PipeWriter, Write as _};
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{ExitCode, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use nix::fcntl::{FcntlArg, FdFlag, OFlag, fcntl};
use nix::sys::signal::{Signal, kill, killpg};
use nix::time::{ClockId, clock_gettime};
use nix::unistd::{Pid, getpgrp};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use torc_client::Lease;

use super::descendants::Descendants;
use crate::support::signals::is_hangup_ignored;

/// The guard's name in process lists.
const NAME: &str = "lease-guard";
/// The first argument, by which `main` recognizes the guard. Emulators may replace `argv[0]`.
const MARKER: &str = "--lease-guard";
/// Background processes get SIGTERM this long after the command has exited, so that an output filter can finish.
const BACKGROUND_TERM: Duration = Duration::from_secs(1);
/// They get SIGKILL this long after the command has exited.
const BACKGROUND_KILL: Duration = Duration::from_secs(10);
/// Signals that the command or the terminal may send to the whole process group. They must not end the guard.
const IGNORED: [Signal; 10] = [
    Signal::SIGTERM,
    Signal::SIGHUP,
    Signal::SIGINT,
    Signal::SIGQUIT,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
    Signal::SIGALRM,
    Signal::SIGTSTP,
    Signal::SIGTTIN,
    Signal::SIGTTOU,
];

/// The guard's second argument, in JSON. The command follows.
#[derive(Serialize, Deserialize)]
struct Settings {
    pipe: RawFd,
    /// The first deadline, by [`now`].
    deadline: Duration,
    /// The time from SIGTERM to SIGKILL after a deadline.
    grace: Duration,
    allow_background: bool,
}

/// A line of JSON in the pipe. Closing the pipe kills the descendants.
#[derive(Serialize, Deserialize)]
enum Message {
    /// The new deadline, by [`now`].
    Extend(Duration),
    /// Sends SIGTERM, and waits for the descendants for as long as the lease lasts.
    Terminate,
}

/// Reads a clock that both processes share. A relative time would be wrong if its sender was paused.
fn now() -> Duration {
    clock_gettime(ClockId::CLOCK_MONOTONIC)
        .expect("the monotonic clock exists")
        .into()
}

/// Converts to the clock of [`now`], erring on the early side.
fn shared(deadline: Instant) -> Duration {
    now() + deadline.saturating_duration_since(Instant::now())
}

fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    code.unwrap_or(1) as u8
}

/// The handle through which `torc lock` controls its guard.
pub(super) struct Guard {
    child: Child,
    pipe: Option<PipeWriter>,
}

impl Guard {
    pub(super) fn start(
        command: &[OsString],
        lease: &Lease,
        grace: Duration,
        allow_background: bool,
    ) -> anyhow::Result<Self> {
        let (reader, writer) = io::pipe().context("cannot create a pipe")?;
        fcntl(&reader, FcntlArg::F_SETFD(FdFlag::empty()))?;
        fcntl(&writer, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        let settings = Settings {
            pipe: reader.as_raw_fd(),
            deadline: shared(lease.held_until()),
            grace,
            allow_background,
        };
        // The binary's path may have been replaced during the wait for the lock.
        let program = if cfg!(target_os = "linux") {
            "/proc/self/exe".into()
        } else {
            std::env::current_exe()?
        };
        // The process group is in the background, where reading from the terminal would suspend it.
        let input = if io::stdin().is_terminal() {
            Stdio::null()
        } else {
            Stdio::inherit()
        };
        let child = Command::new(program)
            .arg0(NAME)
            .arg(MARKER)
            .arg(serde_json::to_string(&settings)?)
            .args(command)
            .env("TORC_FENCING_TOKEN", lease.token().to_string())
            .stdin(input)
            .process_group(0)
            .spawn()
            .context("cannot start the lease guard")?;
        Ok(Self {
            child,
            pipe: Some(writer),
        })
    }

    /// Returns the command's exit code once its descendants are gone. Safe to cancel.
    pub(super) async fn wait(&mut self) -> anyhow::Result<u8> {
        let status = self.child.wait().await?;
        let code = status.code().map(|code| code as u8);
        code.with_context(|| format!("stopped the command, because its guard ended ({status})"))
    }

    pub(super) fn extend(&mut self, deadline: Instant) {
        self.send(&Message::Extend(shared(deadline)));
    }

    pub(super) fn terminate(&mut self) {
        self.send(&Message::Terminate);
        self.resume();
    }

    pub(super) fn kill(&mut self) {
        self.pipe = None;
        self.resume();
    }

    fn send(&mut self, message: &Message) {
        let line = serde_json::to_string(message).expect("a message serializes") + "\n";
        if let Some(pipe) = &mut self.pipe {
            // If the guard has exited, `wait` reports it. If it does not read, its deadline passes.
            let _ = pipe.write_all(line.as_bytes());
        }
    }

    /// Continues the guard, which a SIGSTOP for the command's process group also stops.
    fn resume(&self) {
        if let Some(pid) = self.child.id() {
            let _ = kill(Pid::from_raw(pid.cast_signed()), Signal::SIGCONT);
        }
    }
}

pub(crate) fn is_this_process() -> bool {
    std::env::args_os()
        .nth(1)
        .is_some_and(|first| first == MARKER)
}

/// Runs the guard process.
pub(crate) async fn run() -> anyhow::Result<ExitCode> {
    let arguments: Vec<OsString> = std::env::args_os().skip(2).collect();
    let [settings, program, arguments @ ..] = &arguments[..] else {
        bail!("only `torc lock` starts {NAME}");
    };
    let settings: Settings = serde_json::from_slice(settings.as_encoded_bytes())?;
    #[cfg(target_os = "linux")]
    nix::sys::prctl::set_name(&std::ffi::CString::new(NAME)?)?;
    let pipe = take_pipe(settings.pipe).context("cannot open the pipe from `torc lock`")?;
    for ignored in IGNORED {
        if ignored == Signal::SIGHUP && is_hangup_ignored() {
            // The command inherits the effect of `nohup`.
            continue;
        }
        // The handler outlasts the stream. Unlike `SIG_IGN`, the command does not inherit it.
        drop(signal(SignalKind::from_raw(ignored as i32))?);
    }
    let mut descendants = Descendants::adopt()?;
    anyhow::ensure!(
        now() < settings.deadline,
        "the lease ended before the command could start"
    );
    // The command does not lead the process group, or `setsid` would fork and exit.
    let command = std::process::Command::new(program)
        .args(arguments)
        .spawn()
        .with_context(|| format!("cannot run `{}`", program.to_string_lossy()))?;
    let mut status = None;
    let finished = watch(&settings, pipe, &mut descendants, command.id(), &mut status).await;
    if !matches!(finished, Ok(true)) {
        if !cfg!(target_os = "linux") {
            killpg(getpgrp(), Signal::SIGKILL)?;
        }
        descendants.kill()?;
    }
    finished?;
    let killed = ExitStatus::from_raw(Signal::SIGKILL as i32);
    Ok(ExitCode::from(exit_code(status.unwrap_or(killed))))
}

/// Reopens the inherited descriptor, so that the command does not inherit it too.
fn take_pipe(inherited: RawFd) -> io::Result<pipe::Receiver> {
    let directory = if cfg!(target_os = "linux") {
        "/proc/self/fd"
    } else {
        "/dev/fd"
    };
    let file = File::options()
        .read(true)
        .custom_flags(OFlag::O_NONBLOCK.bits())
        .open(format!("{directory}/{inherited}"))?;
    nix::unistd::close(inherited)?;
    pipe::Receiver::from_file(file)
}

/// Returns true when the descendants have finished, or false when they must be killed.
async fn watch(
    settings: &Settings,
    pipe: pipe::Receiver,
    descendants: &mut Descendants,
    command: u32,
    status: &mut Option<ExitStatus>,
) -> anyhow::Result<bool> {
    let mut exits = signal(SignalKind::child())?;
    let mut messages = BufReader::new(pipe).lines();
    let (mut deadline, mut is_terminating) = (settings.deadline, false);
    // When the command exited by itself.
    let mut exited = None;
    loop {
        let has_children = descendants.reap(|pid, exit| {
            if pid == command && status.is_none() {
                *status = Some(exit);
                exited = (!is_terminating).then(now);
            }
        });
        if !has_children || exited.is_some() && settings.allow_background {
            return Ok(true);
        }
        let (by_lease, by_exit) = if is_terminating {
            (deadline + settings.grace, BACKGROUND_KILL)
        } else {
            (deadline, BACKGROUND_TERM)
        };
        let due = exited.map_or(by_lease, |exited| by_lease.min(exited + by_exit));
        tokio::select! {
            biased;
            line = messages.next_line() => match line?.map(|line| serde_json::from_str(&line)).transpose()? {
                None => return Ok(false),
                Some(Message::Extend(until)) => {
                    deadline = until;
                    continue;
                }
                Some(Message::Terminate) => {}
            },
            () = tokio::time::sleep(due.saturating_sub(now())) => {
                if is_terminating {
                    return Ok(false);
                }
            }
            _ = exits.recv() => continue,
        }
        if !std::mem::replace(&mut is_terminating, true) {
            descendants.terminate();
        }
    }
}
