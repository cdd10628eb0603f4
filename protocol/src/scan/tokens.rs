//! Lists a bucket in token order, which needs no index. Partitions are read in order, a few at a time.
//!
//! A cursor is the last key returned or skipped, with its token, or just a token. It is independent of the ring, so it
//! survives ring changes.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use torc_ring::{BucketId, PartitionId, Quorum, Token};

use super::page::LIMIT_MAX;
use crate::io::client::{ClientOp, ListedKey};
use crate::io::shard::View;
use crate::wire::Blob;
use crate::wire::message::Cursor;
use crate::wire::register::PROMISE_KEY;

/// The maximum number of keys per request.
const REQUEST_KEYS_MAX: usize = 1_000;
/// The maximum number of partitions that are read concurrently.
const WINDOW_MAX: usize = 16;

/// The keys of a page, and the cursor of the next one; `None` at the end of the bucket.
pub type ListedPage = (Vec<ListedKey>, Option<Cursor>);

/// The parameters of a listing in token order.
#[derive(Clone, Debug)]
pub struct ListQuery {
    /// Only keys with this prefix.
    pub prefix: Bytes,
    /// Replicas to wait for in each partition; the bucket's default otherwise.
    pub r: Option<Quorum>,
    /// Only keys after this position.
    pub after: Option<Cursor>,
    /// The number of keys that the caller wants; at least 1.
    pub limit: usize,
    /// Whether the caller may see only keys with the prefix.
    pub is_scoped: bool,
}

/// The requests that yield the next keys of a [`TokenListing`].
#[derive(Debug, PartialEq, Eq)]
pub enum ListStep {
    /// Submit this request and await its reply. It continues a partition, so it precedes the requests in flight.
    Remainder(ClientOp),
    /// Submit these requests, possibly none, and await the oldest request in flight.
    Partitions(Vec<ClientOp>),
}

/// A listing in progress. Run [`Self::step`] and pass its reply to [`Self::on_listed`]. A failed step ends the listing.
#[derive(Debug)]
pub struct TokenListing {
    view: Arc<View>,
    bucket: BucketId,
    /// Its `after` is the position reached: all keys up to it were returned, by this listing or by an earlier one.
    query: ListQuery,
    /// The next partition to request, and the position to start from.
    ahead: Option<(u32, Option<Cursor>)>,
    /// The partition of each request in flight.
    requested: VecDeque<PartitionId>,
    /// The remainder of a partition that did not fit in one response.
    remainder: Option<(PartitionId, Cursor)>,
    has_advanced: bool,
    /// Keys returned so far.
    listed: usize,
    /// Partitions to keep in flight. Keys read beyond the limit are read again for the next page.
    window: usize,
}

impl TokenListing {
    /// Starts a listing.
    pub fn new(view: Arc<View>, bucket: BucketId, query: ListQuery) -> Self {
        let partition = |at: &Cursor| u32::from(view.ring.partition(at.token).0);
        let first = query.after.as_ref().map_or(0, partition);
        Self {
            ahead: Some((first, query.after.clone())),
            view,
            bucket,
            query,
            requested: VecDeque::new(),
            remainder: None,
            has_advanced: false,
            listed: 0,
            window: 1,
        }
    }

    /// Returns the maximum number of keys in the replies to the partitions in flight.
    pub fn keys_in_flight_max(&self) -> usize {
        WINDOW_MAX * self.query.limit.min(REQUEST_KEYS_MAX)
    }

    /// Returns the position from which to resume after a failed step.
    pub fn reached(&self) -> Option<&Cursor> {
        self.query.after.as_ref()
    }

    /// Returns the position just after a listed key.
    pub fn cursor_after(&self, listed: &ListedKey) -> Cursor {
        Cursor {
            token: self.view.ring.token(self.bucket, &listed.key),
            key: Blob(listed.key.clone()),
        }
    }

