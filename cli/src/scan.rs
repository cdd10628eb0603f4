//! `torc ls`, `torc watch` and `torc delete --prefix`.

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use clap::{Args, ValueEnum};
use serde_json::json;
use torc_client::{
    Client, Quorum, ReadOptions, ScanOptions, Scanned, ScannedKey, Siblings, Text, Value,
    WriteOptions, plural,
};

use crate::args::{DataArgs, Output};
use crate::change::confirm;
use crate::exit::Usage;
use crate::keys::client;
use crate::output;
use crate::reconnect::reconnecting;
use crate::records::RecordFormat;

/// Keys per request.
const PAGE: usize = 1_000;
/// The most keys that one page, and so one watch, can hold.
const PAGE_MAX: usize = 10_000;
/// The size of the keys and values at which a page with values ends, in bytes.
const PAGE_BYTES: usize = 4 << 20;
/// The length of each long poll, and so the time that it takes to notice a hung node.
const WAIT: Duration = Duration::from_secs(10);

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
    /// Replicas to wait for: one, quorum, all, or a number [default: the bucket's]
    #[arg(short, value_name = "REPLICAS")]
    r: Option<Quorum>,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    format: RecordFormat,
    #[command(flatten)]
    data: DataArgs,
}

#[derive(Debug, Args)]
pub(crate) struct WatchArgs {
    /// Key (arbitrary bytes)
    key: OsString,
    /// Watch all keys with this prefix, up to 10,000, in an ordered bucket
    #[arg(long)]
    prefix: bool,
    /// What counts as a change
    #[arg(long, value_enum, default_value_t)]
    etag: EtagKind,
    /// Replicas to wait for: one, quorum, all, or a number [default: the bucket's]
    #[arg(short, value_name = "REPLICAS")]
    r: Option<Quorum>,
    /// Output format; json prints one event per line
    #[arg(long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    format: RecordFormat,
    #[command(flatten)]
    data: DataArgs,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum EtagKind {
    /// Every write
    #[default]
    Version,
    /// A different value, but not a TTL renewal; a prefix may then hold 4 MiB
    Content,
}

fn bytes(text: Option<&OsString>) -> Bytes {
    text.map(|text| Bytes::copy_from_slice(text.as_bytes()))
        .unwrap_or_default()
}

pub(crate) async fn list(args: ListArgs) -> anyhow::Result<ExitCode> {
    let client = client(&args.data)?;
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

/// Returns a JSON object with these bytes as text or base64.
fn named(name: &str, bytes: &[u8]) -> serde_json::Value {
    match Text::of(bytes) {
        Text {
            text,
            is_base64: true,
        } => json!({ name: text, "encoding": "base64" }),
        Text { text, .. } => json!({ name: text }),
    }
}

/// Prints the current state, then each change, until it is interrupted. Once the first request has
/// succeeded, it reconnects after outages.
pub(crate) async fn watch(args: WatchArgs) -> anyhow::Result<ExitCode> {
    let client = client(&args.data)?.sticky();
    if args.prefix {
        watch_prefix(&client, &args).await
    } else {
        watch_key(&client, &args).await
    }
}

async fn watch_key(client: &Client, args: &WatchArgs) -> anyhow::Result<ExitCode> {
    let (bucket, key) = (&args.data.bucket, args.key.as_bytes());
    let options = ReadOptions {
        r: args.r,
        deadline: None,
    };
    let (mut shown, mut read) = (
        Vec::new(),
        Some(client.get_siblings(bucket, key, &options).await?),
    );
    loop {
        if let Some(Siblings { values, .. }) = read {
            if values == shown {
                // On a 0.2.0 node, a set with an expired sibling keeps its ETag and is returned at once.
                tokio::time::sleep(Duration::from_millis(100)).await;
            } else if args.etag == EtagKind::Version || contents(&values) != contents(&shown) {
                print_event(args, key, &values)?;
            }
            shown = values;
        }
        let etag = shown.first().and_then(|value| value.meta.etag.as_deref());
        read = reconnecting(|| client.watch_siblings(bucket, key, etag, WAIT, &options)).await?;
    }
}

/// Returns the bytes of a key's values, in an order that rewriting a sibling does not change.
fn contents(values: &[Value]) -> Vec<&Bytes> {
    let mut contents: Vec<_> = values.iter().map(|value| &value.bytes).collect();
    contents.sort_unstable();
    contents
}

/// Returns whether a watcher has nothing to print for a key that it knows as `old`.
fn is_unchanged(etag: EtagKind, old: &ScannedKey, new: &ScannedKey) -> bool {
    let sorted = |key: &ScannedKey| {
        let mut values = key.values.clone();
        values.sort_unstable();
        values
    };
    match etag {
        EtagKind::Version => old.entry.listed == new.entry.listed,
        EtagKind::Content => sorted(old) == sorted(new),
    }
}

/// Fails if a watched page cannot hold all keys of its prefix.
fn check_complete(page: &Scanned) -> anyhow::Result<()> {
    if page.keys.len() >= PAGE_MAX {
        anyhow::bail!("the prefix has {PAGE_MAX} keys or more; watch a longer one");
    }
    let with_values = page.keys.iter().filter(|key| !key.values.is_empty());
    let bytes =
        with_values.map(|it| it.key.len() + it.values.iter().map(Bytes::len).sum::<usize>());
    if page.cursor.is_some() && bytes.sum::<usize>() >= PAGE_BYTES {
        anyhow::bail!(
            "the prefix holds 4 MiB or more; watch a longer one, or omit `--etag content`"
        );
    }
    Ok(())
}

async fn watch_prefix(client: &Client, args: &WatchArgs) -> anyhow::Result<ExitCode> {
    let mut options = ScanOptions::prefix(bytes(Some(&args.key)));
    (options.limit, options.r) = (Some(PAGE_MAX), args.r);
    options.content_etag = args.etag == EtagKind::Content;
    options.values = options.content_etag;
    let (mut etag, mut known) = (None::<String>, Vec::<ScannedKey>::new());
    let read = ReadOptions {
        r: args.r,
        deadline: None,
    };
    loop {
        let poll = |etag| client.watch_scan(&args.data.bucket, &options, etag, WAIT);
        let page = match &etag {
            None => poll("\"none\"").await?,
            Some(etag) => reconnecting(|| poll(etag)).await?,
        };
        let Some(page) = page else {
            continue;
        };
        check_complete(&page)?;
        etag = Some(page.etag.unwrap_or_default());
        // A page that ran out of time says nothing about the keys after its last one.
        let end = page
            .keys
            .last()
            .map(|it| it.key.clone())
            .unwrap_or_default();
        let covered = known.partition_point(|old| page.cursor.is_none() || old.key <= end);
        let find = |keys: &[ScannedKey], key: &Bytes| {
            let at = keys.binary_search_by(|it| it.key.cmp(key)).ok()?;
            Some(keys[at].clone())
        };
        for old in known[..covered]
            .iter()
            .filter(|old| find(&page.keys, &old.key).is_none())
        {
            print_event(args, &old.key, &[])?;
        }
        for new in page.keys.iter().filter(|new| {
            !find(&known, &new.key).is_some_and(|old| is_unchanged(args.etag, &old, new))
        }) {
            let values = reconnecting(|| client.get_siblings(&args.data.bucket, &new.key, &read))
                .await?
                .values;
            if !values.is_empty() {
                print_event(args, &new.key, &values)?;
            }
        }
        known.splice(..covered, page.keys);
    }
}

/// Prints a key's new values; none mean that it was deleted or has expired.
fn print_event(args: &WatchArgs, key: &[u8], values: &[Value]) -> anyhow::Result<()> {
    let values: Vec<Bytes> = values.iter().map(|value| value.bytes.clone()).collect();
    let event = if values.is_empty() { "delete" } else { "put" };
    if args.output == Output::Text {
        return output::text(
            &args
                .format
                .format(&[event.as_bytes(), key], Some(&values))?,
        );
    }
    let mut line = named("key", key);
    line["event"] = event.into();
    line["values"] = values.iter().map(|value| named("value", value)).collect();
    output::line(line.to_string())
}

/// Deletes all keys with a prefix, after asking.
pub(crate) async fn delete_prefix(
    data: &DataArgs,
    prefix: &[u8],
    yes: bool,
    options: &WriteOptions,
) -> anyhow::Result<()> {
    let (client, bucket, shown) = (client(data)?, &data.bucket, prefix.escape_ascii());
    if prefix.is_empty() {
        return Err(Usage(
            "the prefix must not be empty; `torc bucket delete` removes a whole bucket".into(),
        )
        .into());
    }
    let what = format!("every key in bucket `{bucket}` that begins with `{shown}`");
    confirm(
        yes,
        &format!("this deletes {what}"),
        &format!("Delete {what}?"),
    )?;
    let (mut deleted, mut cursor, mut progress) = (0, None, output::Progress::new());
    loop {
        let step = client
            .delete_prefix(bucket, prefix, cursor.as_deref(), options)
            .await;
        let step = step.with_context(|| format!("stopped after {}", plural(deleted, "key")))?;
        (deleted, cursor) = (deleted + step.deleted, step.cursor);
        let done = format!("deleted {}", plural(deleted, "key"));
        if cursor.is_none() {
            progress.finish();
            return output::line(done);
        }
        progress.say(&done);
    }
}
