//! `torc import`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, ValueEnum};
use serde::Serialize;
use torc_client::bulk::PageRequest;
use torc_client::{Client, plural};
use torc_import::{
    Checked, ColumnType, Columns, CsvDialect, Format, Import, JsonLayout, Options, Progress,
    Summary, export_name,
};

use crate::support::args::DataArgs;
use crate::support::errors::{REFUSED, Usage, success_if};
use crate::support::output::{self, Output};
use crate::support::{connect, progress};

/// How long a batch is retried while the cluster is unreachable or has no quorum.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Default timeout of one batch; `--deadline` overrides it.
const DEADLINE: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
#[command(
    after_help = "To resume an interrupted import, run the same command again. Each record \
        overwrites its key, unless you pass --only-missing."
)]
pub(crate) struct ImportArgs {
    /// The export: CSV, JSON, a SQL dump or a Redis RDB file, optionally gzipped; - for standard input; or the
    /// redis:// or rediss:// URL of a server
    export: PathBuf,
    /// Format of the export [default: detected from the content]
    #[arg(long, value_enum)]
    format: Option<FormatArg>,
    /// How a JSON export holds its keys and values [default: detected from the content]
    #[arg(long, value_enum, value_name = "LAYOUT")]
    json_layout: Option<JsonLayoutArg>,
    /// Table of a SQL dump, as NAME or SCHEMA.NAME; separate several with commas [default: the only table
    /// with the key and value columns, or else kv]
    #[arg(long, value_name = "NAME")]
    table: Option<String>,
    /// Redis database to import; keys of other databases are then ignored [default: that of the URL, or 0]
    #[arg(long, value_name = "NUMBER")]
    database: Option<u32>,
    /// Name of the key column
    #[arg(long, value_name = "NAME", default_value = "key")]
    key_column: String,
    /// Name of the value column
    #[arg(long, value_name = "NAME", default_value = "value")]
    value_column: String,
    /// Type of the key column in SQL or CSV [default: as the dump declares]
    #[arg(long, value_enum, value_name = "TYPE")]
    key_type: Option<ColumnTypeArg>,
    /// Type of the value column in SQL or CSV [default: as the dump declares]
    #[arg(long, value_enum, value_name = "TYPE")]
    value_type: Option<ColumnTypeArg>,
    /// Character encoding to convert from, such as windows-1252 [default: UTF-8, UTF-16, or as the dump declares]
    #[arg(long, value_name = "NAME")]
    encoding: Option<String>,
    /// CSV field delimiter [default: comma, semicolon, tab or |, as in the header]
    #[arg(long, value_name = "CHAR", value_parser = delimiter)]
    delimiter: Option<u8>,
    /// Program that wrote a CSV or tab-separated file, which decides its escapes and NULLs [default: csv, unless
    /// the file is ambiguous]
    #[arg(long, value_name = "NAME", value_parser = dialect(), conflicts_with = "json_layout")]
    dialect: Option<CsvDialect>,
    /// Column names of a CSV file without a header, such as key,value
    #[arg(
        long,
        value_name = "NAMES",
        value_delimiter = ',',
        conflicts_with = "json_layout"
    )]
    columns: Option<Vec<String>>,
    /// CSV field that means NULL when it is not quoted [default: the dialect's]
    #[arg(long, value_name = "TEXT")]
    null: Option<String>,
    /// No CSV field means NULL: store empty fields and the text NULL as they are
    #[arg(long, conflicts_with = "null")]
    no_null: bool,
    /// Line ending of a MySQL export, whose values may end with CR [default: that of the header or the first row]
    #[arg(long, value_name = "NAME", value_parser = ["lf", "crlf"], requires = "dialect")]
    line_ending: Option<String>,
    /// Remove whitespace around CSV fields
    #[arg(long)]
    trim: bool,
    /// Skip records whose value is NULL
    #[arg(long)]
    skip_nulls: bool,
    /// Check the export and show what it holds; needs no cluster
    #[arg(long, conflicts_with = "verify_only")]
    dry_run: bool,
    /// Checkpoint file for resuming [default: the export's name plus .checkpoint]
    #[arg(long, value_name = "FILE")]
    checkpoint: Option<PathBuf>,
    /// Only compare the cluster with the export; write nothing
    #[arg(long)]
    verify_only: bool,
    /// With --verify-only: also fail if the bucket has keys that the export lacks
    #[arg(long, requires = "verify_only")]
    exact: bool,
    /// Write only the keys that the bucket lacks; all others keep their values
    #[arg(long)]
    only_missing: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    data: DataArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum FormatArg {
    #[value(alias = "tsv")]
    Csv,
    #[value(alias = "json")]
    Jsonl,
    Sql,
    Rdb,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum JsonLayoutArg {
    Records,
    Consul,
    Map,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum ColumnTypeArg {
    Text,
    Bytea,
}

fn delimiter(text: &str) -> Result<u8, &'static str> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => Err("expected one ASCII character other than a quote, or `tab`"),
    }
}

