//! Reads and writes the collections of the Redis protocol as JSON documents. `docs/collections.md` has the format.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::CONTENT_TYPE as CONTENT_TYPE_HEADER;
use http::{HeaderValue, Method};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use xxhash_rust::xxh3::xxh3_64;

use crate::bulk::{Entry, EntryValue, Expiry, Stored, problem};
use crate::call::Retry;
use crate::client::{Client, Value, read, require_found};
use crate::error::Error;
use crate::options::ReadOptions;
use crate::problem::Problem;
use crate::text::{Text, encode};
use crate::transport::Call;

/// The content type of a collection's document.
pub const CONTENT_TYPE: &str = "application/vnd.torc.collection+json";

/// A longer document is uploaded in parts.
const BATCH_LINE_BYTES_MAX: usize = 32 << 10;
/// A part of an upload ends with the item at which it reaches this many bytes.
const PART_BYTES: usize = 256 << 10;
/// The maximum number of items in a part of an upload, and in a page.
const PART_ITEMS: usize = 10_000;
/// A smaller collection is uploaded in its own order, which Redis commands may show.
const SORTED_ITEMS_MIN: usize = 1_000;
/// A temporary snapshot lasts 30 s.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// How often an upload starts again because its earlier parts are gone.
const RESTARTS_MAX: usize = 3;

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Document<Items> {
    #[serde(rename = "type")]
    kind: String,
    #[serde(default)]
    length: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last_id: Option<String>,
    items: Items,
    #[serde(default)]
    cursor: Option<String>,
}

impl<Items> Document<Items> {
    fn with_items<Other>(&self, items: Other) -> Document<Other> {
        Document {
            kind: self.kind.clone(),
            length: self.length,
            last_id: self.last_id.clone(),
            items,
            cursor: self.cursor.clone(),
        }
    }
}

#[derive(Serialize)]
struct Part<'a> {
    key: &'a str,
    encoding: &'static str,
    upload: &'a str,
    offset: usize,
    collection: Document<&'a [&'a RawValue]>,
    commit: bool,
    expires_ms: Option<u64>,
    if_absent: bool,
}

fn to_json(value: &impl Serialize) -> Bytes {
    let json = serde_json::to_vec(value);
    json.expect("strings and numbers serialize").into()
}

/// Decodes an item.
fn strings(item: &RawValue) -> Option<Vec<Vec<u8>>> {
    let texts: Vec<serde_json::Value> = serde_json::from_str(item.get()).ok()?;
    let decode = |text| match text {
        serde_json::Value::String(text) => Some(text.into_bytes()),
        other => STANDARD.decode(other["base64"].as_str()?).ok(),
    };
    texts.into_iter().map(decode).collect()
}

/// Sorts the members of a large collection as nodes store them, so that a part changes few pages.
fn in_storage_order(mut document: Document<Vec<&RawValue>>) -> Document<Vec<&RawValue>> {
    if !matches!(&*document.kind, "list" | "stream") && document.items.len() > SORTED_ITEMS_MIN {
        document
            .items
            .sort_by_cached_key(|item| Some(xxh3_64(strings(item)?.first()?)));
    }
    document
}

fn has_changed(error: &Error) -> bool {
    error
        .problem()
        .is_some_and(|it| it.is("collection-changed"))
}

impl Entry {
    /// Whether its value is the document of a collection.
    pub fn is_collection(&self) -> bool {
        matches!(&self.values[..], [value] if value.content_type == CONTENT_TYPE)
    }

    /// Whether it is a collection without all its items. See [`Client::complete_entry`].
    pub fn is_partial(&self) -> bool {
        let parse = serde_json::from_slice::<Document<serde::de::IgnoredAny>>;
        self.is_collection() && parse(&self.values[0].bytes).is_ok_and(|it| it.cursor.is_some())
    }

    /// Returns the length that a node compares with `limits.value_bytes`: that of its largest value, or of the largest
    /// element or stream entry of a collection.
    pub fn largest_part(&self) -> usize {
        if !self.is_collection() {
            return self
                .values
                .iter()
                .map(|it| it.bytes.len())
                .max()
                .unwrap_or(0);
        }
        let Ok(document) =
            serde_json::from_slice::<Document<Vec<&RawValue>>>(&self.values[0].bytes)
        else {
            return 0;
        };
        let sizes = document.items.iter().filter_map(|item| {
            let strings = strings(item)?;
            let lengths = strings.iter().map(Vec::len);
            if document.kind == "stream" {
                Some(lengths.skip(1).sum())
            } else {
                lengths.max()
            }
        });
        sizes.max().unwrap_or(0)
    }

    pub(crate) fn needs_upload(&self) -> bool {
        self.is_collection() && self.values[0].bytes.len() > BATCH_LINE_BYTES_MAX
    }
}

impl Client {
    /// Reads all items of an entry that [is partial](Entry::is_partial), as large collections are in batches, scans
    /// and changes. The entry then has the key's present value, which may be another or none.
    ///
    /// The items are of one moment. If the collection changes between two pages, they come from a temporary snapshot.
    ///
    /// # Errors
    /// When no node responds, or a request is refused. The entry is then unchanged.
    pub async fn complete_entry(&self, bucket: &str, entry: &mut Entry) -> Result<(), Error> {
        if !entry.is_partial() {
            return Ok(());
        }
        let value = match self.read_pages(bucket, &entry.key, None).await {
            Err(error) if has_changed(&error) => {
                let id = self.create_temporary_snapshot(bucket).await?.id;
                let client = self.at_snapshot(&id);
                let value = client.read_pages(bucket, &entry.key, Some(&id)).await;
                // Otherwise it expires.
                let _ = self.delete_temporary_snapshot(&id).await;
                value?
            }
            value => value?,
        };
        entry.values = value.into_iter().collect();
        Ok(())
    }

