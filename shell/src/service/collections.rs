//! Redis collections as HTTP and compaction use them: their documents, their uploads, and the [`upkeep`] of their pages.

pub(crate) mod upkeep;

use bytes::Bytes;
use tokio::time::Instant;
use torc_protocol::client::ClientError;
use torc_protocol::io::program::Draft;
use torc_protocol::record::Record;
use torc_redis::document::{Cursor, Document, Part, Uploaded};
use torc_redis::{Context, Db, Stop, pages};
use torc_ring::Feature;

use super::auth::Caller;
use super::keys::collections::{NodeHost, PUT_BYTES_MAX, is_head, with_document};
use super::keys::{
    Access, DamagedKey, Found, KeyError, KeySet, Keys, Need, OpenBucket, ReadFrom, Request,
};
use crate::memory_budget::Share;

/// How often a read starts again because its collection has changed.
const RESTARTS_MAX: usize = 16;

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

impl Keys {
    /// Returns up to `limit` items or chunks of the collection that a read has `found`, as a value to show instead of its head. If
    /// the collection changes meanwhile, `found` is read again.
    pub async fn read_items(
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
                        self.damage().suspect(bucket.id(), key);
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
    pub async fn upload(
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
            Box::pin(upkeep::drop_uploads(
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
