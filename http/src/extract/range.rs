//! Byte ranges (RFC 9110, section 14). Only a single range is supported. Multiple ranges, malformed ones and other
//! units get the whole value, as the RFC permits.

use http::HeaderValue;
use torc_protocol::types::excerpt::ByteRange;

/// The part of a value that a `Range` header requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RangeRequest {
    /// The whole value.
    Whole,
    /// These bytes, both inclusive, within the value.
    Part { first: u64, last: u64 },
    /// A range outside the value.
    Unsatisfiable,
}

/// Reads a `Range` header against a value of `len` bytes.
pub(crate) fn parse(value: &HeaderValue, len: u64) -> RangeRequest {
    match requested(value).map(|range| range.within(len)) {
        None => RangeRequest::Whole,
        Some(range) if range.is_empty() => RangeRequest::Unsatisfiable,
        Some(range) => RangeRequest::Part {
            first: range.start,
            last: range.end - 1,
        },
    }
}

/// Reads a `Range` header; `None` if it is to be ignored.
pub(crate) fn requested(value: &HeaderValue) -> Option<ByteRange> {
    let (unit, set) = value.to_str().ok()?.split_once('=')?;
    if !unit.trim().eq_ignore_ascii_case("bytes") || set.contains(',') {
        return None;
    }
    let (first, last) = set.trim().split_once('-')?;
    match (Number::read(first)?, Number::read(last)?) {
        (Number::Absent, Number::Absent) => None,
        (Number::Absent, Number::Given(suffix)) => Some(ByteRange::Suffix(suffix)),
        (Number::Given(first), Number::Absent) => Some(ByteRange::Span(first, u64::MAX)),
        (Number::Given(first), Number::Given(last)) => {
            (first <= last).then_some(ByteRange::Span(first, last.saturating_add(1)))
        }
    }
}

/// One end of a range.
#[derive(Clone, Copy)]
enum Number {
    Absent,
    Given(u64),
}

impl Number {
    /// Parses digits or an empty string. A number that overflows saturates to `u64::MAX`.
    fn read(text: &str) -> Option<Self> {
        match text {
            "" => Some(Self::Absent),
            digits if digits.bytes().all(|b| b.is_ascii_digit()) => {
                Some(Self::Given(digits.parse().unwrap_or(u64::MAX)))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_parsing_follows_rfc_9110() {
        let part = |first, last| RangeRequest::Part { first, last };
        let cases: &[(&str, u64, RangeRequest)] = &[
            ("bytes=0-4", 10, part(0, 4)),
            ("bytes=0-0", 10, part(0, 0)),
            ("bytes=5-", 10, part(5, 9)),
            ("bytes=5-99", 10, part(5, 9)),
            ("bytes=-3", 10, part(7, 9)),
            ("bytes=-99", 10, part(0, 9)),
            ("Bytes=1-2", 10, part(1, 2)),
            ("bytes=10-", 10, RangeRequest::Unsatisfiable),
            ("bytes=-0", 10, RangeRequest::Unsatisfiable),
            ("bytes=0-", 0, RangeRequest::Unsatisfiable),
            ("bytes=-1", 0, RangeRequest::Unsatisfiable),
            (
                "bytes=99999999999999999999-",
                10,
                RangeRequest::Unsatisfiable,
            ),
            ("bytes=0-99999999999999999999", 10, part(0, 9)),
            ("bytes=4-2", 10, RangeRequest::Whole),
            ("bytes=-", 10, RangeRequest::Whole),
            ("bytes=a-b", 10, RangeRequest::Whole),
            ("bytes=0-1,4-5", 10, RangeRequest::Whole),
            ("lines=0-1", 10, RangeRequest::Whole),
            ("bytes", 10, RangeRequest::Whole),
        ];
        for &(text, len, expected) in cases {
            assert_eq!(
                parse(&HeaderValue::from_static(text), len),
                expected,
                "{text} of {len}"
            );
        }
    }
}
