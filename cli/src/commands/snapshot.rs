//! `torc snapshot`.

use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use clap::Subcommand;
use serde_json::json;
use torc_client::Admin;
use torc_client::api::{NewSnapshot, Snapshot};

use crate::support::args::{AdminArgs, time};
use crate::support::{connect, output, target};

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Take a snapshot and print its id
    ///
    /// It is the state of the buckets at one instant, and writes go on meanwhile. `torc get`, `ls` and `export` read
    /// it with --snapshot. It lives in the nodes' memory and on their disks, so it is no backup.
    Create {
        /// Only this bucket; may be repeated [default: all]
        #[arg(long, short, value_name = "NAME", value_delimiter = ',')]
        bucket: Vec<String>,
        /// Its lifetime, at most 24h
        #[arg(long, value_name = "TIME", value_parser = time, default_value = "10m")]
        ttl: Duration,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// List the snapshots
    #[command(visible_alias = "ls")]
    List(AdminArgs),
    /// Delete a snapshot, which frees the disk space that it keeps
    #[command(visible_alias = "rm")]
    Delete {
        /// Its id
        id: String,
        #[command(flatten)]
        admin: AdminArgs,
    },
}

pub(crate) async fn run(command: SnapshotCommand) -> anyhow::Result<ExitCode> {
    match command {
        SnapshotCommand::Create { bucket, ttl, admin } => {
            let request = NewSnapshot::new(bucket, ttl);
            let snapshot = connect(&admin).await?.create_snapshot(&request).await?;
            let warnings = snapshot.incomplete.iter().map(|bucket| {
                format!("in bucket `{bucket}`, a write acknowledged by unreachable replicas alone is missing")
            });
            output::warnings(&warnings.collect::<Vec<_>>());
            admin.output.print(&snapshot, &snapshot.id)?;
        }
        SnapshotCommand::List(admin) => {
            let snapshots = connect(&admin).await?.snapshots().await?;
            let header = ["ID", "TAKEN", "EXPIRES", "NODES", "BUCKETS"];
            let table = output::table(&header, snapshots.iter().map(row));
            admin
                .output
                .print(&json!({ "snapshots": snapshots }), table)?;
        }
        SnapshotCommand::Delete { id, admin } => {
            target::announce().await?;
            connect(&admin).await?.delete_snapshot(&id).await?;
            let text = format!("deleted snapshot {id}");
            admin.output.print(&json!({ "deleted": id }), text)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn connect(args: &AdminArgs) -> anyhow::Result<Admin> {
    let admin = connect::cluster(args)?;
    admin.avoid_unready_nodes().await;
    Ok(admin)
}

fn row(snapshot: &Snapshot) -> Vec<String> {
    let time = |ms| humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ms));
    let nodes = match (snapshot.nodes.len(), snapshot.lost.len()) {
        (all, 0) => all.to_string(),
        (all, lost) => format!("{} of {all}", all.saturating_sub(lost)),
    };
    vec![
        snapshot.id.clone(),
        time(snapshot.taken_ms).to_string(),
        time(snapshot.expires_ms).to_string(),
        nodes,
        snapshot.buckets.join(","),
    ]
}
