//! A bounded queue between the threads that log and the one that writes, so that a stalled reader blocks only the latter.
//!
//! Lines stay whole and in order. Each stream has its own budget, so ordinary lines never displace audit lines.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::time::Instant;

/// Retry interval for a non-blocking output that is full.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// A class of lines with its own budget and drop counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stream {
    General,
    Audit,
}

/// The state of the log's output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogStats {
    /// Lines lost since the start, except audit lines.
    pub(crate) dropped: u64,
    /// Audit lines lost since the start.
    pub(crate) audit_dropped: u64,
    /// When a line was last lost.
    pub(crate) dropped_at: Option<Instant>,
    /// Start of the write in progress.
    pub(crate) writing_since: Option<Instant>,
}

pub(super) struct LogQueue {
    /// Budget of each stream.
    bytes_max: usize,
    state: Mutex<State>,
    pushed: Condvar,
    written: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<(Stream, Box<[u8]>)>,
    /// Queued bytes by stream.
    bytes: [usize; 2],
    /// Total lines queued, and how many of their writes have finished.
    accepted: u64,
    finished: u64,
    /// A flush has timed out, and the queue has not been empty since.
    stalled: bool,
    stats: LogStats,
}

impl State {
    fn count_drop(&mut self, stream: Stream) {
        match stream {
            Stream::General => self.stats.dropped += 1,
            Stream::Audit => self.stats.audit_dropped += 1,
        }
        self.stats.dropped_at = Some(Instant::now());
    }
}

impl LogQueue {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            state: Mutex::default(),
            pushed: Condvar::new(),
            written: Condvar::new(),
        }
    }

    /// Queues a line, or drops it if its stream's budget is used up. Never waits for the output.
    pub(super) fn push(&self, stream: Stream, line: &[u8]) {
        let mut state = self.state.lock();
        if state.bytes[stream as usize] + line.len() > self.bytes_max {
            state.count_drop(stream);
            return;
        }
        state.bytes[stream as usize] += line.len();
        state.lines.push_back((stream, line.into()));
        state.accepted += 1;
        drop(state);
        self.pushed.notify_one();
    }

    /// Waits until the lines queued so far are written, for at most `timeout`.
    pub(super) fn flush(&self, timeout: Duration) {
        let mut state = self.state.lock();
        let target = state.accepted;
        self.written
            .wait_while_for(&mut state, |state| state.finished < target, timeout);
        state.stalled |= state.finished < target;
    }

    /// Whether a flush has timed out and the output has not caught up since.
    pub(super) fn is_stalled(&self) -> bool {
        self.state.lock().stalled
    }

    pub(super) fn stats(&self) -> LogStats {
        self.state.lock().stats
    }

    /// Waits for a line and writes it. Returns whether that succeeded and emptied the queue.
    pub(super) fn write_next(&self, output: &mut impl Write) -> bool {
        let mut state = self.state.lock();
        let (stream, line) = loop {
            match state.lines.pop_front() {
                Some(next) => break next,
                None => self.pushed.wait(&mut state),
            }
        };
        state.bytes[stream as usize] -= line.len();
        state.stats.writing_since = Some(Instant::now());
        drop(state);

        // One write for each line keeps lines whole in a pipe that several processes share.
        let written = write_line(output, &line).is_ok();

        let mut state = self.state.lock();
        if !written {
            state.count_drop(stream);
        }
        state.stats.writing_since = None;
        state.finished += 1;
        let is_empty = state.lines.is_empty();
        state.stalled &= !is_empty;
        self.written.notify_all();
        written && is_empty
    }
}

fn write_line(output: &mut impl Write, mut rest: &[u8]) -> io::Result<()> {
    while !rest.is_empty() {
        match output.write(rest) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(count) => rest = &rest[count..],
            Err(error) => match error.kind() {
                io::ErrorKind::Interrupted => {}
                io::ErrorKind::WouldBlock => std::thread::sleep(RETRY_INTERVAL),
                _ => return Err(error),
            },
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_stream_drops_only_its_own_lines() {
        let queue = LogQueue::new(4);
        for line in ["a\n", "b\n", "c\n"] {
            queue.push(Stream::General, line.as_bytes());
        }
        for line in ["A\n", "B\n", "C\n", "D\n"] {
            queue.push(Stream::Audit, line.as_bytes());
        }
        queue.flush(Duration::ZERO);
        assert!(queue.is_stalled());

        let mut output = Vec::new();
        while !queue.write_next(&mut output) {}
        assert!(!queue.is_stalled());
        queue.push(Stream::General, b"d\n");
        queue.write_next(&mut output);
        assert_eq!(output, b"a\nb\nA\nB\nd\n");
        let stats = queue.stats();
        assert_eq!((stats.dropped, stats.audit_dropped), (1, 2));
    }

    #[test]
    fn a_failed_write_counts_as_a_drop() {
        let queue = LogQueue::new(100);
        queue.push(Stream::Audit, b"line\n");
        let mut full: &mut [u8] = &mut [];
        assert!(!queue.write_next(&mut full));
        assert_eq!(queue.stats().audit_dropped, 1);
    }
}
