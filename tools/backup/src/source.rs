//! Reads a bucket: lists its keys and fetches their values, with retries.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use torc_client::bulk::{Entry, Fetched, PageRequest};
use torc_client::collection::{DocumentWriter, Reader};
use torc_client::{Cause, Client, Error as ClientError, Page, Quorum, plural};

use crate::Error;
use crate::pace::{
    BATCH_BYTES, Backoff, Pacer, RETRY_TIMEOUT, Task, concurrency, has_status, key_error,
};
use crate::settings::Settings;

const PAGE_KEYS: usize = 10_000;
/// Number of failures of one request after which a read of more than a majority falls back to a majority.
const FAILURES_BEFORE_FALLBACK: u32 = 2;
/// Number of failures of one request for lack of replicas after which a snapshot counts as lost.
const FAILURES_BEFORE_LOSS: u32 = 4;
/// The longest content type that a node accepts, in bytes.
const CONTENT_TYPE_MAX: usize = 256;

/// A listed key.
pub(crate) struct Listed {
    pub(crate) key: Bytes,
    pub(crate) etag: String,
    size: u64,
}

/// The result of reading a large collection, which may have changed since its key was fetched.
pub(crate) enum Document<W> {
    /// The key's state, and the output that has its document.
    Written(Entry, W),
    /// The key's whole state, which may have no value.
    Inline(Entry),
    Damaged,
}

pub(crate) struct Source {
    pub(crate) client: Client,
    pub(crate) bucket: String,
    /// The prefix and the read quorum.
    pub(crate) request: PageRequest,
    /// Whether the listed ETag identifies the state that a quorum read returns.
    pub(crate) is_lww: bool,
    /// Whether it reads a snapshot, in which that holds for every conflict mode.
    pub(crate) is_snapshot: bool,
    /// The majority that is acceptable when `request.r` cannot be reached.
    fallback: Option<Quorum>,
    /// How long a request is retried.
    pub(crate) retry_timeout: Duration,
    fell_back: AtomicBool,
    /// Whether to try a node's local replicas first. Older nodes refuse that.
    fetches_listed: AtomicBool,
    /// Values whose content type did not survive the conversion to JSON.
    altered_types: AtomicU64,
}

/// The pages of a listing. The next page is requested while the caller works on the current one.
pub(crate) struct Pages {
    source: Arc<Source>,
    /// The start of the next page.
    pub(crate) cursor: Option<String>,
    next: Option<Task<Result<Page, Error>>>,
}

impl Pages {
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<Listed>>, Error> {
        let Some(task) = self.next.take() else {
            return Ok(None);
        };
        let mut page = task.await?;
        self.cursor.clone_from(&page.cursor);
        self.next = page
            .cursor
            .take()
            .map(|cursor| Task::spawn(Arc::clone(&self.source).list(Vec::new(), Some(cursor))));
        listed_keys(page).map(Some)
    }
}

pub(crate) async fn write_document<W: Write>(
    reader: &mut Reader,
    pacer: &Pacer,
    out: W,
) -> Result<W, Error> {
    let failed = |error| Error::io("buffer a collection in TMPDIR", error);
    let mut writer = DocumentWriter::new(out);
    while let Some(page) = reader.next_page().await? {
        pacer.wait_for(&page.content).await;
        writer.write(&page.header, &page.content).map_err(failed)?;
    }
    writer.finish().map_err(failed)
}

fn listed_keys(page: Page) -> Result<Vec<Listed>, Error> {
    let keys = page.keys.into_iter().map(|listed| {
        let key = listed
            .key()
            .bytes()
            .ok_or_else(|| Error::Refused("a listed key is not valid base64".to_owned()))?;
        Ok(Listed {
            key,
            etag: listed.etag,
            size: listed.size,
        })
    });
    keys.collect()
}

impl Source {
    pub(crate) fn new(client: &Client, bucket: &str, conflict: &str) -> Self {
        let mut request = PageRequest::default();
        request.limit = Some(PAGE_KEYS);
        Self {
            client: client.clone(),
            bucket: bucket.to_owned(),
            request,
            is_lww: conflict == "lww",
            is_snapshot: false,
            fallback: None,
            retry_timeout: RETRY_TIMEOUT,
            fell_back: AtomicBool::new(false),
            fetches_listed: AtomicBool::new(true),
            altered_types: AtomicU64::new(0),
        }
    }

    pub(crate) fn of_snapshot(client: &Client, id: &str, bucket: &str, conflict: &str) -> Self {
        Self {
            is_snapshot: true,
            ..Self::new(&client.at_snapshot(id), bucket, conflict)
        }
    }

    /// Waits before the next attempt, or returns the error.
    async fn retry(&self, backoff: &mut Backoff, error: ClientError) -> Result<(), Error> {
        if self.is_lost(&error, backoff.failures) {
            return Err(Error::SnapshotLost(error));
        }
        Ok(backoff.retry(error).await?)
    }

    fn is_lost(&self, error: &ClientError, failures: u32) -> bool {
        let kind = error.problem().map_or("", |problem| &problem.kind);
        let lacks_replicas = kind.ends_with(":unavailable") || kind.ends_with(":quorum");
        self.is_snapshot
            && (has_status(error, &[410]) || lacks_replicas && failures >= FAILURES_BEFORE_LOSS)
    }

