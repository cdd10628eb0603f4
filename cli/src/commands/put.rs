//! `torc put`.

use std::ffi::{OsStr, OsString};
use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use clap::Args;
use serde_json::json;
use torc_client::{Text, WriteOptions};

use crate::support::args::{DataArgs, time_to_live};
use crate::support::connect;
use crate::support::output::Output;
use crate::support::trace::Traces;
use crate::support::writes::{
    AtomicArgs, WriteArgs, committed_json, unquoted, warn_superseded, write_options,
};

/// Maximum size of a value from a file or standard input: the highest limit that a node supports.
const VALUE_BYTES_MAX: u64 = 64 << 20;

#[derive(Debug, Args)]
pub(crate) struct PutArgs {
    /// Key (arbitrary bytes)
    key: OsString,
    /// Value; read from standard input if omitted or `-`
    value: Option<OsString>,
    /// Read the value from a file
    #[arg(long, short, value_name = "FILE", conflicts_with = "value")]
    file: Option<PathBuf>,
    /// Time to live, such as 30s, 10m or 7d [default: the bucket's]
    #[arg(long, value_name = "TIME", value_parser = time_to_live)]
    ttl: Option<Duration>,
    /// Apply --ttl only to a new key; an existing one keeps its expiry (linearizable buckets)
    #[arg(long)]
    keep_ttl: bool,
    /// Content type to store with the value
    #[arg(long, value_name = "TYPE")]
    content_type: Option<String>,
    #[command(flatten)]
    write: WriteArgs,
    #[command(flatten)]
    atomic: AtomicArgs,
    /// Show which replicas were asked and what each responded, on standard error or as `traces` in JSON
    #[arg(long)]
    trace: bool,
    /// Output format; json prints the version and the context, text prints nothing
    #[arg(long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    data: DataArgs,
}

pub(crate) async fn run(args: PutArgs) -> anyhow::Result<ExitCode> {
    let value = match (&args.file, &args.value) {
        (Some(file), _) => read_file(file)?,
        (None, Some(value)) if value != OsStr::new("-") => Bytes::copy_from_slice(value.as_bytes()),
        _ => read_stdin()?,
    };
    let mut client = connect::data(&args.data)?;
    let traces = Traces::of(&mut client, args.trace, args.output);
    let options = WriteOptions {
        ttl: args.ttl,
        content_type: args.content_type,
        ..write_options(args.write, &args.data)
    };
    if args.atomic.is_set() || args.keep_ttl {
        let (bucket, key) = (&args.data.bucket, args.key.as_bytes());
        let options = args.atomic.options(options);
        let client = client.only_if(args.atomic.value_condition());
        let committed = if args.keep_ttl {
            client.put_keep_ttl(bucket, key, value, &options).await?
        } else {
            client.put(bucket, key, value, &options).await?
        };
        if args.output == Output::Json {
            traces.print_json(committed_json(&args.key, &committed))?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    let written = client
        .put(&args.data.bucket, args.key.as_bytes(), value, &options)
        .await?;
    warn_superseded(&written, &args.key);
    if args.output == Output::Json {
        traces.print_json(json!({
            "key": Text::of(args.key.as_bytes()).text,
            "etag": unquoted(written.etag.as_deref()),
            "context": written.context,
            "superseded": written.superseded,
        }))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn read_file(path: &Path) -> anyhow::Result<Bytes> {
    let file =
        std::fs::File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
    read_value(file).with_context(|| format!("cannot read {}", path.display()))
}

fn read_stdin() -> anyhow::Result<Bytes> {
    let stdin = io::stdin();
    if stdin.is_terminal() {
        writeln!(io::stderr(), "type the value, then Ctrl-D")?;
    }
    read_value(stdin.lock()).context("cannot read the value from standard input")
}

fn read_value(input: impl io::Read) -> anyhow::Result<Bytes> {
    let mut value = Vec::new();
    input.take(VALUE_BYTES_MAX + 1).read_to_end(&mut value)?;
    if value.len() as u64 > VALUE_BYTES_MAX {
        bail!("the value exceeds {VALUE_BYTES_MAX} bytes, the highest limit that a node supports");
    }
    Ok(value.into())
}
