//! `torc token` and `torc auth`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::{Args, Subcommand};
use serde_json::json;
use torc_client::api::{Role, TokenInfo, TokenRequest, TokenSecret};
use torc_client::{Admin, read_token};
use torc_node::config::format_duration;

use crate::args::{AdminArgs, Output, time};
use crate::change::{confirm, connect};
use crate::output;

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token and print its secret, which cannot be shown again
    Create(CreateArgs),
    /// List the tokens
    List(AdminArgs),
    /// Revoke a token on all nodes
    Revoke {
        /// Token name
        name: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        admin: AdminArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Token name, shown in listings and the audit log
    name: String,
    /// read, write (includes read), admin or metrics
    #[arg(long)]
    role: Role,
    /// Restrict the token to this bucket
    #[arg(long, short, value_name = "NAME")]
    bucket: Option<String>,
    /// Restrict the token to keys with this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// Token lifetime, such as 90d [default: unlimited]
    #[arg(long, value_name = "TIME", value_parser = time)]
    expires: Option<Duration>,
    /// Register the secret in this file instead of generating and printing one; safe to repeat
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    #[command(flatten)]
    admin: AdminArgs,
}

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
}

pub(crate) async fn run(command: TokenCommand) -> anyhow::Result<ExitCode> {
    match command {
        TokenCommand::Create(args) => {
            let secret = args.secret_file.as_deref().map(read_token).transpose()?;
            let request = TokenRequest {
                name: args.name,
                role: args.role,
                bucket: args.bucket,
                prefix: args.prefix,
                expires: args.expires.map(format_duration),
                secret: secret.map(TokenSecret),
            };
            let created = connect(&args.admin)?.create_token(&request).await?;
            if request.secret.is_some() {
                show(
                    &args.admin,
                    &created.info,
                    &format!("registered {}", request.name),
                )
            } else {
                show(&args.admin, &created, &created.token.0)
            }
        }
        TokenCommand::List(admin) => {
            let list = connect(&admin)?.tokens().await?;
            show(&admin, &list, &table(&list.tokens))
        }
        TokenCommand::Revoke { name, yes, admin } => {
            confirm(
                yes,
                "this locks out every client that uses the token",
                "Revoke it?",
            )?;
            connect(&admin)?.revoke_token(&name).await?;
            show(
                &admin,
                &json!({"revoked": name}),
                &format!("revoked {name}"),
            )
        }
    }
}

pub(crate) async fn auth(command: AuthCommand) -> anyhow::Result<ExitCode> {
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
            confirm(
                yes,
                "this opens the cluster to anyone who can reach it",
                "Disable authentication?",
            )?;
            (admin, false)
        }
        AuthCommand::Status(admin) => {
            let status = connect(&admin)?.auth().await?;
            let token = status
                .token
                .as_ref()
                .map(|token| format!("; using the {} token {}", token.role, token.name));
            let text = format!("{}{}", state(status.enabled), token.unwrap_or_default());
            return show(&admin, &status, &text);
        }
    };
    connect(&admin)?.set_auth(enabled).await?;
    show(&admin, &json!({"enabled": enabled}), state(enabled))
}

/// Returns the sorted names of the unexpired tokens that are limited to a bucket of this name.
pub(crate) async fn limited_to(admin: &Admin, bucket: &str) -> anyhow::Result<Vec<String>> {
    let tokens = match admin.tokens().await {
        Ok(list) => list.tokens,
        // Version 0.1.0 has no tokens.
        Err(error) if error.problem().is_some_and(|it| it.status == 404) => Vec::new(),
        Err(error) => return Err(error.into()),
    };
    let mut names: Vec<String> = tokens
        .into_iter()
        .filter(|token| token.bucket.as_deref() == Some(bucket))
        .filter(|token| expiry(token).is_none_or(|end| end > SystemTime::now()))
        .map(|token| token.name)
        .collect();
    names.sort();
    Ok(names)
}

fn expiry(token: &TokenInfo) -> Option<SystemTime> {
    let since_1970 = Duration::from_millis(token.expires_ms?);
    Some(UNIX_EPOCH + since_1970)
}

fn show(admin: &AdminArgs, json: &impl serde::Serialize, text: &str) -> anyhow::Result<ExitCode> {
    match admin.output {
        Output::Json => output::json(json)?,
        Output::Text => output::line(text)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn table(tokens: &[TokenInfo]) -> String {
    let scope = |part: Option<&str>| part.unwrap_or("-").escape_debug().to_string();
    let rows = tokens.iter().map(|token| {
        let expires = match expiry(token) {
            None => "never".to_owned(),
            Some(end) if end <= SystemTime::now() => "expired".to_owned(),
            Some(end) => humantime::format_rfc3339_seconds(end).to_string(),
        };
        vec![
            token.name.clone(),
            token.role.to_string(),
            scope(token.bucket.as_deref()),
            scope(token.prefix.as_deref()),
            expires,
        ]
    });
    output::table(&["NAME", "ROLE", "BUCKET", "PREFIX", "EXPIRES"], rows)
}