    /// Reads from `r` replicas or, by default, from enough to see every acknowledged write.
    pub(crate) fn consistent(client: &Client, bucket: &Settings, r: Option<Quorum>) -> Self {
        let mut source = Self::new(client, bucket.text("name"), bucket.text("conflict"));
        if !bucket.is_linearizable() {
            let quorum = r.unwrap_or_else(|| bucket.overlapping_read());
            let majority = if bucket.spans_regions() {
                Quorum::LOCAL
            } else {
                Quorum::Quorum
            };
            source.fallback = (r.is_none() && quorum != majority).then_some(majority);
            // Parameters are sent only where needed, since older nodes refuse them.
            let differs = quorum.required(bucket.number("n") as usize) != bucket.replicas("r");
            source.request.r = (differs || bucket.spans_regions()).then_some(quorum);
        }
        source
    }

    /// Returns whether reads have fallen back to a majority.
    pub(crate) fn fell_back(&self) -> bool {
        self.fell_back.load(Ordering::Relaxed)
    }

    /// Describes the replicas that it falls back to.
    pub(crate) fn fallback_name(&self) -> &'static str {
        if self.fallback == Some(Quorum::LOCAL) {
            "one region"
        } else {
            "a majority"
        }
    }

    /// Describes where the keys read so far may differ from the bucket.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let (bucket, mut warnings) = (&self.bucket, Vec::new());
        if self.fell_back() {
            warnings.push(format!(
                "bucket `{bucket}` was read from {} only: a write acknowledged by unreachable replicas alone is missing",
                self.fallback_name()
            ));
        }
        let altered = self.altered_types.load(Ordering::Relaxed);
        if altered > 0 {
            warnings.push(format!(
                "bucket `{bucket}` has {} whose content type is not UTF-8; its invalid bytes were replaced by U+FFFD",
                plural(altered, "value")
            ));
        }
        warnings
    }

    /// Counts the content types in which a node older than 0.4.0 may have replaced invalid bytes, and keeps them short
    /// enough to store.
    fn check_content_types(&self, read: &mut Fetched) {
        if self.is_snapshot {
            return;
        }
        for value in &mut read.entry.values {
            let text = &mut value.content_type;
            if text.contains(char::REPLACEMENT_CHARACTER) {
                self.altered_types.fetch_add(1, Ordering::Relaxed);
                while text.len() > CONTENT_TYPE_MAX {
                    text.pop();
                }
            }
        }
    }

    pub(crate) fn pages(self: &Arc<Self>) -> Pages {
        self.pages_from(None)
    }

    pub(crate) fn pages_from(self: &Arc<Self>, cursor: Option<String>) -> Pages {
        Pages {
            source: Arc::clone(self),
            next: Some(Task::spawn(
                Arc::clone(self).list(Vec::new(), cursor.clone()),
            )),
            cursor,
        }
    }

    /// Fetches keys in concurrent batches and yields them in order, without those deleted meanwhile. Large collections
    /// lack their items.
    pub(crate) fn values<'a>(
        self: &'a Arc<Self>,
        keys: Vec<Listed>,
        pacer: &'a Pacer,
    ) -> impl Stream<Item = Result<Vec<Fetched>, Error>> + Unpin + 'a {
        let batches = pacer.batches(keys, |listed| listed.size + listed.key.len() as u64);
        let in_flight = concurrency(&batches);
        let tasks = stream::iter(batches).map(move |batch| {
            Task::after(
                pacer.delay(batch.bytes, Instant::now()),
                Arc::clone(self).fetch(batch.items, self.is_lww),
            )
        });
        tasks.buffered(in_flight)
    }

    pub(crate) fn reader(&self, entry: Entry) -> Reader {
        Reader::new(&self.client, &self.bucket, entry, self.retry_timeout)
    }

    /// Handles the failure of a reader. Returns true if it has started again, and false if its collection is damaged.
    pub(crate) async fn restart(&self, reader: &mut Reader, error: Error) -> Result<bool, Error> {
        let Error::Cluster(error) = error else {
            return Err(error);
        };
        match reader.restart(error).await {
            Ok(()) => Ok(true),
            Err(error) if error.is_collection_damaged() => Ok(false),
            Err(error) if self.is_lost(&error, u32::MAX) => Err(Error::SnapshotLost(error)),
            Err(error) => Err(error.into()),
        }
    }

    /// Writes the whole document of a large collection to a new output.
    pub(crate) async fn document<W: Write>(
        &self,
        mut reader: Reader,
        pacer: &Pacer,
        output: impl Fn() -> W,
    ) -> Result<Document<W>, Error> {
        let document = loop {
            if !reader.entry().is_partial() {
                break Document::Inline(reader.entry().clone());
            }
            match write_document(&mut reader, pacer, output()).await {
                Ok(out) => break Document::Written(reader.entry().clone(), out),
                Err(error) => {
                    if !self.restart(&mut reader, error).await? {
                        break Document::Damaged;
                    }
                }
            }
        };
        reader.close().await;
        Ok(document)
    }

    fn quorum(&self, backoff: &Backoff) -> Option<Quorum> {
        if self.fallback.is_some() && backoff.failures >= FAILURES_BEFORE_FALLBACK {
            self.fell_back.store(true, Ordering::Relaxed);
        }
        if self.fell_back() {
            self.fallback
        } else {
            self.request.r
        }
    }

    /// Lists all keys of a few slots of a snapshot.
    pub(crate) async fn list_slots(self: Arc<Self>, slots: Vec<u32>) -> Result<Vec<Listed>, Error> {
        let (mut keys, mut cursor) = (Vec::new(), None);
        loop {
            let mut page = Arc::clone(&self).list(slots.clone(), cursor).await?;
            cursor = page.cursor.take();
            keys.append(&mut listed_keys(page)?);
            if cursor.is_none() {
                return Ok(keys);
            }
        }
    }

    async fn list(self: Arc<Self>, slots: Vec<u32>, cursor: Option<String>) -> Result<Page, Error> {
        let mut request = self.request.clone();
        (request.slots, request.cursor) = (slots, cursor);
        let mut backoff = Backoff::new(self.retry_timeout);
        loop {
            request.r = self.quorum(&backoff);
            match self.client.list_page(&self.bucket, &request).await {
                Ok(page) => return Ok(page),
                Err(error) => self.retry(&mut backoff, error).await?,
            }
        }
    }

    /// Reads keys that were not listed, and returns those that exist, in order.
    pub(crate) async fn read(self: Arc<Self>, keys: Vec<Bytes>) -> Result<Vec<Fetched>, Error> {
        let unlisted = keys.into_iter().map(|key| Listed {
            key,
            etag: String::new(),
            size: 0,
        });
        let unlisted = unlisted.collect();
        self.fetch(unlisted, false).await
    }

    /// Returns each key's listed version if the next node stores it. This is only an optimization: after a failure, the
    /// ordinary read fetches the keys.
    async fn fetch_listed(&self, listed: &[Listed]) -> Option<Vec<Option<Fetched>>> {
        let is_large = listed.iter().any(|key| key.size > BATCH_BYTES);
        if is_large || !self.fetches_listed.load(Ordering::Relaxed) {
            return None;
        }
        let versions: Vec<(&[u8], &str)> = listed
            .iter()
            .map(|key| (&key.key[..], key.etag.as_str()))
            .collect();
        let values = match self.client.fetch_listed(&self.bucket, &versions).await {
            Ok(values) => values,
            Err(error) => {
                if !error.is_clusters_fault() {
                    self.fetches_listed.store(false, Ordering::Relaxed);
                }
                return None;
            }
        };
        let fetched = values.into_iter().zip(listed).map(|(value, listed)| {
            let mut read = Fetched::default();
            read.entry = Entry {
                key: listed.key.clone(),
                values: vec![value?],
            };
            read.etag.clone_from(&listed.etag);
            self.check_content_types(&mut read);
            Some(read)
        });
        Some(fetched.collect())
    }

    /// Fetches the keys. One replica is enough if a quorum listing established a key's ETag and the replica has that
    /// ETag.
    async fn fetch(
        self: Arc<Self>,
        listed: Vec<Listed>,
        mut from_one_replica: bool,
    ) -> Result<Vec<Fetched>, Error> {
        let mut stored = None;
        if from_one_replica {
            stored = self.fetch_listed(&listed).await;
        }
        let mut fetched = stored.unwrap_or_else(|| vec![None; listed.len()]);
        let mut backoff = Backoff::new(self.retry_timeout);
        let mut limit = listed.len();
        loop {
            let pending: Vec<usize> = (0..listed.len())
                .filter(|&at| fetched[at].is_none())
                .take(limit)
                .collect();
            if pending.is_empty() {
                return Ok(fetched
                    .into_iter()
                    .flatten()
                    .filter(|read| !read.entry.values.is_empty())
                    .collect());
            }
            let keys: Vec<Bytes> = pending.iter().map(|&at| listed[at].key.clone()).collect();
            let r = if from_one_replica && !self.is_snapshot {
                Some(Quorum::One)
            } else {
                self.quorum(&backoff)
            };
            let mut failure = None;
            match self.client.read_entries(&self.bucket, &keys, r).await {
                Ok(replies) => {
                    for (at, reply) in pending.into_iter().zip(replies) {
                        match reply {
                            Ok(read) if from_one_replica && read.etag != listed[at].etag => {}
                            Ok(mut read) => {
                                self.check_content_types(&mut read);
                                fetched[at] = Some(read);
                            }
                            Err(problem) => failure = Some(key_error(&listed[at].key, problem)),
                        }
                    }
                }
                // Values have grown since they were listed.
                Err(ClientError::Unknown {
                    cause: Cause::TooLarge { .. },
                    ..
                }) if keys.len() > 1 => {
                    limit = keys.len().div_ceil(8);
                }
                Err(error) => failure = Some(error),
            }
            from_one_replica = false;
            if let Some(error) = failure {
                self.retry(&mut backoff, error).await?;
            }
        }
    }
}
