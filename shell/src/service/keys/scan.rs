//! Runs the steps of a [`PageScan`] within the memory budget, and deletes by prefix.

use std::ops::Deref;
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use torc_protocol::client::{
    ClientError, ClientOp, ClientReply, ClientRequest, MultiStepOp, ScanItem, ScanOp,
};
use torc_protocol::key_range::KeyRange;
pub use torc_protocol::scan::EtagKind;
use torc_protocol::scan::{self, PageScan};
use torc_protocol::types::snapshot_id::SnapshotId;
use torc_ring::layout::IndexOrigin;
use torc_ring::{BucketId, Config, Quorum};

use super::{Access, KeyError, Keys, OpenBucket, Request};
use crate::memory_budget::{SMALL, Share};

/// The memory that an item takes besides its key and value, in bytes.
pub(super) const ITEM_BYTES: usize = 256;
/// The memory that is reserved for the values of a step in flight, at most.
const STEP_BYTES_MAX: usize = 1 << 20;
/// The timeout of a scan that probes an index build.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A scan as a front end requests it.
#[derive(Clone, Debug)]
pub struct ScanQuery {
    pub op: ScanOp,
    pub etag: EtagKind,
}

/// An authorized scan of one bucket.
#[derive(Clone, Debug)]
pub(super) struct Scan {
    pub(super) bucket: BucketId,
    pub(super) op: ScanOp,
    pub(super) etag: EtagKind,
    snapshot: Option<SnapshotId>,
    trace: Bytes,
}

/// A page of a scan, with its share of the memory budget.
#[derive(Debug)]
pub struct Page {
    assembled: scan::Page,
    /// The response body, which all watchers of the page share.
    pub rendered: OnceLock<Bytes>,
    _share: Share,
}

impl Page {
    /// Returns the memory of its items in bytes.
    pub fn memory(&self) -> usize {
        self.items.iter().map(memory_of).sum()
    }
}

impl Deref for Page {
    type Target = scan::Page;

    fn deref(&self) -> &scan::Page {
        &self.assembled
    }
}

/// The result of one step of a prefix delete.
pub struct Deleted {
    pub count: u64,
    pub next: Option<Bytes>,
}

impl ScanQuery {
    /// Checks the caller's permission for the prefix, and the bucket's rules.
    pub(super) fn check(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        access: Access,
    ) -> Result<(), KeyError> {
        bucket.authorize(request.caller, access, &self.op.range.prefix)?;
        bucket.check_quorum(access, self.op.r)?;
        bucket.require_ordered()
    }
}

impl Keys {
    /// Scans in byte order until the page is full or the range ends. After the first step, a timeout or an error ends
    /// the page early instead of failing it.
    pub async fn scan(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        query: &ScanQuery,
    ) -> Result<Page, KeyError> {
        query.check(request, bucket, Access::Read)?;
        let scan = Scan::new(request, bucket, query.clone());
        let page = self.assemble(&scan, self.start_page(&scan, request.timeout));
        page.await.map_err(|error| self.error(error, Access::Read))
    }

    /// Scans for as long as any request may take, and fails if a step does.
    pub(super) async fn scan_fully(&self, query: &Scan) -> Result<Page, ClientError> {
        let settings = self.settings();
        let page = self.start_page(query, settings.deadline_max);
        self.assemble(query, page.with_step_timeout(settings.deadline))
            .await
    }

    fn start_page(&self, query: &Scan, timeout: Duration) -> PageScan {
        let mut now = self.runtime().now();
        // A snapshot's values expire by its own time.
        now.wall.0 = query.snapshot.map_or(now.wall.0, |id| id.micros);
        let deadline = now.mono.plus(timeout.as_micros() as u64);
        PageScan::new(query.op.clone(), query.etag, now, deadline)
    }

