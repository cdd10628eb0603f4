//! `torc lock`: runs a command while holding a renewed lease.
//!
//! Invariant: no descendant of the command outlives the lease. This process renews the lease, and a
//! [`guard`] process runs the command. If either of them dies, the other kills the descendants.

mod descendants;
pub(crate) mod guard;

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use clap::Args;
use nix::sys::signal::Signal;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::timeout;
use torc_client::{Lease, LeaseLost};

use self::descendants::Descendants;
use self::guard::Guard;
use crate::support::args::{DataArgs, time, time_to_live};
use crate::support::connect;
use crate::support::errors::Usage;
use crate::support::signals::StopSignals;

#[derive(Debug, Args)]
#[command(
    after_help = "The command receives the fencing token in TORC_FENCING_TOKEN. If the lease is \
        lost, the command\n\
        and all its descendants get SIGTERM, then SIGKILL, and the exit code is 1. Otherwise it \
        is the command's."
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
    /// Let background processes keep running, without the lock, after the command exits
    #[arg(long)]
    allow_background: bool,
    #[command(flatten)]
    data: DataArgs,
    /// The command and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// The command's outcome.
enum Outcome {
    Exited(u8),
    Lost(LeaseLost),
    Failed(anyhow::Error),
}

pub(crate) async fn run(args: LockArgs) -> anyhow::Result<ExitCode> {
    if args.ttl < Duration::from_secs(1) {
        bail!(Usage("--ttl must be at least 1s".to_owned()));
    }
    let client = connect::data(&args.data)?;
    let mut descendants = Descendants::adopt()?;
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

    let end = supervise(&args, &mut lease)
        .await
        .unwrap_or_else(Outcome::Failed);
    if !(args.allow_background && matches!(end, Outcome::Exited(_))) {
        // The guard leaves descendants only if it was killed, or may not signal them.
        descendants
            .kill()
            .with_context(|| format!("the command is outliving the lock `{name}`"))?;
    }
    let released = lease.release().await;
    let code = match end {
        Outcome::Exited(code) => code,
        Outcome::Lost(lost) => bail!("lost the lock `{name}` and stopped the command: {lost}"),
        Outcome::Failed(error) => return Err(error),
    };
    match released {
        Ok(true) => {}
        Ok(false) => bail!("lost the lock `{name}` while the command was running"),
        Err(error) => writeln!(
            io::stderr(),
            "torc: failed to release the lock `{name}`, which will expire: {error}"
        )?,
    }
    Ok(ExitCode::from(code))
}

/// Renews the lease until the guard exits.
async fn supervise(args: &LockArgs, lease: &mut Lease) -> anyhow::Result<Outcome> {
    let mut signals = StopSignals::respecting_nohup().context("cannot listen for signals")?;
    // Ctrl-Z would suspend the renewals, and so end the command. Handling the signal prevents that.
    let _suspensions = unix::signal(SignalKind::from_raw(Signal::SIGTSTP as i32))
        .context("cannot listen for signals")?;
    // Half of the time that remains on a lease after it times out locally.
    let grace = args.ttl / 10;
    let mut guard = Guard::start(&args.command, lease, grace, args.allow_background)?;
    let mut is_stopping = false;
    let lost = loop {
        let deadline = lease.held_until();
        tokio::select! {
            code = guard.wait() => {
                // After the deadline, the guard may have caused the exit.
                let is_late = Instant::now() >= deadline;
                return Ok(if is_late { Outcome::Lost(LeaseLost::TimedOut) } else { Outcome::Exited(code?) });
            }
            () = signals.wait() => {
                if std::mem::replace(&mut is_stopping, true) {
                    guard.kill();
                } else {
                    guard.terminate();
                }
            }
            renewal = lease.renew_when_due() => {
                if let Err(lost) = renewal {
                    break lost;
                }
                guard.extend(lease.held_until());
                if Instant::now() >= deadline {
                    break LeaseLost::TimedOut;
                }
            }
        }
    };
    guard.terminate();
    if timeout(grace, guard.wait()).await.is_err() {
        guard.kill();
        // The caller kills whatever is left.
        let _ = timeout(grace, guard.wait()).await;
    }
    Ok(Outcome::Lost(lost))
}
