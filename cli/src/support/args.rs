//! Arguments and value parsers that several commands share.

use std::time::Duration;

use clap::Args;

use crate::support::output::Output;

pub(crate) const DATA_DEFAULT: &str = "127.0.0.1:8081";
const ADMIN_DEFAULT: &str = "127.0.0.1:9081";

/// Where keys are asked for.
#[derive(Debug, Args)]
pub(crate) struct DataArgs {
    /// Data address of a node; separate several with commas to use them in turn
    #[arg(long, value_name = "URL", value_delimiter = ',', env = "TORC_NODE_URL", default_value = DATA_DEFAULT)]
    pub(crate) node: Vec<String>,
    /// Bucket name
    #[arg(long, short, value_name = "NAME", default_value = "default")]
    pub(crate) bucket: String,
    /// Timeout of each request, such as 500ms or 5s [default: 2s; 10s for changes, mirror, import and export]
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub(crate) deadline: Option<Duration>,
}

/// Where the cluster is asked for.
#[derive(Debug, Args)]
pub(crate) struct AdminArgs {
    /// Admin address of a node; separate several with commas to use the first that responds
    #[arg(long, value_name = "URL", value_delimiter = ',', env = "TORC_ADMIN_URL", default_value = ADMIN_DEFAULT)]
    pub(crate) admin: Vec<String>,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub(crate) output: Output,
}

/// How a change of the ring is made.
#[derive(Debug, Args)]
pub(crate) struct ChangeArgs {
    #[command(flatten)]
    pub(crate) admin: AdminArgs,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Do not wait for the data transfer to finish
    #[arg(long)]
    pub(crate) no_wait: bool,
}

pub(crate) fn time_to_live(text: &str) -> Result<Duration, &'static str> {
    torc_node::config::parse_ttl(text)
        .ok_or("expected a positive duration, such as 60 (seconds), 1h30m or 7d")
}

/// Parses a positive duration.
pub(crate) fn time(text: &str) -> Result<Duration, &'static str> {
    torc_node::config::parse_duration(text)
        .filter(|time| !time.is_zero())
        .ok_or("expected a positive duration with a unit, such as 250ms, 30s, 10m, 12h or 7d")
}

/// Parses a quorum in any letter case.
pub(crate) fn quorum(text: &str) -> Result<torc_client::Quorum, String> {
    let parsed = text.to_ascii_lowercase().parse::<torc_client::Quorum>();
    parsed.map_err(|error| error.to_string())
}
