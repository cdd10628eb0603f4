//! Reads the operations of `torc batch` in groups that fit a request.
//!
//! Invariant: a complete line never waits longer than [`LINGER`] for further input.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use rustix::io::ioctl_fionread;
use torc_client::BATCH_OPERATIONS_MAX;

/// Maximum line length: the largest value in base64, plus the other fields.
const LINE_BYTES_MAX: usize = 90 << 20;
/// A group ends with the line at which it reaches this many bytes.
const BATCH_BYTES: usize = 512 << 10;
/// How long a group waits for a pipe to deliver more lines.
const LINGER: Duration = Duration::from_millis(5);

pub(super) struct Input {
    reader: BufReader<File>,
    /// The next line, which may be incomplete.
    line: Vec<u8>,
}

impl Input {
    /// Opens a file or standard input.
    pub(super) fn open(path: Option<&Path>) -> anyhow::Result<Self> {
        let file = match path.filter(|path| *path != Path::new("-")) {
            Some(path) => {
                File::open(path).with_context(|| format!("cannot open {}", path.display()))?
            }
            None => io::stdin().as_fd().try_clone_to_owned()?.into(),
        };
        Self::new(file).context("cannot read the operations")
    }

    /// Converts a JSON array or indented objects to JSON Lines, in a temporary file, so that a malformed document
    /// applies nothing. JSON Lines are read as they arrive.
    fn new(file: File) -> anyhow::Result<Self> {
        const BOM: &[u8] = "\u{feff}".as_bytes();
        let (mut reader, mut line) = (BufReader::new(file), Vec::<u8>::new());
        while line.trim_ascii().is_empty() {
            line.clear();
            if reader.by_ref().take(4_096).read_until(b'\n', &mut line)? == 0 {
                break;
            }
            if line.starts_with(BOM) {
                line.drain(..BOM.len());
            }
        }
        if !matches!(line.trim_ascii(), [b'[', ..] | b"{") {
            return Ok(Self { reader, line });
        }
        let mut objects = torc_import::JsonObjects::new(io::Cursor::new(line).chain(reader));
        let mut lines = io::BufWriter::new(tempfile::tempfile()?);
        while let Some(line) = objects.next_line().map_err(anyhow::Error::msg)? {
            writeln!(lines, "{line}")?;
        }
        let mut file = lines.into_inner()?;
        io::Seek::rewind(&mut file)?;
        Ok(Self {
            reader: BufReader::new(file),
            line: Vec::new(),
        })
    }

    /// Waits for a line, and returns it with those that follow promptly. Returns none at the end of the input.
    pub(super) fn next_lines(&mut self) -> anyhow::Result<Vec<String>> {
        let (mut lines, mut bytes, mut deadline) = (Vec::new(), 0, None);
        while lines.len() < BATCH_OPERATIONS_MAX
            && bytes < BATCH_BYTES
            && self.complete_line(deadline)?
        {
            let line = String::from_utf8(std::mem::take(&mut self.line))?;
            if !line.trim().is_empty() {
                bytes += line.len();
                lines.push(line.trim().to_owned());
                deadline.get_or_insert_with(|| Instant::now() + LINGER);
            }
        }
        Ok(lines)
    }

    /// Reads to the end of a line. Returns false at the deadline, or if no input is left.
    fn complete_line(&mut self, deadline: Option<Instant>) -> io::Result<bool> {
        while !self.line.ends_with(b"\n") && self.line.len() < LINE_BYTES_MAX {
            if let Some(deadline) = deadline
                && self.reader.buffer().is_empty()
                && ioctl_fionread(self.reader.get_ref()).unwrap_or(0) == 0
            {
                if Instant::now() >= deadline {
                    return Ok(false);
                }
                std::thread::sleep(LINGER / 10);
                continue;
            }
            let mut buffer = self.reader.fill_buf()?;
            match buffer.read_until(b'\n', &mut self.line)? {
                0 => return Ok(!self.line.is_empty()),
                read => self.reader.consume(read),
            }
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;

    use super::*;

    fn group_sizes(text: &str) -> Vec<usize> {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(text.as_bytes()).unwrap();
        io::Seek::rewind(&mut file).unwrap();
        let mut input = Input::new(file).unwrap();
        let sizes = std::iter::repeat_with(|| input.next_lines().unwrap().len());
        sizes.take_while(|&size| size > 0).collect()
    }

    #[test]
    fn input_is_split_at_request_limits() {
        let many = "{}\n".repeat(BATCH_OPERATIONS_MAX + 1);
        assert_eq!(group_sizes(&many), [BATCH_OPERATIONS_MAX, 1]);
        assert_eq!(group_sizes(&("x".repeat(BATCH_BYTES) + "\ny\n")), [1, 1]);
        assert_eq!(group_sizes("\n  \n{}"), [1]);
    }

    #[test]
    fn complete_lines_of_a_slow_pipe_do_not_wait() {
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(b"one\n\ntwo\nthr").unwrap();
        let mut input = Input::new(OwnedFd::from(reader).into()).unwrap();
        assert_eq!(input.next_lines().unwrap(), ["one", "two"]);
        writer.write_all(b"ee\nfour").unwrap();
        assert_eq!(input.next_lines().unwrap(), ["three"]);
        drop(writer);
        assert_eq!(input.next_lines().unwrap(), ["four"]);
        assert!(input.next_lines().unwrap().is_empty());
    }
}
