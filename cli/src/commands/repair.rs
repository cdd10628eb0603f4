//! `torc repair`: makes a node compare its data with the other replicas now.

use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::bail;
use clap::Args;
use torc_client::{Admin, Agreement, plural};

use crate::support::args::{AdminArgs, time};
use crate::support::confirm::confirm_on_cluster;
use crate::support::connect;
use crate::support::errors::Unreachable;
use crate::support::progress::Progress;
use crate::support::timeout::Timeout;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const DEADLINE: Duration = Duration::from_secs(5);
const STALL_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Args)]
pub(crate) struct RepairArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// Start the repair without waiting
    #[arg(long)]
    no_wait: bool,
    /// Maximum time to wait [default: until 10m pass without progress]
    #[arg(long, value_name = "TIME", value_parser = time)]
    timeout: Option<Duration>,
    /// Instead of repairing, give up the damaged keys that no replica can read, as `torc status` lists them
    #[arg(long, conflicts_with_all = ["no_wait", "timeout"])]
    accept_loss: bool,
    /// Do not ask for confirmation of --accept-loss
    #[arg(short, long, requires = "accept_loss")]
    yes: bool,
}

/// Returns the messages of the findings about damaged files and lost keys.
async fn damage(admin: &Admin) -> anyhow::Result<BTreeSet<String>> {
    let kinds = ["data-lost", "store-corrupt", "store-damaged"];
    let findings = admin.cluster().await?.findings.into_iter();
    Ok(findings
        .filter(|it| kinds.contains(&&*it.kind))
        .map(|it| it.message)
        .collect())
}

async fn accept_loss(args: &RepairArgs) -> anyhow::Result<()> {
    let admin = connect::admin(args.admin.admin.clone(), DEADLINE)?;
    let damage = damage(&admin).await?;
    if !damage.is_empty() {
        let mut stderr = io::stderr();
        damage.iter().try_for_each(|it| writeln!(stderr, "{it}"))?;
        let question = "Give up these keys, and delete the damaged files that may still hold some?";
        confirm_on_cluster(args.yes, "giving up keys cannot be undone", question).await?;
    }
    admin.accept_loss().await?;
    let text = "loss accepted. Once `torc status` is healthy, restore the keys from a backup";
    args.admin
        .output
        .print(&serde_json::json!({ "accepted": true }), text)
}

pub(crate) async fn run(args: RepairArgs) -> anyhow::Result<ExitCode> {
    if args.accept_loss {
        return accept_loss(&args).await.map(|()| ExitCode::SUCCESS);
    }
    // All requests must go to the same node.
    let mut error = None;
    for address in &args.admin.admin {
        let admin = connect::admin(vec![address.clone()], DEADLINE)?;
        match admin.repair().await {
            Ok(first) => return follow(&admin, address, first, &args).await,
            Err(other) => error = Some(other),
        }
    }
    match error {
        Some(error) => Err(error.into()),
        None => Err(Unreachable("no admin address was given".to_owned()).into()),
    }
}

async fn follow(
    admin: &Admin,
    address: &str,
    mut status: Agreement,
    args: &RepairArgs,
) -> anyhow::Result<ExitCode> {
    let mut timeout = Timeout::new(args.timeout, STALL_TIMEOUT, Instant::now());
    // Writes make pairs come and go while a replica is down, so only a new minimum is progress.
    let mut fewest = status.doubts;
    let mut progress = Progress::new();
    while !args.no_wait && status.doubts > 0 {
        progress.show(&format!(
            "repairing: {} of {} left",
            status.doubts,
            plural(status.pairs, "replica pair")
        ));
        if status.doubts < fewest {
            fewest = status.doubts;
            timeout.on_progress(Instant::now());
        }
        if let Some(timed_out) = timeout.expired(Instant::now()) {
            let left = status.doubts;
            bail!(Unreachable(format!(
                "{timed_out} with {} left; the repair continues on the node. Is another replica down?",
                plural(left, "replica pair")
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        status = admin.agreement().await?;
    }
    progress.finish();
    // A repair compares replicas, so it says nothing of what no replica can read.
    if !args.no_wait
        && let Some(message) = damage(admin).await?.first()
    {
        bail!("the repair has ended, but damage remains. {message}");
    }
    let pairs = plural(status.pairs, "replica pair");
    let text = if args.no_wait {
        format!("repair started for {pairs}")
    } else {
        format!("repair complete on {address}: {pairs} in sync")
    };
    args.admin.output.print(&status, text)?;
    Ok(ExitCode::SUCCESS)
}
