//! Assembles a page of an ordered scan from the coordinator's bounded steps, and deletes by prefix.

use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use torc_protocol::client::{
    ClientError, ClientOp, ClientReply, ClientRequest, MultiStepOp, ScanItem, ScanOp,
};
use torc_protocol::key_range::KeyRange;
use torc_protocol::record::{Kind, Record};
use torc_protocol::time::Mono;
use torc_ring::layout::IndexOrigin;
use torc_ring::{BucketId, Config, Quorum};

use super::{Access, KeyError, Keys, OpenBucket, Request};
use crate::memory_budget::{SMALL, Share};

/// The maximum number of keys in a page.
pub(crate) const LIMIT_MAX: usize = 10_000;
/// The memory that an item takes besides its key and value, in bytes.
pub(super) const ITEM_BYTES: usize = 256;
/// The memory that is reserved for the values of a step in flight, at most.
const STEP_BYTES_MAX: usize = 1 << 20;
/// The timeout of a scan that probes an index build.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A scan as a front end requests it.
#[derive(Clone, Debug)]
pub(crate) struct ScanQuery {
    pub(crate) op: ScanOp,
    pub(crate) etag: EtagKind,
}

/// An authorized scan of one bucket.
#[derive(Clone, Debug)]
pub(super) struct Scan {
    pub(super) bucket: BucketId,
    pub(super) op: ScanOp,
    pub(super) etag: EtagKind,
    trace: Bytes,
}

/// The data that a page's ETag covers besides its keys and common prefixes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum EtagKind {
    /// The version of each key, so every write changes it.
    Version,
    /// The values and their content types, if the scan returns them. Renewing a TTL does not change it.
    Content,
}

/// A page of a scan.
#[derive(Debug)]
pub(crate) struct Page {
    pub(crate) items: Vec<ScanItem>,
    /// The position of the next page; `None` at the end of the range.
    pub(crate) next: Option<Bytes>,
    /// The ETag of the kind that the query asked for; the same on every node.
    pub(crate) etag: String,
    /// The ETag of kind [`EtagKind::Version`], which a scan without values also yields.
    pub(super) version_etag: String,
    /// The time against which expiry was evaluated, in microseconds since 1970.
    pub(crate) now_micros: u64,
    /// The response body, which all watchers of the page share.
    pub(crate) rendered: OnceLock<Bytes>,
    _share: Share,
}

/// The result of one step of a prefix delete.
pub(crate) struct Deleted {
    pub(crate) count: u64,
    pub(crate) next: Option<Bytes>,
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
    pub(crate) async fn scan(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        query: &ScanQuery,
    ) -> Result<Page, KeyError> {
        query.check(request, bucket, Access::Read)?;
        let scan = Scan::new(request, bucket, query.clone());
        let page = self.scan_steps(&scan, self.deadline(request.timeout), None);
        page.await.map_err(|error| self.error(error, Access::Read))
    }

    /// Scans for as long as any request may take, and fails if a step does. So the page, and its ETag, depend
    /// on timing only if a run of tombstones outlasts that.
    pub(super) async fn scan_fully(&self, query: &Scan) -> Result<Page, ClientError> {
        let settings = self.settings();
        let deadline = self.deadline(settings.deadline_max);
        self.scan_steps(query, deadline, Some(settings.deadline))
            .await
    }

