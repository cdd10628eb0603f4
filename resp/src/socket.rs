//! A connection's buffers, and the deadlines and memory limits on them.
//!
//! Many clients send a whole pipeline before they read. So while replies cannot be sent, input is still read, up to the
//! size of one command, but none of it runs. Invariant: beyond a small allowance, whatever a connection holds while it
//! waits for its client counts against `limits.bodies`.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use torc_redis::Output;
use torc_shell::memory_budget::{SMALL, Share};
use torc_shell::service::Keys;

use super::request::{Limits, ParseError, Parser};
use crate::state::{Inbox, Revocation};

const READ_BYTES: usize = 16 << 10;
/// The memory of a connection that does not count against the budget; `limits.connections` bounds its total.
const ALLOWANCE_BYTES: usize = 4 * SMALL;
/// How long a closing socket waits for its peer to read the last reply.
pub(super) const LINGER: Duration = Duration::from_secs(1);
/// How much input a closing socket discards at most, so that the sender of an oversized command gets its error.
const LINGER_BYTES: u64 = 64 << 20;

pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// The reason that a socket cannot be used any longer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SocketError {
    Closed,
    /// The client does not read its replies.
    Unread,
    OutOfMemory,
}

impl From<io::Error> for SocketError {
    fn from(_: io::Error) -> Self {
        Self::Closed
    }
}

/// Input that arrived while replies could not be sent.
///
/// It is kept in blocks of [`READ_BYTES`]. One growing buffer would take several times its counted size, because the
/// allocator keeps the memory of its earlier copies for a while.
#[derive(Default)]
struct Backlog(VecDeque<Vec<u8>>);

impl Backlog {
    /// Returns the bytes received. Every block but the last is full.
    fn len(&self) -> usize {
        let len = |last: &Vec<u8>| (self.0.len() - 1) * READ_BYTES + last.len();
        self.0.back().map_or(0, len)
    }

    fn held_bytes(&self) -> usize {
        self.0.len() * READ_BYTES
    }

    /// Returns the block to read into, which is not full.
    fn open_block(&mut self) -> &mut Vec<u8> {
        if self.0.back().is_none_or(|last| last.len() >= READ_BYTES) {
            self.0.push_back(Vec::with_capacity(READ_BYTES));
        }
        let last = self.0.len() - 1;
        &mut self.0[last]
    }
}

pub(super) struct Socket {
    stream: Box<dyn Stream>,
    /// Charged for the buffers.
    pub(super) keys: Keys,
    input: Vec<u8>,
    /// The length of the start of `input` that the parser has consumed.
    consumed: usize,
    /// Follows `input`.
    backlog: Backlog,
    is_at_end: bool,
    /// Set by [`Self::read_round`].
    is_sealed: bool,
    /// The input that was dropped for lack of memory. No command after it may run.
    dropped_bytes: u64,
    parser: Parser,
    pub(super) output: Output,
    /// The source of the published messages in `output`, which are charged already.
    pub(super) inbox: Option<Arc<Inbox>>,
    /// What the confirmation of a subscription in `output` waits for.
    pub(super) hold: Option<Revocation>,
    /// The memory of the part of a reply that is not in `output` yet.
    pub(super) pending_bytes: usize,
    /// Since when its buffers have not fit into the memory budget.
    short_since: Option<Instant>,
    share: Option<Share>,
}

impl Socket {
    pub(super) fn new(stream: Box<dyn Stream>, keys: Keys) -> Self {
        Self {
            stream,
            keys,
            input: Vec::new(),
            consumed: 0,
            backlog: Backlog::default(),
            is_at_end: false,
            is_sealed: false,
            dropped_bytes: 0,
            parser: Parser::default(),
            output: Output::default(),
            inbox: None,
            hold: None,
            pending_bytes: 0,
            short_since: None,
            share: None,
        }
    }

    /// Returns the next command, if all of it has been received.
    pub(super) fn command(&mut self, limits: Limits) -> Result<Option<Vec<Bytes>>, ParseError> {
        loop {
            let mut rest = &self.input[self.consumed..];
            let command = self.parser.parse(&mut rest, limits);
            self.consumed = self.input.len() - rest.len();
            if !matches!(command, Ok(None)) {
                return command;
            }
            let Some(block) = self.backlog.0.pop_front() else {
                return command;
            };
            self.input.drain(..std::mem::take(&mut self.consumed));
            self.input.reserve_exact(block.len());
            self.input.extend_from_slice(&block);
        }
    }

