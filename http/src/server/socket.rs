//! The socket wrapper that hyper reads and writes.
//!
//! hyper responds to unparsable request headers itself, with a bare status line, and offers no hook. [`Guarded`] sits
//! between hyper and the socket and tracks when one of our responses may be in progress. Anything that hyper writes at
//! other times is its own error response, and is replaced with a problem document.
//!
//! Invariant: the bytes of our own responses are never inspected, so a stored value cannot be mistaken for such an
//! error. The connection's phase decides, not the content.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use smallvec::SmallVec;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};

use crate::context::conn::{CHUNK_BYTES, Conn, Phase};
use crate::render::problem;

/// First bytes of HTTP/2 with prior knowledge.
const H2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Headers and body are copied into one write up to this total size in bytes.
const JOINED_BYTES_MAX: usize = 4 << 10;

/// A TCP or TLS stream.
pub(super) trait Socket: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Socket for T {}

/// The socket wrapper.
pub(super) struct Guarded {
    stream: Box<dyn Socket>,
    conn: Arc<Conn>,
    /// Bytes already read to detect the HTTP version.
    prefix: Bytes,
    /// On HTTP/1, hyper's own error responses are replaced.
    http1: bool,
    /// Length so far of the current request line, and whether it is complete.
    line: (usize, bool),
    /// Buffers the request line when it arrives in parts, as a connection's first one does.
    parts: Vec<u8>,
    header_bytes: usize,
    /// The replacement being written, and the length of the text that it replaces.
    replacement: Option<(Bytes, usize)>,
    /// Bytes that the peer has read since it last stalled.
    taken: usize,
    /// The peer has closed its sending side.
    eof: bool,
}

impl Guarded {
    pub(super) fn new(stream: Box<dyn Socket>, conn: Arc<Conn>, header_bytes: usize) -> Self {
        let prefix = Bytes::new();
        Self {
            stream,
            conn,
            prefix,
            http1: true,
            line: (0, false),
            parts: Vec::new(),
            header_bytes,
            replacement: None,
            taken: 0,
            eof: false,
        }
    }

    /// Reads until the HTTP version is known, and returns true for HTTP/2. Cancel safe.
    pub(super) async fn speaks_http2(&mut self) -> io::Result<bool> {
        let mut first = [0_u8; 24];
        let mut filled = 0;
        while filled < first.len() {
            let got = self.stream.read(&mut first[filled..]).await?;
            if got == 0 {
                self.eof = true;
                break;
            }
            filled += got;
            self.prefix = Bytes::copy_from_slice(&first[..filled]);
            if first[..filled] != H2_PREFACE[..filled] {
                break;
            }
        }
        self.http1 = filled < first.len() || first != *H2_PREFACE;
        Ok(!self.http1)
    }

    /// Consumes the first bytes of a connection that is not served, and looks for the header or the batch field.
    pub(super) async fn mentions_idempotency_key(&mut self) -> bool {
        const WAIT: Duration = Duration::from_millis(250);
        const NAME: &[u8] = b"idempotency";
        let mut first = Vec::with_capacity(16 << 10);
        // Without any bytes there is no request yet.
        let _ = tokio::time::timeout(WAIT, self.stream.read_buf(&mut first)).await;
        let mut windows = first.windows(NAME.len());
        windows.any(|it| it.eq_ignore_ascii_case(NAME))
    }

    /// Returns whether nothing has been received yet.
    pub(super) fn is_silent(&self) -> bool {
        self.prefix.is_empty() && self.conn.served() == 0
    }

    /// Sends `response`, if there is one, and discards input until the peer closes, pauses or `timeout` has passed.
    ///
    /// Closing a socket with unread bytes resets it. The sender of a refused upload would lose its response, and a
    /// proxy would take the node for dead. So the discarded bytes are limited by time only.
    pub(super) async fn close(mut self, response: Option<Bytes>, timeout: Duration) {
        const PAUSE_MAX: Duration = Duration::from_secs(5);
        let drain = async {
            if let Some(text) = response {
                self.stream.write_all(&text).await?;
            }
            self.stream.shutdown().await?;
            let mut scrap = vec![0_u8; 16 << 10];
            while tokio::time::timeout(PAUSE_MAX, self.stream.read(&mut scrap)).await?? > 0 {}
            io::Result::Ok(())
        };
        // It does not matter whether the peer received the response.
        let _ = tokio::time::timeout(timeout, drain).await;
    }

    /// Whether the peer has closed its sending side, so that nothing unread is left.
    pub(super) fn at_eof(&self) -> bool {
        self.eof
    }

    fn on_read(&mut self, bytes: &[u8]) {
        if bytes.is_empty() {
            self.eof = true;
            return;
        }
        match self.conn.phase() {
            Phase::Idle => {
                self.line = (0, false);
                self.parts.clear();
                self.on_head(bytes);
                self.conn.headers_begin();
            }
            Phase::ReadingHeaders => self.on_head(bytes),
            Phase::Responding => {}
        }
    }

    fn on_head(&mut self, bytes: &[u8]) {
        if let (length, false) = self.line {
            let end = bytes.iter().position(|&b| b == b'\n');
            let part = &bytes[..end.unwrap_or(bytes.len())];
            self.line = (length + part.len(), end.is_some());
            let is_whole = end.is_some() && self.parts.is_empty();
            if !is_whole && self.parts.len() < self.header_bytes {
                self.parts.extend_from_slice(part);
            }
            let line = if is_whole { part } else { &self.parts };
            if self.http1 && end.is_some() && is_cut(line) {
                self.conn.set_fragment();
            }
        }
    }

    /// Detects hyper's own error response: a 4xx written while none of our responses is in progress.
    fn is_refusal(&self, text: &[u8]) -> bool {
        self.http1 && self.conn.phase() != Phase::Responding && text.starts_with(b"HTTP/1.1 4")
    }