    async fn assemble(&self, query: &Scan, mut page: PageScan) -> Result<Page, ClientError> {
        let runtime = self.runtime();
        let (mut share, mut held, mut now) = (None, 0, runtime.now().mono);
        let assembled = loop {
            let (op, deadline) = page.request(now);
            let per_item = if op.values { SMALL } else { ITEM_BYTES };
            let step = op.limit.saturating_mul(per_item).min(STEP_BYTES_MAX);
            let reply = if self.widen(&mut share, held + step).is_ok() {
                let request = ClientRequest {
                    deadline,
                    overtime: 0,
                    trace: query.trace.clone(),
                    bucket: query.bucket,
                    op: ClientOp::Scan(Box::new(op)).at(query.snapshot),
                };
                self.dispatch(request).await
            } else {
                ClientReply::Failed(ClientError::Overloaded)
            };
            if let ClientReply::Scanned { items, .. } = &reply {
                held += items.iter().map(memory_of).sum::<usize>();
            }
            now = runtime.now().mono;
            if let Some(result) = page.on_reply(reply, now) {
                break result?;
            }
        };
        drop(share);
        Ok(Page {
            assembled,
            rendered: OnceLock::new(),
            _share: self.reserve(held).map_err(|_| ClientError::Overloaded)?,
        })
    }

    /// Deletes the keys of one page. It stops early, with a position, at a failure or near the deadline.
    /// It fails only if no delete was acknowledged, and the error tells whether any may have taken effect.
    /// The quorum in `query` is the `w` of the deletes.
    pub async fn delete_prefix(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        query: ScanQuery,
    ) -> Result<Deleted, KeyError> {
        query.check(request, bucket, Access::Write)?;
        let mut scan = query.op;
        let (w, bytes) = (scan.r.take(), scan.limit.saturating_mul(ITEM_BYTES));
        // Covers the page, which the coordinator holds.
        let Ok(_share) = self.reserve(bytes) else {
            return Err(self.error(ClientError::Overloaded, Access::Write));
        };
        let op = MultiStepOp::DeleteRange { scan, w }.into();
        match self.run(request, bucket.id(), op).await {
            ClientReply::Deleted { count, next } => Ok(Deleted { count, next }),
            other => Err(self.failure(&other, Access::Write)),
        }
    }

    /// Returns how much of a bucket's index is built on its slowest replica, in percent. Returns `None`
    /// without an index, or if too few replicas respond.
    pub async fn index_percent(&self, config: &Config, bucket: BucketId) -> Option<u8> {
        if config.layout(bucket).index? == IndexOrigin::Creation {
            return Some(100);
        }
        // A replica that is down builds its index when it returns.
        for r in [Quorum::All, Quorum::Quorum] {
            let mut range = KeyRange::prefixed(Bytes::new());
            range.end_at(&Bytes::new());
            let op = ScanOp {
                range,
                limit: 1,
                bytes: None,
                values: false,
                r: Some(r),
            };
            let query = Scan {
                bucket,
                op,
                etag: EtagKind::Version,
                snapshot: None,
                trace: crate::metrics::background_id("index"),
            };
            let page = self.start_page(&query, PROBE_TIMEOUT);
            match self.assemble(&query, page).await {
                Ok(_) => return Some(100),
                Err(ClientError::Indexing { permille }) => {
                    return Some((permille / 10).min(99) as u8);
                }
                Err(_) => {}
            }
        }
        None
    }
}

impl Scan {
    pub(super) fn new(request: Request<'_>, bucket: &OpenBucket, query: ScanQuery) -> Self {
        Self {
            bucket: bucket.id(),
            op: query.op,
            etag: query.etag,
            snapshot: bucket.snapshot,
            trace: request.trace.clone(),
        }
    }
}

fn memory_of(item: &ScanItem) -> usize {
    match item {
        ScanItem::Key(key, _, Some(record)) => ITEM_BYTES + key.len() + record.len(),
        _ => ITEM_BYTES + item.key().len(),
    }
}
