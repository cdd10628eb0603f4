//! `torc config default` and `torc config check`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Subcommand;
use torc_node::config::{Layers, default_config};

use crate::support::{daemon, output};

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Print every setting with its default and description
    Default,
    /// Validate a configuration file
    Check {
        /// Configuration file
        file: PathBuf,
    },
}

pub(crate) fn run(command: &ConfigCommand) -> anyhow::Result<ExitCode> {
    match command {
        ConfigCommand::Default => output::raw(default_config().as_bytes())?,
        ConfigCommand::Check { file } => {
            let text = daemon::read_config(file)?;
            let with_path = |error| anyhow::anyhow!("{}: {error}", file.display());
            let mut layers = Layers::new();
            layers.file(&text).map_err(with_path)?;
            layers.settings().map_err(with_path)?;
            for warning in layers.warnings() {
                output::line(format!("{}: {warning}", file.display()))?;
            }
            output::line(format!("{}: valid", file.display()))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}
