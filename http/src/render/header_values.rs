//! Response headers that several handlers send: ETags, dates and numbers.

use std::fmt::Write as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{Bytes, BytesMut};
use http::{HeaderName, HeaderValue};
use torc_protocol::context::etag;
use torc_protocol::version::Digest;

pub(crate) const BINARY: HeaderName = HeaderName::from_static("x-torc-binary");
pub(crate) const UNCACHED_PREFIX: HeaderName = HeaderName::from_static("x-torc-uncached-prefix");
pub(crate) const SUPERSEDED: HeaderName = HeaderName::from_static("x-torc-superseded");
/// The preference for a queued write, in `Prefer` and `Preference-Applied`.
pub(crate) const RESPOND_ASYNC: &str = "respond-async";

/// Builds several short header values in one allocation.
#[derive(Debug)]
pub(crate) struct HeaderBuffer(BytesMut);

impl HeaderBuffer {
    pub(crate) fn new() -> Self {
        // In bytes: a date takes 29, Content-Range up to 70, Content-Length up to 20.
        Self(BytesMut::with_capacity(120))
    }

    fn take(&mut self) -> HeaderValue {
        HeaderValue::from_maybe_shared(self.0.split().freeze())
            .unwrap_or(HeaderValue::from_static("-"))
    }

    pub(crate) fn date(&mut self, at: SystemTime) -> HeaderValue {
        let _ = write!(self.0, "{}", httpdate::HttpDate::from(at));
        self.take()
    }

    pub(crate) fn content_range(&mut self, first: u64, last: u64, len: u64) -> HeaderValue {
        let _ = write!(self.0, "bytes {first}-{last}/{len}");
        self.take()
    }

    pub(crate) fn number(&mut self, number: u64) -> HeaderValue {
        let _ = write!(self.0, "{number}");
        self.take()
    }
}

/// The ETag header of a state.
pub(crate) fn etag_header(digest: &Digest) -> HeaderValue {
    value(etag(*digest))
}

/// The ETag without its quotes, for JSON.
pub(crate) fn etag_text(digest: &Digest) -> String {
    let mut text = etag(*digest);
    text.pop();
    text.remove(0);
    text
}

/// Converts generated text, which is always printable ASCII, to a header value.
pub(crate) fn value(text: String) -> HeaderValue {
    HeaderValue::from_maybe_shared(Bytes::from(text)).unwrap_or(HeaderValue::from_static("-"))
}

/// When a version was minted, to the second.
pub(crate) fn minted_at(physical_micros: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(physical_micros / 1_000_000)
}
