//! `torc backup follow`.

use std::time::{Duration, Instant};

use clap::Args;
use tokio::sync::Notify;
use torc_backup::{
    Cluster, CreateOptions, Error, Follower, Recipients, Repository, Retention, Round,
};
use torc_client::plural;

use super::EncryptionArgs;
use super::retention::{self, RetentionArgs};
use crate::support::args::time;
use crate::support::output::{self, Output};
use crate::support::signals::StopSignals;
use crate::support::transfer::{self, TransferArgs, reporter};

/// The number of intervals between two prunes.
const PRUNE_AFTER_ROUNDS: u32 = 60;
/// The pause after a failed round. It doubles with each further failure, up to the interval.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct FollowArgs {
    #[command(flatten)]
    transfer: TransferArgs,
    /// Time between two restorable points
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "1m")]
    every: Duration,
    #[command(flatten)]
    encryption: EncryptionArgs,
    #[command(
        flatten,
        next_help_heading = "Pruning, after every 60 intervals [default: keep everything]"
    )]
    retention: RetentionArgs,
}

pub(super) async fn run(args: FollowArgs) -> anyhow::Result<()> {
    let mut signals = StopSignals::respecting_nohup()?;
    let cluster = transfer::cluster(&args.transfer)?;
    let options = CreateOptions {
        buckets: args.transfer.bucket.clone(),
        recipients: Recipients::parse(args.encryption.recipient.clone())?,
        rate: args.transfer.rate,
        ..CreateOptions::default()
    };
    let repository = Repository::create(&args.transfer.dest)?;
    let follower = Follower::new(options, args.every);
    let filled = Notify::new();
    let pruning = prune_regularly(
        &cluster,
        &repository,
        args.retention.retention(),
        args.every,
        &filled,
    );
    tokio::select! {
        result = follow(follower, &cluster, &repository, &args, &filled) => result,
        () = pruning => Ok(()),
        () = signals.wait() => Ok(()),
    }
}

async fn follow(
    mut follower: Follower,
    cluster: &Cluster,
    repository: &Repository,
    args: &FollowArgs,
    filled: &Notify,
) -> anyhow::Result<()> {
    let (mut pause, mut has_succeeded) = (RETRY_PAUSE, false);
    loop {
        let began = Instant::now();
        match follower.round(cluster, repository, &mut reporter()).await {
            Ok(round) => {
                (pause, has_succeeded) = (RETRY_PAUSE, true);
                report(&round, args.transfer.admin.output)?;
                tokio::time::sleep(args.every.saturating_sub(began.elapsed())).await;
            }
            Err(error) if !has_succeeded && is_permanent(&error) => return Err(error.into()),
            Err(error) => {
                let is_full = error.is_destination_full();
                let mut error = anyhow::Error::from(error);
                if is_full {
                    filled.notify_one();
                    error = error.context("the destination is full; enlarge it, or keep fewer points with the --keep options");
                }
                output::warnings(&[format!("the round failed and will be repeated: {error:#}")]);
                tokio::time::sleep(pause.min(args.every)).await;
                pause = pause.saturating_mul(2);
            }
        }
    }
}

/// Returns whether an error needs another command line, token or cluster version.
fn is_permanent(error: &Error) -> bool {
    match error {
        Error::Usage(_) | Error::Refused(_) => true,
        Error::Cluster(error) | Error::NoSnapshot(error) => error
            .problem()
            .is_some_and(|it| !it.is_clusters_fault() && !it.kind.ends_with("too-many-snapshots")),
        _ => false,
    }
}

fn report(round: &Round, format: Output) -> anyhow::Result<()> {
    let backup = &round.backup;
    output::warnings(&backup.warnings);
    output::warnings(
        backup
            .lacks()
            .map(|it| format!("the point is partial: {it}"))
            .as_slice(),
    );
    if format == Output::Json {
        let mut line = serde_json::json!(backup);
        line["compared"] = round.compared.clone().into();
        return output::line(line.to_string());
    }
    let compared = match &round.compared[..] {
        [] => String::new(),
        buckets => format!("; compared all keys of {}", buckets.join(", ")),
    };
    output::line(format!(
        "point {} (backup {}): {}; wrote {}, {}{compared}",
        backup.point,
        backup.id,
        plural(backup.keys, "key"),
        plural(backup.new_keys, "key"),
        output::size(backup.new_bytes)
    ))
}

/// Prunes beside the rounds, and never returns. The first prune is early, in case of frequent restarts. It also prunes
/// whenever a round has `filled` the destination.
async fn prune_regularly(
    cluster: &Cluster,
    repository: &Repository,
    retention: Option<Retention>,
    every: Duration,
    filled: &Notify,
) {
    let Some(mut retention) = retention else {
        return std::future::pending().await;
    };
    let mut pause = every.saturating_mul(2);
    loop {
        retention.is_within_now = tokio::time::timeout(pause, filled.notified()).await.is_ok();
        match torc_backup::prune_with(repository, &retention, Some(cluster), &mut |_| {}).await {
            Ok(pruned) => output::note(retention::describe(&pruned)),
            Err(error) => {
                output::warnings(&[format!("cannot prune: {:#}", anyhow::Error::from(error))]);
            }
        }
        pause = every.saturating_mul(PRUNE_AFTER_ROUNDS);
    }
}
