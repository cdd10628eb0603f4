//! Runs the steps of a [`TokenListing`].

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesOrdered, StreamExt as _};
use tokio::time::Instant;
use torc_protocol::client::{ClientOp, ClientReply, ClientRequest, ListedKey};
use torc_protocol::message::Cursor;
use torc_protocol::scan::{ListQuery, ListStep, ListedPage, TokenListing, TokenPage};
use torc_protocol::types::snapshot_id::SnapshotId;
use torc_ring::{BucketId, Quorum};

use super::{Access, KeyError, Keys, OpenBucket, Request};
use crate::memory_budget::Share;
use crate::owned_task::OwnedTask;

/// Estimated size of a key and its metadata in bytes.
const ENTRY_BYTES: usize = 256;

type Listed = Result<ListedPage, KeyError>;

/// An authorized listing in progress.
pub struct TokenScan {
    keys: Keys,
    bucket: BucketId,
    snapshot: Option<SnapshotId>,
    trace: Bytes,
    pub(super) listing: TokenListing,
    in_flight: FuturesOrdered<OwnedTask<Listed>>,
    /// Covers the pages in flight.
    _share: Share,
}

impl Keys {
    /// Starts a listing in token order, for about `limit` keys. Each step takes its own timeout.
    pub fn list(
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
        self.check_page_backlog(request.timeout)?;
        let query = ListQuery {
            prefix,
            r,
            after,
            limit,
            is_scoped: request.caller.is_scoped(),
        };
        let (id, snapshot) = (bucket.id(), bucket.snapshot);
        let listing = TokenListing::new(bucket.view, id, query);
        let share = self.reserve(listing.keys_in_flight_max() * ENTRY_BYTES)?;
        Ok(TokenScan {
            keys: self.clone(),
            bucket: id,
            snapshot,
            trace: request.trace.clone(),
            listing,
            in_flight: FuturesOrdered::new(),
            _share: share,
        })
    }
}

impl TokenScan {
    /// Returns the position from which to resume after a failed step.
    pub fn reached(&self) -> Option<&Cursor> {
        self.listing.reached()
    }

    /// Returns the position just after a listed key.
    pub fn cursor_after(&self, listed: &ListedKey) -> Cursor {
        self.listing.cursor_after(listed)
    }

    /// Collects a [`TokenPage`] within `timeout`.
    pub async fn page(&mut self, timeout: Duration) -> Listed {
        let (began, mut page) = (Instant::now(), TokenPage::default());
        loop {
            let step = self.next(timeout.saturating_sub(began.elapsed())).await;
            if let Some(result) = page.on_step(&self.listing, step) {
                return result;
            }
        }
    }

    /// Returns the next keys in order, possibly none; `None` after the last partition.
    pub async fn next(&mut self, timeout: Duration) -> Result<Option<Vec<ListedKey>>, KeyError> {
        let (keys, next) = match self.listing.step() {
            None => return Ok(None),
            Some(ListStep::Remainder(op)) => self.read(op, timeout).await?,
            Some(ListStep::Partitions(ops)) => {
                for op in ops {
                    let read = self.read(op, timeout);
                    self.in_flight.push_back(OwnedTask::spawn(read));
                }
                self.in_flight.next().await.ok_or(KeyError::Internal)??
            }
        };
        self.listing.on_listed(&keys, next);
        Ok(Some(keys))
    }

    fn read(&self, op: ClientOp, timeout: Duration) -> impl Future<Output = Listed> + use<> {
        let (keys, trace, bucket) = (self.keys.clone(), self.trace.clone(), self.bucket);
        let op = op.at(self.snapshot);
        async move {
            let request = ClientRequest {
                deadline: keys.deadline(timeout),
                overtime: 0,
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
