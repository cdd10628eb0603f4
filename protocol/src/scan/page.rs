//! Assembles one page of an ordered scan. A [`ClientOp::Scan`](crate::io::client::ClientOp::Scan) may return a short
//! page, so a page can take several steps.
//!
//! Invariant: the steps cover the range up to the page's `next` position, without gaps or overlaps.

use std::time::Duration;

use bytes::Bytes;

use crate::io::client::{ClientError, ClientReply, ScanItem, ScanOp};
use crate::types::record::{Kind, Record};
use crate::types::time::{Mono, Now};

/// The maximum number of keys in a page.
pub const LIMIT_MAX: usize = 10_000;

/// The data that a page's ETag covers besides its keys and common prefixes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EtagKind {
    /// The version of each key, so every write changes it.
    Version,
    /// The values and their content types, if the scan returns them. Renewing a TTL does not change it.
    Content,
}

/// A page of an ordered scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// In scan order.
    pub items: Vec<ScanItem>,
    /// The position of the next page; `None` at the end of the range.
    pub next: Option<Bytes>,
    /// The ETag of the requested kind; the same on every node.
    pub etag: String,
    /// The ETag of kind [`EtagKind::Version`], which a scan without values also yields.
    pub version_etag: String,
    /// The time against which expiry was evaluated, in microseconds since 1970.
    pub now_micros: u64,
}

/// A page in progress. Submit [`Self::request`] and pass its reply to [`Self::on_reply`], until that returns a result.
#[derive(Clone, Debug)]
pub struct PageScan {
    /// The remaining range and limits.
    op: ScanOp,
    etag: EtagKind,
    deadline: Mono,
    step_timeout: Option<Duration>,
    now_micros: u64,
    items: Vec<ScanItem>,
    has_advanced: bool,
}

impl PageScan {
    /// Starts a page that ends when it is full, at the end of the range, or at `deadline`. A failure after the first
    /// step ends the page early instead of failing it.
    pub fn new(op: ScanOp, etag: EtagKind, now: Now, deadline: Mono) -> Self {
        Self {
            op,
            etag,
            deadline,
            step_timeout: None,
            now_micros: now.wall.0,
            items: Vec::new(),
            has_advanced: false,
        }
    }

    /// Gives each step its own timeout, and fails the page if any step fails. The page and its ETag then depend on
    /// timing only if a run of tombstones outlasts the deadline.
    #[must_use]
    pub fn with_step_timeout(mut self, timeout: Duration) -> Self {
        self.step_timeout = Some(timeout);
        self
    }

    /// Returns the next step and its deadline.
    pub fn request(&self, now: Mono) -> (ScanOp, Mono) {
        let own = self.step_timeout.map(|it| now.plus(it.as_micros() as u64));
        (self.op.clone(), own.unwrap_or(self.deadline))
    }

    /// Takes a step's reply. Returns the page or its failure, or `None` if another step follows.
    pub fn on_reply(&mut self, reply: ClientReply, now: Mono) -> Option<Result<Page, ClientError>> {
        let (items, next) = match reply {
            ClientReply::Scanned { items, next } => (items, next),
            _ if self.has_advanced && self.step_timeout.is_none() => {
                return Some(Ok(self.finish(self.op.range.position(), true)));
            }
            ClientReply::Failed(error) => return Some(Err(error)),
            _ => return Some(Err(ClientError::Mode)),
        };
        let weight: usize = items.iter().map(ScanItem::weight).sum();
        self.op.limit = self.op.limit.saturating_sub(items.len());
        self.op.bytes = self.op.bytes.map(|bytes| bytes.saturating_sub(weight));
        self.items.extend(items);
        let is_full = self.op.limit == 0 || self.op.bytes == Some(0);
        match next {
            Some(position) if !is_full && now < self.deadline => {
                self.op.range.advance(&position);
                self.has_advanced = true;
                None
            }
            next => Some(Ok(self.finish(next, !is_full))),
        }
    }

    fn finish(&mut self, next: Option<Bytes>, is_short: bool) -> Page {
        let (items, now_micros) = (std::mem::take(&mut self.items), self.now_micros);
        let cut_at = next.as_ref().filter(|_| is_short);
        let version_etag = etag(EtagKind::Version, &items, cut_at, now_micros);
        Page {
            etag: match self.etag {
                EtagKind::Version => version_etag.clone(),
                EtagKind::Content => etag(EtagKind::Content, &items, cut_at, now_micros),
            },
            version_etag,
            items,
            next,
            now_micros,
        }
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
