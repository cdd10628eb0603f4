//! `torc health`: a health check for containers, which have no curl.

use std::net::{Ipv4Addr, SocketAddr};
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
    /// If --node has its default, use the address in the settings of the container's node
    #[arg(long)]
    container: bool,
    /// Request timeout
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "2s")]
    deadline: Duration,
}

pub(crate) async fn run(
    mut args: HealthArgs,
    container_address: fn() -> Option<SocketAddr>,
) -> anyhow::Result<ExitCode> {
    if args.container
        && args.node == DATA_DEFAULT
        && let Some(mut address) = container_address()
    {
        if address.ip().is_unspecified() {
            address.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        args.node = address.to_string();
    }
    let node = connect::admin(vec![args.node.clone()], args.deadline)?;
    match node.ready().await? {
        Ok(()) => {
            output::line("ready")?;
            Ok(ExitCode::SUCCESS)
        }
        Err(reason) => Err(Unreachable(format!("{} is not ready: {reason}", args.node)).into()),
    }
}
