//! Reads a page of a bucket's change stream.
//!
//! Invariant: a request reserves no memory while it waits, and nothing is kept between requests. So a wait ends with
//! a small page, which a second step fills up if more changes are ready.

use std::collections::HashSet;
use std::time::Duration;

use bytes::Bytes;
use torc_protocol::client::{ClientError, ClientOp, ClientReply};
use torc_protocol::io::stream::{ChangeCursor, ChangeItem, ChangePage, ChangesOp};
use torc_protocol::time::{Mono, SECOND};

use super::scan::ITEM_BYTES;
use super::{Access, KeyError, Keys, OpenBucket, Request, Slot};
use crate::memory_budget::{SMALL, Share};
use crate::service::auth::Caller;

/// A page ends with the item at which its keys and values reach this many bytes.
const PAGE_BYTES: usize = 1 << 20;
/// The maximum number of items in the page that ends a wait.
const SMALL_PAGE_ITEMS: usize = SMALL / ITEM_BYTES;
/// A wait of this length or more may end up to a second early.
const ALIGNED_WAIT_MIN: Duration = Duration::from_secs(10);

/// A read of the change stream as a front end requests it.
#[derive(Debug)]
pub struct ChangesQuery {
    /// `None` asks for a cursor for the present.
    pub cursor: Option<ChangeCursor>,
    pub prefix: Bytes,
    /// From 1 to `CHANGES_LIMIT_MAX`.
    pub limit: usize,
    pub values: bool,
    /// How long to wait for a change, in addition to the request's timeout.
    pub wait: Duration,
}

/// A page, which counts against the memory budget until it is dropped.
#[derive(Debug)]
pub struct Changes {
    pub page: ChangePage,
    _share: Option<Share>,
}

impl Keys {
    /// Returns the changes after a cursor. If the request waits, its slot becomes a watch slot, and it ends within a
    /// second of its token's revocation.
    pub async fn changes(
        &self,
        request: Request<'_>,
        slot: &Slot,
        bucket: &OpenBucket,
        query: ChangesQuery,
    ) -> Result<Changes, KeyError> {
        bucket.authorize(request.caller, Access::Read, &query.prefix)?;
        if !bucket.has_change_log() {
            return Err(bucket.no_change_log());
        }
        let op = ChangesOp {
            cursor: query.cursor,
            prefix: query.prefix,
            limit: query.limit,
            bytes: PAGE_BYTES,
            values: query.values,
            wait_us: 0,
        };
        let page = if query.wait.is_zero() || op.cursor.is_none() {
            self.full_page(request, bucket, op).await?
        } else {
            slot.start_watch()?;
            let prefix = op.prefix.clone();
            let page = self.awaited_page(request, bucket, op, query.wait);
            let check = |caller: &Caller| bucket.authorize(caller, Access::Read, &prefix);
            request.caller.while_authorized(self, check, page).await?
        };
        let bytes = page.items.iter().map(memory_of).sum();
        Ok(Changes {
            _share: (bytes > SMALL).then(|| self.reserve(bytes)).transpose()?,
            page,
        })
    }

    async fn awaited_page(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        op: ChangesOp,
        wait: Duration,
    ) -> Result<ChangePage, KeyError> {
        let small = ChangesOp {
            limit: op.limit.min(SMALL_PAGE_ITEMS),
            bytes: SMALL,
            wait_us: aligned_wait(self.runtime().now().mono, wait),
            ..op.clone()
        };
        let patient = Request {
            timeout: request.timeout + wait,
            ..request
        };
        let deadline = self.deadline(patient.timeout);
        let first = self.page(patient, bucket, small).await?;
        let limit = op.limit.saturating_sub(first.items.len());
        if !first.more || limit == 0 {
            return Ok(first);
        }
        let left = Duration::from_micros(deadline.since(self.runtime().now().mono));
        let request = Request {
            timeout: request.timeout.min(left),
            ..request
        };
        let rest = ChangesOp {
            cursor: Some(first.cursor.clone()),
            limit,
            ..op
        };
        // If the failure lasts, the next request reports it.
        Ok(match self.full_page(request, bucket, rest).await {
            Ok(second) => joined(first, second),
            Err(_) => first,
        })
    }

    async fn full_page(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        op: ChangesOp,
    ) -> Result<ChangePage, KeyError> {
        let bytes = op.bytes + op.limit * ITEM_BYTES;
        let share = op.cursor.as_ref().map(|_| self.reserve(bytes));
        let _share = share.transpose()?;
        self.page(request, bucket, op).await
    }

    async fn page(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        op: ChangesOp,
    ) -> Result<ChangePage, KeyError> {
        let op = ClientOp::Changes(Box::new(op));
        match self.run(request, bucket.id(), op).await {
            ClientReply::Changes(page) => Ok(*page),
            ClientReply::Failed(ClientError::NoChangeLog) => Err(bucket.no_change_log()),
            other => Err(self.failure(&other, Access::Read)),
        }
    }
}

/// Returns how many microseconds a request waits. Long waits end at a full second, so that idle consumers poll
/// together and share wake-ups and packets.
fn aligned_wait(now: Mono, wait: Duration) -> u64 {
    let micros = wait.as_micros() as u64;
    if wait < ALIGNED_WAIT_MIN {
        return micros;
    }
    micros - now.plus(micros).0 % SECOND
}

/// Joins two consecutive pages. A key in both keeps its later state.
fn joined(mut first: ChangePage, mut second: ChangePage) -> ChangePage {
    let later: HashSet<&[u8]> = second.items.iter().map(|item| &item.key[..]).collect();
    first.items.retain(|item| !later.contains(&item.key[..]));
    first.items.append(&mut second.items);
    ChangePage {
        items: first.items,
        ..second
    }
}

fn memory_of(item: &ChangeItem) -> usize {
    ITEM_BYTES + item.weight()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_waits_end_at_a_full_second() {
        let now = Mono(7 * SECOND + 250);
        assert_eq!(aligned_wait(now, Duration::from_secs(9)), 9 * SECOND);
        assert_eq!(aligned_wait(now, ALIGNED_WAIT_MIN), 10 * SECOND - 250);
        assert_eq!(aligned_wait(Mono(SECOND), ALIGNED_WAIT_MIN), 10 * SECOND);
    }
}
