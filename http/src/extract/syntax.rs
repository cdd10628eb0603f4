//! The JSON syntax of batches, transactions and fetches. It depends on no other module, so the fuzzer compiles it alone.
//!
//! Invariant: parsing needs memory in proportion to the values, whatever else the text holds. JSON trees and error
//! messages can be a hundred times larger than their text, so all other fields are bounded before they are parsed.

use std::borrow::Cow;
use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny, IntoDeserializer as _, SeqAccess, Visitor};
use serde_json::Value as Json;
use serde_json::value::RawValue;
use torc_client::api::QuorumSetting;

/// Maximum size of an operation without its value, in bytes.
pub const FIELDS_BYTES_MAX: usize = 64 << 10;
/// Room for the longest key with every byte escaped.
const FETCH_LINE_BYTES_MAX: usize = 8 << 10;
/// Maximum length of the parser's message in an error, in characters. It may quote the text.
const MESSAGE_LEN_MAX: usize = 400;

/// One operation, before its fields are validated.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Line<'a> {
    #[serde(deserialize_with = "in_any_case")]
    pub(crate) op: Op,
    #[serde(borrow)]
    pub(crate) key: Cow<'a, str>,
    #[serde(borrow)]
    pub(crate) value: Option<Text<'a>>,
    /// `base64` if `key`, `value` and `if_value` are base64-encoded.
    pub(crate) encoding: Option<Encoding>,
    pub(crate) content_type: Option<String>,
    pub(crate) ttl: Option<Json>,
    pub(crate) keep_ttl: Option<bool>,
    /// Absolute expiry in milliseconds since 1970; 0 for never.
    pub(crate) expires_ms: Option<u64>,
    pub(crate) r: Option<QuorumSetting>,
    pub(crate) w: Option<QuorumSetting>,
    #[serde(default)]
    pub(crate) context: Nullable<String>,
    #[serde(default)]
    pub(crate) by: Nullable<i64>,
    #[serde(default)]
    pub(crate) min: Nullable<i64>,
    #[serde(default)]
    pub(crate) max: Nullable<i64>,
    #[serde(default)]
    pub(crate) if_value: Nullable<String>,
    #[serde(default)]
    pub(crate) if_match: Nullable<String>,
    #[serde(default)]
    pub(crate) if_none_match: Nullable<String>,
    #[serde(default)]
    pub(crate) idempotency_key: Nullable<String>,
}

/// An optional field for which `null` differs from an omission.
#[derive(Debug, Default, Deserialize)]
#[serde(from = "Option<T>")]
pub(crate) struct Nullable<T> {
    pub(crate) given: Option<T>,
    pub(crate) is_null: bool,
}

impl<T> From<Option<T>> for Nullable<T> {
    fn from(given: Option<T>) -> Self {
        let is_null = given.is_none();
        Self { given, is_null }
    }
}

/// A string borrowed from the line unless it has escapes. (Inside an `Option`, serde copies a bare `Cow`.)
#[derive(Debug, Deserialize)]
pub(crate) struct Text<'a>(#[serde(borrow)] pub(crate) Cow<'a, str>);

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Op {
    Put,
    Get,
    Delete,
    Incr,
    Expire,
    /// Only in a transaction.
    Check,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Encoding {
    Base64,
}

fn in_any_case<'de, D: Deserializer<'de>>(from: D) -> Result<Op, D::Error> {
    let Text(mut word) = Text::deserialize(from)?;
    if word.bytes().any(|b| b.is_ascii_uppercase()) {
        word.to_mut().make_ascii_lowercase();
    }
    Op::deserialize(word.into_deserializer())
}

/// Parses one operation.
///
/// # Errors
/// With a short message for the client.
pub fn parse_line(text: &[u8]) -> Result<Line<'_>, String> {
    #[derive(Deserialize)]
    struct OnlyValue<'a> {
        #[serde(borrow)]
        value: Option<&'a RawValue>,
    }
    let mut fields_len = text.len();
    if fields_len > FIELDS_BYTES_MAX && text.starts_with(b"{") {
        // Skipping a field allocates nothing.
        let OnlyValue { value } = serde_json::from_slice(text).map_err(line_error)?;
        fields_len -= value.map_or(0, |value| value.get().len());
    }
    if fields_len > FIELDS_BYTES_MAX {
        return Err(format!(
            "the operation has {fields_len} bytes besides its \"value\"; the limit is {FIELDS_BYTES_MAX}"
        ));
    }
    serde_json::from_slice(text).map_err(line_error)
}

