//! Response bodies, and reading request bodies within their size and time limits.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::Stream;
use http_body::{Body as _, Frame, SizeHint};
use hyper::body::Incoming;

use super::Guard;
use super::conn::{CHUNK_BYTES, SendProgress};
use super::problem::{Problem, Refused};
use crate::memory_budget;

/// A response body. On HTTP/2 it is sent in chunks, to distinguish a stalled peer from a slow one. It holds the
/// request's guard until hyper has consumed its last byte.
pub(super) struct Body {
    content: Content,
    guard: Option<Guard>,
    /// HTTP/2 only.
    progress: Option<Arc<SendProgress>>,
}

enum Content {
    Empty,
    Full(Bytes),
    Stream(Pin<Box<dyn Stream<Item = Bytes> + Send>>),
}

impl Body {
    pub(super) fn empty() -> Self {
        Self {
            content: Content::Empty,
            guard: None,
            progress: None,
        }
    }

    pub(super) fn full(bytes: impl Into<Bytes>) -> Self {
        let bytes = bytes.into();
        let content = if bytes.is_empty() {
            Content::Empty
        } else {
            Content::Full(bytes)
        };
        Self {
            content,
            guard: None,
            progress: None,
        }
    }

    /// Creates a streamed body. The stream must encode any errors in its own chunks.
    pub(super) fn stream(chunks: impl Stream<Item = Bytes> + Send + 'static) -> Self {
        Self {
            content: Content::Stream(Box::pin(chunks)),
            guard: None,
            progress: None,
        }
    }

    /// Length in bytes where it is known.
    pub(super) fn len(&self) -> Option<u64> {
        match &self.content {
            Content::Empty => Some(0),
            Content::Full(bytes) => Some(bytes.len() as u64),
            Content::Stream(_) => None,
        }
    }

    pub(super) fn guarded(mut self, guard: Guard) -> Self {
        if guard.conn.is_http2() && !matches!(self.content, Content::Empty) {
            self.progress = Some(SendProgress::begin(&guard.conn, guard.number));
        }
        self.guard = Some(guard);
        self
    }

