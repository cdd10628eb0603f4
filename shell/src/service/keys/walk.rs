//! Runs the steps of a [`scan::Walk`], and authorizes each.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout_at};
use torc_protocol::client::{ClientError, ScanItem};
use torc_protocol::scan::{self, EtagKind, WalkStep, WalkTimeouts};
use torc_protocol::time::Mono;
use torc_ring::auth::Role;

use super::scan::ScanQuery;
use super::{Access, BulkError, KeyError, Keys, OpenBucket, Request, TokenScan};
use crate::memory_budget::SMALL;
use crate::service::auth::Caller;

/// The pause before a walk repeats a failed step.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The number of deletes that count as progress of a flush, and that it repeats after a failure.
const DELETE_KEYS: usize = 64;

/// The numbers of some keys.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyCount {
    pub all: u64,
    pub expiring: u64,
    /// Whether the bucket has no further keys.
    pub is_complete: bool,
}

/// An authorized iteration. It ends with an error when its token is revoked.
pub struct Walk<'a> {
    keys: &'a Keys,
    request: Request<'a>,
    bucket: &'a OpenBucket,
    pub(crate) state: scan::Walk,
    began: Instant,
    /// When a step last succeeded.
    progressed_at: Option<Instant>,
    listing: Option<Box<TokenScan>>,
    /// Whether the last step of `listing` has failed, which ends a listing.
    has_listing_failed: bool,
    /// The number of keys so far that have an expiry.
    expiring: usize,
}

impl Keys {
    /// Starts an iteration over the keys with this prefix. A token's scope narrows a shorter prefix.
    pub fn walk<'a>(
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
            began: Instant::now(),
            progressed_at: None,
            listing: None,
            has_listing_failed: false,
            expiring: 0,
        })
    }

    /// Counts the keys of a bucket, and stops once it has found more than `limit`. The caller must authorize that.
    pub async fn count_keys(&self, bucket: &OpenBucket, limit: u64) -> Result<KeyCount, KeyError> {
        let request = Request {
            caller: &Caller::internal(),
            trace: &crate::metrics::background_id("count"),
            timeout: self.settings().deadline,
        };
        let (mut walk, mut all) = (self.walk(request, bucket, b"")?, 0);
        while all <= limit
            && let Some(keys) = walk.step().await?
        {
            all += keys.len() as u64;
        }
        let expiring = walk.expiring as u64;
        Ok(KeyCount {
            all,
            expiring,
            is_complete: all <= limit,
        })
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

    /// Deletes all keys of a bucket, one by one, however long that takes. Only for admins.
    pub async fn clear(&self, request: Request<'_>, bucket: &OpenBucket) -> Result<(), BulkError> {
        request
            .caller
            .require(Role::Admin)
            .map_err(KeyError::from)?;
        let mut walk = self.walk(request, bucket, b"")?;
        let mut has_written = false;
        let cleared = async {
            while let Some(keys) = walk.advance().await? {
                for keys in keys.chunks(DELETE_KEYS) {
                    while let Err(error) = self.bulk(request, bucket).delete(keys).await {
                        has_written |= matches!(error, BulkError::Interrupted(_));
                        walk.await_retry(error).await?;
                    }
                    (has_written, walk.progressed_at) = (true, Some(Instant::now()));
                }
            }
            Ok::<_, BulkError>(())
        };
        let cleared = cleared.await;
        cleared.map_err(|error| error.after_writes(has_written))
    }
}

impl Walk<'_> {
    /// Returns the next keys, possibly none; `None` at the end. Fails after `deadline_max`.
    pub async fn next(&mut self) -> Result<Option<Vec<Bytes>>, BulkError> {
        if !self.state.has_timed_out(self.now())
            && let Ok(keys) = timeout_at(self.deadline(), self.step()).await
        {
            return Ok(keys?);
        }
        Err(BulkError::TimedOut(self.keys.settings().deadline_max))
    }

    /// Like [`Self::next`], but it fails only after `resp_wait` without progress. It returns each key once.
    pub async fn advance(&mut self) -> Result<Option<Vec<Bytes>>, BulkError> {
        loop {
            match self.step().await {
                Ok(keys) => {
                    self.progressed_at = Some(Instant::now());
                    return Ok(keys);
                }
                Err(error) => self.await_retry(error.into()).await?,
            }
        }
    }

    /// Pauses before a failed step is repeated, or returns its error. A failure of the first step is left to the
    /// caller, which loses nothing by repeating the whole command.
    async fn await_retry(&self, error: BulkError) -> Result<(), BulkError> {
        let wait = self.keys.settings().resp_wait;
        if !may_pass(&error) || self.progressed_at.is_none_or(|at| at.elapsed() >= wait) {
            return Err(error);
        }
        sleep(RETRY_PAUSE).await;
        Ok(())
    }

    /// Returns about `count` keys from `cursor` on, possibly none, and the next cursor. 0 is the start and the end.
    pub async fn page(mut self, cursor: u64, count: usize) -> Result<(Vec<Bytes>, u64), BulkError> {
        let recent = &self.keys.inner.cursors;
        let mut page = self.state.start_page(cursor, count, &recent.lock());
        let (mut share, mut bytes) = (None, 0);
        loop {
            let keys = if page.has_advanced(&self.state) {
                let step = timeout_at(self.deadline(), self.step()).await;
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
    pub(crate) async fn step(&mut self) -> Result<Option<Vec<Bytes>>, KeyError> {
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
            Some(WalkStep::ContinueListing) => {
                let scan = self.listing.as_mut().ok_or(KeyError::Internal)?;
                if self.has_listing_failed {
                    let (prefix, after) = (self.state.prefix().clone(), scan.reached().cloned());
                    let limit = self.state.step_keys();
                    **scan = keys.list(request, bucket.clone(), prefix, None, after, limit)?;
                }
                scan
            }
        };
        let listed = scan.next(request.timeout).await;
        self.has_listing_failed = listed.is_err();
        let listed = listed?;
        self.expiring += listed.iter().flatten().filter_map(|it| it.expiry).count();
        Ok(self.state.on_listed(&scan.listing, listed))
    }

    fn deadline(&self) -> Instant {
        self.began + self.keys.settings().deadline_max
    }

    fn now(&self) -> Mono {
        self.keys.runtime().now().mono
    }
}

/// Returns whether an error comes from overload or from unreachable replicas.
fn may_pass(error: &BulkError) -> bool {
    match error {
        BulkError::Interrupted(cause) => may_pass(cause),
        BulkError::Failed(KeyError::Failed { error, .. }) => !matches!(
            error,
            ClientError::DiskFull { .. } | ClientError::ReadOnly | ClientError::NoBucket
        ),
        BulkError::Failed(error) => matches!(
            error,
            KeyError::NotReady(_)
                | KeyError::RateLimited(_)
                | KeyError::TooManyRequests(_)
                | KeyError::OutOfMemory
                | KeyError::Busy
        ),
        BulkError::TimedOut(_) => false,
    }
}