    async fn scan_steps(
        &self,
        query: &Scan,
        deadline: Mono,
        step_timeout: Option<Duration>,
    ) -> Result<Page, ClientError> {
        let (mut op, mut items) = (query.op.clone(), Vec::new());
        let (now_micros, mut share, mut held) = (self.runtime().now().wall.0, None, 0);
        let (next, is_cut_short) = loop {
            let per_item = if op.values { SMALL } else { ITEM_BYTES };
            let step = op.limit.saturating_mul(per_item).min(STEP_BYTES_MAX);
            let reply = if self.widen(&mut share, held + step).is_ok() {
                let until = step_timeout.map_or(deadline, |time| self.deadline(time));
                self.runtime()
                    .dispatch(query.request(ClientOp::Scan(Box::new(op.clone())), until))
                    .await
            } else {
                ClientReply::Failed(ClientError::Overloaded)
            };
            let (found, next) = match reply {
                ClientReply::Scanned { items, next } => (items, next),
                _ if step_timeout.is_none() && op.range != query.op.range => {
                    break (op.range.position(), true);
                }
                ClientReply::Failed(error) => return Err(error),
                _ => return Err(ClientError::Mode),
            };
            op.limit = op.limit.saturating_sub(found.len());
            let weight: usize = found.iter().map(ScanItem::weight).sum();
            op.bytes = op.bytes.map(|bytes| bytes.saturating_sub(weight));
            held += found.iter().map(memory_of).sum::<usize>();
            items.extend(found);
            let Some(position) = next else {
                break (None, false);
            };
            let is_full = op.limit == 0 || op.bytes == Some(0);
            if is_full || self.runtime().now().mono >= deadline {
                break (Some(position), !is_full);
            }
            op.range.advance(&position);
        };
        drop(share);
        let cut_at = next.as_ref().filter(|_| is_cut_short);
        let version_etag = etag(EtagKind::Version, &items, cut_at, now_micros);
        Ok(Page {
            etag: match query.etag {
                EtagKind::Version => version_etag.clone(),
                EtagKind::Content => etag(EtagKind::Content, &items, cut_at, now_micros),
            },
            version_etag,
            items,
            next,
            now_micros,
            rendered: OnceLock::new(),
            _share: self.reserve(held).map_err(|_| ClientError::Overloaded)?,
        })
    }

    /// Deletes the keys of one page. It stops early, with a position, at a failure or near the deadline.
    /// It fails only if no delete was acknowledged, and the error tells whether any may have taken effect.
    /// The quorum in `query` is the `w` of the deletes.
    pub(crate) async fn delete_prefix(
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
    pub(crate) async fn index_percent(&self, config: &Config, bucket: BucketId) -> Option<u8> {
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
                trace: Bytes::new(),
            };
            match self
                .scan_steps(&query, self.deadline(PROBE_TIMEOUT), None)
                .await
            {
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
            trace: request.trace.clone(),
        }
    }

    fn request(&self, op: ClientOp, deadline: Mono) -> ClientRequest {
        ClientRequest {
            deadline,
            trace: self.trace.clone(),
            bucket: self.bucket,
            op,
        }
    }
}

fn memory_of(item: &ScanItem) -> usize {
    match item {
        ScanItem::Key(key, _, Some(record)) => ITEM_BYTES + key.len() + record.len(),
        _ => ITEM_BYTES + item.key().len(),
    }
}

/// Hashes what a page shows at `now_micros`. A page that was cut short is identified by its end too.
fn etag(kind: EtagKind, items: &[ScanItem], cut_at: Option<&Bytes>, now_micros: u64) -> String {
    let mut bytes = Vec::new();
    for item in items {
        bytes.extend((item.key().len() as u64).to_be_bytes());
        bytes.extend(item.key());
        let ScanItem::Key(_, summary, record) = item else {
            continue;
        };
        match (kind, record) {
            (EtagKind::Version, _) => {
                // One sibling's expiry changes only the length. The replicas evaluated expiry slightly later.
                let shown = record.as_ref().and_then(|it| it.summary(now_micros));
                let (digest, value_len) = (summary.digest, shown.unwrap_or(*summary).value_len);
                for word in [digest.version.hlc.0, digest.hash, value_len] {
                    bytes.extend(word.to_be_bytes());
                }
            }
            (EtagKind::Content, Some(record)) => bytes.extend(content_hash(record, now_micros)),
            (EtagKind::Content, None) => {}
        }
    }
    bytes.extend(cut_at.into_iter().flatten());
    format!("\"{}\"", &blake3::hash(&bytes).to_hex()[..32])
}

/// Hashes a key's values and content types. The order of siblings does not count, because rewriting one moves it.
fn content_hash(record: &Record, now_micros: u64) -> [u8; 32] {
    let hash = |value: &Record| {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&(value.content_type().len() as u64).to_be_bytes());
        hasher.update(value.content_type());
        *hasher.update(&value.value_bytes()).finalize().as_bytes()
    };
    if record.kind() != Kind::Siblings {
        return hash(record);
    }
    let mut hashes: Vec<_> = record.sibling_values(now_micros).iter().map(hash).collect();
    hashes.sort_unstable();
    blake3::hash(hashes.as_flattened()).into()
}
