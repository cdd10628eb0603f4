//! Reads and writes the collections of the Redis protocol as JSON documents. `docs/guides/collections.md` has the
//! format.

mod reader;
mod upload;

use std::io::{self, Write};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use xxhash_rust::xxh3::xxh3_64;

pub use self::reader::{Chunk, Page, Reader};
pub use self::upload::{Edit, Upload};
use crate::bulk::{Entry, Stored, problem};
use crate::client::Client;
use crate::error::Error;
use crate::problem::Problem;

/// The content type of a collection's document.
pub const CONTENT_TYPE: &str = "application/vnd.torc.collection+json";

/// A longer document is uploaded in parts.
const BATCH_LINE_BYTES_MAX: usize = 32 << 10;
/// The maximum number of items in a part of an upload, and in a page.
const PART_ITEMS: usize = 10_000;
/// A smaller collection is uploaded in its own order, which Redis commands may show.
const SORTED_ITEMS_MIN: usize = 1_000;
/// How often an upload starts again because its earlier parts are gone.
const RESTARTS_MAX: usize = 3;
/// The shortest and the longest pause before a request is repeated.
const RETRY_PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Document<Items> {
    #[serde(rename = "type")]
    kind: String,
    #[serde(default)]
    length: Option<u64>,
    last_id: Option<String>,
    items: Items,
    #[serde(default)]
    cursor: Option<String>,
}

/// An item as JSON: an array of strings, some of which may be `{"base64":"…"}`.
pub type Item = Box<RawValue>;

/// The fields of a document besides its items.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Header {
    /// `hash`, `set`, `zset`, `list` or `stream`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The number of items.
    pub length: u64,
    /// The highest ID that a stream has had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_id: Option<String>,
}

impl Header {
    /// Returns the length that a node compares with `limits.value_bytes`: that of the item's longest string, or of a whole
    /// stream entry.
    pub fn element_bytes(&self, item: &RawValue) -> usize {
        let lengths = strings(item).into_iter().flatten().map(|it| it.len());
        if self.kind == "stream" {
            lengths.skip(1).sum()
        } else {
            lengths.max().unwrap_or(0)
        }
    }
}

impl Document<Vec<&RawValue>> {
    fn header(&self) -> Header {
        Header {
            kind: self.kind.clone(),
            length: self.length.unwrap_or(self.items.len() as u64),
            last_id: self.last_id.clone(),
        }
    }
}

/// Writes the document of a whole collection, some items at a time, with the same text as a node.
#[derive(Debug)]
pub struct DocumentWriter<W> {
    out: W,
    has_header: bool,
    has_items: bool,
}

impl<W: Write> DocumentWriter<W> {
    /// Writes nothing yet.
    pub fn new(out: W) -> Self {
        Self {
            out,
            has_header: false,
            has_items: false,
        }
    }

    /// Writes the next items, and in the first call the header. It must be called at least once.
    ///
    /// # Errors
    /// Those of the output.
    pub fn write(&mut self, header: &Header, items: &[Item]) -> io::Result<()> {
        if !std::mem::replace(&mut self.has_header, true) {
            write!(
                self.out,
                r#"{},"items":["#,
                serde_json::to_string(header)?.trim_end_matches('}')
            )?;
        }
        for item in items {
            if std::mem::replace(&mut self.has_items, true) {
                self.out.write_all(b",")?;
            }
            self.out.write_all(item.get().as_bytes())?;
        }
        Ok(())
    }

    /// Ends the document, and returns the output.
    ///
    /// # Errors
    /// Those of the output.
    pub fn finish(mut self) -> io::Result<W> {
        self.out.write_all(br#"],"cursor":null}"#)?;
        Ok(self.out)
    }
}

/// Repeats a request for this long while the cluster is unavailable.
async fn retry<T, F: Future<Output = Result<T, Error>>>(
    time: Duration,
    request: impl Fn() -> F,
) -> Result<T, Error> {
    let is_transient = |error: &Error| {
        error.is_clusters_fault() && error.problem().is_none_or(|it| it.status != 507)
    };
    let began = Instant::now();
    loop {
        match request().await {
            Err(error) if is_transient(&error) && began.elapsed() < time => {}
            result => return result,
        }
        tokio::time::sleep(began.elapsed().clamp(RETRY_PAUSES.0, RETRY_PAUSES.1)).await;
    }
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

impl Error {
    /// Returns whether a collection has changed between two of its pages, or an upload has lost its earlier parts.
    #[must_use]
    pub fn is_collection_changed(&self) -> bool {
        self.problem().is_some_and(|it| it.is("collection-changed"))
    }

    /// Returns whether a collection has lost pages. It stays unreadable until it is deleted or replaced.
    #[must_use]
    pub fn is_collection_damaged(&self) -> bool {
        self.problem().is_some_and(|it| it.is("collection-damaged"))
    }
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
        let header = document.header();
        let sizes = document.items.iter().map(|item| header.element_bytes(item));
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
    /// A [`Reader`] does not hold them all in memory.
    ///
    /// # Errors
    /// When no node responds, or a request is refused. The entry is then unchanged.
    pub async fn complete_entry(&self, bucket: &str, entry: &mut Entry) -> Result<(), Error> {
        let mut reader = Reader::new(self, bucket, entry.clone(), Duration::ZERO);
        let result = reader.read_whole().await;
        reader.close().await;
        *entry = result?;
        Ok(())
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
                Ok(Document {
                    cursor: Some(_), ..
                }) => {
                    *result = Err(problem(
                        400,
                        "the document is only a part of its collection",
                    ));
                    continue;
                }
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
                    Err(error) if error.is_collection_changed() && restarts < RESTARTS_MAX => {
                        restarts += 1;
                    }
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
        let mut upload = Upload::new(self, bucket, entry, document.header());
        upload.if_absent = if_absent;
        for &item in &document.items {
            upload.push(item.to_owned()).await?;
        }
        upload.commit().await
    }
}
