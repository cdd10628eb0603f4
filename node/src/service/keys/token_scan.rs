//! Lists a bucket in token order, which needs no index. Partitions are read in order, a few at a time.
//!
//! A cursor is the last key returned or skipped, with its token, or just a token. It is independent of the ring, so it
//! survives ring changes.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesOrdered, StreamExt as _};
use torc_protocol::client::{ClientOp, ClientReply, ClientRequest, ListedKey};
use torc_protocol::message::Cursor;
use torc_protocol::register::PROMISE_KEY;
use torc_protocol::wire::Blob;
use torc_ring::{PartitionId, Quorum};

use super::scan::LIMIT_MAX;
use super::{Access, KeyError, Keys, OpenBucket, Request};
use crate::memory_budget::Share;

/// Keys per request to the core. Together with [`IN_FLIGHT`], this bounds a listing's memory.
const PAGE: usize = 1_000;
/// Maximum partitions read concurrently.
const IN_FLIGHT: usize = 16;
/// Estimated size of a key and its metadata in bytes.
const ENTRY_BYTES: usize = 256;

type Listed = Result<(Vec<ListedKey>, Option<Cursor>), KeyError>;

/// An authorized listing in progress.
pub(crate) struct TokenScan {
    keys: Keys,
    bucket: OpenBucket,
    trace: Bytes,
    prefix: Bytes,
    r: Option<Quorum>,
    /// Whether the caller may see only some keys.
    is_scoped: bool,
    limit: usize,
    /// The next partition to request, and the position to start from.
    ahead: Option<(u32, Option<Cursor>)>,
    in_flight: FuturesOrdered<BoxFuture<'static, Listed>>,
    /// The partition of each request in flight.
    requested: VecDeque<PartitionId>,
    /// The remainder of a partition that did not fit in one response. It precedes the requests in flight.
    rest: Option<(PartitionId, Cursor)>,
    /// All keys up to this position were returned by [`Self::next`] or by an earlier page.
    reached: Option<Cursor>,
    /// Whether `reached` has advanced past the starting position.
    has_moved: bool,
    /// Keys returned so far.
    listed: usize,
    /// Partitions to keep in flight. Keys read beyond the limit are read again for the next page.
    window: usize,
    /// Covers the pages in flight.
    _share: Share,
}

impl Keys {
    /// Starts a listing in token order, for about `limit` keys. Each step takes its own timeout.
    pub(crate) fn list(
        &self,
        request: Request<'_>,
        bucket: OpenBucket,
        prefix: Bytes,
        r: Option<Quorum>,
        after: Option<Cursor>,
        limit: usize,
    ) -> Result<TokenScan, KeyError> {
        bucket.authorize(request.caller, Access::Read, &prefix)?;
        bucket.check_quorum(Access::Read, r)?;
        let share = self.reserve(IN_FLIGHT * limit.min(PAGE) * ENTRY_BYTES)?;
        let partition = |at: &Cursor| u32::from(bucket.view.ring.partition(at.token).0);
        Ok(TokenScan {
            keys: self.clone(),
            trace: request.trace.clone(),
            prefix,
            r,
            is_scoped: request.caller.is_scoped(),
            limit,
            ahead: Some((after.as_ref().map_or(0, partition), after.clone())),
            bucket,
            in_flight: FuturesOrdered::new(),
            requested: VecDeque::new(),
            rest: None,
            reached: after,
            has_moved: false,
            listed: 0,
            window: 1,
            _share: share,
        })
    }
}

impl TokenScan {
    /// Returns the position from which to resume after a failed step.
    pub(crate) fn reached(&self) -> Option<&Cursor> {
        self.reached.as_ref()
    }

    /// Returns the position just after a listed key.
    pub(crate) fn cursor_after(&self, listed: &ListedKey) -> Cursor {
        Cursor {
            token: self.bucket.token(&listed.key),
            key: Blob(listed.key.clone()),
        }
    }

