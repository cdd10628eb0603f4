//! `torc completions`.

use std::process::ExitCode;

use clap::Args;

use crate::support::output;

const INSTALL_HELP: &str = "To install the completions:\n  \
    bash:  torc completions bash > ~/.local/share/bash-completion/completions/torc\n  \
    fish:  torc completions fish > ~/.config/fish/completions/torc.fish\n  \
    zsh:   torc completions zsh > DIR/_torc, where DIR is in $fpath";

#[derive(Debug, Args)]
#[command(after_help = INSTALL_HELP)]
pub(crate) struct CompletionsArgs {
    /// Shell to generate completions for
    shell: clap_complete::Shell,
}

pub(crate) fn run(args: &CompletionsArgs, mut cli: clap::Command) -> anyhow::Result<ExitCode> {
    let mut text = Vec::new();
    clap_complete::generate(args.shell, &mut cli, "torc", &mut text);
    output::raw(&text)?;
    Ok(ExitCode::SUCCESS)
}