fn dialect() -> impl TypedValueParser<Value = CsvDialect> {
    PossibleValuesParser::new(CsvDialect::ALL.map(CsvDialect::name)).try_map(|name| {
        let mut dialects = CsvDialect::ALL.into_iter();
        dialects
            .find(|it| it.name() == name)
            .ok_or("unknown dialect")
    })
}

fn options(args: &ImportArgs) -> Options {
    let column_type = |kind| match kind {
        ColumnTypeArg::Text => ColumnType::Text,
        ColumnTypeArg::Bytea => ColumnType::Bytea,
    };
    let mut options = Options::default();
    options.detect_format = args.format.is_none();
    options.encoding.clone_from(&args.encoding);
    options.delimiter = args.delimiter;
    options.json_layout = args.json_layout.map(|layout| match layout {
        JsonLayoutArg::Records => JsonLayout::Records,
        JsonLayoutArg::Consul => JsonLayout::Consul,
        JsonLayoutArg::Map => JsonLayout::Map,
    });
    options.dialect = args.dialect;
    options.columns.clone_from(&args.columns);
    options.null.clone_from(&args.null);
    options.no_null = args.no_null;
    options.crlf = args.line_ending.as_ref().map(|name| name == "crlf");
    options.database = args.database;
    options.trim = args.trim;
    options.skip_nulls = args.skip_nulls;
    options.key_type = args.key_type.map(column_type);
    options.value_type = args.value_type.map(column_type);
    options
}

fn format(args: &ImportArgs) -> anyhow::Result<Format> {
    if args.json_layout.is_some()
        && matches!(
            args.format,
            Some(FormatArg::Csv | FormatArg::Sql | FormatArg::Rdb)
        )
    {
        bail!(Usage("--json-layout is only for JSON exports".to_owned()));
    }
    if (args.dialect.is_some() || args.columns.is_some())
        && matches!(
            args.format,
            Some(FormatArg::Jsonl | FormatArg::Sql | FormatArg::Rdb)
        )
    {
        bail!(Usage(
            "--dialect and --columns are only for CSV and tab-separated files".to_owned()
        ));
    }
    Ok(match args.format {
        Some(FormatArg::Csv) => Format::Csv,
        Some(FormatArg::Jsonl) => Format::JsonLines,
        Some(FormatArg::Sql) => Format::Sql,
        Some(FormatArg::Rdb) => Format::Rdb,
        None => format_from_extension(&args.export).unwrap_or(Format::Csv),
    })
}

