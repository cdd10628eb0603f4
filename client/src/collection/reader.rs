//! Reads one state of a collection of any size, a page at a time.

use std::sync::Arc;
use std::time::Duration;

use http::Method;
use serde::Deserialize;
use tokio::task::JoinSet;

use super::{CONTENT_TYPE, DocumentWriter, Header, Item, PART_ITEMS, retry};
use crate::bulk::{Entry, EntryValue, Expiry, problem};
use crate::client::{Client, Value, escaped_target, read};
use crate::error::Error;
use crate::options::ReadOptions;

/// A temporary snapshot lasts 30 s.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// Consecutive items. Most chunks stay the same when their collection changes.
#[derive(Clone, Debug, Deserialize)]
#[non_exhaustive]
pub struct Chunk {
    /// The position of the first item.
    pub cursor: String,
    /// The number of items.
    pub length: u64,
    /// About their size in bytes.
    pub bytes: u64,
    /// Two chunks with the same digest have the same cursor and items.
    pub digest: String,
}

/// The next items or chunks of a collection.
#[derive(Debug)]
#[non_exhaustive]
pub struct Page<T> {
    /// That of the whole collection.
    pub header: Header,
    /// In the collection's order.
    pub content: Vec<T>,
    /// The position of the next page, unless this is the last.
    pub cursor: Option<String>,
}

#[derive(Deserialize)]
struct Response {
    #[serde(rename = "type")]
    kind: String,
    length: u64,
    last_id: Option<String>,
    items: Vec<Item>,
    chunks: Option<Vec<Chunk>>,
    cursor: Option<String>,
}

impl Response {
    fn into_page<T>(self, content: Vec<T>) -> Page<T> {
        let Self {
            kind,
            length,
            last_id,
            cursor,
            ..
        } = self;
        Page {
            header: Header {
                kind,
                length,
                last_id,
            },
            content,
            cursor,
        }
    }
}

/// Reads the items of an entry that [is partial](Entry::is_partial). All pages have one ETag: after a change, reads fail
/// until [`Self::restart`] is called.
#[derive(Debug)]
pub struct Reader {
    /// Also fail if a sorted set has all its items, but has lost pages of their order by score.
    pub checks_all_pages: bool,
    client: Client,
    bucket: String,
    entry: Entry,
    retry_for: Duration,
    etag: Option<String>,
    /// The position of [`Self::next_page`], until it has reached the end.
    next: Option<String>,
    /// The client that has taken a temporary snapshot, its id, and the task that renews it.
    snapshot: Option<(Client, String, JoinSet<()>)>,
}

fn entry_value(Value { bytes, meta }: Value) -> EntryValue {
    EntryValue {
        bytes,
        content_type: meta.content_type.unwrap_or_default(),
        expiry: meta.expires_ms.map_or(Expiry::Never, Expiry::At),
    }
}

fn is_refused(error: &Error) -> bool {
    error.problem().is_some_and(|it| it.status == 400)
}

fn malformed(node: String) -> Error {
    Error::Malformed {
        node,
        what: "a page of a collection",
    }
}

impl Reader {
    /// Each request is retried for `retry_for` while the cluster is unavailable.
    pub fn new(client: &Client, bucket: &str, entry: Entry, retry_for: Duration) -> Self {
        Self {
            client: client.clone(),
            bucket: bucket.to_owned(),
            entry,
            retry_for,
            checks_all_pages: false,
            etag: None,
            next: Some(String::new()),
            snapshot: None,
        }
    }

    /// Returns the key's state, with the expiry of the pages that were read. After a restart it may no longer be partial.
    pub fn entry(&self) -> &Entry {
        &self.entry
    }

    /// Returns the next items, or `None` at the end.
    ///
    /// # Errors
    /// Like any read, and if the collection [has changed](Error::is_collection_changed) or
    /// [is damaged](Error::is_collection_damaged).
    pub async fn next_page(&mut self) -> Result<Option<Page<Item>>, Error> {
        let Some(cursor) = self.next.clone() else {
            return Ok(None);
        };
        let mut response = self.page(&cursor, PART_ITEMS, false).await?;
        self.next.clone_from(&response.cursor);
        let items = std::mem::take(&mut response.items);
        Ok(Some(response.into_page(items)))
    }

    /// Returns the chunks from `cursor` on. The first page is `None` if the collection is too small to have chunks, or the
    /// cluster's version has none.
    ///
    /// # Errors
    /// Like [`Self::next_page`].
    pub async fn chunks(&mut self, cursor: Option<&str>) -> Result<Option<Page<Chunk>>, Error> {
        let is_unsupported = |error: &Error| {
            !error.is_collection_changed()
                && error
                    .problem()
                    .is_some_and(|it| matches!(it.status, 400 | 409))
        };
        let mut response = match self
            .page(cursor.unwrap_or_default(), PART_ITEMS, true)
            .await
        {
            Err(error) if cursor.is_none() && is_unsupported(&error) => return Ok(None),
            other => other?,
        };
        Ok(response
            .chunks
            .take()
            .map(|chunks| response.into_page(chunks)))
    }

