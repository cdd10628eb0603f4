//! Waits until a page of a scan changes. All watchers of one page share one task, which runs a [`PageWatch`].

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout_at};
use torc_protocol::client::{ClientError, ClientReply, ScanOp};
use torc_protocol::scan::{PageWatch, REGISTRATION_TTL, Wake, Watcher};
use torc_ring::{BucketId, ConflictMode};

use super::scan::{EtagKind, Page, Scan, ScanQuery};
use super::{Access, KeyError, Keys, OpenBucket, Request, Slot};
use crate::runtime::tenants::WATCHED_PAGES_MAX;
use crate::status::NotReady;

/// The last scan and its number.
type Latest = (u64, Result<Arc<Page>, ClientError>);

/// Identifies a watched page.
type PageKey = (BucketId, ScanOp, EtagKind);

/// The pages that this node's clients watch.
#[derive(Debug, Default)]
pub struct RangeWatches {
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

impl RangeWatches {
    /// Returns the page once `is_known` rejects its ETag, or unchanged at the timeout. The request's slot becomes a
    /// watch slot.
    pub async fn watch(
        self: &Arc<Self>,
        node: &Keys,
        request: Request<'_>,
        slot: &Slot,
        bucket: &OpenBucket,
        query: ScanQuery,
        is_known: impl Fn(&str) -> bool,
    ) -> Result<Arc<Page>, KeyError> {
        query.check(request, bucket, Access::Read)?;
        slot.start_watch()?;
        let scan = Scan::new(request, bucket, query);
        let page = self.await_change(node, scan, is_known, request.timeout);
        page.await.map_err(|error| node.error(error, Access::Read))
    }

    async fn await_change(
        self: &Arc<Self>,
        node: &Keys,
        query: Scan,
        is_known: impl Fn(&str) -> bool,
        wait: Duration,
    ) -> Result<Arc<Page>, ClientError> {
        let (mut latest, scans_begun) = self.subscribe(node, query)?;
        let (mut watcher, began) = (Watcher::new(scans_begun), Instant::now());
        let first_scan_end = began + wait.max(node.settings().deadline_max);
        loop {
            let changed = if watcher.may_time_out() {
                timeout_at(began + wait, latest.changed()).await.ok()
            } else {
                let first = timeout_at(first_scan_end, latest.changed()).await;
                Some(first.map_err(|_| ClientError::Overloaded)?)
            };
            if !matches!(changed, Some(Ok(()))) {
                return watcher.finish();
            }
            let (number, result) = latest.borrow_and_update().clone();
            if let Some(response) = watcher.on_scan(number, result, |page| is_known(&page.etag)) {
                return response;
            }
        }
    }

    fn subscribe(
        self: &Arc<Self>,
        node: &Keys,
        query: Scan,
    ) -> Result<(watch::Receiver<Latest>, u64), ClientError> {
        let mut pages = self.pages.lock();
        let key = page_key(&query);
        if let Some(shared) = pages.get(&key) {
            let joined = (
                shared.latest.subscribe(),
                shared.begun.load(Ordering::SeqCst),
            );
            shared.arrival.notify_one();
            return Ok(joined);
        }
        if !node.tenant().watched_pages.take(1) {
            node.runtime().metrics().on_shed_count("range_watches", 1);
            return Err(ClientError::Overloaded);
        }
        let (latest, receiver) = watch::channel((0, Err(ClientError::NotReady)));
        let mut is_used = [false; 2 * WATCHED_PAGES_MAX];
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
        tokio::spawn(Arc::clone(self).run(node.clone(), query, shared));
        Ok((receiver, 0))
    }

    async fn run(self: Arc<Self>, node: Keys, query: Scan, shared: Arc<Shared>) {
        let runtime = node.runtime();
        let has_siblings = runtime.conflict_mode(query.bucket) == Some(ConflictMode::Siblings);
        let mut state = PageWatch::new(query.op.clone(), has_siblings);
        let (mut previous, mut is_stopping) = (None, false);
        loop {
            {
                let mut pages = self.pages.lock();
                if is_stopping
                    || shared.latest.is_closed()
                    || runtime.ready() == Err(NotReady::Stopping)
                {
                    pages.remove(&page_key(&query));
                    node.tenant().watched_pages.give_back(1);
                    return;
                }
            }
            let written =
                runtime.watch_range(query.bucket, state.range(), shared.id, REGISTRATION_TTL);
            let started = Instant::now();
            let number = shared.begun.fetch_add(1, Ordering::SeqCst) + 1;
            let result = rescan(&node, &query, state.probe(), previous.as_ref()).await;
            _ = shared.latest.send_replace((number, result.clone()));
            previous = result.ok();
            let page = previous.as_deref().map(|page| &**page);
            let pause = state.on_scan(page, started.elapsed(), runtime.now().wall);
            if let Some(rest) = pause.rest {
                sleep(rest).await;
            }
            let delay = tokio::select! {
                reply = written => {
                    is_stopping = reply == ClientReply::Failed(ClientError::NotReady) && runtime.ready().is_err();
                    state.on_wake(Wake::Reply(&reply))
                }
                () = shared.arrival.notified() => state.on_wake(Wake::Watchers),
                () = sleep(pause.recheck) => state.on_wake(Wake::Timeout),
                () = shared.latest.closed() => state.on_wake(Wake::Watchers),
            };
            if let Some(delay) = delay {
                sleep(delay).await;
            }
        }
    }
}

/// Scans again, unless the probe shows that the previous page is current.
async fn rescan(
    node: &Keys,
    query: &Scan,
    probe: Option<ScanOp>,
    previous: Option<&Arc<Page>>,
) -> Result<Arc<Page>, ClientError> {
    if let Some((op, previous)) = probe.zip(previous) {
        let mut probe = query.clone();
        (probe.op, probe.etag) = (op, EtagKind::Version);
        if node.scan_fully(&probe).await?.version_etag == previous.version_etag {
            return Ok(Arc::clone(previous));
        }
    }
    node.scan_fully(query).await.map(Arc::new)
}

fn page_key(query: &Scan) -> PageKey {
    (query.bucket, query.op.clone(), query.etag)
}
