//! `torc changes`: prints a bucket's keys and then its changes, as lines for `torc batch`.
//!
//! Invariant: the cursor file never covers a line that is not in the output file, or that the reader of a pipe has not
//! taken.

mod line_output;
mod socket_queue;

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;
use bytes::Bytes;
use clap::Args;
use torc_client::{BatchLine, BatchOp, Client, FollowEvent, FollowOptions, Follower, KeyChange};

use self::line_output::{Delivery, LineOutput};
use crate::support::args::DataArgs;
use crate::support::cursor_file::CursorFile;
use crate::support::errors::is_output_closed;
use crate::support::retry::{RETRY_FOR, Retries};
use crate::support::transfer::RESET_LINE;
use crate::support::{collection, connect, output};

/// The default timeout of a request, which reads up to 1,000 keys.
const DEADLINE: Duration = Duration::from_secs(10);
/// Lines are written at the end of each page, or at this many bytes.
const BUFFER_BYTES: usize = 64 << 10;
const READER_GONE: &str = "the reader of standard output has exited; the cursor file covers the lines that it has read, \
    whether or not it has processed them. To copy a bucket, use `torc mirror`";

#[derive(Debug, Args)]
pub(crate) struct ChangesArgs {
    /// Only keys with this prefix
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Keep waiting for changes, and reconnect after outages
    #[arg(long, short)]
    follow: bool,
    /// Resume from the cursor in this file, and update it after each page is printed; if it is missing or empty,
    /// begin with all keys
    #[arg(long, value_name = "FILE")]
    cursor_file: Option<PathBuf>,
    /// After a gap, print the line {"op":"reset"} and then all keys, instead of exiting. `torc batch` stops at that line;
    /// to copy a bucket, use `torc mirror`
    #[arg(long)]
    resync: bool,
    #[command(flatten)]
    data: DataArgs,
}

pub(crate) async fn run(mut args: ChangesArgs) -> anyhow::Result<ExitCode> {
    let mut out = LineOutput::open()?;
    if args.cursor_file.is_some() && out.is_closed() {
        bail!(
            "standard output is closed, so the cursor would pass lines that nothing has read; to discard them, \
             redirect it with `> /dev/null`"
        );
    }
    args.data.deadline.get_or_insert(DEADLINE);
    let client = connect::data(&args.data)?;
    let prefix = args.prefix.as_deref().unwrap_or_default().as_bytes();
    let file = args.cursor_file.as_deref();
    let file = file.map(|path| CursorFile::open(path, prefix, None));
    let file = file.transpose()?;
    if file
        .as_ref()
        .is_some_and(|it| it.cursor().or(it.scan_cursor()).is_some())
    {
        out.repair_last_line()?;
    }
    let retry_for = (!args.follow).then_some(RETRY_FOR);
    let mut printer = Printer {
        retry_for,
        client: client.clone(),
        bucket: args.data.bucket.clone(),
        out,
        file,
        lines: Vec::new(),
        ends_with_reset: false,
    };
    let mut options = FollowOptions::prefix(Bytes::copy_from_slice(prefix));
    options.retry_for = retry_for;
    let saved = printer.file.as_ref().and_then(CursorFile::cursor);
    options.cursor = Some(match saved {
        Some(cursor) => cursor,
        None => printer.scan(&options).await?,
    });
    let mut follower = client.follow(&args.data.bucket, options);
    loop {
        match printer.next(&mut follower).await? {
            FollowEvent::ScanStart if args.resync => printer.reset().await?,
            // The bucket is empty. Only another line can show whether the reader is still reading.
            FollowEvent::ScanEnd if printer.ends_with_reset => printer.reset().await?,
            // Printing all keys again would not delete those that have vanished.
            FollowEvent::ScanStart => bail!(
                "the change log no longer reaches back to the cursor (cursor-gap), so deletions may have been missed; \
                 --resync prints a reset line and all keys again. Either nodes were lost or left the ring before all logs \
                 were read, or the pause was too long for the bucket's `changes` setting"
            ),
            FollowEvent::Checkpoint {
                cursor,
                is_caught_up,
            } => {
                printer.checkpoint(&cursor).await?;
                if is_caught_up && !args.follow {
                    return Ok(ExitCode::SUCCESS);
                }
            }
            _ => {}
        }
    }
}

struct Printer {
    /// How long an outage may last; `None` for any time.
    retry_for: Option<Duration>,
    client: Client,
    bucket: String,
    out: LineOutput,
    file: Option<CursorFile>,
    lines: Vec<u8>,
    ends_with_reset: bool,
}

