//! `torc context`: named addresses and credentials of clusters, in a file that only its owner can read.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{fs, path};

use anyhow::{Context as _, anyhow};
use clap::{Command, Subcommand};
use serde::{Deserialize, Serialize};
use serde_json::json;
use torc_client::{Client, ClientConfig, Credentials};

use crate::args::Output;
use crate::connect::{given_ca, given_token, variable};
use crate::output;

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

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Context {
    node: Vec<String>,
    admin: Vec<String>,
    pub(crate) token: Option<String>,
    pub(crate) ca: Option<PathBuf>,
}

impl Context {
    /// Its token goes only to its own addresses, and to servers that its CA vouches for.
    pub(crate) fn applies_to(&self, addresses: &[String]) -> bool {
        addresses.iter().all(|address| {
            self.node.contains(address)
                || self.admin.contains(address)
                || (self.ca.is_some() && address.starts_with("https://"))
        })
    }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Contexts {
    current: Option<String>,
    contexts: BTreeMap<String, Context>,
}

fn file() -> Option<PathBuf> {
    let base = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")? + "/.config"))?;
    Some(Path::new(&base).join("torc/contexts.toml"))
}

fn unknown(name: &str) -> anyhow::Error {
    anyhow!("context `{name}` does not exist; see `torc context list`")
}

impl Contexts {
    fn load() -> anyhow::Result<Self> {
        // A service account may have no home directory, or one that it cannot enter.
        let Some(file) = file().filter(|file| file.exists()) else {
            return Ok(Self::default());
        };
        let text =
            fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
        // The parser's message would quote the line, which may hold a token.
        toml::from_str(&text)
            .map_err(|_| anyhow!("{} is malformed; fix or delete it", file.display()))
    }

    fn save(&self) -> anyhow::Result<()> {
        let file = file().context("neither XDG_CONFIG_HOME nor HOME is set")?;
        let text = toml::to_string(self)?;
        let write = || -> std::io::Result<()> {
            let directory = file.parent().ok_or(ErrorKind::NotFound)?;
            fs::create_dir_all(directory)?;
            // Created with mode 0600.
            let mut temporary = tempfile::NamedTempFile::new_in(directory)?;
            temporary.write_all(text.as_bytes())?;
            temporary.as_file().sync_all()?;
            temporary.persist(&file)?;
            Ok(())
        };
        write().with_context(|| format!("cannot write {}", file.display()))
    }

    fn selected(&self) -> Option<String> {
        variable("TORC_CONTEXT").or_else(|| self.current.clone())
    }

    fn print(&self, format: Output) -> anyhow::Result<()> {
        let (all, current) = (self.contexts.iter(), self.selected());
        if format == Output::Json {
            let contexts: Vec<_> = all
                .map(
                    |(name, c)| json!({"name": name, "node": c.node, "admin": c.admin, "ca": c.ca}),
                )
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
}

/// Returns the selected context and its name.
pub(crate) fn current() -> anyhow::Result<Option<(String, Context)>> {
    let mut all = Contexts::load()?;
    all.selected()
        .map(|name| {
            all.contexts
                .remove_entry(&name)
                .ok_or_else(|| unknown(&name))
        })
        .transpose()
}

/// Makes the current context's addresses the defaults of `--node` and `--admin`. An unusable context is reported
/// only by the commands that connect.
pub(crate) fn with_defaults(command: Command) -> Command {
    fn apply(command: Command, context: &'static Context) -> Command {
        command
            .mut_args(|arg| {
                let addresses = match arg.get_env().and_then(|name| name.to_str()) {
                    Some("TORC_NODE_URL") if !context.node.is_empty() => &context.node,
                    Some("TORC_ADMIN_URL") if !context.admin.is_empty() => &context.admin,
                    _ => return arg,
                };
                let count = arg.get_value_delimiter().map_or(1, |_| addresses.len());
                arg.default_values(addresses[..count].iter().map(String::as_str))
            })
            .mut_subcommands(|command| apply(command, context))
    }
    match current() {
        Ok(Some((_, context))) => apply(command, Box::leak(Box::new(context))),
        _ => command,
    }
}

pub(crate) fn run(command: ContextCommand) -> anyhow::Result<ExitCode> {
    let mut all = Contexts::load()?;
    let done = match command {
        ContextCommand::List { output } => return all.print(output).map(|()| ExitCode::SUCCESS),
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
