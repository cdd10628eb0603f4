//! Batches: many operations in one request. A batch is not a transaction: each operation has its own result.

use std::io::BufRead as _;
use std::time::Duration;

use bytes::Bytes;
use http::HeaderValue;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Method};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};
use torc_ring::Quorum;

use crate::call::{Idempotency, Retry};
use crate::client::{Client, require_found};
use crate::error::Error;
use crate::options::{millis, ttl_or_never};
use crate::register::{Condition, IDEMPOTENCY_KEY};
use crate::text::{Text, encode};
use crate::transport::Call;

/// The maximum number of operations in a batch.
pub const BATCH_OPERATIONS_MAX: usize = 1_000;

/// One operation of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BatchOp {
    /// Store a value.
    Put {
        /// Key.
        key: Bytes,
        /// Value.
        value: Bytes,
    },
    /// Read a value.
    Get {
        /// Key.
        key: Bytes,
    },
    /// Delete a key.
    Delete {
        /// Key.
        key: Bytes,
    },
}

/// The result of one operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchReply {
    /// HTTP status that the operation would have had on its own.
    pub status: u16,
    /// A read value, as text or base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// `base64` if the value is base64-encoded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encoding: Option<String>,
    /// All other fields of the result, such as the entity tag or those of a problem document.
    #[serde(flatten)]
    pub more: Map<String, Json>,
}

impl BatchReply {
    /// Returns the value that was read.
    #[must_use]
    pub fn value(&self) -> Option<Bytes> {
        Text::from_json(self.value.clone()?, self.encoding.as_deref()).bytes()
    }

    /// Returns the key's entity tag after the operation, for [`Condition::Matches`].
    #[must_use]
    pub fn etag(&self) -> Option<&str> {
        self.more.get("etag")?.as_str()
    }
}

/// An operation of [`Client::batch_with`] or [`Client::transact`], with options. All but a get, a delete, and a put
/// with its expiry and content type need a `linearizable` bucket.
///
/// ```
/// # use std::time::Duration;
/// # use torc_client::BatchLine;
/// let hit = BatchLine::incr("hits/ada", 1).ttl(Duration::from_secs(60)).keep_ttl();
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct BatchLine(Map<String, Json>);

impl BatchLine {
    fn new(op: &str, key: &[u8], value: Option<&[u8]>) -> Self {
        // One `encoding` covers key and value.
        let is_base64 =
            str::from_utf8(key).is_err() || value.is_some_and(|it| str::from_utf8(it).is_err());
        let text = |bytes| {
            if is_base64 {
                Text::base64(bytes).text
            } else {
                Text::of(bytes).text
            }
        };
        let mut line = Self(Map::new()).with("op", op).with("key", text(key));
        if let Some(value) = value {
            line = line.with("value", text(value));
        }
        if is_base64 {
            line = line.with("encoding", "base64");
        }
        line
    }

    fn with(mut self, name: &str, value: impl Into<Json>) -> Self {
        self.0.insert(name.to_owned(), value.into());
        self
    }

    /// Reads a key.
    pub fn get(key: impl AsRef<[u8]>) -> Self {
        Self::new("get", key.as_ref(), None)
    }

