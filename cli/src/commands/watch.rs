//! `torc watch`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;
use bytes::Bytes;
use clap::{Args, ValueEnum};
use torc_client::{
    Client, Error, Quorum, ReadOptions, ScanOptions, Scanned, ScannedKey, Siblings, Value,
};

use crate::support::args::DataArgs;
use crate::support::connect;
use crate::support::output::{self, Output};
use crate::support::records::{RecordFormat, named};

/// Maximum number of keys in one page, and so in one watch.
const PAGE_MAX: usize = 10_000;
/// The size of the keys and values at which a page with values ends, in bytes.
const PAGE_BYTES: usize = 4 << 20;
/// The length of each long poll, and so the time that it takes to notice a hung node.
const WAIT: Duration = Duration::from_secs(10);
/// The wait for a prefix's first page. It is returned as soon as it is complete, which takes long on a slow disk.
const FIRST_PAGE_WAIT: Duration = Duration::from_secs(60);
const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);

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
    /// Replicas to wait for: one, quorum, all, local, each, or a number [default: the bucket's]
    #[arg(short, value_name = "REPLICAS", value_parser = crate::support::args::quorum)]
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

/// Prints the current state, then each change, until it is interrupted. Once the first request has
/// succeeded, it reconnects after outages.
pub(crate) async fn run(args: WatchArgs) -> anyhow::Result<ExitCode> {
    let client = connect::data(&args.data)?.sticky();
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
        bail!("the prefix has {PAGE_MAX} keys or more; watch a longer one");
    }
    let with_values = page.keys.iter().filter(|key| !key.values.is_empty());
    let bytes =
        with_values.map(|it| it.key.len() + it.values.iter().map(Bytes::len).sum::<usize>());
    if page.cursor.is_some() && bytes.sum::<usize>() >= PAGE_BYTES {
        bail!("the prefix holds 4 MiB or more; watch a longer one, or omit `--etag content`");
    }
    Ok(())
}

async fn watch_prefix(client: &Client, args: &WatchArgs) -> anyhow::Result<ExitCode> {
    let mut options = ScanOptions::prefix(Bytes::copy_from_slice(args.key.as_bytes()));
    (options.limit, options.r) = (Some(PAGE_MAX), args.r);
    options.content_etag = args.etag == EtagKind::Content;
    options.values = options.content_etag;
    let (mut etag, mut known) = (None::<String>, Vec::<ScannedKey>::new());
    let read = ReadOptions {
        r: args.r,
        deadline: None,
    };
    loop {
        let poll = |etag, wait| client.watch_scan(&args.data.bucket, &options, etag, wait);
        let page = match &etag {
            None => poll("\"none\"", FIRST_PAGE_WAIT).await?,
            Some(etag) => reconnecting(|| poll(etag, WAIT)).await?,
        };
        let Some(page) = page else {
            continue;
        };
        check_complete(&page)?;
        etag = Some(page.etag.unwrap_or_default());
        // A page that timed out says nothing about the keys after its last one.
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

/// Repeats a read, with backoff, for as long as the cluster is unavailable.
async fn reconnecting<T, F>(read: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut pause = PAUSE_FIRST;
    loop {
        match read().await {
            Err(error) if error.is_clusters_fault() => {
                if pause == PAUSE_FIRST {
                    let reason = error.to_string().replace(char::is_control, " ");
                    output::note(format!("torc: reconnecting: {reason}"));
                }
            }
            result => return result,
        }
        tokio::time::sleep(pause.mul_f64(rand::random_range(0.5..1.0))).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}
