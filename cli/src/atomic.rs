//! `torc incr`, `torc expire`, and the flags of conditional writes.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use serde_json::json;
use torc_client::{AtomicOptions, Committed, Condition, Text, WriteOptions};

use crate::args::{DataArgs, Output, time_to_live};
use crate::output;

/// Flags of writes to a linearizable bucket.
#[derive(Debug, Args)]
pub(crate) struct AtomicArgs {
    /// Write only if the key has this ETag, or any value for `*` (linearizable buckets)
    #[arg(long, value_name = "ETAG")]
    if_match: Option<String>,
    /// Write only if the key does not exist (linearizable buckets)
    #[arg(long, conflicts_with = "if_match")]
    if_absent: bool,
    /// A unique name for this write, which makes it safe to repeat for 60 s (linearizable buckets)
    #[arg(long, value_name = "NAME")]
    idempotency_key: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct IncrArgs {
    /// The counter's key, in a linearizable bucket
    key: OsString,
    /// The number to add
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    by: i64,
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

impl AtomicArgs {
    /// Returns whether any of the flags was given.
    pub(crate) fn is_set(&self) -> bool {
        self.if_match.is_some() || self.if_absent || self.idempotency_key.is_some()
    }

    pub(crate) fn options(&self, write: WriteOptions) -> AtomicOptions {
        let condition = match self.if_match.as_deref() {
            Some("*") => Condition::Exists,
            Some(etag) => Condition::Matches(etag.to_owned()),
            None if self.if_absent => Condition::Absent,
            None => Condition::Always,
        };
        AtomicOptions {
            write,
            condition,
            idempotency_key: self.idempotency_key.clone(),
        }
    }
}

pub(crate) async fn incr(args: IncrArgs) -> anyhow::Result<ExitCode> {
    let client = crate::keys::client(&args.data)?;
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
    match args.output {
        Output::Text => output::line(number.to_string())?,
        Output::Json => {
            let mut result = to_json(&args.key, &committed);
            result["value"] = number.into();
            output::json(&result)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn expire(args: ExpireArgs) -> anyhow::Result<ExitCode> {
    let client = crate::keys::client(&args.data)?;
    let options = args.atomic.options(WriteOptions::default());
    let committed = client
        .expire(&args.data.bucket, args.key.as_bytes(), args.ttl.0, &options)
        .await?;
    if args.output == Output::Json {
        output::json(&to_json(&args.key, &committed))?;
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn to_json(key: &OsStr, committed: &Committed) -> serde_json::Value {
    json!({
        "key": Text::of(key.as_bytes()).text,
        "etag": committed.etag.trim_matches('"'),
        "revision": committed.revision,
    })
}
