//! Range scans of torc over HTTP, and the probe for whether a bucket supports them.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::time::Instant;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::http::{Http, HttpRequest};
use super::{Asking, Failure, StoreResponse, Target, TargetKind};
use crate::error::Error;

/// How a target performs scans.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ScanMethod {
    /// A range of keys in byte order, with their values.
    Range,
    /// As many records, read by key in one request.
    BatchGet,
}

impl ScanMethod {
    pub(super) fn default_for(kind: TargetKind) -> Self {
        match kind {
            TargetKind::Torc | TargetKind::TorcClient | TargetKind::Etcd | TargetKind::EtcdGrpc => {
                Self::Range
            }
            TargetKind::Redis | TargetKind::RedisCluster => Self::BatchGet,
        }
    }
}

impl Target {
    /// Falls back to [`ScanMethod::BatchGet`] if torc rejects a range scan with 400, as it does for a bucket
    /// without an ordered index.
    ///
    /// # Errors
    /// When no address responds with 200 or 400.
    pub async fn probe_scans(&mut self) -> Result<(), Error> {
        if !matches!(self.kind, TargetKind::Torc | TargetKind::TorcClient) {
            return Ok(());
        }
        let path = format!("/kv/{}?start=user&limit=1&values=true", self.asking.bucket);
        let mut failure = Failure::NotConnected;
        for first in 0..self.addresses.len() {
            let mut http = Http::new(self.addresses.clone(), first, self.asking.deadline)
                .with_credentials(self.credentials.clone());
            let response = http.exchange(HttpRequest::get(&[&path])).await;
            match response.map(|response| response.status) {
                Ok(200) => self.scans = ScanMethod::Range,
                Ok(400) => self.scans = ScanMethod::BatchGet,
                other => {
                    failure = other.map_or_else(|failure| failure, Failure::Status);
                    continue;
                }
            }
            return Ok(());
        }
        Err(self.unreachable(&failure))
    }
}

/// The keys that a scan selects. Generated keys need no escaping in a query.
#[derive(Clone, Copy, Debug)]
pub(super) enum Selection<'a> {
    /// Keys from this one on, up to the requested count.
    From(&'a str),
    /// All keys with this prefix.
    Prefix(&'a str),
}

impl Selection<'_> {
    /// The result of a scan that reached the end of its range after `found` keys.
    pub(super) fn ended_early(self, found: usize) -> StoreResponse<'static> {
        match self {
            Self::From(_) if found > 0 => StoreResponse::Value(&[]),
            _ => StoreResponse::Missing,
        }
    }
}

#[derive(Deserialize)]
struct Page<'a> {
    keys: Vec<Entry>,
    #[serde(borrow, default)]
    cursor: Option<Cow<'a, str>>,
}

#[derive(Deserialize)]
struct Entry {
    /// Required, so that a listing without values does not pass for a scan.
    #[serde(rename = "value")]
    _value: IgnoredAny,
}

/// Reads `count` entries, following the cursor when a page ends early. Returns [`StoreResponse::Missing`] if the range is
/// empty or the prefix has fewer keys.
pub(super) async fn scan(
    http: &mut Http,
    asking: &Asking,
    selection: Selection<'_>,
    count: usize,
) -> Result<StoreResponse<'static>, Failure> {
    let began = Instant::now();
    let (mut found, mut cursor) = (0, None::<String>);
    while began.elapsed() < asking.deadline {
        let path = page_path(asking, selection, count - found, cursor.as_deref());
        let body = http.fetch(HttpRequest::get(&[&path])).await?;
        let page: Page<'_> = serde_json::from_slice(body).map_err(|_| Failure::Malformed)?;
        found += page.keys.len();
        if found >= count {
            return Ok(StoreResponse::Value(&[]));
        }
        cursor = page.cursor.map(Cow::into_owned);
        if cursor.is_none() {
            return Ok(selection.ended_early(found));
        }
    }
    Err(Failure::Timeout)
}

fn page_path(
    asking: &Asking,
    selection: Selection<'_>,
    limit: usize,
    cursor: Option<&str>,
) -> String {
    let bucket = &asking.bucket;
    let mut path = match selection {
        Selection::From(start) => format!("/kv/{bucket}?start={start}&limit={limit}&values=true"),
        Selection::Prefix(prefix) => format!("/kv/{bucket}?prefix={prefix}&values=true"),
    };
    // Writing into a String cannot fail.
    if let Some(r) = asking.r {
        let _ = write!(path, "&r={r}");
    }
    if let Some(cursor) = cursor {
        let cursor = utf8_percent_encode(cursor, NON_ALPHANUMERIC);
        let _ = write!(path, "&cursor={cursor}");
    }
    path
}

/// Returns the exclusive end of the range of keys with this non-empty prefix.
pub(super) fn prefix_end(prefix: &str) -> Vec<u8> {
    let mut end = prefix.as_bytes().to_vec();
    // UTF-8 has no byte 0xff, so this cannot overflow.
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end
}
