//! Assembles a page of an ordered scan from the coordinator's bounded steps, and deletes by prefix.

use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use torc_protocol::client::{ClientError, ClientOp, ClientReply, ClientRequest, ScanItem, ScanOp};
use torc_protocol::key_range::KeyRange;
use torc_protocol::record::{Kind, Record};
use torc_protocol::time::Mono;
use torc_ring::layout::IndexOrigin;
use torc_ring::{BucketId, Config, Quorum};

use super::Handle;
use crate::memory_budget::{SMALL, Share};

/// The memory that an item takes besides its key and value, in bytes.
const ITEM_BYTES: usize = 256;
/// The memory that is reserved for the values of a step in flight, at most.
const STEP_BYTES_MAX: usize = 1 << 20;
/// Concurrent deletes of one prefix delete.
const DELETES_IN_FLIGHT: usize = 64;
/// The timeout of a scan that probes an index build, in microseconds.
const PROBE_TIMEOUT: u64 = 1_000_000;

/// A scan of one bucket.
#[derive(Clone, Debug)]
pub(crate) struct ScanQuery {
    pub(crate) bucket: BucketId,
    pub(crate) op: ScanOp,
    pub(crate) etag: EtagKind,
    pub(crate) trace: Bytes,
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

impl Handle {
    /// Scans until the page is full or the range ends. After the first step, a timeout or an error ends
    /// the page early instead of failing it.
    pub(crate) async fn scan(
        &self,
        query: &ScanQuery,
        deadline: Mono,
    ) -> Result<Page, ClientError> {
        self.scan_steps(query, deadline, None).await
    }

    /// Scans for as long as any request may take, and fails if a step does. So the page, and its ETag, depend
    /// on timing only if a run of tombstones outlasts that.
    pub(super) async fn scan_fully(&self, query: &ScanQuery) -> Result<Page, ClientError> {
        let settings = self.settings();
        let deadline = self
            .now()
            .mono
            .plus(settings.deadline_max.as_micros() as u64);
        self.scan_steps(query, deadline, Some(settings.deadline))
            .await
    }

    async fn scan_steps(
        &self,
        query: &ScanQuery,
        deadline: Mono,
        step_timeout: Option<Duration>,
    ) -> Result<Page, ClientError> {
        let (mut op, mut items) = (query.op.clone(), Vec::new());
        let (now_micros, mut share, mut held) = (self.now().wall.0, None, 0);
        let (next, is_cut_short) = loop {
            let per_item = if op.values { SMALL } else { ITEM_BYTES };
            let step = op.limit.saturating_mul(per_item).min(STEP_BYTES_MAX);
            let reply = if self.values().room().widen(&mut share, held + step) {
                let until = step_timeout.map_or(deadline, |time| {
                    self.now().mono.plus(time.as_micros() as u64)
                });
                self.dispatch(query.request(ClientOp::Scan(Box::new(op.clone())), until))
                    .await
            } else {
                self.metrics().on_shed_count("bodies", 1);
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
            if is_full || self.now().mono >= deadline {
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
            _share: self
                .values()
                .room()
                .take(held)
                .ok_or(ClientError::Overloaded)?,
        })
    }

    /// Deletes the keys of one page. It stops early, with a position, at a failure or near the deadline.
    /// It fails only if no delete was acknowledged, and the error tells whether any may have taken effect.
    pub(crate) async fn delete_range(
        &self,
        query: &ScanQuery,
        w: Option<Quorum>,
        time: Duration,
    ) -> Result<Deleted, ClientError> {
        let (started, micros) = (self.now().mono, time.as_micros() as u64);
        let page = self.scan(query, started.plus(micros / 2)).await?;
        let delete = |item: &ScanItem| {
            let op = ClientOp::Put {
                key: item.key().clone(),
                value: None,
                w,
                sloppy: None,
                fsync: false,
                context: None,
            };
            self.submit(query.request(op, started.plus(micros)))
        };
        let mut count = 0;
        for chunk in page.items.chunks(DELETES_IN_FLIGHT) {
            let stop_at = |item: &ScanItem, count| {
                Ok(Deleted {
                    count,
                    next: Some(item.key().clone()),
                })
            };
            if count > 0 && self.now().mono >= started.plus(micros / 4 * 3) {
                return stop_at(&chunk[0], count);
            }
            let replies = join_all(chunk.iter().map(delete)).await;
            let failures = chunk
                .iter()
                .zip(replies)
                .filter_map(|(item, reply)| match reply {
                    ClientReply::Failed(error) => Some((item, error)),
                    _ => None,
                });
            let failures: Vec<_> = failures.collect();
            count += (chunk.len() - failures.len()) as u64;
            let Some(&(item, first)) = failures.first() else {
                continue;
            };
            if count > 0 {
                return stop_at(item, count);
            }
            let mut errors = failures.iter().map(|&(_, error)| error);
            return Err(errors.find(|it| it.may_have_applied()).unwrap_or(first));
        }
        Ok(Deleted {
            count,
            next: page.next,
        })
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
            let query = ScanQuery {
                bucket,
                op,
                etag: EtagKind::Version,
                trace: Bytes::new(),
            };
            match self.scan(&query, self.now().mono.plus(PROBE_TIMEOUT)).await {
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

impl ScanQuery {
    pub(super) fn request(&self, op: ClientOp, deadline: Mono) -> ClientRequest {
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