    /// Fails with `collection-changed` unless all pages have one ETag. Renews the `temporary` snapshot meanwhile.
    async fn read_pages(
        &self,
        bucket: &str,
        key: &[u8],
        temporary: Option<&str>,
    ) -> Result<Option<EntryValue>, Error> {
        let (mut items, mut cursor) = (Vec::<Box<RawValue>>::new(), None::<String>);
        let (mut etag, mut renewed) = (None, Instant::now());
        loop {
            if let Some(id) = temporary.filter(|_| renewed.elapsed() > RENEWAL_INTERVAL) {
                self.renew_temporary_snapshot(id).await?;
                renewed = Instant::now();
            }
            let mut operation =
                self.read_operation(Method::GET, bucket, key, &ReadOptions::default());
            operation.parameters = operation.parameters.map(|it| Arc::new(it.only("snapshot")));
            operation.hedge_after = None;
            operation.query.push_some("cursor", cursor.take());
            operation.query.push("limit", PART_ITEMS.to_string());
            let response = self.run(&operation, Some((bucket, key))).await?;
            let node = response.node.clone();
            let Some(Value { mut bytes, meta }) = read(response)?.value else {
                return Ok(None);
            };
            if *etag.get_or_insert_with(|| meta.etag.clone()) != meta.etag {
                let mut problem = problem(409, "the collection has changed between two pages");
                problem.kind = "urn:torc:collection-changed".into();
                return Err(Error::Refused { node, problem });
            }
            let content_type = meta.content_type.unwrap_or_default();
            if content_type == CONTENT_TYPE {
                let what = "a page of a collection";
                let mut page: Document<Vec<_>> =
                    serde_json::from_slice(&bytes).map_err(|_| Error::Malformed { node, what })?;
                items.append(&mut page.items);
                cursor = page.cursor.take();
                if cursor.is_some() {
                    continue;
                }
                page.length = Some(items.len() as u64);
                bytes = to_json(&page.with_items(items));
            }
            return Ok(Some(EntryValue {
                bytes,
                content_type,
                expiry: meta.expires_ms.map_or(Expiry::Never, Expiry::At),
            }));
        }
    }

    /// Uploads the collections that were too large for a batch, and records their results.
    pub(crate) async fn upload_collections(
        &self,
        bucket: &str,
        entries: &[Entry],
        if_absent: bool,
        mut results: Vec<Result<Stored, Box<Problem>>>,
    ) -> Result<Vec<Result<Stored, Box<Problem>>>, Error> {
        for (entry, result) in entries.iter().zip(&mut results) {
            let is_too_large = result.as_ref().is_err_and(|it| it.status == 413);
            if !(entry.needs_upload() || is_too_large && entry.is_collection()) {
                continue;
            }
            let document = match serde_json::from_slice(&entry.values[0].bytes) {
                Ok(document) => in_storage_order(document),
                Err(error) => {
                    *result = Err(problem(400, &format!("invalid collection: {error}")));
                    continue;
                }
            };
            let mut restarts = 0;
            *result = loop {
                match self.upload(bucket, entry, &document, if_absent).await {
                    Ok(()) => break Ok(Stored::default()),
                    Err(error) if has_changed(&error) && restarts < RESTARTS_MAX => restarts += 1,
                    Err(error) => match error.problem() {
                        Some(problem) => break Err(Box::new(problem.clone())),
                        None => return Err(error.after_possible_write()),
                    },
                }
            };
        }
        Ok(results)
    }

    async fn upload(
        &self,
        bucket: &str,
        entry: &Entry,
        document: &Document<Vec<&RawValue>>,
        if_absent: bool,
    ) -> Result<(), Error> {
        let (key, upload) = (
            Text::base64(&entry.key).text,
            rand::random::<u128>().to_string(),
        );
        let mut offset = 0;
        loop {
            let (rest, mut bytes) = (&document.items[offset..], 0);
            let fitting = rest.iter().take(PART_ITEMS).take_while(|item| {
                let has_room = bytes < PART_BYTES;
                bytes += item.get().len();
                has_room
            });
            let items = &rest[..fitting.count()];
            let commit = items.len() == rest.len();
            let mut call = Call {
                method: Method::POST,
                body: to_json(&Part {
                    key: &key,
                    encoding: "base64",
                    upload: &upload,
                    offset,
                    collection: document.with_items(items),
                    commit,
                    expires_ms: expires_ms(entry.values[0].expiry),
                    if_absent,
                }),
                ..Call::get(format!("/kv/{}/_upload", encode(bucket.as_bytes())))
            };
            call.headers.insert(
                CONTENT_TYPE_HEADER,
                HeaderValue::from_static("application/json"),
            );
            // A node ignores a part that it has already added.
            let retry = if commit {
                Retry::IfNotWritten
            } else {
                Retry::EvenIfUnknown
            };
            let mut operation = self.operation(call, retry);
            operation.parameters = operation
                .parameters
                .map(|it| Arc::new(it.only("bucket_id")));
            require_found(self.run(&operation, Some((bucket, &entry.key))).await?)?;
            if commit {
                return Ok(());
            }
            offset += items.len();
        }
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
