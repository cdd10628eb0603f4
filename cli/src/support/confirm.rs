//! Confirmation of actions that cannot be undone.

use std::io::{self, IsTerminal as _, Write as _};

use anyhow::bail;

use crate::support::errors::Usage;
use crate::support::target;

/// Like [`confirm`], for an action on a cluster, which it names first.
pub(crate) async fn confirm_on_cluster(
    yes: bool,
    what: &str,
    question: &str,
) -> anyhow::Result<()> {
    if yes || io::stdin().is_terminal() {
        target::announce().await?;
    }
    confirm(yes, what, question)
}

/// Asks for confirmation of an irreversible action. Without a terminal, `--yes` is required.
pub(crate) fn confirm(yes: bool, what: &str, question: &str) -> anyhow::Result<()> {
    if yes {
        return Ok(());
    }
    if !io::stdin().is_terminal() {
        bail!(Usage(format!("{what}: confirm with --yes")));
    }
    write!(io::stderr(), "{question} [y/N] ")?;
    io::stderr().flush()?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    if matches!(answer.trim(), "y" | "Y" | "yes") {
        Ok(())
    } else {
        bail!("nothing was changed")
    }
}
