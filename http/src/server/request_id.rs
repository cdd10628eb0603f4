//! Request ids for logs.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use http::HeaderValue;
use torc_protocol::message::TRACE_LEN_MAX;

use crate::context::KnownHeaders;

/// Generates ids for requests without one: unique within this process, and unlikely to collide across processes.
#[derive(Debug)]
pub(super) struct RequestIds {
    base: u64,
    next: AtomicU64,
}

impl RequestIds {
    pub(super) fn new() -> Self {
        Self {
            base: rand::random(),
            next: AtomicU64::new(0),
        }
    }

    /// Returns the request id for logs: a valid `X-Request-Id`, else the trace id of a W3C `traceparent`, else a new id
    /// of 16 hexadecimal digits.
    pub(super) fn of(&self, heads: &KnownHeaders<'_>) -> Bytes {
        let given = heads
            .request_id
            .map(HeaderValue::as_bytes)
            .filter(|id| is_valid_id(id));
        let given = given.or_else(|| {
            heads
                .traceparent
                .and_then(|value| trace_id(value.as_bytes()))
        });
        given.map_or_else(|| self.mint(), Bytes::copy_from_slice)
    }

    fn mint(&self) -> Bytes {
        const DIGITS: &[u8; 16] = b"0123456789abcdef";
        // An odd multiplier is a bijection: distinct counts make distinct ids.
        let count = self.next.fetch_add(1, Ordering::Relaxed);
        let id = self
            .base
            .wrapping_add(count.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let mut text = [0_u8; 16];
        for (at, digit) in text.iter_mut().enumerate() {
            *digit = DIGITS[(id >> (60 - 4 * at)) as usize & 15];
        }
        // A copy would need a second allocation at its first clone.
        Bytes::from_owner(text)
    }
}

fn is_valid_id(id: &[u8]) -> bool {
    (1..=TRACE_LEN_MAX).contains(&id.len()) && id.iter().all(u8::is_ascii_graphic)
}

/// The trace id of a `traceparent`: `version-traceid-parentid-flags`, in lower-case hexadecimal.
fn trace_id(value: &[u8]) -> Option<&[u8]> {
    let is_hex = |part: &[u8]| part.iter().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    let mut parts = value.split(|&b| b == b'-');
    let (version, trace, parent, flags) =
        (parts.next()?, parts.next()?, parts.next()?, parts.next()?);
    let lengths = (version.len(), trace.len(), parent.len(), flags.len()) == (2, 32, 16, 2);
    let plain = [version, trace, parent, flags].into_iter().all(is_hex);
    // Version 0 ends after the flags; later versions may have more fields. Version ff and all-zero ids are invalid.
    let ends = version != b"00" || parts.next().is_none();
    let set = trace.iter().any(|&b| b != b'0') && parent.iter().any(|&b| b != b'0');
    (lengths && plain && ends && set && version != b"ff").then_some(trace)
}

/// Returns whether the caller records its trace; `None` if the `traceparent` is invalid.
pub(super) fn is_sampled(traceparent: &[u8]) -> Option<bool> {
    trace_id(traceparent)?;
    let flags = traceparent.split(|&b| b == b'-').nth(3)?;
    Some(char::from(*flags.last()?).to_digit(16)? & 1 == 1)
}

#[cfg(test)]
mod tests {
    use http::HeaderMap;

    use super::*;

    #[test]
    fn only_valid_request_ids_are_adopted() {
        let ids = RequestIds::new();
        let of = |name: &'static str, value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(
                name,
                HeaderValue::from_bytes(value.as_bytes()).expect("a header value"),
            );
            String::from_utf8(ids.of(&KnownHeaders::scan(&headers)).to_vec()).expect("ASCII")
        };
        assert_eq!(of("x-request-id", "abc-1"), "abc-1");
        let trace = "0af7651916cd43dd8448eb211c80319c";
        assert_eq!(
            of("traceparent", &format!("00-{trace}-b7ad6b7169203331-01")),
            trace
        );
        for bad in ["", "a b", "ü", &"x".repeat(TRACE_LEN_MAX + 1)] {
            assert_eq!(of("x-request-id", bad).len(), 16, "{bad}");
        }
        for bad in [
            "00-00000000000000000000000000000000-b7ad6b7169203331-01",
            "00-0af7651916cd43dd8448eb211c80319c-0000000000000000-01",
            "ff-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
            "00-0AF7651916CD43DD8448EB211C80319C-b7ad6b7169203331-01",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-x",
            "nonsense",
        ] {
            assert_eq!(of("traceparent", bad).len(), 16, "{bad}");
        }
        assert_ne!(ids.mint(), ids.mint());
    }
}
