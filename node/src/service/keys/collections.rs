//! Collections outside Redis commands: their documents, their uploads, and the node's cache of their pages.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use tokio::time::Instant;
use torc_client::collection::CONTENT_TYPE;
use torc_protocol::client::{ClientError, Value};
use torc_protocol::io::program::Draft;
use torc_protocol::record::{Parts, Record};
use torc_protocol::types::hidden::HEAD_CONTENT_TYPE;
use torc_redis::document::{Cursor, Document, Part, Uploaded};
use torc_redis::{Context, Db, Error, Host, Stop, pages};
use torc_ring::Feature;

use super::error::DamagedKey;
use super::{Access, Found, KeyError, KeySet, Keys, Need, OpenBucket, ReadFrom, Request};
use crate::memory_budget::Share;
use crate::service::auth::Caller;

/// Maximum size of the document in a put, in bytes. It becomes a head, so larger ones need an upload.
const PUT_BYTES_MAX: usize = 64 << 10;
/// How often a read starts again because its collection has changed.
const RESTARTS_MAX: usize = 16;
/// The memory of a cache entry besides its content, in bytes.
const CACHED_BYTES: u64 = 160;

/// Pages by their keys, each with its hash. A head names the hash of the page that it needs, so none is ever invalidated.
pub(super) type PageCache = Cache<Bytes, (u64, Bytes), PageWeight>;

#[derive(Clone, Copy, Debug)]
pub(super) struct PageWeight;

impl Weighter<Bytes, (u64, Bytes)> for PageWeight {
    fn weight(&self, _: &Bytes, (_, page): &(u64, Bytes)) -> u64 {
        CACHED_BYTES + page.len() as u64
    }
}

pub(super) fn page_cache(bytes: u64) -> PageCache {
    Cache::with_weighter((bytes >> 14) as usize, bytes, PageWeight)
}

/// The node, as one request's commands see it.
#[derive(Clone)]
pub(super) struct NodeHost {
    pub(super) keys: Keys,
    caller: Caller,
    bucket: OpenBucket,
    /// The subscribers of the channels that an earlier run has named.
    pub(super) counts: Option<Arc<HashMap<Bytes, u64>>>,
    /// The keys of the patterns that an earlier run has named.
    pub(super) listings: HashMap<Bytes, Arc<[Bytes]>>,
}

impl NodeHost {
    pub(super) fn new(keys: &Keys, caller: &Caller, bucket: &OpenBucket) -> Self {
        Self {
            keys: keys.clone(),
            caller: caller.clone(),
            bucket: bucket.clone(),
            counts: None,
            listings: HashMap::new(),
        }
    }
}

impl Host for NodeHost {
    fn authorize(&self, key: &[u8], writes: bool) -> Result<(), Error> {
        Ok(self
            .bucket
            .authorize_key(&self.caller, Access::of(writes), key)?)
    }

    fn subscribers(&self, channel: &Bytes) -> Result<Option<u64>, Error> {
        let bucket = self.bucket.name();
        super::channels::authorize(&self.caller, Access::Write, bucket, channel)?;
        // A channel whose name differs in each run would never be known.
        let local = || self.keys.channels().estimate_subscribers(bucket, channel);
        let count =
            |counts: &Arc<HashMap<_, _>>| counts.get(channel).copied().unwrap_or_else(local);
        Ok(self.counts.as_ref().map(count))
    }

    fn listed_keys(&self, pattern: &[u8]) -> Option<&[Bytes]> {
        self.listings.get(pattern).map(|keys| &keys[..])
    }

    fn require_groups(&self) -> Result<(), Error> {
        Ok(self.bucket.require_groups()?)
    }

    fn cached_page(&self, key: &Bytes, hash: u64) -> Option<Bytes> {
        let cached = self.keys.inner.pages.get(key)?;
        (cached.0 == hash).then_some(cached.1)
    }

    fn cache_page(&self, key: Bytes, hash: u64, page: &Bytes) {
        // A copy, because a page that was read may share a large network buffer.
        let page = Bytes::copy_from_slice(page);
        self.keys.inner.pages.insert(key, (hash, page));
    }
}

/// Reads pages within one request's time and memory.
struct PageReader<'a> {
    host: &'a NodeHost,
    request: Request<'a>,
    deadline: Instant,
    share: Option<Share>,
    bytes: usize,
}

impl pages::Source for PageReader<'_> {
    type Error = KeyError;

    async fn fetch(&mut self, pages: Vec<Bytes>, draft: &mut Draft) -> Result<(), KeyError> {
        let (keys, request) = (&self.host.keys, self.request.until(self.deadline));
        let fetched = keys.get_each(request, &self.host.bucket, pages, |key, found| {
            let page = found.live().map(Record::value_bytes);
            self.bytes += page.as_ref().map_or(0, Bytes::len);
            draft.put_page(&key, page);
            keys.widen(&mut self.share, self.bytes)
        });
        fetched.await
    }
}

pub(super) fn is_head(record: &Record) -> bool {
    record.content_type() == HEAD_CONTENT_TYPE
}

fn with_document(head: &Record, document: Option<&Document>) -> Record {
    Record::value(Parts {
        version: head.version(),
        expiry: head.expiry(),
        content_type: CONTENT_TYPE.as_bytes(),
        value: &serde_json::to_vec(&document).expect("strings and numbers serialize"),
    })
}

/// Returns a value as HTTP shows it. The document of a collection has its items only if they are all in its head.
pub(crate) fn shown(record: &Record) -> Cow<'_, Record> {
    if !is_head(record) {
        return Cow::Borrowed(record);
    }
    let document = Document::of_head(record.value_bytes());
    Cow::Owned(with_document(record, document.as_ref()))
}

