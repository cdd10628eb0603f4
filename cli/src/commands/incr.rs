//! `torc incr`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use torc_client::WriteOptions;

use crate::support::args::{DataArgs, time_to_live};
use crate::support::connect;
use crate::support::output::Output;
use crate::support::writes::{AtomicArgs, committed_json};

#[derive(Debug, Args)]
pub(crate) struct IncrArgs {
    /// The counter's key, in a linearizable bucket
    key: OsString,
    /// The number to add
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    by: i64,
    /// Write only if the sum is at least this
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    min: Option<i64>,
    /// Write only if the sum is at most this
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    max: Option<i64>,
    /// Set the counter to expire after this time [default: keep its expiry]
    #[arg(long, value_name = "TIME", value_parser = time_to_live)]
    ttl: Option<Duration>,
    /// Apply --ttl only to a new counter; an existing one keeps its expiry
    #[arg(long)]
    keep_ttl: bool,
    #[command(flatten)]
    atomic: AtomicArgs,
    /// Output format; json adds the ETag and the revision
    #[arg(long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    data: DataArgs,
}

pub(crate) async fn run(args: IncrArgs) -> anyhow::Result<ExitCode> {
    let mut condition = args.atomic.value_condition();
    if let Some(min) = args.min {
        condition = condition.min(min);
    }
    if let Some(max) = args.max {
        condition = condition.max(max);
    }
    let client = connect::data(&args.data)?.only_if(condition);
    let options = args.atomic.options(WriteOptions {
        ttl: args.ttl,
        ..WriteOptions::default()
    });
    let (bucket, key) = (&args.data.bucket, args.key.as_bytes());
    let (number, committed) = if args.keep_ttl {
        client.incr_keep_ttl(bucket, key, args.by, &options).await?
    } else {
        client.incr(bucket, key, args.by, &options).await?
    };
    let mut result = committed_json(&args.key, &committed);
    result["value"] = number.into();
    args.output.print(&result, number.to_string())?;
    Ok(ExitCode::SUCCESS)
}
