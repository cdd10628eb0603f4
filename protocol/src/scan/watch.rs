//! Decides when a watched page is scanned again, and which scan answers a watcher.
//!
//! A page is scanned when a replica reports a write in its range, when a listed key expires, when a watcher arrives,
//! and at an interval. Reports only cut the latency; the interval guarantees the last state.
//!
//! Invariant: a watcher's response only comes from a scan that began after it arrived.

use std::time::Duration;

use super::page::Page;
use crate::io::client::{ClientError, ClientReply, ScanItem, ScanOp};
use crate::types::key_range::KeyRange;
use crate::types::time::Wall;

/// The longest time between two scans.
pub(super) const RECHECK: Duration = Duration::from_secs(3);
/// The longest time between two scans of a page that can change at an expiry which it does not list.
const RECHECK_UNLISTED: Duration = Duration::from_secs(1);
/// A write that races with its registration is not reported, so one more scan follows after this long.
pub(super) const SETTLE: Duration = Duration::from_millis(100);
/// After a scan that found no change, the watch rests this long, or as long as the scan took.
pub(super) const REST_MIN: Duration = Duration::from_millis(5);
/// The timeout with which [`PageWatch::range`] is registered.
pub const REGISTRATION_TTL: Duration = RECHECK.saturating_mul(2);

/// The wait after a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pause {
    /// The first part, which nothing interrupts.
    pub rest: Option<Duration>,
    /// The second part, which any [`Wake`] ends.
    pub recheck: Duration,
}

/// The event that ended a [`Pause`].
#[derive(Clone, Copy, Debug)]
pub enum Wake<'a> {
    /// The reply to the registration.
    Reply(&'a ClientReply),
    /// A watcher arrived, or the last one left.
    Watchers,
    /// [`Pause::recheck`] has passed.
    Timeout,
}

/// The scan schedule of one watched page.
///
/// Each round registers [`Self::range`] with the replicas, scans, calls [`Self::on_scan`], pauses, and calls
/// [`Self::on_wake`].
#[derive(Debug)]
pub struct PageWatch {
    op: ScanOp,
    has_siblings: bool,
    range: KeyRange,
    recheck: Duration,
    /// The ETag of the last scan, unless it failed.
    etag: Option<String>,
}

impl PageWatch {
    /// Starts to watch a page. `has_siblings` tells whether the bucket's conflict mode is `siblings`.
    pub fn new(op: ScanOp, has_siblings: bool) -> Self {
        Self {
            range: op.range.clone(),
            op,
            has_siblings,
            recheck: SETTLE,
            etag: None,
        }
    }

    /// Returns the keys whose writes can change the page.
    pub fn range(&self) -> &KeyRange {
        &self.range
    }

    /// Returns a scan without values to run first. If it yields the last page's `version_etag`, that page is the
    /// result of this round. So values are transferred only if the page has changed.
    pub fn probe(&self) -> Option<ScanOp> {
        (self.op.values && self.etag.is_some()).then(|| ScanOp {
            values: false,
            ..self.op.clone()
        })
    }

    /// Takes the page of a scan, or `None` if it failed, and the time that the scan took.
    pub fn on_scan(&mut self, page: Option<&Page>, took: Duration, now: Wall) -> Pause {
        let etag = page.map(|page| page.etag.clone());
        let rest = (etag == self.etag).then(|| took.max(REST_MIN));
        self.etag = etag;
        let mut recheck = self.recheck;
        if let Some(page) = page {
            // Writes beyond the end of a full page cannot change it.
            let registered = std::mem::replace(&mut self.range, self.op.range.clone());
            if let Some(end) = &page.next {
                self.range.truncate(end);
            }
            if self.range.start < registered.start || self.range.end > registered.end {
                recheck = Duration::ZERO;
            }
            let rested = now.0 + rest.unwrap_or_default().as_micros() as u64;
            recheck = recheck.min(until_expiry(&page.items, self.has_siblings, rested));
        }
        Pause { rest, recheck }
    }

    /// Takes the event that ended the pause. Returns a delay before the next round if the registration failed.
    pub fn on_wake(&mut self, wake: Wake<'_>) -> Option<Duration> {
        self.recheck = match wake {
            Wake::Reply(_) | Wake::Watchers => SETTLE,
            Wake::Timeout => RECHECK,
        };
        matches!(wake, Wake::Reply(reply) if *reply != ClientReply::Changed).then_some(SETTLE)
    }
}

/// Returns the time after which an expiry may have changed a page with these items.
pub(super) fn until_expiry(items: &[ScanItem], has_siblings: bool, now_micros: u64) -> Duration {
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

/// A client that waits for a page to change. `P` is the caller's handle of a page.
#[derive(Debug)]
pub struct Watcher<P> {
    arrived_after: u64,
    unchanged: Option<P>,
}

impl<P> Watcher<P> {
    /// Creates a watcher that arrives after this many scans have begun. Scans are numbered from 1.
    pub fn new(scans_begun: u64) -> Self {
        Self {
            arrived_after: scans_begun,
            unchanged: None,
        }
    }

    /// Returns whether the client's timeout applies. The first scan has its own deadline, which may be later.
    pub fn may_time_out(&self) -> bool {
        self.unchanged.is_some()
    }

    /// Takes the result of a scan. Returns the response, or `None` to keep waiting.
    pub fn on_scan(
        &mut self,
        number: u64,
        result: Result<P, ClientError>,
        is_known: impl FnOnce(&P) -> bool,
    ) -> Option<Result<P, ClientError>> {
        match result {
            _ if number <= self.arrived_after => {}
            Ok(page) if is_known(&page) => self.unchanged = Some(page),
            Err(error) if self.unchanged.is_some() && !ends_watch(error) => {}
            result => return Some(result),
        }
        None
    }

    /// Returns the unchanged page, at the timeout or when the scans stop.
    ///
    /// # Errors
    ///
    /// [`ClientError::NotReady`] if no scan has succeeded since the watcher arrived.
    pub fn finish(self) -> Result<P, ClientError> {
        self.unchanged.ok_or(ClientError::NotReady)
    }
}

/// Returns whether the next scans would fail too, so that a change would go unnoticed.
fn ends_watch(error: ClientError) -> bool {
    use ClientError as E;
    matches!(
        error,
        E::NoBucket | E::NotOrdered | E::Unavailable { .. } | E::DataLost
    )
}
