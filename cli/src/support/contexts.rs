//! Named addresses and credentials of clusters, in a file that only its owner can read.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context as _, anyhow};
use clap::Command;
use serde::{Deserialize, Serialize};

pub(crate) const NODE_VARIABLE: &str = "TORC_NODE_URL";
pub(crate) const ADMIN_VARIABLE: &str = "TORC_ADMIN_URL";

/// Returns an environment variable; an empty one counts as unset.
pub(crate) fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Context {
    pub(crate) node: Vec<String>,
    pub(crate) admin: Vec<String>,
    pub(crate) token: Option<String>,
    pub(crate) ca: Option<PathBuf>,
}

impl Context {
    /// Returns whether the token may be sent to these addresses: the context's own, or servers that its CA verifies.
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
pub(crate) struct Contexts {
    pub(crate) current: Option<String>,
    pub(crate) contexts: BTreeMap<String, Context>,
}

fn file() -> Option<PathBuf> {
    let base = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")? + "/.config"))?;
    Some(Path::new(&base).join("torc/contexts.toml"))
}

pub(crate) fn unknown(name: &str) -> anyhow::Error {
    anyhow!("context `{name}` does not exist; see `torc context list`")
}

impl Contexts {
    pub(crate) fn load() -> anyhow::Result<Self> {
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

    pub(crate) fn save(&self) -> anyhow::Result<()> {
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

    pub(crate) fn selected(&self) -> Option<String> {
        variable("TORC_CONTEXT").or_else(|| self.current.clone())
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
                    Some(NODE_VARIABLE) if !context.node.is_empty() => &context.node,
                    Some(ADMIN_VARIABLE) if !context.admin.is_empty() => &context.admin,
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
