//! `torc man`.

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct ManArgs {
    /// Output directory; created if missing
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
}

pub(crate) fn run(ManArgs { out }: &ManArgs, cli: clap::Command) -> anyhow::Result<ExitCode> {
    fs::create_dir_all(out).with_context(|| format!("cannot create {}", out.display()))?;
    clap_mangen::generate_to(cli, out)
        .with_context(|| format!("cannot write man pages to {}", out.display()))?;
    Ok(ExitCode::SUCCESS)
}