    /// Returns whether part of a command has been received.
    pub(super) fn is_in_command(&self) -> bool {
        self.parser.is_in_command() || self.consumed < self.input.len()
    }

    /// Returns whether there is input after the last command.
    pub(super) fn has_input(&self) -> bool {
        self.is_in_command() || self.has_backlog()
    }

    /// Returns whether the last command was a plain line of text.
    pub(super) fn was_inline(&self) -> bool {
        self.parser.was_inline
    }

    /// Buffers input until the client has sent nothing for `pause`, and returns true. Returns false if the client is still
    /// sending after `time_max` or `input_bytes_max`. From now on, [`Self::has_ended`] reads nothing.
    pub(super) async fn read_round(
        &mut self,
        pause: Duration,
        time_max: Duration,
        input_bytes_max: usize,
    ) -> bool {
        let end = Instant::now() + time_max;
        self.is_sealed = true;
        while Instant::now() < end && self.backlog.len() < input_bytes_max {
            if !self.await_input(pause).await {
                return true;
            }
        }
        false
    }

    /// Returns whether further input has arrived within `time`, and there is memory for it.
    pub(super) async fn await_input(&mut self, time: Duration) -> bool {
        if self.has_lost_input() || !self.reserve_block() {
            sleep(time).await;
            return false;
        }
        let Ok(read) = timeout(time, poll_fn(|cx| self.poll_backlog(cx))).await else {
            return false;
        };
        self.is_at_end |= read.is_err();
        !self.is_at_end
    }

    /// Waits for more input, and returns its length. Call it after [`Self::flush`], when no command is complete. It is
    /// cancel safe.
    pub(super) async fn receive(&mut self) -> Result<usize, SocketError> {
        if self.has_lost_input() {
            return Err(SocketError::OutOfMemory);
        }
        self.input.drain(..std::mem::take(&mut self.consumed));
        if self.input.len() < READ_BYTES / 2 {
            self.input.shrink_to(READ_BYTES);
        }
        if self.input.capacity() - self.input.len() < READ_BYTES / 2 {
            self.input.reserve_exact(READ_BYTES);
        }
        (self.backlog, self.share) = (Backlog::default(), None);
        self.reserve()?;
        match self.stream.read_buf(&mut self.input).await? {
            0 => Err(SocketError::Closed),
            len => Ok(len),
        }
    }

    /// Returns whether the replies may not be sent yet.
    pub(super) fn is_held(&self) -> bool {
        self.hold.as_ref().is_some_and(|it| !it.is_complete())
    }

    /// Sends all replies. Meanwhile it buffers up to `input_bytes_max` of input.
    pub(super) async fn flush(&mut self, input_bytes_max: usize) -> Result<(), SocketError> {
        if let Some(hold) = self.hold.clone() {
            Box::pin(hold.completion()).await;
            self.hold = None;
        }
        let is_large = self.output.len() > ALLOWANCE_BYTES / 2;
        match poll_fn(|cx| self.poll_write(cx)).now_or_never() {
            Some(sent) => sent?,
            None => Box::pin(self.flush_unless_evicted(input_bytes_max)).await?,
        }
        if let Some(inbox) = self.inbox.take() {
            inbox.on_sent();
        }
        if is_large {
            self.output = Output::default();
        }
        Ok(())
    }

    /// A subscriber whose inbox is closed must release the messages in its output at once.
    async fn flush_unless_evicted(&mut self, input_bytes_max: usize) -> Result<(), SocketError> {
        let Some(inbox) = self.inbox.clone() else {
            return self.flush_slowly(input_bytes_max).await;
        };
        tokio::select! {
            result = self.flush_slowly(input_bytes_max) => result,
            () = inbox.closed() => Err(SocketError::Unread),
        }
    }

