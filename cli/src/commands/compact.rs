//! `torc compact`: frees the disk space of deleted and overwritten data.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::bail;
use torc_client::api::{Compaction, CompactionState};

use crate::support::args::{AdminArgs, time};
use crate::support::connect;
use crate::support::errors::Unreachable;
use crate::support::output::{self, Output};
use crate::support::progress::Progress;
use crate::support::timeout::Timeout;

const POLL: Duration = Duration::from_millis(200);
const STALL_TIMEOUT: Duration = Duration::from_secs(3_600);

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Values that were deleted or overwritten before the command are then in no file of these nodes, \
    unless a hint for a node that is down or the results of a recent transaction still hold them. \
    Compaction does not free expired values until they have been collected. Each partition is \
    checked about every floor.interval (30m by default), or every 10 s while a member's disk is full."
)]
#[command(mut_arg("admin", |arg| arg.help("Admin addresses of the nodes to compact, one at a time, separated by commas")))]
pub(crate) struct CompactArgs {
    /// Compact only this bucket
    #[arg(long, value_name = "NAME")]
    bucket: Option<String>,
    /// Start the compactions without waiting
    #[arg(long)]
    no_wait: bool,
    /// Maximum time to wait for each node [default: until 1h passes without progress]
    #[arg(long, value_name = "TIME", value_parser = time)]
    timeout: Option<Duration>,
    #[command(flatten)]
    admin: AdminArgs,
}

pub(crate) async fn run(mut args: CompactArgs) -> anyhow::Result<ExitCode> {
    let mut nodes = Vec::new();
    for address in std::mem::take(&mut args.admin.admin) {
        args.admin.admin = vec![address];
        nodes.push(compact(&args).await?);
    }
    if args.admin.output == Output::Json {
        output::json(&serde_json::json!({ "nodes": nodes }))?;
    }
    Ok(ExitCode::SUCCESS)
}

async fn compact(args: &CompactArgs) -> anyhow::Result<Compaction> {
    let admin = connect::cluster(&args.admin)?;
    let mut status = admin.compact(args.bucket.as_deref()).await?;
    let (node, before) = (status.node.clone(), output::size(status.disk_bytes));
    let mut timeout = Timeout::new(args.timeout, STALL_TIMEOUT, Instant::now());
    let (mut progress, mut read_bytes) = (Progress::new(), 0);
    while !args.no_wait && status.state == CompactionState::Running {
        if let Some(timed_out) = timeout.expired(Instant::now()) {
            bail!(Unreachable(format!(
                "{timed_out}; {node} continues compacting"
            )));
        }
        progress.show(&format!("{node}: compacting {before}"));
        tokio::time::sleep(POLL).await;
        let report = admin.compaction_report().await?;
        if report.preparing || report.read_bytes > read_bytes {
            timeout.on_progress(Instant::now());
        }
        (status, read_bytes) = (report.compaction, report.read_bytes);
    }
    progress.finish();
    let (after, free) = (
        output::size(status.disk_bytes),
        output::size(status.free_bytes),
    );
    let summary = match status.state {
        CompactionState::Running => format!("{node}: compaction started"),
        CompactionState::Done => format!("{node}: compacted {before} to {after}; {free} free"),
        CompactionState::Idle => {
            bail!("{node} restarted during the compaction; run the command again")
        }
        CompactionState::Failed
            if status
                .error
                .as_ref()
                .is_some_and(|it| it.contains("removed items")) =>
        {
            bail!("{node}: {}", status.error.unwrap_or_default())
        }
        CompactionState::Failed
            if status
                .error
                .as_ref()
                .is_some_and(|it| it.contains("Corruption")) =>
        {
            bail!(
                "compaction failed on {node}: {}. It has damaged files; `torc status` says how it heals",
                status.error.unwrap_or_default()
            )
        }
        CompactionState::Failed => bail!(
            "compaction failed on {node}: {}. The disk has {free} free; to free more, enlarge it or run `torc bucket delete`",
            status.error.unwrap_or_default()
        ),
    };
    if args.admin.output == Output::Text {
        output::line(summary)?;
    }
    Ok(status)
}
