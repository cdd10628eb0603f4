//! Listing keys, page by page.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::Retry;
use crate::client::{Client, require_found};
use crate::error::Error;
use crate::text::{Text, encode};
use crate::transport::Call;

/// The options of [`Client::list`].
#[derive(Clone, Debug, Default)]
pub struct ListOptions {
    /// Only keys with this prefix, which is UTF-8 because a query is text. Empty for all keys.
    pub prefix: String,
    /// Keys per page; the node's default otherwise.
    pub page: Option<usize>,
    /// The cursor at which an earlier listing stopped.
    pub cursor: Option<String>,
    /// The timeout of each page; the client's default otherwise.
    pub deadline: Option<Duration>,
}

/// A key in a list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ListedKey {
    /// The key, as text or base64.
    pub key: String,
    /// `base64` if the key is base64-encoded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encoding: Option<String>,
    /// Version of the key.
    #[serde(default)]
    #[schema(required)]
    pub etag: String,
    /// Length of the value in bytes.
    #[serde(default)]
    #[schema(required)]
    pub size: u64,
    /// When it expires, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_ms: Option<u64>,
}

impl ListedKey {
    /// Returns the key with its encoding.
    #[must_use]
    pub fn key(&self) -> Text {
        Text::from_json(self.key.clone(), self.encoding.as_deref())
    }
}

/// One page of a list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Keys)]
pub struct Page {
    /// The keys; each appears on only one page.
    pub keys: Vec<ListedKey>,
    /// Cursor of the next page; null on the last.
    #[serde(default)]
    #[schema(required)]
    pub cursor: Option<String>,
}

/// A listing in progress.
#[derive(Debug)]
pub struct Pages {
    client: Client,
    bucket: String,
    options: ListOptions,
    is_finished: bool,
}

impl Client {
    /// Lists the keys of a bucket. No request is sent until [`Pages::next_page`] is called.
    pub fn list(&self, bucket: &str, options: ListOptions) -> Pages {
        Pages {
            client: self.clone(),
            bucket: bucket.to_owned(),
            options,
            is_finished: false,
        }
    }
}

impl Pages {
    /// Returns the next page, or `None` after the last. After an error, call it again to retry the same page.
    ///
    /// # Errors
    /// When no node responds, or the request is refused.
    pub async fn next_page(&mut self) -> Result<Option<Page>, Error> {
        if self.is_finished {
            return Ok(None);
        }
        let call = Call::get(format!("/kv/{}", encode(self.bucket.as_bytes())));
        let mut operation = self.client.operation(call, Retry::Always);
        let prefix = Some(&self.options.prefix).filter(|prefix| !prefix.is_empty());
        operation.query.push_some("prefix", prefix);
        operation.query.push_some("limit", self.options.page);
        operation
            .query
            .push_some("cursor", self.options.cursor.as_ref());
        operation.deadline = self.options.deadline.unwrap_or(operation.deadline);
        let response = require_found(self.client.run(&operation, None).await?)?;
        let page: Page = response.json("a list of keys")?;
        self.is_finished = page.cursor.is_none();
        self.options.cursor.clone_from(&page.cursor);
        Ok(Some(page))
    }
}