    /// Replies that do not fit into the memory budget must be read within one `deadline`. Closing at once would lose
    /// the replies of commands that have run.
    ///
    /// If only further input does not fit, and the client reads nothing for that long, it may be stuck in sending. The
    /// rest of its input is then dropped, so that it gets to read the replies.
    async fn flush_slowly(&mut self, input_bytes_max: usize) -> Result<(), SocketError> {
        let settings = self.keys.settings();
        let stall_max = settings.limits.header_timeout;
        let (grace, mut progressed) = (settings.deadline.min(stall_max / 2), Instant::now());
        loop {
            let fits = self.reserve().is_ok();
            let wants_input = fits && !self.is_at_end && self.backlog.len() < input_bytes_max;
            let has_room = wants_input && !self.has_lost_input() && self.reserve_block();
            let is_short = wants_input && !has_room;
            let drops = is_short && (self.has_lost_input() || progressed.elapsed() >= grace);
            let (end, error) = match self.short_since {
                Some(since) => (since + grace, Some(SocketError::OutOfMemory)),
                None if is_short && !drops => (progressed + grace, None),
                None => (progressed + stall_max, Some(SocketError::Unread)),
            };
            let (unsent, received) = (self.output.len(), self.backlog.len());
            let step = poll_fn(|cx| {
                if self.poll_write(cx)?.is_ready() {
                    return Poll::Ready(Ok(true));
                }
                let reads = has_room || drops;
                if self.output.len() < unsent || (reads && self.poll_backlog(cx)?.is_ready()) {
                    return Poll::Ready(io::Result::Ok(false));
                }
                Poll::Pending
            });
            match (timeout_at(end, step).await.ok().transpose()?, error) {
                (None, Some(error)) => return Err(error),
                (is_sent, _) => {
                    if drops {
                        self.drop_backlog_beyond(received)?;
                    }
                    if is_sent == Some(true) {
                        return Ok(());
                    }
                }
            }
            if self.output.len() < unsent {
                progressed = Instant::now();
            }
        }
    }

    /// Drops the whole backlog if it has grown beyond the length that is reserved.
    fn drop_backlog_beyond(&mut self, reserved_len: usize) -> Result<(), SocketError> {
        if self.backlog.len() > reserved_len {
            self.dropped_bytes += std::mem::take(&mut self.backlog).len() as u64;
        }
        if self.backlog.0.back().is_some_and(Vec::is_empty) {
            self.backlog.0.pop_back();
        }
        if self.dropped_bytes > LINGER_BYTES {
            return Err(SocketError::Unread);
        }
        Ok(())
    }

    fn has_lost_input(&self) -> bool {
        self.dropped_bytes > 0
    }

    /// Returns whether the client has closed its side. It looks through up to `input_bytes_max` of input for that.
    pub(super) fn has_ended(&mut self, input_bytes_max: usize) -> Result<bool, SocketError> {
        while !self.is_at_end
            && self.has_room(input_bytes_max)
            && let Some(read) = poll_fn(|cx| self.poll_backlog(cx)).now_or_never()
        {
            read?;
        }
        Ok(self.is_at_end)
    }

    /// Waits until [`Self::has_ended`], or until the connection fails. It is cancel safe.
    pub(super) async fn ended(&mut self, input_bytes_max: usize) {
        let ended = poll_fn(|cx| {
            while !self.is_at_end {
                if !self.has_room(input_bytes_max) {
                    return Poll::Pending;
                }
                ready!(self.poll_backlog(cx))?;
            }
            Poll::Ready(io::Result::Ok(()))
        });
        let _ = ended.await;
    }

    fn has_room(&mut self, input_bytes_max: usize) -> bool {
        let is_wanted = !self.is_sealed && self.backlog.len() < input_bytes_max;
        is_wanted && !self.has_lost_input() && self.reserve_block()
    }

    /// Buffers the input that has arrived, up to `input_bytes_max`, as far as there is memory for it.
    pub(super) fn read_ahead(&mut self, input_bytes_max: usize) {
        // The next read or write reports an error too.
        self.is_at_end = self.has_ended(input_bytes_max).unwrap_or(true);
    }

    /// Returns whether there is input that [`Self::command`] has not seen.
    pub(super) fn has_backlog(&self) -> bool {
        self.backlog_bytes() > 0
    }

