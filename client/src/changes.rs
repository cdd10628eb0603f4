//! The change stream: single pages here, and [`Follower`] and [`Mirror`] on top of them.

mod follow;
mod mirror;
mod snapshot;

use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method};
use torc_ring::Quorum;

pub use self::follow::{FollowEvent, Follower};
pub use self::mirror::Mirror;
use crate::api;
use crate::call::Retry;
use crate::client::{Client, Meta, Value, require_found};
use crate::error::Error;
use crate::options::millis;
use crate::text::{Text, encode};
use crate::transport::Call;

/// The options of [`Client::follow`] and [`Client::changes`]. Start from [`FollowOptions::prefix`] or the default.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FollowOptions {
    /// Only keys with this prefix.
    pub prefix: Bytes,
    /// Continues after this cursor. It must have been followed with the same prefix, or a shorter one.
    pub cursor: Option<String>,
    /// Includes values; true by default.
    pub values: bool,
    /// Keys per page, up to 10,000; 1,000 otherwise.
    pub limit: Option<usize>,
    /// How long a [`Follower`] retries during an outage; forever otherwise.
    pub retry_for: Option<Duration>,
}

impl Default for FollowOptions {
    fn default() -> Self {
        Self::prefix(Bytes::new())
    }
}

impl FollowOptions {
    /// Returns the options for all keys with this prefix.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        Self {
            prefix: prefix.into(),
            cursor: None,
            values: true,
            limit: None,
            retry_for: None,
        }
    }
}

/// A page of the change stream.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Changes {
    /// The current state of keys that may have changed.
    pub changes: Vec<KeyChange>,
    /// The cursor of the next page.
    pub cursor: String,
    /// Whether further changes may be waiting. Such a page can be empty.
    pub more: bool,
    /// The quorum with which the stream reads. The scan before it must use the same.
    pub r: Quorum,
}

/// The current state of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyChange {
    /// The key has a value.
    Put(KeyState),
    /// The key was deleted, or has expired.
    Delete(Bytes),
}

/// A key that has a value.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyState {
    /// The key.
    pub key: Bytes,
    /// With [`FollowOptions::values`]: the value, or all concurrent values in a `siblings` bucket.
    pub values: Vec<Value>,
    /// The ETag, with its quotes.
    pub etag: String,
    /// When the key expires, in milliseconds since 1970. The stream does not report the expiry itself.
    pub expires_ms: Option<u64>,
    /// With values, in a `siblings` bucket: the context that replaces them.
    pub context: Option<String>,
    /// The revision, in a `linearizable` bucket.
    pub revision: Option<u64>,
}

impl Client {
    /// Returns the page after [`FollowOptions::cursor`], waiting up to `wait` for a change. Without a cursor, the
    /// page is empty and has a cursor for the present. Most programs want [`Client::follow`] instead.
    ///
    /// # Errors
    /// When no node responds, or the request is refused. After [`Error::is_cursor_gap`], start again.
    pub async fn changes(
        &self,
        bucket: &str,
        options: &FollowOptions,
        wait: Duration,
    ) -> Result<Changes, Error> {
        let prefix = Text::of(&options.prefix);
        let request = api::ChangesRequest {
            cursor: options.cursor.clone(),
            encoding: prefix.is_base64.then(|| "base64".to_owned()),
            prefix: Some(prefix.text),
            limit: options.limit,
            values: Some(options.values),
            wait: (!wait.is_zero()).then(|| millis(wait).into()),
        };
        let mut call = Call {
            method: Method::POST,
            body: serde_json::json!(request).to_string().into(),
            ..Call::get(format!("/kv/{}/_changes", encode(bucket.as_bytes())))
        };
        let json = HeaderValue::from_static("application/json");
        call.headers.insert(CONTENT_TYPE, json);
        let mut operation = self.operation(call, Retry::Always);
        (operation.long_poll, operation.hedge_after) = (wait, None);
        let response = require_found(self.run(&operation, None).await?)?;
        let page: api::ChangesPage = response.json("a page of changes")?;
        let change = |item| match item {
            api::ChangeItem::Put(entry) => KeyState::decode(*entry).map(KeyChange::Put),
            api::ChangeItem::Delete { key, encoding } => {
                decode(key, encoding.as_deref()).map(KeyChange::Delete)
            }
        };
        let changes: Option<_> = page.changes.into_iter().map(change).collect();
        Ok(Changes {
            changes: changes.ok_or_else(|| bad_base64(response.node))?,
            cursor: page.cursor,
            more: page.more,
            r: page
                .r
                .and_then(|r| r.parse().ok())
                .unwrap_or(Quorum::Quorum),
        })
    }
}

impl KeyState {
    /// Returns `None` if a key or value is invalid base64.
    fn decode(entry: api::ScanKey) -> Option<Self> {
        let listed = entry.listed;
        let (etag, encoding) = (format!("\"{}\"", listed.etag), listed.encoding.as_deref());
        let value = |bytes: Bytes, content_type: Option<String>, expires_ms| Value {
            meta: Meta {
                etag: Some(etag.clone()),
                content_type: content_type.filter(|it| !it.is_empty()),
                last_modified: None,
                length: Some(bytes.len() as u64),
                expires_ms,
            },
            bytes,
        };
        let mut values = Vec::new();
        if let Some(text) = entry.value {
            let bytes = decode(text, encoding)?;
            values.push(value(bytes, entry.content_type, listed.expires_ms));
        }
        for sibling in entry.siblings.into_iter().flatten() {
            let bytes = decode(sibling.value, Some(&sibling.encoding))?;
            values.push(value(bytes, Some(sibling.content_type), sibling.expires_ms));
        }
        Some(Self {
            key: decode(listed.key, encoding)?,
            values,
            etag,
            expires_ms: listed.expires_ms,
            context: entry.context,
            revision: entry.revision,
        })
    }
}

impl Error {
    /// Returns whether the change stream no longer has all changes since the cursor.
    #[must_use]
    pub fn is_cursor_gap(&self) -> bool {
        has_type(self, "cursor-gap")
    }
}

fn has_type(error: &Error, name: &str) -> bool {
    let kind = error.problem().map(|problem| problem.kind.as_str());
    kind.and_then(|kind| kind.strip_prefix("urn:torc:problem:")) == Some(name)
}

fn decode(text: String, encoding: Option<&str>) -> Option<Bytes> {
    Text::from_json(text, encoding).bytes()
}

fn bad_base64(node: String) -> Error {
    Error::Malformed {
        node,
        what: "keys and values in base64",
    }
}