    /// Stores a value.
    pub fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        Self::new("put", key.as_ref(), Some(value.as_ref()))
    }

    /// Deletes a key.
    pub fn delete(key: impl AsRef<[u8]>) -> Self {
        Self::new("delete", key.as_ref(), None)
    }

    /// Makes a transaction fail unless the condition holds. It must not be [`Condition::Always`].
    pub fn check(key: impl AsRef<[u8]>, condition: &Condition) -> Self {
        Self::new("check", key.as_ref(), None).condition(condition)
    }

    /// Adds `by` to a counter, like [`Client::incr`]. [`BatchReply::value`] is the new number.
    pub fn incr(key: impl AsRef<[u8]>, by: i64) -> Self {
        Self::new("incr", key.as_ref(), None).with("by", by)
    }

    /// Changes only a key's expiry, like [`Client::expire`].
    pub fn expire(key: impl AsRef<[u8]>, ttl: Option<Duration>) -> Self {
        Self::new("expire", key.as_ref(), None).with("ttl", ttl_or_never(ttl))
    }

    /// Sets the TTL of a put or an increment.
    pub fn ttl(self, ttl: Duration) -> Self {
        self.with("ttl", millis(ttl))
    }

    /// Sets the content type of a put.
    pub fn content_type(self, content_type: &str) -> Self {
        self.with("content_type", content_type)
    }

    /// Makes a put expire at this time in milliseconds since 1970, or never, whatever the bucket's TTL.
    pub fn expires_ms(self, at: Option<u64>) -> Self {
        self.with("expires_ms", at.unwrap_or(0))
    }

    /// Makes a put or an increment keep the expiry of an existing key.
    pub fn keep_ttl(self) -> Self {
        self.with("keep_ttl", true)
    }

    /// Adds a precondition to a write, or to any operation of a transaction.
    pub fn condition(self, condition: &Condition) -> Self {
        match condition {
            Condition::Always => self,
            Condition::Matches(tag) => {
                self.with("if_match", format!("\"{}\"", tag.trim_matches('"')))
            }
            Condition::Exists => self.with("if_match", "*"),
            Condition::Absent => self.with("if_none_match", "*"),
        }
    }

    /// Requires the key to have exactly this value.
    pub fn if_value(mut self, value: impl AsRef<[u8]>) -> Self {
        let value = value.as_ref();
        if let (None, Ok(text)) = (self.member("encoding"), str::from_utf8(value)) {
            return self.with("if_value", text);
        }
        // One `encoding` covers all three fields.
        for name in ["key", "value"] {
            if let Some(bytes) = self.bytes(name) {
                self = self.with(name, Text::base64(&bytes).text);
            }
        }
        self.with("encoding", "base64")
            .with("if_value", Text::base64(value).text)
    }

    /// Returns a condition for a transaction: the key has exactly this value.
    pub fn check_value(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        Self::new("check", key.as_ref(), None).if_value(value)
    }

    /// Requires the sum of an increment to be at least `min`.
    pub fn min(self, min: i64) -> Self {
        self.with("min", min)
    }

    /// Requires the sum of an increment to be at most `max`.
    pub fn max(self, max: i64) -> Self {
        self.with("max", max)
    }

    /// Sets the replicas that an operation of a batch waits for: `r` of a get, and otherwise `w`.
    pub fn quorum(self, quorum: Quorum) -> Self {
        let name = if self.op() == "get" { "r" } else { "w" };
        self.with(name, quorum.to_string())
    }

    /// Names a write in a batch, which makes it safe to send again for 60 s.
    pub fn idempotency_key(self, name: &str) -> Self {
        self.with("idempotency_key", name)
    }

    fn member(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.as_str()
    }

    pub(crate) fn op(&self) -> &str {
        self.member("op").unwrap_or_default()
    }

    /// Returns the decoded `key` or `value`.
    pub(crate) fn bytes(&self, name: &str) -> Option<Bytes> {
        Text::from_json(self.member(name)?.to_owned(), self.member("encoding")).bytes()
    }

    /// Returns the number that an increment adds.
    pub(crate) fn by(&self) -> i64 {
        self.0.get("by").and_then(Json::as_i64).unwrap_or(1)
    }

    /// Returns the line as JSON, without a line break.
    ///
    /// # Panics
    /// Never: JSON values serialize.
    #[must_use]
    pub fn text(&self) -> String {
        serde_json::to_string(&self.0).expect("JSON values serialize")
    }
}

impl From<BatchOp> for BatchLine {
    fn from(op: BatchOp) -> Self {
        match op {
            BatchOp::Put { key, value } => Self::new("put", &key, Some(&value)),
            BatchOp::Get { key } => Self::new("get", &key, None),
            BatchOp::Delete { key } => Self::new("delete", &key, None),
        }
    }
}

impl BatchOp {
    fn line(&self) -> String {
        BatchLine::from(self.clone()).text()
    }
}

impl Client {
    /// Runs `operations` in any order, and returns their results in the order given.
    ///
    /// # Errors
    /// When there are too many operations, or the batch fails as a whole. [`Error::outcome`] then tells whether some of
    /// its writes may have been stored.
    pub async fn batch(
        &self,
        bucket: &str,
        operations: &[BatchOp],
    ) -> Result<Vec<BatchReply>, Error> {
        let lines: Vec<String> = operations.iter().map(BatchOp::line).collect();
        self.batch_lines(bucket, &lines).await
    }

