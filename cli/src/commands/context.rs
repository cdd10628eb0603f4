//! `torc context`.

use std::path;
use std::process::ExitCode;

use clap::Subcommand;
use serde_json::json;
use torc_client::{Client, ClientConfig, Credentials};

use crate::support::connect::{given_ca, given_token};
use crate::support::contexts::{Context, Contexts, unknown};
use crate::support::output::{self, Output};

#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// Save addresses with --token-file and --ca under a name; the first context becomes the current one
    Add {
        /// Context name; an existing context is replaced
        name: String,
        /// Data addresses, separated by commas
        #[arg(
            long,
            value_name = "URL",
            value_delimiter = ',',
            required_unless_present = "admin"
        )]
        node: Vec<String>,
        /// Admin addresses, separated by commas
        #[arg(long, value_name = "URL", value_delimiter = ',')]
        admin: Vec<String>,
    },
    /// Switch to a context; TORC_CONTEXT overrides it
    Use {
        /// Context name
        name: String,
    },
    /// List the contexts, without their tokens
    List {
        /// Output format
        #[arg(long, value_enum, default_value_t)]
        output: Output,
    },
    /// Delete a context
    Remove {
        /// Context name
        name: String,
    },
}

pub(crate) fn run(command: ContextCommand) -> anyhow::Result<ExitCode> {
    let mut all = Contexts::load()?;
    let done = match command {
        ContextCommand::List { output } => return list(&all, output).map(|()| ExitCode::SUCCESS),
        ContextCommand::Add { name, node, admin } => {
            let (token, ca) = (given_token()?, given_ca().map(path::absolute).transpose()?);
            // Refuses a bad address or CA now rather than at the next command.
            Client::new(ClientConfig::new(node.iter().chain(&admin)))?;
            if let Some(ca) = &ca {
                Credentials::default().with_ca_file(ca)?;
            }
            if all.contexts.is_empty() {
                all.current = Some(name.clone());
            }
            all.contexts.insert(
                name.clone(),
                Context {
                    node,
                    admin,
                    token,
                    ca,
                },
            );
            format!("saved context {name}")
        }
        ContextCommand::Use { name } => {
            all.contexts.get(&name).ok_or_else(|| unknown(&name))?;
            format!("using context {}", all.current.insert(name))
        }
        ContextCommand::Remove { name } => {
            all.contexts.remove(&name).ok_or_else(|| unknown(&name))?;
            all.current.take_if(|current| *current == name);
            format!("removed context {name}")
        }
    };
    all.save()?;
    output::line(done)?;
    Ok(ExitCode::SUCCESS)
}

fn list(contexts: &Contexts, format: Output) -> anyhow::Result<()> {
    let (all, current) = (contexts.contexts.iter(), contexts.selected());
    if format == Output::Json {
        let contexts: Vec<_> = all
            .map(|(name, c)| json!({"name": name, "node": c.node, "admin": c.admin, "ca": c.ca}))
            .collect();
        return output::json(&json!({"current": current, "contexts": contexts}));
    }
    let rows = all.map(|(name, context)| {
        let mark = if current.as_ref() == Some(name) {
            "*"
        } else {
            ""
        };
        vec![
            mark.to_owned(),
            name.clone(),
            context.node.join(","),
            context.admin.join(","),
        ]
    });
    output::line(output::table(&["CURRENT", "NAME", "NODE", "ADMIN"], rows))
}