pub(crate) async fn run(args: ImportArgs) -> anyhow::Result<ExitCode> {
    let format = format(&args)?;
    let options = options(&args);
    let scratch;
    let checkpoint = match args.checkpoint {
        Some(path) => path,
        None if args.export.is_file() && args.export != Path::new("/dev/stdin") => {
            let mut name = args.export.clone().into_os_string();
            name.push(".checkpoint");
            name.into()
        }
        // A pipe or a server has no name under which a later run could find its checkpoint.
        None => {
            scratch = tempfile::tempdir().context("cannot create a temporary directory")?;
            scratch.path().join("checkpoint")
        }
    };
    let import = Import {
        export: args.export,
        format,
        columns: Columns {
            table: args.table.unwrap_or_default(),
            key: args.key_column,
            value: args.value_column,
        },
        bucket: args.data.bucket,
        checkpoint,
        verify_only: args.verify_only,
        only_missing: args.only_missing,
        patience: RETRY_TIMEOUT,
    };
    let failed = || format!("cannot import {}", export_name(&import.export));
    let mut export = Checked::new(&import, &options).with_context(failed)?;
    if args.dry_run {
        report(&export).with_context(failed)?;
        match args.output {
            Output::Json => output::json(export.contents())?,
            Output::Text => output::line(preview(&export)?)?,
        }
        return Ok(success_if(export.contents().skipped == 0));
    }
    let mut config = connect::in_turn(&args.data.node, args.data.deadline.or(Some(DEADLINE)));
    // Storing the same record twice leaves the same value.
    config.retry_unknown = true;
    let client = connect::client(config)?;
    export.apply_limits(&client).await.with_context(failed)?;
    report(&export).with_context(failed)?;
    let mut display = progress::Progress::new();
    let mut skipped = 0;
    let summary = torc_import::run_checked(&export, &client, &mut |step| {
        display.show(&match step {
            Progress::Resumed(records) => {
                skipped = records;
                format!(
                    "resuming: an earlier run stored {}",
                    plural(records, "record")
                )
            }
            Progress::Restarted(records) => {
                output::warnings(&[format!(
                    "the export or the options have changed since an interrupted import, so this one starts from the beginning; that import stored {}, and no key is deleted",
                    plural(records, "record")
                )]);
                "starting".to_owned()
            }
            Progress::Stored(records) if import.only_missing => format!("{} stored or kept", plural(records, "record")),
            Progress::Stored(records) => format!("{} stored", plural(records, "record")),
            Progress::Verified(done, keys) => format!("{done} of {} verified", plural(keys, "key")),
        });
    })
    .await
    .with_context(failed)?;
    display.finish();
    let mut extra = None;
    if import.verify_only {
        let found = extra_keys(&client, &import.bucket, &export).await;
        match found.context("cannot look for keys that the export lacks") {
            Err(error) if !args.exact => output::warnings(&[format!("{error:#}")]),
            found => extra = Some(found?),
        }
    }
    let unwanted = extra.filter(|count| args.exact && *count > 0);
    let document = Report {
        summary: &summary,
        extra,
    };
    args.output.print(&document, text(&summary, unwanted))?;
    if summary.is_equal() && unwanted.is_none() {
        return Ok(success_if(summary.skipped == 0));
    }
    if skipped > 0 {
        output::warnings(&[format!(
            "skipped {} that an earlier run stored; to store every record again, repeat the command",
            plural(skipped, "record")
        )]);
    }
    Ok(ExitCode::from(REFUSED))
}

#[derive(Serialize)]
struct Report<'a> {
    #[serde(flatten)]
    summary: &'a Summary,
    /// With `--verify-only`: the number of keys that only the bucket has.
    #[serde(skip_serializing_if = "Option::is_none")]
    extra: Option<u64>,
}

/// Counts and warns of the bucket's keys that the export lacks, such as those whose deletion it has missed.
async fn extra_keys(
    client: &Client,
    bucket: &str,
    export: &Checked,
) -> Result<u64, torc_client::Error> {
    let (mut request, mut count, mut first) = (PageRequest::default(), 0_u64, None);
    loop {
        let page = client.list_page(bucket, &request).await?;
        let keys = page.keys.iter().filter_map(|listed| listed.key().bytes());
        for key in keys.filter(|key| !export.contains(key)) {
            count += 1;
            first.get_or_insert(key);
        }
        request.cursor = page.cursor;
        if request.cursor.is_none() {
            break;
        }
    }
    if let Some(key) = first {
        let (keys, example) = (plural(count, "key"), key.escape_ascii());
        output::warnings(&[format!(
            "the bucket also has {keys} that the export lacks, such as `{example}`"
        )]);
    }
    Ok(count)
}

