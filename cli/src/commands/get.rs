//! `torc get`.

use std::ffi::OsString;
use std::fmt::Write as _;
use std::io::{self, IsTerminal as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use clap::Args;
use serde_json::json;
use torc_client::{Quorum, ReadOptions, Siblings, Text, Value};

use crate::support::args::DataArgs;
use crate::support::connect;
use crate::support::errors::REFUSED;
use crate::support::output::{self, Output};
use crate::support::trace::Traces;
use crate::support::writes::unquoted;

/// Characters of each value that the error message shows.
const PREVIEW_CHARS: usize = 200;

#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    /// Key (arbitrary bytes)
    key: OsString,
    /// Replicas to wait for: one, quorum, all, local, each, or a number [default: the bucket's]
    #[arg(short, value_name = "REPLICAS", value_parser = crate::support::args::quorum)]
    pub(crate) r: Option<Quorum>,
    /// Read as of this snapshot, from `torc snapshot create`
    #[arg(long, value_name = "ID", conflicts_with = "r")]
    snapshot: Option<String>,
    /// Write the value to this file instead of standard output
    #[arg(long, short, value_name = "FILE", conflicts_with = "output")]
    file: Option<PathBuf>,
    /// Show which replicas were asked and what each responded, on standard error or as `traces` in JSON
    #[arg(long, conflicts_with = "snapshot")]
    trace: bool,
    /// Output format; json adds the version and the context
    #[arg(long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    pub(crate) data: DataArgs,
}

pub(crate) async fn run(args: GetArgs) -> anyhow::Result<ExitCode> {
    let untraced = connect::data_at(&args.data, args.snapshot.as_deref())?;
    let mut client = untraced.clone();
    let traces = Traces::of(&mut client, args.trace, args.output);
    let options = ReadOptions {
        r: args.r,
        deadline: args.data.deadline,
    };
    let (bucket, key) = (&args.data.bucket, args.key.as_bytes());
    let (read, revision) = match client.get_with_revision(bucket, key, &options).await {
        Err(error) if error.has_siblings() => {
            let mut siblings = client.get_siblings(bucket, key, &options).await?;
            if siblings.values.len() > 1 {
                return show_siblings(&args, &siblings, traces);
            }
            (
                torc_client::Read {
                    value: siblings.values.pop(),
                    context: siblings.context,
                },
                None,
            )
        }
        result => result?,
    };
    let value = match read.value {
        Some(value) => crate::support::collection::whole(&untraced, (bucket, key), value).await?,
        None => None,
    };
    let Some(value) = value else {
        let key = args.key.to_string_lossy();
        writeln!(
            io::stderr(),
            "torc: key `{key}` not found in bucket `{}`",
            args.data.bucket
        )?;
        return Ok(ExitCode::from(REFUSED));
    };
    match (args.output, args.file) {
        (_, Some(file)) => std::fs::write(&file, &value.bytes)
            .with_context(|| format!("cannot write {}", file.display()))?,
        (Output::Text, None) => {
            output::text(&value.bytes)?;
            // Keep the shell prompt on its own line. A pipe gets the value unchanged.
            if io::stdout().is_terminal() && !value.bytes.ends_with(b"\n") {
                output::raw(b"\n")?;
            }
        }
        (Output::Json, None) => {
            let text = Text::of(&value.bytes);
            let mut shown = json!({
                "key": Text::of(args.key.as_bytes()).text,
                "value": text.text,
                "encoding": if text.is_base64 { "base64" } else { "utf-8" },
                "content_type": value.meta.content_type,
                "etag": unquoted(value.meta.etag.as_deref()),
                "last_modified": value.meta.last_modified,
                "expires_ms": value.meta.expires_ms,
                "context": read.context,
            });
            if let Some(revision) = revision {
                shown["revision"] = revision.into();
            }
            traces.print_json(shown)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints all values as JSON. Raw output can hold only one value, so it fails instead.
fn show_siblings(args: &GetArgs, siblings: &Siblings, traces: Traces) -> anyhow::Result<ExitCode> {
    if args.output == Output::Json && args.file.is_none() {
        let values: Vec<_> = siblings.values.iter().map(to_json).collect();
        traces.print_json(json!({
            "key": Text::of(args.key.as_bytes()).text,
            "context": siblings.context,
            "siblings": values,
        }))?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut previews = String::new();
    for value in &siblings.values {
        let preview: String = String::from_utf8_lossy(&value.bytes)
            .chars()
            .take(PREVIEW_CHARS)
            .collect();
        writeln!(previews, "  {preview:?}")?;
    }
    bail!(
        "`{}` has {} concurrent values:\n{previews}read them with --output json, or replace them with `torc put --context {}`",
        args.key.to_string_lossy(),
        siblings.values.len(),
        siblings.context.as_deref().unwrap_or_default()
    )
}

fn to_json(value: &Value) -> serde_json::Value {
    let text = Text::of(&value.bytes);
    json!({
        "value": text.text,
        "encoding": if text.is_base64 { "base64" } else { "utf-8" },
        "content_type": value.meta.content_type,
        "expires_ms": value.meta.expires_ms,
    })
}
