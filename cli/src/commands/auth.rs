//! `torc auth`.

use std::process::ExitCode;

use clap::Subcommand;
use serde_json::json;

use crate::support::args::AdminArgs;
use crate::support::confirm::confirm_on_cluster;
use crate::support::connect;
use crate::support::tokens::warn_of_lockout;

#[derive(Debug, Subcommand)]
pub(crate) enum AuthCommand {
    /// Require a token on every node
    Enable(AdminArgs),
    /// Stop requiring tokens
    Disable {
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Show whether tokens are required, and which one is in use
    Status(AdminArgs),
    /// Replace the cluster secret, which signs contexts, cursors and queued writes; the old one stays accepted
    RotateSecret(AdminArgs),
    /// Refuse contexts, cursors and queued writes that were signed before the last rotation
    RevokeOldSecrets {
        /// Do not wait for queue.lifetime after the rotation; older writes that are still queued then fail
        #[arg(long)]
        force: bool,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        admin: AdminArgs,
    },
}

pub(crate) async fn run(command: AuthCommand) -> anyhow::Result<ExitCode> {
    let state = |enabled| {
        if enabled {
            "authentication is enabled"
        } else {
            "authentication is disabled"
        }
    };
    let (admin, enabled) = match command {
        AuthCommand::Enable(admin) => (admin, true),
        AuthCommand::Disable { yes, admin } => {
            confirm_on_cluster(
                yes,
                "this opens the cluster to anyone who can reach it",
                "Disable authentication?",
            )
            .await?;
            (admin, false)
        }
        AuthCommand::RotateSecret(admin) => {
            connect::cluster(&admin)?.rotate_secret().await?;
            let text = "rotated the cluster secret; the old one stays accepted until `torc auth revoke-old-secrets`";
            admin.output.print(&json!({"rotated": true}), text)?;
            return Ok(ExitCode::SUCCESS);
        }
        AuthCommand::RevokeOldSecrets { force, yes, admin } => {
            confirm_on_cluster(
                yes,
                "this invalidates the contexts, cursors and queued writes from before the last rotation",
                "Revoke the old secrets?",
            ).await?;
            connect::cluster(&admin)?.revoke_old_secrets(force).await?;
            let text = "only the current cluster secret is accepted";
            admin.output.print(&json!({"revoked": true}), text)?;
            return Ok(ExitCode::SUCCESS);
        }
        AuthCommand::Status(admin) => {
            let status = connect::cluster(&admin)?.auth().await?;
            let token = status
                .token
                .as_ref()
                .map(|token| format!("; using the {} token {}", token.role, token.name));
            let text = format!("{}{}", state(status.enabled), token.unwrap_or_default());
            admin.output.print(&status, text)?;
            return Ok(ExitCode::SUCCESS);
        }
    };
    let connection = connect::cluster(&admin)?;
    // Listed first, because the caller may have no token.
    let listed = if enabled {
        Some(connection.tokens().await?)
    } else {
        None
    };
    connection.set_auth(enabled).await?;
    warn_of_lockout(listed.iter().flat_map(|list| &list.tokens));
    admin
        .output
        .print(&json!({"enabled": enabled}), state(enabled))?;
    Ok(ExitCode::SUCCESS)
}