impl OpenBucket {
    /// Checks the length of each key, and the caller's permission for it.
    pub(crate) fn authorize_all(&self, caller: &Caller, keys: &KeySet) -> Result<(), KeyError> {
        let mut keys = keys.keys.iter();
        keys.try_for_each(|(key, it)| self.authorize_key(caller, Access::of(it.writes), key))
    }

    pub(crate) fn require_collections(&self) -> Result<(), KeyError> {
        self.require_feature(Feature::Collections, Access::Write)
    }

    fn require_groups(&self) -> Result<(), KeyError> {
        self.require_feature(Feature::ConsumerGroups, Access::Write)
    }

    fn require_feature(&self, feature: Feature, access: Access) -> Result<(), KeyError> {
        let required = self.view.config.require(feature);
        required.map_err(|error| KeyError::Failed {
            error: error.into(),
            access,
            readiness: Ok(()),
            lacking_regions: Box::default(),
        })
    }

    /// Turns the document of a collection into its head, and leaves other values as they are.
    pub(super) fn stored(&self, mut value: Value) -> Result<Value, KeyError> {
        if value.content_type != CONTENT_TYPE {
            return Ok(value);
        }
        self.require_linearizable("a collection")?;
        self.require_collections()?;
        if value.bytes.len() > PUT_BYTES_MAX {
            let message = format!(
                "a put takes a collection of up to {PUT_BYTES_MAX} bytes; send a larger one to `_upload`, or use `torc import`"
            );
            return Err(Error::new(413, "ERR", message).into());
        }
        let document: Document = serde_json::from_slice(&value.bytes).map_err(Error::invalid)?;
        if document.has_groups() {
            self.require_groups()?;
        }
        value.bytes = document.to_head()?;
        value.content_type = Bytes::from_static(HEAD_CONTENT_TYPE);
        Ok(value)
    }
}

impl Keys {
    /// Returns up to `limit` items or chunks of the collection that a read has `found`, as a value to show instead of its head. If
    /// the collection changes meanwhile, `found` is read again.
    pub(crate) async fn read_items(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        (key, found): (&Bytes, &mut Found),
        (cursor, limit): (Option<&Cursor>, usize),
        (wants_chunks, is_checked): (bool, bool),
    ) -> Result<Option<Record>, KeyError> {
        let read = if wants_chunks {
            // Backups store chunks in a format that earlier releases cannot restore.
            bucket.require_feature(Feature::CollectionUpkeep, Access::Read)?;
            Document::read_chunks
        } else if is_checked {
            Document::read_checked
        } else {
            Document::read
        };
        let deadline = Instant::now() + request.timeout;
        let caller = &Caller::internal();
        let host = &NodeHost::new(self, caller, bucket);
        let context = Context {
            host,
            ..self.context(true)
        };
        for _ in 0..RESTARTS_MAX {
            let head = match found.live() {
                Some(head) if is_head(head) => head,
                Some(_) if cursor.is_some() => return Err(KeyError::OtherType),
                _ => return Ok(None),
            };
            let read = |db: &mut Db<'_>| read(db, key, cursor, limit);
            let source = &mut PageReader {
                host,
                request: Request { caller, ..request },
                deadline,
                share: None,
                bytes: 0,
            };
            match pages::read(source, context, (key, head.value_bytes()), read).await? {
                Ok(None) => return Err(KeyError::OtherType),
                Ok(document) => return Ok(Some(with_document(head, document.as_ref()))),
                Err(Stop::Stale(_)) => {
                    let (before, from) = (head.digest(), ReadFrom::Replicas(None));
                    *found = self
                        .get(request.until(deadline), bucket, key.clone(), from)
                        .await?;
                    // Pages change only together with their head.
                    if found.live().map(Record::digest) == Some(before) {
                        self.inner.damage.suspect(bucket.id(), key);
                        return Err(KeyError::Damaged(DamagedKey(key.clone())));
                    }
                }
                Err(_) => return Err(self.out_of_memory()),
            }
        }
        let maybe_applied = false;
        Err(self.error(ClientError::Contended { maybe_applied }, Access::Read))
    }

    /// Stores one part of an upload. `bytes` is its size.
    pub(crate) async fn upload(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        part: Part,
        bytes: usize,
    ) -> Result<Uploaded, KeyError> {
        bucket.authorize_key(request.caller, Access::Write, &part.key)?;
        bucket.require_linearizable("a collection")?;
        if part.document.has_groups() {
            bucket.require_groups()?;
        }
        let mut keys = KeySet::default();
        if part.edits.is_some() {
            keys.add_write(&part.key, Need::Value);
        } else {
            keys.add_write(&part.staging_key(), Need::Value);
        }
        if part.commit.is_some() {
            keys.add_write(&part.key, Need::Metadata);
        }
        (keys.is_extended, keys.bytes, keys.is_slow) = (true, bytes, bytes > PUT_BYTES_MAX);
        let caller = &Caller::internal();
        // The pages of an interrupted or refused upload would keep a bucket at its quota.
        let (key, deadline) = (part.key.clone(), Instant::now() + request.timeout);
        let drop_uploads = || {
            Box::pin(super::upkeep::drop_uploads(
                self,
                bucket.id(),
                &key,
                request.timeout / 4,
            ))
        };
        if part.offset == 0
            && part.commit.is_none()
            && bucket
                .view
                .config
                .extensions
                .quotas
                .of(bucket.id())
                .is_some()
        {
            drop_uploads().await;
        }
        let apply = move |db: &mut Db<'_>| Ok(part.apply(db)?);
        let result = self
            .execute(
                Request { caller, ..request }.until(deadline),
                bucket,
                keys,
                apply,
            )
            .await;
        if matches!(result, Err(KeyError::QuotaExceeded(_))) {
            drop_uploads().await;
        }
        Ok(result?.0)
    }
}