impl Printer {
    /// Prints all keys, and returns the cursor to follow. That is the cursor of an interrupted scan if there was
    /// one, because keys that it printed may have been deleted since.
    async fn scan(&mut self, options: &FollowOptions) -> anyhow::Result<String> {
        let (client, bucket) = (self.client.clone(), &self.bucket.clone());
        let interrupted = self.file.as_ref().and_then(CursorFile::scan_cursor);
        let mut scans = usize::from(interrupted.is_some());
        let mut cursor = match interrupted {
            Some(cursor) => cursor,
            None => {
                client
                    .changes(bucket, options, Duration::ZERO)
                    .await?
                    .cursor
            }
        };
        if let Some(file) = &mut self.file {
            file.begin_scan(&cursor)?;
        }
        let mut follower = client.follow(bucket, options.clone());
        loop {
            match self.next(&mut follower).await? {
                FollowEvent::ScanStart => scans += 1,
                // The follower's own cursor is from the region that it has scanned.
                FollowEvent::Checkpoint { cursor: own, .. } if scans == 1 => break cursor = own,
                FollowEvent::Checkpoint { .. } => break,
                _ => {}
            }
        }
        self.checkpoint(&cursor).await?;
        Ok(cursor)
    }

    /// Prints changes and outages, and returns the next other event.
    async fn next(&mut self, follower: &mut Follower) -> anyhow::Result<FollowEvent> {
        loop {
            match follower.next().await? {
                FollowEvent::Change(change) => {
                    self.ends_with_reset = false;
                    for line in batch_lines(self.complete(change).await?) {
                        self.lines.extend_from_slice(line.text().as_bytes());
                        self.lines.push(b'\n');
                    }
                    if self.lines.len() >= BUFFER_BYTES {
                        self.flush()?;
                    }
                }
                FollowEvent::Reconnecting(error) => {
                    let reason = error.to_string().replace(char::is_control, " ");
                    output::note(format!("torc: reconnecting: {reason}"));
                }
                other => return Ok(other),
            }
        }
    }

    /// Adds the items of a large collection.
    async fn complete(&self, change: KeyChange) -> anyhow::Result<KeyChange> {
        let mut state = match change {
            KeyChange::Put(state) if state.revision.is_some() && state.values.len() == 1 => state,
            other => return Ok(other),
        };
        let read = async || match collection::whole(
            &self.client,
            (&self.bucket, &state.key),
            state.values[0].clone(),
        )
        .await
        {
            Err(error) if error.is_collection_damaged() => {
                output::warnings(&[format!("{error}; its line has a cursor and no items")]);
                Ok(Some(state.values[0].clone()))
            }
            other => other,
        };
        let Some(value) = Retries::new("the cluster", self.retry_for)
            .run(read)
            .await?
        else {
            return Ok(KeyChange::Delete(state.key));
        };
        state.values[0] = value;
        Ok(KeyChange::Put(state))
    }

    /// Prints a reset line, and waits until it is read. A reader that exits at that line then leaves the next one
    /// unread, so the cursor stays before the gap.
    async fn reset(&mut self) -> anyhow::Result<()> {
        self.lines.extend_from_slice(RESET_LINE);
        self.ends_with_reset = true;
        self.flush()?;
        // Like a write to a full pipe, this lasts as long as the reader pauses.
        while self.file.is_some() {
            match self.out.deliver().await? {
                Delivery::Complete => break,
                Delivery::Unread => {}
                Delivery::ReaderGone => bail!(READER_GONE),
            }
        }
        Ok(())
    }

    async fn checkpoint(&mut self, cursor: &str) -> anyhow::Result<()> {
        self.flush()?;
        let file = self.file.as_mut();
        let Some(file) = file.filter(|it| it.cursor().as_deref() != Some(cursor)) else {
            return Ok(());
        };
        match self.out.deliver().await? {
            Delivery::Complete => return file.save(cursor),
            Delivery::Unread => output::note(
                "torc: warning: the reader of standard output has not taken all lines, so the cursor file stays behind",
            ),
            Delivery::ReaderGone => bail!(READER_GONE),
        }
        Ok(())
    }

    fn flush(&mut self) -> anyhow::Result<()> {
        match self.out.write(&std::mem::take(&mut self.lines)) {
            Err(error) if is_output_closed(&error) && self.file.is_some() => bail!(READER_GONE),
            written => written,
        }
    }
}

/// Returns the operations that give a key this state in a bucket of the same conflict mode.
fn batch_lines(change: KeyChange) -> Vec<BatchLine> {
    let delete = |key| BatchLine::from(BatchOp::Delete { key });
    let state = match change {
        KeyChange::Put(state) => state,
        KeyChange::Delete(key) => return vec![delete(key)],
    };
    let key = state.key;
    // In a `siblings` bucket a put only adds a value.
    let clear = state.context.map(|_| delete(key.clone()));
    let puts = state.values.into_iter().map(|value| {
        let (key, meta, value) = (key.clone(), value.meta, value.bytes);
        let put = BatchLine::from(BatchOp::Put { key, value }).expires_ms(meta.expires_ms);
        match meta.content_type {
            Some(content_type) => put.content_type(&content_type),
            None => put,
        }
    });
    clear.into_iter().chain(puts).collect()
}
