//! The standard output of `torc changes`.
//!
//! Invariant: neither a stop signal nor a full disk leaves part of a line, which `torc batch` would refuse.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::os::fd::AsFd as _;
use std::time::Duration;

use anyhow::Context as _;
use nix::sys::signal::{SigSet, Signal, raise};
use parking_lot::Mutex;

use crate::support::output;

/// How long a stop signal waits for a slow reader to accept the rest of a write.
const STOP_WAIT: Duration = Duration::from_secs(120);

/// Held during each write.
static WRITING: Mutex<()> = Mutex::new(());

pub(super) struct LineOutput {
    /// Standard output, if it is a regular file.
    file: Option<File>,
}

impl LineOutput {
    /// Call this before any other thread starts, so that all inherit the blocked signals.
    pub(super) fn open() -> anyhow::Result<Self> {
        defer_stop_signals().context("cannot listen for signals")?;
        let open = || {
            let file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
            io::Result::Ok(file.metadata()?.is_file().then_some(file))
        };
        let file = open().context("cannot use standard output")?;
        Ok(Self { file })
    }

    pub(super) fn write(&mut self, lines: &[u8]) -> anyhow::Result<()> {
        let _writing = WRITING.lock();
        match &mut self.file {
            Some(file) => append(file, lines).context("cannot write to standard output"),
            None => output::text(lines),
        }
    }

    /// Makes the lines durable if they went to a file, so that a power loss cannot leave the cursor ahead.
    pub(super) fn sync(&self) -> anyhow::Result<()> {
        let synced = self.file.as_ref().map_or(Ok(()), File::sync_data);
        synced.context("cannot sync standard output")
    }
}

/// Delays SIGINT, SIGTERM and SIGHUP until no write is in progress. They keep their actions, so an ignored signal stays
/// ignored, and the shell sees which one ended the process.
fn defer_stop_signals() -> io::Result<()> {
    let signals = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP]);
    signals.thread_block()?;
    std::thread::Builder::new().spawn(move || {
        while let Ok(signal) = signals.wait() {
            // A second signal takes effect at once.
            let _ = signals.thread_unblock();
            let _writing = WRITING.try_lock_for(STOP_WAIT);
            let _ = raise(signal);
            let _ = signals.thread_block();
        }
    })?;
    Ok(())
}

/// Writes the lines. After a failure it removes an incomplete last line, so that a later run can append to the file.
fn append(file: &mut File, lines: &[u8]) -> io::Result<()> {
    let mut written = 0;
    let error = loop {
        if written == lines.len() {
            return Ok(());
        }
        match file.write(&lines[written..]) {
            Ok(0) => break io::ErrorKind::WriteZero.into(),
            Ok(count) => written += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => break error,
        }
    };
    let tail = lines[..written].iter().rev();
    let incomplete = tail.take_while(|&&byte| byte != b'\n').count() as u64;
    // Report the write error rather than this one.
    let _ = remove_tail(file, incomplete);
    Err(error)
}

/// Removes the last written bytes, unless other data follows them.
fn remove_tail(file: &mut File, bytes: u64) -> io::Result<()> {
    let end = file.stream_position()?;
    if bytes > 0 && end == file.metadata()?.len() {
        let length = file.seek(SeekFrom::Start(end.saturating_sub(bytes)))?;
        file.set_len(length)?;
    }
    Ok(())
}
