//! `torc upgrade`.

use std::process::ExitCode;

use clap::Subcommand;
use torc_client::api::UpgradeStatus;

use crate::support::args::AdminArgs;
use crate::support::confirm::confirm_on_cluster;
use crate::support::errors::explain_old_node;
use crate::support::{connect, output};

#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Show the cluster version, and each node's binary and supported versions
    Status(AdminArgs),
    /// Switch to the new formats and features; older binaries cannot be used afterwards
    Finalize {
        #[command(flatten)]
        admin: AdminArgs,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

pub(crate) async fn run(command: UpgradeCommand) -> anyhow::Result<ExitCode> {
    let (UpgradeCommand::Status(args) | UpgradeCommand::Finalize { admin: args, .. }) = &command;
    let admin = connect::cluster(args)?;
    if let UpgradeCommand::Finalize { yes, .. } = command {
        confirm_on_cluster(
            yes,
            "finalizing cannot be undone",
            "No node can go back to an older binary afterwards. Finalize?",
        )
        .await?;
        admin.finalize_upgrade().await.map_err(explain_old_node)?;
    }
    let status = admin.upgrade_status().await.map_err(explain_old_node)?;
    args.output.print(&status, text(&status))?;
    Ok(ExitCode::SUCCESS)
}

fn text(status: &UpgradeStatus) -> String {
    let newest = status.newest_version;
    let pending = status
        .nodes
        .iter()
        .filter(|node| node.newest_version != Some(newest));
    let pending: Vec<&str> = pending.map(|node| node.name.as_str()).collect();
    let state = if status.finalized {
        "finalized".to_owned()
    } else if pending.is_empty() {
        format!("not finalized; `torc upgrade finalize --yes` raises it to {newest}")
    } else {
        format!(
            "not finalized; version {newest} is waiting for {}",
            pending.join(", ")
        )
    };
    let rows = status.nodes.iter().map(|node| {
        let versions = node.oldest_version.zip(node.newest_version);
        vec![
            node.name.clone(),
            node.binary.as_deref().unwrap_or("unreachable").to_owned(),
            versions.map_or_else(
                || "-".to_owned(),
                |(oldest, newest)| format!("{oldest} to {newest}"),
            ),
        ]
    });
    let table = output::table(&["NODE", "BINARY", "SUPPORTS"], rows);
    format!(
        "cluster version {}: {state}\n\n{table}",
        status.cluster_version
    )
}
