//! Response bodies.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::Stream;
use http_body::{Frame, SizeHint};
use torc_shell::memory_budget;

use super::encoding::Encoder;
use super::problem::Refused;
use crate::context::Guard;
use crate::context::conn::{CHUNK_BYTES, SendProgress};

/// A response body. On HTTP/2 it is sent in chunks, to distinguish a stalled peer from a slow one. It holds the
/// request's guard until hyper has consumed its last byte.
pub(crate) struct Body {
    content: Content,
    /// A stream ends with an error line once the request's token has ended.
    needs_token: bool,
    encoder: Option<Box<Encoder>>,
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
    fn new(content: Content) -> Self {
        Self {
            content,
            needs_token: false,
            encoder: None,
            guard: None,
            progress: None,
        }
    }

    pub(crate) fn empty() -> Self {
        Self::new(Content::Empty)
    }

    pub(crate) fn full(bytes: impl Into<Bytes>) -> Self {
        let bytes = bytes.into();
        Self::new(if bytes.is_empty() {
            Content::Empty
        } else {
            Content::Full(bytes)
        })
    }

    /// Creates a streamed body that ends with the request's token. The stream must encode any other errors in its own chunks.
    pub(crate) fn stream(chunks: impl Stream<Item = Bytes> + Send + 'static) -> Self {
        Self {
            needs_token: true,
            ..Self::results(chunks)
        }
    }

    /// Creates a streamed body that outlasts the request's token, because the client must learn which writes took effect.
    pub(crate) fn results(chunks: impl Stream<Item = Bytes> + Send + 'static) -> Self {
        Self::new(Content::Stream(Box::pin(chunks)))
    }

    /// Length in bytes where it is known.
    pub(crate) fn len(&self) -> Option<u64> {
        match &self.content {
            _ if self.encoder.is_some() => None,
            Content::Empty => Some(0),
            Content::Full(bytes) => Some(bytes.len() as u64),
            Content::Stream(_) => None,
        }
    }

    pub(crate) fn encoded(mut self, encoder: Encoder) -> Self {
        self.encoder = Some(Box::new(encoder));
        self
    }

    pub(crate) fn guarded(mut self, guard: Guard) -> Self {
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
    pub(crate) fn budgeted(mut self, guard: &Guard) -> Result<Self, Refused> {
        let Content::Full(bytes) = &mut self.content else {
            return Ok(self);
        };
        let small = bytes.len() <= memory_budget::SMALL;
        if (small && !guard.conn.is_http2()) || (!small && guard.keys().is_budgeted(bytes)) {
            guard.slot.release();
            return Ok(self);
        }
        // A small response may acknowledge a write, so it must not be replaced with an error.
        let share = if small {
            guard.keys().memory().take(bytes.len())
        } else {
            Some(guard.keys().reserve(bytes.len())?)
        };
        if let Some(share) = share {
            guard.slot.release();
            *bytes = share.hold(std::mem::take(bytes));
        }
        Ok(self)
    }

    /// Returns the next chunk as it is sent.
    fn poll_encoded(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        while self.encoder.as_ref().is_none_or(|it| it.input.is_empty()) {
            match (ready!(self.poll_content(cx)), &mut self.encoder) {
                (chunk, None) => return Poll::Ready(chunk),
                (Some(chunk), Some(encoder)) => encoder.input = chunk,
                (None, encoder) => return Poll::Ready(encoder.take().map(|it| it.finish())),
            }
        }
        Poll::Ready(self.encoder.as_mut().map(|it| it.step()))
    }

    fn poll_content(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        match std::mem::replace(&mut self.content, Content::Empty) {
            Content::Empty => Poll::Ready(None),
            Content::Full(mut bytes) if self.progress.is_some() && bytes.len() > CHUNK_BYTES => {
                let piece = bytes.split_to(CHUNK_BYTES);
                self.content = Content::Full(bytes);
                Poll::Ready(Some(piece))
            }
            Content::Full(bytes) => Poll::Ready(Some(bytes)),
            Content::Stream(mut chunks) => {
                let guard = self.guard.as_ref().filter(|_| self.needs_token);
                if let Some(Err(denial)) = guard.map(Guard::reauthenticate) {
                    // These streams are NDJSON, in chunks of whole lines.
                    let line = serde_json::json!({"error": Refused::from(denial).to_json()});
                    return Poll::Ready(Some(format!("{line}\n").into()));
                }
                let next = chunks.as_mut().poll_next(cx);
                if !matches!(next, Poll::Ready(None)) {
                    self.content = Content::Stream(chunks);
                }
                next
            }
        }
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
        let next = this.poll_encoded(cx);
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
        matches!(self.content, Content::Empty) && self.encoder.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        self.len()
            .map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
