//! Stores a collection of any size, one item at a time.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method};
use serde::Serialize;

use super::{Header, Item, PART_ITEMS, retry};
use crate::bulk::{Entry, Expiry};
use crate::call::Retry;
use crate::client::{Client, require_found};
use crate::error::Error;
use crate::text::{Text, encode};
use crate::transport::Call;

/// A part ends with the item at which it reaches this many bytes.
const PART_BYTES: usize = 256 << 10;

/// A collection that replaces its key atomically once it is committed. Members are stored fastest in the order in which
/// a [`Reader`](super::Reader) returns them.
#[derive(Debug)]
pub struct Upload {
    /// Fail with 412 if the key exists.
    pub if_absent: bool,
    /// Fail with 412 unless the key has this ETag.
    pub if_match: Option<String>,
    /// How long each part but the last is retried while the cluster is unavailable; not at all by default.
    pub retry_for: Duration,
    client: Client,
    bucket: String,
    key: Bytes,
    expiry: Expiry,
    header: Header,
    id: String,
    offset: usize,
    items: Vec<Item>,
    bytes: usize,
}

/// Replaces consecutive items of a stored collection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Edit {
    /// The position of the first, before any edit.
    pub at: u64,
    /// The number of items that it removes.
    pub remove: u64,
    /// The number of new items that take their place.
    pub insert: u64,
}

#[derive(Serialize)]
struct Part<'a> {
    key: &'a str,
    encoding: &'static str,
    upload: &'a str,
    offset: usize,
    collection: Items<'a>,
    commit: bool,
    expires_ms: Option<u64>,
    if_absent: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    if_match: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    edits: Option<&'a [Edit]>,
}

#[derive(Serialize)]
struct Items<'a> {
    #[serde(flatten)]
    header: &'a Header,
    items: &'a [Item],
}

impl Upload {
    /// Begins a collection that gets the key and the expiry of `entry`.
    pub fn new(client: &Client, bucket: &str, entry: &Entry, header: Header) -> Self {
        Self {
            if_absent: false,
            if_match: None,
            retry_for: Duration::ZERO,
            client: client.clone(),
            bucket: bucket.to_owned(),
            key: entry.key.clone(),
            expiry: entry
                .values
                .first()
                .map_or(Expiry::BucketDefault, |it| it.expiry),
            header,
            id: rand::random::<u128>().to_string(),
            offset: 0,
            items: Vec::new(),
            bytes: 0,
        }
    }

    /// Adds the next item.
    ///
    /// # Errors
    /// When a part cannot be stored. The key is then unchanged.
    pub async fn push(&mut self, item: Item) -> Result<(), Error> {
        if self.bytes >= PART_BYTES || self.items.len() >= PART_ITEMS {
            retry(self.retry_for, || self.send(false, None)).await?;
            (self.offset, self.bytes) = (self.offset + self.items.len(), 0);
            self.items.clear();
        }
        self.bytes += item.get().len();
        self.items.push(item);
        Ok(())
    }

    /// Replaces the key.
    ///
    /// # Errors
    /// Like any write, and if the number of items differs from the header's.
    pub async fn commit(self) -> Result<(), Error> {
        self.send(true, None).await
    }

    /// Changes the collection with the ETag [`Self::if_match`] in one request, instead of pushing all items. The edits
    /// ascend, and take their new items from `items` in order.
    ///
    /// # Errors
    /// Like [`Self::commit`].
    pub async fn edit(mut self, edits: &[Edit], items: Vec<Item>) -> Result<(), Error> {
        self.items = items;
        self.send(true, Some(edits)).await
    }

    async fn send(&self, commit: bool, edits: Option<&[Edit]>) -> Result<(), Error> {
        let body = serde_json::to_vec(&Part {
            key: &Text::base64(&self.key).text,
            encoding: "base64",
            upload: &self.id,
            offset: self.offset,
            collection: Items {
                header: &self.header,
                items: &self.items,
            },
            commit,
            expires_ms: expires_ms(self.expiry),
            if_absent: self.if_absent,
            if_match: self.if_match.as_deref(),
            edits,
        });
        let mut call = Call {
            method: Method::POST,
            body: body.expect("strings and numbers serialize").into(),
            ..Call::get(format!("/kv/{}/_upload", encode(self.bucket.as_bytes())))
        };
        call.headers
            .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        // A node ignores a part that it has already added.
        let retry = if commit {
            Retry::IfNotWritten
        } else {
            Retry::EvenIfUnknown
        };
        let mut operation = self.client.operation(call, retry);
        operation.parameters = operation
            .parameters
            .map(|it| Arc::new(it.only("bucket_id")));
        require_found(
            self.client
                .run(&operation, Some((&self.bucket, &self.key)))
                .await?,
        )
        .map(drop)
    }
}

fn expires_ms(expiry: Expiry) -> Option<u64> {
    match expiry {
        Expiry::BucketDefault => None,
        Expiry::Never => Some(0),
        Expiry::At(at) => Some(at.max(1)),
        Expiry::After(ttl) => {
            let now = SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default();
            Some(u64::try_from(now.saturating_add(ttl).as_millis()).unwrap_or(u64::MAX))
        }
    }
}
