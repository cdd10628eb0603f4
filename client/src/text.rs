//! Bytes in URLs and in JSON. Keys and values are bytes; where they are not UTF-8, JSON carries base64.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use serde::{Deserialize, Serialize};

/// All characters except those that RFC 3986 calls unreserved. Slashes are encoded too, or proxies would merge them.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

pub(crate) fn encode(bytes: &[u8]) -> String {
    let mut text = String::new();
    push_encoded(&mut text, bytes);
    text
}

pub(crate) fn push_encoded(text: &mut String, bytes: &[u8]) {
    // These two would be treated as relative path segments.
    match bytes {
        b"." => text.push_str("%2E"),
        b".." => text.push_str("%2E%2E"),
        _ => text.extend(percent_encode(bytes, ENCODED)),
    }
}

/// Formats a count with a noun whose plural ends in `s`: `1 hint`, `2 hints`.
#[must_use]
pub fn plural(count: impl fmt::Display, noun: &str) -> String {
    let count = count.to_string();
    let ending = if count == "1" { "" } else { "s" };
    format!("{count} {noun}{ending}")
}

/// Bytes as JSON carries them: text, or base64 with `"encoding":"base64"` beside it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Text {
    /// The text itself, or base64.
    pub text: String,
    /// Whether `text` is base64.
    pub is_base64: bool,
}

impl Text {
    /// Encodes bytes as text if they are UTF-8, and as base64 otherwise.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        match std::str::from_utf8(bytes) {
            Ok(text) => Self {
                text: text.to_owned(),
                is_base64: false,
            },
            Err(_) => Self::base64(bytes),
        }
    }

    pub(crate) fn base64(bytes: &[u8]) -> Self {
        Self {
            text: STANDARD.encode(bytes),
            is_base64: true,
        }
    }

    /// Returns the decoded bytes, or `None` if the base64 is invalid.
    #[must_use]
    pub fn bytes(&self) -> Option<Bytes> {
        if self.is_base64 {
            STANDARD.decode(&self.text).ok().map(Bytes::from)
        } else {
            Some(Bytes::copy_from_slice(self.text.as_bytes()))
        }
    }

    pub(crate) fn from_json(text: String, encoding: Option<&str>) -> Self {
        Self {
            text,
            is_base64: encoding == Some("base64"),
        }
    }
}

impl fmt::Display for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_become_one_path_segment() {
        assert_eq!(encode(b"a b/c"), "a%20b%2Fc");
        assert_eq!(encode(&[0, 255]), "%00%FF");
        assert_eq!(encode(b".."), "%2E%2E");
        assert_eq!(encode("ß".as_bytes()), "%C3%9F");
    }

    #[test]
    fn only_a_count_of_one_is_singular() {
        let texts = [0, 1, 21].map(|count| plural(count, "hint"));
        assert_eq!(texts, ["0 hints", "1 hint", "21 hints"]);
    }

    #[test]
    fn bytes_survive_json() {
        for bytes in [&b"text"[..], &[0xff, 0x00], b""] {
            assert_eq!(Text::of(bytes).bytes().as_deref(), Some(bytes));
        }
    }
}
