//! `torc ls`.

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::process::ExitCode;

use bytes::Bytes;
use clap::Args;
use serde_json::json;
use torc_client::{Quorum, ScanOptions, Scanned};

use crate::support::args::DataArgs;
use crate::support::connect;
use crate::support::output::{self, Output};
use crate::support::records::{RecordFormat, named};

/// Keys per request.
const PAGE: usize = 1_000;

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// List only keys with this prefix
    #[arg(default_value = "")]
    prefix: OsString,
    /// List only keys from this one on
    #[arg(long, value_name = "KEY")]
    start: Option<OsString>,
    /// List only keys below this one
    #[arg(long, value_name = "KEY")]
    end: Option<OsString>,
    /// List in descending order
    #[arg(long)]
    reverse: bool,
    /// Group keys into folders at this delimiter, such as /
    #[arg(long, short, value_name = "TEXT")]
    delimiter: Option<OsString>,
    /// Print each value after its key and a tab
    #[arg(long)]
    values: bool,
    /// Maximum number of keys and folders
    #[arg(long, short = 'n', value_name = "COUNT")]
    limit: Option<usize>,
    /// Replicas to wait for: one, quorum, all, local, each, or a number [default: the bucket's]
    #[arg(short, value_name = "REPLICAS", value_parser = crate::support::args::quorum)]
    r: Option<Quorum>,
    /// Read as of this snapshot, from `torc snapshot create`
    #[arg(long, value_name = "ID", conflicts_with = "r")]
    snapshot: Option<String>,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    format: RecordFormat,
    #[command(flatten)]
    data: DataArgs,
}

fn bytes(text: Option<&OsString>) -> Bytes {
    text.map(|text| Bytes::copy_from_slice(text.as_bytes()))
        .unwrap_or_default()
}

pub(crate) async fn run(args: ListArgs) -> anyhow::Result<ExitCode> {
    let client = connect::data_at(&args.data, args.snapshot.as_deref())?;
    let mut options = ScanOptions::prefix(bytes(Some(&args.prefix)));
    (options.start, options.end) = (bytes(args.start.as_ref()), bytes(args.end.as_ref()));
    options.delimiter = bytes(args.delimiter.as_ref());
    (options.reverse, options.values, options.r) = (args.reverse, args.values, args.r);
    let mut out = io::BufWriter::new(output::Stdout::new());
    let (mut left, mut separator, mut folders) = (args.limit.unwrap_or(usize::MAX), "", Vec::new());
    if args.output == Output::Json {
        write!(out, "{{\"keys\":[")?;
    }
    while left > 0 {
        options.limit = Some(left.min(PAGE));
        let page = client.scan(&args.data.bucket, &options).await?;
        left = left.saturating_sub(page.keys.len() + page.prefixes.len());
        match args.output {
            Output::Text => write_page(&mut out, &page, &args)?,
            Output::Json => {
                for key in &page.keys {
                    write!(out, "{separator}\n{}", serde_json::to_string(&key.entry)?)?;
                    separator = ",";
                }
                folders.extend(page.prefixes);
            }
        }
        out.flush()?;
        options.cursor = page.cursor;
        if options.cursor.is_none() {
            break;
        }
    }
    match args.output {
        Output::Json if args.delimiter.is_some() => {
            let folders: Vec<_> = folders.iter().map(|it| named("prefix", it)).collect();
            writeln!(out, "],\"prefixes\":{}}}", json!(folders))?;
        }
        Output::Json => writeln!(out, "]}}")?,
        Output::Text => {}
    }
    out.flush()?;
    Ok(ExitCode::SUCCESS)
}

/// Writes a page's keys and folders, merged in scan order.
fn write_page(out: &mut impl Write, page: &Scanned, args: &ListArgs) -> anyhow::Result<()> {
    let keys = page.keys.iter().map(|key| (&key.key, &key.values[..]));
    let mut lines: Vec<_> = keys
        .chain(page.prefixes.iter().map(|it| (it, &[][..])))
        .collect();
    if !page.prefixes.is_empty() {
        lines.sort_by(|(a, _), (b, _)| if args.reverse { b.cmp(a) } else { a.cmp(b) });
    }
    for (key, values) in lines {
        out.write_all(&args.format.format(&[key], args.values.then_some(values))?)?;
    }
    Ok(())
}
