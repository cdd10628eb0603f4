//! Waits until a page of a scan changes. All watchers of one page share one task.
//!
//! The task scans when a replica reports a write in the range, when a listed key expires, when a watcher arrives, and
//! at an interval. Reports only cut the latency; the interval guarantees the last state.
//!
//! Invariant: a watcher's response only comes from a scan that began after it arrived.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout_at};
use torc_protocol::client::{ClientError, ClientReply, ScanItem, ScanOp};
use torc_ring::{BucketId, ConflictMode};

use super::scan::{EtagKind, Page, Scan, ScanQuery};
use super::{Access, KeyError, Keys, OpenBucket, Request, Slot};
use crate::status::NotReady;

/// The maximum number of distinct pages that are watched through one node.
const PAGES_MAX: usize = 1_024;
/// The longest time between two scans.
const RECHECK: Duration = Duration::from_secs(3);
/// The longest time between two scans of a page that can change at an expiry which it does not list.
const RECHECK_UNLISTED: Duration = Duration::from_secs(1);
/// A write that races with its registration is not reported, so one more scan follows after this long.
const SETTLE: Duration = Duration::from_millis(100);
/// After a scan that found no change, the task rests this long, or as long as the scan took.
const REST_MIN: Duration = Duration::from_millis(5);

/// The last scan and its number.
type Latest = (u64, Result<Arc<Page>, ClientError>);

/// Identifies a watched page.
type PageKey = (BucketId, ScanOp, EtagKind);

#[derive(Debug, Default)]
pub(super) struct RangeWatches {
    pages: Mutex<HashMap<PageKey, Arc<Shared>>>,
}

#[derive(Debug)]
struct Shared {
    /// The watcher's id in the shards. Ids are reused, which replaces the registrations of ended tasks.
    id: u64,
    latest: watch::Sender<Latest>,
    /// The number of scans that have begun.
    begun: AtomicU64,
    arrival: Notify,
}

impl Keys {
    /// Returns the page once `is_known` rejects its ETag, or unchanged at the timeout. The request's slot becomes a
    /// watch slot.
    pub(crate) async fn watch_page(
        &self,
        request: Request<'_>,
        slot: &Slot,
        bucket: &OpenBucket,
        query: ScanQuery,
        is_known: impl Fn(&str) -> bool,
    ) -> Result<Arc<Page>, KeyError> {
        query.check(request, bucket, Access::Read)?;
        slot.start_watch()?;
        let page = self.await_change(Scan::new(request, bucket, query), is_known, request.timeout);
        page.await.map_err(|error| self.error(error, Access::Read))
    }

    async fn await_change(
        &self,
        query: Scan,
        is_known: impl Fn(&str) -> bool,
        wait: Duration,
    ) -> Result<Arc<Page>, ClientError> {
        let (mut latest, arrived_after) = self.subscribe(query)?;
        let end = Instant::now() + wait;
        let mut unchanged = None;
        loop {
            // The first scan has its own deadline, which may outlast a short wait.
            let changed = match unchanged {
                Some(_) => timeout_at(end, latest.changed()).await.ok(),
                None => Some(latest.changed().await),
            };
            if !matches!(changed, Some(Ok(()))) {
                return unchanged.ok_or(ClientError::NotReady);
            }
            let (number, result) = latest.borrow_and_update().clone();
            match result {
                _ if number <= arrived_after => {}
                Ok(page) if is_known(&page.etag) => unchanged = Some(page),
                Err(error) if unchanged.is_some() && !is_permanent(error) => {}
                result => return result,
            }
        }
    }

    fn subscribe(&self, query: Scan) -> Result<(watch::Receiver<Latest>, u64), ClientError> {
        let mut pages = self.0.range_watches.pages.lock();
        let key = page_key(&query);
        if let Some(shared) = pages.get(&key) {
            let joined = (
                shared.latest.subscribe(),
                shared.begun.load(Ordering::SeqCst),
            );
            shared.arrival.notify_one();
            return Ok(joined);
        }
        if pages.len() >= PAGES_MAX {
            self.runtime().metrics().on_shed_count("range_watches", 1);
            return Err(ClientError::Overloaded);
        }
        let (latest, receiver) = watch::channel((0, Err(ClientError::NotReady)));
        let mut is_used = [false; PAGES_MAX];
        for shared in pages.values() {
            is_used[shared.id as usize] = true;
        }
        let shared = Arc::new(Shared {
            id: is_used.iter().take_while(|used| **used).count() as u64,
            latest,
            begun: AtomicU64::new(0),
            arrival: Notify::new(),
        });
        pages.insert(key, Arc::clone(&shared));
        tokio::spawn(self.clone().run_watch(query, shared));
        Ok((receiver, 0))
    }

