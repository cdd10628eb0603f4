//! `torc health`: a health check for containers, which have no curl.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;

use crate::support::args::{DATA_DEFAULT, time};
use crate::support::errors::Unreachable;
use crate::support::{connect, output};

#[derive(Debug, Args)]
pub(crate) struct HealthArgs {
    /// Data address of the node
    #[arg(long, value_name = "URL", env = "TORC_NODE_URL", default_value = DATA_DEFAULT)]
    node: String,
    /// Request timeout
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "2s")]
    deadline: Duration,
}

pub(crate) async fn run(args: HealthArgs) -> anyhow::Result<ExitCode> {
    let node = connect::admin(vec![args.node.clone()], args.deadline)?;
    match node.ready().await? {
        Ok(()) => {
            output::line("ready")?;
            Ok(ExitCode::SUCCESS)
        }
        Err(reason) => Err(Unreachable(format!("{} is not ready: {reason}", args.node)).into()),
    }
}
