//! Runs the steps of a [`scan::Walk`], and authorizes each.

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};
use torc_protocol::client::ScanItem;
use torc_protocol::scan::{self, EtagKind, WalkStep, WalkTimeouts};
use torc_protocol::time::Mono;
use torc_ring::auth::Role;

use super::scan::ScanQuery;
use super::{Access, BulkError, KeyError, Keys, OpenBucket, Request, TokenScan};
use crate::memory_budget::SMALL;
use crate::service::auth::Caller;

/// The numbers of some keys.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct KeyCount {
    pub(crate) all: u64,
    pub(crate) expiring: u64,
}

/// An authorized iteration. It ends with an error when its token is revoked.
pub(crate) struct Walk<'a> {
    keys: &'a Keys,
    request: Request<'a>,
    bucket: &'a OpenBucket,
    state: scan::Walk,
    /// `deadline_max` after its start.
    deadline: Instant,
    listing: Option<Box<TokenScan>>,
    /// The number of keys so far that have an expiry.
    expiring: usize,
}

impl Keys {
    /// Starts an iteration over the keys with this prefix. A token's scope narrows a shorter prefix.
    pub(crate) fn walk<'a>(
        &'a self,
        request: Request<'a>,
        bucket: &'a OpenBucket,
        prefix: &[u8],
    ) -> Result<Walk<'a>, KeyError> {
        let token = request
            .caller
            .token()
            .filter(|_| request.caller.is_scoped());
        let scope = token.and_then(|it| it.prefix.as_deref().map(str::as_bytes));
        let prefix = scope.filter(|it| it.starts_with(prefix)).unwrap_or(prefix);
        bucket.authorize(request.caller, Access::Read, prefix)?;
        let timeouts = WalkTimeouts {
            token_page: self.settings().deadline,
            max: self.settings().deadline_max,
        };
        let (prefix, now) = (Bytes::copy_from_slice(prefix), self.runtime().now().mono);
        Ok(Walk {
            keys: self,
            request,
            bucket,
            state: scan::Walk::new(bucket.view.clone(), bucket.id(), prefix, timeouts, now),
            deadline: Instant::now() + timeouts.max,
            listing: None,
            expiring: 0,
        })
    }

    /// Counts the keys of a bucket, however long that takes. The caller must authorize that.
    pub(crate) async fn count_keys(&self, bucket: &OpenBucket) -> Result<KeyCount, KeyError> {
        let request = Request {
            caller: &Caller::internal(),
            trace: &crate::metrics::background_id("count"),
            timeout: self.settings().deadline,
        };
        let (mut walk, mut all) = (self.walk(request, bucket, b"")?, 0);
        while let Some(keys) = walk.step().await? {
            all += keys.len() as u64;
        }
        let expiring = walk.expiring as u64;
        Ok(KeyCount { all, expiring })
    }

    /// Returns whether a bucket has no keys. The caller must authorize that.
    pub(crate) async fn is_bucket_empty(&self, name: &str) -> Result<bool, BulkError> {
        let request = Request {
            caller: &Caller::internal(),
            trace: &crate::metrics::background_id("status"),
            timeout: self.settings().deadline,
        };
        let bucket = self.bucket(name)?;
        let mut walk = self.walk(request, &bucket, b"")?;
        while let Some(keys) = walk.next().await? {
            if !keys.is_empty() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Deletes all keys of a bucket, one by one. Only for admins.
    pub(crate) async fn clear(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
    ) -> Result<(), BulkError> {
        request
            .caller
            .require(Role::Admin)
            .map_err(KeyError::from)?;
        let mut walk = self.walk(request, bucket, b"")?;
        let (bulk, mut has_written) = (self.bulk(request, bucket), false);
        let cleared = async {
            while let Some(keys) = walk.next().await? {
                bulk.delete(&keys).await?;
                has_written |= !keys.is_empty();
            }
            Ok::<_, BulkError>(())
        };
        let cleared = cleared.await;
        cleared.map_err(|error| error.after_writes(has_written))
    }
}

impl Walk<'_> {
    /// Returns the next keys, possibly none; `None` at the end. Fails after `deadline_max`.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<Bytes>>, BulkError> {
        if !self.state.has_timed_out(self.now())
            && let Ok(keys) = timeout_at(self.deadline, self.step()).await
        {
            return Ok(keys?);
        }
        Err(BulkError::TimedOut(self.keys.settings().deadline_max))
    }

    /// Returns about `count` keys from `cursor` on, possibly none, and the next cursor. 0 is the start and the end.
    pub(crate) async fn page(
        mut self,
        cursor: u64,
        count: usize,
    ) -> Result<(Vec<Bytes>, u64), BulkError> {
        let recent = &self.keys.0.cursors;
        let mut page = self.state.start_page(cursor, count, &recent.lock());
        let (mut share, mut bytes) = (None, 0);
        loop {
            let keys = if page.has_advanced(&self.state) {
                let step = timeout_at(self.deadline, self.step()).await;
                step.unwrap_or(Ok(Some(Vec::new())))?
            } else {
                self.step().await?
            };
            bytes += keys
                .iter()
                .flatten()
                .map(|key| key.len() + size_of::<Bytes>())
                .sum::<usize>();
            if bytes > SMALL {
                self.keys.widen(&mut share, bytes)?;
            }
            let remember = |bucket, next, key: &[u8]| recent.lock().insert(bucket, next, key);
            if let Some(page) = page.on_step(&self.state, keys, remember, self.now()) {
                return Ok(page);
            }
        }
    }

    /// Like [`Self::next`], without a limit on the total time.
    pub(super) async fn step(&mut self) -> Result<Option<Vec<Bytes>>, KeyError> {
        let (keys, request, bucket) = (self.keys, self.request, self.bucket);
        let caller = request.caller.refreshed(keys);
        bucket.authorize(&caller, Access::Read, self.state.prefix())?;
        let scan = match self.state.step() {
            None => return Ok(None),
            Some(WalkStep::Scan(op)) => {
                self.listing = None;
                let etag = EtagKind::Version;
                return match keys.scan(request, bucket, &ScanQuery { op, etag }).await {
                    Ok(page) => {
                        let expires = |it: &&ScanItem| matches!(it, ScanItem::Key(_, summary, _) if summary.expiry.is_some());
                        self.expiring += page.items.iter().filter(expires).count();
                        Ok(Some(self.state.on_page(&page)))
                    }
                    Err(KeyError::Failed { error, .. }) if self.state.recovers_from(error) => {
                        Ok(Some(Vec::new()))
                    }
                    Err(error) => Err(error),
                };
            }
            Some(WalkStep::StartListing { after, limit }) => {
                let prefix = self.state.prefix().clone();
                let scan = keys.list(request, bucket.clone(), prefix, None, Some(after), limit)?;
                self.listing.insert(Box::new(scan))
            }
            Some(WalkStep::ContinueListing) => self.listing.as_mut().ok_or(KeyError::Internal)?,
        };
        let listed = scan.next(request.timeout).await?;
        self.expiring += listed.iter().flatten().filter_map(|it| it.expiry).count();
        Ok(self.state.on_listed(&scan.listing, listed))
    }

    fn now(&self) -> Mono {
        self.keys.runtime().now().mono
    }
}
