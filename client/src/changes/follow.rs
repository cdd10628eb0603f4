//! Follows a bucket: a scan, then its changes, through outages and gaps.
//!
//! Invariant: the cursor is taken before the scan begins, and is only handed out after the events that it covers.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use torc_ring::Quorum;

use super::snapshot::Snapshot;
use super::{FollowOptions, KeyChange};
use crate::client::Client;
use crate::error::Error;

/// The length of each long poll, and so the time that it takes to notice a hung node.
const WAIT: Duration = Duration::from_secs(10);
const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// An event of a [`Follower`]. Apply them in order.
#[derive(Debug)]
#[non_exhaustive]
pub enum FollowEvent {
    /// A scan of all keys begins: at the start without a cursor, after a gap, or if a scan had to change regions.
    ScanStart,
    /// A key's current state. It may be repeated, but never goes back in time.
    Change(KeyChange),
    /// The scan is complete. Drop every key that it did not yield.
    ScanEnd,
    /// A point to resume from, once all earlier events are applied. An idle bucket has one every 10 s.
    Checkpoint {
        /// The value for [`FollowOptions::cursor`].
        cursor: String,
        /// Whether no further changes were waiting.
        is_caught_up: bool,
    },
    /// An outage has begun. The follower keeps trying all nodes.
    Reconnecting(Error),
}

/// An endless iterator over a bucket's changes; see [`Client::follow`].
#[derive(Debug)]
pub struct Follower {
    client: Client,
    bucket: String,
    options: FollowOptions,
    snapshot: Option<Snapshot>,
    /// The region of the scan's cursor, if the stream reads with `local`. The cursor covers no scan of another.
    scan_region: Option<String>,
    events: VecDeque<FollowEvent>,
    is_caught_up: bool,
    has_connected: bool,
    /// The start of the current outage, and the next pause.
    outage: Option<(Instant, Duration)>,
    paused_until: Option<Instant>,
}

impl Client {
    /// Follows a bucket that has the setting `changes`. Without a cursor it begins with a scan, and it scans
    /// again if it has fallen too far behind.
    ///
    /// ```no_run
    /// # async fn example(client: torc_client::Client) -> Result<(), torc_client::Error> {
    /// use torc_client::{FollowEvent, FollowOptions};
    ///
    /// let mut follower = client.follow("default", FollowOptions::prefix("users/"));
    /// loop {
    ///     match follower.next().await? {
    ///         FollowEvent::Change(change) => println!("{change:?}"),
    ///         FollowEvent::Checkpoint { cursor, .. } => println!("resume from {cursor}"),
    ///         _ => {}
    ///     }
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn follow(&self, bucket: &str, options: FollowOptions) -> Follower {
        Follower {
            client: self.sticky(),
            bucket: bucket.to_owned(),
            options,
            snapshot: None,
            scan_region: None,
            events: VecDeque::new(),
            is_caught_up: false,
            has_connected: false,
            outage: None,
            paused_until: None,
        }
    }
}

impl Follower {
    /// Waits for the next event. Safe to cancel, and to call again after an error.
    ///
    /// # Errors
    /// When a request is refused, when no node serves the first one, or when an outage outlasts
    /// [`FollowOptions::retry_for`].
    pub async fn next(&mut self) -> Result<FollowEvent, Error> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(event);
            }
            if let Some(until) = self.paused_until {
                sleep_until(until).await;
                self.paused_until = None;
            }
            match self.step().await {
                Ok(()) => (self.has_connected, self.outage) = (true, None),
                Err(error) if error.is_cursor_gap() => {
                    (self.options.cursor, self.has_connected) = (None, true);
                    self.pause(PAUSE_FIRST);
                }
                Err(error) if error.is_clusters_fault() && self.has_connected => {
                    self.back_off(error)?;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends one request. The state changes only after it has succeeded.
    async fn step(&mut self) -> Result<(), Error> {
        if let Some(snapshot) = &mut self.snapshot {
            let states = snapshot.step(&self.client, &self.bucket).await?;
            if self.scan_region.is_some() && self.scan_region != self.client.last_region() {
                (self.snapshot, self.options.cursor) = (None, None);
                return Ok(());
            }
            let puts = states.into_iter().map(KeyChange::Put);
            self.events.extend(puts.map(FollowEvent::Change));
            if snapshot.is_complete() {
                self.snapshot = None;
                self.events.push_back(FollowEvent::ScanEnd);
                self.push_checkpoint();
            }
            return Ok(());
        }
        // Without a wait, the response tells at once whether the follower has caught up.
        let waits = self.is_caught_up && self.options.cursor.is_some();
        let wait = if waits { WAIT } else { Duration::ZERO };
        let page = self.client.changes(&self.bucket, &self.options, wait);
        let page = page.await?;
        let Some(previous) = self.options.cursor.replace(page.cursor) else {
            self.snapshot = Some(Snapshot::new(&self.options, page.r));
            let region = self.client.last_region();
            self.scan_region = region.filter(|_| page.r == Quorum::LOCAL);
            self.is_caught_up = false;
            self.events.push_back(FollowEvent::ScanStart);
            return Ok(());
        };
        // A node that is stopping ends every wait at once.
        if (waits || page.more) && self.options.cursor == Some(previous) {
            self.pause(PAUSE_FIRST / 10);
        }
        self.is_caught_up = !page.more;
        let changes = page.changes.into_iter();
        self.events.extend(changes.map(FollowEvent::Change));
        self.push_checkpoint();
        Ok(())
    }

    fn push_checkpoint(&mut self) {
        let checkpoint = |cursor| FollowEvent::Checkpoint {
            cursor,
            is_caught_up: self.is_caught_up,
        };
        let checkpoint = self.options.cursor.clone().map(checkpoint);
        self.events.extend(checkpoint);
    }

    fn back_off(&mut self, error: Error) -> Result<(), Error> {
        let is_new = self.outage.is_none();
        let (since, pause) = self.outage.unwrap_or((Instant::now(), PAUSE_FIRST));
        self.outage = Some((since, (pause * 2).min(PAUSE_MAX)));
        self.pause(pause.mul_f64(rand::random_range(0.5..1.0)));
        // Forget the node that failed.
        (self.client, self.is_caught_up) = (self.client.sticky(), false);
        if self
            .options
            .retry_for
            .is_some_and(|it| since.elapsed() >= it)
        {
            return Err(error);
        }
        if is_new {
            self.events.push_back(FollowEvent::Reconnecting(error));
        }
        Ok(())
    }

    fn pause(&mut self, time: Duration) {
        self.paused_until = Some(Instant::now() + time);
    }
}