    /// Returns the next step; `None` after the last partition.
    pub fn step(&mut self) -> Option<ListStep> {
        if let Some((partition, after)) = self.remainder.clone() {
            return Some(ListStep::Remainder(self.request(partition, Some(after))));
        }
        let mut requests = Vec::new();
        while self.requested.len() < self.window
            && let Some((index, after)) = self.ahead.take()
        {
            if index + 1 < self.view.ring.partitions() {
                self.ahead = Some((index + 1, None));
            }
            let partition = PartitionId(index as u16);
            self.requested.push_back(partition);
            requests.push(self.request(partition, after));
        }
        (!self.requested.is_empty()).then_some(ListStep::Partitions(requests))
    }

    /// Takes the reply that the last step awaited.
    pub fn on_listed(&mut self, keys: &[ListedKey], next: Option<Cursor>) {
        self.listed += keys.len();
        let partition = if let Some((partition, _)) = self.remainder.take() {
            partition
        } else {
            let limit = self.query.limit;
            // Partitions hold similar numbers of keys.
            let needed = limit.saturating_sub(self.listed).checked_div(keys.len());
            let may_fill_page = next.is_some() && limit <= LIMIT_MAX;
            self.window = if may_fill_page {
                1
            } else {
                needed.unwrap_or(WINDOW_MAX).clamp(1, WINDOW_MAX)
            };
            self.requested.pop_front().expect("a request is in flight")
        };
        self.advance(partition, next);
    }

    /// Records that a partition was listed up to `next`, or to its end.
    fn advance(&mut self, partition: PartitionId, next: Option<Cursor>) {
        self.has_advanced = true;
        let (ring, query) = (&self.view.ring, &mut self.query);
        if let Some(at) = &next {
            // A cursor must not reveal a skipped key. Its token alone resumes just before that key.
            let is_hidden = query.is_scoped
                && &at.key.0[..] != PROMISE_KEY
                && !at.key.0.starts_with(&query.prefix);
            query.after = Some(if is_hidden {
                cursor_before(at.token)
            } else {
                at.clone()
            });
        } else if u32::from(partition.0) + 1 < ring.partitions() {
            let following = PartitionId(partition.0 + 1);
            query.after = Some(cursor_before(following.first_token(ring.partition_bits())));
        }
        self.remainder = next.map(|at| (partition, at));
    }

    fn request(&self, partition: PartitionId, after: Option<Cursor>) -> ClientOp {
        ClientOp::List {
            partition,
            after,
            prefix: self.query.prefix.clone(),
            limit: self.query.limit.min(REQUEST_KEYS_MAX),
            r: self.query.r,
        }
    }
}

/// Collects the steps of a [`TokenListing`] into one page of at most its limit.
#[derive(Debug, Default)]
pub struct TokenPage {
    keys: Vec<ListedKey>,
}

impl TokenPage {
    /// Takes the keys of a step, `Ok(None)` after the last one, or a failure. Returns the page or its failure, or
    /// `None` if another step follows.
    ///
    /// After the first step, a failure ends the page at the position reached, even without keys.
    pub fn on_step<E>(
        &mut self,
        listing: &TokenListing,
        step: Result<Option<Vec<ListedKey>>, E>,
    ) -> Option<Result<ListedPage, E>> {
        let next = match step {
            Ok(Some(keys)) => {
                self.keys.extend(keys);
                if self.keys.len() < listing.query.limit {
                    return None;
                }
                self.keys.truncate(listing.query.limit);
                self.keys.last().map(|key| listing.cursor_after(key))
            }
            Ok(None) => None,
            Err(_) if listing.has_advanced => listing.reached().cloned(),
            Err(error) => return Some(Err(error)),
        };
        Some(Ok((std::mem::take(&mut self.keys), next)))
    }
}

/// Returns the position before all keys with this token.
pub(super) fn cursor_before(token: Token) -> Cursor {
    Cursor {
        token,
        key: Blob(Bytes::new()),
    }
}
