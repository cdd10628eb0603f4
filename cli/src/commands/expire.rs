//! `torc expire`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use torc_client::WriteOptions;

use crate::support::args::{DataArgs, time_to_live};
use crate::support::connect;
use crate::support::output::{self, Output};
use crate::support::writes::{AtomicArgs, committed_json};

#[derive(Debug, Args)]
pub(crate) struct ExpireArgs {
    /// An existing key, in a linearizable bucket
    key: OsString,
    /// The new time to live, such as 30s, 10m or 7d, or `never`
    #[arg(value_name = "TIME", value_parser = new_ttl)]
    ttl: NewTtl,
    #[command(flatten)]
    atomic: AtomicArgs,
    /// Output format; json prints the ETag and the revision, text prints nothing
    #[arg(long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    data: DataArgs,
}

/// `None` for never.
#[derive(Clone, Copy, Debug)]
struct NewTtl(Option<Duration>);

fn new_ttl(text: &str) -> Result<NewTtl, String> {
    if text.eq_ignore_ascii_case("never") {
        return Ok(NewTtl(None));
    }
    let ttl = time_to_live(text).map_err(|expected| format!("{expected}, or `never`"))?;
    Ok(NewTtl(Some(ttl)))
}

pub(crate) async fn run(args: ExpireArgs) -> anyhow::Result<ExitCode> {
    let client = connect::data(&args.data)?;
    let options = args.atomic.options(WriteOptions::default());
    let committed = client
        .only_if(args.atomic.value_condition())
        .expire(&args.data.bucket, args.key.as_bytes(), args.ttl.0, &options)
        .await?;
    if args.output == Output::Json {
        output::json(&committed_json(&args.key, &committed))?;
    }
    Ok(ExitCode::SUCCESS)
}
