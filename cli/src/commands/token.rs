//! `torc token`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand};
use serde_json::json;
use torc_client::api::{Role, TokenInfo, TokenRequest, TokenSecret};
use torc_client::read_token;
use torc_node::config::format_duration;

use crate::support::args::{AdminArgs, time};
use crate::support::confirm::confirm_on_cluster;
use crate::support::tokens::{expiry, warn_of_lockout};
use crate::support::{connect, output};

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token and print its secret, which cannot be shown again
    Create(CreateArgs),
    /// List the tokens
    List(AdminArgs),
    /// Replace a token's secret and print the new one; its permissions and expiry stay
    Rotate {
        /// Token name
        name: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        admin: AdminArgs,
    },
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
            let created = connect::cluster(&args.admin)?
                .create_token(&request)
                .await?;
            let output = args.admin.output;
            if request.secret.is_some() {
                output.print(&created.info, format!("registered {}", request.name))?;
            } else {
                output.print(&created, &created.token.0)?;
            }
        }
        TokenCommand::List(admin) => {
            let list = connect::cluster(&admin)?.tokens().await?;
            warn_of_lockout(&list.tokens);
            admin.output.print(&list, table(&list.tokens))?;
        }
        TokenCommand::Rotate { name, yes, admin } => {
            let what = "this locks out every client that uses the old secret";
            confirm_on_cluster(yes, what, "Replace the secret?").await?;
            let rotated = connect::cluster(&admin)?.rotate_token(&name).await?;
            if expiry(&rotated.info).is_some_and(|end| end <= SystemTime::now()) {
                let text = "the token has expired, so its new secret works only once you change its expiry";
                output::warnings(&[text.to_owned()]);
            }
            admin.output.print(&rotated, &rotated.token.0)?;
        }
        TokenCommand::Revoke { name, yes, admin } => {
            confirm_on_cluster(
                yes,
                "this locks out every client that uses the token",
                "Revoke it?",
            )
            .await?;
            let connection = connect::cluster(&admin)?;
            // Listed first, because the caller may revoke its own token. A failure must not prevent the revocation.
            let list = connection.tokens().await;
            connection.revoke_token(&name).await?;
            let tokens = list.iter().flat_map(|list| &list.tokens);
            warn_of_lockout(tokens.filter(|token| token.name != name));
            admin
                .output
                .print(&json!({"revoked": name}), format!("revoked {name}"))?;
        }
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
