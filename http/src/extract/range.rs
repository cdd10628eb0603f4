//! Byte ranges (RFC 9110, section 14). Only a single range is supported. Multiple ranges, malformed ones and other
//! units get the whole value, as the RFC permits.

use http::HeaderValue;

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
    let Ok(text) = value.to_str() else {
        return RangeRequest::Whole;
    };
    let Some((unit, set)) = text.split_once('=') else {
        return RangeRequest::Whole;
    };
    if !unit.trim().eq_ignore_ascii_case("bytes") || set.contains(',') {
        return RangeRequest::Whole;
    }
    let Some((first, last)) = set.trim().split_once('-') else {
        return RangeRequest::Whole;
    };
    let (Some(first), Some(last)) = (Number::read(first), Number::read(last)) else {
        return RangeRequest::Whole;
    };
    match (first, last) {
        (Number::Absent, Number::Absent) => RangeRequest::Whole,
        (Number::Given(first), Number::Given(last)) if last < first => RangeRequest::Whole,
        (Number::Absent, Number::Given(suffix)) if suffix > 0 && len > 0 => RangeRequest::Part {
            first: len.saturating_sub(suffix),
            last: len - 1,
        },
        (Number::Given(first), Number::Absent) if first < len => RangeRequest::Part {
            first,
            last: len - 1,
        },
        (Number::Given(first), Number::Given(last)) if first < len => RangeRequest::Part {
            first,
            last: last.min(len - 1),
        },
        _ => RangeRequest::Unsatisfiable,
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
