//! `torc lock`: runs a command while holding a renewed lease.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{ExitCode, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::signal::unix::{self, SignalKind};
use torc_client::Lease;

use crate::args::{DataArgs, time, time_to_live};
use crate::demo::Stops;
use crate::exit::Usage;

#[derive(Debug, Args)]
#[command(
    after_help = "The command receives the fencing token in TORC_FENCING_TOKEN. If the lease is \
        lost, the command's\n\
        process group gets SIGTERM, then SIGKILL, and the exit code is 1. Otherwise it is the \
        command's."
)]
pub(crate) struct LockArgs {
    /// The lock's key, in a linearizable bucket
    key: OsString,
    /// Length of the lease, at least 1s: how long the lock outlives a holder that crashed
    #[arg(long, value_name = "TIME", value_parser = time_to_live, default_value = "10s")]
    ttl: Duration,
    /// Give up if the lock is still held after this time [default: keep waiting]
    #[arg(long, value_name = "TIME", value_parser = time)]
    timeout: Option<Duration>,
    /// Fail immediately if the lock is held
    #[arg(long, conflicts_with = "timeout")]
    no_wait: bool,
    #[command(flatten)]
    data: DataArgs,
    /// The command and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

pub(crate) async fn run(args: LockArgs) -> anyhow::Result<ExitCode> {
    if args.ttl < Duration::from_secs(1) {
        return Err(Usage("--ttl must be at least 1s".to_owned()).into());
    }
    let client = crate::keys::client(&args.data)?;
    let name = args.key.to_string_lossy();
    let wait = if args.no_wait {
        Duration::ZERO
    } else {
        args.timeout.unwrap_or(Duration::MAX)
    };
    let lease = client
        .lock(&args.data.bucket, args.key.as_bytes(), args.ttl, wait)
        .await?;
    let mut lease =
        lease.with_context(|| format!("the lock `{name}` is held by another client"))?;

    let status = supervise(&args, &mut lease).await;
    let released = lease.release().await;
    let status = status?;
    match released {
        Ok(true) => {}
        Ok(false) => anyhow::bail!("lost the lock `{name}` while the command was running"),
        Err(error) => writeln!(
            io::stderr(),
            "torc: failed to release the lock `{name}`, which will expire: {error}"
        )?,
    }
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Ok(ExitCode::from(code.unwrap_or(1) as u8))
}

/// Runs the command until it exits or the lease is lost.
async fn supervise(args: &LockArgs, lease: &mut Lease) -> anyhow::Result<ExitStatus> {
    let mut stops = Stops::new().context("cannot listen for signals")?;
    // Ctrl-Z would suspend the renewals but not the command. Handling the signal prevents that.
    let _suspensions = unix::signal(SignalKind::from_raw(Signal::SIGTSTP as i32))
        .context("cannot listen for signals")?;
    let (mut watchdog, group) = start_watchdog().context("cannot start /bin/sh")?;
    let mut child = Command::new(&args.command[0])
        .args(&args.command[1..])
        .env("TORC_FENCING_TOKEN", lease.token().to_string())
        .stdin(input())
        .process_group(group.as_raw())
        .spawn()
        .with_context(|| format!("cannot run `{}`", args.command[0].to_string_lossy()))?;
    let mut signal = Signal::SIGTERM;
    loop {
        tokio::select! {
            status = child.wait() => {
                // A command that ends by itself may leave background processes running.
                if signal == Signal::SIGTERM {
                    watchdog.kill().await?;
                }
                return Ok(status?);
            }
            () = stops.wait() => killpg(group, std::mem::replace(&mut signal, Signal::SIGKILL))?,
            lost = lease.keep_alive() => {
                killpg(group, Signal::SIGTERM)?;
                // Half of what a lease that timed out has left.
                let _ = tokio::time::timeout(args.ttl / 10, child.wait()).await;
                killpg(group, Signal::SIGKILL)?;
                // The command may have left the group; it is usually gone already.
                let _ = child.kill().await;
                anyhow::bail!("lost the lock `{}` and stopped the command: {lost}", args.key.to_string_lossy());
            }
        }
    }
}

/// Starts the leader of a new process group. It kills the group when its input closes, so the command
/// cannot outlive this process, even after `kill -9`.
fn start_watchdog() -> anyhow::Result<(Child, Pid)> {
    let watchdog = Command::new("/bin/sh")
        .args([
            "-c",
            "trap '' TERM HUP TTIN TTOU; read -r line; kill -s KILL 0",
        ])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0)
        .spawn()?;
    let id = watchdog.id().context("it exited immediately")?;
    Ok((watchdog, Pid::from_raw(id.try_into()?)))
}

/// Returns the command's standard input. Its process group is in the background, where reading from the
/// terminal would suspend it.
fn input() -> Stdio {
    if io::stdin().is_terminal() {
        Stdio::null()
    } else {
        Stdio::inherit()
    }
}
