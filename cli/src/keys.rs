//! `torc get`, `put`, `delete`, `batch`.

use std::ffi::OsStr;
use std::io::{self, BufRead, BufReader, IsTerminal as _, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context as _;
use bytes::Bytes;
use serde_json::json;
use torc_client::{
    BATCH_OPERATIONS_MAX, BatchReply, Client, ClientConfig, ReadOptions, Routing, Text,
    WriteOptions, Written, plural,
};

use crate::args::{BatchArgs, DataArgs, DeleteArgs, GetArgs, Output, PutArgs, WriteArgs};
use crate::exit::{REFUSED, UNREACHABLE, Unreachable, Usage, is_read_enough, refusal_code};
use crate::output;

/// Greatest value that is read from a file or standard input: the greatest that a node can be set to.
const VALUE_BYTES_MAX: u64 = 64 << 20;
/// Longest line of a batch: a value in base64, and room for the rest.
const LINE_BYTES_MAX: u64 = 90 << 20;
/// Bytes of lines after which a batch is sent, though it could hold more of them.
const BATCH_BYTES: usize = 512 << 10;

pub(crate) async fn get(args: GetArgs) -> anyhow::Result<ExitCode> {
    let client = client(&args.data)?;
    let options = ReadOptions {
        r: args.r,
        deadline: args.data.deadline,
    };
    let (bucket, key) = (&args.data.bucket, args.key.as_bytes());
    let (read, revision) = match client.get_with_revision(bucket, key, &options).await {
        Err(error) if error.has_siblings() => {
            let mut siblings = client.get_siblings(bucket, key, &options).await?;
            if siblings.values.len() > 1 {
                return crate::siblings::show(&args, &siblings);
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
    let Some(value) = read.value else {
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
            // So that the shell's prompt does not stand behind it. A pipe gets the value as it is.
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
            output::json(&shown)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn put(args: PutArgs) -> anyhow::Result<ExitCode> {
    let value = match (&args.file, &args.value) {
        (Some(file), _) => read_file(file)?,
        (None, Some(value)) if value != OsStr::new("-") => Bytes::copy_from_slice(value.as_bytes()),
        _ => read_stdin()?,
    };
    let client = client(&args.data)?;
    let options = WriteOptions {
        ttl: args.ttl,
        content_type: args.content_type,
        ..write_options(args.write, &args.data)
    };
    if args.atomic.is_set() || args.keep_ttl {
        let (bucket, key) = (&args.data.bucket, args.key.as_bytes());
        let options = args.atomic.options(options);
        let committed = if args.keep_ttl {
            client.put_keep_ttl(bucket, key, value, &options).await?
        } else {
            client.put_if(bucket, key, value, &options).await?
        };
        if args.output == Output::Json {
            output::json(&crate::atomic::to_json(&args.key, &committed))?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    let written = client
        .put(&args.data.bucket, args.key.as_bytes(), value, &options)
        .await?;
    warn_superseded(&written, &args.key);
    if args.output == Output::Json {
        output::json(&json!({
            "key": Text::of(args.key.as_bytes()).text,
            "etag": unquoted(written.etag.as_deref()),
            "context": written.context,
            "superseded": written.superseded,
        }))?;
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn delete(args: DeleteArgs) -> anyhow::Result<ExitCode> {
    let client = client(&args.data)?;
    let options = write_options(args.write, &args.data);
    if args.prefix
        && (args.atomic.is_set()
            || options.context.is_some()
            || options.sloppy.is_some()
            || options.fsync)
    {
        return Err(Usage("of the write options, --prefix supports only -w".into()).into());
    }
    for key in &args.keys {
        if args.prefix {
            crate::scan::delete_prefix(&args.data, key.as_bytes(), args.yes, &options).await?;
            continue;
        }
        let failed = || format!("cannot delete `{}`", key.to_string_lossy());
        if args.atomic.is_set() {
            client
                .delete_if(
                    &args.data.bucket,
                    key.as_bytes(),
                    &args.atomic.options(options.clone()),
                )
                .await
                .with_context(failed)?;
            continue;
        }
        let written = client
            .delete(&args.data.bucket, key.as_bytes(), &options)
            .await
            .with_context(failed)?;
        warn_superseded(&written, key);
    }
    Ok(ExitCode::SUCCESS)
}

/// Sends as many lines at a time as one request may have; stops at the first request that fails as a whole, and not
/// when nobody reads the answers any more.
pub(crate) async fn batch(args: BatchArgs) -> anyhow::Result<ExitCode> {
    let client = client(&args.data)?;
    let input: Box<dyn BufRead> = match &args.file {
        Some(path) if path != Path::new("-") => {
            let file = std::fs::File::open(path)
                .with_context(|| format!("cannot open {}", path.display()))?;
            Box::new(BufReader::new(file))
        }
        _ => Box::new(BufReader::new(io::stdin())),
    };
    let mut input = as_json_lines(input).context("cannot read the operations")?;
    let (mut done, mut refused, mut unavailable) = (0, 0, 0);
    let mut is_read = true;
    loop {
        let lines = next_lines(&mut *input)?;
        if lines.is_empty() {
            break;
        }
        let replies = client
            .batch_lines(&args.data.bucket, &lines)
            .await
            .with_context(|| format!("stopped after {}", plural(done, "operation")))?;
        done += replies.len();
        for reply in &replies {
            // A missing key is the result of a get, but the failure of an expire, which has an outcome.
            let has_outcome = || {
                reply
                    .more
                    .get("error")
                    .is_some_and(|it| it["outcome"].is_string())
            };
            if reply.status >= 400 && (reply.status != 404 || has_outcome()) {
                refused += 1;
                unavailable += usize::from(refusal_code(reply.status) == UNREACHABLE);
            }
        }
        is_read = is_read
            && print_replies(&replies)
                .with_context(|| format!("stopped after {}", plural(done, "operation")))?;
    }
    if refused == 0 {
        return Ok(ExitCode::SUCCESS);
    }
    let said = format!(
        "{refused} of {} failed; see the output for details",
        plural(done, "operation")
    );
    // Where nothing else is at fault, the same operations may go through later.
    if unavailable == refused {
        return Err(Unreachable(said).into());
    }
    anyhow::bail!(said)
}

/// Converts a JSON array or indented objects to JSON Lines, in a temporary file, so that a malformed
/// document applies nothing. Returns JSON Lines unchanged.
fn as_json_lines(mut input: Box<dyn BufRead>) -> anyhow::Result<Box<dyn BufRead>> {
    const BOM: &[u8] = "\u{feff}".as_bytes();
    let mut start: Vec<u8> = Vec::new();
    while start.trim_ascii().is_empty() {
        start.clear();
        if input.by_ref().take(4_096).read_until(b'\n', &mut start)? == 0 {
            break;
        }
        if start.starts_with(BOM) {
            start.drain(..BOM.len());
        }
    }
    let is_document = matches!(start.trim_ascii(), [b'[', ..] | b"{");
    let input = io::Cursor::new(start).chain(input);
    if !is_document {
        return Ok(Box::new(input));
    }
    let mut objects = torc_import::JsonObjects::new(input);
    let mut lines = io::BufWriter::new(tempfile::tempfile()?);
    while let Some(line) = objects.next_line().map_err(anyhow::Error::msg)? {
        writeln!(lines, "{line}")?;
    }
    let mut file = lines.into_inner()?;
    io::Seek::rewind(&mut file)?;
    Ok(Box::new(BufReader::new(file)))
}

/// Answers whether anybody reads them.
fn print_replies(replies: &[BatchReply]) -> anyhow::Result<bool> {
    let mut text = String::new();
    for reply in replies {
        text.push_str(&serde_json::to_string(reply)?);
        text.push('\n');
    }
    match output::text(text.as_bytes()) {
        Err(error) if is_read_enough(&error) => Ok(false),
        written => written.map(|()| true),
    }
}

fn next_lines(input: &mut dyn BufRead) -> anyhow::Result<Vec<String>> {
    let mut lines = Vec::new();
    let mut bytes = 0;
    while lines.len() < BATCH_OPERATIONS_MAX && bytes < BATCH_BYTES {
        let mut line = String::new();
        let read = input
            .take(LINE_BYTES_MAX)
            .read_line(&mut line)
            .context("cannot read the operations")?;
        if read == 0 {
            break;
        }
        bytes += read;
        let line = line.trim();
        if !line.is_empty() {
            lines.push(line.to_owned());
        }
    }
    Ok(lines)
}

/// One request needs no ring: any node serves any key.
pub(crate) fn client(args: &DataArgs) -> anyhow::Result<Client> {
    let mut config = ClientConfig::new(args.node.clone());
    config.routing = Routing::InTurn;
    if let Some(deadline) = args.deadline {
        config.deadline = deadline;
    }
    crate::connect::client(config)
}

fn write_options(write: WriteArgs, data: &DataArgs) -> WriteOptions {
    WriteOptions {
        w: write.w,
        deadline: data.deadline,
        context: write.context,
        sloppy: write.sloppy.then_some(true),
        fsync: write.fsync,
        ..WriteOptions::default()
    }
}

/// As lists and batches show it: the quotes are HTTP's.
fn unquoted(etag: Option<&str>) -> Option<&str> {
    etag.map(|etag| etag.trim_matches('"'))
}

fn warn_superseded(written: &Written, key: &OsStr) {
    if written.superseded {
        let key = key.to_string_lossy();
        // A closed standard error is no reason to fail: the write is done.
        let _ = writeln!(
            io::stderr(),
            "torc: `{key}` already has a newer version, which is kept"
        );
    }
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
        anyhow::bail!(
            "the value exceeds {VALUE_BYTES_MAX} bytes, the highest limit that a node supports"
        );
    }
    Ok(value.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_cut_where_a_request_is_full() {
        let many = "{}\n".repeat(BATCH_OPERATIONS_MAX + 1);
        let mut input = many.as_bytes();
        assert_eq!(
            next_lines(&mut input).expect("lines").len(),
            BATCH_OPERATIONS_MAX
        );
        assert_eq!(next_lines(&mut input).expect("lines").len(), 1);
        assert!(next_lines(&mut input).expect("lines").is_empty());
        let long = format!("{}\n{}\n", "x".repeat(BATCH_BYTES), "y");
        let mut input = long.as_bytes();
        assert_eq!(next_lines(&mut input).expect("lines").len(), 1);
        let mut input = &b"\n  \n{}"[..];
        assert_eq!(next_lines(&mut input).expect("lines"), ["{}"]);
    }
}