    async fn run_watch(self, query: Scan, shared: Arc<Shared>) {
        let watches = &self.0.range_watches;
        let (mut watched, mut recheck) = (query.op.range.clone(), SETTLE);
        let (mut previous, mut is_stopping) = (None::<Arc<Page>>, false);
        loop {
            {
                let mut pages = watches.pages.lock();
                if is_stopping
                    || shared.latest.is_closed()
                    || self.runtime().ready() == Err(NotReady::Stopping)
                {
                    pages.remove(&page_key(&query));
                    return;
                }
            }
            let written =
                self.runtime()
                    .watch_range(query.bucket, &watched, shared.id, 2 * RECHECK);
            let (started, number) = (
                Instant::now(),
                shared.begun.fetch_add(1, Ordering::SeqCst) + 1,
            );
            let result = self.rescan(&query, previous.as_ref()).await;
            _ = shared.latest.send_replace((number, result.clone()));
            let page = result.ok();
            if page.as_ref().map(|it| &it.etag) == previous.as_ref().map(|it| &it.etag) {
                sleep(started.elapsed().max(REST_MIN)).await;
            }
            if let Some(page) = &page {
                // Writes beyond the end of a full page cannot change it.
                let registered = std::mem::replace(&mut watched, query.op.range.clone());
                if let Some(end) = &page.next {
                    watched.truncate(end);
                }
                if watched.start < registered.start || watched.end > registered.end {
                    recheck = Duration::ZERO;
                }
                let has_siblings =
                    self.runtime().conflict_mode(query.bucket) == Some(ConflictMode::Siblings);
                recheck = recheck.min(until_expiry(
                    &page.items,
                    has_siblings,
                    self.runtime().now().wall.0,
                ));
            }
            previous = page;
            recheck = tokio::select! {
                reply = written => {
                    is_stopping = reply == ClientReply::Failed(ClientError::NotReady) && self.runtime().ready().is_err();
                    if reply != ClientReply::Changed {
                        sleep(SETTLE).await;
                    }
                    SETTLE
                }
                () = shared.arrival.notified() => SETTLE,
                () = sleep(recheck) => RECHECK,
                () = shared.latest.closed() => SETTLE,
            };
        }
    }

    /// Scans again. Values are transferred only if the page has changed.
    async fn rescan(
        &self,
        query: &Scan,
        previous: Option<&Arc<Page>>,
    ) -> Result<Arc<Page>, ClientError> {
        if let Some(previous) = previous.filter(|_| query.op.values) {
            let mut keys_only = query.clone();
            (keys_only.op.values, keys_only.etag) = (false, EtagKind::Version);
            if self.scan_fully(&keys_only).await?.etag == previous.version_etag {
                return Ok(Arc::clone(previous));
            }
        }
        self.scan_fully(query).await.map(Arc::new)
    }
}

/// Returns the time after which an expiry may have changed a page with these items.
fn until_expiry(items: &[ScanItem], has_siblings: bool, now_micros: u64) -> Duration {
    let until = |item: &ScanItem| {
        let ScanItem::Key(_, summary, _) = item else {
            // A common prefix lists no expiry.
            return RECHECK_UNLISTED;
        };
        let listed = summary.expiry.map_or(RECHECK, |at| {
            Duration::from_micros(at.saturating_sub(now_micros)) + REST_MIN
        });
        // A sibling set lists only its latest expiry.
        if has_siblings {
            listed.min(RECHECK_UNLISTED)
        } else {
            listed
        }
    };
    items.iter().map(until).min().unwrap_or(RECHECK)
}

fn page_key(query: &Scan) -> PageKey {
    (query.bucket, query.op.clone(), query.etag)
}

fn is_permanent(error: ClientError) -> bool {
    matches!(error, ClientError::NoBucket | ClientError::NotOrdered)
}

#[cfg(test)]
mod tests {
    use torc_protocol::context::parse_etag;
    use torc_protocol::record::Summary;

    use super::*;

    #[test]
    fn rescan_follows_expiry_within_two_seconds() {
        let key = |expiry| {
            let summary = Summary {
                digest: parse_etag("1-1-1").expect("an ETag"),
                value_len: 1,
                expiry,
            };
            ScanItem::Key("k".into(), summary, None)
        };
        let promised = Duration::from_secs(2);
        assert_eq!(until_expiry(&[key(None)], false, 0), RECHECK);
        assert_eq!(until_expiry(&[key(None), key(Some(7))], false, 7), REST_MIN);
        assert!(until_expiry(&[key(None)], true, 0) < promised);
        assert!(until_expiry(&[ScanItem::Folder("a/".into())], false, 0) < promised);
    }
}