    pub(super) fn backlog_bytes(&self) -> usize {
        self.backlog.len()
    }

    /// Discards input until the client pauses for `pause`, for up to `limits.header_timeout`. Output is sent meanwhile.
    pub(super) async fn discard_until_pause(&mut self, pause: Duration) {
        self.discard_input();
        let end = Instant::now() + self.keys.settings().limits.header_timeout;
        while !self.is_at_end && Instant::now() < end {
            let read = poll_fn(|cx| {
                let _ = self.poll_write(cx)?;
                self.poll_backlog(cx)
            });
            let Ok(Ok(())) = timeout(pause, read).await else {
                return;
            };
            self.discard_input();
        }
    }

    fn discard_input(&mut self) {
        (self.input, self.parser) = (Vec::new(), Parser::default());
        self.backlog = Backlog::default();
    }

    /// Sends the last replies and closes. Unread input would reset the connection and could discard them.
    pub(super) async fn close(mut self) {
        self.discard_input();
        let mut allowed = LINGER_BYTES.saturating_sub(self.dropped_bytes);
        // A client that is still sending reads nothing.
        let write = poll_fn(|cx| {
            while self.poll_write(cx)?.is_pending() {
                if self.is_at_end || allowed == 0 {
                    return Poll::Pending;
                }
                ready!(self.poll_backlog(cx))?;
                let discarded = std::mem::take(&mut self.backlog).len();
                allowed = allowed.saturating_sub(discarded as u64);
            }
            Poll::Ready(io::Result::Ok(()))
        });
        let Ok(Ok(())) = timeout(LINGER, write).await else {
            return;
        };
        (self.output, self.share, self.inbox) = (Output::default(), None, None);
        // A client that was refused for lack of memory has done nothing wrong, and may be slow to finish its command.
        let linger = if self.short_since.is_some() || self.has_lost_input() {
            self.keys.settings().limits.header_timeout.max(LINGER)
        } else {
            LINGER
        };
        let discard = async {
            self.stream.shutdown().await?;
            let mut rest = (&mut self.stream).take(allowed);
            tokio::io::copy(&mut rest, &mut tokio::io::sink()).await
        };
        let _ = timeout(linger, discard).await;
    }

    fn reserve(&mut self) -> Result<(), SocketError> {
        let fits = self.reserve_ahead(0);
        let short_since = self.short_since;
        self.short_since = (!fits).then(|| short_since.unwrap_or_else(Instant::now));
        fits.then_some(()).ok_or(SocketError::OutOfMemory)
    }

    /// Returns whether there is room for more of the backlog.
    fn reserve_block(&mut self) -> bool {
        self.reserve_ahead(READ_BYTES)
    }

    /// Reserves memory for the buffers and for `growth` more, until the next [`Self::receive`]. Returns whether it fits.
    pub(super) fn reserve_ahead(&mut self, growth: usize) -> bool {
        let is_counted = |chunk: &Bytes| chunk.len() > SMALL && self.keys.is_budgeted(chunk);
        let shared = self.inbox.as_deref().map_or(0, Inbox::shared_bytes);
        let output = self.output.held_bytes(is_counted).saturating_sub(shared);
        let input = self.input.capacity() + self.backlog.held_bytes();
        let held = input + self.parser.held_bytes() + output + self.pending_bytes;
        let excess = (held + growth).saturating_sub(ALLOWANCE_BYTES);
        self.keys.widen(&mut self.share, excess).is_ok()
    }

    fn poll_backlog(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let read = ready!(pin!(self.stream.read_buf(self.backlog.open_block())).poll(cx));
        self.is_at_end = read? == 0;
        Poll::Ready(Ok(()))
    }

    /// Writes until the output is empty.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.is_empty() {
            let mut slices = [IoSlice::new(&[]); 64];
            let used = self.output.unsent(&mut slices);
            let stream = Pin::new(&mut self.stream);
            let sent = match &slices[..used] {
                [only] => ready!(stream.poll_write(cx, only))?,
                several => ready!(stream.poll_write_vectored(cx, several))?,
            };
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.output.advance(sent);
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }
}