    /// Collects up to the limit within `timeout`. If a later step fails, the keys found so far form a page, even an
    /// empty one, and the cursor resumes from the position reached.
    pub(crate) async fn page(&mut self, timeout: Duration) -> Listed {
        let (began, mut listed) = (std::time::Instant::now(), Vec::new());
        while listed.len() < self.limit {
            match self.next(timeout.saturating_sub(began.elapsed())).await {
                Ok(None) => return Ok((listed, None)),
                Ok(Some(keys)) => listed.extend(keys),
                Err(_) if self.has_moved => return Ok((listed, self.reached.clone())),
                Err(error) => return Err(error),
            }
        }
        listed.truncate(self.limit);
        let cursor = listed.last().map(|key| self.cursor_after(key));
        Ok((listed, cursor))
    }

    /// Returns the next keys in order, possibly none; `None` after the last partition.
    pub(crate) async fn next(
        &mut self,
        timeout: Duration,
    ) -> Result<Option<Vec<ListedKey>>, KeyError> {
        if let Some((partition, after)) = self.rest.take() {
            let (keys, next) = self.read(partition, Some(after), timeout).await?;
            self.listed += keys.len();
            self.reach(partition, next);
            return Ok(Some(keys));
        }
        while self.in_flight.len() < self.window
            && let Some((index, after)) = self.ahead.take()
        {
            if index + 1 < self.bucket.view.ring.partitions() {
                self.ahead = Some((index + 1, None));
            }
            let partition = PartitionId(index as u16);
            self.requested.push_back(partition);
            let read = self.read(partition, after, timeout);
            self.in_flight.push_back(Box::pin(read));
        }
        let (Some(result), Some(partition)) =
            (self.in_flight.next().await, self.requested.pop_front())
        else {
            return Ok(None);
        };
        let (keys, next) = result?;
        self.listed += keys.len();
        // Partitions hold similar numbers of keys.
        let needed = self
            .limit
            .saturating_sub(self.listed)
            .checked_div(keys.len());
        let may_fill_page = next.is_some() && self.limit <= LIMIT_MAX;
        self.window = if may_fill_page {
            1
        } else {
            needed.unwrap_or(IN_FLIGHT).clamp(1, IN_FLIGHT)
        };
        self.reach(partition, next);
        Ok(Some(keys))
    }

    /// Records that a partition was listed up to `next`, or to its end.
    fn reach(&mut self, partition: PartitionId, next: Option<Cursor>) {
        self.has_moved = true;
        let ring = &self.bucket.view.ring;
        if next.is_some() {
            self.reached.clone_from(&next);
            // A cursor must not reveal a skipped key. Its token alone resumes just before that key.
            if let Some(at) = &mut self.reached
                && self.is_scoped
                && &at.key.0[..] != PROMISE_KEY
                && !at.key.0.starts_with(&self.prefix)
            {
                at.key = Blob(Bytes::new());
            }
        } else if u32::from(partition.0) + 1 < ring.partitions() {
            let following = PartitionId(partition.0 + 1);
            self.reached = Some(Cursor {
                token: following.first_token(ring.partition_bits()),
                key: Blob(Bytes::new()),
            });
        }
        self.rest = next.map(|at| (partition, at));
    }

    fn read(
        &self,
        partition: PartitionId,
        after: Option<Cursor>,
        timeout: Duration,
    ) -> impl Future<Output = Listed> + use<> {
        let (keys, trace, bucket) = (self.keys.clone(), self.trace.clone(), self.bucket.id());
        let op = ClientOp::List {
            partition,
            after,
            prefix: self.prefix.clone(),
            limit: self.limit.min(PAGE),
            r: self.r,
        };
        async move {
            // The timeout starts at the first poll, which a slow reader of a stream delays.
            let request = ClientRequest {
                deadline: keys.deadline(timeout),
                trace,
                bucket,
                op,
            };
            match keys.submit_with(request, false).await.0 {
                ClientReply::Listed { keys, next } => Ok((keys, next)),
                other => Err(keys.failure(&other, Access::Read)),
            }
        }
    }
}