    /// Releases the request slot of a complete response and charges its body to the memory budget instead. A streamed
    /// response keeps its slot.
    ///
    /// # Errors
    /// When the memory budget is exhausted.
    pub(super) fn budgeted(self, guard: &Guard) -> Result<Self, Refused> {
        let Content::Full(bytes) = self.content else {
            return Ok(self);
        };
        let small = bytes.len() <= memory_budget::SMALL;
        if (small && !guard.conn.is_http2()) || (!small && guard.keys().is_budgeted(&bytes)) {
            guard.slot.release();
            return Ok(Self::full(bytes));
        }
        // A small response may acknowledge a write, so it must not be replaced with an error.
        let share = if small {
            guard.keys().memory().take(bytes.len())
        } else {
            Some(guard.keys().reserve(bytes.len())?)
        };
        let Some(share) = share else {
            return Ok(Self::full(bytes));
        };
        guard.slot.release();
        Ok(Self::full(share.hold(bytes)))
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let this = self.get_mut();
        let next = match std::mem::replace(&mut this.content, Content::Empty) {
            Content::Empty => Poll::Ready(None),
            Content::Full(mut bytes) if this.progress.is_some() && bytes.len() > CHUNK_BYTES => {
                let piece = bytes.split_to(CHUNK_BYTES);
                this.content = Content::Full(bytes);
                Poll::Ready(Some(piece))
            }
            Content::Full(bytes) => Poll::Ready(Some(bytes)),
            Content::Stream(mut chunks) => {
                if let Some(Err(denial)) = this.guard.as_ref().map(Guard::reauthenticate) {
                    // Streams are NDJSON, in chunks of whole lines.
                    let line = serde_json::json!({"error": Refused::from(denial).to_json()});
                    return Poll::Ready(Some(Ok(Frame::data(format!("{line}\n").into()))));
                }
                let next = chunks.as_mut().poll_next(cx);
                if !matches!(next, Poll::Ready(None)) {
                    this.content = Content::Stream(chunks);
                }
                next
            }
        };
        let next = match (&this.progress, next) {
            (Some(progress), Poll::Ready(Some(bytes))) => Poll::Ready(Some(progress.offer(bytes))),
            (Some(progress), Poll::Pending) => {
                progress.pause();
                Poll::Pending
            }
            (_, next) => next,
        };
        next.map(|chunk| chunk.map(|bytes| Ok(Frame::data(bytes))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.content, Content::Empty)
    }

    fn size_hint(&self) -> SizeHint {
        self.len()
            .map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

/// Reads a request body of at most `limit` bytes, within `limits.body_timeout` from now.
pub(super) async fn gather(
    guard: &Guard,
    mut body: Incoming,
    limit: usize,
) -> Result<Bytes, Refused> {
    let hint = body.size_hint();
    if hint.lower() > limit as u64 {
        Box::pin(discard(guard, &mut body)).await;
        return Err(Problem::body_too_large(limit));
    }
    if body.is_end_stream() {
        return Ok(Bytes::new());
    }
    let reading = read_all(guard, &mut body, limit, hint.lower() as usize);
    tokio::pin!(reading);
    // Most bodies arrive together with the headers and need no timer.
    let at_once = std::future::poll_fn(|cx| Poll::Ready(reading.as_mut().poll(cx))).await;
    if let Poll::Ready(result) = at_once {
        return result;
    }
    // The client controls how long the rest takes, so release the request slot meanwhile.
    let was_held = guard.slot.release();
    let timeout = guard.facade.handle.settings().limits.body_timeout;
    let result = tokio::time::timeout(timeout, reading).await;
    let bytes = result.map_err(|_| Problem::body_too_slow(timeout))??;
    guard.reauthenticate()?;
    if was_held {
        guard.slot.acquire()?;
    }
    Ok(bytes)
}

async fn read_all(
    guard: &Guard,
    body: &mut Incoming,
    limit: usize,
    expected: usize,
) -> Result<Bytes, Refused> {
    // Maximum bytes reserved up front on the basis of `Content-Length` alone.
    const RESERVE_MAX: usize = 1 << 20;
    let keys = guard.keys();
    let uncounted = if guard.conn.is_http2() {
        0
    } else {
        memory_budget::SMALL
    };
    let mut share = None;
    let mut first = Bytes::new();
    let mut rest = BytesMut::new();
    while let Some(frame) = next_frame(body).await {
        let frame = frame.map_err(|_| Problem::truncated_body())?;
        let Ok(data) = frame.into_data() else {
            continue;
        };
        let total = first.len() + rest.len() + data.len();
        if total > limit || (total > uncounted && keys.widen(&mut share, total).is_err()) {
            drop((first, rest, share, data));
            Box::pin(discard(guard, body)).await;
            return Err(if total > limit {
                Problem::body_too_large(limit)
            } else {
                Problem::buffers_full()
            });
        }
        if first.is_empty() && rest.is_empty() {
            first = data;
        } else {
            if rest.is_empty() {
                rest.reserve(expected.clamp(total, RESERVE_MAX.max(total)));
                rest.extend_from_slice(&std::mem::take(&mut first));
            } else if total > rest.capacity() && expected >= total {
                // Growing step by step would leave copies behind, which the allocator frees only later.
                rest.reserve(expected - rest.len());
            }
            rest.extend_from_slice(&data);
        }
        if body.is_end_stream() {
            break;
        }
    }
    // A stream reset with NO_ERROR, which proxies send when their client disconnects, looks like a complete body.
    if guard.conn.is_http2() && !body.is_end_stream() {
        return Err(Problem::truncated_body());
    }
    guard.body_read.store(true, Ordering::Relaxed);
    let bytes = if rest.is_empty() {
        first
    } else {
        rest.freeze()
    };
    Ok(match share {
        Some(share) => share.hold(bytes),
        None => bytes,
    })
}

/// Skips the rest of a refused HTTP/2 upload. An early response resets the stream, and curl then shows only the reset.
pub(super) async fn discard(guard: &Guard, body: &mut Incoming) {
    const TIMEOUT: Duration = Duration::from_secs(3);
    if guard.conn.is_http2() {
        guard.slot.release();
        let skip = async { while let Some(Ok(_)) = next_frame(body).await {} };
        let _ = tokio::time::timeout(TIMEOUT, skip).await;
    }
}

async fn next_frame(body: &mut Incoming) -> Option<Result<Frame<Bytes>, hyper::Error>> {
    std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await
}