#[allow(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
fn line_error(error: serde_json::Error) -> String {
    const FORMAT: &str = "each operation must be {\"op\":\"put\"|\"get\"|\"delete\"|\"incr\"|\"expire\",\"key\":…} with \
        \"value\" for put, \"ttl\" for expire, and optionally \"encoding\":\"base64\", \"content_type\", \"ttl\", \
        \"keep_ttl\", \"expires_ms\", \"r\", \"w\", \"by\", \"min\", \"max\", \"if_match\", \"if_none_match\", \"if_value\"; \
        a transaction also has \"op\":\"check\"";
    // The parser counts lines within the operation, not within the request.
    let what = error
        .to_string()
        .replace(" at line 1 column ", " at column ");
    format!("{what:.MESSAGE_LEN_MAX$}; {FORMAT}")
}

/// Splits `{"ops":[…]}` into the text of each operation. Returns `None` if there are more than `ops_max`.
///
/// # Errors
/// With a short message for the client.
pub fn split_transaction(body: &[u8], ops_max: usize) -> Result<Option<Vec<&[u8]>>, String> {
    const FORMAT: &str = r#"the body must be {"ops":[…]}, with one object for each operation"#;

    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Body<'a> {
        #[serde(borrow)]
        ops: &'a RawValue,
    }

    struct AtMost(usize);

    impl<'a> Visitor<'a> for AtMost {
        type Value = Option<Vec<&'a [u8]>>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an array")
        }

        fn visit_seq<A: SeqAccess<'a>>(self, mut array: A) -> Result<Self::Value, A::Error> {
            let mut ops = Vec::new();
            while let Some(op) = array.next_element::<&RawValue>()? {
                if ops.len() == self.0 {
                    while array.next_element::<IgnoredAny>()?.is_some() {}
                    return Ok(None);
                }
                ops.push(op.get().as_bytes());
            }
            Ok(Some(ops))
        }
    }

    // serde reads a struct from an array too, and quotes an unexpected string whole. So types are checked first.
    let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
    if !body.trim_ascii_start().starts_with(b"{") {
        return Err(FORMAT.to_owned());
    }
    let malformed =
        |error: serde_json::Error| format!("{:.MESSAGE_LEN_MAX$}; {FORMAT}", error.to_string());
    let Body { ops } = serde_json::from_slice(body).map_err(malformed)?;
    if !ops.get().starts_with('[') {
        return Err(FORMAT.to_owned());
    }
    let mut array = serde_json::Deserializer::from_str(ops.get());
    let ops = array.deserialize_seq(AtMost(ops_max)).map_err(malformed)?;
    match ops.iter().flatten().position(|op| !op.starts_with(b"{")) {
        Some(index) => Err(format!("ops[{index}] is not an object; {FORMAT}")),
        None => Ok(ops),
    }
}

/// A line of a `_fetch` request. Other fields are ignored, so a line of a listing is one.
#[derive(Debug, Deserialize)]
pub struct FetchLine<'a> {
    /// The key, in `encoding`.
    #[serde(borrow)]
    pub key: Cow<'a, str>,
    pub(crate) encoding: Option<Encoding>,
    /// The ETag of the wanted version.
    #[serde(borrow)]
    pub etag: Cow<'a, str>,
}

/// Parses a line of a `_fetch` request. Returns `None` if it is malformed or too long.
#[must_use]
pub fn parse_fetch_line(text: &[u8]) -> Option<FetchLine<'_>> {
    // serde reads a struct from an array too.
    let is_object = text.trim_ascii_start().starts_with(b"{");
    if !is_object || text.len() > FETCH_LINE_BYTES_MAX {
        return None;
    }
    serde_json::from_slice(text).ok()
}