/// Prints the warnings, and names every key that cannot be imported.
fn report(export: &Checked) -> anyhow::Result<()> {
    output::warnings(&export.contents().warnings);
    if export.contents().skipped > 0 {
        let mut reader = export.reader()?;
        while let Some(skipped) = reader.next_skipped()? {
            output::note(format!("torc: skipped {skipped}"));
        }
    }
    Ok(())
}

/// Describes an export and shows the start of its first records.
fn preview(export: &Checked) -> anyhow::Result<String> {
    let contents = export.contents();
    let mut lines = vec![format!("format    {}", contents.format)];
    lines.extend(
        contents
            .tables
            .iter()
            .map(|table| format!("table     {}", table.escape_debug())),
    );
    lines.push(format!(
        "records   {}\nkeys      {}\n{}checksum  {} (export)",
        contents.records,
        contents.keys,
        omitted_lines(contents.expired, contents.skipped),
        contents.checksum_export
    ));
    let show = |bytes: &[u8]| {
        let start = String::from_utf8_lossy(&bytes[..bytes.len().min(60)]);
        format!("{start:?}{}", if bytes.len() > 60 { "..." } else { "" })
    };
    let mut reader = export.reader()?;
    for _ in 0..3 {
        let Some(entry) = reader.next_preview()? else {
            break;
        };
        lines.push(format!(
            "sample    {} = {}",
            show(&entry.key),
            show(&entry.values[0].bytes)
        ));
    }
    lines.push("dry run: nothing was stored".to_owned());
    Ok(lines.join("\n"))
}

fn format_from_extension(export: &Path) -> Option<Format> {
    match export.extension()?.to_ascii_lowercase().to_str()? {
        "csv" => Some(Format::Csv),
        "json" | "jsonl" | "ndjson" => Some(Format::JsonLines),
        "sql" => Some(Format::Sql),
        "rdb" => Some(Format::Rdb),
        _ => None,
    }
}

fn omitted_lines(expired: u64, skipped: u64) -> String {
    let line = |name: &str, keys: u64| match keys {
        0 => String::new(),
        _ => format!("{name}   {keys}\n"),
    };
    line("expired", expired) + &line("skipped", skipped)
}

fn text(summary: &Summary, unwanted: Option<u64>) -> String {
    let Summary {
        records,
        keys,
        equal,
        missing,
        different,
        ..
    } = summary;
    let verdict = if let Some(count) = unwanted.filter(|_| summary.is_equal()) {
        format!("NOT EQUAL: {} only in the cluster", plural(count, "key"))
    } else if summary.is_equal() && summary.skipped > 0 {
        let values = match summary.kept {
            0 => " with its value".to_owned(),
            kept => format!(", {kept} of them with another value"),
        };
        format!(
            "INCOMPLETE: {} skipped; the cluster holds every other unexpired key{values}",
            plural(summary.skipped, "key")
        )
    } else if summary.is_equal() && summary.kept > 0 {
        format!(
            "COMPLETE: the cluster holds every unexpired key of the export; {} kept another value",
            plural(summary.kept, "key")
        )
    } else if summary.is_equal() {
        let unexpired = if summary.expired > 0 {
            "unexpired "
        } else {
            ""
        };
        format!("EQUAL: the cluster holds every {unexpired}key of the export with its value")
    } else {
        format!(
            "NOT EQUAL: {} missing, {different} with a different value, type or expiry; first examples: {}",
            plural(missing, "key"),
            summary.examples.join(", ")
        )
    };
    format!(
        "records   {records}\nkeys      {keys}\nequal     {equal}\n{}checksum  {} (export)\n          {} (cluster)\n{verdict}",
        omitted_lines(summary.expired, summary.skipped),
        summary.checksum_export,
        summary.checksum_cluster
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extension_selects_the_format() {
        for (name, format) in [
            ("a.csv", Format::Csv),
            ("b.NDJSON", Format::JsonLines),
            ("/x/c.sql", Format::Sql),
        ] {
            assert_eq!(format_from_extension(Path::new(name)).expect(name), format);
        }
        assert!(format_from_extension(Path::new("dump")).is_none());
    }
}