    /// Returns the items of consecutive chunks.
    ///
    /// # Errors
    /// Like [`Self::next_page`].
    pub async fn items_of(&mut self, chunks: &[Chunk]) -> Result<Vec<Item>, Error> {
        let count = chunks.iter().map(|chunk| chunk.length as usize).sum();
        let (mut items, mut next) = (Vec::new(), chunks.first().map(|it| it.cursor.clone()));
        while items.len() < count {
            let cursor = next.ok_or_else(|| malformed("a node".to_owned()))?;
            let mut page = self
                .page(&cursor, PART_ITEMS.min(count - items.len()), false)
                .await?;
            next = page.cursor.filter(|_| !page.items.is_empty());
            items.append(&mut page.items);
        }
        Ok(items)
    }

    /// Starts again after a change, from a temporary snapshot unless the [entry](Self::entry) is no longer partial.
    ///
    /// # Errors
    /// Returns `error` if it has another cause. Also fails if no snapshot can be taken.
    pub async fn restart(&mut self, error: Error) -> Result<(), Error> {
        if !error.is_collection_changed() || self.snapshot.is_some() {
            return Err(error);
        }
        self.read_entry().await?;
        if !self.entry.is_partial() {
            return Ok(());
        }
        let id = retry(self.retry_for, || {
            self.client.create_temporary_snapshot(&self.bucket)
        })
        .await?
        .id;
        let (mut renewal, client, renewed) = (JoinSet::new(), self.client.clone(), id.clone());
        renewal.spawn(async move {
            loop {
                tokio::time::sleep(RENEWAL_INTERVAL).await;
                // The reads tell whether the snapshot is lost.
                let _ = client.renew_temporary_snapshot(&renewed).await;
            }
        });
        let reader = self.client.at_snapshot(&id);
        self.snapshot = Some((std::mem::replace(&mut self.client, reader), id, renewal));
        self.read_entry().await
    }

    /// Ends its temporary snapshot, which would otherwise expire.
    pub async fn close(self) {
        if let Some((client, id, _)) = self.snapshot {
            let _ = client.delete_temporary_snapshot(&id).await;
        }
    }

    pub(super) async fn read_whole(&mut self) -> Result<Entry, Error> {
        while self.entry.is_partial() {
            let mut document = DocumentWriter::new(Vec::new());
            let error = loop {
                match self.next_page().await {
                    Ok(Some(page)) => document
                        .write(&page.header, &page.content)
                        .expect("it writes to memory"),
                    Ok(None) => {
                        self.entry.values[0].bytes =
                            document.finish().expect("it writes to memory").into();
                        return Ok(self.entry.clone());
                    }
                    Err(error) => break error,
                }
            };
            self.restart(error).await?;
        }
        Ok(self.entry.clone())
    }

    async fn read_entry(&mut self) -> Result<(), Error> {
        let (_, value) = self.get("", PART_ITEMS, false).await?;
        self.entry.values = value.map(entry_value).into_iter().collect();
        (self.etag, self.next) = (None, Some(String::new()));
        Ok(())
    }

    async fn page(
        &mut self,
        cursor: &str,
        limit: usize,
        wants_chunks: bool,
    ) -> Result<Response, Error> {
        let mut result = self.get(cursor, limit, wants_chunks).await;
        // Nodes before 0.5.0 refuse the parameter.
        if result.as_ref().is_err_and(is_refused) && std::mem::take(&mut self.checks_all_pages) {
            result = self.get(cursor, limit, wants_chunks).await;
        }
        let (node, value) = result?;
        let is_same = |it: &Value| {
            it.meta.content_type.as_deref() == Some(CONTENT_TYPE)
                && (self.etag.is_none() || self.etag == it.meta.etag)
        };
        let Some(value) = value.filter(is_same) else {
            let mut problem = problem(409, "the collection has changed between two pages");
            problem.kind = "urn:torc:collection-changed".into();
            return Err(Error::Refused { node, problem });
        };
        self.etag.clone_from(&value.meta.etag);
        let value = entry_value(value);
        for own in &mut self.entry.values {
            own.expiry = value.expiry;
        }
        serde_json::from_slice(&value.bytes).map_err(|_| malformed(node))
    }

    /// Returns the node that has responded, and the value. The empty cursor is the start.
    async fn get(
        &self,
        cursor: &str,
        limit: usize,
        wants_chunks: bool,
    ) -> Result<(String, Option<Value>), Error> {
        let (bucket, key) = (&*self.bucket, &self.entry.key[..]);
        let mut operation =
            self.client
                .read_operation(Method::GET, bucket, key, &ReadOptions::default());
        operation.parameters = operation.parameters.map(|it| Arc::new(it.only("snapshot")));
        operation.hedge_after = None;
        operation
            .query
            .push_some("cursor", (!cursor.is_empty()).then(|| cursor.to_owned()));
        operation
            .query
            .push_some("chunks", wants_chunks.then(|| "true".to_owned()));
        operation
            .query
            .push_some("check", self.checks_all_pages.then(|| "true".to_owned()));
        operation.query.push("limit", limit.to_string());
        let route = Some((bucket, key));
        let mut response = retry(self.retry_for, || self.client.run(&operation, route)).await;
        // Nodes before 0.5.0 need the usual path, so that comes first.
        if response.as_ref().is_err_and(is_refused)
            && let Some(target) = escaped_target(bucket, key)
        {
            operation.call.target = target;
            operation.query.push("escaped", "true".to_owned());
            response = retry(self.retry_for, || self.client.run(&operation, route)).await;
        }
        let response = response?;
        Ok((response.node.clone(), read(response)?.value))
    }
}