    fn poll_replacement(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        while let Some((text, replaced)) = &mut self.replacement {
            if text.is_empty() {
                let replaced = *replaced;
                self.replacement = None;
                return Poll::Ready(Ok(replaced));
            }
            let wrote = match Pin::new(&mut self.stream).poll_write(cx, text) {
                Poll::Ready(wrote) => wrote?,
                Poll::Pending => {
                    self.conn.stall_begins();
                    return Poll::Pending;
                }
            };
            if wrote == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            text.advance(wrote);
        }
        Poll::Ready(Ok(0))
    }

    /// Tracks stalls. A peer that reads only a few bytes at a time counts as stalled.
    fn on_write(&mut self, result: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        match &result {
            Poll::Pending => {
                if !self.conn.is_stalled() {
                    self.taken = 0;
                }
                self.conn.stall_begins();
            }
            Poll::Ready(taken) => {
                self.taken = self.taken.saturating_add(*taken.as_ref().unwrap_or(&0));
                if self.taken >= CHUNK_BYTES {
                    self.conn.stall_ends();
                }
            }
        }
        result
    }

    fn replace(&mut self, cx: &mut Context<'_>, text: &[u8]) -> Poll<io::Result<usize>> {
        if self.replacement.is_none() {
            let status = text
                .get(9..12)
                .and_then(|s| std::str::from_utf8(s).ok()?.parse().ok())
                .unwrap_or(400);
            let document = problem::for_refused_head(status, self.line.0, self.header_bytes);
            self.replacement = Some((document, text.len()));
        }
        self.poll_replacement(cx)
    }
}

/// Returns whether this is a request line with a `#` in its target. Leftovers of a rejected body may precede it.
fn is_cut(line: &[u8]) -> bool {
    let mut words = line.rsplit(|&byte| byte == b' ');
    let is_request = words.next().is_some_and(|word| word.starts_with(b"HTTP/"));
    is_request && words.next().is_some_and(|target| target.contains(&b'#'))
}

/// Joins the slices if that needs no copy or only a short one. A single buffer is written with `send`, whereas `writev`
/// takes the slower path through the kernel's VFS layer.
fn in_one_piece<'a>(
    slices: &'a [IoSlice<'_>],
    joined: &'a mut SmallVec<[u8; 2048]>,
) -> Option<&'a [u8]> {
    if let [only] = slices {
        return Some(only);
    }
    let len = slices.iter().map(|slice| slice.len()).sum();
    if len > JOINED_BYTES_MAX {
        return None;
    }
    joined.reserve_exact(len);
    for slice in slices {
        joined.extend_from_slice(slice);
    }
    Some(joined)
}

impl AsyncRead for Guarded {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.prefix.is_empty() {
            let bytes = this.prefix.split_to(this.prefix.len().min(buf.remaining()));
            this.on_read(&bytes);
            buf.put_slice(&bytes);
            return Poll::Ready(Ok(()));
        }
        let before = buf.filled().len();
        if Pin::new(&mut this.stream).poll_read(cx, buf)?.is_ready() {
            this.on_read(&buf.filled()[before..]);
            return Poll::Ready(Ok(()));
        }
        if this.http1 && this.conn.phase() == Phase::ReadingHeaders {
            this.conn.headers_wait();
        }
        Poll::Pending
    }
}

impl AsyncWrite for Guarded {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if this.replacement.is_some() || this.is_refusal(bytes) {
            return this.replace(cx, bytes);
        }
        let result = Pin::new(&mut this.stream).poll_write(cx, bytes);
        this.on_write(result)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let first: &[u8] = slices
            .iter()
            .find(|slice| !slice.is_empty())
            .map_or(&[], |slice| slice);
        if this.replacement.is_some() || this.is_refusal(first) {
            return this.replace(cx, first);
        }
        let stream = Pin::new(&mut this.stream);
        let result = match in_one_piece(slices, &mut SmallVec::new()) {
            Some(bytes) => stream.poll_write(cx, bytes),
            None => stream.poll_write_vectored(cx, slices),
        };
        this.on_write(result)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_replacement(cx))?;
        // hyper flushes only after writing all of its buffered bytes.
        this.conn.flushed();
        // TLS may still buffer bytes that the peer has not read.
        let flushed = Pin::new(&mut this.stream).poll_flush(cx);
        if flushed.is_pending() {
            this.conn.stall_begins();
        } else {
            this.conn.stall_ends();
        }
        flushed
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // `close` shuts down the socket itself, so that a final error response can still be sent.
        self.poll_flush(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_short_writes_are_joined() {
        let long = [0; JOINED_BYTES_MAX + 1];
        let [head, none, body, long] = [&b"head "[..], b"", b"body", &long].map(IoSlice::new);
        let join = |slices: &[IoSlice<'_>]| {
            let mut joined = SmallVec::new();
            let piece = in_one_piece(slices, &mut joined)?.to_vec();
            Some((piece, joined.len()))
        };
        assert_eq!(join(&[head, none, body]), Some((b"head body".to_vec(), 9)));
        assert_eq!(join(&[head, long]), None);
        assert_eq!(join(&[long]), Some((long.to_vec(), 0)));
    }

    #[test]
    fn fragment_is_detected_only_in_target() {
        assert!(is_cut(b"PUT /kv/default/user#1 HTTP/1.1\r"));
        assert!(!is_cut(b"PUT /kv/default/user%231 HTTP/1.1\r"));
        assert!(!is_cut(br##"{"color": "#fff"}GET /kv/default/x HTTP/1.1"##));
        assert!(!is_cut(b"# a line of a body"));
    }
}