    /// Like [`Client::batch`], for operations with options.
    ///
    /// # Errors
    /// Like [`Client::batch`].
    pub async fn batch_with(
        &self,
        bucket: &str,
        operations: &[BatchLine],
    ) -> Result<Vec<BatchReply>, Error> {
        let lines: Vec<String> = operations.iter().map(BatchLine::text).collect();
        self.batch_lines(bucket, &lines).await
    }

    /// Like [`Client::batch`], for operations that are already lines of JSON.
    ///
    /// # Errors
    /// Like [`Client::batch`].
    pub async fn batch_lines(
        &self,
        bucket: &str,
        lines: &[String],
    ) -> Result<Vec<BatchReply>, Error> {
        self.send_batch(bucket, lines).await
    }

    pub(crate) async fn send_batch<T: serde::de::DeserializeOwned>(
        &self,
        bucket: &str,
        lines: &[String],
    ) -> Result<Vec<T>, Error> {
        if lines.len() > BATCH_OPERATIONS_MAX {
            return Err(Error::BatchTooLong {
                given: lines.len(),
                limit: BATCH_OPERATIONS_MAX,
            });
        }
        let mut body = String::with_capacity(lines.iter().map(|line| line.len() + 1).sum());
        for line in lines {
            body.push_str(line);
            body.push('\n');
        }
        let mut headers = HeaderMap::new();
        headers.insert(
            CONTENT_TYPE,
            HeaderValue::from_static("application/x-ndjson"),
        );
        // Nodes and proxies that refuse the batch unread then know that it may be a retry.
        let is_keyed = body.contains(r#""idempotency_key""#);
        if is_keyed {
            headers.insert(IDEMPOTENCY_KEY, HeaderValue::from_static("per-line"));
        }
        let call = Call {
            method: Method::POST,
            target: format!("/kv/{}/_batch", encode(bucket.as_bytes())),
            headers,
            body: body.into(),
        };
        let mut operation = self.operation(call, Retry::IfNotWritten);
        if is_keyed {
            operation.idempotency = Idempotency::Given;
        }
        let response = require_found(self.run(&operation, None).await?)?;
        let malformed = || Error::Malformed {
            node: response.node.clone(),
            what: "one line of JSON per operation",
        };
        let mut rest = &response.body[..];
        let all = std::iter::from_fn(|| {
            let start = rest;
            // Unlike `split`, this searches many bytes at a time.
            let len = rest.skip_until(b'\n').ok().filter(|&len| len > 0)?;
            Some(&start[..len])
        });
        let replies: Result<Vec<T>, _> = all
            .filter(|line| *line != b"\n")
            .map(serde_json::from_slice)
            .collect();
        replies
            .ok()
            .filter(|replies| replies.len() == lines.len())
            .ok_or_else(malformed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_are_lines_of_json() {
        let text = BatchOp::Put {
            key: "k\n".into(),
            value: "v".into(),
        };
        assert_eq!(text.line(), r#"{"key":"k\n","op":"put","value":"v"}"#);
        let bytes = BatchOp::Put {
            key: "k".into(),
            value: Bytes::from_static(&[255]),
        };
        assert_eq!(
            bytes.line(),
            r#"{"encoding":"base64","key":"aw==","op":"put","value":"/w=="}"#
        );
        assert_eq!(
            BatchOp::Delete { key: "k".into() }.line(),
            r#"{"key":"k","op":"delete"}"#
        );
    }

    #[test]
    fn binary_if_value_encodes_the_whole_line() {
        assert_eq!(
            BatchLine::put("k", "v").if_value([255]).text(),
            r#"{"encoding":"base64","if_value":"/w==","key":"aw==","op":"put","value":"dg=="}"#
        );
        assert_eq!(
            BatchLine::check_value([255], "v").text(),
            r#"{"encoding":"base64","if_value":"dg==","key":"/w==","op":"check"}"#
        );
    }

    #[test]
    fn replies_keep_all_fields() {
        let line = r#"{"status":200,"value":"/w==","encoding":"base64","etag":"\"1\""}"#;
        let reply: BatchReply = serde_json::from_str(line).expect("json");
        assert_eq!(reply.value().as_deref(), Some(&[255][..]));
        assert_eq!(reply.more["etag"], "\"1\"");
    }
}
