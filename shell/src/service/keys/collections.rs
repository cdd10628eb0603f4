//! What key operations know of collections: their heads as values, and the node's cache of their pages.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use torc_client::collection::CONTENT_TYPE;
use torc_protocol::client::Value;
use torc_protocol::record::{Parts, Record};
use torc_protocol::types::hidden::HEAD_CONTENT_TYPE;
use torc_redis::document::Document;
use torc_redis::{Error, Host};
use torc_ring::Feature;

use super::{Access, KeyError, KeySet, Keys, OpenBucket};
use crate::service::auth::Caller;

/// Maximum size of the document in a put, in bytes. It becomes a head, so larger ones need an upload.
pub(crate) const PUT_BYTES_MAX: usize = 64 << 10;
/// The memory of a cache entry besides its content, in bytes.
const CACHED_BYTES: u64 = 160;

/// Pages by their keys, each with its hash. A head names the hash of the page that it needs, so none is ever invalidated.
pub(crate) type PageCache = Cache<Bytes, (u64, Bytes), PageWeight>;

#[derive(Clone, Copy, Debug)]
pub(crate) struct PageWeight;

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
pub(crate) struct NodeHost {
    pub(crate) keys: Keys,
    caller: Caller,
    pub(crate) bucket: OpenBucket,
    /// The subscribers of the channels that an earlier run has named.
    pub(super) counts: Option<Arc<HashMap<Bytes, u64>>>,
    /// The keys of the patterns that an earlier run has named.
    pub(super) listings: HashMap<Bytes, Arc<[Bytes]>>,
}

impl NodeHost {
    pub(crate) fn new(keys: &Keys, caller: &Caller, bucket: &OpenBucket) -> Self {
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
        super::authorize_channel(&self.caller, Access::Write, bucket, channel)?;
        // A channel whose name differs in each run would never be known.
        let local = || {
            self.keys
                .redis()
                .map_or(0, |it| it.estimate_subscribers(bucket, channel))
        };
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

pub(crate) fn is_head(record: &Record) -> bool {
    record.content_type() == HEAD_CONTENT_TYPE
}

pub(crate) fn with_document(head: &Record, document: Option<&Document>) -> Record {
    Record::value(Parts {
        version: head.version(),
        expiry: head.expiry(),
        content_type: CONTENT_TYPE.as_bytes(),
        value: &serde_json::to_vec(&document).expect("strings and numbers serialize"),
    })
}

/// Returns a value as HTTP shows it. The document of a collection has its items only if they are all in its head.
pub fn shown(record: &Record) -> Cow<'_, Record> {
    if !is_head(record) {
        return Cow::Borrowed(record);
    }
    let document = Document::of_head(record.value_bytes());
    Cow::Owned(with_document(record, document.as_ref()))
}

impl OpenBucket {
    /// Checks the length of each key, and the caller's permission for it.
    pub fn authorize_all(&self, caller: &Caller, keys: &KeySet) -> Result<(), KeyError> {
        let mut keys = keys.keys.iter();
        keys.try_for_each(|(key, it)| self.authorize_key(caller, Access::of(it.writes), key))
    }

    pub fn require_collections(&self) -> Result<(), KeyError> {
        self.require_feature(Feature::Collections, Access::Write)
    }

    pub(crate) fn require_groups(&self) -> Result<(), KeyError> {
        self.require_feature(Feature::ConsumerGroups, Access::Write)
    }

    pub(crate) fn require_feature(&self, feature: Feature, access: Access) -> Result<(), KeyError> {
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
